"""Compares where the workers' scripts evaluate and end. Each decides by its own values, so they may disagree.

Suppose that a script stops when its loss no longer changes. A repetition has exactly the last loss, so one worker's
script ends while another trains on. The shorter course never counts. If the job is young, all workers start again
and compute every batch with the same weights and draws. Otherwise the longer course decides, unless it ends at a
repetition too.
"""

from __future__ import annotations

import math
import time

from anabranch.engines.facts import JobFacts
from anabranch.frontends.unchanged_loop.evidence.obstacles import Obstacle
from anabranch.frontends.unchanged_loop.link import RunLink
from anabranch.frontends.unchanged_loop.tracking.batches import BatchTracker
from anabranch.frontends.unchanged_loop.turns.skipped_turns import SKIPS_FACT

YOUNG_S = 300.0  # Starting again costs at most so much training.
COMPARED_EVALUATIONS = 256  # Each adds a fact to the job.
SKIPPING_S = 10.0  # A worker that has skipped more batches gets so long to make up for them.
AGAIN_FACT = "reason to start again"
_WORKERS_FACT = "workers that start again"
_OLD_FACT = "too late to start again"
_MISLED_FACT = "early end at a repetition"
_SKIPS_FACT = "skipped batches"
_END_FACT = "end of worker"
_MISSED_FACT = "missed pauses of worker"
NAME_FACT = "name of worker"
WORKER_FACTS = (_END_FACT, _MISSED_FACT, NAME_FACT, SKIPS_FACT)  # An incarnation's number follows these.


