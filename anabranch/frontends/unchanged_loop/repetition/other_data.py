"""Knows whether the script's repetitions meet other data than their records, and what it gets to see of that."""

from __future__ import annotations

from collections import deque

from anabranch.frontends.unchanged_loop.evidence.obstacles import Evidence, Obstacle
from anabranch.workers.common.notes import show

PROBED_REPETITIONS = 8  # So many are compared with their records' data,
MAX_PROBED_BATCHES = 64  # unless they take longer than this.
REGULAR = 3  # What happens in so many of the last `PROBED_REPETITIONS` is a habit.


class _Habit:
    """Counts how regularly something happens in the repeated batches."""

    def __init__(self) -> None:
        self.has_happened = False
        self._recent: deque[bool] = deque(maxlen=PROBED_REPETITIONS)

    def end_repetition(self) -> bool:
        """Return whether it is regular."""
        self._recent.append(self.has_happened)
        self.has_happened = False
        return sum(self._recent) >= REGULAR


class OtherData:
    """Detects repeated batches that meet other data than the recorded one. Without a copy, a script `has_own_data`.

    Even then it `draws_same_data`, if it takes that from the borrowed random state. At first, that is unknown.
    """

    def __init__(self, evidence: Evidence) -> None:
        self.has_own_data = False
        self.draws_same_data: bool | None = None
        self._evidence = evidence
        self._probed_repetitions = 0
        self._probed_batches = 0
        self._misses = _Habit()
        self._false_values = _Habit()
        self._false_figure = ""
        self._has_computed_a_copy = False
        self._has_announced = False

    @property
    def differs(self) -> bool:
        return self.draws_same_data is False if self.has_own_data else self._evidence.has_other_data

    @property
    def expects_same_inputs(self) -> bool:
        """If so, a call with other inputs may be an evaluation's, and must run."""
        return self.has_own_data and self.draws_same_data is True

    @property
    def is_probing(self) -> bool:
        return self._probed_repetitions < PROBED_REPETITIONS and self._probed_batches < MAX_PROBED_BATCHES

    def begin_batch(self, *, has_own_data: bool) -> None:
        self.has_own_data = has_own_data
        self._probed_batches += 1

    def note_difference(self) -> None:
        """Note that a repetition has met other data than its record."""
        if self.has_own_data:
            self.draws_same_data = False
        else:
            self._evidence.has_other_data = True
            self._announce_computed_copies()

    def note_computed_copy(self) -> None:
        """A copy does not fit any other data of its batch, which may show only later."""
        self._has_computed_a_copy = True
        self._announce_computed_copies()

    def _announce_computed_copies(self) -> None:
        if self._has_computed_a_copy and self._evidence.has_other_data:
            self.announce("the losses of a few batches")

    def note_miss(self) -> None:
        """A call has run, although a recent batch has had one with the same signature."""
        self._misses.has_happened = True

    def note_false_value(self, what: str) -> None:
        """The script gets no more repetitions once that is a habit."""
        self._false_values.has_happened = True
        self._false_figure = what
        self.announce(what)

    def announce(self, what: str) -> None:
        """Warn once that some training figures may be false. `what` names them."""
        if not self._has_announced:
            self._has_announced = True
            show(
                "in another worker's batch, the script gets the outputs of an earlier batch beside new data. Some "
                f"training figures may therefore be false ({what}), and it must not make labels from them. "
                "Evaluations under `torch.no_grad()` are right. To avoid this, take each whole batch from one "
                "DataLoader"
            )

    def end_repetition(self, *, has_compared_inputs: bool) -> None:
        self._probed_repetitions += 1
        if has_compared_inputs and self.draws_same_data is None:
            self.draws_same_data = True
        if self._misses.end_repetition():
            self.note_difference()
        if self._false_values.end_repetition():
            self._evidence.refuse(Obstacle.OTHER_LOSS, f"false figures: {self._false_figure}")
