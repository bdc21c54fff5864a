"""Everything that a script's worker may tell the run, besides tensors and the fields of `protocol/messages.py`.

Those fields have counts, timings and losses. The rest has two ways out, and this module guards both:

- An outline leaves only through `outlines.sealed`, which builds it anew from the fields in `OUTLINE`.
- A fact leaves only through `check_fact`, which refuses a key that `FACTS` lacks, and text where numbers belong.

`docs/reference/security.md` describes the same for users, and `report.py` prints it for one script.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, Literal

from anabranch.inspection.machine import is_local, plain_name

#: - `clear`: a count or flag, or a name of the script, the model or a known training setting.
#: - `tensors`: samples of the weights, or a digest of them.
#: - `keyed`: digests under a key that the host lacks (`keys.py`).
Form = Literal["clear", "tensors", "keyed"]

OUTLINE: dict[Form, str] = {
    "clear": """revision after follows forced steps batch micro_batch adapts_batch devices platform quantized resumes
        parameters examples own_data losses unchecked draw seeds_its_model""",
    "tensors": "layout trained frozen weights",
    "keyed": """key has_users_key data values sketches settings configuration details code inputs held ignored
        arguments group draw_group""",
}

#: The settings that are sent as they are. The list of jobs shows them.
KNOWN_SETTINGS = re.compile(
    r"""(lr|learning[ _]rate)([ _].*)? | optimizer(\ \d+)? | (betas|momentum)(\ of\ optimizer\ \d+)? | seed | optim
    | weight[ _]decay | eps | adam_(beta[12]|epsilon) | warmup | max_grad_norm | gradient_clip_(val|algorithm)
    | dropout | label_smoothing(_factor)? | neftune_noise_alpha | r | lora_(alpha|dropout)
    | beta | loss_type | temperature | top_[pk] | epsilon | num_generations | packing | truncation_mode
    | max_(prompt_|completion_)?length | (assistant|completion)_only_loss""",
    re.VERBOSE,
)
_SECRET = re.compile(
    r"passw|passphrase|secret(_key)?$|credential|api_?key|(^|(auth|access|api|hub|hf)_)token$|(^|_)pin$"
)
_OUTPUT = re.compile(r"_(dir|addr|host|url)$|^(run_name|project)$|^(hub|trackio)_")

#: - `numbers`: numbers and flags, without any text.
#: - `metrics`: numbers under the names of metrics.
#: - `declared`: what the script has passed to `job.agree`, to `state=` or to a scheduler.
#: - `record`: a loop's record, whose texts `references.py` has replaced.
#: - `own`: Anabranch's own words, known settings, names of variables, and references to tensors or keyed digests.
#: - `encrypted`: predictions that `predictions.py` has encrypted, or a reference to them.
Content = Literal["numbers", "metrics", "declared", "record", "own", "encrypted"]

#: The facts of a job (`engines/facts.py`). Steps in their keys are those of the recipe.
FACTS: dict[str, Content] = {
    "settings": "own",  # of the first worker's optimizer and trainer (`engines/verification.py`)
    r"key|data \w+( on \d+ ranks)?|order": "own",  # the id of its key, digests of its data, and its kind of shuffle
    r"order \w+": "own",  # a keyed digest of the order of a sampler with state
    r"outline( \w+ at \d+)?": "own",  # its sealed outline, unless a host has compared the scripts
    "first step": "numbers",  # from which the job's evaluations are stored
    r"evaluation at \d+( \+ \d+ batches|, by callbacks)?": "metrics",
    # By these transient facts, workers divide an evaluation (`engines/job_worker/evaluation/`):
    r"evaluation at \d+( \+ \d+ batches)?, (arrival \d+|start|parts|evaluator|claim \w+ \d+)": "numbers",
    r"evaluation at \d+( \+ \d+ batches)?, part \w+ \d+": "encrypted",
    r"metrics of epoch \d+": "metrics",  # that Lightning's callbacks monitor
    r"monitored metric at \d+": "numbers",  # A Lightning script chooses its best checkpoint by this training metric.
    r"plateau \d+, call \d+": "numbers",  # what a plateau scheduler has got
    "whole micro-batches": "numbers",  # A check has found that the loss is not a mean (`engines/loss_checks.py`).
    "steps in lockstep": "numbers",  # their number, their micro-batch and their accumulation
    r"rates at \d+": "numbers",  # a sample of the learning rates (`engines/optimizer/rate_checks.py`)
    r"checkpoint at \d+": "numbers",  # A worker has saved a checkpoint of this job.
    "id of the job": "numbers",  # a random number
    r"(step|epoch) log at \d+": "metrics",  # of the training (`engines/job_worker/log_history.py`)
    r"start before the move|steps whose checkpoints are lost \d+|sender of the weights at \d+": "numbers",
    r"weights at \d+": "own",  # a reference to the best ones, after the host has moved (`job_worker/result.py`)
    r"(last )?writer of (run \d+ in (W&B|MLflow)|uploads \w+)(, \d+)?": "own",  # a name (`engines/tracked_worker.py`)
    r"uploads( without worker \d+)?": "own",  # a keyed digest of a loop's options for the Hub
    r"end of epoch \d+|last step": "numbers",  # where the script has skipped the rest of an epoch, or has stopped
    "averaged model": "own",  # the weights that a script's own averaging gave
    "average or copy .+": "own",  # the final value of tensors that a plain loop keeps beside its model
    r"(moving tensors|request for tensors|donor|offer of tensors) \d+": "own",  # `loop/state/handover.py`
    r"exponential averages \d+": "own",  # `loop/state/averages.py`
    r"passed (epoch|step) \d+|resumed state": "record",  # `loop/state/records.py`
    r"final state|(agree|scheduler \d+) at .+, call \d+": "declared",
    r"file \w+": "numbers",  # the step at which a loop has saved the file with this keyed digest
    "writer at .+|worker that carries the state": "own",  # a worker's name
    r"lasting settings \d+|fewer micro-batches": "own",  # `loop/guards/settings.py`, `loop/normalization.py`
    "schedulers that count steps": "numbers",
    # `unchanged_loop/guards.py`:
    "skipped slices|schedule that counts examples|harm of repetitions": "numbers",
    r"data files \w+|first (inputs|batch of the stream) \w+": "own",  # keyed (`membership/data_check.py`)
    "reason against repetitions": "numbers",  # `unchanged_loop/evidence/obstacles.py`
    "whole steps in turn": "numbers",  # `unchanged_loop/stepping/accounts.py`
    # `unchanged_loop/turns/skipped_turns.py`:
    r"skipped turns of worker \d+, at least \d+ for (memory|other causes)": "numbers",
    # `unchanged_loop/membership/course.py`:
    "workers that start again": "numbers",
    "reason to start again|too late to start again|early end at a repetition|skipped batches": "numbers",
    r"(end|missed pauses) of worker \d+|position after \d+ trained batches \d+|evaluation after batch \d+": "numbers",
    r"(actions in )?pause at \d+": "numbers",  # `unchanged_loop/past/history.py`
    r"run \d+ in (W&B|MLflow)( without worker \d+)?": "own",  # its id (`hook/trackers/runs.py`)
    r"name of worker \d+": "own",  # `unchanged_loop/past/exchange.py`
    "reason for whole batches|kind of loss is confirmed": "numbers",  # `unchanged_loop/slicing/slice_check.py`
    "checksum of the last weights|number of saves": "numbers",  # `unchanged_loop/membership/ending.py`
    r"(rates|skipped steps) at batch \d+": "numbers",  # of the lead worker (`engines/optimizer/rate_checks.py`)
}
_EVENTS = frozenset({"on_log", "on_evaluate", "result"})  # of the `Trainer`, which come with its metrics


def is_known_setting(name: str) -> bool:
    return bool(KNOWN_SETTINGS.fullmatch(name.rpartition("'s ")[2]))


def is_omitted(name: str) -> bool:
    """Whether an input with this name is a secret, or says where the output goes. No training depends on either."""
    plain = plain_name(name)
    return bool(_SECRET.search(plain) or (is_local(name) and _OUTPUT.search(plain)))


def is_needed_metric(name: str, monitored: Any = ()) -> bool:
    """Whether a site with its own data shares this metric."""
    return name in monitored or name == "epoch" or "loss" in name.lower()


def texts_in(value: Any) -> Iterator[str | bytes]:
    """Yield the texts among the values, but not the keys of dictionaries."""
    if isinstance(value, str | bytes):
        yield value
    elif isinstance(value, Mapping):
        for part in value.values():
            yield from texts_in(part)
    elif isinstance(value, list | tuple):
        for part in value:
            yield from texts_in(part)


def check_fact(key: str, value: Any) -> None:
    """A failure is a fault of Anabranch, and must stop the worker before the fact leaves."""
    content = next((content for pattern, content in FACTS.items() if re.fullmatch(pattern, key)), None)
    allowed = _EVENTS if content == "metrics" else frozenset()
    if content is None or (content in ("numbers", "metrics") and not allowed.issuperset(texts_in(value))):
        raise ValueError(f"the fact {key!r} is not sent, because disclosure/schema.py does not declare it like this")
