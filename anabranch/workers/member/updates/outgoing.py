"""Contributions and declines passed to the I/O thread, which encodes Δ so that training need not wait."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import reduce
from operator import add
from threading import Lock

from anabranch.merge.codecs import Codec, decode, encode, scaled
from anabranch.queue.protocol import messages
from anabranch.workers.member.updates.ledger import UnmergedWork
from anabranch.workers.member.versions.adoption import ComingDelta, Float32


@dataclass(frozen=True)
class ComingBytes:
    """A future for the bytes of an update (Δ) of `size` elements, which its store has encoded, maybe on a device."""

    size: int
    wait: Callable[[], memoryview]


class EncodedDelta:
    """An update (Δ) as flat float32 and as bytes. Each is computed once, by whichever thread needs it first."""

    def __init__(self, codec: Codec, delta: Float32 | ComingDelta | ComingBytes, exact: int = 0) -> None:
        """Take ownership of `delta`. See `encode` for `exact`."""
        self.codec: Codec = codec
        self.size = delta.size
        self.packed = isinstance(delta, ComingBytes)
        self.exact = exact
        self._delta: Float32 | ComingDelta | ComingBytes | None = delta  # until it is encoded
        self._data: memoryview | None = None
        self._as_sent: Float32 | None = None
        self._lock = Lock()

    def data(self) -> memoryview:
        """Return the encoded bytes. The first call may wait for the device, and encodes them if that has not."""
        with self._lock:
            if isinstance(self._delta, ComingBytes):
                self._data = self._delta.wait()
                self._delta = None
            elif self._data is None:
                assert self._delta is not None
                if isinstance(self._delta, ComingDelta):
                    delta = self._delta.wait()
                else:
                    delta = self._delta
                self._data = encode(self.codec, delta, self.exact)
                self._delta = None
            return self._data

    def as_sent(self) -> Float32:
        """The Δ as its receiver decodes it."""
        data = self.data()
        with self._lock:
            if self._as_sent is None:
                self._as_sent = decode(self.codec, data, self.size, self.exact)
            return self._as_sent


def work_of(pushes: Sequence[EncodedDelta]) -> Float32 | None:
    """Sum the decoded updates, or return None if there are none. The result may be read-only."""
    if not pushes:
        return None
    return reduce(add, (push.as_sent() for push in pushes))


def finite(loss: float | None) -> float | None:
    """Map a non-finite loss to None, so that a diverged worker can still send valid messages."""
    if loss is not None and math.isfinite(loss):
        return loss
    return None


@dataclass(frozen=True)
class Outgoing:
    """A worker's update, queued for upload by the I/O thread. `round` is 0 for pushed and last contributions.

    `needed_again` means that adoption will need the decoded Δ. `kept` retains the bytes for a resend.
    """

    fragment: int
    round: int
    timeline: str
    base_digest: bytes
    work: UnmergedWork
    loss: float | None
    encoded: EncodedDelta
    needed_again: bool
    kept: bool = True
    exact_weights: int = 0  # the elements of the float32 part that are not buffers

    def payload(self) -> memoryview:
        """Return Δ without its steps' rate boost. The worker still subtracts all of Δ when it adopts the merge."""
        encoded = self.encoded
        boost = self.work.boost
        data = encoded.data()
        if boost == 1:
            return data
        return scaled(encoded.codec, data, encoded.size, encoded.exact, 1 / boost, self.exact_weights)

    def message(self, incarnation: int, claim: messages.Claim) -> messages.Contribution:
        """Build the message for the uploaded payload `claim`."""
        done = self.work
        return messages.Contribution(
            incarnation=incarnation,
            fragment=self.fragment,
            timeline=self.timeline,
            base=done.base,
            base_digest=self.base_digest,
            round=self.round,
            tokens=done.tokens,
            steps=done.steps,
            loss=finite(self.loss),
            figures=done.figures,
            claim=claim,
            parcel=done.push,
        )


@dataclass(frozen=True)
class DeclinedCall:
    """A worker's refusal of the synchronizer's call for an update, with its reason."""

    call: messages.Call
    reason: str

    def message(self, incarnation: int) -> messages.Decline:
        call = self.call
        return messages.Decline(incarnation=incarnation, fragment=call.fragment, round=call.round, reason=self.reason)
