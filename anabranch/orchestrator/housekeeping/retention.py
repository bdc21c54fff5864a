"""Early deletion of the versions and differences that no member can still be downloading.

With only a TTL, the server would hold a minute of versions, which is many times the model if cycles are fast. The TTL
remains the upper limit, and covers the blobs that a previous leader left.
"""

from __future__ import annotations

from collections.abc import Container
from typing import NamedTuple

from anabranch.orchestrator.core.state import Member, State
from anabranch.queue.protocol.messages import Claim

SPARE_BYTES = 16 * 2**20  # Deleting less is not worth the writes.
MARGIN = 32  # transfer times granted to an evaluator; a whole version is four times the size of a difference


class _StoredVersionPayload(NamedTuple):
    claim: Claim
    fragment: int
    version: int
    since: float


class Retention:
    """Finds the old model versions that no worker can still be downloading, for `BatchWriter` to delete."""

    def __init__(self) -> None:
        self._blobs: dict[str, _StoredVersionPayload] = {}

    def add(self, claim: Claim, fragment: int, version: int, now: float) -> None:
        """Track a blob that only members without this version need."""
        self._blobs[claim.id] = _StoredVersionPayload(claim, fragment, version, now)

    def take_unneeded(self, state: State, now: float, being_read: Container[str]) -> list[Claim]:
        """Return the blobs to delete, and forget them. Checkpoints need those that are `being_read`."""
        ttl_s = state.spec.limits.superseded_ttl_s
        self._blobs = {name: blob for name, blob in self._blobs.items() if now - blob.since < ttl_s}
        if sum(blob.claim.bytes for blob in self._blobs.values()) <= SPARE_BYTES:
            return []
        return [
            self._blobs.pop(name).claim
            for name, blob in list(self._blobs.items())
            if name not in being_read and not any(_needs(m, blob, state, now) for m in state.members.values())
        ]


def _needs(member: Member, blob: _StoredVersionPayload, state: State, now: float) -> bool:
    if not member.live or member.adopted[blob.fragment] >= blob.version:
        return False
    if member.incarnation in (state.slicing.deferred or ()) and not member.downloading:
        return False
    fragment = state.fragments[blob.fragment]
    if member.is_worker or not member.transfer_s or blob.version == fragment.version:
        return True
    # An evaluator keeps downloading during an evaluation, but reports the versions only afterwards.
    return now - blob.since < MARGIN * member.transfer_s * fragment.size * len(state.sizes) / sum(state.sizes)