class Course:
    """Compares where the workers' scripts evaluate and end, since each decides by its own values.

    Call `after_step`, `before_pause` and `note_evaluation` during a job, and `note_end` after the script's last step.
    """

    def __init__(self, link: RunLink, facts: JobFacts, batches: BatchTracker, *, is_first_job: bool) -> None:
        self._link = link
        self._facts = facts
        self._batches = batches
        self._young_until = time.monotonic() + YOUNG_S if is_first_job else 0.0
        self._has_saved = False
        self._first_missed_pause = math.inf
        self._ended_at = 0.0
        self._uncounted_batches = 0
        self._evaluated_at = batches.position
        self._compared_evaluations: list[tuple[str, int]] = []  # the fact of each, and its position here

    def note_save(self) -> None:
        self._has_saved = True

    def after_step(self) -> None:
        if self._has_saved:  # A second start might resume from that checkpoint.
            self._young_until = 0.0
        if time.monotonic() >= self._young_until and self._facts.known(_OLD_FACT) is None:
            self._facts.propose(_OLD_FACT, True)  # By its own clock, a late worker would take the job for young.
        if self._batches.skipped and self._facts.known(_SKIPS_FACT) is None:
            self._facts.propose(_SKIPS_FACT, True)

    @property
    def has_missed_earlier(self) -> bool:
        """Whether this worker has missed a pause before its current position, which may explain an early end."""
        return self._first_missed_pause < self._batches.position

    def note_missed_pause(self) -> None:
        self._first_missed_pause = min(self._first_missed_pause, self._batches.position)
        if self._facts.known(_missed_fact(self._link.incarnation)) is None:
            self._facts.propose(_missed_fact(self._link.incarnation), True)

    def after_move(self) -> None:
        """Tell a new host about this worker, which has another number there."""
        if self._first_missed_pause < math.inf:
            self._facts.propose(_missed_fact(self._link.incarnation), True)
        if self._ended_at:
            self.before_pause()
            self.note_end(self._uncounted_batches)

    def before_pause(self) -> None:
        """A script that counts only the batches that it trains ends at another position on each worker."""
        if self._batches.skipped:
            self._facts.append(self._positions_fact, self._batches.position)

    @property
    def _positions_fact(self) -> str:
        return f"position after {self._batches.uses} trained batches"

    def furthest_equal_position(self) -> int:
        """Return the highest position at which any worker has paused after as many trained batches as this one."""
        return int(max([self._batches.position, *self._facts.series(self._positions_fact)]))

    def note_evaluation(self, *, may_be_random: bool) -> None:
        """Tell the others where the script evaluates. PPO, for example, ends a rollout's updates by its outputs."""
        previous = self._evaluated_at
        position = self._batches.position
        self._evaluated_at = position
        is_comparable = position != previous and not (may_be_random or self._batches.skipped)
        if is_comparable and self._is_young and len(self._compared_evaluations) < COMPARED_EVALUATIONS:
            fact = f"evaluation after batch {previous}"
            self._facts.propose(fact, position)
            self._compared_evaluations.append((fact, position))

    @property
    def has_evaluated_elsewhere(self) -> bool:
        """Whether another worker's script has made the last evaluation earlier or later than this one."""
        latest = self._compared_evaluations[-1:]
        return any(self._facts.known(fact) not in (None, position) for fact, position in latest)

    # --- the end ------------------------------------------------------------------------------------------

    def note_end(self, uncounted_batches: int) -> None:
        """Without a loader, a position counts only whole steps, and the script may have ended within one."""
        self._uncounted_batches = uncounted_batches
        self._ended_at = time.monotonic()
        self._facts.agree(_end_fact(self._link.incarnation), uncounted_batches)

    def _peers(self) -> dict[int, int]:
        """A worker that has missed evaluations may decide otherwise, so its course does not count."""
        others = self._link.status.others
        return {number: at for number, at in others.items() if not self._facts.known(_missed_fact(number))}

    @property
    def has_skipped_batches(self) -> bool:
        """Whether any worker's script has. Their steps then end at different positions."""
        return bool(self._facts.known(_SKIPS_FACT))

    def awaits_our_end(self, incarnation: int) -> bool:
        """Whether that worker's script has ended, and this one may only have skipped more batches on the same way."""
        return self.has_skipped_batches and self._facts.known(_end_fact(incarnation)) is not None

    def is_outlasted(self) -> bool:
        """Whether a script that counts has trained on from where this one has ended."""
        if self.has_skipped_batches and time.monotonic() - self._ended_at < SKIPPING_S:
            return False
        status = self._link.status
        reached = [(at, self._facts.known(_end_fact(number)) or 0) for number, at in self._peers().items()]
        return max([(status.position, 0), (status.lead_position or 0, 0), *reached]) > self._end

    @property
    def _end(self) -> tuple[int, int]:
        return self._batches.position, self._uncounted_batches

    def have_all_ended(self) -> bool:
        """The run stops counting a worker that takes too long for its last evaluation."""
        if any(at < self._batches.position for at in self._link.status.others.values()):
            return False
        return all((at, self._facts.known(_end_fact(number))) == self._end for number, at in self._peers().items())

    def note_misled_end(self) -> None:
        self._facts.agree(_MISLED_FACT, True)

    @property
    def has_misled_end(self) -> bool:
        """Whether another worker's script has ended early at a repetition."""
        return bool(self._facts.known(_MISLED_FACT))

    # --- starting again -----------------------------------------------------------------------------------

    @property
    def _is_young(self) -> bool:
        return time.monotonic() < self._young_until and not self._facts.known(_OLD_FACT)

    def ask_to_start_again(self, obstacle: Obstacle) -> bool:
        """Return False if it is too late for that."""
        if not self._is_young or self._link.status.stage != "training":
            return False
        status = self._link.status
        self._facts.agree(_WORKERS_FACT, 1 + len(status.others) + len(status.spares))
        self._facts.agree(AGAIN_FACT, obstacle.number)
        return True

    @property
    def restarting_workers(self) -> int:
        return int(self._facts.known(_WORKERS_FACT) or 1)

    def reason_to_start_again(self) -> Obstacle | None:
        number = self._facts.known(AGAIN_FACT)
        return None if number is None else Obstacle.numbered(number)


def _end_fact(incarnation: int) -> str:
    return f"{_END_FACT} {incarnation}"


def _missed_fact(incarnation: int) -> str:
    return f"{_MISSED_FACT} {incarnation}"
