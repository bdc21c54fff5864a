"""Findings derived from the core's state: conditions that block a run, and problems in a run that continues."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from anabranch._util.values import brief, count_text
from anabranch.merge.names import COARSE
from anabranch.orchestrator.core import evaluations
from anabranch.orchestrator.core.ledger import weighted
from anabranch.orchestrator.core.rounds import eligibility, link_waits, short_interval, standstill
from anabranch.orchestrator.core.state import Departed, Member, State
from anabranch.orchestrator.core.status import data_findings, goodput
from anabranch.orchestrator.core.status.findings import FINISHED, JOIN_WITH_SCRIPT, KINDS, Finding, several
from anabranch.spec import SYNTHETIC, TaskSpec

PATIENCE_S = 60.0  # a first step may compile the model
REPORT_AFTER_S = 3.0  # delay before a wait is reported
EXPECTED_MERGED_SHARE = 0.9  # merged share below which a too short round interval is reported
MERGES_UNTIL_EVALUATION = 50  # rounds after which a held-out loss is expected
NEWS_S = 600.0  # how long a vanished worker is reported
MIN_VANISHED_SHARE = 0.1  # minimum share of vanished workers to report
LOSS_RISE = 0.1  # relative rise over the best held-out loss, reported after `RISEN_LOSSES` times in a row
RISEN_LOSSES = 3
IDLE_SPANS = 4  # sync periods without an outcome before missing work is reported
TRAINING = "training"


def rare_merges(state: State, now: float) -> Finding | None:
    """Report a drift that the plan has not prevented, as when the user's settings allow no spares."""
    job = state.job
    if job is None or job.stage != "training" or not state.plan.drifts or state.merges < len(state.fragments):
        return None
    length = "" if job.recipe.is_unchanged_loop else f", in a job of {job.recipe.steps:,} steps"
    if state.spec.rounds.adaptive:
        rounds = ""
    else:
        rounds = "lower rounds.inner_steps, "
    return Finding(
        "rare merges",
        f"the model may end worse than on one machine: {len(job.batches)} workers merge only every "
        f"{state.real_inner_steps:,} steps{length}",
        f"{rounds}use fewer workers or faster links, or train fewer parameters",
    )


def findings(state: State, now: float) -> list[Finding]:
    """Return all findings, most important first."""
    stands = standing(state, now)
    found = [] if stands is None else [stands]
    if state.initialized and not state.stopped:
        checks = (_no_checkpoint,) if _is_finished(state) else _CHECKS
        found += [finding for check in checks if (finding := check(state, now)) is not None]
    return sorted(found, key=lambda finding: list(KINDS).index(finding.kind))


def phase(state: State, now: float) -> str:
    """Return "training", or a short reason why the run is blocked."""
    stands = standing(state, now)
    if stands is not None:
        return stands.says
    return TRAINING


def is_for_scripts(state: State) -> bool:
    """Whether the run trains the user's script, or waits for one because no task was chosen or has joined."""
    if state.data is not None:
        return state.data.in_order
    return state.spec.task == TaskSpec() and not any(member.register.task for member in state.members.values())


def _join_command(state: State) -> str:
    if is_for_scripts(state):
        return JOIN_WITH_SCRIPT
    return "anabranch worker URL"


def _is_finished(state: State) -> bool:
    return state.job is not None and state.job.stage == "trained"


# --- blocking conditions ------------------------------------------------------------------------------------


