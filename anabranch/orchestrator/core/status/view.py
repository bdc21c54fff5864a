"""The status of a run. The page, `/api/status` and `anabranch status` share it, so they cannot disagree."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from statistics import median_high
from typing import Any

from anabranch.orchestrator.core.job import links, progress
from anabranch.orchestrator.core.ledger import weighted
from anabranch.orchestrator.core.members import deferral, distance
from anabranch.orchestrator.core.rounds import eligibility
from anabranch.orchestrator.core.state import Departed, Earlier, JobState, Member, Round, State
from anabranch.orchestrator.core.status import diagnosis, goodput
from anabranch.queue.protocol.messages import DATASET_SIZE, MAX_LOGGED

_PHASES = {"overtime": "grace", "short": "collecting"}  # simplified round stages

MAX_SHARES = 64  # workers whose share of the examples is listed
MAX_STORED = 2**63 - 1  # The curves are stored with msgpack.
MIN_TEXT_TOKENS = 4  # of an example

LEDGER = ("processed", "applied", "rejected", "discarded", "lost", "pending")
CLOSED = ("all arrived", "grace expired", "abandoned")
_OF_A_SPARE = ("live", "deferred", "waits for a merge", "out of data", "joining", "evaluating")
_FINE = ("live", "deferred", "waits for a merge", "out of data", "joining", "leaving", "left", "evaluating")
MIN_SHARE = 0.005  # A smaller one would be shown as 0 %.

#: The planner's causes whose names need more words.
_WORDS = {
    "division": "dividing the work",
    "further batches": "extra batches",
    "synchronization": "handling updates",
    "waiting": "waiting for merges",
    "exchange": "exchanging gradients",
    "snapshots": "sending the model to the host",
    "end": "the final merge",
    "unexplained": "other",
}


def view(state: State, now: float) -> dict[str, Any]:
    """Return a JSON-serializable status. Durations are in seconds, and tokens are parameter-weighted."""
    longest_s = eligibility.longest_step_s(state, now)
    members = sorted(state.members.values(), key=lambda m: (m.role, m.name, m.incarnation))
    return {
        "run": state.spec.name,
        "phase": diagnosis.phase(state, now),
        "findings": [finding.plain() for finding in diagnosis.findings(state, now)],
        "timeline": state.timeline,
        "tokens": state.tokens,
        "trained": _trained(state),
        "parameters": sum(state.sizes),
        "trains": _trains(state),
        "script": diagnosis.is_for_scripts(state),
        "settings": _settings(state),
        "rounds": {name: state.counts.get(name, 0) for name in CLOSED},
        "refused": {k: v for k, v in sorted(state.counts.items()) if k not in CLOSED},
        "open": [_round(state, r, now) for _, r in sorted(state.rounds.items())],
        "fragments": [{"version": f.version, "in_hand": len(f.in_hand), "size": f.size} for f in state.fragments],
        "averages": _averages(state),
        "members": [_member(state, m, now, longest_s) for m in members],
        "departed": [_departed(d) for d in state.departed],
        "earlier": [{"name": name, "role": "worker", **_earlier(e)} for name, e in sorted(state.earlier.items())],
        "live": sum(m.live and m.is_worker for m in members),
        "participating": len(diagnosis.participating(state)),
        "heldout": [list(point) for point in state.heldout],
        "samples": [dict(vars(sample)) for sample in state.scores.samples],
        **_reported(state, members),
        "data": _data(state),
        "progress": _progress(state),
        "job": _job(state),
        "goodput": goodput.goodput(state),
        "memory": state.memory,
        "bytes_sent": state.bytes_sent,
    }


def quorum_line(state: State, round_: Round) -> str | None:
    """Return a text such as `quorum 1/2` while a round is below its quorum, and otherwise None."""
    arrived = len(eligibility.counting(state.fragments[round_.fragment], state))
    quorum = eligibility.quorum_of(round_, state)
    if arrived < quorum:
        return f"quorum {arrived}/{quorum}"
    return None


def _trains(state: State) -> str:
    """Which model on which data, as far as the definition names them."""
    task = state.spec.task
    if not any(member.register.task for member in state.members.values()):  # custom training loops
        return ""
    named = [str(value) for key in ("model", "data") if (value := task.options.get(key)) is not None]
    return ", ".join([task.name, *named])


def _trained(state: State) -> int:
    """Return the tokens that workers have trained, whether or not the run's model has them yet."""
    sizes = state.sizes
    present = [member_ledger(member, sizes)["processed"] for member in state.members.values() if member.is_worker]
    former: list[Departed | Earlier] = [*state.departed, *state.earlier.values()]
    summed = state.summed_parameter_tokens // max(1, sum(sizes)) + (state.lockstep.tokens if state.lockstep else 0)
    return min(round(sum(present) + sum(one.processed for one in former)) + summed, MAX_STORED)


