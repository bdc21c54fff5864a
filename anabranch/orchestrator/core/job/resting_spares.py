"""Frees the host's link for two machines of an unchanged loop, if it is too slow for all of them.

Suppose that an update crosses the link in 6 s, and that three workers share it. Each pause then takes 18 s. Making
two of them spares would not help, since a spare downloads every version too. So those two *rest*: they download
nothing until they are needed, or the job ends.

The host cannot tell its own link from the workers'. If the pauses stay as long, the rest ends for good.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from anabranch._util.values import brief
from anabranch.orchestrator.core import tuning
from anabranch.orchestrator.core.instructions import Instruction, Note, Send
from anabranch.orchestrator.core.job import links
from anabranch.orchestrator.core.job.loop_division import LoopCosts
from anabranch.orchestrator.core.state import JobState, SpareRest, State
from anabranch.orchestrator.core.status.findings import several
from anabranch.queue.protocol.messages import SLOW_PAUSE_S, Capacity, LoopTimes, Recall

MIN_GAIN = 1.1  # A spare that has rested needs a whole download before it can take over, so less is not worth it.
MAX_RISKED_GAIN = 1.15  # A job with a higher speed-up tries no rest, since a futile one may leave it one worker.
PAUSE_UPDATES = 1.25  # A pause takes as long as so many updates, because its downloads begin after its uploads.
TRIAL_PAUSES = 2  # The first may still wait for the last work of the new spares.
RARE_PAUSES_FACTOR = 3  # The rest ends if the script pauses so many times more rarely.

Fleet = Mapping[int, Capacity]


def consider(state: State, job: JobState, ready: Fleet) -> Iterator[Instruction]:
    """Begin a rest if that promises a clear gain, and let later workers rest too."""
    slicing = state.slicing
    rest = slicing.rest
    if state.revision < 16 or slicing.is_rest_futile or not state.spec.job.spares:
        return
    if rest is None:
        yield from _begin_if_faster(state, job, ready)
        return
    newcomers = set(_on_the_link(state, ready)) - rest.kept
    if newcomers:
        rest.spares |= newcomers
        rest.trial_end = _trial_end(job, rest.pause_batches)


def _on_the_link(state: State, fleet: Fleet) -> list[int]:
    return [number for number in fleet if links.update_s(state, [number]) >= SLOW_PAUSE_S]


def _trial_end(job: JobState, pause_batches: int) -> float:
    return job.done / job.recipe.batch + TRIAL_PAUSES * pause_batches


def is_on_trial(state: State, job: JobState) -> bool:
    """Whether a rest has begun so recently that the job's measurements do not show its effect yet."""
    rest = state.slicing.rest
    return rest is not None and job.done / job.recipe.batch <= rest.trial_end


def _can_repeat(worker: Capacity | None) -> bool:
    """Any other spare trains a copy of its own, and applies no version while it waits."""
    return worker is not None and worker.pace is not None and worker.pace.accumulation > 0


def _begin_if_faster(state: State, job: JobState, ready: Fleet) -> Iterator[Instruction]:
    slicing = state.slicing
    times = _times(job, ready)
    if times is None or not times.script_s or slicing.pace_check.wants_one_worker:
        return  # A script that never pauses does not wait for the link.
    if not all(state.members[number].transfer_s and _can_repeat(worker) for number, worker in ready.items()):
        return
    update_s = links.update_s(state, ready)
    far = _on_the_link(state, ready)
    far.sort(key=lambda number: (state.members[number].distant, -ready[number].alone_per_s, number))
    kept_count = 2 if len(far) == len(ready) else 1
    resting = set(far[kept_count:])
    if not resting or update_s < tuning.SLOW_LINK_S:
        return
    kept = {number: worker for number, worker in ready.items() if number not in resting}
    pause_s = PAUSE_UPDATES * update_s * kept_count / len(far)
    if not _is_faster(state, job, ready, kept, pause_s / max(1, times.pause_batches)):
        return
    trial_end = _trial_end(job, times.pause_batches)
    slicing.rest = SpareRest(resting, times.pause_batches, set(far[:kept_count]), trial_end)
    names = several(sorted(state.members[number].name for number in resting))
    yield Note(
        f"kept as a spare without downloads: {names}. With {len(far)} workers on the host's link, an update of the "
        f"model takes {brief(update_s)} s, and every evaluation or save waits for that. To train on all of them: "
        "anabranch set URL job.spares=false",
        "spares",
    )


def _times(job: JobState, ready: Fleet) -> LoopTimes | None:
    paces = (ready[number].pace for number in job.batches if number in ready)
    return next((pace.times for pace in paces if pace is not None), None)


def _is_faster(state: State, job: JobState, ready: Fleet, kept: Fleet, wait_s: float) -> bool:
    """`wait_s` is the time that the pauses of the `kept` workers would add to each batch."""
    few = LoopCosts(state, job, kept, assumed_wait_s=wait_s)
    everybody = LoopCosts(state, job, ready)
    proposed = few.best()
    usual = everybody.best()
    if len(proposed.sizes) < 2 or MIN_GAIN * few.batch_s(proposed) >= everybody.batch_s(usual):
        return False
    alone_per_s = max(worker.alone_per_s for worker in ready.values())
    if MAX_RISKED_GAIN * everybody.batch_s(usual) * alone_per_s < job.recipe.batch:
        return False
    # More workers gain more from a stride that grows later.
    return few.least_batch_s(proposed) <= MIN_GAIN * everybody.least_batch_s(usual)


def review(state: State, job: JobState, ready: Fleet) -> Iterator[Instruction]:
    """End a rest that has lost its reason, and recall the spares that must download again."""
    slicing = state.slicing
    if state.revision < 16:
        return
    rest = slicing.rest
    if rest is not None and _must_end(state, job, rest, ready):
        slicing.rest = None
        slicing.is_rest_futile = len(ready) > 1 and rest.kept <= ready.keys()  # No failure explains it.
    before = set(job.spares) if slicing.deferred is None else slicing.deferred  # A new leader cannot know them.
    resting = slicing.resting & state.members.keys()
    slicing.deferred = {number for number in resting if not any(state.members[number].held)}
    recalled = sorted((before - slicing.deferred) & state.members.keys())
    if recalled:
        slicing.recalled |= {number: [fragment.version for fragment in state.fragments] for number in recalled}
        yield Send("the spares download the model again", Recall(incarnations=recalled))


def has_old_weights(state: State, number: int) -> bool:
    """Whether this spare rests, or has yet to download what it has missed."""
    slicing = state.slicing
    member = state.members[number]
    if number in slicing.resting:
        return True
    if state.revision < 16 or state.job is None or number not in state.job.spares:
        return False
    needed = slicing.recalled.get(number, [])
    if slicing.deferred is None:  # A new leader is about to recall it.
        needed = [fragment.version for fragment in state.fragments]
    is_behind = any(held < version for held, version in zip(member.adopted, needed, strict=False))
    return is_behind and _can_repeat(member.capacity)


def _must_end(state: State, job: JobState, rest: SpareRest, ready: Fleet) -> bool:
    if job.stage != "training" or not state.spec.job.spares:
        return True
    if len(job.batches) < 2 or not rest.kept <= job.batches.keys():
        return True
    times = _times(job, ready)
    return times is not None and times.pause_batches > RARE_PAUSES_FACTOR * rest.pause_batches
