"""The account of a run: its status, curves and events, in the form that a report shows and a launch stores."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from anabranch.admin.operate import curves, happened, posted_jobs, status
from anabranch.errors import CommandRefused, UsageError
from anabranch.orchestrator.reporting.event_log import ROUTINE
from anabranch.orchestrator.reporting.history import RUN, RunHistory
from anabranch.queue.client.url import RunUrl

EVENTS_SHOWN = 300  # without the routine ones


def account_of(
    shown: dict[str, Any], history: RunHistory, events: Iterable[dict[str, Any]], job: dict[str, Any] | None = None
) -> dict[str, Any]:
    """`job` is the host's description of the run's job, as `anabranch jobs` shows it."""
    rare = deque((event for event in events if event["kind"] not in ROUTINE), maxlen=EVENTS_SHOWN)
    return {
        "shown": shown,
        "curves": history.run.columns(RUN),
        "events": [{key: event.get(key) for key in ("time", "kind", "reason")} for event in rare],
        "job": job,
        "training_s": history.training_s,
        "loss": history.loss,
    }


async def read_account(url: RunUrl) -> dict[str, Any]:
    """Read the account of a live run. Raises `UsageError` if it has no status."""
    shown = await status(url)
    if "members" not in shown:
        raise UsageError(f"{url.redacted}: {shown['phase']}")
    jobs = []
    with suppress(UsageError, CommandRefused):  # Only the host of a launch lists them, and only for its owner.
        jobs = await posted_jobs(url)
    account = account_of(shown, await curves(url), await happened(url, EVENTS_SHOWN), jobs[-1] if jobs else None)
    if shown.get("pace"):  # The curves are stored less often than the status.
        account |= {"training_s": shown["pace"]["elapsed_s"], "loss": shown.get("loss")}
    return account
