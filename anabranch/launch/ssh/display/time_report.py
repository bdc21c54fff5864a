"""The last line of a finished launch, which says where its time went."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from anabranch._util.values import duration_text, list_some


@dataclass(frozen=True)
class LaunchTimes:
    """When a launch has entered each of its phases, by `time.monotonic`."""

    started_at: float
    training_at: float | None  # A job of about a second may end before the launcher has seen a step of it.
    fetching_at: float
    ended_at: float


def shares_of(examples: Mapping[str, float]) -> dict[str, float]:
    """Return each worker's fraction of the examples that all have trained."""
    total = sum(examples.values())
    if not total:
        return {}
    return {name: count / total for name, count in examples.items()}


def describe(times: LaunchTimes, shares: Mapping[str, float], measured_speedup: float | None = None) -> str:
    """Return a line such as "the launch took 95 s: preparing 12 s, training 80 s, fetching 3 s. Examples: a 50 %"."""
    if times.training_at is None:
        phases = {"preparing and training": times.fetching_at - times.started_at}
    else:
        phases = {
            "preparing": times.training_at - times.started_at,
            "training": times.fetching_at - times.training_at,
        }
    phases["fetching"] = times.ended_at - times.fetching_at
    listed = ", ".join(f"{name} {duration_text(seconds)}" for name, seconds in phases.items())
    line = f"the launch took {duration_text(times.ended_at - times.started_at)}: {listed}"
    if len(shares) < 2:
        return line
    if measured_speedup is not None:
        line += f". The training was {measured_speedup:.1f}× as fast as the fastest worker alone"
    listed_shares = [f"{name} {100 * share:.0f} %" for name, share in sorted(shares.items())]
    return f"{line}. Shares of the examples: {list_some(listed_shares, limit=8)}"
