"""The controller of the sync interval H (`rounds.inner_steps = "auto"`), unless a job's plan sets it.

A smaller H makes a better model of the same work. But a round should end before the next ones are due, and the
updates of a worker on a slow link help less the more often the model changes while they are in transit. The
controller weighs these effects (docs/design/algorithm.md) and picks the H with the least expected loss at equal time.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise

from anabranch._util.values import brief
from anabranch.orchestrator.core.instructions import NOT_ON_TERMINAL, Instruction, Send
from anabranch.orchestrator.core.members import distance
from anabranch.orchestrator.core.rounds import credit, eligibility, link_waits
from anabranch.orchestrator.core.rounds.grace import RoundTimes
from anabranch.orchestrator.core.state import Member, State
from anabranch.queue.protocol.messages import Setting
from anabranch.spec import RoundsSpec

H_CHOICES = tuple(steps for power in range(3, 13) for steps in (2**power, 3 * 2 ** (power - 1)))  # 8, 12, 16, 24, …
H_SETTLING_PERIODS = 4  # sync periods between two checks, in which the averages settle
H_CHECKS_TO_LOWER = 4  # So many checks in a row must favor a smaller H, because the duration of rounds varies.
H_HEADROOM_TO_LOWER = 1.5  # H falls only if rounds could take this many times as long.
H_MIN_EARLY_RAISE = 2  # A new run raises H by at least this factor, because its first measurements are noisy.
H_MIN_GAIN = 0.05  # for which H changes, in doublings of the total work
H_DOUBLING_COST = 0.3  # likewise
LARGE_FRAGMENT_FACTOR = 2  # a multiple of the mean size
#: Pairs of a transfer time in sync periods and the value of so stale a pushed update, relative to a fresh one. The
#: tail is measured as zero, but must keep falling, or no H would look better than another.
STALE_UPDATE_VALUES = ((0.0, 1.0), (0.15, 0.69), (0.5, 0.23), (1.5, 0.02), (4.0, 0.008), (16.0, 0.002))


def adapt(state: State, now: float) -> Iterator[Instruction]:
    """Change H if another value is clearly better."""
    rounds = state.pacing
    settled = H_SETTLING_PERIODS * rounds.fragments
    # A new run reconsiders after 2, 4, 8, … merges, and takes back an early choice at once.
    starting = state.merges < settled
    wait = min(settled, max(2, state.adapted_at))
    if _has_a_large_fragment(state):  # Its round says little about a whole cycle.
        wait = max(wait, len(state.fragments))
    if not rounds.adaptive or state.plan.inner_steps or state.merges < state.adapted_at + wait:
        return
    workers = [member for member in state.members.values() if eligibility.advances(member, state, now)]
    if not workers or not state.averages.step_s:
        return
    state.adapted_at = state.merges
    # Use the configured fragment count, because readers of the definition reject an H that is too small for it.
    least = math.ceil(state.spec.rounds.fragments / rounds.in_flight)
    progress = {
        steps: _expected_progress(rounds.model_copy(update={"inner_steps": steps}), workers, state, now)
        for steps in {rounds.inner_steps, *(steps for steps in H_CHOICES if steps >= least)}
    }
    best = max(progress, key=lambda steps: (progress[steps], -steps))
    better = progress[best] >= progress[rounds.inner_steps] + H_MIN_GAIN
    if starting and rounds.inner_steps < best < H_MIN_EARLY_RAISE * rounds.inner_steps:
        return
    if better and best < rounds.inner_steps:
        state.fewer_steps += 1
    else:
        state.fewer_steps = 0
    if not better or (0 < state.fewer_steps < H_CHECKS_TO_LOWER and not starting):
        return
    state.fewer_steps = 0
    reason = f"H = {best} instead of {rounds.inner_steps}: {_reason(best, state)}"
    state.spec = state.spec.paced(best)
    yield Send(reason, Setting(key="rounds.inner_steps", value=best), "set", hints=NOT_ON_TERMINAL)


def _has_a_large_fragment(state: State) -> bool:
    sizes = [fragment.size for fragment in state.fragments]
    return max(sizes, default=0) * len(sizes) > LARGE_FRAGMENT_FACTOR * sum(sizes)


def _expected_progress(rounds: RoundsSpec, workers: list[Member], state: State, now: float) -> float:
    """Estimate training progress under these settings, in doublings of total work."""
    limit_s = distance.limit_s(state, now, rounds)
    period_s = state.averages.sync_period_s(rounds)
    most = credit.speed_cap(state)
    speeds = {m.incarnation: min(credit.speed(m), most) for m in workers}
    called = [speeds[m.incarnation] for m in workers if limit_s is None or m.transfer_s <= limit_s]
    pushing = [m for m in workers if limit_s and m.transfer_s > limit_s]
    pushed_work = [speeds[m.incarnation] * _stale_value(m.transfer_s / period_s) for m in pushing]
    if rounds.inner_steps < state.pacing.inner_steps:
        headroom = H_HEADROOM_TO_LOWER
    else:
        headroom = 1.0
    times = _round_times(state, limit_s)
    if rounds.quorum == "all" or times.keeps_up(rounds, headroom):
        answers = len(called)
    else:
        answers = rounds.quorum
    work = sum(sorted(called, reverse=True)[:answers]) + sum(pushed_work)
    steps = max(rounds.inner_steps, times.least_steps(rounds))  # Round duration bounds the effective H.
    if work > 0:
        return math.log2(work) - H_DOUBLING_COST * math.log2(steps)
    return -math.inf


def _round_times(state: State, limit_s: float | None) -> RoundTimes:
    """A job's round lasts until its slowest worker has answered, and the rounds in flight share that link."""
    links_s = [m.transfer_s for m in link_waits.followed(state) if limit_s is None or m.transfer_s <= limit_s]
    if not links_s:
        return state.averages
    slowest_s = state.pacing.in_flight * max(links_s)
    return replace(state.averages, quorum_s=max(state.averages.quorum_s or 0.0, slowest_s))


def update_value(member: Member, state: State) -> float:
    """Return the value of a worker's updates relative to a fast link."""
    period_s = state.averages.sync_period_s(state.pacing)
    if member.distant and period_s:
        return _stale_value(member.transfer_s / period_s)
    return 1.0


def _stale_value(periods: float) -> float:
    for (low, more), (high, less) in pairwise(STALE_UPDATE_VALUES):
        if periods < high:
            return more + (less - more) * (periods - low) / (high - low)
    return STALE_UPDATE_VALUES[-1][1]


def _reason(steps: int, state: State) -> str:
    rounds = state.pacing
    averages = _round_times(state, None)
    if steps < rounds.inner_steps:
        return "links are fast enough for a shorter sync interval"
    if not averages.keeps_up(rounds):
        return f"a round takes {brief(averages.takes_s)} s, and was due every {brief(averages.interval_s(rounds))} s"
    return f"workers on slow links contribute more with a sync period above {brief(averages.sync_period_s(rounds))} s"
