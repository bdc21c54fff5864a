"""Compares merge throughput with memory bandwidth, for each rule and codec."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import get_args

import numpy as np
from numpy.typing import NDArray

from anabranch.merge._blocks import run_blocks, spans
from anabranch.merge.agreement import Course
from anabranch.merge.average import MergeRules, Rule, merge_fragment
from anabranch.merge.codecs import Codec, decode, encode
from anabranch.merge.fragments import Fragment, TensorSpec, plan_layout
from anabranch.merge.merger import inspect
from anabranch.merge.outer import OuterOptimizer
from benchmarks.common.machine import cores
from benchmarks.common.rows import Row, in_turns, ratio

Vector = NDArray[np.float32]
Work = Callable[[], object]
LEAST: dict[Rule, float] = {"average": 0.6, "radial": 0.45}  # of the triad's bandwidth
CODECS: tuple[Codec, ...] = ("bf16", "int8", "int4")


def fragment_of(elements: int) -> Fragment:
    """Matrices and vectors as a transformer has them, `elements` in all (about)."""
    width = max(16, int((elements / 12) ** 0.5))
    shapes = {
        "qkv": (3 * width, width),
        "proj": (width, width),
        "up": (4 * width, width),
        "down": (width, 4 * width),
    }
    tensors = [TensorSpec(name, shape) for name, shape in shapes.items()]
    return plan_layout([*tensors, TensorSpec("norm1", (width,)), TensorSpec("norm2", (width,))], 1).fragments[0]


def rows(quick: bool) -> Iterator[Row]:
    elements, repeats = (1 << 16, 1) if quick else (1 << 24, 7)
    fragment = fragment_of(elements)
    generator = np.random.default_rng(0)
    theta, *deltas = (generator.standard_normal(fragment.size, dtype=np.float32) for _ in range(17))
    with ThreadPoolExecutor(cores()) as pool:
        for count in (4, 16):
            yield from _bandwidth(fragment, theta, deltas[:count], pool, repeats)
        yield from _codecs(fragment, theta, deltas[:4], pool, repeats)
        yield from _compared(fragment, theta, deltas[:8], pool, repeats)


def merging(
    fragment: Fragment, theta: Vector, deltas: Sequence[Vector], rule: Rule, pool: ThreadPoolExecutor
) -> Work:
    """Norms come with the verification, which reads every payload anyway."""
    weights, outer = [1.0 + worker for worker in range(len(deltas))], OuterOptimizer(1.0, 0.0)
    norms = list(pool.map(lambda delta: inspect(fragment, delta, max_norm=None), deltas))

    def work() -> object:
        step = outer.begin(theta, None)
        return merge_fragment(
            fragment, deltas, weights, MergeRules(rule, rule), norms=norms, finish=step, map_blocks=pool.map
        )

    return work


def _bandwidth(
    fragment: Fragment, theta: Vector, deltas: Sequence[Vector], pool: ThreadPoolExecutor, repeats: int
) -> Iterator[Row]:
    out = np.empty_like(theta)

    def triad(span: tuple[int, int]) -> None:
        part = slice(*span)
        np.multiply(deltas[0][part], np.float32(3), out=out[part])
        np.add(out[part], theta[part], out=out[part])

    ways: dict[str, Callable[[], object]] = {
        rule: merging(fragment, theta, deltas, rule, pool) for rule in get_args(Rule)
    }
    ways["triad"] = lambda: run_blocks(pool.map, triad, list(spans(0, fragment.size)))
    seconds = in_turns(ways, repeats)
    gigabytes = 4 * fragment.size / 1e9
    speed = 3 * gigabytes / seconds["triad"]
    for rule, least in LEAST.items():
        ours = (len(deltas) + 2) * gigabytes / seconds[rule]
        yield ratio(
            f"merge of {len(deltas)} × {1000 * gigabytes:.0f} MB, {rule}",
            ours / speed,
            f"triad on {cores()} threads",
            f"{ours:.1f} of {speed:.1f} GB/s",
            least=least,
        )
    yield ratio(
        f"merge of {len(deltas)} × {1000 * gigabytes:.0f} MB, orthogonal",
        seconds["orthogonal"] / seconds["radial"],
        "radial",
        f"{seconds['orthogonal']:.2f} s, radial {seconds['radial']:.2f} s",
    )


def _codecs(
    fragment: Fragment, theta: Vector, deltas: Sequence[Vector], pool: ThreadPoolExecutor, repeats: int
) -> Iterator[Row]:
    """Decoding included."""

    def from_payloads(codec: Codec) -> Work:
        payloads = [encode(codec, delta) for delta in deltas]

        def work() -> object:
            decoded = list(pool.map(lambda payload: decode(codec, payload, fragment.size), payloads))
            return merging(fragment, theta, decoded, "radial", pool)()

        return work

    names: tuple[Codec, ...] = ("fp32", *CODECS)
    seconds = in_turns({codec: from_payloads(codec) for codec in names}, repeats)
    for codec in CODECS:
        yield ratio(
            f"elements per second from {codec}, radial",
            seconds["fp32"] / seconds[codec],
            "from fp32",
            f"{len(deltas) * fragment.size / seconds[codec] / 1e6:.0f} M/s",
            least=1.0,
        )


def _compared(
    fragment: Fragment, theta: Vector, deltas: Sequence[Vector], pool: ThreadPoolExecutor, repeats: int
) -> Iterator[Row]:
    """Whether contributions agree is looked at besides decoding, verifying and merging them."""
    payloads = [encode("int4", delta) for delta in deltas]
    course = Course(fragment, 0)

    def merge() -> None:
        decoded = list(pool.map(lambda payload: decode("int4", payload, fragment.size), payloads))
        merging(fragment, theta, decoded, "orthogonal", pool)()

    def compare() -> None:
        parts = [(f"w{number}", course.sample(delta), 1.0) for number, delta in enumerate(deltas)]
        for sender, sample, _ in parts:
            course.agreement(sender, sample)
        course.merged(parts)

    seconds = in_turns({"merge": merge, "compare": compare}, repeats)
    yield ratio(
        f"whether {len(deltas)} contributions agree",
        seconds["compare"] / seconds["merge"],
        "merging them, orthogonal",
        f"{1000 * seconds['compare']:.1f} ms, merging {1000 * seconds['merge']:.0f} ms",
        most=0.03,
    )
