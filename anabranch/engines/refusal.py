"""Stops a script that a guard objects to, unless the user has accepted such differences."""

from __future__ import annotations

import logging
from functools import cache

from anabranch.errors import UsageError
from anabranch.workers.model.comparison import ALLOW_VARIABLE, allows_differences

log = logging.getLogger("anabranch.worker")


def refuse(problem: str) -> None:
    if not allows_differences(False):
        raise UsageError(f"{problem}. To continue all the same, set {ALLOW_VARIABLE}=1")
    _warn_once(problem)


@cache
def _warn_once(problem: str) -> None:
    log.warning("%s", problem)
