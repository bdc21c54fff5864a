"""The run's typed settings: the schema of `run.toml`, its defaults, and the settings that can change at run time.

Invalid input raises a `SpecError` that names the key, the value and the allowed values. `settings.py` loads them.
"""

from __future__ import annotations

import hashlib
import json
import math
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from difflib import get_close_matches
from fnmatch import fnmatchcase
from typing import Annotated, Any, Literal, Self, get_args
from unicodedata import normalize

import tomli_w
from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    ValidationError,
    ValidationInfo,
    field_validator,
    model_validator,
)
from pydantic_core import PydanticSerializationError, to_jsonable_python

from anabranch._util import values
from anabranch.errors import SpecError
from anabranch.merge.names import COARSE, Codec, Rule

ID_PATTERN = r"^[A-Za-z0-9._-]{1,64}$"
ID_ALLOWED = "1 to 64 of A-Z a-z 0-9 . _ -"

#: Settings that `anabranch set` can change. All others are part of the hash that joining workers compare.
MUTABLE = frozenset(
    {
        "rounds.quorum",
        "rounds.inner_steps",
        "rounds.adaptive",
        "rounds.later_inner_steps",
        "rounds.later_from_tokens",
        "rounds.grace_factor",
        "rounds.grace_cap_s",
        "merge.weighting",
        "limits.speed_factor",
        "limits.quarantine",
        "data.epochs",
        "job.divide_evaluation",
        "job.exact_epochs",
        "job.global_batch",
        "job.method",
        "job.micro_batch",
        "job.min_inner_steps",
        "job.spares",
        "job.stop_on_divergence",
        "job.scale_clipping",
        "evaluation.by",
        "evaluation.patience",
        "evaluation.prompt",
        "serving.policy",
        "serving.every_s",
        "serving.max_bytes_per_s",
        "serving.patience",
        "serving.gate",
        "serving.smoothing_s",
        "serving.min_steps",
        "serving.max_steps",
        "serving.schedule",
        "serving.schedule_period_s",
    }
)

#: Task options that `anabranch set` can change too.
SCHEDULE = frozenset(
    f"task.options.{name}" for name in ("learning_rate", "final_learning_rate", "warmup_tokens", "total_tokens")
)
#: Settings that a restart of `up` applies when they differ from its previous start.
JOB = SCHEDULE | {"data.epochs", "evaluation.patience", "evaluation.prompt"}

#: Settings of the section `job` that no longer exist. Stored definitions and `run.toml` files may still have them.
REMOVED_FROM_JOB = ("measured_rates", "rate_boost")

#: How a run behaved before each of these settings existed, where that differs from the present default.
_BEFORE_THE_SETTING: dict[str, dict[str, Any]] = {
    "merge": {"weighting": "tokens"},
    "job": {"method": "local", "scale_clipping": False, "min_inner_steps": 8, "spares": False},
}

#: Settings whose defaults adapt to the model's size. An explicit value is applied exactly (`RunSpec.pinned`).
ELASTIC = ("checkpoint.every_s", "limits.superseded_ttl_s")

AUTO = "auto"
PROMPT_LIMIT = 1000  # characters

Positive = Annotated[float, Field(gt=0)]
LONGEST_S = 9e15  # the longest TTL that the server accepts


def matching(pattern: str, allowed: str) -> AfterValidator:
    """Validate a string against `pattern`. Errors show `allowed` instead of the pattern."""

    def check(text: str) -> str:
        if not re.fullmatch(pattern, text):
            raise ValueError(f"expected {allowed}")
        return text

    return AfterValidator(check)