def standing(state: State, now: float) -> Finding | None:
    """Return the finding that blocks the next version, if any."""
    if _is_finished(state):
        best = state.scores.best is not None and state.job_end.best != "unwanted"  # as the scripts have ended
        export = "export the model: anabranch export URL weights"
        if best:
            export += " --best"
        return Finding("stopped" if state.stopped else "no data left", FINISHED, export)
    if state.stopped:
        return Finding("stopped", "stopped", "restart the synchronizer to continue, or export the model")
    if state.orphaned:
        return Finding(
            "lost run",
            "the server lost this run: continue from a checkpoint",
            "stop this synchronizer, run anabranch restore CHECKPOINT URL, then restart it",
        )
    if not state.initialized:
        asked = state.members.get(state.asked_init)
        if asked is not None:
            message = f"waiting for the initial model from {asked.name}"
            remedy = "its weights become the first global model"
        else:
            message = "waiting for a first worker"
            remedy = f"start one: {_join_command(state)}"
        return Finding("no model yet", message, remedy)
    if state.paused and state.paused_for:
        return Finding("short pause", f"paused: {state.paused_for}", "the run resumes automatically")
    if state.paused:
        return Finding("paused", "paused", "no round opens until anabranch resume URL")
    if state.full:
        return Finding(
            "full server",
            f"the server is {state.memory:.0%} full: no round opens",
            "workers keep training; raise the server's maxmemory, or wait for payloads to expire",
        )
    waits = _waits_to_open(state, now)
    silent = _waits_for_answers(state, now)
    return _lacks_workers(state, now) or _merges_nothing(state, now, waits, silent) or waits or silent


def _lacks_workers(state: State, now: float) -> Finding | None:
    workers = _live(state)
    if not workers:
        if now - _left_at(state) <= REPORT_AFTER_S:  # the next one may be about to come, or the run about to stop
            return None
        return Finding("no worker", "no live worker", f"start one: {_join_command(state)}")
    advancing = sum(
        eligibility.advances(member, state, now) or eligibility.waits_for_merge(member) for member in workers
    )
    quorum = state.spec.rounds.quorum
    busy = state.finishing or any(member.evaluating for member in workers)
    if busy and advancing < (len(workers) if quorum == "all" else quorum):
        return Finding("short pause", "evaluating a checkpoint", "the run continues automatically")
    if not advancing and all(member.idle for member in workers):
        if state.data is not None and state.data.in_order:
            return Finding("short pause", "the workers wait for merges", "the run continues automatically")
        return Finding(
            "no data left",
            "no data left: data.epochs is reached",
            "to continue training: anabranch set URL data.epochs=…",
        )
    new = [member for member in workers if _may_yet_step(member, state, now)]
    if new and (not advancing or (quorum != "all" and advancing < quorum <= advancing + len(new))):
        names = several([member.name for member in new])
        verb = "joins" if len(new) == 1 else "join"
        return Finding("joining", f"{names} {verb}", "a new worker downloads the global model before its first step")
    if all(member.stepped_at is None for member in workers):
        return Finding(
            "no steps",
            "no worker has finished a step yet",
            "a long step or a compilation explains that; otherwise see the workers' logs",
        )
    if not advancing:
        return Finding(
            "no steps",
            "no worker is making progress",
            "workers send heartbeats, but their step counters do not advance",
        )
    if quorum != "all" and advancing < quorum:  # no round can succeed, whether one is open at this moment or not
        few = quorum - advancing
        return Finding(
            "below quorum",
            f"quorum {advancing}/{quorum}",
            f"needs {count_text(few, 'more worker')} to merge: start {'some' if few > 1 else 'one'}, "
            f"or anabranch set URL rounds.quorum={advancing}",
        )
    return None


def _left_at(state: State) -> float:
    """Return the time of the last graceful leave."""
    everybody: list[Member | Departed] = [*state.departed, *state.members.values()]
    return max((member.seen_at for member in everybody if member.role == "worker" and member.left), default=-math.inf)


def _may_yet_step(member: Member, state: State, now: float) -> bool:
    """Whether its first step may still be under way, or the first one that this leader sees."""
    patience_s = max(PATIENCE_S, eligibility.stuck_after_s(member, state))
    return member.stepped_at is None and now - member.joined_at <= patience_s


