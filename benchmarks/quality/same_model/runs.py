"""The jobs and the fleets of the comparison, and how each pair of them is trained."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial

from anabranch.queue.protocol.messages import GradientCodec
from benchmarks.quality import jobs
from benchmarks.quality.definition import Trained, Trial
from benchmarks.quality.same_model import fine_tunings
from benchmarks.quality.same_model.comparison import Result
from benchmarks.quality.same_model.diffusion import FewPictures
from benchmarks.quality.same_model.lockstep import Replicas
from benchmarks.quality.workloads import Folders

Job = fine_tunings.FineTuning | FewPictures

JOBS: dict[str, Callable[[Folders], Job]] = {
    "rare-class": fine_tunings.RareClass,
    "short-answers": fine_tunings.ShortAnswers,
    "grouped": fine_tunings.GroupedByLength,
    "many-epochs": fine_tunings.ManyEpochs,
    "rare-tokens": fine_tunings.RareTokens,
    "diffusion": lambda _: FewPictures(),
    "wrong-labels": fine_tunings.WrongLabels,
    "dpo": fine_tunings.Preferences,
}
WITHOUT_TRAINER = ("diffusion", "dpo")
WITHOUT_LOCKSTEP = ("diffusion",)  # Its steps have one example.
FLEETS = {"1": (1,), "2": (1,) * 2, "4": (1,) * 4, "8": (1,) * 8, "unequal": (1, 0.6, 0.3)}
SEEDS_ALONE = range(1, 6)
SEEDS = (910, 911, 912)  # No rule was tuned on these.
LINK_MBIT = 25


def alone(job: Job, seeds: Iterable[int] = SEEDS_ALONE) -> list[Result]:
    if isinstance(job, FewPictures):
        return [job.result(job.train_alone(seed)) for seed in seeds]
    return [job.result(jobs.alone(job, Trial(seed=seed), job.steps)[0]) for seed in seeds]


def simulated(job: Job, seed: int, speeds: Sequence[float]) -> Trained:
    if isinstance(job, FewPictures):
        return job.train_in_turns(seed, speeds)
    return jobs.job(job, Trial(method="job", speeds=speeds, seed=seed, link_mbit=LINK_MBIT), job.steps)


def in_lockstep(job: Job, seed: int, speeds: Sequence[float], codec: GradientCodec) -> Result:
    assert not isinstance(job, FewPictures)
    return job.result(jobs.alone(job, Trial(speeds=speeds, seed=seed), job.steps, partial(Replicas, codec))[0])