class Section(BaseModel):
    """Base class of the settings' TOML tables, which rejects unknown keys and accepts numbers with units."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)

    @field_validator("*", mode="before")
    @classmethod
    def _with_unit(cls, value: object, info: ValidationInfo) -> object:
        return values.with_unit(info.field_name or "", value)


class RoundsSpec(Section):
    """The settings for when a synchronization round opens and how long it waits."""

    fragments: Annotated[int, Field(ge=1, le=1024)] = 8  # P; a heartbeat lists them within one envelope
    inner_steps: Annotated[int, Field(ge=1, le=1_000_000)] = 8  # H: every fragment once per H inner steps
    adaptive: bool = True  # H adapts to network speed, unless `inner_steps` is set to a number
    later_inner_steps: Annotated[int, Field(ge=1, le=1_000_000)] | None = None  # H after `later_from_tokens`
    later_from_tokens: Annotated[int, Field(ge=0, le=2**53)] = 0
    in_flight: Annotated[int, Field(ge=1, le=64)] = 2  # τ: rounds open at the same time
    quorum: Annotated[int, Field(ge=1, le=10_000)] | Literal["all"] = 1  # K; "all": everyone called
    grace_factor: Annotated[float, Field(ge=0, le=1)] = 0.8  # γ: share of the slack spent waiting
    grace_cap_s: Annotated[float, Field(ge=0)] | None = None  # None: one interval, (H/P)·ξ_step
    deadline_intervals: Positive = 4.0
    deadline_min_s: Positive = 10.0

    @model_validator(mode="before")
    @classmethod
    def _resolve_auto(cls, data: Any) -> Any:
        """Resolve the default `inner_steps = "auto"` to an adaptive H that starts at 8."""
        if not isinstance(data, dict):
            return data
        if "inner_steps" not in data and data.get("later_inner_steps") is None:
            return data
        explicit = {key: value for key, value in data.items() if (key, value) != ("inner_steps", AUTO)}
        return {"adaptive": data.get("inner_steps") == AUTO, **explicit}

    @model_validator(mode="after")
    def _one_schedule(self) -> Self:
        if self.adaptive and self.later_inner_steps is not None:
            raise ValueError("later_inner_steps conflicts with adaptive = true: leave one of them out")
        return self

    @model_validator(mode="after")
    def _every_fragment_fits(self) -> Self:
        for key, steps in (("inner_steps", self.inner_steps), ("later_inner_steps", self.later_inner_steps)):
            if steps is not None and self.in_flight * steps < self.fragments:
                msg = (
                    f"in_flight × {key} = {self.in_flight} × {steps} is below fragments = "
                    f"{self.fragments}: some fragment could never be synchronized within {key}; "
                    f"raise {key} or in_flight, or lower fragments"
                )
                raise ValueError(msg)
        return self

    @property
    def interval_steps(self) -> float:
        """H/P: inner steps between two openings."""
        return self.inner_steps / self.fragments


COUNTER = "num_batches_tracked"
_RUNNING = ("running_mean", "running_var", COUNTER)  # buffer names of torch's normalization layers


def is_running(name: str) -> bool:
    """Whether a buffer of this name is a running statistic of a normalisation layer, or counts its batches."""
    return name.endswith(_RUNNING)


class MergeSpec(Section):
    """The settings for merging the workers' updates, and for the outer optimizer."""

    matrix: Literal["auto", Rule] = "auto"  # "auto" is resolved by `model.merger_for`
    embedding: Rule = "radial"
    embedding_tensors: tuple[str, ...] = ("*embed*", "*emb.weight", "*wte*", "*wpe*")  # shell-style patterns
    buffers: tuple[str, ...] | None = None  # name patterns of synchronized buffers; None: see `carries`
    weighting: Literal["auto", "tokens", "equal", "dataset"] = "auto"  # "auto": see `core/rounds/weighting.py`
    outer_lr: Annotated[float, Field(gt=0, le=10)] = 1.0
    outer_momentum: Annotated[float, Field(ge=0, lt=1)] = 0.0

    @property
    def by_tokens(self) -> bool:
        return self.weighting in (AUTO, "tokens")

    def is_embedding(self, tensor: str) -> bool:
        """Classify by name only, so that workers and the torch-free synchronizer agree."""
        return any(fnmatchcase(tensor, pattern) for pattern in self.embedding_tensors)

    def carries(self, buffer: str, *, whole: bool = False) -> bool:
        """Whether a buffer is synchronized. By default all are if the `whole` model is trained. Otherwise only
        running statistics are: the rest belong to the frozen base model, which a worker may have quantized."""
        if self.buffers is None:
            return whole or is_running(buffer)
        return any(fnmatchcase(buffer, pattern) for pattern in self.buffers)


