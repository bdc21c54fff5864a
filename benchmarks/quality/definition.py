"""What defines a trial, and what each method returns for it. `trials.py` describes the methods and runs them."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

import torch

from anabranch.spec import RunSpec, parse_spec

Record = dict[str, Any]
Trained = tuple[torch.nn.Module, Record]


@dataclass(frozen=True)
class Trial:
    workload: str = "gpt"
    method: str = "run"
    speeds: Sequence[float] = (1,)
    seed: int = 0
    steps: int = 0  # 0: the workload's
    batch: int = 0  # 0: the workload's
    settings: Mapping[str, Any] = field(default_factory=dict)  # those that differ from the defaults
    merge_steps: float | None = None  # duration of a merge; None: as measured for the model's size
    transfer_steps: Sequence[float] = ()  # one-way transfer time of a fragment, for each worker
    jitter: float = 0.0  # relative standard deviation of step times
    chips: float = 0.0  # per worker, which stalls when one fails (`simulate/failures.py`)
    serves: bool = False  # whether all machines also serve inference
    attack: str = ""
    attackers: int = 0
    rate: float = 0.0  # the peak learning rate of a whole job; 0: the workload's
    joins: Sequence[float] = ()  # when each worker of a whole job starts, as a share of the time alone
    kills: Sequence[float] = ()  # and when it is killed; 0: never
    link_mbit: float = 100  # of each worker of a whole job, in each direction

    @property
    def key(self) -> str:
        """The fields that differ from their defaults, so that a new field leaves recorded trials valid."""
        own, plain = (json.loads(json.dumps(asdict(trial))) for trial in (self, Trial()))
        return json.dumps({name: value for name, value in own.items() if value != plain[name]}, sort_keys=True)

    @property
    def spec(self) -> RunSpec:
        sections: dict[str, Any] = {"seed": self.seed}
        if self.method != "job":  # These workers report after each step only, and must not expire between two steps.
            sections["workers"] = {"heartbeat_s": 1000.0}
        for key, value in self.settings.items():
            section, _, name = key.partition(".")
            sections.setdefault(section, {})[name] = value
        return parse_spec(sections)
