"""The wire protocol: envelopes, message schemas and size limits.

An envelope is a msgpack map `{s: schema version, t: type, r: run, b: body, g: signature}`. The body is nested
msgpack, so that a signature (reserved, empty) can cover its exact bytes. Sizes are checked before decoding.

All processes of a run have the same release (`queue/client/releases.py`), and write only its `SCHEMA`. Readers reject
unknown fields and types. Raise `SCHEMA` whenever a message changes.

A run's server also stores messages, which must open after an upgrade. A field at its default is left out, so give
each new field a default, and never change a default or a field's name. `decode` can then read every earlier schema.

The stored state that members read consists of messages too. Tensors are sent as blobs, referenced by a `Claim`.
"""

from __future__ import annotations

import re
from enum import StrEnum
from typing import Annotated, Any, ClassVar, Literal, Self

import msgpack
from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError, model_validator

from anabranch._version import VERSION
from anabranch.errors import MalformedMessage, OversizedMessage, SchemaMismatch
from anabranch.queue.protocol.actions import Action
from anabranch.spec import ID_PATTERN, PROMPT_LIMIT

SCHEMA = 21
FIRST_SCHEMA = 1
ENVELOPE_LIMIT = 64 * 1024  # bytes per message from a member
STATE_LIMIT = 64 * 1024 * 1024  # bytes per state record that members read


def _printable(text: str) -> str:
    """Free text ends up in logs and terminals: no line breaks, no escape sequences."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else "\ufffd" for c in text)


MAX_TOKENS = 2**53
Count = Annotated[int, Field(ge=0, le=MAX_TOKENS)]
Tokens = Annotated[int, Field(ge=1, le=2**40)]  # per contribution; sums must fit HINCRBY's 63 bits
Figure = Annotated[int, Field(ge=0, le=2**48)]  # a cumulative ledger column of one worker
Version = Annotated[int, Field(ge=-1, le=2**53)]  # -1: none
Name = Annotated[str, Field(pattern=ID_PATTERN)]
DESCRIPTION_LIMIT = 256 * 1024  # bytes of model metadata, which every client reads
LABEL_LIMIT = 200
Label = Annotated[str, Field(max_length=LABEL_LIMIT), AfterValidator(_printable)]
Text = Annotated[str, Field(max_length=1000), AfterValidator(_printable)]
REASON_LIMIT = 900  # characters of a reason: another one may quote it
VERDICT_REASON_LIMIT = 160  # shorter, because verdicts are sent in lists
Digest = Annotated[bytes, Field(min_length=32, max_length=32)]
Nonce = Annotated[bytes, Field(min_length=16, max_length=16)]
Seconds = Annotated[float, Field(ge=0, le=1e12, allow_inf_nan=False)]
Loss = Annotated[float, Field(allow_inf_nan=False)] | None
Role = Literal["worker", "evaluator"]
SAMPLE_LIMIT = 1000  # characters of generated text
Prompt = Annotated[str, Field(max_length=PROMPT_LIMIT)]
MAX_LOGGED = 16  # custom metrics per member
SCRIPT_LOSS = "loss"  # the metric that has the training loss, as the script itself has logged it
DATASET_SIZE = "dataset_size"  # the custom metric that `merge.weighting = "dataset"` reads


class _StrictMessageBase(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)


class Message(_StrictMessageBase):
    """Base class of the messages between workers, operators and the synchronizer: the bodies of envelopes."""

    type: ClassVar[str]  # the envelope's type tag; defaults to the class name in snake case

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if "type" not in vars(cls):
            cls.type = re.sub(r"(?<!^)(?=[A-Z])", "_", cls.__name__).lower()


class Claim(_StrictMessageBase):
    """A blob reference: the location and hashes of a payload's chunks."""

    owner: Name
    id: Annotated[str, Field(pattern=r"^[0-9a-f]{1,64}$")]
    bytes: Count
    chunk_bytes: Annotated[int, Field(ge=1, le=512 * 1024 * 1024)]
    codec: Annotated[str, Field(max_length=16)]
    hashes: Annotated[list[Digest], Field(max_length=1600)]  # BLAKE3 of each chunk
    digest: Digest  # BLAKE3 over the concatenated chunk hashes


class Figures(_StrictMessageBase):
    """A worker's cumulative counts of processed, discarded and pending tokens for one fragment."""

    processed: Figure
    discarded: Figure
    pending: Figure


class Load(_StrictMessageBase):
    """The inference load of a worker's machine."""

    pressure: Annotated[float, Field(ge=0, le=1)] | None  # None: not known
    requests: Count = 0  # completed since the worker started
    late: Count = 0  # of these, over the latency objective
    latency_s: Seconds = 0.0  # summed over all requests