class WorkersSpec(Section):
    """Settings that apply to all workers and evaluators."""

    adoption: Literal["overwrite", "blend", "rebase"] = "rebase"
    blend_alpha: Annotated[float, Field(ge=0, lt=1)] = 0.5  # share of the live parameters that `blend` keeps
    rebase_above: Annotated[float, Field(ge=0, lt=1)] = 0.1  # smallest unmerged fraction that `rebase` keeps
    codec: Codec = "int4"  # wire format of contributions
    broadcast: Literal["int4", "bf16", "fp32"] = "int4"  # wire format of versions; Θ itself stays float32
    heartbeat_s: Annotated[float, Field(ge=0.05, le=3600)] = 1.0  # a member times out after 3 missed heartbeats
    stuck_after_steps: Annotated[float, Field(ge=2)] = 10.0  # no step for this many usual step times: stuck
    min_step_s: Annotated[float, Field(gt=0)] = 0.0005  # claimed steps are capped at one per this time

    @property
    def whole(self) -> Codec:
        """The codec of a full version, for workers that cannot apply a difference."""
        if self.broadcast == "int4":
            return "bf16"
        return self.broadcast

    @model_validator(mode="before")
    @classmethod
    def _codec_by_adoption(cls, data: Any) -> Any:
        """Default to bf16 without `rebase`, which provides the error feedback that coarse codecs need."""
        if isinstance(data, Mapping) and data.get("adoption", "rebase") != "rebase":
            return {"codec": "bf16", **data}
        return data

    @model_validator(mode="after")
    def _has_error_feedback(self) -> Self:
        if self.codec in COARSE and self.adoption != "rebase":
            msg = (
                f"codec = {self.codec!r} needs error feedback, which adoption = {self.adoption!r} lacks: "
                'set adoption to "rebase", or codec to "bf16"'
            )
            raise ValueError(msg)
        return self


class LimitsSpec(Section):
    """Resource limits and defenses against faulty workers."""

    max_members: Annotated[int, Field(ge=1, le=8192)] = 1024  # a call names them within one envelope
    max_delta_norm: Positive | None = None
    speed_factor: Annotated[float, Field(ge=1)] | None = 100.0  # cap on tokens, relative to the median worker
    quarantine: Literal["shared-data", "all", "off"] = "shared-data"  # workers that disagreement can quarantine
    blob_ttl_s: Annotated[float, Field(ge=5, le=LONGEST_S)] = 600.0
    superseded_ttl_s: Annotated[float, Field(ge=1, le=LONGEST_S)] = 60.0
    broadcast_length: Annotated[int, Field(ge=100)] = 4096
    tape_length: Annotated[int, Field(ge=100)] = 20_000


class LeaderSpec(Section):
    lease_s: Annotated[float, Field(ge=0.2, le=3600)] = 5.0


class CheckpointSpec(Section):
    every_s: Positive | None = 300.0
    keep: Annotated[int, Field(ge=1)] = 3


class DataSpec(Section):
    """The settings for cutting a shared dataset into ranges and handing them out (`core/ranges.py`)."""

    range_items: Annotated[int, Field(ge=1, le=2**31)] | None = None  # None: by the dataset's size
    epochs: Annotated[int, Field(ge=1)] | None = None  # None: unlimited


class JobSpec(Section):
    """The settings for how the workers divide a job's batch (`orchestrator/planning/`)."""

    method: Literal["auto", "lockstep", "local"] = "auto"  # "auto": lockstep, unless `planning/lockstep.py` objects
    exact_epochs: bool = False  # count every example in full, even if the fleet's batch exceeds the recipe's
    global_batch: bool = False  # divide the batch of a task, as that of a shared script always is
    micro_batch: Literal["auto", "divide", "keep"] = "auto"  # "auto": divide it where that keeps the loss
    scale_clipping: bool = True  # a higher limit on the gradient norm of a batch's part (`optimizer/clipping.py`)
    min_inner_steps: Annotated[int, Field(ge=1, le=8)] = 1  # the lowest automatic H (`rounds/short_interval.py`)
    spares: bool = True  # use fewer workers where more are no faster, or harm the model (`orchestrator/planning/`)
    divide_evaluation: bool = True  # `engines/job_worker/evaluation/`
    stop_on_divergence: bool = True  # `core/job/strides.py`


