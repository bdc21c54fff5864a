"""Follows how far the whole job is, and expresses that in the steps of this worker's script.

A *script step* is an optimizer step as this script counts it. A *job step* is one as the job's first worker counts
it. The two differ only if this script has another batch size or length. If the job has 1,000 steps and this script
has 500, script step 100 is job step 200. Facts and reports use job steps, because those are the same on all workers.
"""

from __future__ import annotations

import math
import time
from dataclasses import dataclass

from anabranch.engines.job_worker.admission import Admission
from anabranch.engines.job_worker.rank_zero import RankZero
from anabranch.identity.script import Script
from anabranch.workers.common.notes import rank_and_size
from anabranch.workers.sampling.streams import StreamSource
from anabranch.workers.session.controls import Controls

MAX_AGE_S = 0.5  # An older reading of the job's progress is refreshed before a step.
_ROUNDING_MARGIN = 1e-3  # keeps a whole number of steps from being rounded down


@dataclass(frozen=True)
class EpochPosition:
    """Where a step lies in the script's epochs."""

    epoch: int
    index: int  # the steps of the epoch before this one
    micro_batches: int  # that the step has when the script runs alone
    is_last: bool


class JobProgress:
    """The progress of all workers together, converted into the steps and epochs of this worker's script.

    Attributes:
        step: The script steps that the whole job has done. It reaches the last one only when the job is complete.
        is_complete: Whether all of the job's work is merged.
    """

    def __init__(self, script: Script, admission: Admission, rank_zero: RankZero, *, is_complete: bool) -> None:
        self._script = script
        self._recipe = admission.recipe
        self._source = admission.source
        self._steps_per_generation = admission.steps_per_generation
        self._rank_zero = rank_zero
        # The optimizer steps on one generation are a single step of the recipe.
        self._own_recipe_steps = math.ceil(script.steps / self._steps_per_generation)
        self._read_at = time.monotonic()
        self.step = 0
        self.is_complete = is_complete

    def to_job_step(self, script_step: int) -> int:
        return round(script_step * self._recipe.steps / self._own_recipe_steps)

    def to_script_step(self, job_step: int) -> int:
        return round(job_step * self._own_recipe_steps / self._recipe.steps)

    @property
    def start_job_step(self) -> int:
        """The job step of the checkpoint from which the job began, or 0."""
        return self._recipe.start * self._steps_per_generation

    def first_item(self, script_step: int) -> int:
        """Return the position in the job's data order at which the step after `script_step` begins."""
        return self.to_job_step(script_step) // self._steps_per_generation * self._recipe.batch

    def share_of_step(self, items: int) -> float:
        """Return the share of one script step that so many items are."""
        return items * self._own_recipe_steps / (self._recipe.steps * self._recipe.batch)

    def epoch_position(self, step: int) -> EpochPosition:
        """Locate the step that follows `step` completed ones. A stream is read up to there."""
        script = self._script
        has_own_epochs = script.own_data and script.epoch_steps
        if isinstance(self._source, StreamSource) and not has_own_epochs:
            batch = self._recipe.batch
            stream_epoch = self._source.epoch_at(self.to_job_step(step) * batch, self.to_job_step(step + 1) * batch)
            epoch = stream_epoch.number
            index = max(0, step - self.to_script_step(stream_epoch.first // batch))
            is_last = stream_epoch.stop is not None
            epoch_batches = stream_epoch.batches
        else:
            epoch, index = divmod(step, script.epoch_steps)
            is_last = index == script.epoch_steps - 1
            epoch_batches = script.epoch_batches
        micro_batches = script.accumulation
        if is_last:
            micro_batches = (epoch_batches - 1) % script.accumulation + 1
        return EpochPosition(epoch, index, micro_batches, is_last)

    def refresh(self) -> None:
        """Read the job's progress on rank 0, and update `step` on all ranks."""
        self.update(self._rank_zero.with_controls(self._trained_items))

    def refresh_if_stale(self) -> None:
        """The script's hooks or a stall may have taken long. Several ranks must not decide by their own clocks."""
        if rank_and_size()[1] > 1 or time.monotonic() - self._read_at > MAX_AGE_S:
            self.refresh()

    def _trained_items(self, controls: Controls) -> float:
        if self._rank_zero.client is not None:
            return self._rank_zero.client.chooser.done
        status = controls.client.job
        if status is None:
            return 0.0
        return status.done

    def update(self, trained_items: float) -> None:
        """Advance `step` to the point at which the job has trained so many items."""
        if self.is_complete:
            trained_items += 0.5  # The run rounds this count to decide that the job is complete.
            max_step = self._script.steps
        else:
            max_step = self._script.steps - 1
        share = trained_items / (self._recipe.steps * self._recipe.batch)
        reached = int(share * self._own_recipe_steps * self._steps_per_generation + _ROUNDING_MARGIN)
        self.step = max(self.step, min(reached, max_step))
        self._read_at = time.monotonic()
