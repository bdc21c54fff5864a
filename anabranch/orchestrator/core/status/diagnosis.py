"""How a run is, found in the core's state: what keeps it from going on, and what is wrong with it."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from anabranch._util.values import brief
from anabranch.merge.names import COARSE
from anabranch.orchestrator.core.ledger import weighted
from anabranch.orchestrator.core.rounds import eligibility, standstill
from anabranch.orchestrator.core.state import Departed, Member, State
from anabranch.orchestrator.core.status import data_findings, goodput
from anabranch.orchestrator.core.status.findings import KINDS, Finding, several
from anabranch.spec import SYNTHETIC

PATIENCE_S = 60.0  # a first step may compile the model
SAID_AFTER_S = 3.0  # what is waited for is said after this long
FEW = 0.9  # of the newest work is merged: from here on, too little time between rounds is said
EVALUATED = 50  # rounds after which somebody should have measured the model
NEWS_S = 600.0  # after which a worker that vanished is no news any more
NOTED = 0.1  # of the workers: fewer come and go without a word from us
RISEN = 0.1  # of the best held-out loss, by which it is higher `MEASURED` times in a row
MEASURED = 3
IDLE_SPANS = 4  # cycles of rounds without an outcome: from here on, work that does not arrive is said
TRAINING = "training"


def findings(state: State, now: float) -> list[Finding]:
    """Everything there is to say, most important first; nothing of a run that is well."""
    found = [] if (stands := standing(state, now)) is None else [stands]
    if state.born and not state.stopped:
        found += [ail for look in _AILS if (ail := look(state, now)) is not None]
    return sorted(found, key=lambda finding: list(KINDS).index(finding.kind))


def phase(state: State, now: float) -> str:
    """What the run is doing, in a few words; if it does not move, why."""
    stands = standing(state, now)
    return stands.says if stands is not None else TRAINING


# --- what keeps it from going on ----------------------------------------------------------------------------


def standing(state: State, now: float) -> Finding | None:
    """Why no new version is about to come; None if one is."""
    if state.stopped:
        return Finding("stopped", "stopped", "start the synchronizer again to go on, or export the model")
    if state.orphaned:
        return Finding(
            "lost run",
            "the server lost this run: continue from a checkpoint",
            "end this synchronizer, anabranch restore CHECKPOINT URL, then start it again",
        )
    if not state.born:
        asked = state.members.get(state.asked_init)
        if asked is not None:
            says, remedy = f"waiting for version 0 from {asked.name}", "its weights become the first global model"
        else:
            says, remedy = "waiting for a first worker", "start one: anabranch worker URL"
        return Finding("no model yet", says, remedy)
    if state.paused and state.paused_for:
        return Finding("short pause", f"paused: {state.paused_for}", "it goes on by itself")
    if state.paused:
        return Finding("paused", "paused", "no round opens until anabranch resume URL")
    if state.full:
        return Finding(
            "full server",
            f"the server is {state.memory:.0%} full: no round opens",
            "workers train on; raise its maxmemory, or wait until payloads run out",
        )
    waits, silent = _waits_to_open(state, now), _waits_for_answers(state, now)
    return _lacks_workers(state, now) or _merges_nothing(state, now, waits, silent) or waits or silent


def _lacks_workers(state: State, now: float) -> Finding | None:
    workers = _live(state)
    if not workers:
        if now - _left_at(state) <= SAID_AFTER_S:  # the next one may be about to come, or the run about to stop
            return None
        return Finding("no worker", "no live worker", "start one: anabranch worker URL")
    advancing = sum(
        eligibility.advances(member, state, now) or eligibility.waits_for_merge(member) for member in workers
    )
    if not advancing and all(member.idle for member in workers):
        return Finding(
            "no data left", "no data left: data.epochs is reached", "train on: anabranch set URL data.epochs=…"
        )
    quorum = state.spec.rounds.quorum
    new = [member for member in workers if _may_yet_step(member, state, now)]
    if new and (not advancing or (quorum != "all" and advancing < quorum <= advancing + len(new))):
        names, one = several([member.name for member in new]), len(new) == 1
        return Finding(
            "joining", f"{names} join{'s' * one}", "a worker adopts the global model, then it makes its first steps"
        )
    if not advancing:
        return Finding("no steps", "no worker makes steps", "workers answer, but their step counters stand still")
    if quorum != "all" and advancing < quorum:  # no round can succeed, whether one is open at this moment or not
        few = quorum - advancing
        return Finding(
            "below quorum",
            f"quorum {advancing}/{quorum}",
            f"needs {few} more worker{'s' * (few > 1)} to merge: start {'some' if few > 1 else 'one'}, "
            f"or anabranch set URL rounds.quorum={advancing}",
        )
    return None


def _left_at(state: State) -> float:
    """When the last worker said farewell; long ago if none did."""
    everybody: list[Member | Departed] = [*state.departed, *state.members.values()]
    return max((one.seen_at for one in everybody if one.role == "worker" and one.left), default=-math.inf)


def _may_yet_step(member: Member, state: State, now: float) -> bool:
    """Whether its first step may still be under way, or the first one that this leader sees."""
    patience_s = max(PATIENCE_S, eligibility.stuck_after_s(member, state))
    return member.stepped_at is None and now - member.joined_at <= patience_s


def _merges_nothing(state: State, now: float, waits: Finding | None, silent: Finding | None) -> Finding | None:
    """The run merges nothing, whatever the reason. `waits`: what it waits for before a round opens; `silent`: whose
    answers it waits for then."""
    if (reason := standstill.reason(state, now)) is None:
        return None
    remedy = "anabranch tape URL says what became of each round"
    if waits is not None:
        reason = waits.says
    elif silent is not None:
        reason, remedy = silent.says, silent.remedy
    return Finding("standstill", f"nothing is merged although workers train: {reason}", remedy)


def _waits_for_answers(state: State, now: float) -> Finding | None:
    """Others have answered, and a merge needs workers that should have by now: perhaps their heartbeats arrive, and
    nothing larger does."""
    quorum, silent, most = state.spec.rounds.quorum, dict[int, Member](), 0
    for fragment in state.fragments:
        round_, answered = state.round_of(fragment.index), eligibility.counting(fragment, state)
        passed_s = math.inf if state.failure else now - round_.opened_at if round_ is not None else 0.0
        if passed_s <= SAID_AFTER_S or not answered or (quorum != "all" and len(answered) >= quorum):
            continue
        heard = fragment.in_hand.keys() | fragment.refused.keys()
        late = {
            member.incarnation: member
            for member in eligibility.callable_for(fragment, state, now)
            if member.incarnation not in heard
            and passed_s > SAID_AFTER_S + member.step_s + eligibility.PATIENCE * member.transfer_s
        }
        silent, most = silent | late, max(most, len(answered)) if late else most
    if not silent:
        return None
    names, one = several([member.name for _, member in sorted(silent.items())]), len(silent) == 1
    return Finding(
        "below quorum",
        f"quorum {most}/{most + len(silent) if quorum == 'all' else quorum}: {names} {'has' if one else 'have'} not "
        "answered",
        f"look at {'its log and its' if one else 'their logs and their'} network; to merge without "
        f"{'it' if one else 'them'}: anabranch set URL rounds.quorum={most}",
    )


def _waits_to_open(state: State, now: float) -> Finding | None:
    """A round is due and cannot open yet."""
    if state.due_at is None or now - state.due_at <= SAID_AFTER_S:
        return None
    longest_s, wanted = eligibility.longest_step_s(state, now), eligibility.wanted(state, now)
    able = max(len(eligibility.able_for(fragment, state, now)) for fragment in state.fragments)
    why = {member.name: eligibility.condition(member, state, now, longest_s) for member in _live(state)}
    others = [f"{name}: {condition}" for name, condition in sorted(why.items()) if condition != "live"]
    reason = f" ({several(others)})" if others else ": the others have yet to adopt"
    return Finding("below quorum", f"quorum {able}/{wanted}{reason}", "a round opens once enough can answer it")


# --- what is wrong although it goes on ----------------------------------------------------------------------


def _diverged(state: State, now: float) -> Finding | None:
    members = [member for member in state.members.values() if member.live and member.diverged]
    if not members:
        return None
    return Finding(
        "diverged",
        f"{_whose(members)} loss is not a number",
        "what is not finite is never merged; look at its data and its learning rate, and start it again",
    )


def _vanished_workers(state: State, now: float) -> Finding | None:
    """Workers that fell silent without a farewell lately, and are not back."""
    here = {member.name for member in _live(state)}
    everybody: list[Member | Departed] = [*state.departed, *state.members.values()]
    last = {member.name: member for member in everybody if member.role == "worker"}  # life of each name
    away = {name: now - member.seen_at for name, member in last.items() if member.vanished and name not in here}
    gone = {name: seconds for name, seconds in away.items() if seconds <= NEWS_S}
    if len(gone) < NOTED * (len(here) + len(gone)) or not gone:
        return None
    minutes, one = math.ceil(max(gone.values()) / 60), len(gone) == 1
    within = "minute" if minutes == 1 else f"{minutes} minutes"
    return Finding(
        "vanished workers",
        f"{len(gone)} of {len(here) + len(gone)} workers vanished in the last {within}: {several(sorted(gone))}",
        f"look at {'its machine' if one else 'their machines'}, or start {'it' if one else 'them'} again; "
        f"this is said for {NEWS_S / 60:.0f} minutes",
    )


def _rising_loss(state: State, now: float) -> Finding | None:
    losses = [loss for _, loss in state.heldout]
    best = min(losses, default=0.0)
    if len(losses) <= MEASURED or min(losses[-MEASURED:]) <= best + RISEN * abs(best):
        return None
    return Finding(
        "rising loss",
        f"the held-out loss rises: {losses[-1]:.3f} now, {best:.3f} at best",
        "lower the learning rate, or go back to a checkpoint: anabranch restore",
    )


def _rounds_too_fast(state: State, now: float) -> Finding | None:
    """Rounds have no slack, and the grace window is too short for much of the work."""
    parts = {member.name: shares for member in _live(state) if (shares := goodput.shares(member)) is not None}
    steps = state.averages.steps_needed(state.pacing)
    if steps is None or not parts:
        return None
    merged = sum(shares["merged"] for shares in parts.values()) / len(parts)
    if merged >= FEW and min(shares["merged"] for shares in parts.values()) >= goodput.LOW:
        return None
    averages, live = state.averages, len(_live(state))
    interval_s = averages.interval_s(state.pacing)
    return Finding(
        "rounds too fast",
        f"{len(participating(state))} of {live} workers contribute: {1 - merged:.0%} of the newest work is not "
        f"merged, since a round takes {brief(averages.takes_s)} s and one is due every {brief(interval_s)} s",
        f"anabranch set URL rounds.inner_steps={steps}",
    )


def _refused_work(state: State, now: float) -> Finding | None:
    members = [member for member in _live(state) if member.refused_for]
    if not members:
        return None
    return Finding(
        "refused work",
        f"{_whose(members)} contributions are refused: {members[0].refused_for}",
        "the others go on; " * (len(members) < len(_live(state)))
        + "look at its log and its learning rate, and start it again",
    )


def _doubtful_work(state: State, now: float) -> Finding | None:
    """Of workers that are set aside, or that claim more than counts."""
    found = [(member, said) for member in _live(state) if (said := doubted(member)) is not None]
    if not found:
        return None
    member, says = found[0]
    others = len(found) - 1
    more = f" (and {others} other{'s' * (others > 1)} alike)" if others else ""
    if member.standing.aside:
        remedy = f"look at its data; anabranch admit URL {member.name} lets it in at once"
    else:
        remedy = "if it is that fast: anabranch set URL limits.speed_factor=…"
    return Finding("doubtful work", says + more, remedy)


def doubted(member: Member) -> str | None:
    """What the others' work says against a member's own."""
    if member.standing.aside:
        return f"{member.name} is set aside: its work has nothing in common with the others'"
    return member.overclaims or None


def _wasted_work(state: State, now: float) -> Finding | None:
    found = [(member, said) for member in _live(state) if (said := wasted(member, state)) is not None]
    if not found or _rounds_too_fast(state, now) is not None:
        return None
    says, remedy = found[0][1]
    others = len(found) - 1
    more = f" (and {others} other{'s' * (others > 1)} alike)" if others else ""
    return Finding("wasted work", says + more, remedy)


def complaint(member: Member, state: State) -> str | None:
    """What is wrong with one member's work, in a sentence."""
    if member.live and member.diverged:
        return f"{member.name}'s loss is not a number"
    if member.live and member.refused_for:
        return f"{member.name}'s contributions are refused: {member.refused_for}"
    if member.live and (doubt := doubted(member)) is not None:
        return doubt
    if member.live and not eligibility.helps(member, state):
        return "; ".join(_too_late(member, state))
    return "; ".join(said) if (said := wasted(member, state) or unsettled(member, state)) is not None else None


