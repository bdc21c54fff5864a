"""The immutable inputs of the decision core. Journals store their class and field names."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from anabranch.orchestrator.core.job.plan import JobPlan
from anabranch.queue.protocol.messages import Claim, Contribution, Message

TimerName = Literal["round deadline", "grace", "sweep"]


@dataclass(frozen=True)
class Received:
    """Event: a message was read from the stream of `sender`, which is empty for operators."""

    sender: str
    entry: bytes  # stream entry id; empty for heartbeats, which are not consumed
    message: Message
    data: bytes = field(default=b"", compare=False, repr=False)  # the envelope as it was read, for the journal


@dataclass(frozen=True)
class Offer:
    """A worker's update (contribution) as the synchronizer has received it, identified by sender and stream entry."""

    sender: str
    entry: bytes
    message: Contribution
    length: float = 0.0  # norm of its Δ, from `Fetched`
    agreement: float | None = None  # from `Fetched`
    counted: int | None = None  # capped token count; None if not capped

    @property
    def tokens(self) -> int:
        if self.counted is None:
            return self.message.tokens
        return self.counted

    def is_stale(self, version: int) -> bool:
        """Whether `version` supersedes this contribution's base. A pushed update can merge into any version."""
        return self.message.base < version and not self.message.push_number

    def is_same(self, other: Offer) -> bool:
        return (self.sender, self.entry) == (other.sender, other.entry)


@dataclass(frozen=True)
class Unreadable:
    """Event: a stream entry could not be decoded, or is not allowed where it was."""

    sender: str
    entry: bytes
    reason: str


@dataclass(frozen=True)
class Started:
    """Event: a leader's term starts. `fresh` marks a new process, and `init_given` an initial model from a file."""

    fresh: bool = True
    init_given: bool = False


@dataclass(frozen=True)
class Returned:
    """Event: the run was loaded from a server that may have lost acknowledged writes, or from a checkpoint."""

    reason: str


@dataclass(frozen=True)
class Redefined:
    """Event: the run has no model yet, and was started with another definition than its members know."""

    reason: str


@dataclass(frozen=True)
class Fetched:
    """Event: a contribution's payload was verified.

    `length` is its norm without buffers, and `agreement` its cosine with recent merges (`merge/agreement.py`).
    """

    incarnation: int
    sender: str
    entry: bytes
    length: float
    agreement: float | None = None
    twin: str | None = None  # a worker with nearly the same updates (`duplicates.py`); "": none; None: not compared


@dataclass(frozen=True)
class FetchFailed:
    """Event: a contribution's payload is unusable (`gone`: expired or deleted, so ask again)."""

    incarnation: int
    sender: str
    entry: bytes
    reason: str
    gone: bool = False


class Unread(NamedTuple):
    """A contribution that another process verified, but that was unreadable at merge time."""

    sender: str
    entry: bytes
    gone: bool  # expired or deleted, so ask again; else it is unusable


@dataclass(frozen=True)
class MergeFinished:
    """A merge finished. If it failed, `claim` is None and `unread` lists any unreadable contributions."""

    round: int
    claim: Claim | None
    reason: str = ""
    unread: tuple[Unread, ...] = ()


@dataclass(frozen=True)
class GradientsSummed:
    """Event: one fragment of a deal's gradients was summed and uploaded, or the `reason` says why it was not."""

    deal: int
    index: int
    claim: Claim | None
    reason: str = ""
    gone: bool = False  # A payload is missing, which need not be its sender's fault.


@dataclass(frozen=True)
class SnapshotFetched:
    """Event: a snapshot's weights are prepared as versions with these `digests`, or the `reason` says why not."""

    deal: int
    digests: tuple[bytes, ...]
    reason: str = ""
    gone: bool = False


@dataclass(frozen=True)
class InitReady:
    """Event: the initial model was fetched, verified and uploaded. Incarnation 0: it was read from a file."""

    incarnation: int
    layout_hash: str
    sizes: tuple[int, ...]  # parameters per fragment
    digests: tuple[bytes, ...]
    entry: bytes | None = None


@dataclass(frozen=True)
class InitFailed:
    """Event: an initial model could not be fetched, or is unusable."""

    incarnation: int
    reason: str
    entry: bytes
    gone: bool = False  # The payload is missing, which need not be the sender's fault.


@dataclass(frozen=True)
class TimerFired:
    """Event: the time of a `SetTimer` has passed."""

    name: TimerName
    round: int = 0


@dataclass(frozen=True)
class Saved:
    """Event: a checkpoint was written to `where`, or failed if that is empty. Other fields echo `Checkpoint`."""

    where: str
    reason: str = ""
    command: str = ""
    last: bool = False
    nothing_to_write: bool = False  # The run has no model yet, or no location for checkpoints.


@dataclass(frozen=True)
class Snapshotted:
    """Event: a checkpoint of the model after `tokens` has begun."""

    tokens: int


@dataclass(frozen=True)
class BestPublished:
    """Event: the best checkpoint was uploaded for the workers, or the `reason` says why it was not."""

    claim: Claim | None
    reason: str = ""


@dataclass(frozen=True)
class Troubled:
    """Event: the synchronizer has hit a non-fatal error outside its decision core."""

    reason: str


@dataclass(frozen=True)
class MemorySeen:
    """Event: a reading of the Redis server's memory use, as a share of its limit (0: it has none)."""

    share: float


@dataclass(frozen=True)
class Draining:
    """Event: this synchronizer is about to shut down, so it finishes its merges and opens no round."""


@dataclass(frozen=True)
class Reopened:
    """Event: the run has stopped for its finished job, and this synchronizer stays to serve the result."""


@dataclass(frozen=True)
class Planned:
    """Event: the planner has chosen how to divide the job (`State.wants_plan`). Each note has a kind and a text."""

    plan: JobPlan
    notes: tuple[tuple[str, str], ...] = ()


Event = (
    Received
    | Unreadable
    | Started
    | Returned
    | Redefined
    | Fetched
    | FetchFailed
    | MergeFinished
    | GradientsSummed
    | SnapshotFetched
    | InitReady
    | InitFailed
    | TimerFired
    | Saved
    | Snapshotted
    | BestPublished
    | Troubled
    | MemorySeen
    | Draining
    | Reopened
    | Planned
)