def _reported(state: State, members: Sequence[Member]) -> dict[str, Any]:
    """Summarize live members' reports: the median learning rate, and the mean of each custom metric.

    A metric that no live member reports keeps its last value.
    """
    reports = [member.report for member in members if member.live and member.report is not None]
    rates = [report.learning_rate for report in reports if report.learning_rate is not None]
    logged: dict[str, list[float]] = {}
    for report in reports:
        for name, value in report.logged.items():
            if value is not None and name != DATASET_SIZE:
                logged.setdefault(name, []).append(value)
    means = {name: sum(v / len(values) for v in values) for name, values in logged.items()}
    metrics = dict(list((state.scores.logged | means).items())[:MAX_LOGGED])
    return {"learning_rate": median_high(rates) if rates else None, "logged": metrics}


def _settings(state: State) -> dict[str, Any]:
    spec = state.spec
    rounds = state.pacing.model_dump(
        include={"quorum", "adaptive", "fragments", "in_flight", "grace_factor", "grace_cap_s"}
    )
    workers = spec.workers.model_dump(include={"heartbeat_s", "codec", "adoption"})
    merge = spec.merge.model_dump(include={"outer_lr", "outer_momentum"})
    return {**rounds, "inner_steps": state.inner_steps, **workers, **merge, "task": spec.task.name}


def _averages(state: State) -> dict[str, Any]:
    return {**vars(state.averages), "slack_s": state.averages.slack_s(state.pacing)}


def _round(state: State, round_: Round, now: float) -> dict[str, Any]:
    fragment = state.fragments[round_.fragment]
    age = now - round_.opened_at
    grace_left = None
    if round_.stage in ("grace", "overtime") and round_.quorum_at is not None and round_.grace_s is not None:
        grace_left = max(0.0, round_.quorum_at + round_.grace_s - now)
    return {
        "round": round_.number,
        "fragment": round_.fragment,
        "base": round_.base,
        "age_s": age,
        "called": [state.members[i].name for i in sorted(round_.called) if i in state.members],
        "arrived": [state.members[i].name for i in sorted(fragment.in_hand) if i in state.members],
        "missing": [m.name for m in eligibility.missing(round_, state)],
        "quorum": eligibility.quorum_of(round_, state),
        "phase": _PHASES.get(round_.stage, round_.stage),
        "waits_for": quorum_line(state, round_),
        "grace_s": round_.grace_s,
        "grace_left_s": grace_left,
        "deadline_left_s": max(0.0, round_.deadline_s - age),
    }


def _member(state: State, member: Member, now: float, longest_s: float) -> dict[str, Any]:
    sizes = state.sizes
    report = member.report
    behind = [f.version - v for f, v in zip(state.fragments, member.adopted, strict=False)]
    if state.lockstep is not None and member.incarnation in state.lockstep.deal.replicas:
        behind = []  # The run's versions come from the replicas, which never adopt them.
    condition = eligibility.condition(member, state, now, longest_s)
    return {
        "incarnation": member.incarnation,
        "name": member.name,
        "label": member.register.label,
        "role": member.role,
        "device": member.register.device,
        "condition": condition,
        "activity": _activity(state, member, condition),
        "gone": member.gone,
        "seen_s": now - member.seen_at,
        "steps": member.steps,
        "step_s": member.step_s,
        "loss": member.loss,
        "lately": goodput.shares(member),
        "complaint": diagnosis.complaint(member, state),
        "heldout_loss": report.heldout_loss if report is not None and not member.is_worker else None,
        "last_round": member.last_round,
        "behind": max(behind, default=0),
        **member_ledger(member, sizes),
        "summed": state.job.summed_tokens.get(member.name, 0) if state.job is not None else 0,
        "bytes_sent": report.bytes_sent if report is not None else 0,
        "memory_bytes": report.memory_bytes if report is not None else 0,
        "logged": report.logged if report is not None else {},
        "leases": len(member.leases),
        "network": distance.explain(member),
        "serving": _serving(state, member),
    }


