"""The options of `anabranch worker` and `anabranch evaluator`."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from anabranch.queue.protocol.records import RunRecord
from anabranch.serving.readings import Source
from anabranch.spec import RunSpec
from anabranch.workers.model.revision import with_revision

_PLACES = ("model", "data", "column")
_PER_WORKER = ("revision", "dtype", "load_in_4bit", "gradient_checkpointing", "micro_batch_tokens")


@dataclass(frozen=True)
class MemberOptions:
    name: str | None = None
    label: str = ""
    device: str = "auto"
    threads: int | None = None  # None: 1 on cpu
    duty: float = 1.0
    every_s: float = 5.0  # evaluator: seconds between two measurements
    task: str | None = None  # overrides the run's task: `module:Class`
    batch: str | None = None  # items per step, or `auto`; None: the task's default
    offload_base: bool = False  # keep the base on the host
    warm_start: bool = False  # take over a peer's optimizer state
    own_data: bool = False  # use the task's own batches instead of assigned ranges
    task_options: dict[str, Any] = field(default_factory=dict)  # local overrides of the run's options
    prompt: str | None = None  # evaluator: text to continue after each measurement
    samples: Path | None = None  # evaluator: output file for the continuations
    temperature: float = 0.8  # evaluator: sampling temperature
    trace: Path | None = None  # folder for the training trace
    serving: Source | None = None  # source of the inference load
    metrics_host: str = "127.0.0.1"
    metrics_port: int | None = None  # None disables the Prometheus endpoint


def pin_revision(record: RunRecord, options: MemberOptions) -> MemberOptions:
    """Make a member load the same commit of a hub model as the run's first worker."""
    pinned = with_revision(record.spec.task, options.task, options.task_options, record.description)
    return replace(options, task_options=pinned)


def another_task(spec: RunSpec, options: MemberOptions) -> str | None:
    """Describe how local options change the run's task, or return None. Paths and memory options may differ."""
    if options.task not in (None, spec.task.name):
        return f"its task is {spec.task.name!r}, this worker's {options.task!r}"
    for key, value in options.task_options.items():
        run_has = spec.task.options.get(key)
        if key not in (*_PLACES, *_PER_WORKER) and (run_has or False) != (value or False):
            return f"its task.options.{key} is {run_has!r}, this worker's {value!r}"
    return None
