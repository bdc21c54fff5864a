"""Shares a run of MLflow. Its functions, `MlflowClient` and Accelerate all use the client that is wrapped here."""

from __future__ import annotations

import hashlib
import os
import sys
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from types import ModuleType
from typing import Any

from anabranch.hook.options import files_seen, launched
from anabranch.hook.trackers.runs import MAX_HELD_CALLS, TrackerRun, script_runs
from anabranch.hook.wrapping import wrap_function

_CHANGES = ("log_param", "set_tag", "delete_tag", "update_run", "log_inputs", "log_outputs", "_record_logged_model")
_UPLOADS = ("log_artifact", "log_artifacts", "_log_artifact_async")
_READS = ("get_metric_history", "list_artifacts", "download_artifacts")
_PARENT_TAG = "mlflow.parentRunId"
_PLACE_TAG = "anabranch.place"  # by which the other workers and later starts find a run
_MAX_SOUGHT_RUNS = 16  # of one program, since each costs the following time
_SIMULTANEOUS_S = 0.5  # Another worker's run is visible after this time, if that has not seen ours.
_BATCH_METRICS = 1000  # MLflow's limit

_runs: list[MlflowRun] = []


class MlflowRun(TrackerRun):
    """An MLflow run that a job's workers share. The script keeps its own id, which is replaced in each call."""

    tracker = "MLflow"

    def __init__(self, store: Any, own_id: str, *, is_resumed: bool) -> None:
        super().__init__(own_id, is_resumed=is_resumed)
        self.is_tagged = False  # with its place
        self._store = store
        self._counts: Counter[str] = Counter()  # of the script's values, by metric
        self._held: deque[tuple[Any, int]] = deque(maxlen=MAX_HELD_CALLS)  # each with that count
        self._reached: dict[str, tuple[int, int]] = {}  # the last step and the count of former lead workers

    def check_access(self, run_id: str) -> None:
        if self._store.get_run(run_id).info.experiment_id != self._store.get_run(self.own_id).info.experiment_id:
            raise LookupError(f"the job's run {run_id} is in another experiment")

    def discard_own(self) -> None:
        self._store.delete_run(self.own_id)

    def stand_by(self) -> None:
        self._store.flush_async_logging()

    def take_over(self) -> None:
        from mlflow.entities import RunStatus

        self._store.update_run_info(self.job_id, run_status=RunStatus.RUNNING, end_time=None, run_name=None)
        for key in self._store.get_run(self.job_id).data.metrics:
            steps = [metric.step for metric in self._store.get_metric_history(self.job_id, key)]
            self._reached[key] = (max(steps, default=0), len(steps))
        missing = [metric for metric, count in list(self._held) if self._is_missing(metric, count)]
        for start in range(0, len(missing), _BATCH_METRICS):
            self._store.log_batch(self.job_id, metrics=missing[start : start + _BATCH_METRICS], params=[], tags=[])
        self._held.clear()

    def _is_missing(self, metric: Any, count: int) -> bool:
        """The count decides for a script that gives no steps."""
        if metric.key in self._reached and (metric.step, count) <= self._reached[metric.key]:
            return False
        self._reached.pop(metric.key, None)
        return True

    def admits(self, key: str, value: Any, timestamp: int | None, step: int | None) -> bool:
        """Return whether to send a value now."""
        from mlflow.entities import Metric
        from mlflow.utils.time import get_current_time_millis

        self._counts[key] += 1
        if self.is_writing and key not in self._reached:
            return True
        number = value.item() if hasattr(value, "item") else value
        metric = Metric(key, float(number), timestamp or get_current_time_millis(), step or 0)
        if self.is_writing:
            return self._is_missing(metric, self._counts[key])
        self._held.append((metric, self._counts[key]))
        return False


def watch(module: ModuleType) -> None:
    """Wrap the methods of MLflow's tracking client, once its module is imported."""
    client = module.TrackingServiceClient
    wrappers: dict[str, Callable[..., Any]] = {
        "create_experiment": _create_experiment,
        "create_run": _create_run,
        "log_metric": _log_metric,
        "log_batch": _log_batch,
        "set_terminated": _end,
        **dict.fromkeys(_CHANGES, _change),
        **dict.fromkeys(_UPLOADS, _upload),
        **dict.fromkeys(_READS, _redirect),
    }
    for name, wrapper in wrappers.items():
        if hasattr(client, name):
            wrap_function(client, name, wrapper)


@cache
def _watch_store(kind: type) -> None:
    """MLflow asks the store itself where a run's artifacts are."""
    wrap_function(kind, "get_run", _redirect)


def _find(run_id: str) -> MlflowRun | None:
    return next((run for run in reversed(_runs) if run_id in (run.own_id, run.job_id)), None)


def _add(client: Any, run_id: str, *, is_resumed: bool, is_writing: bool = True) -> MlflowRun:
    _watch_store(client.store.__class__)
    run = MlflowRun(client.store, run_id, is_resumed=is_resumed)
    run.is_writing = is_writing
    _runs.append(run)
    script_runs.add(run)
    return run


def _run_to_write(client: Any, run_id: str) -> MlflowRun:
    run = _find(run_id) or _add(client, run_id, is_resumed=True)
    run.follow_lead()
    return run


