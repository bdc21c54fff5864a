"""The decision core's state. Only the core modifies it, and all times are readings of the core's clock.

Field names are part of the stored format (`stored_state.py`).
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from functools import cached_property, lru_cache
from statistics import median
from typing import Annotated, Literal

from pydantic import PlainSerializer

from anabranch.orchestrator.core.events import Offer
from anabranch.orchestrator.core.job.earned_stride import Stability
from anabranch.orchestrator.core.job.pause_forecast import PauseForecast
from anabranch.orchestrator.core.job.plan import JobPlan
from anabranch.orchestrator.core.ledger import Account
from anabranch.orchestrator.core.lockstep.records import Exchange, Lockstep
from anabranch.orchestrator.core.rounds.grace import RoundTimes
from anabranch.orchestrator.core.rounds.stages import TRANSITIONS, Stage
from anabranch.orchestrator.core.rounds.sync_cost import SyncCost
from anabranch.queue.protocol import messages
from anabranch.spec import RoundsSpec, RunSpec

ROUNDS_KEPT = 32  # per fragment: to tell `late` from `stale`
DEPARTED_KEPT = 64  # incarnations with individual ledgers
EARLIER_KEPT = 64  # names with summed ledgers; further names are summed under `OTHERS`
HELDOUT_KEPT = 400
COMMANDS_KEPT = 64
DROPPED_KEPT = 1000

Closed = Literal["all arrived", "grace expired"]
Huge = Annotated[int, PlainSerializer(lambda number: str(number))]  # may pass msgpack's 64 bits


def keep[T](items: list[T], item: T, most: int) -> None:
    items.append(item)
    del items[:-most]


@dataclass
class LeasedRange:
    """A range of the dataset that is leased to a worker. Positions count items from its start, in its own order."""

    number: int
    epoch: int
    range: int
    start: int  # where this worker began
    stop: int  # items in the range
    delivered: int  # handed to its training loop, as last reported
    settled: int  # nothing below is pending, as last reported
    parted: int = 0  # position that a leaving worker's last contributions will settle


@dataclass
class DataQueue:
    """A dataset cut into ranges, and which of them are handed out."""

    items: int
    fingerprint: str
    range_items: int
    epoch: int = 0  # the epoch being leased
    next: int = 0  # place in that epoch's order
    next_lease: int = 1
    done: int = 0  # ranges settled to their end, over all epochs
    redone: int = 0  # items
    reading: int = 0  # `ranges.READING` of the release that created the queue; 0 if it had none
    left: dict[int, int] = field(default_factory=dict)  # epoch begun and not done: ranges not settled
    returned: list[tuple[int, int, int]] = field(default_factory=list)  # epoch, range, resume position
    in_order: bool = False  # The items are positions in a script's job, and an `epoch` is a pass over all of them.

    @property
    def ranges(self) -> int:
        return -(-self.items // self.range_items)

    def length(self, range_: int) -> int:
        return min(self.range_items, self.items - range_ * self.range_items)


@dataclass
class JobState:
    """The synchronizer's state of the training job that the workers share. Work is in items, after any discount."""

    recipe: messages.JobRecipe
    dataset_items: int
    settled: float = 0.0  # work of the leases that have ended
    done: float = 0.0  # the work that was last announced
    discount: float = 1.0  # the work that one trained item counts as
    head_start: float = 0.0  # the work that was done before the run had a model
    head_start_s: float = 0.0  # and the time that it took
    batches: dict[int, int] = field(default_factory=dict)  # items per step, by incarnation
    stage: messages.JobStage = "training"
    reason: str = ""  # why it ends
    closed: bool = False  # The run has stopped for this job once. Started again, it serves the model.
    evaluated_step: int = -1  # the newest step at which the scripts evaluate
    facts: list[dict[str, bytes]] = field(default_factory=list)  # in pages (`job/facts.py`)
    inner_steps: int = 0  # an H below the run's (`rounds/short_interval.py`); 0: none
    spares: dict[int, int] = field(default_factory=dict)  # their last items per step
    stability: Stability | None = None  # `job/strides.py`; None for a task, and for a job that keeps earlier rules
    lockstep: Lockstep | None = None  # None: its workers make local steps
    summed_items: dict[str, int] = field(default_factory=dict)  # by worker, from lockstep before those local steps
    summed_tokens: dict[str, float] = field(default_factory=dict)  # by worker, from lockstep, which no ledger has
    had_orthogonal_steps: bool = False  # `job/pretraining.py`


