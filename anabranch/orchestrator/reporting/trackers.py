"""A run's figures in an experiment tracker, over global tokens: TensorBoard, Weights & Biases, trackio, MLflow.

The leader writes them. A new leader, or the same run another day, goes on in the same place.
"""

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
CLOSE_S = 10.0  # for what is still on its way to a tracker

Figures = Mapping[str, float]


class Sink(Protocol):
    """A place for figures. All calls come from one thread at a time; any of them may take long, or raise."""

    def log(self, tokens: int, figures: Figures) -> None:
        """`tokens` never falls for one figure."""

    def close(self) -> None: ...


class TensorBoard:
    """Event files in `where`/`name`, by tensorboardX, which needs neither torch nor TensorFlow."""

    def __init__(self, where: str, name: str, identity: str) -> None:
        self._writer = import_module("tensorboardX").SummaryWriter(
            f"{where}/{identity}",
            filename_suffix=f".{secrets.token_hex(4)}",  # two of one second must not be one
        )

    def log(self, tokens: int, figures: Figures) -> None:
        for name, value in figures.items():
            self._writer.add_scalar(name, value, tokens)
        self._writer.flush()

    def close(self) -> None:
        self._writer.close()


class WandB:
    """A run of a project. Its own steps rise with every call, also over a resume; charts are over `tokens`."""

    def __init__(self, where: str, name: str, identity: str) -> None:
        self._run = import_module("wandb").init(project=where, name=name, id=identity, resume="allow")
        self._run.define_metric("tokens")
        self._run.define_metric("*", step_metric="tokens")

    def log(self, tokens: int, figures: Figures) -> None:
        self._run.log({"tokens": tokens, **figures})

    def close(self) -> None:
        self._run.finish()


class Trackio:
    """A run of a project."""

    def __init__(self, where: str, name: str, identity: str) -> None:
        self._run = import_module("trackio").init(
            project=where, name=identity, resume="allow", auto_log_cpu=False, auto_log_gpu=False
        )

    def log(self, tokens: int, figures: Figures) -> None:
        self._run.log(dict(figures), step=tokens)

    def close(self) -> None:
        self._run.finish()


class MLflow:
    """A run of an experiment, found again by its tag; where the server is says MLFLOW_TRACKING_URI."""

    def __init__(self, where: str, name: str, identity: str) -> None:
        self._mlflow = import_module("mlflow")
        self._client = self._mlflow.MlflowClient()
        experiment = self._client.get_experiment_by_name(where)
        number = experiment.experiment_id if experiment is not None else self._client.create_experiment(where)
        before = self._client.search_runs([number], f"tags.anabranch = '{identity}'", max_results=1)
        run = before[0] if before else self._client.create_run(number, run_name=name, tags={"anabranch": identity})
        self._run = run.info.run_id

    def log(self, tokens: int, figures: Figures) -> None:
        now_ms = int(1000 * time.time())
        metrics = [self._mlflow.entities.Metric(name, value, now_ms, tokens) for name, value in figures.items()]
        self._client.log_batch(self._run, metrics=metrics)

    def close(self) -> None:
        self._client.set_terminated(self._run)


SINKS: dict[str, Callable[[str, str, str], Sink]] = {
    "tensorboard": TensorBoard,
    "wandb": WandB,
    "trackio": Trackio,
    "mlflow": MLflow,
}


_PACKAGES = {"tensorboard": "tensorboardX"}  # that are not called as their kind is


def parse_sink(text: str) -> tuple[str, str]:
    """Kind and place of `tensorboard:FOLDER`, `wandb:PROJECT` …; `UsageError` for anything else, and if the tracker's
    package is missing: it is imported when there are figures, which may be hours later."""
    kind, _, where = text.partition(":")
    if kind not in SINKS or not where:
        raise UsageError(f"--sink {text!r}: expected KIND:WHERE, where KIND is one of {', '.join(SINKS)}")
    if find_spec(package := _PACKAGES.get(kind, kind)) is None:
        raise UsageError(f"--sink {text}: this needs the package {package}: pip install {package}")
    return kind, where


async def fill(kind: str, where: str, picture: Callable[[], dict[str, Any]]) -> None:
    """Write a run's figures now and then while this process leads it, without end. What a tracker cannot take is
    said in the log, and training goes on."""
    filling, failing = _Filling(kind, where), False
    try:
        while True:
            await asyncio.sleep(EVERY_S)
            shown = picture()
            if not shown["leader"] or shown["began"] is None:
                continue
            try:
                await in_daemon_thread(partial(filling.write, shown))
                failing = False
            except Exception as error:  # whatever a tracker raises
                if not failing:
                    log.warning("--sink %s:%s: %s: %s; training goes on", kind, where, type(error).__name__, error)
                failing = True
    finally:
        if filling.sink is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_S):
                    await in_daemon_thread(filling.sink.close)


class _Filling:
    """What one tracker was told so far."""

    def __init__(self, kind: str, where: str) -> None:
        self.sink: Sink | None = None
        self._make = partial(SINKS[kind], where)
        self._tokens, self._measured = 0, -1  # of the last figures, and of the last held-out loss

    def write(self, shown: dict[str, Any]) -> None:
        if self.sink is None:
            self.sink = self._make(shown["run"], f"{shown['run']}-{shown['began']:.0f}")
            if shown.get("epoch") != 1:  # what was before, another leader has written
                self._measured = max((tokens for tokens, _ in shown["heldout"]), default=-1)
        for tokens, loss in shown["heldout"]:
            if tokens > self._measured:  # which may be long ago: it takes its time to measure
                self.sink.log(tokens, {"loss/heldout": loss})
                self._measured = tokens
        self._tokens = max(self._tokens, shown["tokens"])
        self.sink.log(self._tokens, _figures(shown))


def _figures(shown: dict[str, Any]) -> dict[str, float]:
    """All others, as they are now."""
    own = [m["loss"] for m in shown["members"] if m["condition"] == "live" and m["loss"] is not None]
    pace = shown["pace"]
    figures = {
        "loss/workers": sum(own) / len(own) if own else None,
        "speed/tokens_merged_per_s": pace.get("merged_per_s"),
        "speed/tokens_trained_per_s": pace.get("trained_per_s"),
        "speed/rounds_per_min": pace.get("rounds_per_min"),
        "fleet/live": shown["live"],
        "fleet/participating": shown["participating"],
        "fleet/goodput": shown["goodput"],
        "fleet/sent_bytes": shown["bytes_sent"],
    }
    return {name: float(value) for name, value in figures.items() if value is not None and math.isfinite(value)}
