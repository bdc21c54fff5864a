"""Takes a running script to a new host, whenever `launch --on` loses or gives back the machine of the former one.

A script cannot go back, so no checkpoint of the former host is used. The new one begins empty. The worker whose
weights have come furthest supplies the model, and declares the job at their position. The others then join it
(`launch/ssh/host/survivors.py`). No worker trains between the launcher's question and its own arrival.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack

from anabranch.engines.move_listener import MoveListener
from anabranch.engines.selection import ask_moved_host
from anabranch.errors import MemberRefused
from anabranch.frontends.unchanged_loop.link import POLL_S, LoopStatus, RunLink
from anabranch.frontends.unchanged_loop.membership.admission import Admitted
from anabranch.frontends.unchanged_loop.membership.course import WORKER_FACTS
from anabranch.frontends.unchanged_loop.membership.ending import LEAD_FACTS
from anabranch.hook.host_move import Destination, WeightsReport
from anabranch.workers.common.notes import show
from anabranch.workers.member.client import Client

GATHER_S = 15.0  # for the other workers, in addition to twice the time of this one's transfer
LAST_MERGE_S = 120.0  # for the former host of a planned move
MAX_LOST_BATCHES = 64  # A script goes on without the training of so many batches, by which a worker may lead anyway,
MAX_LOST_SHARE = 0.01  # or of this share of its batches so far.
MAX_AWAITED_STATUSES = 1024
_LEFT_BEHIND = (*WORKER_FACTS, *LEAD_FACTS)  # The workers get other numbers, and another one may lead.


class WeightsPosition:
    """Tracks up to which batch the weights are trained, which is the script's position only if it trains.

    A spare that catches up has later weights, and one with a slow link has earlier ones.
    """

    def __init__(self, link: RunLink) -> None:
        # In lockstep, the run's model is that of an earlier snapshot, whose position no worker is told.
        self.report = WeightsReport(0 if link.is_lockstep else link.status.position, is_training=False)
        self._link = link
        self._awaited: deque[LoopStatus] = deque(maxlen=MAX_AWAITED_STATUSES)  # Their versions have not arrived yet.

    def update(self, position: int) -> None:
        """Record how far this worker's weights have come. A spare's count only once it has the announced versions."""
        link = self._link
        if not link.has_weights:
            return
        status = link.status
        if status.part:
            self._awaited.clear()
            self.report = WeightsReport(max(position, status.position), is_training=True)
            return
        if link.is_lockstep:
            return
        if not self._awaited or self._awaited[-1] is not status:
            self._awaited.append(status)
        while self._awaited and link.has_versions(self._awaited[0].versions):
            reached = self._awaited.popleft().position
            if reached > self.report.position:
                self.report = WeightsReport(reached, is_training=False)


def check_lost_batches(position: int, trained: int) -> None:
    """Raise `MemberRefused` if a script must not continue from weights that are `trained` up to that batch."""
    if position - trained > max(MAX_LOST_BATCHES, MAX_LOST_SHARE * position):
        raise MemberRefused(
            f"the script is at batch {position:,}, but the weights that are left are those of batch {trained:,}, "
            "and it cannot go back. Launch it again with its own option for resuming"
        )


class HostMove:
    """Moves a running loop to a new host. Update `weights` after each step, and `follow` once the host is lost."""

    def __init__(self, admitted: Admitted, leave_lockstep: Callable[[], None], stack: ExitStack) -> None:
        self._leave_lockstep = leave_lockstep
        self.weights = WeightsPosition(admitted.link)
        self._admitted = admitted
        self._link = admitted.link
        self._listener = MoveListener(admitted.controls, lambda: self.weights.report, stack)

    def follow(self, position: int) -> bool:
        """Join the new host. Return False if the worker must stop before it knows that host.

        Raises:
            AnabranchError: The worker has left the former host, and cannot continue on the new one.
        """
        client = self._admitted.controls.client
        if self._listener.is_planned and not self._link.is_lockstep:
            self._merge_last_work(position)
        facts = self._admitted.facts.to_carry_over(without=_LEFT_BEHIND)

        def arrive(destination: Destination) -> None:
            began = time.monotonic()
            self._join(destination, position, client)
            self._admitted.facts.carry_over(facts)
            whose = "this worker's" if destination.supplies_model else "another worker's"
            show(f"the script continues on the new host at batch {position:,}, with {whose} weights")
            self._await_others(destination.workers, position, GATHER_S + 2 * (time.monotonic() - began))

        return self._listener.follow(arrive)

    def _merge_last_work(self, position: int) -> None:
        """Only one worker's weights reach the new host, so they must first get the work of all."""
        link = self._link
        controls = self._admitted.controls
        link.set_evaluating(is_evaluating=False)
        deadline = time.monotonic() + LAST_MERGE_S
        while not controls.stopped() and controls.await_data(True):
            status = link.status
            is_merged = not link.has_unmerged_work and status.merged >= min([position, *status.others.values()])
            if link.has_versions(status.versions) and (is_merged or not status.others):
                self.weights.update(position)
                return
            destination = self._listener.destination()
            if time.monotonic() > deadline or (destination is not None and not destination.supplies_model):
                if link.has_unmerged_work:
                    show("the host moves before this worker's last steps were merged")
                return
            time.sleep(10 * POLL_S)

    def _join(self, destination: Destination, position: int, former: Client) -> None:
        admitted = self._admitted
        controls = admitted.controls
        link = self._link
        job = former.job
        capacity = former.vitals.capacity
        assert job is not None
        assert capacity is not None
        assert capacity.pace is not None
        # From these times on, the host would measure the move as slow training, and leave the job to one worker.
        capacity = capacity.model_copy(update={"pace": capacity.pace.model_copy(update={"times": None})})
        trained = self.weights.report.position
        if destination.supplies_model:
            check_lost_batches(position, trained)
        recipe = job.recipe.model_copy(update={"start": max(position, trained)})
        if recipe.lockstep:
            recipe = recipe.model_copy(update={"lockstep": False, "method_reason": "the job's host has moved"})
        self._leave_lockstep()
        controls.move(ask_moved_host(admitted.choice, admitted.session.name), destination.supplies_model)
        if not destination.supplies_model and link.wait(lambda: link.job is not None):
            check_lost_batches(position, link.status.position)
        if self._listener.must_move:
            raise MemberRefused("the host has moved again")
        if not admitted.session.stopped:
            link.enter(recipe, capacity, admitted.examples)
        if admitted.session.stopped or link.status.stage != "training":
            raise MemberRefused(admitted.session.stopped or "the other workers have finished the job meanwhile")

    def _await_others(self, workers: int, position: int, within_s: float) -> None:
        """A worker that is left behind here might miss a pause."""
        link = self._link
        deadline = time.monotonic() + within_s

        def have_arrived() -> bool:
            status = link.status
            if status.stage != "training" or time.monotonic() > deadline:
                return True
            are_all_here = 1 + len(status.others) + len(status.spares) >= workers
            return are_all_here and all(at >= position for at in status.spares.values())

        link.wait(have_arrived)
