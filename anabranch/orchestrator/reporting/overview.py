"""The leader's status: the core's view, throughput, and findings from outside the core."""

from __future__ import annotations

from typing import Any

from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.core.status import findings
from anabranch.orchestrator.core.status.findings import Finding
from anabranch.orchestrator.core.status.view import view
from anabranch.orchestrator.reporting.event_log import EventLog
from anabranch.orchestrator.reporting.history import RunHistory
from anabranch.orchestrator.reporting.replicas import Replicas


def current_status(
    state: State,
    now: float,
    event_log: EventLog,
    history: RunHistory,
    replicas: Replicas,
    merging: Finding | None = None,
) -> dict[str, Any]:
    """`now` is the core's clock, and `merging` is the finding about mergers or the speed of merges, if any."""
    shown = view(state, now)
    found = [*shown["findings"], *(finding.plain() for finding in beside(event_log, replicas, merging))]
    shown["findings"] = sorted(found, key=lambda finding: list(findings.KINDS).index(finding["kind"]))
    return shown | history.figures()


def beside(event_log: EventLog, replicas: Replicas, merging: Finding | None) -> list[Finding]:
    found = [merging, replicas.trouble, findings.no_event_log() if event_log.failing else None]
    return [finding for finding in found if finding is not None]
