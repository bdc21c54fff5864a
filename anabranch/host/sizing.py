"""The capacity model: upper bounds on the memory, disk space and disk writes that a run needs.

`base` is the form in which workers hold the global weights. That of an unchanged loop is usually "fp32".
"""

from __future__ import annotations

from anabranch.merge.codecs import encoded_bytes
from anabranch.merge.names import BaseCodec
from anabranch.orchestrator.options import MB, LeadOptions
from anabranch.orchestrator.storage.checkpoint_schedule import DAY_S, checkpoint_bytes
from anabranch.queue.server.aof import rewritten_from
from anabranch.spec import RunSpec

MERGE_BYTES = 9  # temporaries of a merge, per parameter of the fragment
SNAPSHOTS_BYTES = 20  # for each parameter in lockstep: a snapshot with Adam's state, and that state of the last one
PROCESS_BYTES = 800 * MB  # of `up` and its servers beside the tensors: code, buffers, and one large embedding
LOG_SHARE = 0.1  # of the write budget, reserved for the journal and the event log


def _float32_surplus(size: int, base: BaseCodec) -> int:
    """Return the bytes by which one copy of the workers' weights exceeds bfloat16."""
    return encoded_bytes(base, size) - encoded_bytes("bf16", size)


def version_bytes(spec: RunSpec, size: int, *, base: BaseCodec = "bf16") -> int:
    """Return the bytes that the server receives for one version of the whole model."""
    total = checkpoint_bytes(spec, size) + _float32_surplus(size, base)
    if spec.workers.broadcast == "int4":
        total += encoded_bytes("int4", size)
    return total


def memory_needed(
    spec: RunSpec,
    size: int,
    workers: int,
    step_s: float | None = None,
    *,
    base: BaseCodec = "bf16",
    is_lockstep: bool = False,
) -> int:
    """Bound the server's memory in bytes: the model, its replacement, superseded versions, and one contribution per
    worker and fragment. `step_s` is the pacing worker's step time, if known. Members that lag by more than a cycle
    keep further versions, for at most `limits.superseded_ttl_s`."""
    rounds = spec.rounds
    workers_get = {spec.workers.whole, spec.workers.broadcast}
    surplus = _float32_surplus(size, base)
    version = sum(encoded_bytes(codec, size) for codec in workers_get) + surplus
    being_replaced = min(1.0, (1 + rounds.in_flight) / rounds.fragments)
    pinned = "limits.superseded_ttl_s" in spec.pinned(stored=True)
    if step_s and pinned:
        superseded = spec.limits.superseded_ttl_s / (rounds.inner_steps * step_s)
    else:
        superseded = 1.0
    return round(
        (checkpoint_bytes(spec, size) + surplus) * (1 + being_replaced)
        + superseded * version
        + workers * encoded_bytes(spec.workers.codec, size)
        + (SNAPSHOTS_BYTES * size if is_lockstep else 0)
    )


def merging_needed(spec: RunSpec, size: int, workers: int, mergers: int = 1, *, base: BaseCodec = "bf16") -> int:
    """Bound each merging process's memory in bytes: Θ, momentum and the worker-side weights, plus the
    pseudo-gradients and temporaries for the fragments in flight, which may all be on one process."""
    held = 4  # bytes per parameter, for Θ
    if spec.merge.outer_momentum > 0:
        held += 4
    if spec.workers.broadcast == "int4":
        held += encoded_bytes(base, 1)
    in_flight = min((1 + spec.rounds.in_flight) / spec.rounds.fragments, 1 / mergers)
    update = encoded_bytes("int4" if spec.workers.codec == "int4" else "fp32", size)  # Other codecs are decoded.
    return round(size * held / mergers + in_flight * (workers * update + MERGE_BYTES * size))


def folder_needed(
    spec: RunSpec,
    size: int,
    step_s: float | None = None,
    options: LeadOptions | None = None,
    *,
    base: BaseCodec = "bf16",
) -> dict[str, int]:
    """Bound the size of a run directory in bytes, by content."""
    options = options or LeadOptions()
    held = memory_needed(spec, size, 0, step_s, base=base)  # contributions use the diskless server
    needed = {
        "checkpoints": checkpoint_bytes(spec, size) * (spec.checkpoint.keep + 2),  # the best, and a new one
        "the server's file": max(rewritten_from(size), 2 * held) + held,  # a rewrite briefly keeps both files
        "journal and event log": (options.journal_mb + options.event_log_mb) * MB,
    }
    if options.archive_mb:
        needed["merge archive"] = options.archive_mb * MB
    return needed


def checkpoint_writes(spec: RunSpec, size: int, every_s: float | None) -> float:
    """Return the bytes per day that checkpoints write."""
    if not every_s:
        return 0.0
    return checkpoint_bytes(spec, size) * DAY_S / every_s


def rewrite_factor(spec: RunSpec, size: int, *, base: BaseCodec = "bf16") -> float:
    """Return the bytes written per appended byte, since each rewrite of the append-only file copies all data."""
    held = memory_needed(spec, size, 0, base=base)
    return 1 + held / max(rewritten_from(size) - held, held)


def appending_allowed(spec: RunSpec, size: int, every_s: float, budget: float, *, base: BaseCodec = "bf16") -> float:
    """Return the bytes per day that the server may append within a write budget."""
    left = max(0.0, (1 - LOG_SHARE) * budget - checkpoint_writes(spec, size, every_s))
    return left / rewrite_factor(spec, size, base=base)