class Lease(_StrictMessageBase):
    """A range of the dataset that is assigned to one worker. Positions count items in the range's own order."""

    number: Count  # increases with each lease
    epoch: Count
    range: Count  # index of the range in the dataset
    first: Count  # index in the dataset of the range's first item
    start: Count  # position to begin at; above 0: a dead worker's range goes on
    stop: Count  # items in the range


class RangeProgress(_StrictMessageBase):
    """A worker's progress through a leased range."""

    number: Count
    delivered: Count  # positions below were handed to the training loop
    settled: Count  # and below this one nothing is pending in any fragment


Items = Annotated[int, Field(ge=1, le=2**31)]  # per step
MAX_TUNED_RATES = 16
Rate = Annotated[float, Field(ge=0, le=1e15, allow_inf_nan=False)]


#: How a job's optimizers respond to a larger gradient: with a larger step as SGD, or with the same one as Adam.
Response = Literal["", "unknown", "linear", "normalized"]
TunedRates = Annotated[list[Rate], Field(max_length=MAX_TUNED_RATES)]  # Prodigy's `d`, for each such optimizer


class JobRecipe(_StrictMessageBase):
    """A job's length and batch on one machine. An item is an example, or a micro-batch of a custom batch sampler."""

    steps: Annotated[int, Field(ge=0, le=2**31)]  # 0 for a task, whose length is `data.epochs`, or an unchanged loop
    batch: Items
    epoch_steps: Count = 0  # 0 for a stream
    start: Count = 0  # the step at which the first worker resumed from its own checkpoint
    seed: Count = 0  # of the data order
    averaged: bool = False  # the workers scale their steps for a plain mean of the updates
    sliced: bool = False  # the stored name of `is_unchanged_loop`
    response: Response = ""  # "" if the optimizers were not tried
    plain: bool = False  # merges do not `lift`, and the workers weigh the tokens themselves
    lockstep: bool = False  # the workers sum their gradients in every step, and no round merges anything
    method_reason: Text = ""  # why the job has lockstep, or why it makes local steps
    accumulation: Items = 1  # the batches of an unchanged loop's first step

    @property
    def step_items(self) -> int:
        """The items that a deal in lockstep divides."""
        return self.batch * self.accumulation

    def has_steps_after(self, step: int) -> bool:
        """An unchanged loop has, until its script ends."""
        return self.is_unchanged_loop or step < self.steps

    @property
    def method_sentence(self) -> str:
        """Tell the user whether the job has lockstep or local steps, and why."""
        method = "sum their gradients in every step (lockstep)" if self.lockstep else "make local steps"
        return f"the workers {method}" + (f", because {self.method_reason}" if self.method_reason else "")

    @property
    def is_unchanged_loop(self) -> bool:
        """Whether every worker makes every step, and nobody knows how many there are."""
        return self.sliced

    @property
    def is_of_a_script(self) -> bool:
        return self.steps > 0 or self.is_unchanged_loop

    @model_validator(mode="after")
    def _fits_a_lease(self) -> Self:
        # An unchanged loop has a start only on the moved host of a `launch --on`.
        if max(self.steps, self.start) * self.batch > 2**44 or (
            self.start > self.steps and not self.is_unchanged_loop
        ):
            raise ValueError("expected at most 2⁴⁴ items, and a start within the job")
        return self


#: A link slows the pauses of an unchanged loop if an update of the model takes so long. A busy machine causes less.
SLOW_PAUSE_S = 1.0


class LoopTimes(_StrictMessageBase):
    """A worker's report of where its time has gone since it joined. Outside an unchanged loop, a batch is a step."""

    batches: Count  # of the script, which it has passed in that time
    elapsed_s: Seconds
    script_s: Seconds  # of that time, in the script's own evaluations and saves
    wait_s: Seconds  # for the merged weights, in the last pause for which it has trained
    pause_batches: Count  # between its last two pauses, or since the last one if that is more
    saved_s: Seconds = 0.0  # its time for the evaluation batches that others have computed
    pauses: Count = 0  # those that have ended, at distinct positions
    evaluation_s: Seconds = 0.0  # `script_s` and `saved_s` per pause, in the last few of them


