"""The immutable outputs of the decision core. Each carries a reason for the event log, the logs and the page.

| when | which |
| --- | --- |
| immediately; any result returns as an event | `SetTimer`, `Fetch`, `FetchInit`, `Drop`, `Merge` |
| likewise, in lockstep | `SumGradients`, `FetchSnapshot` |
| in the write that stores it | `Consume`, `Book`, `Commit`, `Birth`, `NewTimeline`, `CloseBooks`, `ForgetInbox` |
| likewise, in lockstep | `ReplaceBlob` |
| in that write, for members to read | `Send` |
| once it is stored | `Checkpoint`, `Ended` |
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

from anabranch.orchestrator.core.events import Offer, TimerName
from anabranch.orchestrator.core.ledger import Column
from anabranch.queue.protocol.messages import Claim, GradientFragment, Init, Message


@dataclass(frozen=True)
class Instruction:
    """Base class of the commands that the synchronizer's decision core emits. One with a `kind` is logged."""

    reason: str
    kind: ClassVar[str] = ""


@dataclass(frozen=True)
class LogHints:
    """Hints for wording an event's log line, so that `reporting/event_lines.py` never has to read the reason.

    Hints are neither stored nor journaled, and no decision depends on them.
    """

    brief: str | None = None  # replaces the reason on the host's terminal; "" leaves the event out there
    departure: Literal["", "done", "silent"] = ""  # A member has finished its work, or its heartbeats have stopped.


NO_HINTS = LogHints()
#: For an event whose content the progress line or a finding shows already.
NOT_ON_TERMINAL = LogHints(brief="")


@dataclass(frozen=True)
class Send(Instruction):
    """Instruction to broadcast a message. With `logged_as`, it is also an event of that kind, with `details`."""

    message: Message
    logged_as: str = ""
    details: dict[str, Any] = field(default_factory=dict)
    hints: LogHints = field(default=NO_HINTS, compare=False, repr=False)


@dataclass(frozen=True)
class Note(Instruction):
    """Instruction to add an entry to the event log. `what` is the event kind, a stable value for filtering."""

    what: str
    details: dict[str, Any] = field(default_factory=dict)
    hints: LogHints = field(default=NO_HINTS, compare=False, repr=False)


# --- at once ----------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class SetTimer(Instruction):
    """Instruction to set a timer, which replaces the one of the same name and round."""

    name: TimerName
    after_s: float
    round: int = 0


@dataclass(frozen=True)
class Fetch(Instruction):
    """Instruction to download and verify a contribution. The result is `Fetched` or `FetchFailed`."""

    offer: Offer


@dataclass(frozen=True)
class Drop(Instruction):
    """Instruction to discard a contribution's buffered payload."""

    sender: str
    entry: bytes


@dataclass(frozen=True)
class FetchInit(Instruction):
    """Instruction to download and verify a worker's initial model. The result is `InitReady` or `InitFailed`."""

    incarnation: int
    entry: bytes
    message: Init


@dataclass(frozen=True)
class Merge(Instruction):
    """Instruction to merge updates into a fragment's next version and upload it. The result is `MergeFinished`."""

    round: int
    fragment: int
    base: int
    parts: tuple[tuple[Offer, float], ...]  # with token weights, in a fixed order by worker
    last: bool = False  # The result may be final, and should need no further download (`merge/version_parts.py`).
    averaged: bool = False  # as in `JobRecipe`
    share: float = 1.0  # of an unchanged loop's batch that the senders train, by which the outer step is scaled
    plain: bool = False  # as in `JobRecipe`
    orthogonal: bool = False  # A plain job takes that outer step after all (`job/pretraining.py`).


@dataclass(frozen=True)
class SumGradients(Instruction):
    """Instruction to add up one fragment of all workers' gradients. The result is `GradientsSummed`."""

    deal: int
    index: int
    parts: tuple[GradientFragment, ...]  # in the order of the batch


@dataclass(frozen=True)
class FetchSnapshot(Instruction):
    """Instruction to prepare published weights as the versions of `rounds`. The result is `SnapshotFetched`."""

    deal: int
    weights: Claim
    rounds: tuple[int, ...]  # for each fragment


# --- in the write -----------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Consume(Instruction):
    """Instruction to delete the inbox entries that the state now reflects."""

    sender: str  # "": the control stream
    entries: tuple[bytes, ...]


@dataclass(frozen=True)
class Book(Instruction):
    """Instruction to add tokens to one column of a worker's token ledger."""

    incarnation: int
    fragment: int
    column: Column
    tokens: int


@dataclass(frozen=True)
class Commit(Instruction):
    """Instruction to make a round's result the current version of its fragment."""

    round: int
    fragment: int
    version: int


@dataclass(frozen=True)
class ReplaceBlob(Instruction):
    """Instruction to keep a worker's `new` payload for good, and to delete the `old` one."""

    old: Claim | None
    new: Claim | None


@dataclass(frozen=True)
class Birth(Instruction):
    """Instruction to commit the run's initial model."""

    kind: ClassVar[str] = "born"
    timeline: str


@dataclass(frozen=True)
class NewTimeline(Instruction):
    """Instruction to start a new history after a rollback. Broadcast numbers jump, and members recheck versions."""

    kind: ClassVar[str] = "timeline"
    timeline: str
    jump: int


@dataclass(frozen=True)
class CloseBooks(Instruction):
    """Instruction to close the token ledger of a departed worker whose contributions are all settled."""

    kind: ClassVar[str] = "closed"
    incarnation: int
    name: str
    lost: int  # parameter-weighted
    books: tuple[tuple[int, int, int], ...]  # applied, rejected, lost per fragment
    last_of_name: bool  # no other incarnation uses the inbox


@dataclass(frozen=True)
class ForgetInbox(Instruction):
    """Instruction to stop reading an inbox that no admitted member uses."""

    name: str


# --- afterwards -------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Checkpoint(Instruction):
    """Instruction to write a checkpoint. `command` is the operator's command id, and `last` marks the final one."""

    command: str = ""
    last: bool = False


@dataclass(frozen=True)
class PublishBest(Instruction):
    """Instruction to upload the best checkpoint for the job's workers. The result is `BestPublished`."""


@dataclass(frozen=True)
class Ended(Instruction):
    """Tells the synchronizer that the run is stopped, and that its last checkpoint is written or cannot be."""


AT_ONCE = (SetTimer, Fetch, FetchInit, Drop, Merge, SumGradients, FetchSnapshot)
