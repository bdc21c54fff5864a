"""Declares a run's job, counts its trained work, and announces that with each worker's part of the batch.

Work counts when a worker has trained it, not when it is merged, and is taken back if that worker dies first. It is
derived from the leases, so a new leader counts nothing twice. Without a discount, every position of the job is
leased once, apart from the work of dead workers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import islice

from anabranch.orchestrator.core.instructions import Instruction, LogHints, Note, Send
from anabranch.orchestrator.core.job import division, links, strides
from anabranch.orchestrator.core.job.earned_stride import Stability
from anabranch.orchestrator.core.lockstep.records import Exchange, Lockstep
from anabranch.orchestrator.core.rounds.link_waits import LARGE_MODEL_PARAMETERS
from anabranch.orchestrator.core.state import DataQueue, JobState, Member, State
from anabranch.queue.protocol.messages import (
    BEGUN_STEPS,
    JOB_RESOLUTION,
    Capacity,
    JobRecipe,
    JobStatus,
    Positions,
    RangeRequest,
)

RANGES = 1024  # per job, up to twice as many; a range has a whole number of the recipe's steps
AHEAD_SHARE = 1 / 16  # of a worker's remaining work that it may hold, so that all workers end together
AHEAD_STEPS = 2  # It may always hold so many steps, to hide the time that a request takes,
AHEAD_S = 0.5  # and the work of so many seconds.
FIRST_AHEAD_S = 5.0  # While it may soon become a spare, it holds at most the work of so many.
MAX_WORKERS = 2048  # as many as one announcement can list; later ones wait for a place
LAST_STEPS = 2  # Reports of the trained items may trail the updates by a step.
LITTLE_GAIN = 0.2  # Below this power of the oversize, the user is told. Noisy gradients reach 0.5.
SETTLED_STEPS = 30  # Gradients have unusually little noise for so many steps,
SETTLED_SHARE = 0.1  # or for this share of a shorter job.
REMAINDER_TRANSFERS = 4  # The second half of a model's bits takes as long to download as so many updates.
SLOW_REMAINDER_S = 1.0  # That download matters from this time.


def declare_script(state: State, member: Member, request: RangeRequest, recipe: JobRecipe) -> Iterator[Instruction]:
    """Make a script's recipe the run's job."""
    range_steps = max(1, recipe.steps // RANGES)
    items = max(1, recipe.steps) * recipe.batch
    data = DataQueue(items, request.fingerprint, range_steps * recipe.batch, in_order=True)
    data.epoch, data.next = divmod(recipe.start // range_steps, data.ranges)
    before = float(data.epoch * data.items + data.next * data.range_items)
    state.data = data
    state.job = JobState(recipe, request.items, before, before)
    if recipe.lockstep:
        state.job.lockstep = Lockstep.starting_at(recipe.start)
        state.exchange = Exchange()
    else:
        state.job.stability = Stability()
    state.initial = None if state.initialized else request.initial
    if recipe.is_unchanged_loop:
        declared = f"{member.name} declared the job: the steps of an unchanged loop"
    else:
        declared = f"{member.name} declared the job: {recipe.steps:,} steps"
    remarks = ""
    if recipe.start:
        remarks += f", resumed at step {recipe.start:,}"
    if state.spec.data.epochs:
        remarks += f"; data.epochs = {state.spec.data.epochs} does not apply to a script's job"
    details = {"steps": recipe.steps, "batch": recipe.batch, "items": request.items}
    # The terminal leaves the batch out, because the host cannot tell examples from a sampler's own micro-batches.
    hints = LogHints(brief=declared + remarks)
    yield Note(f"{declared} with a batch of {recipe.batch:,}{remarks}", "job", details, hints)
    if recipe.method_reason:
        yield Note(recipe.method_sentence, "job")


def admit(state: State, data: DataQueue, member: Member, request: RangeRequest) -> Iterator[Instruction]:
    """Give a worker its part of the batch before its first ranges."""
    if request.recipe is None or request.capacity is None or member.capacity is not None:
        return
    if state.job is None:  # A task's dataset may have been in use before `job.global_batch` was set.
        before = float(data.done * data.items // data.ranges)
        state.job = JobState(request.recipe, data.items, before, before)
    member.capacity = request.capacity
    state.changed.add(member.incarnation)
    if not state.job.recipe.is_unchanged_loop:  # `unchanged_loop.review` announces those.
        yield from announce(state, state.job, always=True)


def workers(state: State) -> dict[int, Capacity]:
    live = ((n, m.capacity) for n, m in state.members.items() if m.capacity is not None and m.live and not m.leave)
    return dict(islice(live, MAX_WORKERS))


def training(state: State, spares: Collection[int]) -> dict[int, Capacity]:
    return {number: worker for number, worker in workers(state).items() if number not in spares}


def length(state: State, job: JobState) -> int | None:
    """Return the job's work in items, or None if no end is known."""
    if job.recipe.is_unchanged_loop:
        return None
    if job.recipe.steps:
        return job.recipe.steps * job.recipe.batch
    epochs = state.spec.data.epochs
    if epochs is None:
        return None
    return epochs * job.dataset_items