class ScriptPace(_StrictMessageBase):
    """The position and timing that a worker of an unchanged loop reports. A position counts training batches."""

    position: Count
    missed: Count = 0  # batches that it has passed without training them
    overhead: Rate = 0.0  # the time that a batch takes whatever its size, in items
    accumulation: Count = 0  # the batches of one step; 0 if the worker cannot take turns
    repeat_s: Seconds = 0.0  # the time in which it passes through another worker's batch
    times: LoopTimes | None = None
    expected_batches: Count = 0  # its final position, estimated low; at least 1
    revealed_batches: Count = 0  # for display: the end of its progress bar or schedule
    counts_steps: bool = False  # Without a loader, a position counts a whole step, with all of its batches.

    @property
    def batches_per_position(self) -> int:
        return max(1, self.accumulation) if self.counts_steps else 1


#: Whether the tokens of a language model that began with random weights come again. It is "" for any other job.
Pretraining = Literal["", "fresh", "repeated"]


class Capacity(_StrictMessageBase):
    """A worker's report of the batch sizes that it can train, in items, and of its measured speed."""

    least: Items  # A smaller step would be unsafe, or hardly faster.
    most: Items
    grain: Items  # Steps are multiples of this.
    items_per_s: Rate = 0.0  # 0 before its first measurement
    alone_per_s: Rate = 0.0  # with the recipe's whole batch
    noise: Rate = 0.0  # the items whose mean gradient is half noise; 0 if unknown
    pace: ScriptPace | None = None  # in an unchanged loop
    tuned_rates: TunedRates = []
    scale_invariant: bool = False  # normalizations keep the steps of its SGD stable
    damps_stride: bool = False  # it also protects that model's other tensors
    rate_headroom: Rate = 0.0  # its highest learning rate, divided by the present one
    expected_workers: Count = 0  # those that its launcher has started
    times: LoopTimes | None = None  # under a trainer or `share`
    against_local_steps: Text = ""  # why its script needs its own steps. It completes "the script …".
    pretraining: Pretraining = ""


Leased = Annotated[list[Lease], Field(max_length=64)]
Holding = Annotated[list[RangeProgress], Field(max_length=256)]


# --- a member's inbox: `contributions:<worker>` -----------------------------------------------------------


class Register(Message):
    """A worker's or evaluator's request to join the run. `nonce` tells two processes with one name apart."""

    nonce: Nonce
    name: Name
    label: Label = ""
    role: Role = "worker"
    layout_hash: str | None = None  # None: takes the run's layout as it is
    can_init: bool = False
    device: Label = ""
    release: Label = ""
    task: Label = ""  # "" for a custom loop
    evaluates: bool = False  # answers `Evaluate`
    quantization: Label = ""  # of its frozen weights, which changes the losses that it measures
    step: Count = 0  # of the checkpoint that its model has loaded
    beside: bool = False  # It runs on the server's machine, so it can upload the initial model at once.


class Contribution(Message):
    """A pseudo-gradient for one fragment: an answer to a call, valid while its base is current, or a pushed update,
    merged into the version that is current on arrival."""

    incarnation: Count
    fragment: Count
    timeline: Label
    base: Count  # version of the fragment that Δ was taken against
    base_digest: Digest
    round: Count  # the call it answers
    tokens: Tokens  # whose effect is in Δ
    steps: Tokens
    loss: Loss = None
    figures: Figures
    claim: Claim
    parcel: Count = 0  # the stored name of `push_number`

    @property
    def push_number(self) -> int:
        """The number of a pushed update among those of its fragment, from 1. An answer has 0."""
        return self.parcel

    @property
    def key(self) -> tuple[int, int, int]:
        """The identity that verdicts use: fragment, base (0 if pushed), and pushed update number."""
        return self.fragment, 0 if self.push_number else self.base, self.push_number

    @property
    def number(self) -> int:
        """The key in the outcome history: the pushed update number, or an answer's base version."""
        return self.push_number or self.base


class Decline(Message):
    """A worker's message that it cannot send the update that a round has called for."""

    incarnation: Count
    fragment: Count
    round: Count
    reason: Text


class Init(Message):
    """The initial model, from the worker that was asked. The layout and references may be large, so they are
    blobs."""

    incarnation: Count
    layout: Claim
    fragments: Claim  # msgpack list of one claim per fragment
    description: Claim | None = None  # msgpack map of model metadata


ANY_DATASET = "0" * 16  # the fingerprint of a script's dataset, whose content the workers compare under a key


class RangeRequest(Message):
    """A worker's request for more ranges of the dataset. The first `recipe` that arrives becomes the run's job."""

    incarnation: Count
    items: Annotated[int, Field(ge=1, le=2**53)]
    fingerprint: Annotated[str, Field(pattern=r"^[0-9a-f]{16,64}$")]
    wanted: Annotated[int, Field(ge=1, le=64)]
    after: Count  # newest lease received; later grants were missed
    recipe: JobRecipe | None = None
    capacity: Capacity | None = None
    own_data: bool = False  # It trains on as many items of its own dataset as the ranges have.
    initial: Digest | None = None  # identifies the model with which it trains before the run has one