def _merges_nothing(state: State, now: float, waits: Finding | None, silent: Finding | None) -> Finding | None:
    """Report a standstill, explained by a round that cannot open (`waits`) or missing answers (`silent`)."""
    reason = standstill.reason(state, now)
    if reason is None:
        return None
    remedy = "anabranch events URL --all shows the outcome of each round"
    if waits is not None:
        reason = waits.says
    elif silent is not None:
        reason = silent.says
        remedy = silent.remedy
    return Finding("standstill", f"nothing is merged although workers train: {reason}", remedy)


def _waits_for_answers(state: State, now: float) -> Finding | None:
    """Report overdue workers that a quorum needs. Their links may carry heartbeats but no payloads."""
    quorum = state.spec.rounds.quorum
    silent = dict[int, Member]()
    most = 0
    for fragment in state.fragments:
        round_ = state.round_of(fragment.index)
        answered = eligibility.counting(fragment, state)
        if state.failure:
            passed_s = math.inf
        elif round_ is not None:
            passed_s = now - round_.opened_at
        else:
            passed_s = 0.0
        if passed_s <= REPORT_AFTER_S or not answered or (quorum != "all" and len(answered) >= quorum):
            continue
        replied = fragment.in_hand.keys() | fragment.refused.keys()
        late = {
            member.incarnation: member
            for member in eligibility.callable_for(fragment, state, now)
            if member.incarnation not in replied
            and passed_s > REPORT_AFTER_S + member.step_s + eligibility.DEADLINE_TRANSFERS * member.transfer_s
        }
        silent = silent | late
        most = max(most, len(answered)) if late else most
    if not silent:
        return None
    names = several([member.name for _, member in sorted(silent.items())])
    one = len(silent) == 1
    return Finding(
        "below quorum",
        f"quorum {most}/{most + len(silent) if quorum == 'all' else quorum}: {names} {'has' if one else 'have'} not "
        "answered",
        f"check {'its log and its' if one else 'their logs and their'} network; to merge without "
        f"{'it' if one else 'them'}: anabranch set URL rounds.quorum={most}",
    )


def _waits_to_open(state: State, now: float) -> Finding | None:
    if state.due_at is None or now - state.due_at <= REPORT_AFTER_S:
        return None
    if any(short_interval.awaits_workers(fragment, state, now) for fragment in state.fragments):
        return None  # A worker applies the last version when its step ends. This wait is usual, and bounded.
    if link_waits.holds_rounds(state, now):
        return None
    longest_s = eligibility.longest_step_s(state, now)
    wanted = eligibility.workers_needed(state, now)
    able = max(len(eligibility.able_for(fragment, state, now)) for fragment in state.fragments)
    why = {member.name: eligibility.condition(member, state, now, longest_s) for member in _live(state)}
    others = [f"{name}: {condition}" for name, condition in sorted(why.items()) if condition != "live"]
    if others:
        reason = f" ({several(others)})"
    else:
        reason = ": the others have not applied the latest version yet"
    return Finding(
        "below quorum", f"quorum {able}/{wanted}{reason}", "a round opens once enough workers can contribute"
    )


# --- non-blocking problems ----------------------------------------------------------------------------------


def _diverged(state: State, now: float) -> Finding | None:
    members = [member for member in state.members.values() if member.live and member.diverged]
    if not members:
        return None
    return Finding(
        "diverged",
        f"{_whose(members)} loss is not a number",
        "non-finite updates are never merged; check the worker's data and learning rate, then restart it",
    )


