"""Shares an online run of W&B, which only one process at a time may have open.

The script keeps its first `Run`, since it may build paths from that one's name or folder. Once that is closed, its
methods lead to the job's run, or are held back. An offline run is a file, and comes home like any other log.
"""

from __future__ import annotations

import inspect
import os
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from anabranch.hook.trackers.runs import MAX_HELD_CALLS, TrackerRun, script_runs
from anabranch.hook.wrapping import wrap_function

MAX_LAG_STEPS = 100  # A new lead worker that trails the run by more counts its steps differently.

_NEEDED = ("_log", "_finish", "_config_callback", "_summary_update_callback", "_summary_get_current_summary_callback")
_DECLARATIONS = ("define_metric", "save")  # These last only as long as the process has the run open.
_UPLOADS = ("log_artifact", "upsert_artifact", "finish_artifact", "log_model", "link_model", "log_code")
_OTHERS = ("use_artifact", "link_artifact", "alert", "mark_preempting", "status")

_runs: list[WandbRun] = []


class _WandbLogRow(NamedTuple):
    """The arguments of one call of `log`, kept in case this worker becomes the lead and must send them."""

    values: dict[str, Any]
    step: int
    commits: bool


class _Unsent:
    """A dummy result for a W&B call that is held back, as in `run.log_artifact(file).wait()`."""

    def __getattr__(self, name: str) -> _Unsent:
        return self

    def __call__(self, *args: Any, **named: Any) -> _Unsent:
        return self


