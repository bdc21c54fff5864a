"""Response bodies of the status page's API."""

from __future__ import annotations

import json
import math
import shlex
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from anabranch._version import VERSION
from anabranch.errors import UsageError
from anabranch.orchestrator.core.status import diagnosis, findings
from anabranch.orchestrator.core.status.view import ledger_rows, needs_attention
from anabranch.orchestrator.reporting import history, overview
from anabranch.orchestrator.reporting.event_log import ROUTINE
from anabranch.orchestrator.storage.checkpoints import FOLDER
from anabranch.queue.client.connection import connect
from anabranch.queue.protocol.records import look_back, read_event_log

if TYPE_CHECKING:
    from redis.asyncio import Redis

    from anabranch.orchestrator.synchronizer import Synchronizer

MEMBERS_SHOWN = 50  # at a time; those that need attention come first
EVENTS_SHOWN = 100
CHECKPOINTS_SHOWN = 8  # and the best
MAX_ITEMS = 1000  # members or events in one answer


def current_status(synchronizer: Synchronizer) -> dict[str, Any]:
    """Return the run's status as the page and its API show it."""
    shared: dict[str, Any] = {
        "release": VERSION,
        "run": synchronizer.keys.run,
        "url": synchronizer.url.redacted,
        "address": address(synchronizer),
        "hearing": synchronizer.receiving,
        "leader": synchronizer.term is not None,
        "time": time.time(),  # as events have it
        "host": synchronizer.host.status() if synchronizer.host is not None else None,
    }
    term = synchronizer.term
    trouble = synchronizer.trouble
    if term is None:
        findings.first(shared, trouble or findings.standby(synchronizer.standby_for))
        return findings.addressed(shared, address(synchronizer))
    now = synchronizer.clock.now
    event_log = synchronizer.event_log
    replicas = synchronizer.replicas
    shown = overview.current_status(
        term.core.state, now, event_log, term.history, replicas, term.global_model.trouble
    )
    if trouble is not None:
        findings.first(shown, trouble)
    if synchronizer.checkpoints is not None:
        checkpoint = synchronizer.checkpoints.latest
    else:
        checkpoint = None
    if synchronizer.checkpoints is not None:
        listed = synchronizer.checkpoints.listed
    else:
        listed = []
    shared["export"] = export_command(synchronizer)
    shared["checkpoints"] = [
        checkpoint._asdict() for checkpoint in listed if checkpoint.best or checkpoint in listed[-CHECKPOINTS_SHOWN:]
    ]
    shown = findings.addressed(shown, address(synchronizer))
    return {**shared, **shown, "epoch": term.epoch, "ledger": ledger_rows(shown), "checkpoint": checkpoint}


def address(synchronizer: Synchronizer) -> str:
    """Return the run's address for local commands: its folder, or else its URL if that has no password.

    The user of a launch's host works in the project, possibly on another machine, and names the launch's folder.
    """
    if synchronizer.host is not None and synchronizer.host.launch_folder:
        return synchronizer.host.launch_folder
    if synchronizer.directory is not None:
        return shlex.quote(str(synchronizer.directory.absolute()))  # A command may be pasted in any folder.
    return synchronizer.url.pasteable


def export_command(synchronizer: Synchronizer) -> str | None:
    """Return the command that exports a script's result, or else the best checkpoint, or else the newest."""
    if synchronizer.checkpoints is None or not (listed := synchronizer.checkpoints.listed):
        return None
    place = listed[-1].location.rpartition("/")[0]
    directory = synchronizer.directory
    inside = directory is not None and Path(place) == directory.absolute() / FOLDER
    where = address(synchronizer) if inside else shlex.quote(place)
    best = any(checkpoint.best for checkpoint in listed) and not (
        synchronizer.host and synchronizer.host.ends_on_newest
    )
    if best:
        return f"anabranch export {where} weights --best"
    return f"anabranch export {where} weights"


def health(synchronizer: Synchronizer) -> dict[str, Any]:
    """Report whether this process can lead or stand by, and the run's findings."""
    why = synchronizer.trouble
    core = synchronizer.core
    where = address(synchronizer)
    if core is not None:
        found = diagnosis.findings(core.state, synchronizer.clock.now)
    else:
        found = []
    model = synchronizer.global_model
    if model is not None:
        found += overview.beside(synchronizer.event_log, synchronizer.replicas, model.trouble)
    return {
        "ok": why is None,
        "why": why.at(where).sentence if why is not None else None,
        "findings": [finding.at(where).sentence for finding in found],
        "leader": core is not None,
        "release": VERSION,
    }


# --- members ------------------------------------------------------------------------------------------------


def select(shown: dict[str, Any], words: str = "", offset: int = 0, limit: int = MEMBERS_SHOWN) -> dict[str, Any]:
    """Members whose name, label or condition contains `words`, those that need attention first."""
    found = [
        member
        for member in shown.get("members", [])
        if words.lower() in f"{member['name']} {member['label']} {member['condition']} {member['role']}".lower()
        or (member["condition"] == "set aside" and words.lower() in "quarantined")  # the name that the page shows
    ]
    found.sort(key=lambda member: (not needs_attention(member), member["role"] != "worker", member["name"]))
    return {"total": len(found), "members": found[offset : offset + limit]}