def _vanished_workers(state: State, now: float) -> Finding | None:
    """Report workers whose heartbeats stopped recently and that have not rejoined."""
    here = {member.name for member in _live(state)}
    everybody: list[Member | Departed] = [*state.departed, *state.members.values()]
    last = {member.name: member for member in everybody if member.role == "worker"}  # newest incarnations
    away = {name: now - member.seen_at for name, member in last.items() if member.vanished and name not in here}
    gone = {name: seconds for name, seconds in away.items() if seconds <= NEWS_S}
    if len(gone) < MIN_VANISHED_SHARE * (len(here) + len(gone)) or not gone:
        return None
    minutes = math.ceil(max(gone.values()) / 60)
    one = len(gone) == 1
    within = "minute" if minutes == 1 else f"{minutes} minutes"
    return Finding(
        "vanished workers",
        f"{len(gone)} of {len(here) + len(gone)} workers vanished in the last {within}: {several(sorted(gone))}",
        f"check {'its machine' if one else 'their machines'}, or restart {'it' if one else 'them'}; this finding is "
        f"shown for {NEWS_S / 60:.0f} minutes",
    )


def _rising_loss(state: State, now: float) -> Finding | None:
    losses = [loss for _, loss in state.heldout]
    best = min(losses, default=0.0)
    if len(losses) <= RISEN_LOSSES or min(losses[-RISEN_LOSSES:]) <= best + LOSS_RISE * abs(best):
        return None
    return Finding(
        "rising loss",
        f"the held-out loss is rising: {losses[-1]:.3f} now, {best:.3f} at best",
        "lower the learning rate, or go back to a checkpoint: anabranch restore",
    )


def _rounds_too_fast(state: State, now: float) -> Finding | None:
    """Rounds have no slack, and the grace window is too short for much of the work."""
    parts = {member.name: shares for member in _live(state) if (shares := goodput.shares(member)) is not None}
    steps = state.averages.steps_needed(state.pacing)
    if steps is None or not parts:
        return None
    merged = sum(shares["merged"] for shares in parts.values()) / len(parts)
    if merged >= EXPECTED_MERGED_SHARE and min(shares["merged"] for shares in parts.values()) >= goodput.LOW:
        return None
    averages = state.averages
    live = len(_live(state))
    interval_s = averages.interval_s(state.pacing)
    return Finding(
        "rounds too fast",
        f"{len(participating(state))} of {live} workers contribute: {1 - merged:.0%} of recent work is not merged, "
        f"because a round takes {brief(averages.takes_s)} s and one is due every {brief(interval_s)} s",
        f"anabranch set URL rounds.inner_steps={steps}",
    )


def _refused_work(state: State, now: float) -> Finding | None:
    members = [member for member in _live(state) if member.refused_for]
    if not members:
        return None
    remedy = "check the worker's log and learning rate, then restart it"
    if len(members) < len(_live(state)):
        remedy = f"the other workers continue; {remedy}"
    return Finding("refused work", f"{_whose(members)} contributions are refused: {members[0].refused_for}", remedy)


def _doubtful_work(state: State, now: float) -> Finding | None:
    found = [(member, problem) for member in _live(state) if (problem := doubted(member)) is not None]
    if not found:
        return None
    member, message = found[0]
    more = _and_others(len(found) - 1)
    if member.standing.aside:
        remedy = f"check its data; anabranch admit URL {member.name} releases it immediately"
    else:
        remedy = "if that throughput is real: anabranch set URL limits.speed_factor=…"
    return Finding("doubtful work", message + more, remedy)


def doubted(member: Member) -> str | None:
    if member.standing.aside:
        return f"{member.name} is quarantined: its updates disagree with the others'"
    return member.overclaims or None


def _wasted_work(state: State, now: float) -> Finding | None:
    found = [(member, problem) for member in _live(state) if (problem := wasted(member, state)) is not None]
    if not found or _rounds_too_fast(state, now) is not None:
        return None
    message, remedy = found[0][1]
    more = _and_others(len(found) - 1)
    return Finding("wasted work", message + more, remedy)


def complaint(member: Member, state: State) -> str | None:
    """Describe the main problem with a member's work, if any."""
    if member.live and member.diverged:
        return f"{member.name}'s loss is not a number"
    if member.live and member.refused_for:
        return f"{member.name}'s contributions are refused: {member.refused_for}"
    if member.live and (doubt := doubted(member)) is not None:
        return doubt
    if member.live and not eligibility.helps(member, state):
        return "; ".join(_too_late(member, state))
    problem = wasted(member, state) or unsettled(member, state)
    if problem is None:
        return None
    return "; ".join(problem)


