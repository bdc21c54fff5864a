"""The last contributions of a closing session."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from anabranch.workers.member.client import Client
from anabranch.workers.session.background import EXTRA_S, Background

log = logging.getLogger("anabranch.worker")


def send_last_contributions(
    client: Client, background: Background, boundary: Callable[[], object], within_s: float, *, sharded: bool
) -> float:
    """Queue the last contributions, one at a time for a sharded model. Returns the seconds spent."""
    incarnation = client.current
    if incarnation is None or client.stopped is not None or not client.joined.is_set() or not incarnation.has_model:
        return 0.0
    if incarnation.is_deferred:
        background.wait_for(incarnation.fetch_deferred(within_s / 2), within_s / 2 + EXTRA_S)
        boundary()
    began = time.monotonic()
    for last in incarnation.learner.farewell():
        if not sharded:
            background.call_soon(partial(incarnation.outbox.submit, last))
            continue
        background.call_soon(partial(incarnation.outbox.submit, replace(last, kept=False, needed_again=False)))
        background.wait_for(incarnation.outbox.flush(), began + within_s - time.monotonic())
        if time.monotonic() - began >= within_s or not background.goes_on:
            log.warning("leaving without some of the last contributions: they could not be sent in time")
            break
    return time.monotonic() - began