def for_page(shown: dict[str, Any], price_per_hour: float | None = None) -> dict[str, Any]:
    """Reduce a status for streaming: one page of members, plus aggregates over all of them."""
    if "members" not in shown:
        return shown
    members = select(shown)["members"]
    here = {member["name"] for member in shown["members"]}
    names = {member["name"] for member in members}
    ledger = shown["ledger"]
    if len(ledger) > 1:
        total = {key: sum(row[key] for row in ledger) for key in ledger[0] if key != "name"}
    else:
        total = None
    hours = shown["pace"].get("worker_hours")
    return {
        **shown,
        "cost": hours * price_per_hour if hours is not None and price_per_hour is not None else None,
        "members": members,
        "others_serving": [m for m in shown["members"] if m["serving"] and m["name"] not in names][:MEMBERS_SHOWN],
        "departed": [{**final, "back": final["name"] in here} for final in shown["departed"]],
        "conditions": Counter(member["condition"] for member in shown["members"]),
        "ledger": [row for row in ledger if row["name"] in names or len(ledger) <= MEMBERS_SHOWN][:MEMBERS_SHOWN],
        "ledger_total": total,
        "ledger_rows": len(ledger),
    }


def one_member(synchronizer: Synchronizer, shown: dict[str, Any], name: str) -> dict[str, Any] | None:
    """Return a name's known incarnations and history, or None for an unknown name."""
    here = [member for member in shown.get("members", []) if member["name"] == name]
    before = [final for final in shown.get("departed", []) if final["name"] == name]
    if synchronizer.term is not None:
        series = synchronizer.term.history.members.get(name)
    else:
        series = None
    if not here and not before and series is None:
        return None
    return {
        "run": shown["run"],
        "name": name,
        "job": shown.get("job"),
        "here": here,
        "departed": before[::-1],
        "ledger": next((row for row in shown["ledger"] if row["name"] == name), None),
        "history": series.columns(history.MEMBER) if series is not None else None,
    }


# --- history and events -------------------------------------------------------------------------------------


def curves(synchronizer: Synchronizer) -> dict[str, Any]:
    """Return the run's history by column, and its held-out losses by tokens merged. A script has `steps`."""
    term = synchronizer.term
    if term is None:
        return {"run": None, "heldout": []}
    return {
        "run": term.history.run.columns(history.RUN),
        "heldout": [list(point) for point in term.core.state.heldout],
        "steps": (job := term.core.state.job) and (job.recipe.steps or None),
        "script_curves": synchronizer.host.script_curves() if synchronizer.host is not None else None,
    }


def latest_events(synchronizer: Synchronizer, number: int) -> list[dict[str, Any]]:
    """Return events newer than `number` (of this process's own numbering), oldest first."""
    return [event for event in synchronizer.event_log.recent if event["number"] > number][-EVENTS_SHOWN:]


async def events(
    synchronizer: Synchronizer, wanted: Callable[[dict[str, Any]], bool], after: int | None, before: str, limit: int
) -> dict[str, Any]:
    """Read the event log: oldest first after the id `after`, or else newest first from the cursor `before`."""
    async with _redis(synchronizer) as redis:
        if after is not None:
            found = await read_event_log(redis, synchronizer.keys, after)
            return {"events": list(filter(wanted, found))[:limit], "older": ""}
        chosen, older = await look_back(redis, synchronizer.keys, before, limit, wanted)
        return {"events": chosen, "older": older}


def chooser(kinds: Collection[str], name: str, *, rare: bool) -> Callable[[dict[str, Any]], bool]:
    """Return an event filter. Empty `kinds` and `name` match everything, and `rare` excludes routine events."""

    def wanted(event: dict[str, Any]) -> bool:
        if kinds:
            of_kind = event["kind"] in kinds
        else:
            of_kind = not (rare and event["kind"] in ROUTINE)
        return of_kind and (not name or event.get("name") == name)

    return wanted


@asynccontextmanager
async def _redis(synchronizer: Synchronizer) -> AsyncIterator[Redis]:
    async with aclosing(connect(synchronizer.url, name="anabranch-page")) as redis:
        yield redis


# --- JSON ---------------------------------------------------------------------------------------------------


def number(text: str | None, key: str, default: int, most: int = MAX_ITEMS) -> int:
    """A whole number from a query; `UsageError` for anything else."""
    if text is None:
        return default
    if not text.isascii() or not text.isdecimal() or len(text) > 15:
        raise UsageError(f"{key} = {text!r:.40}: a whole number is expected")
    return min(int(text), most)


def to_json(value: Any) -> str:
    """Serialize to strict JSON. Non-finite numbers become null and set `not_finite`."""
    try:
        return json.dumps(value, separators=(",", ":"), allow_nan=False)
    except ValueError:
        return json.dumps({**_finite(value), "not_finite": True}, separators=(",", ":"), allow_nan=False)


def _finite(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _finite(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_finite(item) for item in value]
    if isinstance(value, float) and not math.isfinite(value):
        return None
    return value
