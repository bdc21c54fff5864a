"""The jobs and the fleets of the comparison, and how each pair of them is trained."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from benchmarks.quality import jobs
from benchmarks.quality.definition import Trained, Trial
from benchmarks.quality.same_model import fine_tunings
from benchmarks.quality.same_model.comparison import Result
from benchmarks.quality.same_model.diffusion import FewPictures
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
FLEETS = {"1": (1,), "2": (1,) * 2, "4": (1,) * 4, "8": (1,) * 8, "unequal": (1, 0.6, 0.3)}
SEEDS_ALONE = range(1, 6)
SEEDS = (910, 911, 912)  # No rule was tuned on these.
LINK_MBIT = 25


def alone(job: Job) -> list[Result]:
    if isinstance(job, FewPictures):
        return [job.result(job.train_alone(seed)) for seed in SEEDS_ALONE]
    return [job.result(jobs.alone(job, Trial(seed=seed), job.steps)[0]) for seed in SEEDS_ALONE]


def simulated(job: Job, seed: int, speeds: Sequence[float]) -> Trained:
    if isinstance(job, FewPictures):
        return job.train_in_turns(seed, speeds)
    return jobs.job(job, Trial(method="job", speeds=speeds, seed=seed, link_mbit=LINK_MBIT), job.steps)
