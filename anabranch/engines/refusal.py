"""Stops a script that a guard objects to, unless the user has accepted that its model may be wrong."""

from __future__ import annotations

import logging
from functools import cache

from anabranch.errors import UsageError
from anabranch.workers.model.comparison import is_switched_on

log = logging.getLogger("anabranch.worker")


SKIP_VARIABLE = "ANABRANCH_SKIP_GUARDS"


def skips_guards() -> bool:
    """Whether the user has switched off the guards against a wrong model."""
    return is_switched_on(SKIP_VARIABLE)


def refuse(problem: str) -> None:
    if not skips_guards():
        raise UsageError(f"{problem}. To continue all the same, set {SKIP_VARIABLE}=1")
    _warn_once(problem)


@cache
def _warn_once(problem: str) -> None:
    log.warning("%s", problem)
