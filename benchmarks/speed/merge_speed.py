"""Measures the CPU time from int4 payloads to the stored version and its int4 broadcast, on one thread."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import numpy as np

from anabranch.merge.codecs import encode
from anabranch.merge.fragments import Fragment, TensorSpec
from anabranch.merge.merger import inspect
from anabranch.merge.next_version import VersionData, next_version
from anabranch.merge.packed import open_update
from anabranch.merge.version_parts import lack, split
from anabranch.model import merger_for
from anabranch.spec import parse_spec
from benchmarks.common import machine
from benchmarks.common.rows import Row, in_turns, ratio

NARROW, WIDE = (768, 3072), (2048, 8192)
CASES = [
    *((NARROW, rule, 2) for rule in ("auto", "radial", "lift", "orthogonal")),
    *((WIDE, "auto", workers) for workers in (2, 4, 16)),
    (WIDE, "radial", 2),
    (WIDE, "lift", 2),
]


def merging(shape: tuple[int, int], rule: str, workers: int) -> Callable[[], object]:
    fragment, generator = Fragment(0, (TensorSpec("matrix", shape),)), np.random.default_rng(0)
    theta = generator.standard_normal(fragment.size, np.float32)
    payloads = [encode("int4", generator.standard_normal(fragment.size, np.float32)) for _ in range(workers)]
    old, merger = VersionData(theta, None, split(theta)[0]), merger_for(parse_spec({"merge": {"matrix": rule}}))

    def work() -> object:
        updates = [open_update("int4", payload, fragment.size) for payload in payloads]
        norms = [inspect(fragment, update, max_norm=None) for update in updates]
        new = next_version(merger, fragment, old, updates, [1.0] * workers, broadcast="int4", norms=norms)
        return lack(new.theta, new.worker_weights)

    return work


def rows(quick: bool) -> Iterator[Row]:
    copy_ns = machine.copy_ns()
    for shape, rule, workers in [((64, 64), "auto", 2)] if quick else CASES:
        ns = 1e9 * in_turns({rule: merging(shape, rule, workers)}, 3)[rule] / (shape[0] * shape[1])
        name = f"merge of {workers} updates, {shape[0]} × {shape[1]}, `{rule}`"
        yield ratio(name, round(ns / copy_ns), f"a copy, {copy_ns:.2f} ns", f"{ns:.1f} ns per parameter")