def wasted(member: Member, state: State) -> tuple[str, str] | None:
    """Return a message and remedy if most of a member's work is not merged."""
    parts = goodput.shares(member)
    if parts is None or parts["merged"] >= goodput.LOW or not member.live or member.standing.aside:
        return None
    of = f"{parts['merged']:.0%} of {member.name}'s recent tokens were merged"
    if parts["rejected"] > parts["discarded"]:
        message = (
            f"{of}: {parts['rejected']:.0%} arrived after their round had closed or were refused (see the event log)"
        )
        steps = state.averages.steps_needed(state.pacing)
        if steps is not None:
            return message, f"rounds can wait for this straggler with rounds.inner_steps={steps}"
        return message, "a larger rounds.grace_factor waits longer"
    message = f"{of}: {parts['discarded']:.0%} were discarded when a newer version overwrote that work"
    if state.spec.workers.adoption == "overwrite":
        return message, 'workers.adoption = "rebase" with workers.rebase_above = 0.1 keeps it'
    return message, "a smaller workers.rebase_above keeps it"


def _unsettled_work(state: State, now: float) -> Finding | None:
    found = [problem for member in _live(state) if (problem := unsettled(member, state)) is not None]
    if not found or standing(state, now) is not None:
        return None
    message, remedy = found[0]
    return Finding("unsettled work", message + _and_others(len(found) - 1), remedy)


def _and_others(count: int) -> str:
    """Return the end of a message that names only the first of several workers."""
    if not count:
        return ""
    return f" (and {count_text(count, 'other')})"


def unsettled(member: Member, state: State) -> tuple[str, str] | None:
    """Return a message and remedy if a worker trains but none of its updates arrive."""
    period_s = state.averages.sync_period_s(state.pacing) or 0.0
    usual_s = IDLE_SPANS * period_s + eligibility.DEADLINE_TRANSFERS * member.transfer_s
    if not member.live or not member.is_worker or not 0 < usual_s < member.lately.idle * period_s:
        return None
    steps = round(goodput.waiting(member, state) * max(1, member.steps) / max(1, member.processed))
    if steps <= IDLE_SPANS * state.pacing.inner_steps:
        return None
    return (
        f"no update from {member.name}'s last {steps:,} steps has arrived, although the run is merging",
        "check its log and its network; anabranch events URL --all shows the outcome of its rounds",
    )


def _slow_network(state: State, now: float) -> Finding | None:
    found = [member for member in _live(state) if not eligibility.helps(member, state)]
    if not found:
        return None
    message, remedy = _too_late(found[0], state)
    more = _and_others(len(found) - 1)
    return Finding("slow network", message + more, remedy)


def _too_late(member: Member, state: State) -> tuple[str, str]:
    """Return a message and remedy for a worker whose pushed updates are too stale."""
    averages = state.averages
    pacing = state.pacing
    codec = state.spec.workers.codec
    message = (
        f"{member.name}'s link takes {brief(member.transfer_s)} s per fragment, and the model changes every "
        f"{brief(averages.sync_period_s(pacing))} s: its updates are too stale to help much"
    )
    if codec in COARSE:
        smaller = ""
    else:
        smaller = ', or start a new run with workers.codec = "int4"'
    if pacing.adaptive:
        best = f"H = {pacing.inner_steps} is best for the fleet as a whole"
        return message, f"{best}; a faster link would help{smaller}"
    steps = pacing.fragments * math.ceil(member.transfer_s / (averages.step_s or 1.0) / pacing.fragments)
    return message, f"anabranch set URL rounds.inner_steps={steps}{smaller}"


