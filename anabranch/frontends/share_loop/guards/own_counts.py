"""Finds a value that a loop advances by its own passes, such as `beta += 0.001`, instead of by `job.step`.

Each of three workers may make a third of the passes, so its `beta` would reach a third of its value. A number that
changes by a constant amount or factor in three steps is therefore watched while the last of them is rehearsed
twice. One that follows `job.step`, a scheduler or the weights is the same after both rehearsals.
"""

from __future__ import annotations

import math
from itertools import pairwise

from anabranch.frontends.share_loop.state.variables import LoopVariables, Path, path_text
from anabranch.inspection.computed_names import counts_behind_losses
from anabranch.inspection.source_code import trees_with

LOOKS = 4  # after so many steps in a row
MAX_LOOKS = 8
_TOLERANCE = 1e-6


class OwnCounts:
    """Call `after_step` at the end of each ordinary step, and `after_repeat` after a rehearsal that repeats one.

    Attributes:
        found: Describes such a value, or is "".
    """

    def __init__(self, variables: LoopVariables) -> None:
        self.found = ""
        self._variables = variables
        self._looks: list[dict[Path, float]] = []
        self._is_done = False
        self._suspects: list[Path] = []
        self._after_first_repeat: dict[Path, object] | None = None

    @property
    def wants_probe(self) -> bool:
        """Whether the last step should be rehearsed once more."""
        return bool(self._suspects)

    def after_step(self, *, may_repeat: bool) -> None:
        """A step in which the script may evaluate or save must not be repeated."""
        if self._is_done:
            return
        # `settings.py` watches the optimizers, and the job keeps the schedulers and the averages at its step.
        found = self._variables.find().items()
        own = ((path, value) for path, value in found if path[0] not in ("optimizer", "scheduler", "ema"))
        self._looks.append({path: value for path, value in own if type(value) in (int, float)})
        self._is_done = len(self._looks) >= (LOOKS if may_repeat else MAX_LOOKS)
        if self._is_done and may_repeat:
            series = {path: [look.get(path, math.nan) for look in self._looks[-LOOKS:]] for path in self._looks[-1]}
            schedules = {path: values for path, values in series.items() if _is_schedule(values)}
            # Most whole numbers count examples or steps for a log.
            counts = {path for path, values in schedules.items() if all(value.is_integer() for value in values)}
            used = counts_behind_losses(trees_with("backward")) if counts else set()
            self._suspects = [path for path in schedules if path not in counts or path[-1] in used]

    def after_repeat(self) -> None:
        """After the second rehearsal, note which suspects that has advanced, and undo what both have done to them."""
        if not self._suspects:
            return
        found = self._variables.find()
        if self._after_first_repeat is None:
            self._after_first_repeat = {path: found.get(path) for path in self._suspects}
            return
        for path, value in self._after_first_repeat.items():
            if found.get(path) != value:
                self.found = self.found or f"`{path_text(path)}`"
            self._variables.assign(found, path, self._looks[-1][path])
        self._suspects = []


def _is_schedule(values: list[float]) -> bool:
    if values[0] == values[1]:
        return False
    differences = [after - before for before, after in pairwise(values)]
    factors = [after / before - 1 if before else math.nan for before, after in pairwise(values)]
    return any(
        all(math.isclose(one, steps[0], rel_tol=_TOLERANCE) for one in steps) for steps in (differences, factors)
    )