def count(state: State, items: int) -> None:
    """Count the items that a lease had settled when it ended."""
    job = state.job
    if job is not None:
        job.settled += job.discount * items


def trained(state: State, job: JobState) -> float:
    held = (lease.delivered - lease.start for member in state.members.values() for lease in member.leases.values())
    return job.settled + job.discount * sum(held)


def needs_more(state: State, data: DataQueue, job: JobState) -> bool:
    """Whether the job is longer than the ranges that have been leased."""
    held = (lease.stop - lease.start for member in state.members.values() for lease in member.leases.values())
    return job.settled + job.discount * sum(held) < data.items - 0.5


def may_lease(state: State, data: DataQueue, member: Member) -> bool:
    """Whether a script's worker gets another range now."""
    job = state.job
    capacity = member.capacity
    if job is None or capacity is None or job.stage != "training" or member.incarnation in job.spares:
        return False
    if job.recipe.is_unchanged_loop or job.recipe.lockstep:
        return False
    part = job.batches.get(member.incarnation, capacity.most)
    remaining = (data.items - job.done) * min(1.0, part / max(1, sum(job.batches.values())))
    ahead = AHEAD_SHARE * remaining
    if _may_soon_have_spares(state, job):
        ahead = min(ahead, FIRST_AHEAD_S * capacity.items_per_s)
    allowed = max(AHEAD_STEPS * part, AHEAD_S * capacity.items_per_s, ahead)
    if sum(lease.stop - lease.delivered for lease in member.leases.values()) >= allowed:
        return False
    return bool(data.returned) or needs_more(state, data, job)


def _may_soon_have_spares(state: State, job: JobState) -> bool:
    """Whether a job's links are untried, or near their limit. A new spare trains all the examples that it holds."""
    is_doubtful = state.merges < 2 * len(state.fragments) or bool(state.plan.resting) or state.plan.drifts
    return is_doubtful and len(job.batches) > 1 and sum(state.sizes) >= LARGE_MODEL_PARAMETERS


def announce(state: State, job: JobState, *, always: bool = False) -> Iterator[Instruction]:
    """Divide the batch again, and broadcast the job's status if it has changed."""
    if job.lockstep is not None:
        yield from _announce_lockstep(state, job, job.lockstep, always=always)
        return
    fleet = training(state, job.spares)
    done = trained(state, job)
    plan = state.plan
    batches, oversize = divide(job, fleet, plan.factor)
    exact = state.spec.job.exact_epochs or not job.recipe.steps
    noise = division.noise(job.recipe.batch, fleet)
    if exact or (fleet and oversize <= division.TOLERATED_OVERSIZE):
        discount = 1.0
    elif fleet:  # Workers may have come or gone since the plan was made, which must not lengthen the stride.
        discount = max(division.MIN_DISCOUNT, round(plan.discount * min(1.0, plan.oversize / oversize), 2))
    else:
        discount = job.discount
    unlimited = discount
    discount = strides.limit_parts(job, fleet, oversize, discount, exact=exact)
    if (discount < 1) != (job.discount < 1) and job.stage == "training" and plan.factor == 1:
        yield Note(
            _explain(oversize, discount, is_growing=discount < unlimited and job.recipe.averaged),
            "job",
            {"discount": discount},
        )
    if noise is not None and discount < 1 and job.stage == "training":
        yield from _note_little_gain(state, job, oversize, unlimited * oversize)
    advanced = abs(done - job.done) * JOB_RESOLUTION > (length(state, job) or job.dataset_items)
    if always or advanced or (batches, discount) != (job.batches, job.discount):
        job.batches = batches
        job.discount = discount
        job.done = done
        yield Send(f"the job has trained {done:,.0f} items", status(state, job))


def _announce_lockstep(state: State, job: JobState, lockstep: Lockstep, *, always: bool) -> Iterator[Instruction]:
    """The deals have divided the batch. A worker that is no replica counts as a spare."""
    replicas = lockstep.deal.replicas
    parts = state.exchange.parts
    batches = {number: parts.get(number, 0) for number in workers(state) if number in replicas}
    spares = {number: 0 for number in workers(state) if number not in replicas}
    done = float(lockstep.deal.step * job.recipe.batch)
    if always or (batches, spares, done) != (job.batches, job.spares, job.done):
        job.batches = batches
        job.spares = spares
        job.done = done
        job.settled = done
        yield Send(f"the job has trained {done:,.0f} items", status(state, job))


