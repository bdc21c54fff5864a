"""What one measurement is, and the measurements behind the tables."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal, NamedTuple

from benchmarks.full_size.script.jobs import JOBS, Job

#: `unpadded` is the script alone without its sleeps, which gives the accuracy of a seed in less time.
Method = Literal["launch", "alone", "unpadded", "ddp"]

SEEDS = (1, 2, 3, 4, 5)
LAPTOP_MBIT = 20
COMPRESSIONS = ("bf16", "powersgd")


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
    compression: str = ""  # of DDP's gradients; one of `COMPRESSIONS`

    @property
    def definition(self) -> Job:
        return JOBS[self.job]

    @property
    def workers(self) -> int:
        return len(self.speeds)

    @property
    def padding(self) -> float:
        """The factor on the job's seconds per batch, up to which a script sleeps."""
        return 0.0 if self.method == "unpadded" or not self.definition.is_padded else self.stretch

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
    data: Path | None  # with BANKING77 and GSM8K
    fashion_mnist: Path
    logs: Path

    def data_for(self, job: Job) -> Path | None:
        return {"small-bert": self.data, "smollm2": self.data, "small-resnet": self.fashion_mnist}.get(job.model)


_TWO = (1.0,) * 2
_FOUR = (1.0,) * 4
_EIGHT = (1.0,) * 8
_UNEQUAL = (1.0, 0.6, 0.3)

#: The launches of `all` by job, Mbit/s and the workers' speeds, each with its least speed-up.
TARGETS = {
    ("trl-sft", 1000, _FOUR): 3.4,
    ("trl-sft", 1000, _UNEQUAL): 1.52,
    ("trl-sft", 100, _FOUR): 3.5,
    ("trl-sft", 100, _UNEQUAL): 1.7,
    ("trl-sft", 100, _EIGHT): 6.0,
    ("trl-sft-cpu", 100, _TWO): 1.75,
    ("resnet", 20, _FOUR): 0.97,
}

#: The README's rows, in words for a first reading.
EXAMPLES = {
    ("trl-sft", 1000, _FOUR): "a LoRA with `trl sft`, on four equal machines in lockstep",
    ("trl-sft", 100, _FOUR): "the same with local steps",
    ("trl-sft", 100, _EIGHT): "the same on eight",
    ("trl-sft", 100, _UNEQUAL): "the same on three, with speeds of 1, 0.6 and 0.3",
    ("trl-sft-cpu", 100, _TWO): "the same without sleeps, on two cores instead of one",
    ("resnet", 20, _FOUR): "all weights of a scale model of ResNet-50, on four machines with slow links",
}

#: These launches would otherwise keep two Xeon cores too busy. They are given by job, Mbit/s and number of workers.
STRETCHES = {
    ("trl-sft", 1000, 3): 1.25,
    ("trl-sft", 1000, 4): 3.5,
    ("trl-sft", 100, 3): 1.25,
    ("trl-sft", 100, 4): 2.5,
    ("trl-sft", 100, 8): 5.0,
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


def target_of(case: Case) -> float | None:
    if case.kill_in_epoch:
        return None
    return TARGETS.get((case.job, case.mbit, case.speeds))


def whole_plan() -> list[Case]:
    """The seeds come first, so that their range is fixed before any launch is seen."""
    seeded = [JOBS[name].seeds_of or name for name, _, _ in TARGETS]
    cases = [Case("unpadded", name, JOBS[name].epochs, seed) for name in seeded for seed in SEEDS]
    for name, mbit, speeds in TARGETS:
        job = JOBS[name]
        launch = Case("launch", name, job.epochs, 1, mbit, speeds, stretch_of(name, mbit, len(speeds)))
        if job.script != "trl":  # Its padding or its seeds tell its time alone, which saves hours.
            cases.append(Case("alone", name, job.epochs, stretch=launch.stretch))
        cases.append(launch)
        cases += [replace(launch, method="ddp", compression=compression) for compression in COMPRESSIONS]
    return list(dict.fromkeys(cases))
