"""Replay of a journal through a fresh core, comparing the kind, order and content of every decision."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from anabranch._util.recordings import ReplayResult, read_frames, replayable
from anabranch._util.values import count_text
from anabranch.errors import UsageError
from anabranch.orchestrator.core.events import Event
from anabranch.orchestrator.core.port import Core, Decisions
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.core.stored_state import from_image, image
from anabranch.orchestrator.replay import journal


@dataclass
class Replayed(ReplayResult):
    """The result of replaying a run's journal of decisions."""

    segments: int = 0
    terms: int = 0
    events: int = 0
    batches: int = 0
    decisions: int = 0

    @property
    def done(self) -> str:
        what = f"{self.decisions:,} decisions in {self.batches:,} batches over {self.events:,} events"
        return f"{what}, {count_text(self.terms, 'term')}"


Watch = Callable[[Core, Event | Decisions, float], None]


def replay_decisions(
    paths: list[Path],
    on_segment: Callable[[Path, Replayed], None] = lambda path, so_far: None,
    watch: Watch = lambda core, what, now: None,
) -> Replayed:
    """Replay segments in order up to the first difference. `watch` receives every event and batch.

    The segments of other releases are left out, with a warning. Raises `UsageError` if no other remains.
    """
    if not paths:
        raise UsageError("no journal found: `anabranch synchronizer` and `up` with --dir RUN write RUN/journal")
    total = Replayed()
    core = None
    for path in replayable(paths, journal.release_of):
        core = _replay_segment(path, core, total, watch)
        on_segment(path, total)
        if total.difference is not None:
            total.difference = f"{path.name}: {total.difference}"
            break
    if not total.segments and total.difference is None:
        raise UsageError(f"{paths[0].parent} contains no readable state, so nothing was compared")
    return total


def _replay_segment(path: Path, before: Core | None, total: Replayed, watch: Watch) -> Core | None:
    """Replay one segment. Within a term, it must start in the state of `before`, the previous segment's core."""
    core: Core | None = None
    out: Decisions | None = None
    now = 0.0
    for frame in read_frames(path):
        if frame[0] == journal.IMAGE:
            begins = from_image(frame[2])
            core = Core(begins)
            same_term = before is not None and before.state.nonce == core.state.nonce
            total.segments += 1
            if not same_term:
                total.terms += 1
            gap = frame[3]
            if before is not None and same_term and not gap and _comparable(before.state) != _comparable(begins):
                total.difference = "its initial state differs from the final state of the previous segment"
                return core
            continue
        if core is None:
            total.difference = "it does not begin with a state"
            return None
        match frame[0]:
            case journal.EVENT:
                event, now = journal.read_event(frame, core.state.spec.name)
                core.step(event, now)
                watch(core, event, now)
                total.events += 1
            case journal.TAKEN:
                out = core.take(everything=frame[1])
                total.difference = _compare(out, frame[2], now)
                if out is not None:
                    watch(core, out, now)
                total.batches += 1
                total.decisions += len(frame[2])
            case journal.STORED:
                assert out is not None
                core.stored(out, frame[1], frame[2])
        if total.difference is not None:
            return core
    return core


def _comparable(state: State) -> bytes:
    """Return a state's image as it is after loading, which turns a float field's 16 into 16.0, with other bytes."""
    return image(from_image(image(state)))


def _compare(batch: Decisions | None, recorded: list[list[Any]], now: float) -> str | None:
    """Describe the first difference between a batch and its record, if there is one."""
    if batch is None:
        return f"at {now:.3f} s the replay decides nothing, but the journal has {len(recorded)} decisions"
    where = f"batch {batch.number}, at {now:.3f} s"
    for index, instruction in enumerate(batch.instructions):
        kind, reason, checksum = journal.decision_record(instruction)
        if index >= len(recorded):
            return f"{where}: the replay decides {kind} “{reason}”, which is not in the journal"
        if kind != recorded[index][0]:
            then = f"{recorded[index][0]} “{recorded[index][1]}”"
            return f"{where}, decision {index + 1}: the journal has {then}, but the replay decides {kind} “{reason}”"
        if checksum != recorded[index][2]:
            return (
                f"{where}, decision {index + 1}: {kind} “{reason}” has different content in the replay: "
                f"{instruction!r:.400}"
            )
    if len(recorded) > len(batch.instructions):
        kind, reason, _ = recorded[len(batch.instructions)]
        return f"{where}: the journal has {kind} “{reason}”, which the replay does not decide"
    return None
