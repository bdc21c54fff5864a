"""What `anabranch worker` and `anabranch evaluator` take, and whether it fits the run."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from anabranch.serving.readings import Source
from anabranch.spec import RunSpec

_PLACES = ("model", "data", "column")


@dataclass(frozen=True)
class MemberOptions:
    """What `anabranch worker` and `anabranch evaluator` take."""

    name: str | None = None
    label: str = ""
    device: str = "auto"
    threads: int | None = None  # None: 1 on cpu
    duty: float = 1.0
    every_s: float = 5.0  # evaluator: seconds between two measurements
    task: str | None = None  # overrides the run's task: `module:Class`
    batch: str | None = None  # items per step, or `auto`; None: as the task says
    offload_base: bool = False  # keep the base on the host
    warm_start: bool = False  # take over a peer's optimizer state
    own_data: bool = False  # train on the task's own batches, not on what the run hands out
    task_options: dict[str, Any] = field(default_factory=dict)  # of this machine; they go before the run's
    prompt: str | None = None  # evaluator: text to continue after each measurement
    samples: Path | None = None  # evaluator: file for what comes of that
    temperature: float = 0.8  # evaluator: of that text
    diary: Path | None = None  # folder for what `anabranch replay train` needs
    serving: Source | None = None  # what says how busy the machine is with requests
    metrics_host: str = "127.0.0.1"
    metrics_port: int | None = None  # where Prometheus may ask this worker; None: nowhere


def another_task(spec: RunSpec, options: MemberOptions) -> str | None:
    """Why a member's own options make another task of the run's; None if they do not. Where a machine keeps model and
    data may differ."""
    if options.task not in (None, spec.task.name):
        return f"its task is {spec.task.name!r}, this worker's {options.task!r}"
    for key, value in options.task_options.items():
        run_has = spec.task.options.get(key)
        if key not in _PLACES and (run_has or False) != (value or False):
            return f"its task.options.{key} is {run_has!r}, this worker's {value!r}"
    return None
