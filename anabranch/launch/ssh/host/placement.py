"""Decides where a launch's host runs. There is no I/O here.

A machine is judged by the time in which it can send one update to every machine. These transfers share its link, so
their times add up. The host stays on the launching machine unless that is slow and another one is clearly faster.
If even one transfer is slow, an equal machine is better too, since its worker uploads the initial model for free.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from anabranch._util.values import duration_text, rate_text

UPDATE_BYTES = 11e6  # The model is not known yet. This is an update of 21M parameters.
ENOUGH_BYTES_PER_S = 50e6 / 8  # for each machine. A job then loses about a tenth of its speed to the link.
MIN_SPEEDUP = 3.0  # that justifies another machine. A short measurement may be wrong by a factor of two.
MIN_SPEEDUP_ON_SLOW_LINKS = 0.5  # An equal machine must pass despite that error.


@dataclass(frozen=True)
class Link:
    """The measured speed (bytes per second) and latency between the launching machine and another."""

    up: float
    down: float
    round_trip_s: float

    @property
    def update_s(self) -> float:
        """The time in which one update crosses the link in its slower direction."""
        return self.round_trip_s + UPDATE_BYTES / min(self.up, self.down)


@dataclass(frozen=True)
class Candidate:
    """A machine that is ready to run the host."""

    name: str
    rates: Mapping[str, float]  # of the machines that reach it directly, in bytes per second
    forwards_ports: bool = True  # The launcher needs that for the job's status and the page.


@dataclass(frozen=True)
class HostPlacement:
    """Where the host runs, and why."""

    machine: str  # or "" for the launching machine
    reason: str


def is_fast(links: Mapping[str, Link]) -> bool:
    """Whether the launching machine's links are so good that no other machine needs to be measured."""
    return _seconds_here(links) <= UPDATE_BYTES / ENOUGH_BYTES_PER_S


def decide(
    links: Mapping[str, Link], candidates: Collection[Candidate], *, trains_here: bool = False
) -> HostPlacement:
    """Choose the host's machine. `links` has the other machines that train, which include the candidates."""
    if is_fast(links):
        return HostPlacement("", "this machine's links are fast")
    usable = [candidate for candidate in candidates if candidate.forwards_ports]
    if not usable:
        return HostPlacement("", "no machine that is ready forwards ports")
    best = min(usable, key=lambda candidate: _seconds_on(candidate, links, trains_here))
    needed_speedup = MIN_SPEEDUP
    if not trains_here and _has_only_slow_links(links) and links.keys() <= {best.name, *best.rates}:
        needed_speedup = MIN_SPEEDUP_ON_SLOW_LINKS
    if needed_speedup * _seconds_on(best, links, trains_here) > _seconds_here(links):
        return HostPlacement("", "no machine has clearly better links to the others")
    return HostPlacement(best.name, _describe_rates(best, links[best.name]))


def _has_only_slow_links(links: Mapping[str, Link]) -> bool:
    return not any(is_fast({name: link}) for name, link in links.items())


def _seconds_here(links: Mapping[str, Link]) -> float:
    return sum(link.update_s for link in links.values())


def _seconds_on(host: Candidate, links: Mapping[str, Link], trains_here: bool) -> float:
    own = links[host.name]
    seconds = own.update_s if trains_here else 0.0
    for name, link in links.items():
        if name in host.rates:
            seconds += UPDATE_BYTES / host.rates[name]
        elif name != host.name:  # Its updates would travel through both SSH connections.
            seconds += own.update_s + link.update_s
    return seconds


def _describe_rates(host: Candidate, link: Link) -> str:
    text = (
        f"this machine reaches it at {rate_text(link.up)} up and {rate_text(link.down)} down, with a round trip of "
        f"{duration_text(link.round_trip_s)}"
    )
    if not host.rates:
        return text
    slowest = min(host.rates, key=host.rates.__getitem__)
    rate = rate_text(host.rates[slowest])
    if len(host.rates) == 1:
        return f"{text}, whereas {slowest} reaches it at {rate}"
    return f"{text}, whereas {len(host.rates)} other machines reach it at {rate} or more"
