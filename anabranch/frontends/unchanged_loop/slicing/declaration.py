"""Checks `--loss` against the script's losses. A worker's first slices alternate with whole batches for that.

Suppose that a quarter of a batch has the loss 1.9, and the whole batches before and after it have 2.1 and 2.0. A mean
would be about 2.05, and a sum about 0.51. The *exponent* of this sample is 0 at the first value and 1 at the second.
Losses are noisy, so only a consistent deviation contradicts the declaration.

Only a slice of at most half the batch gives a sample. With 30 examples of 32, a mean and a sum differ by 6 %, and
noise would often confirm the wrong one. Of any two workers, one has such a slice.
"""

from __future__ import annotations

import math
from collections import deque
from enum import Enum, auto
from statistics import fmean, stdev

import torch

from anabranch.frontends.unchanged_loop.states import TrackedBatch

EXPONENTS = {"mean": 0.0, "sum": 1.0}
MIN_SAMPLES = 3  # So many samples can confirm the declaration.
MIN_CONTRADICTING_SAMPLES = 10  # With six, noise alone contradicted a true declaration in one check of 200.
MAX_SAMPLES = 16
MAX_DRAWS = 4 * MAX_SAMPLES  # A loss that changes its sign gives no samples.
CLOSE = 0.15  # A smaller deviation confirms the declaration. A contrastive loss deviates by 0.3 or more.
NOISY = 0.4  # A deviation below this confirms it too, if noise explains it.
EXPLAINED_ERRORS = 2.0  # Noise explains so many standard errors.
DECISIVE_ERRORS = 6.0


class DeclarationVerdict(Enum):
    """Whether the observed losses confirm the user's `--loss`, which declares a mean or a sum."""

    CONFIRMED = auto()
    OTHER_KIND = auto()  # The loss is a sum instead of a mean, or the reverse.
    NEITHER = auto()
    UNSURE = auto()


class LossCheck:
    """Checks that the script's loss is the mean or sum that `--loss` declares, by comparing slices with batches.

    Call `wants_whole_batch` for each batch that could be sliced, and `observe` for each one that is trained.

    Attributes:
        verdict: Its result, or None while it needs further losses.
    """

    def __init__(self, declared: str) -> None:
        self.verdict: DeclarationVerdict | None = None
        self._declared = declared
        self._draws = 0
        self._recent: deque[tuple[TrackedBatch, torch.Tensor]] = deque(maxlen=3)
        self._deviations: list[float] = []

    @property
    def has_samples(self) -> bool:
        return bool(self._deviations)

    def wants_whole_batch(self, number: int | None = None) -> bool:
        """Count a batch, and return whether it must stay whole for the comparison. Those with even numbers must."""
        if self.verdict is not None:
            return False
        self._draws += 1
        return (self._draws if number is None else number) % 2 == 0 and self._draws <= MAX_DRAWS

    def observe(self, batch: TrackedBatch, loss: torch.Tensor) -> None:
        """Take in a batch's loss. This waits for the device only after a slice between two whole batches."""
        self._recent.append((batch, loss.clone()))  # A CUDA graph reuses the memory of its outputs.
        batches = [batch for batch, _ in self._recent]
        is_sliced = [batch.size < batch.whole for batch in batches]
        if is_sliced == [False, True, False]:
            before, between, after = (float(loss) for _, loss in self._recent)
            is_comparable = batches[0].whole == batches[1].whole == batches[2].whole >= 2 * batches[1].size
            if math.isfinite(before * after) and not math.isfinite(between):  # as is the mean of no terms
                self.verdict = DeclarationVerdict.NEITHER
            elif is_comparable and 0 < before * after < math.inf:
                usual = math.copysign(math.sqrt(before * after), before)
                exponent = (1 - between / usual) / (1 - batches[1].size / batches[1].whole)
                self._deviations.append(exponent - EXPONENTS[self._declared])
                self.verdict = self._judge()
        elif self._draws > MAX_DRAWS and all(is_sliced):
            self.verdict = DeclarationVerdict.UNSURE
        if self.verdict is not None:
            self._recent.clear()

    def _judge(self) -> DeclarationVerdict | None:
        """Return the verdict on the declared loss, or None if more samples are needed."""
        count = len(self._deviations)
        if count < MIN_SAMPLES:
            return None
        deviation = fmean(self._deviations)
        errors = abs(deviation) / max(1e-9, stdev(self._deviations) / math.sqrt(count))
        is_noise = count > MIN_SAMPLES and abs(deviation) < NOISY and errors < EXPLAINED_ERRORS
        if abs(deviation) < CLOSE or is_noise:
            return DeclarationVerdict.CONFIRMED
        if count < MIN_CONTRADICTING_SAMPLES or errors <= DECISIVE_ERRORS:
            return DeclarationVerdict.UNSURE if count >= MAX_SAMPLES else None
        other_exponent = 1 - EXPONENTS[self._declared]
        if abs(EXPONENTS[self._declared] + deviation - other_exponent) < 2 * CLOSE:
            return DeclarationVerdict.OTHER_KIND
        return DeclarationVerdict.NEITHER
