"""How a job earns its stride, and loses it again (docs/design/algorithm.md). `strides.py` applies it to a run.

A stride multiplies the script's learning rate, which no script was tuned for. It therefore starts at 1, and grows
only while the job advances without an explosion. All steps here are the script's.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median_high, quantiles

from anabranch.queue.protocol.messages import Response

HOLD_STEPS = 16  # The stride stays at 1 for so many steps: at the start, and after a setback.
GROWTH_STEPS = 48  # It then grows by 1 in so many steps,
NORMALIZED_GROWTH_STEPS = 24  # or in so many if a large gradient cannot cause a large step.
CEILING_GROWTH_STEPS = 1000  # After a setback, its ceiling rises by 1 in so many steps for each setback so far.
TUNED_RATE_GROWTH = 2.0  # A stride must be earned again when the optimizer has raised its rate by this factor.

EXPLODED_NORM = 5.0  # An update has exploded if it is so many times as large as any earlier one,
MIN_UPDATES = 4  # of which there must be so many.
LOSS_WINDOW = 32  # The quartiles of so many losses are compared.
LAST_LOSSES = 8  # At the end of a job, so many suffice if all of them are too high.
LOSS_FACTOR = 1.5  # A loss has exploded if it has risen by this factor,
LOST_PROGRESS = 0.5  # and has undone this share of its fall,
SUDDEN_WINDOWS = 3  # within so many windows.
GRADUAL_WINDOWS = 32  # Such a rise within so many only shortens the stride, because a GAN's loss may do that alone.
MAX_REFUSED_SHARE = 0.25  # A model that lacks more of the job's work is not the script's.


@dataclass
class EarnedStride:
    """The learning-rate multiplier (stride) that a job may use, which grows while its training is stable.

    Call `advance` whenever the job's work is divided again.
    """

    value: float = 1.0
    step: float = 0.0  # the job's progress at the last call
    held_until: float = HOLD_STEPS
    ceiling: float | None = None
    setbacks: int = 0
    suspect_until: float = 0.0  # Up to this step, an explosion may be the late effect of a stride.
    tuned_rates: list[float] = field(default_factory=list)  # that the workers agree on, for each optimizer
    earned_at_rates: list[float] = field(default_factory=list)

    def advance(self, step: float, wanted: float, response: Response) -> float:
        """Return the stride to use from this step on. `wanted` is the longest that the gradients allow."""
        steps = max(0.0, step - max(self.step, self.held_until))
        self.step = max(self.step, step)
        if self.ceiling is not None:
            self.ceiling += steps / (CEILING_GROWTH_STEPS * self.setbacks)
            wanted = min(wanted, self.ceiling)
        growth_steps = NORMALIZED_GROWTH_STEPS if response == "normalized" else GROWTH_STEPS
        # Many steps at one stride say nothing about a much longer one.
        self.value = max(1.0, min(wanted, self.value + steps / growth_steps, 2 * self.value))
        if self.value > 1:
            self.suspect_until = self.step + HOLD_STEPS
        return self.value

    @property
    def is_suspect(self) -> bool:
        """Whether the stride may have caused what happens now. Otherwise, the script would do the same alone."""
        return self.step < self.suspect_until

    def set_back(self) -> None:
        self.setbacks += 1
        self.ceiling = max(1.0, self.value / 2)
        self._restart()

    def agree(self, reports: Sequence[Sequence[float]]) -> None:
        """Take in each worker's tuned rates. They never fall alone, so a joiner's first ones must not lower them."""
        rates = [median_high(column) for column in zip(*filter(None, reports), strict=False)]
        if not self.tuned_rates:
            self.tuned_rates = rates
            self.earned_at_rates = rates
        if len(rates) != len(self.tuned_rates):
            return
        self.tuned_rates = [max(pair) for pair in zip(rates, self.tuned_rates, strict=True)]
        if any(new > TUNED_RATE_GROWTH * old for new, old in zip(rates, self.earned_at_rates, strict=True)):
            self.earned_at_rates = self.tuned_rates
            self._restart()

    def _restart(self) -> None:
        self.value = 1.0
        self.held_until = self.step + HOLD_STEPS


@dataclass
class UpdateNorms:
    """The largest accepted update norms of a fragment, in total (for late workers) and per step (for slow ones).

    `rate` is the highest learning rate behind them, times its stride. With rare merges, a warm-up and a new stride
    can multiply that between two updates, which then says nothing about an explosion.
    """

    total: float = 0.0
    per_step: float = 0.0
    count: int = 0
    rate: float = 0.0

    def is_explosion(self, norm: float, steps: int, rate: float) -> bool:
        if self.count < MIN_UPDATES:
            return False
        growth = max(1.0, rate / self.rate) if self.rate else 1.0
        return norm > EXPLODED_NORM * growth * max(self.total, steps * self.per_step)

    def add(self, norm: float, steps: int, rate: float) -> None:
        if norm:
            self.rate = max(self.rate, rate)
            self.total = max(self.total, norm)
            self.per_step = max(self.per_step, norm / steps)
            self.count += 1


@dataclass
class LossWatch:
    """Detects a training loss that explodes and loses much of its progress. Quartiles ignore single hard batches.

    Attributes:
        exploded_above: The level below which an exploded loss has yet to return, or None.
    """

    window: list[float] = field(default_factory=list)
    last: list[float] = field(default_factory=list)
    first: float = 0.0  # the upper quartile of the first window
    recent: list[float] = field(default_factory=list)  # and those of the last ones
    exploded_above: float | None = None

    def add(self, loss: float, *, is_suspect: bool) -> bool:
        """Return whether the loss has risen too far, which counts only while a stride `is_suspect`."""
        if loss in self.window:  # The updates of several fragments carry the same batch's loss.
            return False
        self.window.append(loss)
        self.last = [*self.last, loss][-LAST_LOSSES:]
        if len(self.window) < LOSS_WINDOW:
            return False
        lower, _, upper = quantiles(self.window)
        self.window = []
        self.recent = [*self.recent[-GRADUAL_WINDOWS:], upper]
        self.first = self.first or upper
        if self.exploded_above is not None and lower <= self.exploded_above:
            self.exploded_above = None
        if lower <= self._limit(GRADUAL_WINDOWS):
            return False
        if is_suspect and self.exploded_above is None and lower > self._limit(SUDDEN_WINDOWS):
            self.exploded_above = self._limit(SUDDEN_WINDOWS)
        self.recent = [upper]  # Each rise counts once.
        return is_suspect

    @property
    def has_just_exploded(self) -> bool:
        """Whether the last losses show an explosion that has not filled a window yet."""
        return bool(self.recent) and min(self.last, default=0.0) > self._limit(SUDDEN_WINDOWS)

    def _limit(self, windows: int) -> float:
        best = min(self.recent[-windows - 1 :])
        if best <= 0:  # A ratio means nothing for such a loss.
            return math.inf
        return max(LOSS_FACTOR * best, best + LOST_PROGRESS * (self.first - best))


@dataclass
class Stability:
    """Tracks a job's update norms and losses, to detect that its training diverges."""

    stride: EarnedStride = field(default_factory=EarnedStride)
    norms: dict[int, UpdateNorms] = field(default_factory=dict)  # by fragment
    losses: LossWatch = field(default_factory=LossWatch)
    accepted_tokens: int = 0
    refused_tokens: int = 0

    @property
    def divergence(self) -> str | None:
        """Why the model must not count as the script's result, if that is so."""
        refused_share = self.refused_tokens / max(1, self.refused_tokens + self.accepted_tokens)
        if refused_share > MAX_REFUSED_SHARE:
            return f"{100 * refused_share:.0f} % of its updates have exploded or were not finite"
        if self.losses.exploded_above is not None:
            return f"its loss has suddenly risen above {self.losses.exploded_above:.3g}, and has stayed there"
        if self.stride.is_suspect and self.losses.has_just_exploded:
            return "its loss has suddenly risen in its last steps"
        return None

    def explosion(
        self, fragment: int, norm: float, steps: int, loss: float | None, rate: float = 0.0, called_rate: float = 0.0
    ) -> str | None:
        """Take in a finite update. If the stride may have made the training explode, say how that shows.

        `rate` is the script's learning rate, or 0 if it is unknown. `called_rate` is that at the opening of the
        round. A warm-up goes on during a slow upload, so only the earlier rate explains how small an update is.
        """
        rate *= self.stride.value
        norms = self.norms.setdefault(fragment, UpdateNorms())
        if self.stride.is_suspect and norms.is_explosion(norm, steps, rate):
            return f"update norm is {norm / norms.total:.3g} times the largest so far for fragment {fragment}"
        shows_higher_rate = norms.is_explosion(norm, steps, norms.rate)
        if called_rate and not shows_higher_rate:
            rate = called_rate * self.stride.value
        norms.add(norm, steps, rate)
        if loss is not None and self.losses.add(loss, is_suspect=self.stride.is_suspect):
            return "the training loss has risen far above its earlier level"
        return None
