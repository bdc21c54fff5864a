"""What people see of a run while it is led: the core's picture, and how fast it goes."""

from __future__ import annotations

from typing import Any

from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.core.status import findings as troubles
from anabranch.orchestrator.core.status.findings import Finding
from anabranch.orchestrator.core.status.view import view
from anabranch.orchestrator.reporting.history import History
from anabranch.orchestrator.reporting.replicas import Replicas
from anabranch.orchestrator.reporting.tape import Tape


def picture(
    state: State, now: float, tape: Tape, history: History, replicas: Replicas, merging: Finding | None = None
) -> dict[str, Any]:
    """`now`: of the core's clock; `merging`: what is wrong with that."""
    shown = view(state, now)
    findings = [*shown["findings"], *(finding.plain() for finding in beside(tape, replicas, merging))]
    shown["findings"] = sorted(findings, key=lambda finding: list(troubles.KINDS).index(finding["kind"]))
    return {**shown, "pace": history.pace(), "began": history.began}


def beside(tape: Tape, replicas: Replicas, merging: Finding | None) -> list[Finding]:
    """What is wrong that the core cannot see."""
    found = [merging, replicas.trouble, troubles.no_tape() if tape.failing else None]
    return [finding for finding in found if finding is not None]
