"""The job options of `up`: their translation into settings, their changes at a restart, and the closing advice."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from anabranch._util.loops import end_tasks
from anabranch._util.values import folder
from anabranch.admin.operate import obeyed
from anabranch.errors import AnabranchError, UsageError
from anabranch.host.run_setup.remembered import Remembered
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.orchestrator.web.answers import export_command
from anabranch.queue.client.url import RunUrl
from anabranch.settings import load_spec
from anabranch.spec import JOB, SCHEDULE, RunSpec
from anabranch.workers.data.records import RECORDS
from anabranch.workers.data.repositories import is_on_hub

log = logging.getLogger("anabranch.run")

EPOCHS = 3  # as in the transformers Trainer
LORA_RATE = 2e-4  # the usual rate for adapters; the task's default is for full fine-tuning

_KEYS = {
    "model": "task.options.model",
    "data": "task.options.data",
    "lora": "task.options.lora_r",
    "epochs": "data.epochs",
    "learning_rate": "task.options.learning_rate",
    "patience": "evaluation.patience",
    "prompt": "evaluation.prompt",
}


@dataclass(frozen=True)
class JobOptions:
    """The options of `up` that describe a training without a script. None means that one was not given."""

    model: str | None = None
    data: str | None = None
    lora: int | None = None
    epochs: int | None = None
    learning_rate: float | None = None
    patience: int | None = None
    prompt: str | None = None

    def typed(self, path: Path | None, overrides: Sequence[str]) -> RunSpec:
        """Load only the settings that were given. The options override the file."""
        return load_spec(path, overrides=self._overrides(overrides))

    def settings(
        self, path: Path | None, overrides: Sequence[str], *, new: bool, before: Mapping[str, Any] | None = None
    ) -> RunSpec:
        """Add the values that the options imply. These override nothing, not even job settings given `before`."""
        spec = self.typed(path, overrides)
        if self.learning_rate is not None:
            spec.changed(_KEYS["learning_rate"], self.learning_rate)  # Refuse it before a worker has to.
        implied = {key: value for key, value in self._implied(spec, new) if key not in spec.explicit()}
        implied |= {key: value for key, value in (before or {}).items() if key in implied}
        if implied:
            return load_spec(path, overrides=[*self._overrides(overrides), *_as_overrides(implied)])
        return spec

    def _overrides(self, overrides: Sequence[str]) -> list[str]:
        typed = {_KEYS[name]: value for name, value in vars(self).items() if value is not None}
        for name, key in _KEYS.items():
            if key in typed and any(item.partition("=")[0].strip() == key for item in overrides):
                raise UsageError(f"--{name.replace('_', '-')} and --set {key} are the same setting: give only one")
        return [*overrides, *_as_overrides(typed)]

    def _implied(self, spec: RunSpec, new: bool) -> Iterator[tuple[str, Any]]:
        task = spec.explicit().get("task.name", "hf" if self.model else "gpt")
        if self.lora and task != "hf":
            raise UsageError(f"--lora {self.lora} needs a pretrained model: name one with --model")
        if self.model:
            _check_exists("--model", self.model)
            yield "task.name", task
            yield "data.epochs", EPOCHS
        if self.model and new:
            yield "job.global_batch", True
        if self.lora:
            yield "task.options.lora", True
            yield "task.options.lora_alpha", 2 * self.lora
            yield "task.options.learning_rate", LORA_RATE
        if task in ("hf", "gpt") and (self.model or (self.epochs and new)):
            yield "task.options.total_tokens", 0
        if self.data:
            _check_exists("--data", self.data)
            if task == "hf" and not spec.task.options.get("column") and _has_records(self.data):
                yield "task.options.chat", True
        elif self.model and not spec.task.options.get("data"):
            raise UsageError(f"--model {self.model} needs data to train on: name a file or folder with --data")


def _as_overrides(values: dict[str, Any]) -> list[str]:
    return [
        f"{key}={'none' if value is None else json.dumps(value, ensure_ascii=False)}" for key, value in values.items()
    ]


def _check_exists(option: str, name: str) -> None:
    if not folder(name).exists() and not is_on_hub(name):
        raise UsageError(
            f"{option} {name}: no such file or folder, and not owner/name on the hub. "
            f"If only the workers have it, use --set {_KEYS[option[2:]]}=…"
        )


def _has_records(data: str) -> bool:
    """Whether the data consists mostly of records, as opposed to plain text."""
    path = folder(data)
    if not path.is_dir():
        return not path.exists() or path.suffix.lower() in RECORDS
    record_bytes = 0
    other_bytes = 0
    for file in path.rglob("*"):
        is_hidden = any(part.startswith(".") for part in file.relative_to(path).parts)
        if not file.is_file() or is_hidden:
            continue
        if file.suffix.lower() in {*RECORDS, ".arrow"}:
            record_bytes += file.stat().st_size
        else:
            other_bytes += file.stat().st_size
    return record_bytes > other_bytes


def changes(directory: Path, typed: RunSpec) -> dict[str, Any]:
    """Return the `typed` job settings that differ from the last start, so that repeating it does not undo a `set`."""
    before = Remembered(directory).job()
    keys = SCHEDULE if before is None else JOB  # Without a record, the others may have been `set` since.
    return {key: value for key, value in typed.explicit().items() if key in keys and (before or {}).get(key) != value}


@asynccontextmanager
async def applying(
    directory: Path, synchronizer: Synchronizer, url: RunUrl, typed: RunSpec | None
) -> AsyncIterator[None]:
    """Apply the `changes` in the background, once the synchronizer has accepted the definition and leads."""
    task = asyncio.create_task(_apply(directory, synchronizer, url, typed or RunSpec()), name="apply job settings")
    try:
        yield
    finally:
        await end_tasks(task)


async def _apply(directory: Path, synchronizer: Synchronizer, url: RunUrl, typed: RunSpec) -> None:
    await synchronizer.loaded.wait()
    try:
        for key, value in changes(directory, typed).items():
            core = synchronizer.core
            if core is None or core.state.spec.mutable().get(key) != value:
                await obeyed(url, "set", partial(log.debug, "%s"), key=key, value=value, by="up")
        Remembered(directory).store_job({key: value for key, value in typed.explicit().items() if key in JOB})
    except AnabranchError as error:
        log.error("the given settings were not all applied: %s", error)


def closing_lines(synchronizer: Synchronizer) -> Iterator[str]:
    """Say how to get the model of a stopped run."""
    if synchronizer.checkpoints is not None:
        checkpoints = synchronizer.checkpoints.listed
    else:
        checkpoints = []
    for checkpoint in checkpoints:
        if checkpoint.best:
            yield f"best checkpoint: {checkpoint.name}, {checkpoint.result} at {checkpoint.tokens:,} tokens"
            break
    if checkpoints:
        yield f"export with:   {export_command(synchronizer)}"


def store_result(directory: Path, synchronizer: Synchronizer) -> None:
    """Record whether a script's job is finished, for commands that run after `up` has exited."""
    core = synchronizer.core
    if core is not None:
        finished = core.state.job is not None and core.state.job.stage == "trained"
        Remembered(directory).store_result(list(closing_lines(synchronizer)) if finished else [])
