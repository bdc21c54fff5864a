"""What a run decided, decided once more: its journal fed to a fresh core, every decision and reason compared."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from anabranch._util.recordings import Comparison, read_frames
from anabranch.errors import UsageError
from anabranch.orchestrator.core.events import Event
from anabranch.orchestrator.core.port import Batch, Core
from anabranch.orchestrator.core.stored_state import from_image, image
from anabranch.orchestrator.replay import journal


@dataclass
class Replayed(Comparison):
    """How many decisions were compared."""

    segments: int = 0
    terms: int = 0
    events: int = 0
    batches: int = 0
    decisions: int = 0

    @property
    def done(self) -> str:
        what = f"{self.decisions:,} decisions in {self.batches:,} batches over {self.events:,} events"
        return f"{what}, {self.terms} term{'s' * (self.terms != 1)}"


Watch = Callable[[Core, Event | Batch, float], None]


def replay_decisions(
    paths: list[Path],
    on_segment: Callable[[Path, Replayed], None] = lambda path, so_far: None,
    watch: Watch = lambda core, what, now: None,
) -> Replayed:
    """Replay segments, oldest first, up to the first difference. `watch` is shown every event that the core was given
    and every batch that it gave. `UsageError` if there are no segments, or none that can be read."""
    if not paths:
        raise UsageError("no journal there: `anabranch orchestrator` and `up` with --dir RUN write RUN/journal")
    total, core = Replayed(), None
    for path in paths:
        core = _replay_segment(path, core, total, watch)
        on_segment(path, total)
        if total.difference is not None:
            total.difference = f"{path.name}: {total.difference}"
            break
    if not total.segments and total.difference is None:
        raise UsageError(f"{paths[0].parent}: no state can be read there, so nothing was compared")
    return total


def _replay_segment(path: Path, before: Core | None, total: Replayed, watch: Watch) -> Core | None:
    """Feed one segment to a core of its own. `before`: the core at the end of the segment before, which has to be as
    this one begins if both are of one term."""
    core: Core | None = None
    out: Batch | None = None
    now = 0.0
    for frame in read_frames(path):
        if frame[0] == journal.IMAGE:
            begins = from_image(frame[2])
            core = Core(begins)
            same_term = before is not None and before.state.nonce == core.state.nonce
            total.segments += 1
            total.terms += not same_term
            gap = len(frame) > 3 and frame[3]
            # Both in the form of this release: the recording one may have had fewer fields.
            if before is not None and same_term and not gap and image(before.state) != image(begins):
                total.difference = "it begins with another state than the segment before it ended with"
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


def _compare(batch: Batch | None, recorded: list[list[Any]], now: float) -> str | None:
    """What differs first between a batch and its record."""
    if batch is None:
        return f"at {now:.3f} s nothing is decided, recorded are {len(recorded)} decisions"
    where = f"batch {batch.number}, at {now:.3f} s"
    for index, instruction in enumerate(batch.instructions):
        kind, reason, checksum = journal.said(instruction)
        if index >= len(recorded):
            return f"{where}: {kind} “{reason}” is decided, nothing of it is recorded"
        if [kind, reason] != recorded[index][:2]:
            then = f"{recorded[index][0]} “{recorded[index][1]}”"
            return f"{where}, decision {index + 1}: recorded is {then}, decided now {kind} “{reason}”"
        if checksum != recorded[index][2]:
            return f"{where}, decision {index + 1}: {kind} “{reason}” has another content now: {instruction!r:.400}"
    if len(recorded) > len(batch.instructions):
        kind, reason, _ = recorded[len(batch.instructions)]
        return f"{where}: recorded is {kind} “{reason}”, it is not decided now"
    return None