@dataclass
class Stall:
    """Records since when a worker of an unchanged loop has stayed at one batch, and whether others wait for it."""

    position: int
    since: float
    awaited_since: float | None = None  # since when another worker is further
    is_overdue: bool = False  # The others no longer wait for it.
    was_busy: bool = False  # Its last heartbeat has reported an evaluation, or the start of a loader.


@dataclass
class Slicing:
    """The synchronizer's state for an unchanged loop: its workers' stalls and turns, and its last announcement."""

    stalls: dict[int, Stall] = field(default_factory=dict)  # by incarnation
    turns: dict[int, int] = field(default_factory=dict)  # by incarnation, if they take turns
    turns_from: int = 0  # the position at which those replace the earlier ones
    announced: messages.Positions | None = None
    announced_at: float = 0.0
    pauses: PauseForecast = field(default_factory=PauseForecast)
    deferred: set[int] | None = None  # the resting spares without unmerged work, whose downloads the calls suspend
    recalled: dict[int, list[int]] = field(default_factory=dict)  # the versions that each of them needs afterwards


@dataclass
class ScriptEvaluation:
    """A script's evaluation at one step, which counts once both its checkpoint and its result are known."""

    step: int
    tokens: int | None = None
    result: tuple[messages.Register, float | None, float] | None = None  # worker, loss, score
    ranked: bool = False


@dataclass
class JobEnd:
    """The state of finishing a job and choosing its best model. A new leader gets only the latest `evaluations`."""

    trained_at: float | None = None
    evaluations: list[ScriptEvaluation] = field(default_factory=list)
    best: Literal["unwanted", "wanted", "publishing", "answered"] = "unwanted"
    best_claim: messages.Claim | None = None
    no_best: str = ""
    unmerged: tuple[int, float] | None = None  # the merge count, and since when the last steps wait for another merge
    evaluating_since: dict[int, tuple[int, float]] = field(default_factory=dict)  # by incarnation: steps, time
    transient: dict[str, bytes] = field(default_factory=dict)  # facts of the latest evaluations (`job/facts.py`)
    has_little_gain: bool = False  # The user was told so (`job/progress.py`).


@dataclass
class Lately:
    """A worker's cumulative applied, rejected and discarded tokens at recent times, for its recent goodput."""

    ends: list[list[float]] = field(default_factory=list)
    merges: int = 0  # the run's merge count at the last check
    idle: int = 0  # consecutive sync periods without an outcome


@dataclass
class Serving:
    """The sync schedule of a worker that also serves inference. It has no timestamps, so it suits a new leader."""

    known: bool = False  # whether the pressure is known
    credit: float = 0.0  # in synchronizations; negative when over budget
    expected: float = 0.0  # pressure that the next synchronization would meet
    usual: list[float] = field(default_factory=list)  # histogram of the expected pressure, in seconds
    quiet_s: float = 0.0  # since it last served anything
    age_s: float = 0.0  # time under observation
    stage: Literal["free", "deferred", "synchronizing"] = "free"  # free: treated like any other worker
    marks: list[int] = field(default_factory=list)  # tokens settled per fragment when the synchronization began
    steps: int = 0  # step count when it was last deferred, or joined
    synchronizations: int = 0
    deferrals: int = 0  # rounds that it was not called for
    took_s: float = 0.0  # total time spent synchronizing
    requests: int = 0  # answered while synchronizing
    late: int = 0  # those over the latency objective


@dataclass
class Standing:
    """How well a worker's updates agree with the others', and whether it is quarantined for that."""

    agreement: float = 0.0  # running mean of cosines
    idle: int = 0  # consecutive uncorrelated contributions
    measured: int = 0  # contributions since it joined or was released
    aside: bool = False  # quarantined
    until: int = 0  # merge count at which the quarantine expires
    times: int = 0  # number of quarantines and extensions
    shared: bool = False  # It was quarantined on the shared dataset, so rejoining without that does not release it.