class EvaluationSpec(Section):
    """The settings for evaluating checkpoints (`core/evaluations.py`)."""

    by: Literal["any", "evaluators"] = "any"  # "any": a worker evaluates while there is no evaluator
    patience: Annotated[int, Field(ge=1)] | None = None  # stop after this many evaluations without a new best
    prompt: Annotated[str, Field(max_length=PROMPT_LIMIT)] | None = None  # for sample generations


class ServingSpec(Section):
    """The settings for when workers that also serve inference synchronize (`core/members/deferral.py`)."""

    policy: Literal["workload-aware", "always", "fixed", "gate", "random", "schedule"] = "workload-aware"
    every_s: Positive = 60.0  # budget: a worker synchronizes once in this time, on average
    max_bytes_per_s: Positive | None = None  # budget: average bandwidth for synchronization
    patience: Annotated[float, Field(ge=0, le=100)] = 3.0  # budgets saved up while pressure is at its highest
    gate: Annotated[float, Field(ge=0, le=1)] = 0.5  # pressure above which `gate` waits, for a second budget at most
    smoothing_s: Positive = 1.0  # half-life of the moving average that forecasts pressure
    min_steps: Annotated[int, Field(ge=1, le=2**53)] = 1  # between two synchronizations
    max_steps: Annotated[int, Field(ge=1, le=2**53)] = 10_000  # forces a sync, regardless of pressure and budget
    schedule: tuple[Annotated[float, Field(ge=0)], ...] = ()  # seconds from a worker's start, for `schedule`
    schedule_period_s: Positive = 86_400.0  # the schedule repeats with this period

    @model_validator(mode="after")
    def _can_act(self) -> Self:
        if self.min_steps > self.max_steps:
            raise ValueError(f"min_steps = {self.min_steps} is above max_steps = {self.max_steps}: lower it")
        if self.policy == "schedule" and not self.schedule:
            raise ValueError(
                'policy = "schedule" needs a schedule: `anabranch calibrate --json` has one for a load that repeats'
            )
        return self


SYNTHETIC = "synthetic"  # a task without a model, for testing the infrastructure


class TaskSpec(Section):
    """The training task. Its options are opaque to the synchronizer."""

    name: Annotated[str, matching(r"[A-Za-z0-9._:-]{1,200}", "gpt, hf, synthetic or package.module:Class")] = "gpt"
    options: dict[str, Any] = Field(default_factory=dict)