class JobReport(Message):
    """A script's evaluation at a `step` of the job, its early stop, or its request for the best model."""

    incarnation: Count
    what: Literal["evaluating", "evaluated", "stop", "best"]
    step: Count = 0
    loss: Loss = None
    score: Loss = None  # the script's metric for the best model, with a sign that makes lower better
    reason: Text = ""


FACT_LIMIT = 32 * 1024  # bytes of one value
FactKey = Annotated[str, Field(min_length=1, max_length=LABEL_LIMIT)]
FactValue = Annotated[bytes, Field(max_length=FACT_LIMIT)]


class Proposal(Message):
    """A worker's value for a key that the job shares. The run keeps the first one, and answers with `Facts`."""

    incarnation: Count
    key: FactKey
    value: FactValue
    comparable_only: bool = False  # an evaluation's result, which a worker with the job's held-out data should give
    transient: bool = False  # It matters only during an evaluation, so the run does not store it.


class FactsRequest(Message):
    """A worker's request for one page of the job's shared key-value facts."""

    incarnation: Count
    page: Count


class StateRequest(Message):
    """Requests a peer's inner optimizer state for a warm start, excluding peers that already failed."""

    incarnation: Count
    not_from: Annotated[list[Count], Field(max_length=16)] = []  # incarnations


class StateOffer(Message):
    """A peer's inner optimizer state for a joiner, or none and why."""

    incarnation: Count
    to: Count
    claim: Claim | None = None
    reason: Text = ""


class Evaluated(Message):
    """The answer to `Evaluate`: a held-out loss, or the `reason` why there is none."""

    incarnation: Count
    tokens: Count  # as in the request
    loss: Loss = None
    reason: Text = ""
    prompt: Prompt = ""  # "" without a sample
    sample: Annotated[str, Field(max_length=SAMPLE_LIMIT)] = ""


class Farewell(Message):
    """A member's last message, with which it leaves the run."""

    incarnation: Count
    figures: Annotated[list[Figures], Field(max_length=1024)] = []
    reason: Text = ""
    leases: Holding = []  # `settled`: once everything that was sent has its outcome


# --- `progress:<worker>` ----------------------------------------------------------------------------------


class Progress(Message):
    """A worker's heartbeat with its metrics, sent 1 to 10 times per second. Lists have one item per fragment."""

    incarnation: Count
    steps: Count
    step_s: Seconds  # exponential average of wall time from step to step; 0 before the second step
    loss: Loss = None
    adopted: Annotated[list[Version], Field(max_length=1024)]  # version per fragment, -1: none
    held: Annotated[list[Figure], Field(max_length=1024)]  # tokens since the fragment was adopted
    processed: Figure
    discarded: Annotated[list[Figure], Field(max_length=1024)]
    pending: Annotated[list[Figure], Field(max_length=1024)]
    read: Count  # number of the last broadcast entry accounted for
    train_s: Seconds = 0.0  # spent in training steps
    rest_s: Seconds = 0.0  # duty-cycle rest
    life_s: Seconds = 0.0  # since training began
    bytes_sent: Count = 0
    memory_bytes: Count = 0  # of the process, resident; 0: not known
    heldout_loss: Loss = None  # evaluator only
    measured_tokens: Count = 0  # global tokens applied when it was measured
    timeline: Label = ""  # timeline of the versions in `adopted`
    leased: Count = 0  # Up to this number, a lease that is not listed is done.
    leases: Holding = []  # unlisted leases up to `leased` are fully settled
    idle: bool = False  # makes no steps because there is no data left for it
    load: Load | None = None  # None: its machine serves nothing
    logged: Annotated[dict[Label, Loss], Field(max_length=MAX_LOGGED)] = {}  # custom metrics
    transfer_s: Seconds = 0.0  # transfer time of a fragment in the slower direction; 0 if unknown
    diverged: bool = False  # its loss, left out here, is not a number
    evaluating: bool = False  # makes no steps because it evaluates a checkpoint
    learning_rate: Loss = None  # the largest of its optimizer's groups
    capacity: Capacity | None = None  # None: it does not share a job
    uploading: bool = False  # a contribution
    downloading: bool = False  # a version
    loading: bool = False  # Its script waits for the first batch of a loader with processes.


# --- `broadcast` ------------------------------------------------------------------------------------------


class Welcome(Message):
    name: Name
    nonce: Nonce
    incarnation: Count


