"""What one measurement is, and the measurements behind the tables."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal, NamedTuple

from benchmarks.full_size.script.jobs import JOBS, LEAST_JOB_S, Job

#: `unpadded` is the script alone without its sleeps, which gives the accuracy of a seed in less time.
Method = Literal["launch", "alone", "unpadded", "ddp"]

SEEDS = (1, 2, 3, 4, 5)
LAPTOP_MBIT = 20


@dataclass(frozen=True)
class Case:
    """Rates are those of the real job. Its links get them divided by the job's scale and by `stretch`."""

    method: Method
    job: str
    epochs: int
    seed: int = 1
    mbit: int = 0
    speeds: tuple[float, ...] = (1.0,)  # one for each worker
    stretch: float = 1.0  # slows the steps and the links alike
    laptop_mbit: int = LAPTOP_MBIT
    options: tuple[str, ...] = ()  # of `anabranch launch`
    settings: tuple[str, ...] = ()  # as KEY=VALUE
    kill_in_epoch: int = 0  # A worker is killed during the pause at the end of this epoch.

    @property
    def definition(self) -> Job:
        return JOBS[self.job]

    @property
    def workers(self) -> int:
        return len(self.speeds)

    @property
    def variation(self) -> str:
        """Describe what sets it apart from a run of equal workers with the defaults."""
        parts = [" ".join(self.options), *self.settings]
        if set(self.speeds) != {1.0}:
            parts.append("speeds " + " and ".join(f"{speed:g}" for speed in self.speeds))
        if self.kill_in_epoch:
            parts.append(f"a worker is killed in pause {self.kill_in_epoch}")
        if self.epochs != self.definition.epochs:
            parts.append(f"{self.epochs} of {self.definition.epochs} epochs")
        if self.seed != 1:
            parts.append(f"seed {self.seed}")
        if self.stretch != 1:
            parts.append(f"stretched {self.stretch:g} times")
        if self.laptop_mbit != LAPTOP_MBIT:
            parts.append(f"laptop at {self.laptop_mbit} Mbit/s")
        return ", ".join(filter(None, parts))


class Folders(NamedTuple):
    banking77: Path | None
    fashion_mnist: Path
    logs: Path

    def data_for(self, job: Job) -> Path | None:
        return {"small-bert": self.banking77, "small-resnet": self.fashion_mnist}.get(job.model)


_BERT_TARGETS = {1000: {2: 1.7, 4: 2.6}, 100: {2: 1.4, 4: 1.4}, 20: {2: 0.97, 4: 0.97}}

#: The least speed-up by job, Mbit/s and number of equal workers.
TARGETS = {
    "sdxl-lora": {100: {2: 1.85, 4: 3.0}, 20: {2: 0.97, 4: 0.97}},
    "resnet": {1000: {2: 1.7, 4: 2.6}, 100: {2: 1.6, 4: 2.2}, 20: {2: 0.97, 4: 0.97}},
    "bert": _BERT_TARGETS,
    "bert-trainer": _BERT_TARGETS,
}

#: These launches would otherwise keep two Xeon cores too busy. They are given by job, Mbit/s and number of workers.
STRETCHES = {
    ("sdxl-lora", 100, 2): 2.0,
    ("sdxl-lora", 100, 4): 4.0,
    ("sdxl-lora", 20, 4): 1.75,
    ("resnet", 1000, 2): 1.5,
    ("resnet", 1000, 4): 4.0,
    ("resnet", 100, 4): 1.5,
    ("bert", 1000, 2): 1.5,
    ("bert", 1000, 4): 4.0,
    ("bert-trainer", 1000, 2): 2.25,
    ("bert-trainer", 1000, 4): 4.0,
    ("bert-trainer", 100, 2): 1.25,
    ("bert-lightning", 1000, 2): 2.5,
    ("bert-share", 1000, 2): 2.25,
    ("resnet-50", 1000, 2): 3.5,
    ("unet-3d", 1000, 2): 4.0,
    ("robot-policy", 1000, 2): 8.0,
}


def stretch_of(job: str, mbit: int, workers: int) -> float:
    return STRETCHES.get((job, mbit, workers), 1.0)


def epochs_of(name: str, stretch: float) -> int:
    """A job without a target or an accuracy takes its ten minutes alone in stretched time, and not an hour."""
    job = JOBS[name]
    if name in TARGETS or job.learns:
        return job.epochs
    return math.ceil(LEAST_JOB_S / (stretch * job.epoch_s))


def target_of(case: Case) -> float | None:
    if set(case.speeds) != {1.0} or case.kill_in_epoch:
        return None
    return TARGETS.get(case.job, {}).get(case.mbit, {}).get(case.workers)


def whole_plan() -> list[Case]:
    """The seeds come first, so that their range is fixed before any launch is seen."""
    seeded = [name for name, job in JOBS.items() if job.learns and not job.seeds_of]
    cases = [Case("unpadded", name, JOBS[name].epochs, seed) for name in seeded for seed in SEEDS]
    for name, job in JOBS.items():
        for mbit, fleets in TARGETS.get(name, {1000: {2: None}}).items():
            for workers in fleets:
                speeds = (1.0,) * workers
                stretch = stretch_of(name, mbit, workers)
                epochs = epochs_of(name, stretch)
                cases.append(Case("alone", name, epochs, stretch=stretch))
                cases.append(Case("launch", name, epochs, mbit=mbit, speeds=speeds, stretch=stretch))
                ddp = Case("ddp", job.seeds_of or name, job.epochs, mbit=mbit, speeds=speeds)
                # On a fast link, the cores would limit DDP's conversions of a whole model too.
                cases.append(replace(ddp, stretch=stretch) if epochs < job.epochs else ddp)
    epochs = JOBS["resnet"].epochs
    cases.append(Case("launch", "resnet", epochs, mbit=100, speeds=(1.0, 0.5)))
    cases.append(Case("ddp", "resnet", epochs, mbit=100, speeds=(1.0, 0.5)))
    cases.append(Case("launch", "resnet", epochs, mbit=100, speeds=(1.0, 1.0), kill_in_epoch=3))
    return list(dict.fromkeys(cases))
