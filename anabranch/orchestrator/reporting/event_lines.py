"""The log line of each event, in full and as the host's terminal shows it (`cli/logs.py`)."""

from __future__ import annotations

import logging
import re

from anabranch.orchestrator.reporting.tape import ROUTINE, Event
from anabranch.queue.protocol import messages

log = logging.getLogger("anabranch.synchronizer")

_GLYPHS = {"merged": "✓", "abandoned": "!", "rejected": "✕", "refused": "✕", "gone": "✕", "ledger mismatch": "✕"}
_LOUD = frozenset({"timeline", "server full", "orphaned"})
_INTERNAL = frozenset({"init asked", "born", "closed", "declined", "abandoned", "resend", "state asked"})
_TOLD_ELSEWHERE = ("H = ", "the finished job's model is served", "finished: the job's")
_LARGER_BATCH = (
    "the workers' batches add up to more than the script's, so the job trains more examples than the script alone, "
    "and each further machine helps less (job.exact_epochs turns this off)"
)


def log_event(event: Event, epoch: int) -> None:
    """Log one aligned line per event. Routine events appear only with `--debug`."""
    where = "".join(
        f" {letter}{event[key]}"
        for letter, key in (("r", "round"), ("f", "fragment"), ("v", "version"))
        if key in event
    )
    kind = event["kind"]
    quiet = kind in ROUTINE or messages.Rejection.of(event["reason"]).is_routine
    if quiet:
        level = logging.DEBUG
    elif kind in _LOUD:
        level = logging.WARNING
    else:
        level = logging.INFO
    named = {"event": "kind", "member": "name"} | {key: key for key in ("round", "fragment", "version")}
    about = {field: event[key] for field, key in named.items() if key in event}
    about |= {"epoch": epoch, "plain": _plain(event)}
    if kind == "gone" and event["reason"].endswith(" left: done"):
        glyph = "·"
    else:
        glyph = _GLYPHS.get(kind, "·")
    log.log(level, "%s %-10s%-14s %s", glyph, kind, where, event["reason"], extra=about)


def _plain(event: Event) -> str:
    """Say what the event means for the user's job, or nothing. If rounds keep failing, a finding says so."""
    kind = event["kind"]
    reason = str(event["reason"])
    if kind in _INTERNAL or reason.startswith(_TOLD_ELSEWHERE):
        return ""
    if kind == "gone" and ": no heartbeat" in reason:
        return f"lost {reason}. The run goes on without it; start it again to rejoin"
    if kind == "rejected":
        return f"an update of {event.get('name', 'a worker')} was rejected: {reason}"
    if kind == "distant":
        return f"the link of {event['name']} is slow: nobody waits for its updates, which count less as they age"
    if kind == "near":
        return f"the link of {event['name']} is fast enough again"
    if kind == "job" and "batch" in event:  # The host cannot tell examples from a sampler's own micro-batches.
        return re.sub(r" with a batch of [\d,]*\d", "", reason)
    if kind == "job" and "discount" in event:  # It comes and goes as workers join, evaluate and try other sizes.
        if event["discount"] < 1:
            return _LARGER_BATCH
        return ""
    if kind == "checkpoint":
        return f"saved a checkpoint in {reason}"
    if kind == "evaluated":
        return re.sub(r" at [\d,]+ tokens", "", reason)
    return reason
