"""Plays one block of a trace under one policy, with real processes."""

from __future__ import annotations

import random
import sys
import time
from collections.abc import Sequence

from anabranch.simulate.inference_server import InferenceRequest
from benchmarks.serving.colocated import EVERY_S, LASTS_S, SETTLE_S, Beside, Seen

BLOCK_2_S = 40.0  # the length of a block in tier 2


def cut(trace: Sequence[InferenceRequest], begins_s: float, block_s: float) -> list[InferenceRequest]:
    """Return the requests of one block, with arrival times that count from its start."""
    return [each._replace(at=each.at - begins_s) for each in trace if begins_s <= each.at < begins_s + block_s]


def play_without_synchronizing(beside: Beside, requests: Sequence[InferenceRequest], block_s: float) -> Seen:
    beside.rest()
    return _play(beside, "no sync", requests, block_s)


def play_workload_aware(beside: Beside, requests: Sequence[InferenceRequest], block_s: float) -> Seen:
    beside.rest()
    beside.set(every_s=EVERY_S, policy="workload-aware")
    return _play(beside, "workload-aware", requests, block_s)


def play_at_random(
    beside: Beside, requests: Sequence[InferenceRequest], block_s: float, count: int, rng: random.Random
) -> Seen:
    """Schedule `count` synchronizations at random times.

    The policy `random` itself cannot serve as the control: in so short a block, its credits and those of
    `workload-aware` buy unequal numbers of synchronizations.
    """
    beside.rest()
    if count > 0:
        from_s = beside.watched_s + SETTLE_S
        beside.set(schedule=[from_s + at for at in random_times(count, block_s, rng)], every_s=EVERY_S)
    return _play(beside, "random", requests, block_s)


def random_times(count: int, block_s: float, rng: random.Random) -> list[float]:
    """Return uniformly random starts of synchronizations that overlap neither each other nor the block's end."""
    lasts_s = min(LASTS_S, block_s / count)
    starts = sorted(rng.uniform(0, block_s - count * lasts_s) for _ in range(count))
    return [start + number * lasts_s for number, start in enumerate(starts)]


def _play(beside: Beside, policy: str, requests: Sequence[InferenceRequest], block_s: float) -> Seen:
    time.sleep(SETTLE_S)
    sys.stderr.write(f"playing policy={policy} requests={len(requests)} seconds={block_s:g}\n")
    return beside.play(requests, block_s)