class Refused(Message):
    """The synchronizer's rejection of a request to join the run, or its order to leave.

    It also tells a worker of another release which one to install, so its envelope has the `FIRST_SCHEMA`.
    """

    name: Name
    nonce: Nonce
    reason: Text
    retry: bool  # may succeed later (the name is still in use)
    is_full: bool = False  # The refusal lasts until another member leaves.


class Closed(Message):
    """Announces that these memberships have ended. A surviving process registers again and reloads the model."""

    incarnations: list[int]
    reason: Text


class SendInit(Message):
    """Asks one worker to upload its weights as the run's initial model (version 0)."""

    incarnation: Count
    together: list[Name] = []  # the workers that divide the upload, with this one last


class SendState(Message):
    """Asks one worker for its inner optimizer state, for the joiner `to`."""

    incarnation: Count
    to: Count


class PeerState(Message):
    """For the joiner `to`: where the inner optimizer state of `incarnation` is, or why there is none."""

    to: Count
    incarnation: Count  # the peer; 0 if none is available
    claim: Claim | None = None
    reason: Text = ""


class Born(Message):
    """Announces to the workers that the initial model is available in `state`."""

    timeline: Label


class Call(Message):
    """The synchronizer's request for the workers' updates of one fragment on version `base`. It opens a round."""

    round: Count
    fragment: Count
    timeline: Label
    base: Count
    called: list[int]  # incarnations
    deferred: list[int] = []  # adopt nothing before they are recalled, or a later call does not list them
    distant: list[int] = []  # incarnations in push mode, until a later call omits them


class Rejection(StrEnum):
    """Why a contribution was not merged. On the wire, this code precedes a colon and the free text of a `reason`."""

    LATE = "late"
    STALE = "stale"
    UNKNOWN_BASE = "unknown base"
    REFUSED = "refused"  # any reason without a code

    @classmethod
    def of(cls, reason: str) -> Rejection:
        return next((code for code in cls if code == reason.partition(":")[0]), cls.REFUSED)

    @property
    def is_routine(self) -> bool:
        """Whether this is normal for a straggler, and so not worth a warning."""
        return self in (Rejection.LATE, Rejection.STALE)


class Verdict(_StrictMessageBase):
    """The outcome of one contribution, with the `tokens` that the synchronizer credited."""

    incarnation: Count
    fragment: Count
    base: Count  # of an answer; 0 for a pushed update
    applied: bool
    tokens: Count
    reason: Text = ""
    parcel: int = 0  # the stored name of `push_number`

    @property
    def push_number(self) -> int:
        """The `push_number` of the contribution."""
        return self.parcel


class Merged(Message):
    """Announces that a round has closed and that its fragment has a new version, both in one entry."""

    round: Count
    fragment: Count
    timeline: Label
    version: Count
    claim: Claim
    closed: Literal["all arrived", "grace expired"]
    verdicts: list[Verdict]
    tokens: Count  # global tokens applied so far, parameter-weighted: drives learning-rate schedules
    reason: Text
    difference: Claim | None = None  # difference from the previous version; None: fetch it in full


class Verdicts(Message):
    """Announces the outcomes of late or rejected contributions, outside a merge."""

    verdicts: list[Verdict]


class Abandoned(Message):
    """Tells the workers that a round has ended without a merge."""

    round: Count
    fragment: Count
    base: Count
    reason: Text


class Resend(Message):
    """Asks a worker to send a contribution again, because its payload is gone."""

    incarnation: Count
    fragment: Count
    base: Count  # as in a verdict
    parcel: Count = 0  # the stored name of `push_number`

    @property
    def push_number(self) -> int:
        """The `push_number` of the contribution."""
        return self.parcel


class Recall(Message):
    """Tells deferred workers to adopt the newest versions and answer calls."""

    incarnations: list[int]


class Leave(Message):
    """An operator asks this member to leave gracefully."""

    incarnation: Count
    reason: Text


class Evaluate(Message):
    """Asks one member to evaluate the global model, once it holds at least a new checkpoint's `versions`."""

    incarnation: Count
    tokens: Count  # of the checkpoint
    versions: list[Count]
    prompt: Prompt = ""


class Leases(Message):
    """The synchronizer's grant of dataset ranges to one worker, or why there are none."""

    incarnation: Count
    timeline: Label
    leases: Leased = []
    exhausted: bool = False  # all data is assigned; returned ranges are granted without a new request
    refused: Text = ""  # why the worker gets no data
    run_fingerprint: Label = ""  # its first digits, if the worker was refused for having another dataset