def _activity(state: State, member: Member, condition: str) -> str:
    if condition not in _OF_A_SPARE or not state.is_spare(member):
        return condition
    return "resting spare" if member.incarnation in state.plan.resting else "spare"


def member_ledger(member: Member, sizes: Sequence[int]) -> dict[str, float]:
    """Return a member's token ledger. Pending tokens are derived, so it balances even if the member lags behind."""
    account = member.account
    wrong = [member.imbalances.get(index, 0) for index in range(len(sizes))]
    discarded = [known[1] for known in member.known]
    decided = [account.settled(index) + gone + wrong[index] for index, gone in enumerate(discarded)]
    processed = [max(known[0], total) for known, total in zip(member.known, decided, strict=True)]
    return {
        "processed": weighted(processed, sizes),
        **account.weighted(sizes),
        "discarded": weighted(discarded, sizes),
        "pending": weighted([all_ - total for all_, total in zip(processed, decided, strict=True)], sizes),
        "unexplained": weighted([abs(difference) for difference in wrong], sizes),
    }


def _serving(state: State, member: Member) -> dict[str, Any] | None:
    serving = member.serving
    if serving is None or (load := member.load) is None:
        return None
    return {
        "pressure": load.pressure,
        "expected": serving.expected,
        "saved_up": serving.credit,
        "period_s": deferral.period_s(state),
        "says": deferral.explain(member, state),
        "watched_s": serving.age_s,
        "synchronizations": serving.synchronizations,
        "synchronizing_s": serving.took_s,
        "deferrals": serving.deferrals,
        "requests": load.requests,
        "late": load.late,
        "latency_s": load.latency_s / load.requests if load.requests else None,
        "requests_meanwhile": serving.requests,
        "late_meanwhile": serving.late,
    }


def _progress(state: State) -> float | None:
    """Return the share of the job that workers have taken. Ranges count as done only a cycle later."""
    job = state.job
    if job is not None and (length := progress.length(state, job)):
        return min(1.0, job.done / length)
    if job is not None and job.recipe.is_unchanged_loop:
        return 1.0 if job.stage == "trained" else None
    data = state.data
    if data is None or (epochs := state.spec.data.epochs) is None:
        return None
    begun = sum(lease.delivered / lease.stop for member in state.members.values() for lease in member.leases.values())
    return min(1.0, (data.done + begun) / (data.ranges * epochs))


def _job(state: State) -> dict[str, Any] | None:
    """Summarize the shared job. A task's job has no `steps`, nor has one whose length is unknown."""
    job = state.job
    if job is None:
        return None
    recipe = job.recipe
    members = state.members
    step = int((job.done + 0.5) / recipe.batch)
    if not recipe.is_unchanged_loop:
        step = min(recipe.steps, step)
    return {
        "stage": job.stage,
        "lockstep": recipe.lockstep,
        "method": recipe.method_sentence if recipe.is_of_a_script else "",
        "step": step if recipe.is_of_a_script else None,
        "first_step": recipe.start,
        "steps": recipe.steps or None,
        "expected_steps": expected_steps(state, step) if job.stage == "training" else None,
        "time_shares": time_shares(state.plan.seconds),
        "batch": recipe.batch,
        "tokens_since_snapshot": job.lockstep.tokens if job.lockstep is not None else 0,
        "has_text": _has_text(state, job),
        "batches": {members[number].name: part for number, part in job.batches.items() if number in members},
        "spares": [members[number].name for number in job.spares if number in members],
        "slow_spares": [members[number].name for number in links.slow_spares(state, job)],
        "discount": job.discount,
        "speedup": progress.speedup(state, job) if job.stage == "training" else None,
        "is_measured": progress.measured_speedup(state, job) is not None,
        "shares": _shares(state, job),
    }


def _has_text(state: State, job: JobState) -> bool:
    """Whether the job's tokens are those of a text. Other scripts count one for each example."""
    examples = job.done - job.recipe.start * job.recipe.batch
    return not job.recipe.is_unchanged_loop and 0 < MIN_TEXT_TOKENS * examples <= _trained(state)


