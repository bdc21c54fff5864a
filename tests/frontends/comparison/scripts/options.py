"""What a script is asked to do, and on which machine."""

import json
import math
import sys
from dataclasses import dataclass, field, fields

BATCH = 4


@dataclass(frozen=True, repr=False)
class Options:
    """The same on every machine. `matrix.CHOICES` lists the values."""

    trainer: str
    size: int = 64
    accumulation: int = 1
    drop_last: bool = False
    length: str = "epochs"
    limit_batches: float | None = None
    optimizer: str = "adamw"
    schedule: str = "step"
    manual: bool = False
    evaluation: str = "no"
    eval_on_start: bool = False
    eval_sets: int = 1
    stop: str = "no"
    best: bool = False
    save: str = "no"
    keep: int | None = None
    shared: bool = False
    resume: bool = False
    processes: int = 0
    data: str = "list"
    order: str = "shuffle"
    subclass: bool = False
    skip: bool = False
    averaging: str = "no"
    tokens: bool = False
    precision: str = "float32"  # or "autocast" to bfloat16, or "bfloat16" weights
    compiled: bool = False  # as one graph for each shape
    device: str = "cpu"  # or "standin:0", the simulated accelerator, from which no checkpoint can be saved
    memory: int | None = None  # of that device, in bytes
    width: int = 16
    rate: float = 0.02
    unsupported: str = ""  # something that `launch` refuses, in the words of its error
    # When a fleet meets its faults, in epochs of examples that it has trained.
    join_at: float = 1.1
    stall_at: float = 1.3
    kill_at: float = 1.5

    def __repr__(self):
        chosen = [one.name for one in fields(self) if getattr(self, one.name) != one.default]
        return f"Options({', '.join(f'{name}={getattr(self, name)!r}' for name in chosen)})"

    @property
    def stream(self):
        return self.data in ("stream", "shuffled_stream")

    @property
    def epoch_batches(self):
        batches = self.size // BATCH if self.drop_last else math.ceil(self.size / BATCH)
        limit = self.limit_batches or 1.0
        return int(batches * limit) if isinstance(limit, float) else limit

    @property
    def epoch_steps(self):
        return math.ceil(self.epoch_batches / self.accumulation)

    @property
    def epochs(self):
        """Enough that a fleet meets all its faults, whatever shortens the job."""
        return 4 + self.resume + self.skip + 2 * (self.stop != "no")

    @property
    def steps(self):
        """A length in steps ends within an epoch."""
        return self.epochs * self.epoch_steps + (self.length != "epochs") * (self.epoch_steps // 2)

    @property
    def interval(self):
        """Steps between evaluations or checkpoints. It does not divide an epoch."""
        return self.epoch_steps * 3 // 4

    @property
    def cut_step(self):
        """After it, a script that skips gives up the rest of its third epoch."""
        return 2 * self.epoch_steps + self.epoch_steps // 2

    @property
    def stop_step(self):
        return (self.epochs - 2) * self.epoch_steps - 1

    def score(self, step):
        """The monitored metric. It falls to a minimum and rises, after an early plateau. No two values are equal."""
        lowest = self.stop_step + (self.stop == "no") * self.epoch_steps - self.epoch_steps // 2
        plateau = self.stop != "early" and self.epoch_steps < step <= 2 * self.epoch_steps
        return (4 * abs(step - lowest) + (step > lowest) + plateau * (4 * self.steps + 2) + 4) / 1000


@dataclass(frozen=True)
class Machine:
    """What differs between the processes that run one script."""

    name: str
    folder: str  # of the records and marks
    offset: float = 0.0  # of its score, so that a value tells who measured it
    checkpoint: str | None = None  # to resume from
    cues: list = field(default_factory=list)  # see `cues.py`
    example_s: float = 0.0
    max_time: str | None = None  # Lightning's


def from_command_line():
    options, machine = map(json.loads, sys.argv[1:])
    return Options(**options), Machine(**machine)
