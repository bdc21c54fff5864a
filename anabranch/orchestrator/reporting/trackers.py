"""Export of metrics by global tokens to TensorBoard, W&B, trackio or MLflow. A new leader continues the series."""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Protocol

from anabranch._util.loops import in_daemon_thread
from anabranch.errors import UsageError

log = logging.getLogger("anabranch.synchronizer")

EVERY_S = 10.0
CLOSE_S = 10.0  # time to flush a tracker at shutdown

Figures = Mapping[str, float]


class TrackerSink(Protocol):
    """An experiment tracker for the run's metrics. Calls come from one thread at a time, and may block or raise."""

    def log(self, tokens: int, figures: Figures) -> None:
        """Log values. `tokens` never decreases for a given metric."""

    def close(self) -> None: ...


class TensorBoard:
    """Writes the run's metrics to `where`/`name` with tensorboardX, which needs neither torch nor TensorFlow."""

    def __init__(self, where: str, name: str, identity: str) -> None:
        self._writer = import_module("tensorboardX").SummaryWriter(
            f"{where}/{identity}",
            filename_suffix=f".{secrets.token_hex(4)}",  # Files created in the same second must differ.
        )

    def log(self, tokens: int, figures: Figures) -> None:
        for name, value in figures.items():
            self._writer.add_scalar(name, value, tokens)
        self._writer.flush()

    def close(self) -> None:
        self._writer.close()


class WandB:
    """Logs the run's metrics to W&B. Its steps rise with every call, also over a resume; charts are over `tokens`."""

    def __init__(self, where: str, name: str, identity: str) -> None:
        self._run = import_module("wandb").init(project=where, name=name, id=identity, resume="allow")
        self._run.define_metric("tokens")
        self._run.define_metric("*", step_metric="tokens")

    def log(self, tokens: int, figures: Figures) -> None:
        self._run.log({"tokens": tokens, **figures})

    def close(self) -> None:
        self._run.finish()


class Trackio:
    def __init__(self, where: str, name: str, identity: str) -> None:
        self._run = import_module("trackio").init(
            project=where, name=identity, resume="allow", auto_log_cpu=False, auto_log_gpu=False
        )

    def log(self, tokens: int, figures: Figures) -> None:
        self._run.log(dict(figures), step=tokens)

    def close(self) -> None:
        self._run.finish()


class MLflow:
    """Logs the run's metrics to an MLflow run on MLFLOW_TRACKING_URI, which is resumed by its tag."""

    def __init__(self, where: str, name: str, identity: str) -> None:
        self._mlflow = import_module("mlflow")
        self._client = self._mlflow.MlflowClient()
        experiment = self._client.get_experiment_by_name(where)
        if experiment is not None:
            number = experiment.experiment_id
        else:
            number = self._client.create_experiment(where)
        before = self._client.search_runs([number], f"tags.anabranch = '{identity}'", max_results=1)
        if before:
            run = before[0]
        else:
            run = self._client.create_run(number, run_name=name, tags={"anabranch": identity})
        self._run = run.info.run_id

    def log(self, tokens: int, figures: Figures) -> None:
        now_ms = int(1000 * time.time())
        metrics = [self._mlflow.entities.Metric(name, value, now_ms, tokens) for name, value in figures.items()]
        self._client.log_batch(self._run, metrics=metrics)

    def close(self) -> None:
        self._client.set_terminated(self._run)


SINKS: dict[str, Callable[[str, str, str], TrackerSink]] = {
    "tensorboard": TensorBoard,
    "wandb": WandB,
    "trackio": Trackio,
    "mlflow": MLflow,
}


_PACKAGES = {"tensorboard": "tensorboardX"}  # where the package name differs


def parse_sink(text: str) -> tuple[str, str]:
    """Parse `KIND:WHERE`. The package is checked now, because its import may happen hours later."""
    kind, _, where = text.partition(":")
    if kind not in SINKS or not where:
        raise UsageError(f"--sink {text!r}: expected KIND:WHERE, where KIND is one of {', '.join(SINKS)}")
    package = _PACKAGES.get(kind, kind)
    if find_spec(package) is None:
        raise UsageError(f"--sink {text}: this needs the package {package}: pip install {package}")
    return kind, where


async def fill(kind: str, where: str, current: Callable[[], dict[str, Any]]) -> None:
    """Export metrics periodically while this process leads. Tracker errors are logged and never stop training."""
    filling = _Filling(kind, where)
    failing = False
    try:
        while True:
            await asyncio.sleep(EVERY_S)
            shown = current()
            if not shown["leader"] or shown["began"] is None:
                continue
            try:
                await in_daemon_thread(partial(filling.write, shown))
                failing = False
            except Exception as error:  # whatever a tracker raises
                if not failing:
                    log.warning("--sink %s:%s: %s: %s; training continues", kind, where, type(error).__name__, error)
                failing = True
    finally:
        if filling.sink is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_S):
                    await in_daemon_thread(filling.sink.close)


class _Filling:
    """Exports the run's new metrics to one experiment tracker, and remembers how far it has come."""

    def __init__(self, kind: str, where: str) -> None:
        self.sink: TrackerSink | None = None
        self._make = partial(SINKS[kind], where)
        self._tokens = 0  # at the last export
        self._measured = -1  # the token count of the last held-out loss
        self._job = 1

    def write(self, shown: dict[str, Any]) -> None:
        """Log a status to the tracker, with the held-out losses that it has not had yet."""
        if self.sink is not None and self._job != _job_of(shown):  # Each job is a run of the tracker.
            sink = self.sink
            self.sink = None
            self._tokens = 0
            self._measured = -1
            sink.close()
        if self.sink is None:
            self._job = _job_of(shown)
            name = shown["run"] + (f".job{self._job}" if self._job > 1 else "")
            self.sink = self._make(name, f"{name}-{shown['began']:.0f}")
            if shown.get("epoch") != 1:  # An earlier leader exported the previous values.
                self._measured = max((tokens for tokens, _ in shown["heldout"]), default=-1)
        for tokens, loss in shown["heldout"]:
            if tokens > self._measured:  # Evaluation may lag far behind training.
                self.sink.log(tokens, {"loss/heldout": loss})
                self._measured = tokens
        self._tokens = max(self._tokens, shown["tokens"])
        self.sink.log(self._tokens, _figures(shown))


def _job_of(shown: dict[str, Any]) -> int:
    return int((shown.get("host") or {}).get("job", 1))


def _figures(shown: dict[str, Any]) -> dict[str, float]:
    pace = shown["pace"]
    figures = {
        "loss/workers": shown["loss"],
        "speed/tokens_merged_per_s": pace.get("merged_per_s"),
        "speed/tokens_trained_per_s": pace.get("trained_per_s"),
        "speed/rounds_per_min": pace.get("rounds_per_min"),
        "fleet/live": shown["live"],
        "fleet/participating": shown["participating"],
        "fleet/goodput": shown["goodput"],
        "fleet/sent_bytes": shown["bytes_sent"],
    }
    return {name: float(value) for name, value in figures.items() if value is not None and math.isfinite(value)}
