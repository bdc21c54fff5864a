"""Takes the events of a job in lockstep, and commits its steps and its snapshots."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import zip_longest

from anabranch.orchestrator.core import ending
from anabranch.orchestrator.core.events import GradientsSummed, Received, SnapshotFetched
from anabranch.orchestrator.core.instructions import (
    NOT_ON_TERMINAL,
    Commit,
    Consume,
    FetchSnapshot,
    Instruction,
    Note,
    ReplaceBlob,
    Send,
    SumGradients,
)
from anabranch.orchestrator.core.job import progress
from anabranch.orchestrator.core.lockstep import comparison, deals, fallback, replicas
from anabranch.orchestrator.core.lockstep.records import Answers, Lockstep
from anabranch.orchestrator.core.rounds import outcomes
from anabranch.orchestrator.core.state import JobState, Member, State, keep
from anabranch.queue.protocol.messages import (
    Deal,
    GradientFragment,
    Published,
    Ready,
    StepReport,
    StepSnapshot,
    StepSum,
    Summed,
)

RECENT_DEALS = 8  # whose durations set the grace window
MIN_TIMED_PART_S = 1.0  # The time of a shorter part may be mostly that of its messages.

Answer = Ready | GradientFragment | StepReport | Published


def _training(state: State) -> tuple[JobState, Lockstep] | None:
    """Return the run's job, if it is in lockstep and has steps or a snapshot left to make."""
    job = state.job
    if job is None or job.lockstep is None or job.stage == "trained" or not state.initialized or state.stopped:
        return None
    return job, job.lockstep


def _follow_timeline(state: State, job: JobState, lockstep: Lockstep, now: float) -> Iterator[Instruction]:
    """A new leader or timeline lacks answers that were sent, so it deals the step again."""
    if state.exchange.timeline != state.timeline:
        replicas.begin_again(state, lockstep, now)
        yield from deals.issue(state, job, lockstep, now)


def review(state: State, now: float) -> Iterator[Instruction]:
    """Deal the step again without the replicas that are gone or late, and announce the job's progress."""
    if (training := _training(state)) is None:
        return
    job, lockstep = training
    yield from _follow_timeline(state, job, lockstep, now)
    if state.lockstep is None:
        return
    if state.spec.job.method == "local":
        fallback.request(state, 'job.method is "local"')
    elif state.spec.job.method == "auto" and any(one.live and one.serving for one in state.members.values()):
        fallback.request(state, "a machine also serves inference")
    before = lockstep.deal.replicas
    if progress.workers(state).keys() >= set(replicas.missing(state, lockstep)):
        yield from replicas.drop_late(state, lockstep, now)
        has_lost_some = lockstep.deal.replicas != before
    else:
        has_lost_some = True
    if has_lost_some or deals.is_outdated(state, job, lockstep, now):
        yield from deals.issue(state, job, lockstep, now)
    if not job.recipe.is_unchanged_loop:
        yield from progress.announce(state, job)
    state.wants_plan = job.stage == "training"


def planned(state: State, lockstep: Lockstep, now: float) -> Iterator[Instruction]:
    """Carry out the new `State.plan`. Only a joiner or the end of lockstep is a reason to replace the deal."""
    if state.plan.local_because:
        fallback.request(state, state.plan.local_because)
    if state.job is not None and state.initialized and deals.is_outdated(state, state.job, lockstep, now):
        yield from deals.issue(state, state.job, lockstep, now)


# --- the workers' messages --------------------------------------------------------------------------------


def received(state: State, event: Received, message: Answer, now: float) -> Iterator[Instruction]:
    """Take a worker's message. A replica's counts only if it answers the current deal."""
    yield Consume("answer read", event.sender, (event.entry,))
    member = yield from outcomes.speaker(state, message.incarnation, event.sender)
    if member is None or member.capacity is None or (training := _training(state)) is None:
        return
    job, lockstep = training
    yield from _follow_timeline(state, job, lockstep, now)
    if state.lockstep is None:
        return
    deal = lockstep.deal
    answers = state.exchange.answers
    is_replica = member.incarnation in deal.replicas
    if is_replica and message.deal != deal.number:
        return
    match message:
        case Ready():
            yield from _ready(state, job, lockstep, message, now)
        case GradientFragment() if member.incarnation in replicas.senders(state, lockstep):
            answers.note(now)
            yield from _take_fragment(state, job, lockstep, member, message, now)
        case StepReport() if is_replica and deal.parts:
            answers.note(now)
            is_new = member.incarnation not in answers.reports
            answers.reports[member.incarnation] = message
            answers.reported_at.setdefault(member.incarnation, now)
            if is_new and not message.items:  # The others' fragments may have waited only for this.
                yield from _sum_if_complete(state, lockstep, range(answers.count))
            yield from _commit_if_complete(state, job, lockstep, now)
        case Published() if member.incarnation == deal.publisher and answers.published is None:
            owners = {claim.owner for claim in (message.weights, message.optimizers) if claim is not None}
            if owners == {member.name}:  # The run deletes these payloads later.
                answers.published = message
                yield FetchSnapshot("verify", deal.number, message.weights, deals.rounds_of_snapshot(state, lockstep))


