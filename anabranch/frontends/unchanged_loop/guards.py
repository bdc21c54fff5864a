"""Stops a script that relies on batches of which a worker has only slices or copies.

What one worker finds stops all of them.
"""

from __future__ import annotations

from anabranch.engines.facts import JobFacts
from anabranch.engines.refusal import refuse
from anabranch.frontends.unchanged_loop.evidence.obstacles import Obstacle
from anabranch.frontends.unchanged_loop.link import LoopStatus
from anabranch.frontends.unchanged_loop.slicing.schedule import ScheduleCheck
from anabranch.frontends.unchanged_loop.tracking.batches import BatchTracker

MAX_SKIPPED_SLICES = 8  # A script may skip so many slices or copies in a row, as for a loss that is not finite.
MAX_STORED_COPIES = 5
REUSED_STEPS = 4  # So many steps in a row without a new batch show that the script has kept its batches.
_SKIPPED_FACT = "skipped slices"
_HARM_FACT = "harm of repetitions"
_COUNTED_FACT = "schedule that counts examples"


class Guards:
    """Raises `UsageError` if a script relies on batches that this worker lacks, unless the guards are skipped."""

    def __init__(self, facts: JobFacts, batches: BatchTracker, loss: str) -> None:
        self.schedule_check = ScheduleCheck()
        self._facts = facts
        self._batches = batches
        self._loss = loss
        self._reused_with: set[int] | None = None  # the workers that have kept the other slices

    def after_step(self, status: LoopStatus) -> None:
        self._check_schedule()
        self._check_kept_slices(status)
        self._stop_if_skipped()

    def stop_if_harmed(self, harm: Obstacle | None = None) -> None:
        """Stop the script if this worker or another has found that earlier repetitions have misled it."""
        number = self._facts.known(_HARM_FACT) if harm is None else self._facts.agree(_HARM_FACT, harm.number)
        if number is not None:
            refuse(
                f"the script {Obstacle.numbered(number).value}, which has shown only now. Each worker has kept "
                "values of its own batches in place of the others'. Run the script on one worker"
            )

    def _check_schedule(self) -> None:
        if self.schedule_check.follows_examples:
            self._facts.agree(_COUNTED_FACT, True)
            self.schedule_check.follows_examples = False
        if self._facts.known(_COUNTED_FACT):
            refuse(
                "the script's learning rate changes in proportion to the examples of each step. A worker has only a "
                "slice of each batch, so this schedule would advance more slowly than alone. Let it count steps, or "
                "leave out --loss"
            )

    def check_skipped_slices(self, *, is_last_chance: bool = False) -> None:
        """Call this when a pass or a pause begins. Within a pass, the script may be collecting its batches."""
        excused = 0 if is_last_chance else 1  # The script may evaluate between taking a batch and training it.
        batches = self._batches
        if (
            batches.skipped_slices > MAX_SKIPPED_SLICES
            or batches.refused_slices > excused
            or batches.has_scored_batches
        ):
            self._facts.agree(_SKIPPED_FACT, True)
        self._stop_if_skipped()

    def _stop_if_skipped(self) -> None:
        if not self._facts.known(_SKIPPED_FACT):
            return
        problem = (
            "the script has taken training batches without a backward pass, and a worker had only its own share of "
            "their examples. If it evaluates on its training loader, put that whole loop within torch.no_grad()"
        )
        if self._loss:
            problem += (
                ". If it skips batches that are smaller than its batch size, or ends the epoch at one, use "
                "drop_last=True instead, or leave out --loss"
            )
        refuse(problem)

    def _check_kept_slices(self, status: LoopStatus) -> None:
        """Stop a script that reuses its first batches, if this worker's copies or slices of them do not suffice."""
        source = self._batches.source
        if self._batches.reused < REUSED_STEPS or source is None:
            self._reused_with = None
        elif self._reused_with is None:
            if sum(batch.is_copy for batch in source.used) > MAX_STORED_COPIES:
                refuse(
                    "the script keeps the batches of its first pass, as itertools.cycle does, and this worker has "
                    "loaded only some of them. Iterate over the loader again instead"
                )
            has_slices = any(batch.size < batch.whole for batch in source.used)
            self._reused_with = set(status.others) if has_slices else set()
        elif status.stage == "training" and not self._reused_with <= status.others.keys():
            refuse(
                "another worker has dropped out, and this one cannot take over its examples, because the script "
                "keeps the batches of its first pass, as itertools.cycle does. Iterate over the loader again instead"
            )