@dataclass
class Member:
    """The synchronizer's record of one worker or evaluator, from its joining to its leaving (an incarnation)."""

    incarnation: int
    register: messages.Register
    account: Account
    seen_at: float
    joined_at: float
    away_s: float = 0.0  # downtime between the previous incarnation's failure and this join
    live: bool = True
    left: bool = False  # left gracefully
    gone: str = ""  # reason for its departure; empty while present
    expelled: bool = False  # Its contributions no longer count.
    leave: str = ""  # reason for an operator's request to leave, if any
    report: messages.Progress | None = None  # its last heartbeat; None: none yet that fits the run's fragments
    adopted: list[int] = field(default_factory=list)  # version per fragment, of this timeline; -1: none
    held: list[int] = field(default_factory=list)  # tokens since it adopted the fragment
    steps: int = 0  # reported steps, capped by elapsed time
    step_s: float = 0.0
    observed_s: float | None = None  # average time per step as the counter shows it
    downloading_at: float | None = None  # when a heartbeat last reported a download
    stepped_at: float | None = None  # when the step counter last advanced; None: not since this leader began
    mark: float = 0.0  # step count from which its steps count for the next opening
    marked_at: float = 0.0  # when `mark` was last reset to the step count
    known: list[tuple[int, int]] = field(default_factory=list)  # newest (processed, discarded) per fragment
    fetching: dict[bytes, Offer] = field(default_factory=dict)  # by entry: payloads that are being verified
    outcomes: dict[int, list[messages.Outcome]] = field(default_factory=dict)  # answers' outcomes, by fragment
    parcels: dict[int, list[messages.Outcome]] = field(default_factory=dict)  # the same for pushed updates
    outcome_read: dict[int, int] = field(default_factory=dict)  # fragment: broadcast number of its last outcome
    imbalances: dict[int, int] = field(default_factory=dict)  # fragment: ledger mismatch last noted
    last_round: int = 0  # last merged round it took part in
    lately: Lately = field(default_factory=Lately)  # recent token outcomes
    leases: dict[int, LeasedRange] = field(default_factory=dict)  # by number
    shares_data: bool = False  # A range request of this incarnation was accepted.
    capacity: messages.Capacity | None = None  # None: it does not share the job
    evaluation_failed: bool = False
    wants: int = 0  # ranges requested but not yet granted
    state_from: int = 0  # incarnation that was asked for its optimizer state on this one's behalf
    serving: Serving | None = None  # None: its machine serves nothing
    distant: bool = False  # in push mode (`distance.py`)
    helped: bool = True  # Its last merged update was not too stale.
    refused_for: str = ""  # why its last contribution could not be used; "": it could
    claimed_newer: bool = False  # reported a version newer than the run's once: not believed again
    standing: Standing = field(default_factory=Standing)
    weight: float = 1.0  # running mean of its merge weight, relative to the median
    counted: dict[int, int] = field(default_factory=dict)  # by fragment: steps whose tokens were merged
    twins: dict[int, str] = field(default_factory=dict)  # the newest `Fetched.twin` of each compared fragment
    overclaims: str = ""  # message if its last token count was capped
    sync_cost: SyncCost = field(default_factory=SyncCost)

    @cached_property
    def name(self) -> str:
        return self.register.name

    @cached_property
    def role(self) -> str:
        return self.register.role

    @cached_property
    def is_worker(self) -> bool:
        return self.role == "worker"

    @property
    def loss(self) -> float | None:
        if self.report is not None:
            return self.report.loss
        return None

    @property
    def vanished(self) -> bool:
        """Whether its heartbeats stopped without a graceful leave."""
        return not self.live and not self.left and not self.expelled

    @property
    def diverged(self) -> bool:
        return self.report is not None and self.report.diverged

    @property
    def evaluating(self) -> bool:
        return self.report is not None and self.report.evaluating

    @property
    def idle(self) -> bool:
        """Makes no steps because there is no data left for it."""
        return self.report is not None and self.report.idle

    @property
    def uploading(self) -> bool:
        return self.report is not None and self.report.uploading

    @property
    def downloading(self) -> bool:
        return self.report is not None and self.report.downloading

    @property
    def loading(self) -> bool:
        """Whether its script waits for the processes of a loader to start."""
        return self.report is not None and self.report.loading

    @property
    def transfer_s(self) -> float:
        """The transfer time of one fragment, or 0 if unknown."""
        if self.report is not None:
            return self.report.transfer_s
        return 0.0

    @property
    def load(self) -> messages.Load | None:
        if self.report is not None:
            return self.report.load
        return None

    @property
    def deferred(self) -> bool:
        """Is not called and adopts nothing for now, since its machine serves requests."""
        return self.serving is not None and self.serving.stage == "deferred"

    @property
    def synchronizing(self) -> bool:
        """Whether it has left deferral to synchronize each fragment once."""
        return self.serving is not None and self.serving.stage == "synchronizing"

    def synchronized(self, fragment: int) -> bool:
        serving = self.serving
        if serving is None or not self.synchronizing:
            return False
        return self.account.settled(fragment) > serving.marks[fragment]

    @property
    def read(self) -> int:
        """Number of the last broadcast entry it has accounted for."""
        if self.report is not None:
            return self.report.read
        return 0

    @property
    def processed(self) -> int:
        if self.report is not None:
            return self.report.processed
        return 0

    @property
    def discarded(self) -> list[int]:
        if self.report is not None:
            return self.report.discarded
        return [0] * len(self.adopted)

    @property
    def pending(self) -> list[int]:
        if self.report is not None:
            return self.report.pending
        return [0] * len(self.adopted)

    def size_for(self, fragments: int) -> None:
        """Reset the per-fragment state for this number of fragments."""
        self.account = Account.empty(fragments)
        self.report = None
        self.lately = Lately()
        self.serving = None
        self.adopted = [-1] * fragments
        self.held = [0] * fragments
        self.known = [(0, 0)] * fragments

    def remember(self, verdict: messages.Verdict) -> None:
        known = self.parcels if verdict.push_number else self.outcomes
        outcome = (verdict.push_number or verdict.base, verdict.applied, verdict.tokens)
        keep(known.setdefault(verdict.fragment, []), outcome, messages.OUTCOMES_KEPT)

    def outcome(self, message: messages.Contribution) -> messages.Outcome | None:
        return next((o for o in self._known(message) if o[0] == message.number), None)

    def is_history(self, message: messages.Contribution) -> bool:
        """Whether a contribution was settled so long ago that its outcome is forgotten. Numbers only rise."""
        known = self._known(message)
        return len(known) == messages.OUTCOMES_KEPT and message.number < min(outcome[0] for outcome in known)

    def _known(self, message: messages.Contribution) -> list[messages.Outcome]:
        return (self.parcels if message.push_number else self.outcomes).get(message.fragment, [])

    def learn(self, fragment: int, processed: int, discarded: int) -> None:
        """Update one fragment's cumulative counters."""
        old = self.known[fragment]
        if processed > old[0] or discarded > old[1]:
            self.known[fragment] = (max(old[0], processed), max(old[1], discarded))


