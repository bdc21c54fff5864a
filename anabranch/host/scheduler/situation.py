"""Reads from the synchronizer what `assignment.decide` needs to know about the current job."""

from __future__ import annotations

import math
import time

from anabranch.host.scheduler.assignment import HostSituation, Phase
from anabranch.host.scheduler.job_list import JobList
from anabranch.host.scheduler.tickets import Tickets
from anabranch.host.scheduler.visitors import JOIN_S
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.queue.past.messages import position_of

LEAVE_S = 15.0  # for the workers of a stopped job


class SituationReader:
    """Reads the current job's state for the scheduler. `read` must run at every poll, to time the job's end."""

    def __init__(
        self, synchronizer: Synchronizer, jobs: JobList, tickets: Tickets, *, stays: bool, linger_s: float
    ) -> None:
        self.has_seen_training = False  # A job has been unfinished since this host has started.
        self._synchronizer = synchronizer
        self._jobs = jobs
        self._tickets = tickets
        self._stays = stays
        self._linger_s = linger_s
        self._over_at = math.inf  # when the current job ended, or a script was last admitted after that

    def over_for_s(self) -> float:
        """Return the time since the job's end, which is negative while it is not over."""
        return time.monotonic() - self._over_at

    def restart_waiting(self) -> None:
        """Give a script that was just admitted the full time, even if the job has ended long ago."""
        self._over_at = math.inf

    def read(self) -> HostSituation | None:
        """Describe the current job, or return None while the synchronizer does not lead."""
        term = self._synchronizer.term
        if term is None or not term.has_stored:
            return None
        state = term.core.state
        now = time.monotonic()
        phase = self._phase(state)
        self.has_seen_training |= phase != "finished"
        is_closing = self._is_closing(state, phase)
        if phase in ("finished", "stopped") and not is_closing:
            self._over_at = min(self._over_at, now)
        else:
            self._over_at = math.inf
        has_workers = any(member.live and member.is_worker for member in state.members.values())
        expects_workers = self._tickets.has_job(self._jobs.current.number)
        patience_s = LEAVE_S if phase == "stopped" else max(JOIN_S, self._linger_s)
        is_overdue = now - self._over_at > patience_s
        steps = 0
        items = 0
        if state.job is not None:
            steps = state.job.recipe.steps
            items = steps * state.job.recipe.batch
        return HostSituation(
            phase=phase,
            busy=is_closing or ((has_workers or expects_workers) and not is_overdue),
            has_trained=state.tokens > 0,
            stays=self._stays,
            steps=steps,
            items=items,
            dropped=state.dropped,
            has_past=not has_workers and self._has_past(state),
        )

    def _has_past(self, state: State) -> bool:
        if state.job is None or not state.job.recipe.is_unchanged_loop:
            return False
        pauses = {position_of(key) for page in state.job.facts for key in page} - {None}
        return pauses <= self._synchronizer.snapshots.sizes().keys()

    def _phase(self, state: State) -> Phase:
        if state.job is not None and state.job.stage == "trained":
            return "finished"
        if state.stopped:
            return "stopped"
        if state.job is not None and state.job.recipe.is_of_a_script:  # A script has declared the job.
            return "running"
        if self._jobs.is_toy(state.spec.task):
            return "toy"
        return "running" if state.tokens else "unused"

    def _is_closing(self, state: State, phase: Phase) -> bool:
        """Whether the job has ended, but its workers have not left or its last checkpoint is not written."""
        if phase == "finished" and state.job is not None and not state.job.closed:
            return True
        return state.stopped and not self._synchronizer.stopped.is_set()
