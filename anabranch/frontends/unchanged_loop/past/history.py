"""Records a job's pauses: their weights in this worker's store, and what the script did there as facts of the job."""

from __future__ import annotations

import time
from bisect import bisect_left
from typing import NamedTuple

from anabranch.frontends.unchanged_loop.membership.admission import Admitted
from anabranch.frontends.unchanged_loop.past.weights import SnapshotWeights
from anabranch.queue.past.messages import RecordedPause, pause_fact, position_of
from anabranch.queue.past.store import SnapshotStore
from anabranch.workers.model.host_memory import available_bytes

MAX_PAUSES = 2000  # Further ones would crowd out the job's other facts.
COPYING_S = 2.0  # Copying the weights may take so long in all,
COPYING_SHARE = 0.01  # and this share of the job's time.
MEMORY_SHARE = 0.2  # of the free memory, for one snapshot


class Actions(NamedTuple):
    """What a script has done during one pause in its training: its saves, and any swap of weights.

    Attributes:
        saves: How often it has saved a file or read a state dict.
        has_swapped: Whether it has put other weights into its model, such as an average.
    """

    saves: int
    has_swapped: bool


def fits_in_memory(size_bytes: int) -> bool:
    return size_bytes <= MEMORY_SHARE * available_bytes()


class PauseHistory:
    """The list of a job's evaluations and saves, for workers that join late.

    It is kept as facts of the job. These outlast the host, because the workers carry them to the next one.
    """

    def __init__(self, admitted: Admitted, weights: SnapshotWeights, store: SnapshotStore) -> None:
        self._facts = admitted.facts
        self._link = admitted.link
        self._controls = admitted.controls
        self._weights = weights
        self._store = store
        self._positions: list[int] = []
        self._unconfirmed: dict[int, RecordedPause] = {}
        self._counted_facts = 0
        self._unattended = -1  # the last pause that the job has made without this worker
        self._left_behind = -1  # the last of those from which another worker has gone on
        self._began = time.monotonic()
        self._copying_s = 0.0

    def record(self, position: int, checksum: int, *, is_merged: bool) -> None:
        """Call this when the script gets the weights of a pause."""
        if bisect_left(self._all_positions(), position) >= MAX_PAUSES:
            return
        began = time.monotonic()
        copies = self._weights.changed_copies()
        size = self._weights.size_bytes(copies)
        has_time = self._copying_s < COPYING_S + COPYING_SHARE * (began - self._began)
        if has_time and self._store.accepts(position, size) and fits_in_memory(size):
            self._store.add(position, size, self._weights.read(copies))
            self._copying_s += time.monotonic() - began
        self._report(position, RecordedPause(checksum, is_merged, copies))

    def _report(self, position: int, pause: RecordedPause) -> None:
        """An earlier report may have been lost in an outage. The host's model has moved on since."""
        self._unconfirmed = {at: one for at, one in self._unconfirmed.items() if self.pause_at(at) is None}
        for at, earlier in self._unconfirmed.items():
            self._propose(pause_fact(at), list(earlier._replace(is_merged=False)))
        self._propose(pause_fact(position), list(pause))
        self._unconfirmed[position] = pause

    def record_actions(self, position: int, actions: Actions) -> None:
        if bisect_left(self._all_positions(), position) < MAX_PAUSES:
            self._propose(_actions_fact(position), list(actions))

    def _propose(self, key: str, value: object) -> None:
        if self._link.status.part and self._facts.known(key) is None:
            self._facts.propose(key, value)

    def pause_at(self, position: int, within_s: float = 0.0) -> RecordedPause | None:
        fields = self._facts.awaited(pause_fact(position), within_s)
        return None if fields is None else RecordedPause(*fields)

    def actions_at(self, position: int) -> Actions | None:
        fields = self._facts.known(_actions_fact(position))
        return None if fields is None else Actions(*fields)

    def note_position(self, position: int) -> None:
        """A late worker may get its turns just before a pause that the others have made.

        The job's position is that of its slowest worker, so it then stays at that pause while they go on.
        """
        status = self._link.status
        pause = self.pause_at(status.position) if position < status.position else None
        if pause is not None and (pause.is_merged or status.others):
            self._unattended = status.position
            if max(status.others.values(), default=0) > status.position:
                self._left_behind = status.position

    def is_settled(self, position: int) -> bool:
        """Whether a step at this position would change the weights of a pause that the others have made."""
        return position <= self._unattended

    def passed_pauses(self, first: int) -> list[int]:
        """Return the positions from this one on at which the job has paused, and has then gone on."""
        reached = max(self._link.status.position, self._left_behind + 1)
        if first >= reached:
            return []
        positions = self._all_positions()
        return positions[bisect_left(positions, first) : bisect_left(positions, reached)]

    def _all_positions(self) -> list[int]:
        facts = self._controls.client.facts
        if len(facts) != self._counted_facts:
            keys = list(facts)
            self._counted_facts = len(keys)
            self._positions = sorted(position for position in map(position_of, keys) if position is not None)
        return self._positions


def _actions_fact(position: int) -> str:
    return f"actions in pause at {position}"