def _ready(state: State, job: JobState, lockstep: Lockstep, ready: Ready, now: float) -> Iterator[Instruction]:
    """Take note of a waiting worker, and replace the deal if that waits for a worker that will not answer it."""
    exchange = state.exchange
    number = ready.incarnation
    if ready.obstacle:
        fallback.request(state, ready.obstacle)
    elif job.recipe.step_items % ready.grain or not job.recipe.has_steps_after(ready.step - 1):
        return
    else:
        _note_abilities(state, ready)
    was_replica = number in lockstep.deal.replicas
    if was_replica and ready.lineage != lockstep.deal.lineage:  # It could not get the last sum, or the snapshot.
        exchange.has_own_snapshot = False
        replicas.remove(state, lockstep, [number])
    elif was_replica and ready.is_leaving and len(lockstep.deal.replicas) > 1:
        replicas.remove(state, lockstep, [number])
    deal = lockstep.deal
    if number not in deal.replicas:
        is_new = number not in exchange.waiting
        exchange.waiting[number] = ready
        if is_new and deal.replicas and not was_replica:  # The planner may object to its link.
            state.wants_plan = True
            return
    elif deal.publisher and exchange.answers.first_at is None:
        exchange.answers.note(now)
    elif (ready.wants_snapshot or ready.is_leaving) and not lockstep.has_current_snapshot:
        exchange.wants_snapshot = True
    will_not_answer = bool(deal.parts) and (ready.retracts or bool(ready.obstacle))
    is_blocked = was_replica and (number not in deal.replicas or will_not_answer)
    if is_blocked or deals.is_outdated(state, job, lockstep, now):
        yield from deals.issue(state, job, lockstep, now)


def _note_abilities(state: State, ready: Ready) -> None:
    exchange = state.exchange
    exchange.grain = max(exchange.grain, ready.grain)
    exchange.can_repeat &= ready.can_repeat
    exchange.elements = max(exchange.elements, ready.elements)
    exchange.upload_rates[ready.incarnation] = ready.upload_rate


def _take_fragment(
    state: State, job: JobState, lockstep: Lockstep, member: Member, fragment: GradientFragment, now: float
) -> Iterator[Instruction]:
    answers = state.exchange.answers
    answers.count = answers.count or fragment.count
    if fragment.index >= answers.count or fragment.count != answers.count or fragment.claim.owner != member.name:
        yield from replicas.keep_only_lead(state, lockstep, f"the gradient of {member.name} has another shape")
        yield from deals.issue(state, job, lockstep, now)
        return
    own = answers.fragments.setdefault(member.incarnation, {})
    if fragment.index in own:  # It was sent again after a lost connection.
        return
    own[fragment.index] = fragment
    yield from _sum_if_complete(state, lockstep, [fragment.index])


def _sum_if_complete(state: State, lockstep: Lockstep, indices: Iterable[int]) -> Iterator[Instruction]:
    sent = [state.exchange.answers.fragments.get(number, {}) for number in replicas.senders(state, lockstep)]
    for index in indices:
        if sent and all(index in fragments for fragments in sent):
            parts = tuple(fragments[index] for fragments in sent)
            yield SumGradients("all arrived", lockstep.deal.number, index, parts)


# --- a step -----------------------------------------------------------------------------------------------


def summed(state: State, event: GradientsSummed, now: float) -> Iterator[Instruction]:
    """Announce one fragment's sum, or commit the step with its last one."""
    if (training := _training(state)) is None or event.deal != training[1].deal.number:
        return
    job, lockstep = training
    answers = state.exchange.answers
    if event.claim is None:
        if not event.gone:
            yield from replicas.keep_only_lead(state, lockstep, f"the gradients cannot be summed: {event.reason}")
        yield from deals.issue(state, job, lockstep, now)
        return
    answers.sums[event.index] = event.claim
    if len(answers.sums) < answers.count:
        yield Send("a fragment is summed", Summed(deal=event.deal, claim=event.claim))
    yield from _commit_if_complete(state, job, lockstep, now)


