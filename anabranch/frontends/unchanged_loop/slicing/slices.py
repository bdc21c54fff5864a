"""Turns this worker's announced part of the batch into a slice of each batch's indices.

Suppose that the sampler draws [7, 2, 9, 4, 0, 5] on every worker, and that a is twice as fast as b. Then a has the
offset 0 and the part 4, and loads [7, 2, 9, 4]. b has the offset 4 and the part 2, and loads [0, 5].
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch.nn.modules.batchnorm import _BatchNorm

from anabranch.engines.splitting import MIN_BATCH_NORM_EXAMPLES, Splitting
from anabranch.workers.member.steps.shapes import MAX_SHAPES, ShapeDemand

LARGE_BATCH = 128  # Its slices are multiples of eight, which suits tensor cores.
EVEN_BATCH = 8  # From this size on, slices are even, since mixup pairs the examples.
MIN_KEPT_SHARE = 0.85  # of its part that a worker must train if it rounds that to a size that it knows


class SliceLimits(NamedTuple):
    """The sizes that a worker's slice of a batch may have."""

    batch: int
    least: int
    grain: int
    splits_own_batches: bool = False  # that a custom batch sampler has composed

    @property
    def even_part(self) -> int:
        """The smallest slice that divides the batch. In lockstep, all slices are multiples of it."""
        return Splitting(self.least, self.batch, self.grain, self.batch).even_part


def limits_for(
    batch: int, model: torch.nn.Module, setting: str, *, has_known_loss: bool = True, has_own_batches: bool = False
) -> SliceLimits:
    """`setting` is `job.micro_batch`."""
    grain = 1
    if batch >= LARGE_BATCH and batch % 8 == 0:
        grain = 8
    elif batch >= EVEN_BATCH and batch % 2 == 0:
        grain = 2
    has_batch_norm = any(isinstance(module, _BatchNorm) for module in model.modules())
    if setting == "keep" or not has_known_loss:
        return SliceLimits(batch, batch, grain)
    if setting == "divide":
        return SliceLimits(batch, min(batch, max(grain, 2 if has_batch_norm else 1)), grain, splits_own_batches=True)
    if has_own_batches:
        return SliceLimits(batch, batch, grain)
    if has_batch_norm:
        return SliceLimits(batch, min(batch, MIN_BATCH_NORM_EXAMPLES), grain)
    return SliceLimits(batch, grain, grain)


class Slicer:
    """Selects this worker's slice of a batch's indices.

    It keeps to a few sizes, because each may compile the model. The slices then overlap a little, or leave a gap.
    """

    def __init__(self, limits: SliceLimits) -> None:
        self._limits = limits
        self._known = {limits.batch}
        self._demand = ShapeDemand()

    def slice_of(self, whole: int, offset: int, part: int) -> slice:
        """Choose among `whole` indices. The workers before this one have `offset` items of the job's batch."""
        limits = self._limits
        size = self._size_for(part)
        if whole != limits.batch:  # The script has another loader now, or its sampler varies the size.
            size = limits.grain * round(size * whole / limits.batch / limits.grain)
            size = min(whole, max(limits.least, size))
        start = min(round(offset * whole / limits.batch), whole - size)
        return slice(start, start + size)

    def _size_for(self, part: int) -> int:
        if self._demand.request(part, self._known) and len(self._known) < MAX_SHAPES:
            self._known.add(part)
        if part in self._known:
            return part
        return min(size for size in self._known if size >= MIN_KEPT_SHARE * part)
