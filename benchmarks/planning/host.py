"""The product's planner and decision core, which see the simulated world only through the workers' reports.

A job of hours has too many rounds to play. So none opens, and their traces are written into the core's state.
"""

from __future__ import annotations

from statistics import fmean

from anabranch.orchestrator.core.events import Event, InitReady, Received, Started, TimerFired
from anabranch.orchestrator.core.instructions import Note
from anabranch.orchestrator.core.job import progress
from anabranch.orchestrator.core.port import Core
from anabranch.orchestrator.core.state import Member, State
from anabranch.orchestrator.planning.planner import Planner
from anabranch.queue.protocol.messages import ANY_DATASET, RangeRequest, Register
from anabranch.spec import RunSpec
from benchmarks.planning.reports import Reporter, recipe_of, versions_after
from benchmarks.planning.scenarios import FRAGMENTS
from benchmarks.planning.world import Orders, World

EARNED_SHARE = 0.9  # of the planned stride


class Host:
    """`notes` has what it has told the user since the last `sweep` began."""

    def __init__(self, world: World) -> None:
        self.state = State(RunSpec(), "simulation", draining=True)
        self.notes: list[str] = []
        self._world = world
        self._core = Core(self.state)
        self._planner = Planner()
        self._reporters = [Reporter(world, worker) for worker in world.workers]
        sizes = tuple(round(share * world.job.parameters) for share in world.job.fragment_shares)
        self._step(Started(fresh=True, init_given=False))
        self._step(InitReady(0, "layout", sizes, (bytes(32),) * FRAGMENTS))
        self._members = [self._join(index) for index in range(len(world.workers))]
        self._job = self.state.job

    @property
    def speedup(self) -> float:
        """As the status shows it."""
        return progress.speedup(self.state, self._job) or 0.0

    @property
    def is_earning_stride(self) -> bool:
        return self._job.discount < EARNED_SHARE * self.state.plan.discount

    def sweep(self) -> Orders:
        self.notes.clear()
        self._record_rounds()
        for member, reporter in zip(self._members, self._reporters, strict=True):
            self._hear(member, reporter)
        # Nobody hangs here, but such rare heartbeats would look like it.
        self.state.slicing.stalls.clear()
        self.state.job_end.evaluating_since.clear()
        self._step(TimerFired("sweep"))
        return self._orders()

    def _step(self, event: Event) -> None:
        self._planner.step(self._core, event, self._world.now)
        if decisions := self._core.take():
            self._core.stored(decisions, 0, self._world.now)
            self.notes += [one.reason for one in decisions.instructions if isinstance(one, Note)]

    def _join(self, index: int) -> Member:
        name = f"w{index}"
        self._step(Received(name, b"1-0", Register(nonce=bytes([index]) * 16, name=name, task="script")))
        member = self.state.members[index + 1]
        reporter = self._reporters[index]
        request = RangeRequest(
            incarnation=member.incarnation,
            items=self._world.job.epoch_steps * self._world.job.step_items,
            fingerprint=ANY_DATASET,
            wanted=1,
            after=0,
            recipe=recipe_of(self._world.job),
            capacity=reporter.capacity(),
        )
        self._step(Received(name, b"2-0", request))
        self._hear(member, reporter)
        return member

    def _hear(self, member: Member, reporter: Reporter) -> None:
        report = reporter.heartbeat(member.incarnation)
        member.report = report
        member.capacity = report.capacity
        member.adopted = report.adopted
        member.held = report.held
        member.steps = report.steps
        member.step_s = report.step_s
        member.seen_at = self._world.now
        member.stepped_at = self._world.now
        member.sync_cost.take(report)
        member.leases.clear()

    def _record_rounds(self) -> None:
        world = self._world
        state = self.state
        pace = world.pace
        state.counts["all arrived"] = int(FRAGMENTS * world.merges)
        if state.merges:
            state.averages.step_s = min(pace.step_s.values())
            state.averages.sync_s = pace.traffic.merge_s / FRAGMENTS
        merged_steps = fmean(pace.merged_steps)
        for fragment, version in zip(state.fragments, versions_after(world.merges), strict=True):
            if version > fragment.version:
                fragment.version = version
                fragment.merged_steps = merged_steps
        if not world.job.is_loop:
            self._job.settled = min(world.position, world.job.steps - 1) * world.job.step_items

    def _orders(self) -> Orders:
        state = self.state
        positions = state.slicing.announced
        amounts = state.slicing.turns or self._job.batches
        return Orders(
            amounts={number - 1: amount for number, amount in amounts.items()},
            inner_steps=state.inner_steps,
            discount=self._job.discount,
            resting=frozenset(number - 1 for number in state.slicing.deferred or ()),
            pushing=frozenset(index for index, member in enumerate(self._members) if member.distant),
            extra_lead=positions.extra_lead / self._world.job.accumulation if positions else 0.0,
            own_weights=bool(positions and positions.own_weights),
        )