BEGUN_STEPS = 5  # Workers that start together join within these steps, and need no warm-up of their own.
JOB_RESOLUTION = 4096  # announcements per job that only report progress, at most
JobStage = Literal["training", "stopping", "closing", "trained"]  # see `orchestrator/core/job/lifecycle.py`


class Positions(_StrictMessageBase):
    """The batch that each worker of an unchanged loop has reached, as the synchronizer announces it."""

    workers: list[int]  # the position of each of the job's `incarnations`
    decider: Count  # the stored name of `lead`
    merged: int  # Every worker that trains has passed this position, or is there and has no unmerged work.
    versions: list[Count]  # of the fragments
    turns: list[Count] = []  # each one's batches of a cycle, if they take whole ones in turn
    turns_from: Count = 0  # the position at which these replace the earlier ones
    passes: Rate = 0.0  # the batches that they then train for each of the script's
    own_weights: bool = False  # the only worker that trains pauses without a merge
    extra_lead: Count = 0  # further batches by which a training worker may lead the others

    @property
    def lead(self) -> int:
        """The incarnation of the lead worker, whose decisions and files count, or 0 if there is none."""
        return self.decider


class JobStatus(Message):
    """The job's progress, and each worker's part of its batch. The three lists have one item per worker."""

    recipe: JobRecipe
    done: float  # items that the whole run has trained, after any discount
    stage: JobStage = "training"
    incarnations: list[int] = []
    batches: list[int] = []  # items per step
    gains: list[float] = []  # by how much `done` grows while the worker trains one item; 0 for a spare
    best: Claim | None = None  # after a request: a msgpack list with the best model's claim for each fragment
    no_best: Text = ""  # or why there is none
    initial: Digest | None = None  # a worker with this model may join the head start
    positions: Positions | None = None  # in an unchanged loop
    tuned_rates: TunedRates = []  # those that the workers agree on
    setbacks: Count = 0  # whenever this grows, the workers drop their unmerged work


class Facts(Message):
    """The synchronizer's reply with the job's shared key-value facts: the one proposed, or a requested `page`."""

    facts: dict[FactKey, FactValue]
    page: Count | None = None
    pages: Count = 0


class Setting(Message):
    """Announces the new value of one of the run's mutable settings."""

    type = "set"
    key: Label
    value: bool | int | float | str | list[float] | None


class Pause(Message):
    """Tells all workers to pause their training."""


class Resume(Message):
    """Tells all workers to resume their training after a pause."""


class Stop(Message):
    reason: Text


# --- a job in lockstep (`orchestrator/core/lockstep/`) ------------------------------------------------------

Finite = Annotated[float, Field(allow_inf_nan=False)]
GradientCodec = Literal["fp32", "bf16", "int8", "int4"]
MAX_GRADIENT_FRAGMENTS = 64
GRADIENT_FRAGMENT_ELEMENTS = 1 << 21  # Smaller fragments would cost more messages than their overlap saves.
MAX_SAMPLED_WEIGHTS = 512
MAX_STEP_METRICS = 32
#: What a script logs in a step, by name. The values need not be finite.
StepMetrics = Annotated[dict[Label, float], Field(max_length=MAX_STEP_METRICS)]
#: One byte for each parameter: 0 if it has no gradient, 1 for a dense one, and 2 for a sparse one.
GradientKinds = Annotated[bytes, Field(max_length=32 * 1024)]


