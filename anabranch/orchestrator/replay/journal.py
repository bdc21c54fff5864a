"""The journal: a record of the leading core's events and decisions in the run directory.

`anabranch replay decisions RUN` replays it (`decisions.py`). Each term starts a segment, and each segment starts with
a state image, so it can be replayed alone. A batch is journaled before it is stored, so a killed process leaves the
reasons for all its writes.

| frame | content |
| --- | --- |
| `[IMAGE, note, image]` | the state, exactly (`core/stored_state.py`); `note` names the term, for people |
| `[EVENT, now, kind, …]` | `step`; a message is kept as the envelope that was read |
| `[TAKEN, everything, [[kind, reason, checksum], …]]` | `take`, and each instruction; checksums omit free text |
| `[STORED, number, now]` | `stored` |

Where the disk was full for a while, another segment begins in the middle of a term: `[IMAGE, note, image, True]`.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, get_args
from zlib import crc32

import msgpack
from pydantic import TypeAdapter

from anabranch._util.adapters import adapter_for
from anabranch._util.recordings import AGAIN_S, Segments
from anabranch.orchestrator.core.events import Event, MergeFinished, Received
from anabranch.orchestrator.core.instructions import Fetch, FetchInit, Instruction, Merge, Send
from anabranch.orchestrator.core.port import Core, Decisions
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.core.stored_state import image
from anabranch.orchestrator.options import MB, LeadOptions
from anabranch.queue.protocol import messages

IMAGE, EVENT, TAKEN, STORED = range(4)

#: The stored name of each class. Renamed ones keep the names that released journals have.
_RELEASED: dict[type, str] = {MergeFinished: "Merged", Received: "Heard", Send: "Tell"}
_NAMES = {kind: _RELEASED.get(kind, kind.__name__) for kind in get_args(Event)}
_EVENTS: dict[str, TypeAdapter[Any]] = {name: adapter_for(kind) for kind, name in _NAMES.items()}

_pack = msgpack.Packer().pack  # shared, because creating a packer costs more than packing a frame

DecisionRecord = tuple[str, str, int]  # kind, reason, checksum


def image_frame(state: State, note: str, *, gap: bool = False) -> bytes:
    values: tuple[object, ...] = (IMAGE, note, image(state))
    if gap:
        values += (True,)
    frame: bytes = _pack(values)
    return frame


def event_frame(event: Event, now: float, run: str) -> bytes:
    if isinstance(event, Received):
        data = event.data or messages.encode(event.message, run)  # in simulations nothing was read
        frame: bytes = _pack((EVENT, now, _RELEASED[Received], event.sender, event.entry, data))
    else:
        kind = _NAMES[type(event)]
        frame = _pack((EVENT, now, kind, _EVENTS[kind].dump_python(event)))
    return frame


def read_event(frame: list[Any], run: str) -> tuple[Event, float]:
    _, now, kind, *rest = frame
    if kind == _RELEASED[Received]:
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


def decision_record(instruction: Instruction, reword: Callable[[str], str] = lambda text: "") -> DecisionRecord:
    """Return the journal's record of an instruction. The checksum covers all free text as `reword` returns it."""
    kind = type(instruction).__name__
    match instruction:
        case Send(message=message):
            kind = f"{_RELEASED[Send]} {message.type}"
            fields = message.model_dump()
            for part in (fields, *fields.get("verdicts", ())):
                if "reason" in part:
                    part["reason"] = reword(part["reason"])
            if fields.get("refused"):  # The presence of this text is itself the decision.
                fields["refused"] = reword(fields["refused"]) or True
            content: Any = [fields, instruction.on_tape, instruction.details]
        case Fetch(offer=offer):  # The journal already holds the contribution's envelope.
            content = [offer.sender, offer.entry]
        case Merge(parts=parts):
            content = [instruction.round, [[offer.sender, offer.entry, weight] for offer, weight in parts]]
            content += instruction.flags
        case FetchInit():
            content = [instruction.incarnation, instruction.entry]
        case _:
            content = {**vars(instruction), "reason": reword(instruction.reason)}
            content.pop("hints", None)  # They concern only the log.
    return kind, instruction.reason, crc32(_pack(content))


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
