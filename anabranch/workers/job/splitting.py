"""Decides how finely a worker may divide the recipe's batch, and explains that to the user."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch.nn.modules.batchnorm import _BatchNorm

from anabranch.queue.protocol.messages import Recipe
from anabranch.workers.job.notes import rank_and_size
from anabranch.workers.job.sources import Source
from anabranch.workers.member.step_sizes import StepSizes

BATCH_NORM_LEAST = 16  # examples per rank. Statistics of fewer are too noisy (Wu and He 2018, Group Normalization).


@dataclass(frozen=True)
class Splitting:
    """All sizes are items per step, summed over the ranks."""

    least: int
    most: int
    grain: int
    micro: int
    how: str

    def sizes(self) -> StepSizes:
        return StepSizes(self.least, self.most, self.grain, max(self.micro, self.least))

    def describe(self, recipe: Recipe, unit: str, others: int) -> str:
        useful = max(1, recipe.batch // self.least)
        limit = f"Beyond {useful} workers, or once smaller steps are no faster," if useful > 1 else "With several,"
        count = "one micro-batch" if recipe.batch == 1 else f"{recipe.batch:,} micro-batches"
        batch = f"with a batch of {recipe.batch:,}" if unit == "example" else f"of {count}"
        return (
            f"sharing a job of {recipe.steps:,} steps {batch} with {others} other "
            f"worker{'s' * (others != 1)}: {self.how}. {limit} the run makes extra passes to keep the quality, and "
            "it takes four times as many machines to halve the time"
        )


def choose(
    source: Source,
    batch: int,
    model: torch.nn.Module,
    setting: str,
    divisible: bool | Callable[[], bool],
    *,
    whole_steps: bool,
) -> Splitting:
    """Divide gradient accumulation always, and a micro-batch where that is safe. `setting` is `job.micro_batch`."""
    micro, ranks = source.micro, rank_and_size()[1]
    if whole_steps:
        return Splitting(batch, batch, batch, batch, "each worker trains whole steps")
    whole = "gradient accumulation is divided" if batch > micro else "each worker trains the whole batch"
    if micro <= ranks or setting == "keep":
        return Splitting(micro, batch, micro, micro, whole)
    if setting == "divide":
        return Splitting(ranks, batch, ranks, micro, "micro-batches are divided (job.micro_batch)")
    normalizes = any(isinstance(module, _BatchNorm) for module in model.modules())
    least = min(micro, BATCH_NORM_LEAST * ranks) if normalizes else ranks
    if least == micro:
        return Splitting(micro, batch, micro, micro, f"{whole}, because BatchNorm needs whole micro-batches")
    if not (divisible() if callable(divisible) else divisible):
        why = 'the loss may depend on the batch as a whole (job.micro_batch = "divide" overrides this)'
        return Splitting(micro, batch, micro, micro, f"{whole}, because {why}")
    return Splitting(least, batch, ranks, micro, f"micro-batches are divided into parts of at least {least}")
