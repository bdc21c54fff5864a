"""Stops a script that relies on batches of which a worker has only slices or copies.

What one worker finds stops all of them.
"""

from __future__ import annotations

from anabranch.frontends.every_step.batches import BatchTracker
from anabranch.frontends.every_step.declaration import Contradiction, LossCheck
from anabranch.frontends.every_step.link import JobNews
from anabranch.frontends.every_step.schedule import ScheduleCheck
from anabranch.frontends.every_step.stand_ins import MAX_HELD_COPIES
from anabranch.job.facts import JobFacts
from anabranch.job.refusal import refuse

MAX_SKIPPED_SLICES = 8  # in a row
REPLAYED_STEPS = 4  # So many in a row show that the script has kept its batches.
_CONTRADICTION = "contradiction of the declared loss"  # the facts
_SKIPPED = "skipped slices"
_COUNTED = "schedule that counts examples"


class Guards:
    """Its methods raise `UsageError`, unless the user has allowed differences."""

    def __init__(self, facts: JobFacts, batches: BatchTracker, loss: str) -> None:
        self.loss_check = LossCheck(loss)
        self.schedule_check = ScheduleCheck()
        self._facts = facts
        self._batches = batches
        self._loss = loss
        self._replayed_with: set[int] | None = None  # the workers that have kept the other slices

    def after_step(self, news: JobNews) -> None:
        self._check_declaration()
        self._check_schedule()
        self._check_kept_slices(news)
        self._stop_if_skipped()

    def _check_declaration(self) -> None:
        if self.loss_check.contradiction is not None:
            self._facts.agree(_CONTRADICTION, list(self.loss_check.contradiction))
            self.loss_check.contradiction = None
        found = self._facts.known(_CONTRADICTION)
        if found is not None:
            refuse(Contradiction(*found).describe(self._loss))

    def _check_schedule(self) -> None:
        if self.schedule_check.follows_examples:
            self._facts.agree(_COUNTED, True)
            self.schedule_check.follows_examples = False
        if self._facts.known(_COUNTED):
            refuse(
                "the script's learning rate changes in proportion to the examples of each step. A worker has only a "
                "slice of each batch, so this schedule would advance more slowly than alone. Let it count steps, or "
                "add the configured batch size to its counter"
            )

    def check_skipped_slices(self, *, is_last_chance: bool = False) -> None:
        """Call this when a pass or a pause begins. Within a pass, the script may be collecting its batches."""
        excused = 0 if is_last_chance else 1  # The script may evaluate between taking a batch and training it.
        batches = self._batches
        if (
            batches.skipped_slices > MAX_SKIPPED_SLICES
            or batches.refused_slices > excused
            or batches.has_scored_a_pass
        ):
            self._facts.agree(_SKIPPED, True)
        self._stop_if_skipped()

    def _stop_if_skipped(self) -> None:
        if self._facts.known(_SKIPPED):
            refuse(
                "the script has taken training batches without a backward pass, and a worker had only its own share "
                "of their examples. If it evaluates on its training loader, do that within torch.no_grad(). If it "
                "skips batches that are smaller than its batch size, or ends the epoch at one, use drop_last=True "
                "instead"
            )

    def _check_kept_slices(self, news: JobNews) -> None:
        source = self._batches.source
        if self._batches.replayed < REPLAYED_STEPS or source is None:
            self._replayed_with = None
        elif self._replayed_with is None:
            if sum(batch.is_copy for batch in source.used) > MAX_HELD_COPIES + 2:
                refuse(
                    "the script keeps the batches of its first pass, as itertools.cycle does, and this worker has "
                    "loaded only some of them. Iterate over the loader again instead"
                )
            has_slices = any(batch.size < batch.whole for batch in source.used)
            self._replayed_with = set(news.others) if has_slices else set()
        elif news.stage == "training" and not self._replayed_with <= news.others.keys():
            refuse(
                "another worker has dropped out, and this one cannot take over its examples, because the script "
                "keeps the batches of its first pass, as itertools.cycle does. Iterate over the loader again instead"
            )
