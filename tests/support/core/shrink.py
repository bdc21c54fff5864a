"""Make a failing plan as short as it gets."""

from __future__ import annotations

from collections.abc import Callable


def shortest[T](plan: list[T], fails: Callable[[list[T]], bool]) -> list[T]:
    """A part of `plan`, in its order, that still fails, and none of whose steps can be left out."""
    size = max(1, len(plan) // 2)
    while True:
        before = len(plan)
        at = 0
        while at < len(plan):
            shorter = plan[:at] + plan[at + size :]
            if fails(shorter):
                plan = shorter
            else:
                at += size
        if size > 1:
            size //= 2
        elif len(plan) == before:
            return plan
