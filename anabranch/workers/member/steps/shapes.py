"""Chooses the few sizes of micro-batch, or *shapes*, that a worker trains with.

On a GPU, each new shape may compile the model, tune kernels or capture a graph. A worker therefore rounds its part of
the batch to a shape and keeps it. It still does its share of the work, in somewhat more or fewer steps.

A step takes either whole micro-batches of the script, or a piece of one. Pieces add up to their micro-batch, so the
end of a lease leaves no odd rest.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import lru_cache

MIN_SHAPES = 3  # shapes that a worker may always use, with the script's own
MAX_SHAPES = 5  # Torch compiles a function for eight, evaluations included.
TOLERATED_OVERSIZE = 1.3  # A step may exceed its part by the factor that the run tolerates (`job/division.py`).
MIN_KEPT_RATIO = 0.55  # A shape stays while it is at least this multiple of the part, since speeds are noisy,
MAX_KEPT_RATIO = 1.45  # and at most this.
STEPS_UNTIL_NEW_SHAPE = 6  # steps for which the part must ask for a further shape. Parts move while workers join.


class ShapeDemand:
    """Tells when a new micro-batch size has been wanted for long enough to be worth compiling the model for it."""

    def __init__(self) -> None:
        self._shape = 0
        self._steps = 0

    def request(self, shape: int, known: set[int]) -> bool:
        """Count a step that wants this shape, and return whether it may be added. The first new one need not wait."""
        if shape != self._shape:
            self._shape = shape
            self._steps = 0
        self._steps += 1
        return len(known) == 1 or self._steps >= STEPS_UNTIL_NEW_SHAPE

    def reset(self) -> None:
        self._steps = 0


class Shapes:
    """Chooses the few micro-batch sizes that a worker trains with. Sizes are items, summed over its ranks."""

    def __init__(self, least: int, grain: int, micro: int) -> None:
        self.known = {micro}
        self.workers = 1  # of the job. Each doubling beyond four allows one more shape.
        self._micro = micro
        self._current = micro
        self._ladder = _ladder(least, grain, micro)
        self._demand = ShapeDemand()

    def _with(self, shape: int) -> set[int]:
        if shape in self.known:
            return self.known
        return self.known | {shape, self._micro % shape or shape}

    def available(self, least: int = 1) -> Iterator[int]:
        """Yield the shapes that are in use or may still be added, from the smallest."""
        allowed = max(MIN_SHAPES, len(self.known), min(MAX_SHAPES, 1 + math.ceil(math.log2(self.workers))))
        return (shape for shape in self._ladder if shape >= least and len(self._with(shape)) <= allowed)

    def add(self, shape: int) -> None:
        self.known = self._with(shape)

    def size_for(self, part: int, least: int) -> int:
        """Round a part of at `least` so many items to the size of a step."""
        if part >= self._micro:
            self._current = self._micro
            self._demand.reset()
            return self._micro * min(round(part / self._micro), int(TOLERATED_OVERSIZE * part / self._micro))
        if self._current >= least and MIN_KEPT_RATIO <= self._current / part <= MAX_KEPT_RATIO:
            self._demand.reset()
            return self._current
        available = list(self.available(least))
        preferred = _nearest(available, part)
        if self._demand.request(preferred, self.known):
            self.add(preferred)
        if preferred in self.known:
            self._current = preferred
        else:
            self._current = _nearest([s for s in available if s in self.known], part)
        return self._current

    def piece(self, size: int, room: int) -> int:
        """Return the step closest to `size` after which known shapes can fill the `room` left in a micro-batch."""
        if room == self._micro <= size:
            return size
        known = tuple(sorted(self.known, reverse=True))
        fitting = (shape for shape in known if shape <= room and _is_sum(room - shape, known))
        return min(fitting, key=lambda shape: (shape > size, abs(shape - size)), default=min(size, room))

    def holding(self, items: int) -> int:
        """Return the smallest known shape that has room for these items, or else the script's own."""
        return min((shape for shape in self.known if shape >= items), default=self._micro)


def _ladder(least: int, grain: int, micro: int) -> list[int]:
    """List the divisors of the micro-batch. Where they are far apart, add sizes that leave a large rest."""
    units = micro // grain
    small = [size for size in range(1, math.isqrt(units) + 1) if units % size == 0]
    sizes = {*small, *(units // size for size in small)}
    for pieces in range(2, min(units, 64)):
        size = -(-units // pieces)
        rest = units % size
        if 2 * rest >= size and rest * grain >= least and not any(size / 1.5 < other < size * 1.5 for other in sizes):
            sizes.add(size)
    return sorted({micro} | {size * grain for size in sizes if size * grain >= least})


def _nearest(shapes: list[int], part: int) -> int:
    """Prefer a shape that the run tolerates, unless it would make the steps very small.

    A much larger one comes last, because its step would stand for more of the job than a stride may.
    """
    close = [shape for shape in shapes if part / 2 <= shape <= TOLERATED_OVERSIZE * part]
    not_too_large = [shape for shape in shapes if shape <= MAX_KEPT_RATIO * part]
    return min(close or not_too_large or shapes, key=lambda shape: max(shape / part, part / shape))


@lru_cache(maxsize=4096)
def _is_sum(total: int, shapes: tuple[int, ...]) -> bool:
    if len(shapes) == 1:
        return total % shapes[0] == 0
    return any(_is_sum(rest, shapes[1:]) for rest in range(total, -1, -shapes[0]))
