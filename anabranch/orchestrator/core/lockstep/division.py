"""Pure functions that choose the parts and the codec of a deal."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from anabranch.merge.codecs import INTEGER_BITS, encoded_bytes
from anabranch.queue.protocol.messages import GradientCodec, gradient_fragments

MIN_GAIN = 1.05  # New parts must be so much faster, since speeds are noisy and a GPU may compile for a new size.
# By how much the links may lengthen a step. 8 bits may cost more, since the noise of 4 bits can harm a model
# (docs/design/quality.md), but not so much that the planner would prefer local steps.
LINK_SHARES: dict[GradientCodec, float] = {"fp32": 0.05, "bf16": 0.05, "int8": 0.15}
NEGLIGIBLE_LINK_S = 0.05  # Transfers that take less are mostly round trips, which no codec shortens.
MIN_ROUNDED_ELEMENTS = 1 << 16  # The same holds for a gradient with fewer elements.
FAST_LINK_BYTES_PER_S = 300e6  # On such a link, a few steps in float32 delay no job noticeably.


def divide(batch: int, grain: int, speeds: Mapping[int, float], before: Mapping[int, int]) -> dict[int, int]:
    """Return each worker's items, in multiples of `grain`, so that the last of them finishes as early as possible.

    With speeds of 1, 0.6 and 0.3, a batch of 8 is divided into 5, 2 and 1. A worker may get nothing. The parts from
    `before` stay if they are nearly as good.
    """
    grains = batch // grain
    total = sum(speeds.values())
    parts = {number: grain * int(grains * speed / total) for number, speed in speeds.items()}
    for _ in range(grains - sum(parts.values()) // grain):
        soonest = min(speeds, key=lambda number: (parts[number] + grain) / speeds[number])
        parts[soonest] += grain
    fits = before.keys() == speeds.keys() and not any(part % grain for part in before.values())
    if fits and _seconds(before, speeds) <= MIN_GAIN * _seconds(parts, speeds):
        return {number: before[number] for number in speeds}
    return parts


def _seconds(parts: Mapping[int, int], speeds: Mapping[int, float]) -> float:
    return max(part / speeds[number] for number, part in parts.items())


def transfer_s(codec: GradientCodec, elements: int, bytes_per_s: float, leads_s: Sequence[float]) -> float:
    """Return the time that the links need from the end of a backward pass until the whole sum is downloaded.

    Suppose that four fragments take 1 s each. Their uploads end after 4 s, and the last download after 5 s. If three
    of them were ready 1, 2 and 3 s before the pass ended, as `leads_s` says, only 2 s remain.
    """
    count = gradient_fragments(elements)
    fragment_s = encoded_bytes(codec, elements) / bytes_per_s / count
    latest_first = sorted([*leads_s, *[0.0] * count][:count])
    uploads_s = max(left * fragment_s - lead_s for left, lead_s in enumerate(latest_first, 1))
    return max(0.0, uploads_s) + fragment_s


def choose_codec(elements: int, bytes_per_s: float, computation_s: float, leads_s: Sequence[float]) -> GradientCodec:
    """Return the most precise codec in which a gradient's upload and the download of its sum cost little.

    `computation_s` is 0 until a step has been timed. A fast link rounds nothing before that. The `leads_s` do not
    count for a float codec. It is hardly better than 8 bits, and its hidden bytes would still cost CPU time.
    """
    if elements < MIN_ROUNDED_ELEMENTS or (not computation_s and bytes_per_s >= FAST_LINK_BYTES_PER_S):
        return "fp32"
    for codec, share in LINK_SHARES.items():
        link_s = transfer_s(codec, elements, bytes_per_s, leads_s if codec in INTEGER_BITS else ())
        if link_s <= max(NEGLIGIBLE_LINK_S, share * computation_s):
            return codec
    return "int4"
