"""The last line of a finished launch, which says where its time went."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from anabranch._util.values import duration_text
from anabranch.launch.ssh.phrases import list_some


@dataclass(frozen=True)
class LaunchTimes:
    """When a launch has entered each of its phases, by `time.monotonic`."""

    started_at: float
    training_at: float | None  # A job of about a second may end before the launcher has seen a step of it.
    fetching_at: float
    ended_at: float


def describe(times: LaunchTimes, merged_tokens: Mapping[str, float]) -> str:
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
    total = sum(merged_tokens.values())
    if len(merged_tokens) < 2 or not total:
        return line
    shares = [f"{name} {100 * tokens / total:.0f} %" for name, tokens in sorted(merged_tokens.items())]
    return f"{line}. Shares of the examples: {list_some(shares, limit=8)}"