def _shares(state: State, job: JobState) -> dict[str, float]:
    """Return the part of a script's examples that each worker has trained.

    They add up to more than 1 if the workers of an unchanged loop train further batches.
    """
    if job.lockstep is not None:
        summed = Counter(job.lockstep.items)
        return {name: count / max(1, summed.total()) for name, count in summed.most_common(MAX_SHARES)}
    done = job.done - job.recipe.start * job.recipe.batch  # A host that has moved knows only the later work.
    if not job.recipe.is_of_a_script or done <= 0:
        return {}
    local = Counter({name: round(one.processed) for name, one in state.earlier.items()})
    everyone: list[Member | Departed] = [*state.members.values(), *state.departed]
    for one in everyone:
        if one.role == "worker":
            local[one.name] += round(one.processed)
    if not job.recipe.is_unchanged_loop:  # A trainer's workers count tokens.
        scale = max(0.0, done - sum(job.summed_items.values())) / max(1, local.total())
        local = Counter({name: round(scale * tokens) for name, tokens in local.items()})
    local.update(job.summed_items)
    whole = max(done, *local.values(), 1)  # The job's position lags behind its fastest worker.
    return {name: examples / whole for name, examples in local.most_common(MAX_SHARES)}


def _data(state: State) -> dict[str, Any] | None:
    """Summarize the shared dataset's queue, or return None if the run has none."""
    data = state.data
    if data is None or data.in_order:
        return None
    leased = [lease for member in state.members.values() for lease in member.leases.values()]
    return {
        "epoch": data.epoch + 1,
        "epochs": state.spec.data.epochs,
        "items": data.items,
        "ranges": data.ranges,
        "handed_out": data.next,
        "leased": len(leased),
        "waiting": len(data.returned),
        "done": data.done,
        "redone_items": data.redone,
        "unfinished": {str(epoch + 1): left for epoch, left in sorted(data.left.items())},
    }


def _departed(departed: Departed) -> dict[str, Any]:
    extra = {"condition": "left" if departed.left else "gone", "pending": 0.0}
    return {**vars(departed), **extra, "unexplained": _unexplained(departed)}


def _earlier(earlier: Earlier) -> dict[str, float]:
    figures = {column: getattr(earlier, column, 0.0) for column in LEDGER}
    return {**figures, "unexplained": _unexplained(earlier)}


def _unexplained(gone: Departed | Earlier) -> float:
    return abs(gone.processed - gone.applied - gone.rejected - gone.discarded - gone.lost)


def activity_of(member: Mapping[str, Any]) -> str:
    """Return the word by which people see a member's state. An older leader gives only its condition."""
    return str(member.get("activity") or member["condition"])


def needs_attention(member: Mapping[str, Any]) -> bool:
    return member["condition"] not in _FINE or member["complaint"] is not None


def ledger_rows(current: dict[str, Any]) -> list[dict[str, Any]]:
    """Sum the token ledger by worker name. Each row balances, up to `unexplained`."""
    rows: dict[str, dict[str, Any]] = {}
    columns = (*LEDGER, "unexplained")
    for item in [*current["members"], *current["departed"], *current.get("earlier", ())]:  # an older leader has none
        if item["role"] == "worker":
            row = rows.setdefault(item["name"], {"name": item["name"], **dict.fromkeys(columns, 0.0)})
            for column in columns:
                row[column] += item.get(column, 0.0)
    return [rows[name] for name in sorted(rows)]


def expected_steps(state: State, step: int) -> int | None:
    """Return the batch at which an unchanged loop says that it will end, unless it has passed that."""
    capacities = [member.capacity for member in state.members.values() if member.live]
    end = max((one.pace.revealed_batches for one in capacities if one and one.pace), default=0)
    return end if end > step else None


def time_shares(seconds: dict[str, float]) -> list[dict[str, Any]]:
    """Divide a plan's time by cause, the largest first. A job that beats its forecast has a negative cause."""
    total = sum(max(0.0, part) for part in seconds.values())
    return [
        {"cause": cause, "words": _WORDS.get(cause, cause), "share": part / total}
        for cause, part in sorted(seconds.items(), key=lambda item: -item[1])
        if part > MIN_SHARE * total
    ]
