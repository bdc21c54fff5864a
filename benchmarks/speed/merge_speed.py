"""Measures the time from int4 payloads to the stored version and its broadcast, on one thread and on two."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np

from anabranch.merge._blocks import MapBlocks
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
from benchmarks.common.tensors import LLAMA_ADAPTERS

NARROW, WIDE = (768, 3072), (2048, 8192)
CASES = [
    *((NARROW, rule, 2) for rule in ("auto", "radial", "lift", "orthogonal")),
    *((WIDE, "auto", workers) for workers in (2, 4, 16)),
    (WIDE, "radial", 2),
    (WIDE, "lift", 2),
]


#: Fragments like those of GPT-2 and of LoRA: the shape of their matrices, and how many they have.
THREADED = {"5 matrices of 768 × 3072": (NARROW, 5), "56 adapters of 16 × 4096": ((16, 4096), 56)}


def merging(shapes: list[tuple[int, int]], rule: str, workers: int) -> Callable[..., object]:
    fragment = Fragment(0, tuple(TensorSpec(f"matrix{number}", shape) for number, shape in enumerate(shapes)))
    generator = np.random.default_rng(0)
    theta = generator.standard_normal(fragment.size, np.float32)
    payloads = [encode("int4", generator.standard_normal(fragment.size, np.float32)) for _ in range(workers)]
    old, merger = VersionData(theta, None, split(theta)[0]), merger_for(parse_spec({"merge": {"matrix": rule}}))

    def work(map_blocks: MapBlocks = map) -> object:
        updates = [open_update("int4", payload, fragment.size) for payload in payloads]
        norms = list(map_blocks(partial(inspect, fragment, max_norm=None), updates))
        new = next_version(
            merger, fragment, old, updates, [1.0] * workers, broadcast="int4", norms=norms, map_blocks=map_blocks
        )
        return lack(new.theta, new.worker_weights, map_blocks=map_blocks)

    return work


def rows(quick: bool) -> Iterator[Row]:
    copy_ns = machine.copy_ns()
    for shape, rule, workers in [((64, 64), "auto", 2)] if quick else CASES:
        ns = 1e9 * in_turns({rule: merging([shape], rule, workers)}, 3)[rule] / (shape[0] * shape[1])
        name = f"merge of {workers} updates, {shape[0]} × {shape[1]}, `{rule}`"
        yield ratio(name, round(ns / copy_ns), f"a copy, {copy_ns:.2f} ns", f"{ns:.1f} ns per parameter")
    if not quick:
        shapes = LLAMA_ADAPTERS[: len(LLAMA_ADAPTERS) // 8]
        ns = 1e9 * in_turns({"auto": merging(shapes, "auto", 4)}, 9)["auto"] / sum(m * n for m, n in shapes)
        name = "merge of 4 updates, a fragment of Llama 3.1 8B's adapters"
        yield ratio(name, round(ns / copy_ns), f"a copy, {copy_ns:.2f} ns", f"{ns:.1f} ns per parameter")
    with ThreadPoolExecutor(2) as pool:
        for label, (shape, count) in ({"2 matrices of 64 × 64": ((64, 64), 2)} if quick else THREADED).items():
            work = merging([shape] * count, "auto", 2)
            one, two = in_turns({"one": work, "two": partial(work, pool.map)}, 9).values()
            times = f"{1e3 * two:.0f} ms against {1e3 * one:.0f} ms"
            yield ratio(f"merge of 2 updates, {label}: speed-up on two threads", round(one / two, 2), "one", times)
