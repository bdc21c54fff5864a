"""The capacity model: upper bounds on the memory and disk space that a run needs."""

from __future__ import annotations

from anabranch.merge.codecs import encoded_bytes
from anabranch.orchestrator.options import MB, LeadOptions
from anabranch.queue.server.aof import rewritten_from
from anabranch.spec import RunSpec

GLOBAL_BYTES = 8  # per parameter of a version: bfloat16, its float32 remainder, and the momentum


def memory_needed(spec: RunSpec, size: int, workers: int, step_s: float | None = None) -> int:
    """Bound the server's memory in bytes: the model, its replacement, superseded versions, and one contribution per
    worker and fragment. `step_s` is the pacing worker's step time, if known."""
    rounds, workers_get = spec.rounds, {spec.workers.whole, spec.workers.broadcast}
    version = sum(encoded_bytes(codec, size) for codec in workers_get)
    being_replaced = min(1.0, (1 + rounds.in_flight) / rounds.fragments)
    superseded = spec.limits.superseded_ttl_s / (rounds.inner_steps * step_s) if step_s else 1.0
    return round(
        GLOBAL_BYTES * size * (1 + being_replaced)
        + superseded * version
        + workers * encoded_bytes(spec.workers.codec, size)
    )


def merging_needed(spec: RunSpec, size: int, workers: int, mergers: int = 1) -> int:
    """Bound each merging process's memory in bytes: Θ, momentum and the worker-side weights, plus float32
    pseudo-gradients and temporaries for the fragments in flight, which may all be on one process."""
    held = 4 + 4 * (spec.merge.outer_momentum > 0) + 2 * (spec.workers.broadcast == "int4")
    in_flight = min((1 + spec.rounds.in_flight) / spec.rounds.fragments, 1 / mergers)
    return round(size * (held / mergers + in_flight * 4 * (workers + 3)))


def folder_needed(spec: RunSpec, size: int, step_s: float | None = None) -> dict[str, int]:
    """Bound the size of a run directory in bytes, by content."""
    held = memory_needed(spec, size, 0, step_s)  # contributions use the diskless server
    return {
        "checkpoints": GLOBAL_BYTES * size * (spec.checkpoint.keep + 1),
        "the server's file": max(rewritten_from(size), 2 * held) + held,  # a rewrite briefly keeps both files
        "journal and event log": (LeadOptions.journal_mb + LeadOptions.tape_mb) * MB,
    }
