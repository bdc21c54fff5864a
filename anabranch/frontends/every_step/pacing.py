"""Reports a worker's position and speed, and keeps it from getting too far ahead of the others."""

from __future__ import annotations

import time
from collections.abc import Iterable

import torch

from anabranch.frontends.every_step.link import RunLink
from anabranch.frontends.every_step.loaders import SlicedBatch
from anabranch.frontends.every_step.slices import SliceLimits
from anabranch.frontends.every_step.speed import BatchTimes
from anabranch.job.step_clock import StepClock
from anabranch.queue.protocol.messages import Capacity, ScriptPace

MIN_LEAD_STEPS = 4  # by which a worker may lead,
NEWS_S = 0.5  # plus the batches of the time in which it hears of the others,
MAX_NEWS_BATCHES = 48  # up to so many.
RETRY_S = 20.0  # A spare's speed is measured again after this time, which doubles with each attempt.


class Pacing:
    """Call `begin_step` and `end_step` around each step, and then `report` and `await_others`.

    Attributes:
        missed: The batches that this worker has passed without training them.
    """

    def __init__(self, link: RunLink, limits: SliceLimits, accelerators: Iterable[torch.device]) -> None:
        self.speed = BatchTimes(limits.batch)
        self.missed = 0
        self._link = link
        self._limits = limits
        self._clock = StepClock(accelerators)
        self._accumulation = 1
        self._trained_at = time.monotonic()
        self._retry_s = RETRY_S

    def begin_step(self) -> None:
        self._clock.begin(is_compared=self.speed.comparison is None and bool(self._link.news.others))

    def discard_step_time(self) -> None:
        self._clock.discard()

    def end_step(self, batches: list[SlicedBatch], *, is_void: bool) -> None:
        now = time.monotonic()
        if len(batches) != self._accumulation or is_void:
            self._clock.discard()
        self._accumulation = len(batches) or self._accumulation
        if not is_void:
            self._trained_at = now
        elif now - self._trained_at > self._retry_s:
            self.speed.forget()
            self._trained_at = now
            self._retry_s *= 2
        if is_void:
            self.missed += len(batches)
        share = sum(batch.size for batch in batches) / max(1, sum(batch.whole for batch in batches))
        if any(batch.size == batch.whole != self._limits.batch for batch in batches):  # an epoch's short last batch
            self._clock.discard()
        self._clock.end(max(1, round(share * self._limits.batch)))
        for size, seconds in self._clock.read():
            self.speed.record(size, seconds / self._accumulation)

    def report(self, position: int) -> None:
        limits = self._limits
        speed = self.speed
        part = self._link.news.part or limits.least
        capacity = Capacity(
            least=limits.least,
            most=limits.batch,
            grain=limits.grain,
            items_per_s=speed.batch_s and part / speed.seconds(part),
            alone_per_s=speed.batch_s and limits.batch / speed.batch_s,
            pace=ScriptPace(position=position, missed=self.missed, overhead=speed.overhead),
        )
        self._link.report(capacity)

    def await_others(self, position: int) -> None:
        """The run stops waiting for a worker that hangs or has died, which ends this wait too."""
        link = self._link
        news_batches = MAX_NEWS_BATCHES
        if self.speed.batch_s and link.news.part:
            news_batches = min(news_batches, round(NEWS_S / self.speed.seconds(link.news.part)))
        furthest = position - MIN_LEAD_STEPS * self._accumulation - news_batches

        def may_continue() -> bool:
            news = link.news
            if news.stage != "training" or (news.part and not news.others):
                return True
            return min(news.others.values(), default=news.position) >= furthest

        if not may_continue():
            link.wait(may_continue)
