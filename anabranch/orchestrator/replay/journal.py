"""The journal: everything a leading core was given and what it said, beside the tape in the run directory.

`anabranch replay decisions RUN` feeds it to a fresh core and compares every decision and reason (`decisions.py`).
Each term begins a segment, and each begins with an image of the state, so any of them can be replayed by itself. What
a batch decided is in the file before it is stored, so a process that is killed leaves the reasons for all it did.

| frame | content |
| --- | --- |
| `[IMAGE, note, image]` | the state, exactly (`core/stored_state.py`); `note` names the term, for people |
| `[EVENT, now, kind, …]` | `step`; what was heard is kept as the envelope that was read |
| `[TAKEN, everything, [[kind, reason, checksum], …]]` | `take`, and each instruction that came |
| `[STORED, number, now]` | `stored` |

Where the disk was full for a while, another segment begins in the middle of a term: `[IMAGE, note, image, True]`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, get_args
from zlib import crc32

import msgpack
from pydantic import TypeAdapter

from anabranch._util.recordings import AGAIN_S, Segments
from anabranch.orchestrator.core.events import Event, Heard
from anabranch.orchestrator.core.instructions import Fetch, FetchInit, Instruction, Merge, Tell
from anabranch.orchestrator.core.port import Batch, Core
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.core.stored_state import image
from anabranch.orchestrator.options import MB, LeadOptions
from anabranch.queue.protocol import messages

IMAGE, EVENT, TAKEN, STORED = range(4)

_EVENTS: dict[str, TypeAdapter[Any]] = {kind.__name__: TypeAdapter(kind) for kind in get_args(Event)}

_pack = msgpack.Packer().pack  # one for all: making a packer costs more than a frame

Said = tuple[str, str, int]  # kind, reason, checksum of everything in it


def image_frame(state: State, note: str, *, gap: bool = False) -> bytes:
    frame: bytes = _pack((IMAGE, note, image(state), *([True] * gap)))
    return frame


def event_frame(event: Event, now: float, run: str) -> bytes:
    if isinstance(event, Heard):
        data = event.data or messages.encode(event.message, run)  # in simulations nothing was read
        frame: bytes = _pack((EVENT, now, "Heard", event.sender, event.entry, data))
    else:
        kind = type(event).__name__
        frame = _pack((EVENT, now, kind, _EVENTS[kind].dump_python(event)))
    return frame


def read_event(frame: list[Any], run: str) -> tuple[Event, float]:
    """The inverse of `event_frame`."""
    _, now, kind, *rest = frame
    if kind == "Heard":
        sender, entry, data = rest
        return Heard(sender, entry, messages.decode(data, run), data), now
    event: Event = _EVENTS[kind].validate_python(rest[0])
    return event, now


def taken_frame(batch: Batch, *, everything: bool) -> bytes:
    frame: bytes = _pack((TAKEN, everything, [said(i) for i in batch.instructions]))
    return frame


def stored_frame(number: int, now: float) -> bytes:
    frame: bytes = _pack((STORED, number, now))
    return frame


def said(instruction: Instruction) -> Said:
    """What is compared of an instruction, and shown where it differs."""
    kind = type(instruction).__name__
    match instruction:
        case Tell(message=message):
            kind = f"Tell {message.type}"
            content: Any = [message.model_dump(), instruction.on_tape, instruction.details]
        case Fetch(offer=offer):  # a contribution is what lies there: the journal has it already
            content = [offer.sender, offer.entry]
        case Merge(parts=parts):
            content = [instruction.round, [[offer.sender, offer.entry, weight] for offer, weight in parts]]
        case FetchInit():
            content = [instruction.incarnation, instruction.entry]
        case _:
            content = vars(instruction)
    return kind, instruction.reason, crc32(_pack(content))


FOLDER = "journal"
_LEVEL = 1  # heartbeats are alike: more effort saves little


class Journal(Segments):
    """Of one run directory."""

    def __init__(self, directory: Path, limit_bytes: int = LeadOptions.journal_mb * MB) -> None:
        super().__init__(directory / FOLDER, limit_bytes, _LEVEL)

    def begin(self, state: State, note: str, *, gap: bool = False) -> None:
        """A new segment, from this state on. `gap`: what came before it could not be written."""
        self.start(image_frame(state, note, gap=gap))
        if not self.open:
            self.remove_last()


class JournaledCore(Core):
    """A core whose port is written down."""

    def __init__(self, state: State, journal: Journal, note: str) -> None:
        """`note`: which term this is, for people."""
        super().__init__(state)
        self._journal = journal
        self._note = note
        self._again_at: float | None = None  # when to try again to write; None: it can be written
        journal.begin(state, note)

    def step(self, event: Event, now: float) -> None:
        self._journal.add(event_frame(event, now, self.state.spec.name))
        super().step(event, now)

    def take(self, *, everything: bool = False) -> Batch | None:
        batch = super().take(everything=everything)
        if batch is not None:
            self._journal.add(taken_frame(batch, everything=everything))
            if batch.writes:
                self._journal.flush()
        return batch

    def stored(self, batch: Batch, number: int, now: float) -> None:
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
