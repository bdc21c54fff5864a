"""Applies one learning-rate schedule to parameter groups that have different rates, as in LoRA+."""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping, Sequence
from typing import Any

log = logging.getLogger("anabranch.worker")


def rate_factors(groups: Sequence[Mapping[str, Any]], nominal: float) -> list[float]:
    """Return each group's multiple of the schedule.

    The schedule is that of the groups with the `nominal` rate, or else of those with the highest rate.
    """
    rates = [float(group.get("initial_lr", group["lr"]) or 0) for group in groups]  # A scheduler has changed `lr`.
    if len(set(rates)) <= 1:
        return [1.0] * len(rates)
    if nominal and any(math.isclose(rate, nominal) for rate in rates):
        reference = nominal
    else:
        reference = max(rates)
    log.info("learning_rate= replaces the rate %g, and the other parameter groups keep their ratios to it", reference)
    return [rate / reference for rate in rates]
