"""Decides whether the evaluation of a dataset is worth dividing, from its time and the size of its results."""

from __future__ import annotations

from dataclasses import dataclass

from anabranch.merge.codecs import encoded_bytes
from anabranch.workers.common.notes import show
from anabranch.workers.session.controls import Controls

MIN_EVALUATION_S = 2.0  # A shorter evaluation is not worth a meeting.
MAX_RESULT_BYTES = 2**26  # of all batches together. This is a member's smallest quota on the server.
MIN_MEASURED_BYTES = 2**18  # The transfer time of a smaller fragment shows the latency, not the bandwidth.
ASSUMED_BYTES_PER_S = 1.25e6  # where the bandwidth was not measured


@dataclass
class DatasetCost:
    """What the evaluation of one dataset costs this worker alone.

    Attributes:
        seconds: The time of all its batches.
        result_bytes: The size of their results.
        obstacle: Why it can never be divided, once that is known.
    """

    controls: Controls
    seconds: float = 0.0
    result_bytes: int = 0
    obstacle: str = ""
    _is_explained: bool = False

    def reason_not_to_divide(self) -> str:
        """Return "" if dividing this evaluation is possible and saves time."""
        if self.obstacle:
            return self.obstacle
        if self.seconds < MIN_EVALUATION_S:
            return "it is short"
        if self.result_bytes > MAX_RESULT_BYTES or transfer_s(self.controls, self.result_bytes) > self.seconds / 2:
            return f"its predictions have {self.result_bytes / 1e6:,.1f} MB, which would take too long to send"
        return ""

    def explain(self) -> None:
        """Tell the user once why a long evaluation is not divided."""
        if self._is_explained or self.seconds < MIN_EVALUATION_S:
            return
        reason = self.reason_not_to_divide()
        if reason:
            self._is_explained = True
            show(f"the evaluation is not divided among the workers, because {reason}")


def is_long(seconds: float) -> bool:
    return seconds >= MIN_EVALUATION_S


def transfer_s(controls: Controls, size: int) -> float:
    """Estimate the time to send `size` bytes, from the time that this worker needs for a fragment of the model."""
    incarnation = controls.client.current
    layout = controls.layout
    assert incarnation is not None
    assert layout is not None
    codec = incarnation.record.spec.workers.codec
    update_bytes = sum(encoded_bytes(codec, fragment.size) for fragment in layout.fragments)
    fragment_bytes = update_bytes / len(layout.fragments)
    measured_s = size / fragment_bytes * incarnation.transfers.transfer_s
    if fragment_bytes >= MIN_MEASURED_BYTES:
        return measured_s
    return min(measured_s, size / ASSUMED_BYTES_PER_S)
