"""The decision core and the protocol for driving it.

The core makes every decision of a run. It never waits, reads a clock or does I/O. Its drivers are
`orchestrator/term.py` (live), `simulate/engine.py` (virtual time) and `orchestrator/replay/decisions.py`. They must:

1. Build a `Core` from a state (see `stored_state.py`) and first call `step(Started(…), now)`.
2. Call `step(event, now)` for one or more events (`events.py`). Messages of members and operators are `Received`.
   If the state then `wants_plan`, step a `Planned` at once. `planning/planner.py` does both.
3. Call `take()` to get the decisions as a `Decisions`, or None. Only one batch may be outstanding.
4. Start the `AT_ONCE` instructions. Their results (`Fetched`, `MergeFinished`, …) are events for step 2.
5. If the batch `writes`, store its other instructions and the member records that it names in one atomic transaction.
   None of it may be visible earlier.
6. Call `stored(batch, number, now)` with the number of the last broadcast entry.
7. Apply the consequences (install versions, write a checkpoint, stop), and continue with step 2.

`now` is in seconds of any monotonic clock. Setting a timer again replaces it. All waiting messages must be stepped
before a timer fires, so that a punctual contribution never misses its deadline. Only the core may modify its state.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from anabranch.orchestrator.core import ending, evaluations, events, operators, ranges, timelines
from anabranch.orchestrator.core.instructions import AT_ONCE, Consume, Instruction, Note, SetTimer
from anabranch.orchestrator.core.job import facts, head_start, lifecycle, scores
from anabranch.orchestrator.core.lockstep import steps
from anabranch.orchestrator.core.members import (
    agreement,
    deferral,
    distance,
    heartbeats,
    initial_model,
    joining,
    leaving,
    warm_start,
)
from anabranch.orchestrator.core.rounds import closing, inner_steps, judgement, opening, standstill
from anabranch.orchestrator.core.state import State
from anabranch.queue.protocol import messages

SWEEPS_PER_HEARTBEAT = 2


@dataclass(frozen=True)
class Decisions:
    """An immutable, ordered batch of the synchronizer's decisions, which is stored in one transaction."""

    number: int  # counted from 1 per core
    instructions: tuple[Instruction, ...]
    writes: bool  # whether there is anything to store
    everything: bool = False  # store all members' records, whether or not they changed
    changed: frozenset[int] = frozenset()  # incarnations whose record differs from what is stored
    removed: frozenset[int] = frozenset()  # incarnations whose record is to be deleted
    outcomes: tuple[tuple[int, int], ...] = ()  # (incarnation, fragment) of new outcomes
    closed_at: tuple[float, ...] = ()  # closing times of the committed rounds


