"""Fit the simulator's merge time (`anabranch/simulate/merge_time.py`) to this machine.

    python -m benchmarks.speed.merge_time

Prints the measured CPU time beside the simulator's estimate for each case, and the constants that fit best.
"""

from __future__ import annotations

import itertools
import sys
import time
import timeit

import numpy as np

from anabranch.merge.average import MergeRules
from anabranch.merge.fragments import Fragment, TensorSpec
from anabranch.merge.merger import Merger
from anabranch.merge.next_version import VersionData, next_version
from anabranch.merge.outer import OuterOptimizer
from anabranch.merge.version_parts import stored_parts
from anabranch.model import merger_for
from anabranch.queue.payloads.blobs import make_claim
from anabranch.simulate.merge_time import merge_seconds, work
from anabranch.spec import parse_spec

SHAPES = {(64, 128): 3, (16, 4096): 32, (384, 384): 4, (384, 1536): 2, (768, 3072): 1, (1536, 1536): 1}
CASES = (("radial", 2), ("radial", 8), ("auto", 2), ("lift", 2), ("orthogonal", 2))


def measured(fragment: Fragment, rules: MergeRules, workers: int) -> float:
    theta, *deltas = np.random.default_rng(0).standard_normal((workers + 1, fragment.size), np.float32)
    merger = Merger(rules, OuterOptimizer(1.0, 0.0))

    def merge() -> None:
        new = next_version(merger, fragment, VersionData(theta), deltas, [1.0] * workers, broadcast="int4")
        assert isinstance(new, VersionData)
        for codec, data in stored_parts(new.theta, None, 0, halved=True, worker_weights=new.worker_weights).values():
            make_claim("benchmark", data, codec)

    return min(timeit.repeat(merge, timer=time.thread_time, number=1, repeat=3))


def main() -> None:
    rows = []
    for (shape, count), (rule, workers) in itertools.product(SHAPES.items(), CASES):
        rules = merger_for(parse_spec({"merge": {"matrix": rule}})).rules
        case = Fragment(0, tuple(TensorSpec(f"w{index}", shape) for index in range(count))), rules, workers
        seconds = measured(*case)
        rows.append(np.array(work(*case)) / seconds)  # so that the fit minimizes relative errors
        estimate = merge_seconds(*case) / seconds
        sys.stdout.write(f"{count} × {shape}, {rule}, {workers} workers: {seconds:.4f} s, estimate {estimate:.2f}×\n")
    costs = np.linalg.lstsq(np.array(rows), np.ones(len(rows)))[0]
    sys.stdout.write(f"COSTS = ({', '.join(f'{cost:.2g}' for cost in costs)})\n")


if __name__ == "__main__":
    main()