def wasted(member: Member, state: State) -> tuple[str, str] | None:
    """Why most of a member's work is in vain, and which setting changes that."""
    parts = goodput.shares(member)
    if parts is None or parts["merged"] >= goodput.LOW or not member.live or member.standing.aside:
        return None
    of = f"of {member.name}'s tokens {parts['merged']:.0%} were merged lately"
    if parts["rejected"] > parts["discarded"]:
        says = f"{of}: {parts['rejected']:.0%} came after their round had closed or were refused, as the tape says"
        if (steps := state.averages.steps_needed(state.pacing)) is not None:
            return says, f"there is time to wait for it with rounds.inner_steps={steps}"
        return says, "a larger rounds.grace_factor waits longer"
    says = f"{of}: {parts['discarded']:.0%} were discarded when a newer version took the place of that work"
    if state.spec.workers.adoption == "overwrite":
        return says, 'workers.adoption = "rebase" with workers.rebase_above = 0.1 keeps it'
    return says, "a smaller workers.rebase_above keeps it"


def _unsettled_work(state: State, now: float) -> Finding | None:
    found = [said for member in _live(state) if (said := unsettled(member, state)) is not None]
    if not found or standing(state, now) is not None:
        return None
    says, remedy = found[0]
    others = len(found) - 1
    return Finding("unsettled work", says + f" (and {others} other{'s' * (others > 1)} alike)" * (others > 0), remedy)


