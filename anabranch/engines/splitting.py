"""Decides how finely a worker may divide the recipe's batch, and explains that to the user."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch.nn.modules.batchnorm import _BatchNorm

from anabranch._util.values import count_text
from anabranch.engines.loss_checks import LossChecks
from anabranch.queue.protocol.messages import JobRecipe
from anabranch.workers.common.notes import rank_and_size
from anabranch.workers.member.steps.step_sizes import StepSizes
from anabranch.workers.sampling.groups import Groups
from anabranch.workers.sampling.sources import BatchSource

# The statistics of fewer examples per rank are too noisy (Wu and He 2018, Group Normalization).
MIN_BATCH_NORM_EXAMPLES = 16


@dataclass(frozen=True)
class Splitting:
    """The sizes that a worker's part of a batch may have. All are items per step, summed over the ranks.

    Attributes:
        least: The smallest part.
        most: The largest part.
        grain: Every part is a multiple of this.
        micro: The script's micro-batch.
        why: The reason for a limit that the script's batch size does not explain.
        checks: The checks of the loss that must go on while micro-batches are divided.
    """

    least: int
    most: int
    grain: int
    micro: int
    why: str = ""
    checks: LossChecks | None = None

    def sizes(self) -> StepSizes:
        return StepSizes(self.least, self.most, self.grain, max(self.micro, self.least))

    @property
    def even_part(self) -> int:
        """The smallest part whose multiples leave no piece of a micro-batch below `least`."""
        sizes = range(self.least, self.micro)
        return next((size for size in sizes if not size % self.grain and not self.micro % size), self.micro)

    def describe(self, recipe: JobRecipe, unit: str, others: int) -> str:
        """Return the start-up message: the job, and how much further machines would help."""
        if unit == "example":
            batch = f"with a batch of {recipe.batch:,}"
        elif recipe.batch == 1:
            batch = f"of one {unit}"
        elif unit.endswith("h"):
            batch = f"of {recipe.batch:,} {unit}es"
        else:
            batch = f"of {recipe.batch:,} {unit}s"
        company = ""
        if others:
            company = f", together with {count_text(others, 'other worker')}"
        useful = recipe.batch // self.least
        why = f" ({self.why})" if self.why else ""
        if recipe.lockstep:
            gain = f"Up to {count_text(recipe.batch // self.even_part, 'worker')} can split each batch{why}"
        elif useful > 1:
            gain = f"Up to {useful:,} workers can split each batch{why}"
            if why:
                gain += f", and finish at most {useful:,} times sooner"
            gain += "; further ones help less"
        else:
            gain = (
                f"Workers cannot split a batch{why}, so two of them usually finish 1.4 times sooner, and four 2 "
                "times. Very noisy gradients allow more"
            )
        method = f"In this job, {recipe.method_sentence}. " if recipe.method_reason else ""  # Older jobs have none.
        return f"training a job of {recipe.steps:,} steps {batch}{company}. {method}{gain}"


def split_by_groups(groups: Groups, setting: str) -> Splitting:
    """Divide a step's generations always, and their prompts unless `job.micro_batch` keeps them together."""
    prompts = groups.batch // groups.per_step
    if setting == "keep":
        return Splitting(prompts, groups.batch, prompts, prompts, 'job.micro_batch is "keep"')
    return Splitting(groups.grain, groups.batch, groups.grain, prompts, groups.why)


def choose_splitting(
    source: BatchSource,
    batch: int,
    model: torch.nn.Module,
    setting: str,
    divisible: bool | Callable[[], bool] | LossChecks,
    *,
    whole_steps: bool,
) -> Splitting:
    """Divide gradient accumulation always, and a micro-batch where that is safe. `setting` is `job.micro_batch`."""
    micro = source.micro
    ranks = rank_and_size()[1]
    if whole_steps:
        return Splitting(batch, batch, batch, batch, "the script needs whole steps")
    if micro <= ranks:
        if source.unit == "example":
            why = ""
        else:
            why = "the script forms its own micro-batches, which stay whole"
        return Splitting(micro, batch, micro, micro, why)
    if setting == "keep":
        return Splitting(micro, batch, micro, micro, 'job.micro_batch is "keep"')
    if setting == "divide":
        return Splitting(ranks, batch, ranks, micro)
    least = ranks
    why = ""
    if any(isinstance(module, _BatchNorm) for module in model.modules()):
        least = min(micro, MIN_BATCH_NORM_EXAMPLES * ranks)
        why = f"BatchNorm needs {least} examples at a time"
    if least == micro:
        return Splitting(micro, batch, micro, micro, why)
    obstacle = _obstacle(divisible, least // ranks)
    if obstacle:
        return Splitting(micro, batch, micro, micro, obstacle)
    if not isinstance(divisible, LossChecks):
        return Splitting(least, batch, ranks, micro, why)
    if least < divisible.smallest_part * ranks:
        least = divisible.smallest_part * ranks
        why = "the loss fails on a single example"
    return Splitting(least, batch, ranks, micro, why, divisible)


def _obstacle(divisible: bool | Callable[[], bool] | LossChecks, least: int) -> str:
    """Return why micro-batches must stay whole, or ""."""
    advice = "if your loss is a plain mean over examples, {} allows a finer split"
    by_setting = advice.format('job.micro_batch = "divide"')
    if isinstance(divisible, LossChecks):
        reason, is_proven = divisible.first_checks(least)
        if reason and not is_proven:
            return f"{reason}; {by_setting}"
        return reason
    if callable(divisible):
        return "" if divisible() else by_setting
    if divisible:
        return ""
    return advice.format("divisible=True")