@dataclass
class RefusedAnswer:
    """A worker's rejected update on a fragment's current version. It is settled when that version is superseded."""

    tokens: int
    reason: str
    round: int  # open when it was refused; a later round on this base asks again. 0: none


@dataclass
class Round:
    """One open synchronization round, which collects the workers' updates for one fragment of the model."""

    number: int
    fragment: int
    base: int
    opened_at: float
    deadline_s: float
    called: set[int]
    declined: set[int] = field(default_factory=set)
    stage: Stage = "collecting"
    quorum_at: float | None = None  # when the quorum was first there
    grace_s: float | None = None
    closed: Closed | None = None  # how, once it is merging
    closed_at: float = 0.0
    reason: str = ""
    parts: tuple[tuple[Offer, float], ...] = ()
    is_of_pause: bool = False  # It queues behind all other fragments, so its duration stays out of the averages.

    def move(self, stage: Stage) -> None:
        assert stage in TRANSITIONS[self.stage], f"round {self.number}: {self.stage} → {stage}"
        self.stage = stage


@dataclass
class FragmentState:
    """A fragment's current version and buffered contributions."""

    index: int
    size: int  # parameters
    digest: bytes
    version: int = 0
    in_hand: dict[int, Offer] = field(default_factory=dict)  # verified, for the next merge; by incarnation
    refused: dict[int, RefusedAnswer] = field(default_factory=dict)
    recent: list[tuple[int, int]] = field(default_factory=list)  # round, base
    length: float = 0.0  # median update norm at the last merge; 0 if unknown
    stride: float = 0.0  # median norm per step
    lengths: dict[int, tuple[float, float]] = field(default_factory=dict)  # both values for each worker's newest Δ
    opened_at: float | None = None  # when its last round opened
    opened_rate: float = 0.0  # the highest learning rate of the workers that it called; 0 if unknown
    merged_at: float | None = None  # when its version appeared
    merged_steps: float = 0.0  # the mean steps of the updates in that version
    merged_with: frozenset[int] = frozenset()  # the workers that trained in the job at its last merge
    left_out: dict[int, int] = field(default_factory=dict)  # by incarnation: its merges in a row without that worker