def unsettled(member: Member, state: State) -> tuple[str, str] | None:
    """Why a worker has no share to show although it trains and the run merges: nothing of it arrives."""
    life_s = state.averages.life_s(state.pacing) or 0.0
    usual_s = IDLE_SPANS * life_s + eligibility.PATIENCE * member.transfer_s
    if not member.live or not member.is_worker or not 0 < usual_s < member.lately.idle * life_s:
        return None
    steps = round(goodput.waiting(member, state) * max(1, member.steps) / max(1, member.processed))
    if steps <= IDLE_SPANS * state.pacing.inner_steps:
        return None
    return (
        f"nothing of {member.name}'s last {steps:,} steps has arrived, while the run merged others' work",
        "look at its log and its network; anabranch tape URL says what became of its rounds",
    )


def _slow_network(state: State, now: float) -> Finding | None:
    found = [member for member in _live(state) if not eligibility.helps(member, state)]
    if not found:
        return None
    says, remedy = _too_late(found[0], state)
    others = len(found) - 1
    more = f" (and {others} other{'s' * (others > 1)} alike)" if others else ""
    return Finding("slow network", says + more, remedy)


def _too_late(member: Member, state: State) -> tuple[str, str]:
    """Why the work of a distant worker hardly helps, and what changes that."""
    averages, pacing, codec = state.averages, state.pacing, state.spec.workers.codec
    says = (
        f"{member.name}'s network takes {brief(member.transfer_s)} s for a fragment, and the model changes every "
        f"{brief(averages.life_s(pacing))} s: its work hardly helps"
    )
    smaller = "" if codec in COARSE else ', or begin a run with workers.codec = "int4"'
    if pacing.adaptive:
        return says, f"H = {pacing.inner_steps} is best for all together; a faster network would help{smaller}"
    steps = pacing.fragments * math.ceil(member.transfer_s / (averages.step_s or 1.0) / pacing.fragments)
    return says, f"anabranch set URL rounds.inner_steps={steps}{smaller}"


