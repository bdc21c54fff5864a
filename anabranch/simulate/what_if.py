"""Simulation of a recorded run under different settings.

Recorded events cannot simply be replayed, because a changed decision changes all later events. Instead, the journal
supplies each worker's presence, speed and latency. That fleet is simulated under the original settings, which shows
the simulation's accuracy, and under the new ones.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from anabranch.errors import UsageError
from anabranch.orchestrator.core.events import Event, MergeFinished, Received
from anabranch.orchestrator.core.instructions import Merge, Send
from anabranch.orchestrator.core.port import Core, Decisions
from anabranch.orchestrator.core.state import Member, State
from anabranch.orchestrator.core.status.goodput import goodput
from anabranch.orchestrator.replay.decisions import replay_decisions
from anabranch.queue.protocol import messages
from anabranch.simulate.fleet import SimulatedMachine, play
from anabranch.spec import RunSpec

MIN_S = 5.0  # minimum useful recording
SPREAD = 0.05  # assumed step time variation; the journal has only averages


@dataclass
class Seen:
    """One worker's presence, speed and latency, as a recorded run's journal shows them."""

    name: str
    since: float
    until: float
    step_s: float = 0.0
    tokens: int = 0  # per step
    answers_s: list[float] = field(default_factory=list)  # from a call to the contribution
    transfer_s: float = 0.0  # per fragment; 0 if never reported


def read_recording(paths: Sequence[Path]) -> Recording:
    """The longest term in a journal. Raises UsageError where there is nothing to go by."""
    terms: list[Recording] = []

    def watch(core: Core, what: Event | Decisions, now: float) -> None:
        if not terms or terms[-1].state.nonce != core.state.nonce:
            terms.append(Recording(core.state, now))
        terms[-1].watch(core.state, what, now)

    again = replay_decisions(list(paths), watch=watch)
    if again.difference is not None:
        raise UsageError(f"the journal does not replay: {again.difference}")
    longest = max(terms, key=lambda term: term.seconds, default=None)
    if longest is None or longest.seconds < MIN_S or not longest.machines():
        seconds = 0.0 if longest is None else longest.seconds
        raise UsageError(
            f"the longest continuous recording has {seconds:.0f} s of training; at least {MIN_S:.0f} s are needed"
        )
    return longest


class Recording:
    """Collects the workers' statistics while a leader's journal is replayed, to simulate it with other settings."""

    def __init__(self, state: State, now: float) -> None:
        self.state = state
        self.first = now
        self.last = now
        self.merged = state.tokens  # before the term
        self.rounds = state.merges  # before the term
        self.incarnations: dict[int, Seen] = {}
        self.merges_s: list[float] = []
        self._called: dict[int, float] = {}  # by round
        self._closed: dict[int, float] = {}

    def watch(self, state: State, what: Event | Decisions, now: float) -> None:
        """An event that the core was given, or a batch that it gave."""
        self.state = state
        self.last = now
        if isinstance(what, Decisions):
            for instruction in what.instructions:
                if isinstance(instruction, Send) and isinstance(instruction.message, messages.Call):
                    self._called.setdefault(instruction.message.round, now)
                elif isinstance(instruction, Merge):
                    self._closed[instruction.round] = now
        elif isinstance(what, Received):
            self._receive(state, what.message, now)
        elif isinstance(what, MergeFinished) and what.round in self._closed:
            self.merges_s.append(now - self._closed.pop(what.round))

    def _receive(self, state: State, message: messages.Message, now: float) -> None:
        if not isinstance(message, messages.Progress | messages.Contribution):
            return
        member: Member | None = state.members.get(message.incarnation)
        if member is None or not member.is_worker:
            return
        seen = self.incarnations.setdefault(message.incarnation, Seen(member.name, now, now))
        seen.until = now
        if isinstance(message, messages.Progress):
            seen.transfer_s = message.transfer_s
            if message.steps:
                seen.step_s = message.step_s
                seen.tokens = round(message.processed / message.steps)
        elif message.round in self._called:
            seen.answers_s.append(now - self._called[message.round])

    @property
    def seconds(self) -> float:
        return self.last - self.first

    @property
    def latency_s(self) -> float:
        """The one-way message latency, assuming that the fastest answer was immediate."""
        return min((answer for seen in self.incarnations.values() for answer in seen.answers_s), default=0.0) / 2

    def machines(self) -> list[SimulatedMachine]:
        """Model the recorded workers. Without a reported transfer time, use the fastest answer's."""
        return [
            SimulatedMachine(
                f"{seen.name}.{incarnation}",
                seen.step_s,
                SPREAD,
                seen.tokens,
                up_s=seen.transfer_s or min(seen.answers_s, default=2 * self.latency_s) - 2 * self.latency_s,
                joins_at=seen.since - self.first,
                leaves_at=seen.until - self.first,
            )
            for incarnation, seen in self.incarnations.items()
            if seen.step_s > 0 and seen.tokens > 0
        ]


def what_if(recording: Recording, changed: RunSpec, seed: int = 0) -> dict[str, Any]:
    """Rounds per minute, tokens merged and goodput: as recorded, played as it was, and played with other settings."""
    state = recording.state
    tokens = state.tokens - recording.merged
    rounds = state.merges - recording.rounds
    recorded = _row("recorded", recording.seconds, rounds, tokens, goodput(state))
    return {
        "seed": seed,
        "seconds": recording.seconds,
        "workers": len(recording.machines()),
        "rows": [recorded, _play("played", recording, state.spec, seed), _play("changed", recording, changed, seed)],
    }


def _play(name: str, recording: Recording, spec: RunSpec, seed: int) -> dict[str, Any]:
    rounds = spec.rounds.model_copy(update={"fragments": len(recording.state.fragments)})
    workers = spec.workers.model_copy(update={"heartbeat_s": recording.seconds})  # Presence is already known.
    played = spec.model_copy(update={"rounds": rounds, "workers": workers})
    world = play(
        played,
        recording.machines(),
        recording.seconds,
        seed,
        latency_s=recording.latency_s,
        merge_s=statistics.median(recording.merges_s or [0.0]),
    )
    state = world.state
    return _row(name, recording.seconds, state.merges, state.tokens, goodput(state))


def _row(name: str, seconds: float, rounds: int, tokens: int, share: float | None) -> dict[str, Any]:
    return {
        "name": name,
        "rounds_per_minute": 60 * rounds / seconds,
        "tokens_merged": tokens,
        "goodput": None if share is None else 100 * share,
    }
