"""How long an update takes on the links of a job's workers."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from anabranch.orchestrator.core.state import JobState, State

SLOW_LINK_S = 3.0  # for an update of the whole model. A busy machine alone can cause shorter times.
VERY_SLOW_LINK_S = 10.0  # Such a link shows before its first transfers have ended.
FINAL_TRANSFERS = 2  # After a job's last step, first the updates in transit arrive, and then the remaining ones.
MAX_COMPARED = 32  # workers from whose links an unmeasured one is estimated


def update_s(state: State, workers: Iterable[int]) -> float:
    """Return the time in which an update of the whole model crosses the slowest link of these workers."""
    numbers = list(workers)
    if len(numbers) == 1:
        return known_update_s(state, numbers[0])
    times_s = [_measured_update_s(state, number) for number in numbers]
    if not all(times_s):
        times_s.append(_very_slow_update_s(state, numbers))
    return max(times_s, default=0.0)


def _measured_update_s(state: State, number: int) -> float:
    return len(state.fragments) * state.members[number].transfer_s


def least_update_s(state: State, number: int) -> float:
    """Bound `update_s` for a worker without a measurement, which has therefore not ended its second transfer."""
    member = state.members[number]
    waiting_since = []
    if member.uploading:
        waiting_since += [one.opened_at for one in state.rounds.values() if number in one.called]
    if member.downloading:
        versions = zip(state.fragments, member.adopted, strict=False)
        waiting_since += [one.merged_at for one, held in versions if 0 <= held < one.version and one.merged_at]
    if not waiting_since:
        return 0.0
    waited_s = member.seen_at - max(member.joined_at, min(waiting_since)) - member.step_s
    return max(0.0, waited_s) * sum(state.sizes) / sum(sorted(state.sizes)[-2:])


def known_update_s(state: State, number: int) -> float:
    """Return the measured time or, since a very slow link takes long to measure, the least that it can be."""
    measured_s = _measured_update_s(state, number)
    if measured_s:
        return measured_s
    # The workers share the host's link, so it counts like the slowest of them.
    present = (other for other, member in state.members.items() if member.live and member.capacity is not None)
    return _very_slow_update_s(state, islice(present, MAX_COMPARED))


def _very_slow_update_s(state: State, workers: Iterable[int]) -> float:
    """Return the least time on the slowest of their links, or 0 if a busy machine could explain that."""
    least_s = max((_measured_update_s(state, one) or least_update_s(state, one) for one in workers), default=0.0)
    return least_s if least_s >= VERY_SLOW_LINK_S else 0.0


def has_slow_spares(state: State, job: JobState) -> bool:
    """Whether one worker trains, and a spare needs seconds to download an update."""
    if len(job.batches) != 1:
        return False
    return bool(slow_spares(state, job))


def slow_spares(state: State, job: JobState) -> list[int]:
    spares = (number for number in job.spares if number in state.members)
    return [number for number in spares if known_update_s(state, number) >= SLOW_LINK_S]