class WandbRun(TrackerRun):
    """A W&B run that a job's workers share. It forwards or holds back the calls of the script's `Run`.

    Attributes:
        original: The script's object.
        opened: The one through which this process writes, or None while it stands by.
        step: The step that the script's next values have alone.
        held_artifacts: Those of the held uploads.
    """

    tracker = "W&B"

    def __init__(self, wandb: Any, original: Any, init: Callable[..., Any], *, has_chosen_id: bool) -> None:
        super().__init__(original.id, is_resumed=original.resumed)
        self.original = original
        self.opened = original
        self.step = 0
        self.held_artifacts: list[Any] = []
        self._wandb = wandb
        self._init = init
        self._has_chosen_id = has_chosen_id
        self._is_closing = False
        self._first_step = 0  # that the run lacked when this worker took over
        self._rows: deque[_WandbLogRow] = deque(maxlen=MAX_HELD_CALLS)
        self._summary: dict[str, Any] = {}
        self._declarations: dict[str, Callable[[], object]] = {}

    def _api(self) -> Any:
        run = self.original
        return self._wandb.Api({"entity": run.entity, "project": run.project, "base_url": run.settings.base_url})

    def check_access(self, run_id: str) -> None:
        if self._wandb.patched["tensorboard"] or self.original.sweep_id:
            raise LookupError("no other worker can continue a run that follows TensorBoard or belongs to a sweep")
        if not all(hasattr(self.original, name) for name in (*_NEEDED, "_interface")):
            raise LookupError(f"the runs of wandb {self._wandb.__version__} cannot be shared")
        if run_id != self.own_id:
            self._api().run(run_id)

    def discard_own(self) -> None:
        if self._has_chosen_id:
            raise LookupError("the script has chosen that id, and may resume by it")
        self._api().run(self.own_id).delete()

    def stand_by(self) -> None:
        wandb = self._wandb
        names = inspect.signature(wandb.sdk.lib.module.set_global).parameters
        shortcuts = {name: getattr(wandb, name) for name in names}  # such as `wandb.log`, which `finish` resets
        self._is_closing = True
        try:
            self._summary = self.opened._summary_get_current_summary_callback()
            self.opened.finish()
        finally:
            self._is_closing = False
            self.opened = None
            vars(wandb).update(shortcuts)
            # Like those of a disabled run, its remaining methods now neither fail nor send anything.
            vars(self.original).update(_is_finished=False, _interface=None, _backend=None)

    def take_over(self) -> None:
        run = self.original
        self.opened = self._init(
            entity=run.entity, project=run.project, id=self.job_id, resume="must", reinit="create_new"
        )
        self._first_step = self.opened.step
        for declare in self._declarations.values():
            declare()
        for row in list(self._rows):
            if row.step >= self._first_step:
                self.opened.log(row.values, step=row.step, commit=row.commits)
        self._rows.clear()
        self.held_artifacts.clear()

    def forget_uploads(self) -> None:
        """W&B copies an artifact's files, and would delete the copies after their upload."""
        super().forget_uploads()
        staging = Path(self._wandb.env.get_data_dir(), "artifacts", "staging").resolve()
        while self.held_artifacts:
            for entry in self.held_artifacts.pop().manifest.entries.values():
                if entry.local_path and Path(entry.local_path).resolve().parent == staging:
                    Path(entry.local_path).unlink(missing_ok=True)

    def serve(self, name: str, method: Any, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Handle the script's call of a run's method. It is held back unless this worker is writing."""

        def call() -> Any:
            return method(self.opened, *args, **named)

        if self._is_closing:
            return call()
        is_writing = self.follow_lead()
        if name == "_log" and not self._admits(*args, **named):
            return None
        if name in _DECLARATIONS:
            self._declarations[repr((name, args, named))] = call
        if name == "_finish":
            self.has_ended = True
            if self.opened is not self.original and self._wandb.run is self.original:
                self._wandb.sdk.lib.module.unset_globals()
        if is_writing:
            return call()
        return self._hold(name, call, [*args, *named.values()])

    def _admits(self, data: Mapping[str, Any], step: int | None = None, commit: bool | None = None) -> bool:
        """Count the steps as W&B does, and return whether to send these values now."""
        commits = step is None if commit is None else commit
        at = max(self.step, step or 0)
        self.step = at + commits
        if self.is_writing:
            return not 0 < self._first_step - at <= MAX_LAG_STEPS
        values = _scalars(data)
        self._rows.append(_WandbLogRow(values, at, commits))
        self._summary.update(values)
        return False

    def _hold(self, name: str, call: Callable[[], object], arguments: list[Any]) -> Any:
        """Keep a call that may have to be made later, and return what the script gets in place of its result."""
        if name == "_summary_get_current_summary_callback":
            return self._summary
        if name == "use_artifact":
            return self._api().artifact(arguments[0]) if isinstance(arguments[0], str) else arguments[0]
        if name == "_summary_update_callback":
            values = _scalars({item.key[0]: item.value for item in arguments[0].update if len(item.key) == 1})
            self._summary.update(values)
            self.held_calls.append(partial(self.original.summary.update, values))
        elif name == "_config_callback":
            self.held_calls.append(call)
        elif name == "_finish":
            self.held_end = call
        elif name in _UPLOADS:
            self.hold_upload(call)
            self.held_artifacts += [one for one in arguments if isinstance(one, self._wandb.Artifact)]
        return _Unsent()


def _scalars(values: Mapping[str, Any]) -> dict[str, Any]:
    """A tensor would keep its graph alive, and pictures would fill the memory."""
    scalars: dict[str, Any] = {}
    for key, value in values.items():
        if isinstance(value, Mapping):
            scalars[key] = _scalars(value)
        elif isinstance(value, int | float | str):
            scalars[key] = value
        elif getattr(value, "shape", None) in ((), (1,)) and hasattr(value, "item"):
            scalars[key] = value.item()
    return scalars


def watch(wandb: ModuleType) -> None:
    """Wrap `wandb.init` and the methods of its runs, once the package is imported."""
    if not hasattr(wandb, "sdk"):  # The project has a module of this name.
        return
    run_class = wandb.sdk.wandb_run.Run
    wrap_function(wandb, "init", partial(_init, wandb))
    wrap_function(wandb.Artifact, "wait", _wait)
    for name in (*_NEEDED, *_DECLARATIONS, *_UPLOADS, *_OTHERS):
        if hasattr(run_class, name):
            wrap_function(run_class, name, partial(_call, name))
    run_class.step = property(partial(_step, run_class.step.fget))


def _find(original: Any) -> WandbRun | None:
    return next((run for run in reversed(_runs) if run.original is original), None)


def _init(wandb: Any, init: Any, *args: Any, **named: Any) -> Any:
    """Open a run as `wandb.init` does, and prepare an online one for being shared."""
    current = _find(wandb.run)
    if current is not None and current.opened is not current.original:  # W&B takes that run for finished.
        if named.get("reinit") in (True, "finish_previous"):
            current.original.finish()
        elif named.get("reinit") != "create_new":
            return current.original
    chosen = inspect.signature(init).bind(*args, **named).arguments
    settings = chosen.get("settings") or {}
    if not isinstance(settings, dict):  # `init` writes its other arguments into this object.
        settings = {name: getattr(settings, name) for name in getattr(settings, "model_fields_set", ())}
    original = init(*args, **named)
    if original.settings.mode in ("online", "run") and _find(original) is None:
        has_chosen_id = bool(chosen.get("id") or settings.get("run_id") or os.environ.get("WANDB_RUN_ID"))
        kept = {name: chosen[name] for name in ("dir", "mode", "save_code") if name in chosen}
        _runs.append(WandbRun(wandb, original, partial(init, settings=settings, **kept), has_chosen_id=has_chosen_id))
        script_runs.add(_runs[-1])
    return original


def _call(name: str, method: Any, original: Any, /, *args: Any, **named: Any) -> Any:
    run = _find(original)
    return method(original, *args, **named) if run is None else run.serve(name, method, args, named)


def _step(step_of: Callable[[Any], int], original: Any) -> int:
    run = _find(original)
    if run is None:
        return step_of(original)
    return run.step if run.opened is None else step_of(run.opened)


def _wait(wait: Any, artifact: Any, *args: Any, **named: Any) -> Any:
    is_held = any(held is artifact for run in _runs for held in run.held_artifacts)
    return artifact if is_held else wait(artifact, *args, **named)
