"""Calibration of the `serving` settings from recorded runs.

Settings are fitted on the first half of each recording and evaluated on the second. A hypothetical synchronization is
assumed to delay a share of requests proportional to the pressure, with a slope measured from the real ones. A
schedule that knows the load in advance (`best_times`) bounds the online policies.
"""

from __future__ import annotations

import hashlib
import itertools
import statistics
from bisect import bisect_left
from collections.abc import Callable, Sequence
from typing import Any

from anabranch.errors import UsageError
from anabranch.orchestrator.core.members.deferral import POLICIES, observe, opportunity
from anabranch.orchestrator.core.state import Serving
from anabranch.simulate.loads import Loads, Look
from anabranch.spec import ServingSpec

GRID_S = 0.5  # spacing of candidate start times
APART_S = 18.0  # minimum spacing of chosen start times


def best_times(
    cost: Callable[[float], float], count: int, end_s: float, *, grid_s: float = GRID_S, apart_s: float = APART_S
) -> list[float]:
    """`count` starts in [0, `end_s`), rising: for each of as many evenly spaced targets the start of the lowest
    `cost`, the nearest to the target among equals, and `apart_s` from those before. Fewer if there is no room."""
    starts = [number * grid_s for number in range(int(end_s / grid_s))]
    costs = [cost(start) for start in starts]
    chosen: list[float] = []
    for number in range(count):
        target = (number + 0.5) * end_s / count
        free = [
            (cost_, abs(start - target), start)
            for start, cost_ in zip(starts, costs, strict=True)
            if all(abs(start - other) >= apart_s for other in chosen)
        ]
        if free:
            chosen.append(min(free)[2])
    return sorted(chosen)


PATIENCES = (0.5, 1.0, 1.5, 2.5, 4.0)
SMOOTHINGS_S = (0.5, 1.0, 2.0, 5.0, 15.0)
DRAWS = 16  # seeds for the random policy
MIN_S = 600.0  # minimum recording length
Chosen = dict[str, Any]


def calibrate(recordings: Sequence[Loads]) -> Chosen:
    """Each policy at the recorded budget: expected late requests because of synchronizing, in per cent of all."""
    histories = [loads.of(worker) for loads in recordings for worker in loads.workers]
    histories = [history for history in histories if _seconds(history) >= MIN_S]
    if not histories:
        raise UsageError(
            f"the recording is too short: {MIN_S:.0f} s from a machine that also serves requests are needed"
        )
    first, second = ([_half(history, part) for history in histories] for part in (0, 1))
    shipped = recordings[-1].spec.serving
    lasts_s = _lasts_s(histories)
    slope = _slope(histories)

    def judged(settings: ServingSpec, halves: Sequence[Sequence[Look]]) -> float:
        seeds = range(DRAWS if settings.policy == "random" else 1)
        return statistics.fmean(_late(half, settings, lasts_s, slope, seed) for half in halves for seed in seeds)

    grid = [
        shipped.model_copy(update={"policy": "workload-aware", "patience": patience, "smoothing_s": smoothing_s})
        for patience, smoothing_s in itertools.product(PATIENCES, SMOOTHINGS_S)
    ]
    fitted = min(grid, key=lambda settings: judged(settings, first))
    others = [shipped.model_copy(update={"policy": policy}) for policy in ("random", "fixed", "gate")]
    best = min([*others[1:], fitted], key=lambda settings: judged(settings, first))
    rows = [{"policy": settings.policy, "late_pct": judged(settings, second)} for settings in (*others, fitted)]
    rows.append(
        {"policy": "schedule", "late_pct": statistics.fmean(_bound(h, shipped, lasts_s, slope) for h in second)}
    )
    return {
        "rows": rows,
        "settings": _policy_settings(best),
        "seconds": sum(map(_seconds, histories)),
        "every_s": shipped.every_s,
        "synchronization_s": lasts_s,
        "late_per_pressure": slope,
        "schedule": _times(histories[0], shipped, lasts_s, slope),
    }