def _commit_if_complete(state: State, job: JobState, lockstep: Lockstep, now: float) -> Iterator[Instruction]:
    exchange = state.exchange
    answers = exchange.answers
    deal = lockstep.deal
    if replicas.missing(state, lockstep) or len(answers.sums) < answers.count:
        return
    reports = [answers.reports[number] for number in deal.replicas]
    samples = {report.incarnation: report.sample for report in reports if report.sample is not None}
    if deal.replicas[0] in samples and (reason := comparison.divergence(exchange, samples)):
        yield from replicas.keep_only_lead(state, lockstep, reason)
    else:
        yield from replicas.drop_non_finite(state, lockstep, now)
    if lockstep.deal.replicas != deal.replicas:
        yield from deals.issue(state, job, lockstep, now)
        return
    lockstep.change(step=deal.step + 1, lineage=deal.number, previous=_sum_of(state, deal, reports), loaders=[])
    lockstep.tokens += max(1, sum(report.tokens for report in reports))  # Checkpoints are told apart by these.
    for report in reports:
        if (member := state.members.get(report.incarnation)) is not None:
            lockstep.items[member.name] = lockstep.items.get(member.name, 0) + report.items
            job.summed_tokens[member.name] = job.summed_tokens.get(member.name, 0.0) + report.tokens
        exchange.upload_rates[report.incarnation] = report.upload_rate
    exchange.exchange_s = min(report.exchange_s for report in reports)  # The others also wait for the last one.
    exchange.leads_s = tuple(min((report.leads_s for report in reports if report.items), key=sum, default=()))
    exchange.timed_speeds = _timed_speeds(answers)
    keep(exchange.recent_s, now - answers.dealt_at, RECENT_DEALS)
    exchange.commits += 1
    yield from deals.issue(state, job, lockstep, now)


def _timed_speeds(answers: Answers) -> dict[int, float]:
    """Return each replica's items per second in a completed step, unless one part was too short to be timed."""
    seconds = {n: answers.reported_at[n] - answers.dealt_at for n, report in answers.reports.items() if report.items}
    if min(seconds.values(), default=0.0) < MIN_TIMED_PART_S:
        return {}
    return {number: answers.reports[number].items / part_s for number, part_s in seconds.items()}


def _sum_of(state: State, deal: Deal, reports: list[StepReport]) -> StepSum:
    """Add up the replicas' answers. A metric counts only if every part has it."""
    answers = state.exchange.answers
    metrics = [report.metrics for report in reports if report.tokens] or [{}]
    return StepSum(
        base=deal.lineage,
        claims=[answers.sums[index] for index in range(answers.count)],
        kinds=bytes(map(max, zip_longest(*(report.kinds for report in reports), fillvalue=0))),
        loss=sum(report.loss for report in reports),
        metrics={name: sum(one[name] for one in metrics) for name in metrics[0] if all(name in m for m in metrics)},
        items=sum(report.items for report in reports),
    )


# --- a snapshot -------------------------------------------------------------------------------------------


def snapshot_fetched(state: State, event: SnapshotFetched, now: float) -> Iterator[Instruction]:
    """Make the published weights the run's model. If any replica has drifted, all others load them too."""
    exchange = state.exchange
    published = exchange.answers.published
    if (training := _training(state)) is None or published is None or event.deal != published.deal:
        return
    job, lockstep = training
    deal = lockstep.deal
    if not event.digests:
        if event.gone:
            yield from deals.issue(state, job, lockstep, now)
        else:
            yield from ending.stop(state, f"the weights of step {deal.step:,} cannot be used: {event.reason}")
        return
    reason = f"the run's model has the weights of step {deal.step:,}"
    rounds = deals.rounds_of_snapshot(state, lockstep)
    for fragment, digest, round_number in zip(state.fragments, event.digests, rounds, strict=True):
        fragment.version += 1
        fragment.digest = digest
        yield Commit(reason, round_number, fragment.index, fragment.version)
    yield ReplaceBlob(reason, deal.snapshot.optimizers, published.optimizers)
    state.applied_parameter_tokens += lockstep.tokens * sum(state.sizes)
    state.summed_parameter_tokens += lockstep.tokens * sum(state.sizes)
    lockstep.tokens = 0
    reached = {"step": deal.step, "timeline": state.timeline, "tokens": state.tokens}  # `export` reads the last two.
    yield Note(reason, "job", reached, NOT_ON_TERMINAL)
    snapshot = StepSnapshot(
        number=deal.number,
        step=deal.step,
        lineage=deal.lineage,
        optimizers=published.optimizers,
        is_of_pause=published.is_of_pause,
    )
    outdated = deal.replicas if exchange.has_drifted else deal.loaders
    loaders = [number for number in outdated if number != deal.publisher]
    lockstep.change(snapshot=snapshot, loaders=loaders)
    lockstep.snapshot_done = job.done
    exchange.has_drifted = False
    exchange.paths |= dict.fromkeys(loaders, 0.0)
    exchange.wants_snapshot = False
    exchange.has_own_snapshot = True
    exchange.published_at = now
    exchange.publishing_s = now - exchange.answers.dealt_at
    keep(exchange.recent_s, exchange.publishing_s, RECENT_DEALS)
    if published.problem and state.spec.job.method == "auto":
        fallback.request(state, published.problem)
    elif published.problem:
        yield from replicas.keep_only_lead(state, lockstep, published.problem)
    yield from deals.issue(state, job, lockstep, now)
