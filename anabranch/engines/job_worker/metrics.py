"""Reduces a script's metrics to what the run can store for the other workers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from anabranch.identity.disclosure.schema import texts_in
from anabranch.queue.protocol.messages import FACT_LIMIT, pack

_OVERHEAD_BYTES = 64  # bytes for the structure around each set of metrics


def shareable(metrics: Mapping[str, Any], needed: str | None = None, parts: int = 1) -> dict[str, Any]:
    """Return the numbers and lists of them that fit into one of `parts` of a fact. `needed` always does."""
    sizes = {}
    values = {}
    room = FACT_LIMIT // parts - _OVERHEAD_BYTES
    for name, value in metrics.items():
        values[name] = value.tolist() if hasattr(value, "tolist") else value
        if any(True for _ in texts_in(values[name])):  # A generated sample may quote the data.
            continue
        try:
            sizes[name] = len(pack([name, values[name]]))
        except TypeError, ValueError, OverflowError:  # such as an image for a tracker
            continue
    kept = set()
    for name in sorted(sizes, key=lambda name: (name != needed, sizes[name])):
        room -= sizes[name]
        if room >= 0:
            kept.add(name)
    return {name: value for name, value in values.items() if name in kept}