def gradient_fragments(elements: int) -> int:
    """Return the number of fragments in which a gradient travels. A model's running statistics may add one."""
    return max(1, min(MAX_GRADIENT_FRAGMENTS - 1, -(-elements // GRADIENT_FRAGMENT_ELEMENTS)))


class Ready(Message):
    """A worker's message that its script waits before a step. It repeats this until a `Deal` gives it work."""

    incarnation: Count
    deal: Count  # the number of the last one that it has seen
    step: Count  # the steps that its script has passed
    lineage: Count | None = None  # of its weights and its optimizers, as in `Deal`; None if they are not the job's
    grain: Items = 1  # It can train only multiples of so many items.
    can_repeat: bool = True  # It can train another part of a step that it has begun.
    elements: Count = 0  # of its gradient
    upload_rate: Rate = 0.0  # in bytes per second; 0 if the gradient is too small for that to matter
    wants_snapshot: bool = False  # Its script is about to evaluate or to save.
    is_leaving: bool = False  # It waits only to learn whether the job needs a last snapshot from it.
    obstacle: Text = ""  # why it needs local steps from now on
    retracts: bool = False  # It needs another deal, and any fragments that it has sent for this one are void.


class GradientFragment(Message):
    """One of the `count` fragments of a worker's gradient. It is weighted already, so the host only adds it."""

    incarnation: Count
    deal: Count
    index: Count
    count: Annotated[int, Field(ge=1, le=MAX_GRADIENT_FRAGMENTS)]
    elements: Items
    claim: Claim


class ModelSample(_StrictMessageBase):
    """A few numbers from a replica's model, by which the synchronizer compares it with the others."""

    weights: Annotated[list[Finite], Field(max_length=MAX_SAMPLED_WEIGHTS)]
    spacing: Rate = 0.0  # relative, of the coarsest number format among them
    statistics: Finite = 0.0  # a checksum of the running statistics of normalization layers
    buffers: Finite = 0.0  # and one of all other buffers


class StepReport(Message):
    """A replica's answer to a `Deal` with parts. A gradient belongs to it if it has `items`, and there are others.

    Some fragments of that gradient may come before this message, which confirms them.
    """

    incarnation: Count
    deal: Count
    tokens: Figure = 0
    loss: float = 0.0  # its term of the step's loss, which need not be finite
    metrics: StepMetrics = {}  # likewise
    items: Count = 0  # of the part that it has trained, which may be that of an earlier deal of this step
    kinds: GradientKinds = b""
    exchange_s: Seconds = 0.0  # its usual time from its gradient to the sum; 0 if unknown with these replicas
    upload_rate: Rate = 0.0  # in bytes per second; 0 if unknown
    #: How long before the end of its backward pass each of those early fragments was ready.
    leads_s: Annotated[list[Seconds], Field(max_length=MAX_GRADIENT_FRAGMENTS)] = []
    sample: ModelSample | None = None  # in some steps, of its model before them


class Published(Message):
    """The snapshot that a `Deal` has asked its publisher for."""

    incarnation: Count
    deal: Count
    weights: Claim  # msgpack list of one claim per fragment
    optimizers: Claim | None = None
    problem: Text = ""  # why the optimizers' state cannot be sent
    is_of_pause: bool = False


class StepSnapshot(_StrictMessageBase):
    """The step whose weights the run's model has, and the state of the optimizers after that step."""

    number: Count = 0  # of the deal that has asked for it; 0 for the initial model
    step: Count = 0
    lineage: Count = 0
    optimizers: Claim | None = None
    is_of_pause: bool = False  # It was taken before the script's evaluation or save at this step.


class StepSum(_StrictMessageBase):
    """The gradient and the loss of a whole step."""

    base: Count  # the lineage to which it applies
    claims: list[Claim] = []  # by fragment. A single replica sends none, and keeps its own gradient.
    kinds: GradientKinds = b""
    loss: float = 0.0
    metrics: StepMetrics = {}
    items: Count = 0  # They differ from the batch only if a replica was lost, and the others could not repeat.


class Deal(Message):
    """The synchronizer's order for the step after `step`. The last one says all that a worker needs to know.

    The replicas train their `parts`, or wait while the `publisher` sends a snapshot. Without either, the job rests.
    """

    number: Count = 0  # A step that is dealt again gets a new one, and answers to the former one no longer count.
    step: Count = 0  # the steps that are committed
    lineage: Count = 0  # names the state after those steps: the number of the deal that was committed last
    previous: StepSum | None = None  # the sum of that deal
    snapshot: StepSnapshot = StepSnapshot()
    replicas: list[int] = []  # the incarnations that make every step; the first is the lead worker
    loaders: list[int] = []  # the replicas that must load the snapshot first
    parts: list[int] = []  # each replica's items, in the order of the batch
    codec: GradientCodec = "fp32"
    publisher: Count = 0
    needs_optimizers: bool = True  # in that snapshot. The last one has only the weights.
    alone_because: Text = ""  # why the job has only one replica from now on


class Summed(Message):
    """Announces one fragment of a sum, so that workers can download it early. Only the next `Deal` commits it."""

    deal: Count
    claim: Claim


# --- `state`, as members read it --------------------------------------------------------------------------


class Head(Message):
    """The stored summary of a run's current status, which a member reads when it joins or has missed messages."""

    timeline: Label
    tokens: Count  # global tokens applied, parameter-weighted
    paused: bool
    stopped: bool
    asked_init: Count  # incarnation that was asked for version 0; 0: none
    calls: list[Call]  # of the rounds that are open
    job: JobStatus | None = None
    deal: Deal | None = None


class FragmentHead(Message):
    """The stored record of one fragment's current version, with the blob reference of its weights."""

    type = "fragment"
    version: Count
    claim: Claim


OUTCOMES_KEPT = 8  # per fragment, for answers and pushed updates each; used to recognize resends
Outcome = tuple[int, bool, int]  # base version or pushed update number, whether merged, tokens


class Own(Message):
    """The stored record of one worker's recent outcomes and leases. `leave` has the reason if it is being drained."""

    nonce: Nonce
    outcomes: list[Verdict]
    leases: list[Lease]
    leave: Text = ""


# --- `control` --------------------------------------------------------------------------------------------


class Command(Message):
    """An operator command, made idempotent by `id`. `key` is a setting or a member's name."""

    id: Annotated[str, Field(pattern=r"^[0-9a-f]{8,64}$")]
    action: Action
    key: Label = ""
    value: bool | int | float | str | list[float] | None = None
    by: Label = ""


TYPES = {kind.type: kind for kind in Message.__subclasses__()}


def encode(message: Message, run: str, limit: int = ENVELOPE_LIMIT) -> bytes:
    """Encode an envelope. Raises `OversizedMessage` above the limit."""
    schema = FIRST_SCHEMA if isinstance(message, Refused) else SCHEMA
    body = msgpack.packb(message.model_dump(exclude_defaults=True))
    data: bytes = msgpack.packb({"s": schema, "t": message.type, "r": run, "b": body, "g": b""})
    if len(data) > limit:
        raise OversizedMessage(f"{message.type}: {len(data)} bytes, the limit is {limit}")
    return data


def decode(data: bytes, run: str, limit: int = ENVELOPE_LIMIT) -> Message:
    """Check size, envelope, schema version, run, then the body; raise a `MessageError` at the first fault."""
    if len(data) > limit:
        raise OversizedMessage(f"envelope of {len(data)} bytes, the limit is {limit}")
    envelope = _unpack(data, "envelope", limit)
    if set(envelope) != {"s", "t", "r", "b", "g"}:
        raise MalformedMessage(f"envelope has keys {_names(envelope)}, expected b, g, r, s, t")
    schema = envelope["s"]
    kind = envelope["t"]
    body = envelope["b"]
    if type(schema) is not int or not FIRST_SCHEMA <= schema <= SCHEMA:
        raise SchemaMismatch(
            f"a message has schema {_short(schema)}, but anabranch {VERSION} has schema {SCHEMA}: install the same "
            "release everywhere"
        )
    if envelope["r"] != run:
        raise MalformedMessage(f"envelope of run {_short(envelope['r'])}, expected {run!r}")
    if not isinstance(kind, str) or kind not in TYPES or not isinstance(body, bytes):
        raise MalformedMessage(f"unknown message type {_short(kind)}")
    content = _unpack(body, kind, limit)
    try:
        return TYPES[kind].model_validate(content)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        where = ".".join(str(part) for part in first["loc"])
        raise MalformedMessage(f"{kind}.{where} = {_short(first['input'])}: {first['msg']}") from None


def pack(value: object) -> bytes:
    """msgpack for records that only the synchronizer writes and reads."""
    data: bytes = msgpack.packb(value)
    return data


def unpack(data: bytes) -> Any:
    """The inverse of `pack` for trusted records; `MalformedMessage` if damaged."""
    try:
        return msgpack.unpackb(data, strict_map_key=False)
    except (ValueError, TypeError, msgpack.UnpackException, RecursionError) as error:
        raise MalformedMessage(f"record of {len(data)} bytes is not msgpack: {error}") from None


def read_claims(data: bytes, what: str) -> list[Claim]:
    """Decode a member's list of blob references. Raises `MalformedMessage`."""
    try:
        return [Claim.model_validate(item) for item in unpack(data)]
    except (TypeError, ValidationError) as error:
        raise MalformedMessage(f"the list of {what} has invalid blob references: {error}") from None


def _unpack(data: bytes, what: str, limit: int) -> dict[str, Any]:
    try:
        value = msgpack.unpackb(data, max_str_len=8192, max_bin_len=limit, max_ext_len=0)
    except (ValueError, TypeError, msgpack.UnpackException, RecursionError) as error:
        detail = str(error) or type(error).__name__  # StackError, "too nested", has no text
        raise MalformedMessage(f"{what} of {len(data)} bytes is not valid msgpack: {detail[:200]}") from None
    if not isinstance(value, dict):
        raise MalformedMessage(f"{what} is a {type(value).__name__}, expected a map")
    return value


def _names(mapping: dict[Any, Any]) -> str:
    return ", ".join(sorted(_short(key) for key in list(mapping)[:8]))


def _short(value: object) -> str:
    try:
        text = repr(value)
    except RecursionError:  # nested deeper than Python can show, though msgpack could read it
        text = f"deeply nested {type(value).__name__}"
    if len(text) <= 60:
        return text
    return text[:57] + "..."