class Core:
    """The state machine that makes a run's decisions. Its driver repeats `step`, `take` and `stored`, as above.

    It has no rules of its own: `_dispatch` passes each event to a function in `rounds/`, `members/`, `job/` or
    `lockstep/`, which changes the `State` and yields instructions.
    """

    def __init__(self, state: State) -> None:
        self.state = state
        self._decided: list[Instruction] = []
        self._batch_number = 0
        self._out: Decisions | None = None

    def step(self, event: events.Event, now: float) -> None:
        """Decide on one event, and open the rounds that are due afterwards. `take` returns the decisions."""
        self._decided += self._dispatch(event, now)
        if isinstance(event, events.Started):
            return  # The inboxes have not been read yet.
        if not isinstance(event, events.Received) or opening.makes_due(self.state, event.message):
            self._decided += opening.open_due(self.state, now)

    def take(self, *, everything: bool = False) -> Decisions | None:
        """Return the decisions since the last call. `everything` forces a batch that also stores heartbeat data."""
        assert self._out is None, f"batch {self._batch_number} is not stored yet"
        state = self.state
        decided = tuple(self._decided)
        if not decided and not everything:
            return None
        self._decided = []
        self._batch_number += 1
        writes = everything or any(not isinstance(i, AT_ONCE) for i in decided)
        if writes:
            self._out = Decisions(
                self._batch_number,
                decided,
                writes=True,
                everything=everything,
                changed=frozenset(state.changed),
                removed=frozenset(state.removed),
                outcomes=tuple(state.unmarked),
                closed_at=tuple(state.committing),
            )
            state.changed.clear()
            state.removed.clear()
        else:
            self._out = Decisions(self._batch_number, decided, writes=False)
        return self._out

    def stored(self, batch: Decisions, number: int, now: float) -> None:
        """Outcomes of the batch are on the broadcast stream, at or before this number."""
        assert batch is self._out, "another batch is out"
        state = self.state
        self._out = None
        for incarnation, fragment in batch.outcomes:
            member = state.members.get(incarnation)
            if member is not None:
                member.outcome_read[fragment] = number
        del state.unmarked[: len(batch.outcomes)]
        for closed_at in batch.closed_at:
            state.averages.committed(now - closed_at)
        del state.committing[: len(batch.closed_at)]

    # --- dispatch -----------------------------------------------------------------------------------------

    def _dispatch(self, event: events.Event, now: float) -> Iterator[Instruction]:
        state = self.state
        match event:
            case events.Received():
                yield from self._received(event, now)
            case events.Unreadable():
                yield from self._unreadable(event.sender, event.entry, event.reason)
            case events.Fetched():
                yield from judgement.fetched(state, event, now)
            case events.FetchFailed():
                yield from judgement.fetch_failed(state, event, now)
            case events.MergeFinished():
                yield from closing.merged(state, event, now)
                yield from operators.later_interval(state)
                yield from inner_steps.adapt(state, now)
            case events.GradientsSummed():
                yield from steps.summed(state, event, now)
            case events.SnapshotFetched():
                yield from steps.snapshot_fetched(state, event, now)
            case events.TimerFired():
                yield from self._timer(event, now)
            case events.Planned():
                yield from lifecycle.planned(state, event, now)
            case events.InitReady():
                yield from initial_model.ready(state, event)
            case events.InitFailed():
                yield from initial_model.failed(state, event)
            case events.MemorySeen():
                yield from opening.memory_seen(state, event.share, now)
            case events.Saved():
                yield from ending.saved(state, event)
            case events.Snapshotted():
                yield from scores.snapshotted(state, event.tokens)
                yield from evaluations.request(state, event.tokens, now)
            case events.BestPublished():
                yield from scores.published(state, event)
            case events.Troubled():
                state.count("troubles")
                yield Note(event.reason, "trouble")
            case events.Draining():
                state.draining = True
            case events.Reopened():
                yield from ending.reopen(state)
            case events.Returned():
                yield from timelines.begin(state, event.reason)
            case events.Redefined():
                yield from joining.dismiss_all(state, event.reason)
            case events.Started():
                yield from self._start(event, now)

    def _received(self, event: events.Received, now: float) -> Iterator[Instruction]:
        state = self.state
        message = event.message
        match message:
            case messages.Progress():
                yield from heartbeats.progressed(state, event.sender, message, now)
            case messages.Contribution():
                yield from judgement.offered(state, event, message)
            case messages.Decline():
                yield from judgement.declined(state, event, message, now)
            case messages.Ready() | messages.GradientFragment() | messages.StepReport() | messages.Published():
                yield from steps.received(state, event, message, now)
            case messages.Register() if message.name == event.sender:
                yield from joining.join(state, event, message, now)
            case messages.Farewell():
                yield from leaving.leave(state, event, message)
                yield from closing.review_all(state, now)
            case messages.RangeRequest():
                yield from leaving.close_before_leasing(state)
                yield from ranges.asked(state, event, message)
            case messages.StateRequest():
                yield from warm_start.asked(state, event, message, now)
            case messages.StateOffer():
                yield from warm_start.offered(state, event, message)
            case messages.Evaluated():
                yield from evaluations.answered(state, event, message)
            case messages.JobReport():
                yield from lifecycle.reported(state, event, message)
            case messages.Proposal() | messages.FactsRequest():
                yield from facts.asked(state, event, message)
            case messages.Init():
                yield from initial_model.offered(state, event, message)
            case messages.Command() if not event.sender:
                yield from operators.commanded(state, event, message, now)
            case messages.Register():
                reason = f"registers as {message.name!r} in another member's inbox"
                yield from self._unreadable(event.sender, event.entry, reason)
            case _:
                reason = f"a {message.type} message is not allowed on this stream"
                yield from self._unreadable(event.sender, event.entry, reason)

    def _unreadable(self, sender: str, entry: bytes, reason: str) -> Iterator[Instruction]:
        if entry:
            yield Consume("unreadable", sender, (entry,))
        self.state.count("messages refused")
        yield Note(f"message of {sender} refused: {reason}", "refused", {"name": sender})

    def _start(self, event: events.Started, now: float) -> Iterator[Instruction]:
        state = self.state
        state.init_given = event.init_given
        if state.stopped and event.fresh:  # Starting a synchronizer resumes a stopped run.
            state.stopped = False
            yield Note("the stopped run is resumed", "continued")
        yield from joining.refuse_other_releases(state)
        yield from leaving.ask_for_init(state)  # The worker that the previous leader asked may have left.
        yield SetTimer("sweep", "sweep", self._sweep_s)
        for round_ in state.rounds.values():
            left = max(0.0, round_.deadline_s - (now - round_.opened_at))
            yield SetTimer("round deadline, continued", "round deadline", left, round_.number)

    def _timer(self, event: events.TimerFired, now: float) -> Iterator[Instruction]:
        state = self.state
        if event.name == "grace":
            yield from closing.grace_over(state, event.round, now)
        elif event.name == "round deadline":
            yield from closing.deadline_over(state, event.round, now)
        else:
            yield from self._sweep(now)

    def _sweep(self, now: float) -> Iterator[Instruction]:
        """Make the decisions that depend on time alone, and those that are too costly after every message."""
        state = self.state
        yield from leaving.expire(state, now)
        yield from initial_model.ask_another(state, now)
        yield from agreement.review(state)
        yield from distance.look(state, now)
        yield from deferral.fill_quorum(state, now)
        yield from opening.call_able(state, state.members.values(), now)
        yield from closing.review_all(state, now)
        yield from leaving.close_finished(state)
        if head_start.is_abandoned(state):
            yield head_start.forget(state)
            yield from leaving.ask_for_init(state)
        yield from head_start.review(state)
        yield from lifecycle.review(state, now)
        yield from ranges.serve_waiting(state)
        yield from evaluations.review(state, now)
        yield from ending.review(state)
        standstill.watch(state, now)
        yield SetTimer("sweep", "sweep", self._sweep_s)

    @property
    def _sweep_s(self) -> float:
        return self.state.spec.workers.heartbeat_s / SWEEPS_PER_HEARTBEAT