def divide(job: JobState, fleet: dict[int, Capacity], factor: int) -> tuple[dict[int, int], float]:
    """Return the parts and their oversize. That leaves out joiners, whose first step may compile for minutes."""
    speeds = fleet
    if factor > 1:  # A small part lowers a worker's speed, which would make its part smaller still.
        speeds = {number: one.model_copy(update={"items_per_s": one.alone_per_s}) for number, one in fleet.items()}
    parts = division.divide(job.recipe.batch * factor, speeds, job.batches)
    measured = {number: capacity for number, capacity in fleet.items() if capacity.items_per_s}
    return parts, division.oversize(job.recipe.batch, measured or fleet, parts)


def _explain(oversize: float, discount: float, *, is_growing: bool) -> str:
    if discount == 1:
        return "the workers' batches add up to the script's batch again, and every example counts in full"
    at_first = " at first" if is_growing else ""
    return (
        f"the workers' batches add up to {oversize:.1f} times the script's batch and cannot be smaller, so an "
        f"example counts as {discount:.2f}{at_first}. It now takes up to four times as many machines to halve "
        "the time (job.exact_epochs turns this off)"
    )


def _note_little_gain(state: State, job: JobState, oversize: float, gain: float) -> Iterator[Instruction]:
    steps = job.done / job.recipe.batch - job.recipe.start
    is_settled = steps >= min(SETTLED_STEPS, SETTLED_SHARE * job.recipe.steps)
    if is_settled and gain < oversize**LITTLE_GAIN and not state.job_end.has_little_gain:
        state.job_end.has_little_gain = True
        yield Note(
            f"further machines hardly help this job so far: they train {oversize:.1f} times its batch, but its "
            f"gradients have so little noise that such a step is worth only {gain:.1f} steps. The gain "
            "usually grows later in the training",
            "job",
        )


def status(state: State, job: JobState) -> JobStatus:
    """Build the announcement of the job's progress, and of each worker's part of the batch."""
    fleet = {number: worker for number, worker in workers(state).items() if number in job.batches}
    shares = division.shares(fleet)
    end = state.job_end
    parts = {number: job.batches[number] for number in fleet} | job.spares
    stride = (job.stability or Stability()).stride
    return JobStatus(
        recipe=job.recipe,
        done=job.done,
        stage=job.stage,
        incarnations=list(parts),
        batches=list(parts.values()),
        gains=[job.discount / shares[number] if number in fleet else 0.0 for number in parts],
        best=end.best_claim,
        no_best=end.no_best,
        initial=state.initial if job.done <= (job.recipe.start + BEGUN_STEPS) * job.recipe.batch else None,
        positions=_positions(state, list(parts)),
        tuned_rates=stride.tuned_rates,
        setbacks=stride.setbacks,
    )


def _positions(state: State, incarnations: list[int]) -> Positions | None:
    """Return the announced positions, unless a worker has gone since then."""
    announced = state.slicing.announced
    if announced is None or len(announced.workers) != len(incarnations):
        return None
    return announced


def cycle_s(state: State) -> float:
    return links.update_s(state, workers(state))


def ends_on_a_slow_link(state: State) -> bool:
    """Whether a merge may be its fragment's last, and a worker would wait long for the model's second half."""
    if (job := state.job) is None or not job.recipe.steps:
        return False
    is_near = job.stage != "training" or job.recipe.steps - trained(state, job) / job.recipe.batch <= LAST_STEPS
    return is_near and REMAINDER_TRANSFERS * cycle_s(state) >= SLOW_REMAINDER_S


def speedup(state: State, job: JobState) -> float | None:
    """Return how many times sooner the live workers finish the job than the fastest of them would alone."""
    measured = measured_speedup(state, job)
    if measured is not None or job.recipe.lockstep:  # The speeds alone would leave out the exchange of each step.
        return measured
    fleet = training(state, job.spares).values()
    alone = max((capacity.alone_per_s for capacity in fleet), default=0.0)
    if alone <= division.MIN_ITEMS_PER_S:
        return None
    together = job.discount * sum(capacity.items_per_s for capacity in fleet)
    items = length(state, job)
    if not items or not together:
        return together / alone
    seconds = job.head_start_s + (items - job.head_start) / together + links.FINAL_TRANSFERS * cycle_s(state)
    return items / alone / seconds


def measured_speedup(state: State, job: JobState) -> float | None:
    """Compare a script's time so far with that of its batches and evaluations on the fastest worker."""
    return state.plan.measured_speedup if job.recipe.is_of_a_script else None
