"""Follows the fragments of a model through the uploads, the host's merges and the downloads."""

from __future__ import annotations

from collections.abc import Collection
from functools import lru_cache
from typing import NamedTuple

from benchmarks.planning.scenarios import FRAGMENTS, Scenario

BITS_PER_PARAMETER = 4.25
PAYLOAD_SHARE = 0.94  # of a link's rate, after the headers
LOOPBACK_MBIT = 8000
ROUND_LATENCY_S = 0.06  # three round trips
PAUSE_LATENCY_S = 0.6  # for the heartbeats and announcements that begin and end a pause
ROUNDS_IN_FLIGHT = 2
MERGE_S = 7e-9  # of one core for each parameter, and
MERGE_UPDATE_S = 1e-9  # for each parameter of each update, as `benchmarks.speed.merge_time` has measured


class Traffic(NamedTuple):
    """All times are for the whole model."""

    download_s: dict[int, float]  # by machine
    merge_s: float  # of one core
    cycle_s: float  # the least time from one version to the next
    pause_s: float  # from the last step before a pause until all senders have the merged weights


def transfer_times(scenario: Scenario, machines: Collection[int]) -> dict[int, float]:
    """Return when each transfer ends, if all begin together and share the host's link fairly."""
    megabits = scenario.job.parameters * BITS_PER_PARAMETER / 1e6 / PAYLOAD_SHARE
    ended = {0: megabits / LOOPBACK_MBIT} if 0 in machines else {}
    slowest_first = sorted(set(machines) - {0}, key=lambda index: scenario.machines[index].mbit)
    left = dict.fromkeys(slowest_first, megabits)
    now = 0.0
    while left:
        free_mbit = scenario.machines[0].mbit
        rates: dict[int, float] = {}
        for index in left:
            rates[index] = min(scenario.machines[index].mbit, free_mbit / (len(left) - len(rates)))
            free_mbit -= rates[index]
        first, first_left = left.popitem()
        seconds = first_left / rates[first]
        now += seconds
        ended[first] = now
        left = {index: rest - seconds * rates[index] for index, rest in left.items()}
    return ended


@lru_cache(maxsize=1024)
def traffic(scenario: Scenario, senders: frozenset[int], receivers: frozenset[int]) -> Traffic:
    """The `receivers` include the senders, and the spares that follow the model."""
    job = scenario.job
    up_s = max(transfer_times(scenario, senders).values())
    download_s = transfer_times(scenario, receivers)
    down_s = max(download_s[index] for index in senders)
    merge_s = job.parameters * (MERGE_S + MERGE_UPDATE_S * len(senders))
    stages_s = (job.sync_s / 2, up_s, merge_s / ROUNDS_IN_FLIGHT, down_s, job.sync_s / 2)
    free_at = [0.0] * len(stages_s)
    for share in job.fragment_shares:
        ready_at = 0.0
        for stage, seconds in enumerate(stages_s):
            ready_at = max(ready_at, free_at[stage]) + share * seconds
            free_at[stage] = ready_at
    open_s = up_s + merge_s + FRAGMENTS * ROUND_LATENCY_S
    return Traffic(download_s, merge_s, max(up_s, down_s, open_s / ROUNDS_IN_FLIGHT), PAUSE_LATENCY_S + free_at[-1])
