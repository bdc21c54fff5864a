"""Gives the stored state of an earlier release its present form, before `stored_state.py` validates it.

Most fields that were added have a default which suits an earlier run too, and need nothing here.
"""

from __future__ import annotations

from typing import Any

from anabranch.orchestrator.core.ledger import COLUMNS, weighted
from anabranch.orchestrator.core.state import DEPARTED_KEPT, OTHERS


def migrate(state: dict[str, Any], members: list[dict[str, Any]]) -> None:
    """Complete the stored values of a `State` and of its members, in place."""
    for final in state["departed"]:
        final.setdefault("seen_at", 0.0)
    if "earlier" not in state:
        state["earlier"] = _forgotten_ledgers(state)
    for member in members:
        if "shares_data" not in member:
            member["shares_data"] = bool(member.get("leases") or member.get("wants"))
            standing = member.setdefault("standing", {})
            standing["shared"] = standing.get("aside", False) and member["shares_data"]


def _forgotten_ledgers(state: dict[str, Any]) -> dict[str, dict[str, float]]:
    """Compute `State.earlier` from the run's totals, less those of the incarnations that it still lists."""
    books = state.get("departed_books")
    if len(state["departed"]) < DEPARTED_KEPT or not books:
        return {}
    sizes = [fragment["size"] for fragment in state["fragments"]]
    totals = {}
    for index, column in enumerate(COLUMNS):
        booked = weighted([row[index] for row in books], sizes)
        totals[column] = max(0.0, booked - sum(final[column] for final in state["departed"]))
    return {OTHERS: totals | {"processed": sum(totals.values())}}
