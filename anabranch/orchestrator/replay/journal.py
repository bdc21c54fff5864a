"""The journal: a record of the leading core's events and decisions in the run directory.

`anabranch replay decisions RUN` replays it (`decisions.py`). Each term starts a segment, and each segment starts with
a state image, so it can be replayed alone. A batch is journaled before it is stored, so a killed process leaves the
reasons for all its writes.

| frame | content |
| --- | --- |
| `[IMAGE, note, image, gap, release]` | the exact state (`core/stored_state.py`); `note` names the term for people |
| `[EVENT, now, kind, …]` | `step`; a message is kept as the envelope that was read |
| `[TAKEN, everything, [[kind, reason, checksum], …]]` | `take`, and each instruction; checksums omit free text |
| `[STORED, number, now]` | `stored` |

Where the disk was full for a while, another segment begins in the middle of a term, and `gap` is true.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args
from zlib import crc32

import msgpack
from pydantic import TypeAdapter

from anabranch._util.adapters import adapter_for
from anabranch._util.recordings import AGAIN_S, UNNAMED_RELEASE, Segments, read_frames
from anabranch._version import VERSION
from anabranch.orchestrator.core.events import Event, MergeFinished, Received
from anabranch.orchestrator.core.instructions import (
    Fetch,
    FetchInit,
    FetchSnapshot,
    Instruction,
    Merge,
    ReplaceBlob,
    Send,
    SumGradients,
)
from anabranch.orchestrator.core.port import Core, Decisions
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.core.stored_state import image
from anabranch.orchestrator.options import MB, LeadOptions
from anabranch.queue.protocol import messages

IMAGE, EVENT, TAKEN, STORED = range(4)

#: The classes whose stored name is not their present one.
_STORED_NAMES: dict[type, str] = {MergeFinished: "Merged", Received: "Heard", Send: "Tell"}
_NAMES = {kind: _STORED_NAMES.get(kind, kind.__name__) for kind in get_args(Event)}
_EVENTS: dict[str, TypeAdapter[Any]] = {name: adapter_for(kind) for kind, name in _NAMES.items()}

_pack = msgpack.Packer().pack  # shared, because creating a packer costs more than packing a frame

DecisionRecord = tuple[str, str, int]  # kind, reason, checksum


def image_frame(state: State, note: str, *, gap: bool = False) -> bytes:
    frame: bytes = _pack((IMAGE, note, image(state), gap, VERSION))
    return frame


def release_of(first_frame: list[Any]) -> str:
    """Return the release that has written a segment."""
    if first_frame[0] != IMAGE:  # The replay reports this damage.
        return VERSION
    return str(first_frame[4]) if len(first_frame) > 4 else UNNAMED_RELEASE


def event_frame(event: Event, now: float, run: str) -> bytes:
    if isinstance(event, Received):
        data = event.data or messages.encode(event.message, run)  # in simulations nothing was read
        frame: bytes = _pack((EVENT, now, _STORED_NAMES[Received], event.sender, event.entry, data))
    else:
        kind = _NAMES[type(event)]
        frame = _pack((EVENT, now, kind, _EVENTS[kind].dump_python(event)))
    return frame


def read_event(frame: list[Any], run: str) -> tuple[Event, float]:
    _, now, kind, *rest = frame
    if kind == _STORED_NAMES[Received]:
        sender, entry, data = rest
        return Received(sender, entry, messages.decode(data, run), data), now
    event: Event = _EVENTS[kind].validate_python(rest[0])
    return event, now


def taken_frame(batch: Decisions, *, everything: bool) -> bytes:
    frame: bytes = _pack((TAKEN, everything, [decision_record(i) for i in batch.instructions]))
    return frame


def stored_frame(number: int, now: float) -> bytes:
    frame: bytes = _pack((STORED, number, now))
    return frame


def decision_record(instruction: Instruction) -> DecisionRecord:
    """Return the journal's record of an instruction. Its checksum leaves out the reasons, which are for people."""
    kind = type(instruction).__name__
    match instruction:
        case Send(message=message):
            kind = f"{_STORED_NAMES[Send]} {message.type}"
            fields = message.model_dump()
            for part in (fields, *fields.get("verdicts", ())):
                part.pop("reason", None)
            content: Any = [fields, instruction.logged_as, instruction.details]
        case Fetch(offer=offer):  # The journal already holds the contribution's envelope.
            content = [offer.sender, offer.entry]
        case Merge(parts=parts):
            content = [instruction.round, [[offer.sender, offer.entry, weight] for offer, weight in parts]]
            content += [instruction.last, instruction.averaged, instruction.share]
            content += [instruction.plain, instruction.orthogonal]
        case FetchInit():
            content = [instruction.incarnation, instruction.entry]
        case SumGradients(parts=parts_of_sum):
            content = [instruction.deal, instruction.index, [part.claim.id for part in parts_of_sum]]
        case FetchSnapshot():
            content = [instruction.deal, instruction.weights.id, instruction.rounds]
        case ReplaceBlob(old=old, new=new):
            content = [old and old.id, new and new.id]
        case _:
            content = {name: value for name, value in vars(instruction).items() if name not in ("reason", "hints")}
    return kind, instruction.reason, crc32(_pack(content))


