"""What every check is given, and what it returns."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from anabranch.commands.gpu_check.runs import Runs

Figures = dict[str, Any]

# A batch of 4,096 tokens is small for a large GPU, so long steps do not hide the cost of step boundaries.
_FULL = {"context": 256, "batch": 16, "learning_rate": 1e-3, "warmup_tokens": 200_000}
#: Options of the task `gpt`, by the model's size.
GPTS: Mapping[str, Mapping[str, Any]] = {
    "tiny": {"context": 32, "batch": 4, "layers": 1, "width": 32, "heads": 2, "lookback": 2, "warmup_tokens": 1000},
    "1M": _FULL,
    "13M": {**_FULL, "layers": 7, "width": 384, "heads": 6},
    "30M": {**_FULL, "layers": 10, "width": 512, "heads": 8},
    "124M": {**_FULL, "layers": 15, "width": 832, "heads": 13},
}


@dataclass(frozen=True)
class Bench:
    """The device and the means of running scripts that each GPU check is given."""

    runs: Runs
    probe: Figures  # the device, as `script.py` describes it
    quick: bool

    @property
    def device(self) -> str:
        return str(self.probe["device"])


@dataclass(frozen=True)
class Outcome:
    """The figures and the faults that one check of `anabranch gpu-check` has found."""

    figures: Figures = field(default_factory=dict)
    faults: Sequence[str] = ()
    rows: Sequence[tuple[str, str]] = ()  # labels and texts to show instead of the figures


def ratio(above: float, below: float) -> float:
    return round(above / max(below, 1e-12), 4)