def _unbalanced_ledger(state: State, now: float) -> Finding | None:
    members = [member for member in state.members.values() if any(member.imbalances.values())]
    if not members:
        return None
    tokens = weighted([abs(members[0].imbalances.get(f.index, 0)) for f in state.fragments], state.sizes)
    return Finding(
        "wrong books",
        f"{_whose(members)} token ledger does not balance: {max(1, round(tokens)):,} tokens are unexplained",
        "nothing is merged twice; please report this with the run's event log (tape.jsonl)",
    )


def _stuck_worker(state: State, now: float) -> Finding | None:
    return _in_condition(
        state,
        now,
        "stuck",
        "stuck worker",
        "is making no progress",
        "are making no progress",
        "the other workers continue; check its machine",
    )


def _slow_steps(state: State, now: float) -> Finding | None:
    return _in_condition(
        state,
        now,
        "step too long for H",
        "slow steps",
        "is too slow to contribute: its step takes longer than a sync period",
        "are too slow to contribute",
        'workers.adoption = "rebase" keeps its work, or raise rounds.inner_steps',
    )


def _in_condition(
    state: State, now: float, condition: str, kind: str, one: str, many: str, remedy: str
) -> Finding | None:
    longest_s = eligibility.longest_step_s(state, now)
    members = [m for m in _live(state) if eligibility.condition(m, state, now, longest_s) == condition]
    if not members or len(members) == len(_live(state)):  # That is a blocking condition, reported above.
        return None
    names = several([member.name for member in members])
    return Finding(kind, f"{names} {one if len(members) == 1 else many}", remedy)


def _no_checkpoint(state: State, now: float) -> Finding | None:
    if not state.unsaved:
        return None
    return Finding(
        "no checkpoint",
        f"the last checkpoint was not written: {state.unsaved}",
        "training continues; free disk space, or choose another location: anabranch checkpoint DIR --to FOLDER",
    )


def _no_evaluator(state: State, now: float) -> Finding | None:
    if state.heldout or state.merges < MERGES_UNTIL_EVALUATION or state.spec.task.name == SYNTHETIC:
        return None
    if state.data is not None and state.data.in_order:
        return None  # The scripts decide whether to evaluate.
    if any(member.live and not member.is_worker for member in state.members.values()):
        return None  # Its first evaluation may take a while.
    if state.spec.checkpoint.every_s is not None and evaluations.choose(state) is not None:
        return None
    known = any(member.register.task for member in _live(state))
    if known:
        by = "start one: anabranch evaluator URL"
    else:
        by = "start one in a separate script: anabranch.evaluator(url, model, loss)"
    return Finding("no evaluator", "no evaluator measures the held-out loss", by)


_CHECKS: tuple[Callable[[State, float], Finding | None], ...] = (
    _diverged,
    _vanished_workers,
    _unsettled_work,
    _rising_loss,
    _rounds_too_fast,
    _refused_work,
    _doubtful_work,
    data_findings.duplicate_batches,
    data_findings.dataset_size,
    data_findings.disagreeing_workers,
    _wasted_work,
    _slow_network,
    rare_merges,
    _unbalanced_ledger,
    _stuck_worker,
    _slow_steps,
    _no_checkpoint,
    _no_evaluator,
)


def _whose(members: Sequence[Member]) -> str:
    return several([f"{member.name}'s" for member in members])


def _live(state: State) -> list[Member]:
    return [member for member in state.members.values() if member.live and member.is_worker]


def participating(state: State) -> set[int]:
    """Incarnations that took part in one of the last P rounds, or have answered for the next."""
    if state.lockstep is not None:
        return set(state.lockstep.deal.replicas)
    newest = max((member.last_round for member in state.members.values()), default=0)
    horizon = max(0, newest - len(state.fragments))
    recent = {number for number, member in state.members.items() if member.live and member.last_round > horizon}
    return recent.union(*(fragment.in_hand.keys() for fragment in state.fragments))