class RunSpec(Section):
    """All settings of one run, as in `run.toml`. The immutable ones decide `hash`, which joiners compare."""

    name: Annotated[str, matching(ID_PATTERN, ID_ALLOWED)] = "run"
    seed: Annotated[int, Field(ge=0, le=2**31 - 1)] = 0
    rounds: RoundsSpec = RoundsSpec()
    merge: MergeSpec = MergeSpec()
    workers: WorkersSpec = WorkersSpec()
    limits: LimitsSpec = LimitsSpec()
    leader: LeaderSpec = LeaderSpec()
    checkpoint: CheckpointSpec = CheckpointSpec()
    data: DataSpec = DataSpec()
    job: JobSpec = JobSpec()
    evaluation: EvaluationSpec = EvaluationSpec()
    serving: ServingSpec = ServingSpec()
    task: TaskSpec = TaskSpec()

    @model_validator(mode="after")
    def _can_be_stored(self) -> Self:
        """Check the limits of the wire format now, so that storing the run cannot fail later."""
        sections = {name: getattr(self, name) for name in type(self).model_fields}
        wrong = list(_unstorable("", sections))
        if wrong:
            raise ValueError("; ".join(wrong))
        return self

    @property
    def hash(self) -> str:
        """SHA-256 (hex) over the immutable settings, in a canonical form."""
        data = self.model_dump(mode="json")
        for key in MUTABLE:
            section, field = key.split(".")
            data[section].pop(field)
        del data["evaluation"], data["job"]
        for key in SCHEDULE:
            data["task"]["options"].pop(key.rpartition(".")[2], None)
        return hashlib.sha256(json.dumps(data, sort_keys=True).encode()).hexdigest()

    def flat(self, *, exclude_unset: bool = False) -> dict[str, Any]:
        """Return the settings by dotted key, including each task option."""
        data = self.model_dump(mode="json", exclude_unset=exclude_unset)
        data["task.options"] = data.get("task", {}).pop("options", {})
        found: dict[str, Any] = {}
        for name, value in data.items():
            found |= {f"{name}.{k}": v for k, v in value.items()} if isinstance(value, dict) else {name: value}
        return found

    def explicit(self) -> dict[str, Any]:
        return self.flat(exclude_unset=True)

    def conflict_with(self, stored: RunSpec) -> str | None:
        """Return the key of an immutable setting that is named here, and has another value in the run `stored`."""
        theirs = stored.flat()
        for key, value in self.explicit().items():
            if key not in MUTABLE | SCHEDULE and _composed(value) != _composed(theirs.get(key)):
                return key
        return None

    def applied_to(self, stored: RunSpec) -> RunSpec:
        """Return the definition `stored` with the settings that are named here. All others keep their values."""
        data = stored.model_dump()
        named = self.model_dump(exclude_unset=True)
        task = named.pop("task", {})
        if task.get("name", stored.task.name) == stored.task.name:  # Another task would refuse these options.
            task["options"] = stored.task.options | self.task.options
        data["task"] = {"name": stored.task.name, **task}
        for name, value in named.items():
            data[name] = data[name] | value if isinstance(value, dict) else value
        return parse_spec(data)

    def pinned(self, *, stored: bool = False) -> frozenset[str]:
        """Return the `ELASTIC` settings that the user chose. A `stored` definition lists defaults too."""
        found = set()
        for key in ELASTIC:
            name, field = key.split(".")
            section = getattr(self, name)
            changed = getattr(section, field) != type(section).model_fields[field].default
            if changed or (not stored and field in section.model_fields_set):
                found.add(key)
        return frozenset(found)

    def overruled(self, stored: RunSpec, applied: Collection[str] = ()) -> list[str]:
        """List explicit mutable settings that differ from the running run `stored` and will not be `applied`."""
        keys = (MUTABLE | SCHEDULE) - {"rounds.adaptive", *applied}  # `adaptive` is derived from other settings
        ours = self.explicit()
        theirs = stored.flat()
        if self.merge.weighting == AUTO and not stored.merge.by_tokens:  # The run has made the choice.
            keys -= {"merge.weighting"}
        different = [key for key in sorted(keys & ours.keys()) if ours[key] != theirs.get(key)]
        return [f"{key} = {ours[key]!r} (the run has {theirs.get(key)!r})" for key in different]

    def changed(self, key: str, value: object) -> RunSpec:
        """A copy with one mutable setting changed; `SpecError` for any other key or a bad value."""
        check_mutable(key, value)
        data = self.model_dump()
        if key in SCHEDULE:
            data["task"]["options"][key.rpartition(".")[2]] = self._schedule_value(key, value)
            return parse_spec(data)
        section, field = key.split(".")
        if key == "rounds.inner_steps" or (key == "rounds.later_inner_steps" and value is not None):
            data[section]["adaptive"] = value == AUTO  # an explicit number fixes H
            value = self.rounds.inner_steps if value == AUTO else value
        data[section][field] = value
        return parse_spec(data)

    def _schedule_value(self, key: str, value: object) -> float:
        """Validate a schedule option here, because a value that the task refuses would end every worker."""
        if self.task.name not in ("gpt", "hf") and key not in self.flat():
            raise SpecError(
                f"{key} = {value!r}: the run of the task {self.task.name} was started without this option"
            )
        number: Any = None
        with suppress(ValueError):
            number = values.with_unit(key.rpartition(".")[2], value)
        is_rate = key.endswith("rate")
        if type(number) in (int, float) and (0 < number <= 1 if is_rate else number >= 0 and number % 1 == 0):
            if is_rate:
                return float(number)
            return int(number)
        raise SpecError(
            f"{key} = {value!r}: expected {'above 0, at most 1' if is_rate else 'a whole number of tokens'}"
        )

    @property
    def rounds_follow_links(self) -> bool:
        """Whether the rounds of a script's job wait for its workers' steps and transfers.

        Only `rebase` keeps the steps that are made during a round, and a window that the user has set is respected.
        """
        return self.workers.adoption == "rebase" and self.rounds.grace_cap_s is None and self.rounds.grace_factor > 0

    def paced(self, inner_steps: int) -> RunSpec:
        """A copy in which `rounds.adaptive` has chosen another H."""
        return self.model_copy(update={"rounds": self.rounds.model_copy(update={"inner_steps": inner_steps})})

    def mutable(self) -> dict[str, Any]:
        """Return the current values of the mutable settings."""
        return {key: value for key, value in sorted(self.flat().items()) if key in MUTABLE or key in SCHEDULE}

    @property
    def measures_rates(self) -> bool:
        """Whether a new job scales its steps by measured gradient noise, and averages its updates."""
        return self.merge.matrix == AUTO

    def to_toml(self) -> str:
        """Format the effective settings as `run.toml` (`--print-config`)."""
        return tomli_w.dumps(_with_spelled_nones(self.model_dump(mode="json")))


