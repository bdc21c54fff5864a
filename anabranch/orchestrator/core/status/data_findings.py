"""Findings about the data that workers train on."""

from __future__ import annotations

from collections.abc import Sequence

from anabranch.orchestrator.core.members import agreement, datasets
from anabranch.orchestrator.core.rounds import credit, weighting
from anabranch.orchestrator.core.state import Member, State
from anabranch.orchestrator.core.status.findings import Finding, several
from anabranch.queue.protocol.messages import DATASET_SIZE
from anabranch.spec import SYNTHETIC


def disagreeing_workers(state: State, now: float) -> Finding | None:
    """Report workers that disagree with the others and are exempt from quarantine."""
    found = agreement.tolerated(state)
    if not found:
        return None
    message = f"updates of {_names(found)} disagree with the others' and are still merged"
    remedy = (
        "this is normal if their data differs; if it should not, check it, "
        "or quarantine such workers: anabranch set URL limits.quarantine=all"
    )
    workers = _contributors(state)
    rates = [rate for m in workers if (rate := credit.speed(m) * m.processed / max(1, m.steps)) > 0]
    unequal = state.spec.merge.by_tokens and rates and max(rates) >= weighting.UNEQUAL_WEIGHT_RATIO * min(rates)
    if unequal and not all(member.shares_data for member in found):
        message += ", but token weighting favors the data of faster workers"
        remedy = f"if each has its own data: anabranch set URL merge.weighting={weighting.balanced(state)}"
    return Finding("disagreeing workers", message, remedy)


def dataset_size(state: State, now: float) -> Finding | None:
    """Report workers that `merge.weighting = "dataset"` cannot weight by the size they gave."""
    if state.spec.merge.weighting != "dataset":
        return None
    workers = _contributors(state)
    sizes = datasets.sizes(state)
    weights = datasets.weights(state)
    problems = []
    missing = [m for m in workers if m.incarnation not in sizes]
    if missing:
        problems.append(f"the dataset size of {_names(missing)} is missing or invalid and counts as the median")
    capped = [m for m in workers if sizes.get(m.incarnation, 0) > weights[m.incarnation]]
    if capped:
        problems.append(f"the dataset size of {_names(capped)} is capped at {datasets.SIZE_CAP} times the median")
    if not problems:
        return None
    return Finding(
        "dataset size",
        "; ".join(problems),
        f'call session.log({{"{DATASET_SIZE}": len(dataset)}}) with the same unit on every worker, '
        "or anabranch set URL merge.weighting=equal",
    )


def duplicate_batches(state: State, now: float) -> Finding | None:
    """Report workers whose updates nearly equal another's in most fragments. One fragment is no evidence: weight
    decay alone moves unused weights alike on every worker."""
    if state.spec.task.name == SYNTHETIC:  # Its workers have no data, and all make the same steps.
        return None
    own = {member.name: member for member in _contributors(state) if not member.shares_data}
    found: set[str] = set()
    for name, member in own.items():
        twins = [twin for twin in member.twins.values() if twin in own]
        if 2 * len(twins) > len(member.twins):
            found |= {name, *twins}
    if not found:
        return None
    return Finding(
        "duplicate batches",
        f"{several(sorted(found))} send nearly identical updates: they probably train on the same batches",
        "seed each worker's data order with session.data_seed",
    )


def _contributors(state: State) -> list[Member]:
    return [member for member in state.members.values() if member.live and member.last_round]


def _names(members: Sequence[Member]) -> str:
    return several(sorted(member.name for member in members))