@dataclass(frozen=True)
class Joiner:
    """A member waiting for a slot to download the model."""

    register: messages.Register
    asked_at: float


@dataclass
class Departed:
    """The final token counts of a worker that has left the run, weighted by parameters."""

    incarnation: int
    name: str
    role: str
    processed: float
    applied: float
    rejected: float
    discarded: float
    lost: float
    left: bool = False  # left gracefully
    expelled: bool = False
    gone: str = ""  # why
    seen_at: float = 0.0
    away_s: float = 0.0  # before it joined
    train_s: float = 0.0
    rest_s: float = 0.0
    life_s: float = 0.0
    bytes_sent: int = 0
    helped: bool = True  # its work was not too old when it was merged

    @property
    def vanished(self) -> bool:
        return not self.left and not self.expelled

    @property
    def useful_s(self) -> float:
        """Time spent in steps whose tokens were merged."""
        if self.processed > 0 and self.helped:
            return self.train_s * self.applied / self.processed
        return 0.0

    @property
    def allotted_s(self) -> float:
        """Time available for training, or 0 if it never trained."""
        if self.processed > 0:
            return self.away_s + self.life_s - self.rest_s
        return 0.0


OTHERS = "others before"  # Member names contain no spaces, so this cannot collide.


@dataclass
class Earlier:
    """The totals of a worker's earlier memberships, so that its counters never fall when those are forgotten."""

    processed: float = 0.0
    applied: float = 0.0
    rejected: float = 0.0
    discarded: float = 0.0
    lost: float = 0.0
    useful_s: float = 0.0
    allotted_s: float = 0.0
    bytes_sent: int = 0

    def add(self, final: Departed) -> None:
        for figure in fields(self):
            setattr(self, figure.name, getattr(self, figure.name) + getattr(final, figure.name))


@lru_cache(maxsize=16)
def _lowered(rounds: RoundsSpec, fragments: int) -> RoundsSpec:
    return rounds.model_copy(update={"fragments": fragments})


@dataclass
class EvaluationRequest:
    since: float
    incarnation: int = 0  # 0 until the checkpoint has begun
    tokens: int = 0


@dataclass
class TextSample:
    """A prompt and the text that the global model has generated for it."""

    tokens: int
    prompt: str
    text: str


@dataclass
class Scores:
    """The results of checkpoint evaluations so far."""

    best: float | None = None  # held-out loss, or a script's score
    since_best: int = 0  # evaluations
    tokens: int | None = None  # of the last evaluated checkpoint
    by: str = ""  # the member that evaluated it
    ranges: int | None = None  # data ranges that were done at the last milestone
    samples: list[TextSample] = field(default_factory=list)
    quantization: str = ""  # of the members whose losses are comparable with `best`
    logged: dict[str, float] = field(default_factory=dict)  # the newest value of each metric that a member has logged