def _job_id(run_id: str) -> str:
    run = _find(run_id)
    return run.job_id if run is not None and run.job_id else run_id


def _no_operations() -> Any:
    """A script may wait for the result of an asynchronous call."""
    from mlflow.utils.async_logging.run_operations import RunOperations

    return RunOperations([])


def _create_experiment(create: Any, client: Any, name: str, *args: Any, **named: Any) -> Any:
    """Another worker may have come first."""
    from mlflow.exceptions import MlflowException

    try:
        return create(client, name, *args, **named)
    except MlflowException as error:
        found = client.get_experiment_by_name(name) if error.error_code == "RESOURCE_ALREADY_EXISTS" else None
        if found is None or found.lifecycle_stage != "active":
            raise
        return found.experiment_id


def _create_run(
    create: Any, client: Any, experiment_id: str, start_time: Any = None, tags: Any = None, *args: Any, **named: Any
) -> Any:
    """Create a run, or return the one that another worker has created at the same place in the program."""
    if tags and _PARENT_TAG in tags:
        tags = {**tags, _PARENT_TAG: _job_id(tags[_PARENT_TAG])}
    place = _place_in_program(script_runs.count("MLflow"))
    if place:
        tags = {**(tags or {}), _PLACE_TAG: place}
    created = None
    if not _runs_at(client, experiment_id, place):
        created = create(client, experiment_id, start_time, tags, *args, **named)
    if place:
        time.sleep(_SIMULTANEOUS_S)
    found = min(_runs_at(client, experiment_id, place), key=lambda run: run.info.run_id, default=created)
    if found is None:  # Its worker has just ended it.
        created = create(client, experiment_id, start_time, tags, *args, **named)
        found = created
    is_own = created is not None and created.info.run_id == found.info.run_id
    if created is not None and not is_own:  # The script has not seen this id.
        client.delete_run(created.info.run_id)
    _add(client, found.info.run_id, is_resumed=False, is_writing=is_own).is_tagged = bool(place)
    return created if is_own else found


def _place_in_program(number: int) -> str:
    """Return a digest for the program's `number`th run, or "" if the workers share no seed.

    The seed stands for the host, the script and its arguments, and stays the same until their job is finished.
    """
    options = launched()
    claim = vars(sys).get("anabranch_claim")
    if options is None or not claim or number >= _MAX_SOUGHT_RUNS:
        return ""
    parts: list[object] = [options.draw, claim.removeprefix(options.started), number]
    if not options.own_folder:  # The user may have edited the settings since an interrupted job.
        read = files_seen().read
        parts += sorted(read[path] for path in read if os.path.basename(path) != "meta.yaml")  # That is MLflow's.
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]


def _runs_at(client: Any, experiment_id: str, place: str) -> list[Any]:
    """A user may have no right to search. The workers then agree on a run once they are in their job."""
    if place:
        with suppress(Exception):
            return list(client.search_runs([experiment_id], f"tags.`{_PLACE_TAG}` = '{place}'"))
    return []


def _redirect(method: Any, owner: Any, run_id: str, *args: Any, **named: Any) -> Any:
    return method(owner, _job_id(run_id), *args, **named)


def _log_metric(
    log: Any,
    client: Any,
    run_id: str,
    key: str,
    value: Any,
    timestamp: int | None = None,
    step: int | None = None,
    *args: Any,
    **named: Any,
) -> Any:
    if _run_to_write(client, run_id).admits(key, value, timestamp, step):
        return _redirect(log, client, run_id, key, value, timestamp, step, *args, **named)
    return _no_operations()


def _log_batch(
    log: Any,
    client: Any,
    run_id: str,
    metrics: Sequence[Any] = (),
    params: Sequence[Any] = (),
    tags: Sequence[Any] = (),
    *args: Any,
    **named: Any,
) -> Any:
    run = _run_to_write(client, run_id)
    due = [metric for metric in metrics if run.admits(metric.key, metric.value, metric.timestamp, metric.step)]
    if due or params or tags:
        return _change(log, client, run_id, due, params, tags, *args, **named)
    return _no_operations()


def _change(method: Any, client: Any, run_id: str, *args: Any, **named: Any) -> Any:
    run = _run_to_write(client, run_id)
    call = partial(_redirect, method, client, run_id, *args, **named)
    if run.is_writing:
        return call()
    run.held_calls.append(call)
    if method.__name__ == "log_param" and named.get("synchronous", True):
        return args[1]  # A script may use the value that it gets back.
    return _no_operations()


def _upload(method: Any, client: Any, run_id: str, *args: Any, **named: Any) -> Any:
    run = _run_to_write(client, run_id)
    call = partial(_redirect, method, client, run_id, *args, **named)
    if run.is_writing:
        return call()
    run.hold_upload(call)
    return _no_operations()


def _end(end: Any, client: Any, run_id: str, *args: Any, **named: Any) -> None:
    run = _run_to_write(client, run_id)
    call = partial(_redirect, end, client, run_id, *args, **named)
    if run.is_tagged and not run.job_id:
        run.write_without_job()
        if not script_runs.has_had_job:  # Only a job spends the seed, so the next launch would find this run.
            with suppress(Exception):  # Another worker has come first.
                client.store.delete_tag(run_id, _PLACE_TAG)
    run.has_ended = True
    if run.is_writing:
        call()
    else:
        run.held_end = call
