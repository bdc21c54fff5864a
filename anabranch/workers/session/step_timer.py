"""Measures a session's steps for its heartbeats."""

from __future__ import annotations

import time
from dataclasses import dataclass

from anabranch.workers.member.heartbeat import Vitals


@dataclass(eq=False, repr=False)
class StepTimer:
    """Tells a step's training time from its whole duration, which includes the boundary and any idle time.

    The training thread calls `begin` once it has joined. In each `Session.step`, it calls `count_training` before
    the boundary, and `count_step` after the idle time.
    """

    began_at: float = 0.0
    step_began_at: float = 0.0
    trained_s: float = 0.0  # the training time of the last step, which predicts the next
    exchanged_s: float = 0.0  # the time in which its boundary sent and adopted updates

    @property
    def has_begun(self) -> bool:
        return self.began_at != 0

    def begin(self) -> None:
        self.began_at = time.monotonic()
        self.step_began_at = self.began_at

    def restart_step(self) -> None:
        """Keep the time since the last step out of the training time."""
        self.step_began_at = time.monotonic()

    def count_training(self, vitals: Vitals, now: float) -> float:
        """Count the time since the step began as training, and return it."""
        trained_s = now - self.step_began_at
        vitals.train_s += trained_s
        return trained_s

    def count_passed_step(self, vitals: Vitals) -> None:
        """Count a step of another worker as training. The run takes any other time for the cost of synchronizing."""
        now = time.monotonic()
        self.count_training(vitals, now)
        vitals.life_s = now - self.began_at
        self.step_began_at = now

    def count_step(self, vitals: Vitals) -> None:
        """Count the step's whole duration, and begin the next step."""
        now = time.monotonic()
        vitals.stepped(now - self.step_began_at)
        vitals.life_s = now - self.began_at
        self.step_began_at = now
