"""The torch-free interface of stores that use the default wire formats directly (`model/packed_store.py`)."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace

from anabranch.workers.member.updates.outgoing import EncodedDelta


@dataclass(frozen=True)
class PackedVersion:
    """A fragment's verified, undecoded weights, with the int4 differences from the version with digest `since`."""

    data: memoryview
    digest: bytes
    since: bytes = b""
    differences: tuple[memoryview, ...] = ()

    def after(self, skipped: PackedVersion) -> PackedVersion:
        """Prepend the differences of a version that was never adopted, unless the full version is smaller."""
        chain = skipped.differences + self.differences
        if self.since != skipped.digest or sum(part.nbytes for part in chain) >= self.data.nbytes:
            return self
        return replace(self, since=skipped.since, differences=chain)


class PackedParameters(ABC):
    """A `ParameterStore` extension for quantized data. Each method gives the same bits as its float32 counterpart."""

    packs = True  # false if the store must be used through its float32 methods after all

    @abstractmethod
    def quantize(self, fragment: int, sent: Sequence[EncodedDelta] = ()) -> EncodedDelta:
        """Encode Δ in int4, after subtracting the earlier results in `sent`."""

    @abstractmethod
    def expect_packed(self, fragment: int, version: PackedVersion) -> None:
        """Like `expect`."""

    @abstractmethod
    def load_packed(self, fragment: int, version: PackedVersion) -> None:
        """Like `load`."""

    @abstractmethod
    def rebase_packed(self, fragment: int, version: PackedVersion, applied: Sequence[EncodedDelta]) -> bool:
        """Like `rebase`, with the sum of these results of `quantize`."""