def _wrong_books(state: State, now: float) -> Finding | None:
    members = [member for member in state.members.values() if any(member.imbalances.values())]
    if not members:
        return None
    tokens = weighted([abs(members[0].imbalances.get(f.index, 0)) for f in state.fragments], state.sizes)
    return Finding(
        "wrong books",
        f"{_whose(members)} ledger does not add up: {max(1, round(tokens)):,} tokens are unexplained",
        "nothing is merged twice; please report it with the run's tape",
    )


def _stuck_worker(state: State, now: float) -> Finding | None:
    return _in_condition(
        state,
        now,
        "stuck",
        "stuck worker",
        "makes no steps",
        "make no steps",
        "the others go on; look at its machine",
    )


def _slow_steps(state: State, now: float) -> Finding | None:
    return _in_condition(
        state, now, "step too long for H", "slow steps",
        "is too slow to take part: its step outlasts a whole cycle", "are too slow to take part",
        'workers.adoption = "rebase" keeps its work, or raise rounds.inner_steps',
    )  # fmt: skip


def _in_condition(
    state: State, now: float, condition: str, kind: str, one: str, many: str, remedy: str
) -> Finding | None:
    longest_s = eligibility.longest_step_s(state, now)
    members = [m for m in _live(state) if eligibility.condition(m, state, now, longest_s) == condition]
    if not members or len(members) == len(_live(state)):  # then it is what the run waits for
        return None
    names = several([member.name for member in members])
    return Finding(kind, f"{names} {one if len(members) == 1 else many}", remedy)


def _no_checkpoint(state: State, now: float) -> Finding | None:
    if not state.unsaved:
        return None
    return Finding(
        "no checkpoint",
        f"the last checkpoint was not written: {state.unsaved}",
        "training goes on; make room, or name another place with --checkpoints",
    )


def _no_evaluator(state: State, now: float) -> Finding | None:
    if state.heldout or state.merges < EVALUATED or state.spec.task.name == SYNTHETIC:
        return None
    known = any(member.register.task for member in _live(state))
    by = (
        "start one: anabranch evaluator URL"
        if known
        else "in a script of its own: anabranch.evaluator(url, model, loss)"
    )
    return Finding("no evaluator", "nobody measures the held-out loss", by)


_AILS: tuple[Callable[[State, float], Finding | None], ...] = (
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
    _wrong_books,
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
    newest = max((member.last_round for member in state.members.values()), default=0)
    horizon = max(0, newest - len(state.fragments))
    recent = {number for number, member in state.members.items() if member.live and member.last_round > horizon}
    return recent.union(*(fragment.in_hand.keys() for fragment in state.fragments))