@dataclass
class State:
    """The synchronizer's whole state of a run. `stored_state.py` says which fields a new leader gets."""

    spec: RunSpec
    nonce: str  # identifies this leader and names the timelines that it starts
    timeline: str = ""
    layout_hash: str | None = None
    fragments: list[FragmentState] = field(default_factory=list)
    members: dict[int, Member] = field(default_factory=dict)
    rounds: dict[int, Round] = field(default_factory=dict)
    averages: RoundTimes = field(default_factory=RoundTimes)
    due_at: float | None = None  # since when a round is due that cannot open yet
    next_round: int = 1
    next_incarnation: int = 1
    next_fragment: int = 0  # where the cycle over fragments stands
    asked_init: int = 0  # incarnation asked for version 0
    init_requests: dict[int, float] = field(default_factory=dict)  # when each incarnation was asked for it
    initial: bytes | None = None  # identifies the model of a head start (`job/head_start.py`)
    init_given: bool = False  # The initial model comes from a file.
    init_reading: bool = False  # one offer of version 0 is being verified
    orphaned: bool = False  # The server lost the run: there is no model, yet a member holds a version.
    adapted_at: int = 0  # merges when H was last looked at (`inner_steps.py`)
    fewer_steps: int = 0  # times in a row that a smaller H was found better
    paused: bool = False
    paused_for: str = ""  # purpose of an automatic pause; empty for an operator's pause
    stopped: bool = False
    usual_batch: float = 0.0  # tokens per step of the median worker; 0: not known
    usual_step_s: float = 0.0  # median step time
    memory: float = 0.0  # share of the server's memory that is used; 0: it has no limit
    unmerged_since: float | None = None  # since when something could have been merged, and was not
    failure: str = ""  # why the last round failed; cleared by a merge
    full: bool = False  # the server is nearly out of memory: no round opens
    unsaved: str = ""  # why the last checkpoint was not written; "": it was
    draining: bool = False  # this synchronizer is about to end: no round opens
    applied_parameter_tokens: Huge = 0  # Σ tokens applied × parameters of the fragment
    summed_parameter_tokens: Huge = 0  # those of them that were trained in lockstep, which no ledger has
    counts: dict[str, int] = field(default_factory=dict)  # rounds by how they closed, and mismatches
    heldout: list[tuple[int, float]] = field(default_factory=list)  # global tokens, nats/token
    scores: Scores = field(default_factory=Scores)
    evaluating: EvaluationRequest | None = None
    finishing: bool = False  # An epoch is done. If it was the last, the run stops after the evaluation.
    departed_books: list[list[int]] = field(default_factory=list)  # applied, rejected, lost per fragment
    departed: list[Departed] = field(default_factory=list)
    earlier: dict[str, Earlier] = field(default_factory=dict)  # by name: workers that left before these
    joiners: dict[str, Joiner] = field(default_factory=dict)  # waiting to download the model, by name in order
    dropped: list[str] = field(default_factory=list)  # banned names
    doubted: dict[str, Standing] = field(default_factory=dict)  # quarantine records of departed workers, by name
    commands: list[str] = field(default_factory=list)  # ids of executed commands
    data: DataQueue | None = None  # None before the first range request
    job: JobState | None = None
    plan: JobPlan = field(default_factory=JobPlan)
    wants_plan: bool = False  # The driver must step a `Planned` next.
    ready: set[int] = field(default_factory=set)  # the job's workers that could train now
    slicing: Slicing = field(default_factory=Slicing)
    exchange: Exchange = field(default_factory=Exchange)  # of a job in lockstep
    job_end: JobEnd = field(default_factory=JobEnd)
    changed: set[int] = field(default_factory=set)  # members whose record has to be stored
    removed: set[int] = field(default_factory=set)  # members whose record is to be deleted
    unmarked: list[tuple[int, int]] = field(default_factory=list)  # incarnation, fragment: outcomes not yet stored
    committing: list[float] = field(default_factory=list)  # closing instants of commits not yet stored

    @property
    def initialized(self) -> bool:
        return bool(self.fragments)

    @property
    def is_running(self) -> bool:
        """Whether the model may advance."""
        return self.initialized and not (self.paused or self.stopped or self.full or self.draining)

    @property
    def lockstep(self) -> Lockstep | None:
        return None if self.job is None else self.job.lockstep

    @property
    def may_open_rounds(self) -> bool:
        return self.is_running and self.lockstep is None

    @property
    def pacing(self) -> RoundsSpec:
        """`spec.rounds` with the actual P, which is lower for a model with few tensors."""
        rounds = self.spec.rounds
        count = len(self.fragments)
        if not 0 < count < rounds.fragments:
            return rounds
        return _lowered(rounds, count)

    @property
    def inner_steps(self) -> int:
        """The H in force, which a job may have lowered below that of `pacing`."""
        rounds = self.spec.rounds
        if self.job is not None and rounds.adaptive:
            lowered = self.job.inner_steps
        else:
            lowered = 0
        return min(lowered, rounds.inner_steps) or rounds.inner_steps

    @property
    def real_inner_steps(self) -> int:
        """The steps between two merges, which exceed H if the rounds wait for the workers' links."""
        if not self.fragments:
            return self.inner_steps
        return max(self.inner_steps, round(median(fragment.merged_steps for fragment in self.fragments)))

    @property
    def has_short_interval(self) -> bool:
        return self.inner_steps < self.spec.rounds.inner_steps

    @property
    def interval_steps(self) -> float:
        """H/P: the steps between two openings."""
        return self.inner_steps / self.pacing.fragments

    @property
    def verifying(self) -> set[tuple[int, int]]:
        """(incarnation, fragment) of contributions whose payloads are on their way."""
        offers = [offer.message for member in self.members.values() for offer in member.fetching.values()]
        return {(message.incarnation, message.fragment) for message in offers}

    @property
    def sizes(self) -> list[int]:
        return [fragment.size for fragment in self.fragments]

    @property
    def merges(self) -> int:
        """The number of merged rounds, of all fragments."""
        return self.counts.get("all arrived", 0) + self.counts.get("grace expired", 0)

    @property
    def tokens(self) -> int:
        """The run's merged tokens, as a mean over the fragments that is weighted by their parameters."""
        total = sum(self.sizes)
        if not total:
            return 0
        return self.applied_parameter_tokens // total

    def count(self, what: str, by: int = 1) -> None:
        self.counts[what] = self.counts.get(what, 0) + by

    @property
    def bytes_sent(self) -> int:
        here = sum(member.report.bytes_sent for member in self.members.values() if member.report is not None)
        gone: list[Departed | Earlier] = [*self.departed, *self.earlier.values()]
        return here + sum(ledger.bytes_sent for ledger in gone)

    def bury(self, final: Departed) -> None:
        """Remember a closed incarnation: the last few one by one, older ones added up by name."""
        self.departed.append(final)
        while len(self.departed) > DEPARTED_KEPT:
            oldest = self.departed.pop(0)
            if oldest.role == "worker":
                known = oldest.name in self.earlier or len(self.earlier) < EARLIER_KEPT
                self.earlier.setdefault(oldest.name if known else OTHERS, Earlier()).add(oldest)

    @property
    def allows_spares(self) -> bool:
        """Whether the plan may leave workers out. Nobody else has a worker's own data."""
        if self.job is None or not self.job.recipe.is_of_a_script or not self.spec.job.spares:
            return False
        workers = (member for member in self.members.values() if member.live and member.capacity is not None)
        return self.spec.rounds.quorum in (1, "all") and all(member.shares_data for member in workers)

    def is_spare(self, member: Member) -> bool:
        return self.job is not None and member.incarnation in self.job.spares

    def round_of(self, fragment: int) -> Round | None:
        return next((r for r in self.rounds.values() if r.fragment == fragment), None)

    def speaker(self, incarnation: int, sender: str) -> Member | None:
        """Return the member if the incarnation exists and belongs to the sender."""
        member = self.members.get(incarnation)
        if member is not None and member.name == sender:
            return member
        return None
