"""The decision core in virtual time, under the rules of a live synchronizer (`orchestrator/term.py`).

An `Environment` supplies members, payloads and merges. A heap of actions stands in for clocks, threads and
Redis, so runs are deterministic. A test runs one script through both and compares every
decision and reason (`tests/simulate/test_conformance.py`).
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable
from typing import Protocol

from anabranch.orchestrator.core.events import Event, Started
from anabranch.orchestrator.core.instructions import AT_ONCE, Instruction, NewTimeline, Send, SetTimer
from anabranch.orchestrator.core.port import Core, Decisions
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.core.timers import Timers
from anabranch.orchestrator.planning.planner import Planner
from anabranch.queue.protocol.messages import Message


class Environment(Protocol):
    """The simulated workers and merges around the core. They respond by `Engine.later`, or at once by `feed`."""

    def begin(self, work: Instruction) -> None:
        """Begin this work now. It is one of `AT_ONCE`, but never `SetTimer`."""
        ...

    def receive(self, number: int, message: Message, reason: str) -> None:
        """Take in an entry of the broadcast."""
        ...

    def store(self, instruction: Instruction) -> None:
        """Take in any other instruction, once it is stored."""
        ...


class Engine:
    """Runs the synchronizer's decision core in virtual time, with timers and a `log` of all its instructions."""

    def __init__(self, state: State, world: Environment, make_core: Callable[[State], Core] = Core) -> None:
        """`make_core` makes a core of this state, and of each state that another leader takes over."""
        self._make_core = make_core
        self.core = make_core(state)
        self.now = 0.0
        self.broadcast = 0  # number of the last entry
        self.log: list[Instruction] = []
        self._world = world
        self._planner = Planner()
        self._timers = Timers()
        self._heap: list[tuple[float, int, Callable[[], object]]] = []
        self._order = itertools.count()

    @property
    def state(self) -> State:
        return self.core.state

    def start(self, *, fresh: bool = True, init_given: bool = False) -> list[Instruction]:
        """Begin as a leader, with the state as it is."""
        return self.feed(Started(fresh, init_given))

    def succeed(self, state: State) -> list[Instruction]:
        """Simulate a failover: a new leader starts from this state with fresh timers."""
        self.core = self._make_core(state)
        self._timers = Timers()
        return self.start(fresh=False)

    def feed(self, *events: Event) -> list[Instruction]:
        """Step events that were read together; returns what was decided."""
        mark = len(self.log)
        for event in events:
            self._planner.step(self.core, event, self.now)
        batch = self.core.take()
        if batch is not None:
            self._carry_out(batch)
        return self.log[mark:]

    def _carry_out(self, batch: Decisions) -> None:
        """Begin the work that may begin at once, store the batch, then let the world hear it."""
        self.log += batch.instructions
        for instruction in batch.instructions:
            if isinstance(instruction, SetTimer):
                self._timers.set(instruction, self.now)
            elif isinstance(instruction, AT_ONCE):
                self._world.begin(instruction)
        broadcasts = []
        for instruction in batch.instructions:
            match instruction:
                case Send():
                    self.broadcast += 1
                    broadcasts.append((self.broadcast, instruction))
                case NewTimeline(jump=jump):
                    self.broadcast += jump
        self.core.stored(batch, self.broadcast, self.now)
        for number, broadcast in broadcasts:
            self._world.receive(number, broadcast.message, broadcast.reason)
        for instruction in batch.instructions:
            if not isinstance(instruction, (Send, *AT_ONCE)):
                self._world.store(instruction)

    # --- time ---------------------------------------------------------------------------------------------

    def at(self, when: float, action: Callable[[], object]) -> None:
        heapq.heappush(self._heap, (when, next(self._order), action))

    def later(self, after_s: float, event: Event) -> None:
        self.at(self.now + after_s, lambda: self.feed(event))

    def elapse(self, seconds: float) -> list[Instruction]:
        """Let time pass; returns what was decided meanwhile."""
        mark = len(self.log)
        end = self.now + seconds
        while self.advance(end):
            pass
        self.now = end
        return self.log[mark:]

    def advance(self, end: float) -> bool:
        """Run the next action or timer up to `end`, or return False. Actions precede simultaneous timers."""
        timer = self._timers.next_at
        thing = self._heap[0][0] if self._heap else None
        if thing is not None and thing <= end and (timer is None or thing <= timer):
            self.now = max(self.now, thing)
            heapq.heappop(self._heap)[2]()
            return True
        if timer is not None and timer <= end:
            self.now = max(self.now, timer)
            self.feed(*self._timers.pop_due(self.now))
            return True
        return False