def _with_spelled_nones(value: Any) -> Any:
    """Replace each None by "none", which stands for it in `run.toml`, because TOML has no null."""
    if isinstance(value, dict):
        return {key: _with_spelled_nones(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_with_spelled_nones(item) for item in value]
    return "none" if value is None else value


def _composed(value: Any) -> Any:
    """Return a text in the Unicode form in which equivalent ones are equal: macOS decomposes `ü`."""
    return normalize("NFC", value) if isinstance(value, str) else value


_DEEPEST = 32  # nesting depth
_SHOWN = 100  # characters of a value in a message


def _shown(value: object) -> str:
    if not isinstance(value, int) or abs(value) < 10**_SHOWN:
        text = repr(value)
    else:
        text = "a very large number"
    if len(text) <= _SHOWN:
        return text
    return f"{text[:_SHOWN]}…"


def _unstorable(key: str, value: object, depth: int = 0) -> Iterator[str]:
    """Yield an error for each nested value that the wire format cannot represent."""
    within: Iterable[tuple[str, object]] = ()
    allowed = ""
    if isinstance(value, BaseModel):
        value = dict(value)
    if isinstance(value, Mapping):
        within = [(f"{key}.{name}".lstrip("."), item) for name, item in value.items()]
        if all(_is_text(name) for name in value):
            allowed = ""
        else:
            allowed = "names in UTF-8"
    elif isinstance(value, list | tuple):
        within = [(f"{key}[{place}]", item) for place, item in enumerate(value)]
    elif isinstance(value, int):
        if -(2**63) <= value < 2**64:
            allowed = ""
        else:
            allowed = "an integer of 64 bits"
    elif isinstance(value, float):
        allowed = "" if math.isfinite(value) else "a finite number"
    elif isinstance(value, str):
        allowed = "" if _is_text(value) else "text in UTF-8"
    elif not _is_plain(value):
        allowed = "text, numbers, dates, lists or tables"
    if depth > _DEEPEST:
        allowed = f"at most {_DEEPEST} levels of nesting"
        within = ()
    if allowed:
        yield f"{key} = {_shown(value)}: expected {allowed}"
    for name, item in within:
        yield from _unstorable(name, item, depth + 1)


def _is_text(value: object) -> bool:
    """Whether a value is valid Unicode. Non-UTF-8 command-line bytes arrive as surrogates."""
    return not isinstance(value, str) or value.isascii() or not re.search(r"[\ud800-\udfff]", value)


def _is_plain(value: object) -> bool:
    try:
        return _is_text(to_jsonable_python(value))
    except PydanticSerializationError, ValueError:
        return False


def check_mutable(key: str, value: object) -> None:
    """Raise `SpecError` unless the setting `key` can change at run time."""
    mutable = MUTABLE | SCHEDULE
    if key in mutable:
        return
    node: Any = RunSpec().model_dump(mode="json")
    for part in key.split("."):
        node = node.get(part, key) if isinstance(node, dict) else key
    if key.startswith("task.options."):  # Only the task knows its options.
        node = None
    near = get_close_matches(key, mutable, 1)
    if node == key and near:
        raise SpecError(f"{key} = {value!r}: unknown key; did you mean {near[0]}?")
    if node == key:
        why = "unknown key"
    else:
        why = "cannot change at run time"
    raise SpecError(f"{key} = {value!r}: {why}; allowed: {', '.join(sorted(mutable))}")


Place = Callable[[Sequence[str | int]], str]  # maps a key to its source (file and line, or variable), or to ""


def parse_stored(data: Mapping[str, Any]) -> RunSpec:
    """Validate the definition of an existing run, whichever release has stored it."""
    return parse_spec(_migrate(data))


def _migrate(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Give a stored definition its present form. The run keeps its behavior where a setting is newer than it."""
    data = dict(stored)
    for name, former in _BEFORE_THE_SETTING.items():
        section = data.get(name, {})
        if isinstance(section, Mapping):  # Validation names anything else.
            data[name] = {key: value for key, value in {**former, **section}.items() if key not in REMOVED_FROM_JOB}
    return data


def parse_spec(data: Mapping[str, Any], place: Place = lambda key: "") -> RunSpec:
    """Validate a nested mapping. Errors list every offending key at once."""
    try:
        return RunSpec.model_validate(_lists_to_tuples(data))
    except ValidationError as error:
        raise SpecError(explain(error, RunSpec, place)) from None


def _lists_to_tuples(data: Mapping[str, Any]) -> dict[str, Any]:
    """TOML and JSON have lists where the strict model wants tuples, and integers where it wants floats."""
    result: dict[str, Any] = {}
    for key, value in data.items():
        if isinstance(value, Mapping) and key != "options":
            result[key] = _lists_to_tuples(value)
        elif isinstance(value, list):
            result[key] = tuple(value)
        else:
            result[key] = value
    return result


def explain(error: ValidationError, model: type[BaseModel], place: Place = lambda key: "") -> str:
    """Format a validation error as one line with each key, its source, its value and the allowed values."""
    lines = []
    items = error.errors(include_url=False)
    for item in items:
        if item["type"] == "too_short" and any(
            item["loc"] == other["loc"][: len(item["loc"])] for other in items[:-1]
        ):
            continue  # a consequence of invalid items, which were already reported
        parts = [part for part in item["loc"] if not _is_union_tag(part)]
        key = ".".join(map(str, parts)) or "spec"
        assignment = f"{key} = {_shown(item['input'])}"
        where = place(parts)
        if item["type"] == "extra_forbidden":
            line = f"{assignment}: unknown key; allowed here: {_allowed_keys(item['loc'], model)}"
        elif item["type"] == "missing":
            line = f"{key} is missing"
        elif item["type"] == "value_error":
            within = isinstance(item["input"], Mapping | BaseModel)  # the message names the offending key
            line = f"{key if within else assignment}: {item['msg'].removeprefix('Value error, ')}"
            line = line if item["loc"] else line.removeprefix("spec: ")
        else:
            line = f"{assignment}: {item['msg'][0].lower()}{item['msg'][1:]}"
        lines.append(f"{where}: {line}" if where else line)
    return "; ".join(dict.fromkeys(lines))


def _is_union_tag(part: int | str) -> bool:
    return isinstance(part, str) and (not part.isidentifier() or part in {"int", "float"})


def _allowed_keys(location: tuple[int | str, ...], model: type[BaseModel]) -> str:
    for part in location[:-1]:
        if isinstance(part, int):
            continue  # an item of a list
        annotation: Any = model.model_fields[part].annotation
        annotation = next(iter(get_args(annotation)), annotation)
        if not (isinstance(annotation, type) and issubclass(annotation, BaseModel)):
            break
        model = annotation
    return ", ".join(sorted(model.model_fields))
