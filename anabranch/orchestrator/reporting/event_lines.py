"""The log line of each event, in full and as the host's terminal shows it (`cli/logs.py`).

A line depends on the event's kind, fields and hints. The reason is only quoted, so the core may reword it freely.
"""

from __future__ import annotations

import logging
from typing import Any

from anabranch.orchestrator.reporting.event_log import ROUTINE, Event, hints_of
from anabranch.queue.protocol import messages

log = logging.getLogger("anabranch.synchronizer")

_GLYPHS = {"merged": "✓", "abandoned": "!", "rejected": "✕", "refused": "✕", "gone": "✕", "ledger mismatch": "✕"}
_NEUTRAL_GLYPH = "·"
_WARNING_KINDS = frozenset({"timeline", "server full", "orphaned"})
#: The terminal leaves these out. If rounds keep failing, a finding says so.
_INTERNAL_KINDS = frozenset({"init asked", "born", "closed", "declined", "abandoned", "resend", "state asked"})
#: For each attribute of the log record, the event's key.
_RECORD_FIELDS = {"event": "kind", "member": "name", "round": "round", "fragment": "fragment", "version": "version"}
_LARGER_BATCH = (
    "the workers' batches add up to more than the script's, so the job trains more examples than the script alone, "
    "and each further machine helps less (job.exact_epochs turns this off)"
)


def log_event(event: Event, epoch: int) -> None:
    """Log one aligned line per event. The events of each round appear only with `--debug`."""
    extra: dict[str, Any] = {field: event[key] for field, key in _RECORD_FIELDS.items() if key in event}
    extra["epoch"] = epoch
    extra["plain"] = _plain_text(event)
    extra["log_only"] = _is_log_only(event)
    if hints_of(event).departure == "silent":
        extra["advice"] = "; start it again to rejoin"
    arguments = (_glyph(event), event["kind"], _position(event), event["reason"])
    log.log(_level(event), "%s %-10s%-14s %s", *arguments, extra=extra)


def _level(event: Event) -> int:
    # A rejection's code precedes its text, as the wire format prescribes.
    if event["kind"] in ROUTINE or messages.Rejection.of(event["reason"]).is_routine:
        return logging.DEBUG
    if event["kind"] in _WARNING_KINDS:
        return logging.WARNING
    return logging.INFO


def _glyph(event: Event) -> str:
    if hints_of(event).departure == "done":
        return _NEUTRAL_GLYPH
    return _GLYPHS.get(event["kind"], _NEUTRAL_GLYPH)


def _position(event: Event) -> str:
    """Return the event's round, fragment and version, as in " r7 f2 v3"."""
    text = ""
    for letter, key in (("r", "round"), ("f", "fragment"), ("v", "version")):
        if key in event:
            text += f" {letter}{event[key]}"
    return text


def _plain_text(event: Event) -> str:
    """Say what the event means for the user's job, or return "" if it means nothing."""
    kind = event["kind"]
    reason = str(event["reason"])
    hints = hints_of(event)
    if kind in _INTERNAL_KINDS:
        return ""
    if hints.brief is not None:
        return hints.brief
    if hints.departure == "silent":
        return f"lost {reason}. The run goes on without it"
    if kind == "rejected":
        return f"an update of {event.get('name', 'a worker')} was rejected: {reason}"
    if kind == "distant":
        return f"the link of {event['name']} is slow: nobody waits for its updates, which count less as they age"
    if kind == "near":
        return f"the link of {event['name']} is fast enough again"
    if kind == "job" and "discount" in event:  # It comes and goes as workers join, evaluate and try other sizes.
        return _LARGER_BATCH if event["discount"] < 1 else ""
    if kind == "checkpoint":
        return f"saved a checkpoint in {reason}"
    return reason


def _is_log_only(event: Event) -> bool:
    """Whether a launcher leaves the event out, because its progress bar or the script's own output covers it."""
    kind = event["kind"]
    if kind == "job":
        return "batch" in event  # The job is being declared.
    if kind == "evaluated":
        return event.get("loss") is not None
    return kind == "checkpoint" or hints_of(event).departure == "done"