def _policy_settings(settings: ServingSpec) -> Chosen:
    keys = {"fixed": (), "gate": ("gate",), "workload-aware": ("patience", "smoothing_s")}[settings.policy]
    return {key: getattr(settings, key) for key in ("policy", "every_s", *keys)}


def _seconds(history: Sequence[Look]) -> float:
    return sum(look.passed_s for look in history)


def _half(history: Sequence[Look], part: int) -> list[Look]:
    middle = len(history) // 2
    return list(history[:middle] if part == 0 else history[middle:])


def _lasts_s(histories: Sequence[Sequence[Look]]) -> float:
    """How long a synchronization takes on average; 2 s if there was none."""
    looks = list(itertools.chain.from_iterable(histories))
    began = sum(look.began for look in looks)
    if not began:
        return 2.0
    return sum(look.passed_s for look in looks if look.synchronizing) / began


def _slope(histories: Sequence[Sequence[Look]]) -> float:
    """Fit the extra share of late requests at full pressure by least squares through zero, relative to requests
    outside synchronizations. Without evidence return 1, which affects only the scale of the results."""
    bands: dict[int, list[int]] = {}
    for look in itertools.chain.from_iterable(histories):
        if not look.synchronizing and look.pressure is not None:
            band = bands.setdefault(int(10 * look.pressure), [0, 0])
            band[0] += look.late
            band[1] += look.requests
    above = 0.0
    weight = 0.0
    for look in itertools.chain.from_iterable(histories):
        if look.synchronizing and look.pressure is not None and look.requests:
            late, requests = bands.get(int(10 * look.pressure), [0, 0])
            above += look.pressure * (look.late - look.requests * late / max(1, requests))
            weight += look.pressure**2 * look.requests
    if above > 0:
        return min(1.0, above / weight)
    return 1.0


def _cost(look: Look, slope: float) -> float:
    return look.requests * slope * (look.pressure or 0.0)


def _late(history: Sequence[Look], settings: ServingSpec, lasts_s: float, slope: float, seed: int) -> float:
    """Requests that the live policy would have made late, in per cent."""
    serving = Serving()
    late = 0.0
    until = 0.0
    for number, look in enumerate(history):
        observe(serving, look.pressure, settings, settings.every_s, look.passed_s)
        if look.at_s < until:
            late += _cost(look, slope)
            continue
        digest = hashlib.sha256(f"{seed} {number}".encode()).digest()
        draw = int.from_bytes(digest[:6], "big") / 2**48
        if POLICIES[settings.policy](opportunity(serving, settings.every_s, look.passed_s, draw), settings):
            serving.credit -= 1
            until = look.at_s + lasts_s
    return 100 * late / max(1, sum(look.requests for look in history))


def _times(history: Sequence[Look], settings: ServingSpec, lasts_s: float, slope: float) -> list[float]:
    """Return the cheapest synchronization times within the budget, in seconds from the first sample."""
    at = [look.at_s - history[0].at_s for look in history]
    so_far = [0.0, *itertools.accumulate(_cost(look, slope) for look in history)]

    def cost(start: float) -> float:
        return so_far[bisect_left(at, start + lasts_s)] - so_far[bisect_left(at, start)]

    return best_times(cost, int(at[-1] / settings.every_s), at[-1], apart_s=max(settings.every_s / 4, lasts_s))


def _bound(history: Sequence[Look], settings: ServingSpec, lasts_s: float, slope: float) -> float:
    """Requests that a schedule which knows the load would have made late, in per cent."""
    starts = [history[0].at_s + start for start in _times(history, settings, lasts_s, slope)]
    met = [look for look in history if any(start <= look.at_s < start + lasts_s for start in starts)]
    return 100 * sum(_cost(look, slope) for look in met) / max(1, sum(look.requests for look in history))
