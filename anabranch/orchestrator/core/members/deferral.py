"""Scheduling of synchronizations for workers whose machines also serve inference requests.

In one synchronization, a worker applies the newest version of every fragment and is called once for each. In between
it is *deferred*: it keeps training and loses no work, but is not called and applies no versions. Each heartbeat is an
opportunity to synchronize, and the policy (`serving.policy`) decides whether to take it:

| policy | synchronizes |
| --- | --- |
| `always` | like any other worker |
| `fixed` | as soon as it has one credit |
| `gate` | the same, but above a pressure of `serving.gate` only with two |
| `random` | at random: more likely with more credit |
| `workload-aware` | once it has `patience` × rank credits |
| `schedule` | at given times |

A worker earns one credit per `serving.every_s` and spends one per synchronization, so all policies except `always`
and `schedule` differ only in timing. *Rank* is the quantile of the expected pressure over the last minutes, which
makes it independent of the pressure's scale. Staleness needs no separate term, because it grows with the credit.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Literal

from anabranch.merge.codecs import encoded_bytes
from anabranch.orchestrator.core.instructions import Instruction, Note, Send
from anabranch.orchestrator.core.members.leaving import who
from anabranch.orchestrator.core.rounds import eligibility
from anabranch.orchestrator.core.state import Member, Serving, State
from anabranch.queue.protocol.messages import Load, Recall
from anabranch.spec import ServingSpec

HISTOGRAM_BINS = 32  # of the pressure histogram
HISTOGRAM_DECADES = 5  # The histogram is logarithmic, because a server may be lightly loaded all day.
HISTOGRAM_HALF_LIFE_S = 300.0  # half-life of the histogram
IDLE_PERIODS = 10  # budgets without a request, after which a worker is treated like any other


@dataclass(frozen=True)
class Opportunity:
    """The inputs for deciding whether a worker that also serves inference synchronizes now or later."""

    credit: float  # in synchronizations
    expected: float  # pressure
    rank: float  # quantile of that pressure, in [0, 1)
    share: float  # credit earned since the last opportunity
    draw: float  # in [0, 1), one for each opportunity
    from_s: float  # since the worker's start, at the last opportunity
    to_s: float  # the same, now


Policy = Callable[[Opportunity, ServingSpec], bool]


def _at_random(seen: Opportunity, _: ServingSpec) -> bool:
    return seen.draw < 2 * seen.credit * seen.share


def _gated(seen: Opportunity, settings: ServingSpec) -> bool:
    return seen.credit >= (1 if seen.expected <= settings.gate else 2)


def _workload_aware(seen: Opportunity, settings: ServingSpec) -> bool:
    return seen.credit >= settings.patience * seen.rank


def _scheduled(seen: Opportunity, settings: ServingSpec) -> bool:
    period_s = settings.schedule_period_s
    return any(seen.from_s < at + math.floor((seen.to_s - at) / period_s) * period_s for at in settings.schedule)


POLICIES: dict[str, Policy] = {
    "always": lambda seen, settings: True,
    "fixed": lambda seen, settings: seen.credit >= 1,
    "gate": _gated,
    "random": _at_random,
    "workload-aware": _workload_aware,
    "schedule": _scheduled,
}


# --- pressure statistics ----------------------------------------------------------------------------------


def observe(
    serving: Serving, pressure: float | None, settings: ServingSpec, period_s: float, passed_s: float
) -> None:
    """Record a pressure sample (None if unknown), taken `passed_s` after the previous one."""
    serving.age_s += passed_s
    serving.credit = min(serving.credit + passed_s / period_s, 1 + max(1.0, settings.patience))
    serving.known = pressure is not None
    if pressure is None:
        return
    if serving.usual:
        share = 1.0 - 0.5 ** (passed_s / settings.smoothing_s)
    else:
        share = 1.0
    serving.expected += share * (pressure - serving.expected)
    serving.quiet_s = 0.0 if pressure > 0 else serving.quiet_s + passed_s
    if serving.stage != "synchronizing":  # Exclude the load that synchronizing itself causes.
        kept = 0.5 ** (passed_s / HISTOGRAM_HALF_LIFE_S)
        serving.usual = [seconds * kept for seconds in serving.usual or [0.0] * HISTOGRAM_BINS]
        serving.usual[_place(serving.expected)[0]] += passed_s


def _place(pressure: float) -> tuple[int, float]:
    """Return the histogram bin of a pressure and its position in the bin, from 0 to 1."""
    if pressure > 0:
        place = HISTOGRAM_BINS * min(1.0, max(0.0, 1 + math.log10(pressure) / HISTOGRAM_DECADES))
    else:
        place = 0.0
    part = min(HISTOGRAM_BINS - 1, int(place))
    return part, place - part


def rank(serving: Serving) -> float:
    """Return the share of the last minutes with less pressure than is expected now."""
    total = sum(serving.usual)
    part, within = _place(serving.expected)
    if total > 0:
        return (sum(serving.usual[:part]) + within * serving.usual[part]) / total
    return 0.0


def opportunity(serving: Serving, period_s: float, passed_s: float, draw: float) -> Opportunity:
    return Opportunity(
        serving.credit,
        serving.expected,
        rank(serving),
        passed_s / period_s,
        draw,
        serving.age_s - passed_s,
        serving.age_s,
    )


def period_s(state: State) -> float:
    """Return the seconds needed to earn one credit under the stricter of the time and byte budgets."""
    settings = state.spec.serving
    if settings.max_bytes_per_s is None:
        return settings.every_s
    workers = state.spec.workers
    total = sum(encoded_bytes(workers.codec, size) + encoded_bytes(workers.broadcast, size) for size in state.sizes)
    return max(settings.every_s, total / settings.max_bytes_per_s)


# --- decisions --------------------------------------------------------------------------------------------


def look(state: State, member: Member, earlier: Load | None, passed_s: float, now: float) -> Iterator[Instruction]:
    """Decide after a heartbeat whether the member synchronizes. `earlier` is its load `passed_s` ago."""
    load = member.load
    settings = state.spec.serving
    if load is None or not state.initialized:
        member.serving = None
        return
    serving = member.serving
    if serving is None:
        serving = Serving(steps=member.steps)
        member.serving = serving
    budget_s = period_s(state)
    observe(serving, load.pressure, settings, budget_s, passed_s)
    if serving.stage == "synchronizing":
        _count(serving, load, earlier, passed_s)
        if not all(member.synchronized(fragment.index) for fragment in state.fragments):
            return
    why = like_any_other(serving, state)
    if why is not None:
        if serving.stage != "free":
            yield _recall(member, f"{member.name} synchronizes like any other worker: {why}", "free")
        serving.credit = 0.0  # No credit accrues meanwhile.
        return
    if serving.stage != "deferred":
        yield from _defer(state, member, now)
    made = member.steps - serving.steps
    draw = _draw(state, member)
    if made >= settings.max_steps:
        yield begin(state, member, f"{made} steps without a synchronization (serving.max_steps)")
    elif made >= settings.min_steps and POLICIES[settings.policy](
        opportunity(serving, budget_s, passed_s, draw), settings
    ):
        yield begin(state, member, _situation(serving))


def like_any_other(serving: Serving, state: State) -> str | None:
    """Why this worker is not deferred although its machine serves requests; None if it may be."""
    settings = state.spec.serving
    adoption = state.spec.workers.adoption
    if settings.policy == "always":
        return 'serving.policy is "always"'
    if adoption != "rebase":
        return f'workers.adoption = "{adoption}" would discard a deferred worker\'s work'
    if not serving.known:
        return "the serving pressure on its machine is unknown"
    if serving.quiet_s > IDLE_PERIODS * settings.every_s:
        return "its machine is serving no requests"
    return None


def _defer(state: State, member: Member, now: float) -> Iterator[Instruction]:
    serving = member.serving
    assert serving is not None
    again = serving.stage == "synchronizing"
    serving.stage = "deferred"
    serving.steps = member.steps
    state.changed.add(member.incarnation)
    if not any(eligibility.paces(other, state, now) for other in state.members.values()):
        state.due_at = None  # The next worker to synchronize opens rounds.
    what = "has synchronized" if again else "also serves requests"
    yield Note(f"{member.name} {what}: deferred at {_situation(serving)}", "deferred", who(member))


def begin(state: State, member: Member, why: str) -> Instruction:
    serving = member.serving
    assert serving is not None
    serving.marks = [member.account.settled(fragment.index) for fragment in state.fragments]
    serving.credit -= 1
    serving.synchronizations += 1
    state.changed.add(member.incarnation)
    return _recall(member, f"{member.name} synchronizes: {why}", "synchronizing")


def _recall(member: Member, reason: str, stage: Literal["free", "synchronizing"]) -> Instruction:
    assert member.serving is not None
    member.serving.stage = stage
    return Send(reason, Recall(incarnations=[member.incarnation]), "recalled", who(member))


def _count(serving: Serving, load: Load, earlier: Load | None, passed_s: float) -> None:
    """Add up the requests that were answered while it synchronized."""
    serving.took_s += passed_s
    if earlier is not None:
        serving.requests += max(0, load.requests - earlier.requests)
        serving.late += max(0, load.late - earlier.late)


def _draw(state: State, member: Member) -> float:
    """Draw from [0, 1) by seed, member and time, so that a replay gets the same number."""
    assert member.serving is not None
    key = f"{state.spec.seed} {member.incarnation} {member.serving.age_s!r}"
    return int.from_bytes(hashlib.sha256(key.encode()).digest()[:6], "big") / 2**48


def _situation(serving: Serving) -> str:
    return f"pressure {serving.expected:.2f}, higher than in {rank(serving):.0%} of the last minutes"


def fill_quorum(state: State, now: float) -> Iterator[Instruction]:
    """If a round waits for K workers and too few are awake, call the deferred ones with the least pressure, too."""
    quorum = state.spec.rounds.quorum
    deferred = [member for member in state.members.values() if member.live and member.deferred]
    if not deferred or quorum == "all":
        return
    there = sum(eligibility.paces(member, state, now) for member in state.members.values())
    if not 0 < there < quorum:
        return
    for member in sorted(deferred, key=_pressure)[: quorum - there]:
        yield begin(state, member, f"{there} active workers are too few for rounds.quorum = {quorum}")


def _pressure(member: Member) -> tuple[float, int]:
    assert member.serving is not None
    return member.serving.expected, member.incarnation


def explain(member: Member, state: State) -> str | None:
    """Describe the member's deferral state, if its machine serves requests."""
    serving = member.serving
    if serving is None:
        return None
    if serving.stage == "synchronizing":
        return "synchronizing now"
    why = like_any_other(serving, state)
    if why is not None:
        return f"synchronizes like any other worker: {why}"
    often = f"a synchronization every {period_s(state):.0f} s on average (serving.every_s)"
    return f"deferred: {_situation(serving)}; {often}"
