"""Models how the time of a step depends on its size, for every front end."""

from __future__ import annotations


class StepCost:
    """A model of a step's time by its batch size: the time for b items is in proportion to `overhead + b`.

    If 32 items take 1.5 times as long as 16, the overhead is 16 items, and 8 items take half as long as 32.

    Attributes:
        overhead: The part of a step's time that does not depend on its size, in items.
    """

    def __init__(self) -> None:
        self.overhead = 0.0
        self._seen_shapes: set[int] = set()

    def accept(self, shape: int, seconds: float) -> bool:
        """Note a step, and return whether its time counts. A shape's first step allocates memory, and may compile."""
        is_warm = shape in self._seen_shapes
        self._seen_shapes.add(shape)
        return is_warm and seconds > 0

    def fit(self, small: int, large: int, slowdown: float) -> None:
        """Derive the overhead from two sizes, of which the larger takes `slowdown` times as long."""
        self.overhead = max(0.0, large - slowdown * small) / max(slowdown - 1, 1e-3)

    def rescale(self, seconds: float, size: float, new_size: float) -> float:
        """Return the time for `new_size` items, if `size` items take these `seconds`."""
        return seconds * (self.overhead + new_size) / (self.overhead + size)
