"""Gives up repetitions that save nothing. The workers would compute every batch, and discard most gradients."""

from __future__ import annotations

from anabranch.frontends.unchanged_loop.evidence.obstacles import Evidence, Obstacle
from anabranch.frontends.unchanged_loop.patches.module_calls import Interceptor

MAX_FUTILE_BATCHES = 8  # in a row


class Savings:
    """Detects that repeating batches saves too little work. It weighs each call by its module's parameters."""

    def __init__(self, evidence: Evidence) -> None:
        self._evidence = evidence
        self._repeated = 0
        self._real: list[Interceptor] = []
        self._futile_batches = 0

    def note_repeated(self, token: Interceptor) -> None:
        self._repeated += token.size

    def note_real(self, token: Interceptor) -> None:
        self._real.append(token)

    def end_batch(self) -> None:
        # A tie saves half of the work, as when one of a step's two calls has other arguments.
        is_futile = not self._repeated or self._repeated < sum(token.size for token in self._real)
        self._futile_batches = self._futile_batches + 1 if is_futile else 0
        if self._futile_batches >= MAX_FUTILE_BATCHES:
            self._give_up()
        self._repeated = 0
        self._real = []

    def _give_up(self) -> None:
        if not self._real:
            self._evidence.refuse(Obstacle.NO_CALLS)
            return
        largest = max(self._real, key=lambda token: token.size)
        if largest.failure:
            self._evidence.refuse(Obstacle.OWN_FAILURE, largest.failure)
            return
        obstacle = Obstacle.SIDE_EFFECTS if largest.has_side_effects else Obstacle.OTHER_INPUTS
        self._evidence.refuse(obstacle, f"`{type(largest.module()).__name__}`")
