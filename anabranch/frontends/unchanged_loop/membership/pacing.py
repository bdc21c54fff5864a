"""Reports a worker's position and speed, and keeps it from getting too far ahead of the others."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable

import torch

from anabranch.engines.time_account import TimeAccount
from anabranch.frontends.unchanged_loop.catching_up import CatchUp
from anabranch.frontends.unchanged_loop.length.estimate import LengthEstimate
from anabranch.frontends.unchanged_loop.link import LoopStatus, RunLink
from anabranch.frontends.unchanged_loop.membership.speed import BatchTimes
from anabranch.frontends.unchanged_loop.membership.step_timing import StepTiming
from anabranch.frontends.unchanged_loop.slicing.slices import SliceLimits
from anabranch.frontends.unchanged_loop.states import TrackedBatch
from anabranch.frontends.unchanged_loop.stepping.steps import ScaledSteps
from anabranch.frontends.unchanged_loop.tracking.batches import BatchTracker
from anabranch.queue.protocol.messages import Capacity, Pretraining, ScriptPace

MIN_LEAD_STEPS = 4  # A worker may lead the others by so many of its own steps.
REPORT_DELAY_S = 0.5  # It may also lead by the batches of this time, in which it hears of the others.
MAX_REPORT_BATCHES = 48  # At most so many of those batches count.
RETRY_S = 20.0  # An idle worker's speed is measured again after this time, which doubles with each attempt.


class Pacing:
    """Reports a worker's position and speed, and keeps it from getting too far ahead of the others.

    Call `begin_step` and `end_step` around each step, and then `report` and `await_others`.
    """

    def __init__(
        self,
        link: RunLink,
        limits: SliceLimits,
        steps: ScaledSteps,
        batches: BatchTracker,
        catch_up: CatchUp,
        account: TimeAccount,
        accelerators: Iterable[torch.device],
    ) -> None:
        self.speed = BatchTimes(limits.batch)
        self._batches = batches
        self._catch_up = catch_up
        self._account = account
        self._link = link
        self._limits = limits
        self._steps = steps
        self.timing = StepTiming(self.speed, accelerators)
        self._step_length = 1  # by which the last step has advanced the position
        self._size = limits.batch  # of the batches or slices that it has trained last
        self._trained_at = time.monotonic()
        self._retry_s = RETRY_S

    def begin_step(self) -> None:
        takes_turns = self._link.status.turns is not None or self._link.is_lockstep
        may_mix = takes_turns and self._steps.strides.accumulation > 1
        self.timing.begin(is_compared=self.speed.comparison is None and self._is_slicing, may_mix=may_mix)

    @property
    def _is_slicing(self) -> bool:
        status = self._link.status
        divides_steps = self._link.is_lockstep and self._steps.strides.accumulation > 1
        return bool(status.others) and status.turns is None and not divides_steps

    def discard_step_time(self) -> None:
        self.timing.discard()

    def end_step(self, batches: list[TrackedBatch], step_length: int, waited_s: float, *, has_trained: bool) -> None:
        """The step has advanced the position by `step_length`, and has `waited_s` for the others' gradients."""
        self._step_length = step_length or self._step_length
        trained = [batch for batch in batches if batch.is_own]
        is_spare = not (has_trained or self._link.status.part)
        if is_spare:
            self._catch_up.missed_batches += step_length
        self._retry_if_idle(is_idle=is_spare or (self._link.is_lockstep and not trained))
        examples = sum(batch.size for batch in trained) / max(1, sum(batch.whole for batch in trained))
        if self._is_slicing and any(batch.size == batch.whole != self._limits.batch for batch in trained):
            self.timing.discard()  # An epoch's short last batch would distort the comparison of sizes.
        size = max(1, round(examples * self._limits.batch))
        if trained:
            self._size = size
        self.timing.end(size, len(trained), len(batches), waited_s)

    def _retry_if_idle(self, *, is_idle: bool) -> None:
        """Forget the speed of a worker that has long been idle. Without a batch, it could never show a better one."""
        now = time.monotonic()
        if not is_idle:
            self._trained_at = now
        elif now - self._trained_at > self._retry_s:
            self.speed.forget()
            self._trained_at = now
            self._retry_s *= 2

    def report(
        self,
        position: int,
        length: LengthEstimate,
        doubt: str,
        pretraining: Pretraining,
        *,
        can_slice: bool,
        can_repeat: bool,
    ) -> None:
        """Tell the host this worker's position and speed, how it can share batches, and what its recipe needs."""
        limits = self._limits
        speed = self.speed
        part = self._size if self._link.is_lockstep else self._link.status.part or limits.least
        pace = ScriptPace(
            position=position,
            missed=self._catch_up.missed_batches,
            overhead=speed.overhead,
            accumulation=self._steps.strides.accumulation if can_repeat else 0,
            repeat_s=speed.repeat_s if can_repeat else 0.0,
            times=self._account.times(position),
            expected_batches=length.expected_batches,
            revealed_batches=length.revealed_batches,
            counts_steps=not self._batches.has_loader,
        )
        capacity = Capacity(
            least=limits.least if can_slice else limits.batch,
            most=limits.batch,
            grain=limits.grain,
            items_per_s=speed.batch_s and part / speed.seconds(part),
            alone_per_s=speed.batch_s and limits.batch / speed.batch_s,
            noise=self._steps.strides.noise * limits.batch,
            pace=pace,
            expected_workers=self._catch_up.expected_workers,
            against_local_steps=doubt,
            pretraining=pretraining,
        )
        capacity = self._steps.strides.with_safeguards(capacity)
        self._link.report(self._steps.strides.exchange(self._link.job, capacity))

    def await_others(self, position: int, awaits_our_end: Callable[[int], bool], *, rehearses: bool) -> None:
        """The run stops waiting for a worker that hangs or has died, which ends this wait too."""
        link = self._link

        def may_continue() -> bool:
            status = link.status
            if status.stage != "training":
                return True
            if status.part and not status.others:  # If the run loses this worker, it discards the unmerged steps.
                is_cut_off = link.has_outage or not link.has_weights
                return not is_cut_off or position - status.position <= MAX_REPORT_BATCHES
            lead = self._allowed_lead(status, rehearses=rehearses)
            if not status.others:
                return status.position >= position - lead
            return all(at >= position - lead or awaits_our_end(number) for number, at in status.others.items())

        if not may_continue():
            link.wait(may_continue)

    def _allowed_lead(self, status: LoopStatus, *, rehearses: bool) -> float:
        if not status.part:  # A spare would pass the batches that it may soon be asked to train.
            return self._step_length if rehearses else 0
        share = 1.0 if status.turns is None else status.turns.own_share
        own_step = self._step_length * max(1.0, 1 / share / self._steps.strides.accumulation)
        report_batches: float = MAX_REPORT_BATCHES
        if self.speed.batch_s:
            report_batches = min(report_batches, REPORT_DELAY_S / self.speed.seconds(status.part) / share)
        return MIN_LEAD_STEPS * own_step + report_batches + status.extra_lead
