"""What a training loop sees of its part in a run, whether it trains alone or as one of many ranks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from types import TracebackType
from typing import Protocol, Self, SupportsInt, TypeVar

import torch

from anabranch.errors import UsageError
from anabranch.merge.fragments import Layout
from anabranch.workers.data.datasets import Shards
from anabranch.workers.member.adoption import ParameterStore
from anabranch.workers.member.warm_start import StateStore
from anabranch.workers.model.optimizer_copies import Adopter
from anabranch.workers.model.torch_store import TorchStore
from anabranch.workers.notice import Notice

T = TypeVar("T")


class Participation(Protocol):
    """What `Session` and `Island` have in common; they say more about each method."""

    notice: Notice

    def start(self) -> Self: ...

    def close(
        self,
        reason: str = "done",
        *,
        drain_s: float | None = None,
        contribute: bool = True,
        final_s: float | None = None,
    ) -> None: ...

    def abandon(self, reason: str, drain_s: float) -> bool: ...

    def hurry(self) -> None: ...

    def __enter__(self) -> Self: ...

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...

    def batches(self, source: Shards[T] | Iterable[T], batch: int = 1) -> Iterator[T]: ...

    def step(self, tokens: SupportsInt, loss: torch.Tensor | float | None = None) -> None: ...

    def skip(self) -> None: ...

    def log(self, figures: Mapping[str, torch.Tensor | float]) -> None: ...

    def versions(self) -> list[int]: ...

    @property
    def stopped(self) -> str | None: ...

    @property
    def paused(self) -> bool: ...

    @property
    def tokens(self) -> int: ...

    @property
    def name(self) -> str: ...

    @property
    def data_seed(self) -> int: ...

    @property
    def warmth(self) -> float: ...


class Companion:
    """Told what a session does at its step boundaries. This one ignores it.

    Where the model is sharded, companions have the other shares of it."""

    adopter: Adopter | None = None  # if it is known already where the optimizer has copies

    @property
    def has_shares(self) -> bool:
        """Whether they have some of the model, which is too large for one process then."""
        return False

    def store(self, own: TorchStore, layout: Layout) -> ParameterStore:
        """What the session is to use instead of a store of its own process."""
        if not own.is_whole:
            raise UsageError("the model is sharded over several processes: call anabranch.join on all of them")
        return own

    def state_store(self, own: StateStore) -> StateStore:
        """What the session is to use for a warm start instead of its own process' optimizer."""
        return own

    def agree(self, hold: list[bool]) -> list[bool]:
        """When the optimizer is to forget what is not finite: of what holds for our share of each parameter, what
        holds for all shares."""
        return hold

    def adopted(self, fragments: list[int]) -> None:
        """These fragments have new parameters."""

    def recovered(self) -> None:
        """The session's optimizer was searched for values that are not finite."""

    def may_take_over(self) -> bool:
        """Whether a peer's optimizer state may still replace ours."""
        return True

    def took_over(self) -> None:
        """A peer's optimizer state is ours now."""