def recorded(path: Path) -> Iterator[dict[str, Any]]:
    """Yield a segment's events and decisions as plain values. Any release may have written it."""
    run = ""
    now = 0.0
    for frame in read_frames(path):
        if frame[0] == IMAGE:
            run = messages.unpack(frame[2])["spec"]["name"]
            yield {"term": frame[1], "release": release_of(frame)}
        elif frame[0] == EVENT:
            _, now, kind, *content = frame
            if kind == _STORED_NAMES[Received]:
                message = messages.decode(content[2], run)
                fields = message.model_dump(exclude_defaults=True)
                yield {"at_s": now, "event": message.type, "sender": content[0], "fields": fields}
            else:
                yield {"at_s": now, "event": kind, "fields": content[0]}
        elif frame[0] == TAKEN:
            for kind, reason, _ in frame[2]:
                yield {"at_s": now, "decision": kind, "reason": reason}


FOLDER = "journal"
_LEVEL = 1  # heartbeats are alike: more effort saves little


class Journal(Segments):
    """The on-disk log of the decision core's events and decisions, for replay."""

    def __init__(self, directory: Path, limit_bytes: int = LeadOptions.journal_mb * MB) -> None:
        super().__init__(directory / FOLDER, limit_bytes, _LEVEL)

    def begin(self, state: State, note: str, *, gap: bool = False) -> None:
        """Start a segment with this state. `gap` means that the preceding frames could not be written."""
        self.start(image_frame(state, note, gap=gap))
        if not self.open:
            self.remove_last()


class JournaledCore(Core):
    """A core that journals its calls. `note` is a human-readable name for the term."""

    def __init__(self, state: State, journal: Journal, note: str) -> None:
        super().__init__(state)
        self._journal = journal
        self._note = note
        self._again_at: float | None = None  # when to try again to write; None: it can be written
        journal.begin(state, note)

    def step(self, event: Event, now: float) -> None:
        self._journal.add(event_frame(event, now, self.state.spec.name))
        super().step(event, now)

    def take(self, *, everything: bool = False) -> Decisions | None:
        batch = super().take(everything=everything)
        if batch is not None:
            self._journal.add(taken_frame(batch, everything=everything))
            if batch.writes:
                self._journal.flush()
        return batch

    def stored(self, batch: Decisions, number: int, now: float) -> None:
        super().stored(batch, number, now)
        self._journal.add(stored_frame(number, now))
        if self._journal.full:
            self._journal.begin(self.state, self._note)
        elif self._journal.open:
            self._again_at = None
        elif self._again_at is None:
            self._again_at = now + AGAIN_S
        elif now >= self._again_at:
            self._again_at = now + AGAIN_S
            self._journal.begin(self.state, self._note, gap=True)
