"""Checks `--loss` against the script's losses. A worker's first slices alternate with whole batches for that.

Suppose that a quarter of a batch has the loss 1.9, and the whole batches before and after it have 2.1 and 2.0. A mean
would be about 2.05, and a sum about 0.51. The *exponent* of this sample is 0 at the first value and 1 at the second.
Losses are noisy, so only a consistent deviation contradicts the declaration.
"""

from __future__ import annotations

import math
from collections import deque
from statistics import fmean, stdev
from typing import NamedTuple

import torch

from anabranch.frontends.every_step.loaders import TrackedBatch

EXPONENTS = {"mean": 0.0, "sum": 1.0}
MIN_SAMPLES = 3  # that confirm the declaration,
MIN_CONTRADICTING_SAMPLES = 6
MAX_SAMPLES = 12
MAX_DRAWS = 4 * MAX_SAMPLES  # A loss that changes its sign gives no samples.
CLOSE = 0.15  # A smaller deviation confirms the declaration. A contrastive loss deviates by 0.3 or more.
NOISY = 0.4  # So does one below this, if noise explains it.
OTHER_KIND = 0.5
EXPLAINED_ERRORS = 2.0  # standard errors
DECISIVE_ERRORS = 6.0
FINAL_ERRORS = 3.5  # These suffice for the other kind after the last sample.


class Contradiction(NamedTuple):
    """Slices of `size` examples, from batches of `whole`, have shown this exponent."""

    size: int
    whole: int
    exponent: float

    def describe(self, declared: str) -> str:
        share = self.size / self.whole
        measured = 1 - self.exponent * (1 - share)
        expected = 1 - EXPONENTS[declared] * (1 - share)
        other = next(kind for kind in EXPONENTS if kind != declared)
        if abs(self.exponent - EXPONENTS[other]) < 2 * CLOSE:
            remedy = f"It behaves like a {other}: if its examples are independent, pass --loss {other}"
        else:
            remedy = (
                "Its examples seem to depend on each other, so its batches must stay whole, for which the loop needs "
                "`anabranch.share` (docs/training-loop.md)"
            )
        return (
            f"--loss {declared} does not describe this script's loss: {self.size} of {self.whole} examples have "
            f"{measured:.2f} times the loss of the whole batch, instead of {expected:.2f}. {remedy}"
        )


class LossCheck:
    """Call `wants_whole_batch` for each batch that could be sliced, and `observe` for each one that is trained.

    Attributes:
        is_running: Whether it needs further losses.
        contradiction: Its result, unless the declaration holds.
    """

    def __init__(self, declared: str) -> None:
        self.is_running = True
        self.contradiction: Contradiction | None = None
        self._declared = declared
        self._draws = 0
        self._recent: deque[tuple[TrackedBatch, torch.Tensor]] = deque(maxlen=3)
        self._deviations: list[float] = []

    def wants_whole_batch(self) -> bool:
        if not self.is_running:
            return False
        self._draws += 1
        return self._draws % 2 == 0 and self._draws <= MAX_DRAWS

    def observe(self, batch: TrackedBatch, loss: torch.Tensor) -> None:
        """It waits for the device only after a slice between two whole batches."""
        self._recent.append((batch, loss.clone()))  # A CUDA graph reuses the memory of its outputs.
        batches = [batch for batch, _ in self._recent]
        is_sliced = [batch.size < batch.whole for batch in batches]
        if is_sliced == [False, True, False]:
            before, between, after = (float(loss) for _, loss in self._recent)
            is_comparable = batches[0].whole == batches[1].whole == batches[2].whole
            if is_comparable and before * after > 0 and math.isfinite(before * between * after):
                usual = math.copysign(math.sqrt(before * after), before)
                exponent = (1 - between / usual) / (1 - batches[1].size / batches[1].whole)
                self._deviations.append(exponent - EXPONENTS[self._declared])
                self._judge()
        elif self._draws > MAX_DRAWS and all(is_sliced):
            self.is_running = False
        if not self.is_running:
            self._recent.clear()

    def _judge(self) -> None:
        count = len(self._deviations)
        if count < MIN_SAMPLES:
            return
        deviation = fmean(self._deviations)
        errors = abs(deviation) / max(1e-9, stdev(self._deviations) / math.sqrt(count))
        is_noise = count > MIN_SAMPLES and abs(deviation) < NOISY and errors < EXPLAINED_ERRORS
        if abs(deviation) < CLOSE or is_noise:
            self.is_running = False
            return
        is_last = count >= MAX_SAMPLES
        is_decisive = count >= MIN_CONTRADICTING_SAMPLES and errors > DECISIVE_ERRORS
        if is_decisive or (is_last and abs(deviation) > OTHER_KIND and errors > FINAL_ERRORS):
            batch = self._recent[1][0]
            self.contradiction = Contradiction(batch.size, batch.whole, EXPONENTS[self._declared] + deviation)
        self.is_running = not is_last and self.contradiction is None
