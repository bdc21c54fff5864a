"""The public interface of a worker's session, and the hooks that connect a session to other ranks."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import TracebackType
from typing import Self, SupportsInt

import torch

from anabranch.errors import UsageError
from anabranch.merge.fragments import Layout
from anabranch.workers.common.arguments import real, whole
from anabranch.workers.common.notice import ShutdownNotice
from anabranch.workers.data.datasets import Shards
from anabranch.workers.member.client import LEAVE_S
from anabranch.workers.member.versions.adoption import ParameterStore
from anabranch.workers.member.versions.final_model import FINAL_S
from anabranch.workers.member.versions.warm_start import StateStore
from anabranch.workers.model.optimizer_copies import Adopter
from anabranch.workers.model.tensors import Selection
from anabranch.workers.model.torch_store import TorchStore
from anabranch.workers.session.controls import Controls

REWARM_STEPS = 20


class Participation(ABC):
    """A worker's session in a run, as returned by `join`.

    As a context manager, it joins on entry if necessary and calls `close` on exit, without contributing after an
    exception. Under torchrun, all ranks must call `start`, `batches`, `step`, `skip` and `close` together.

    Attributes:
        notice: The shutdown request. `notice.give(reason)` sets `stopped`. A loop that does not use `batches` can
            handle SIGTERM and SIGHUP inside `with session.notice.heeded():`.
    """

    notice: ShutdownNotice
    _model: torch.nn.Module
    _optimizers: list[torch.optim.Optimizer]
    _steps: int = 0
    _has_job: bool = False

    @abstractmethod
    def start(self) -> Self:
        """Join, wait for the global model and return the session. `join` calls this, and lists its errors."""

    def batches[T](self, source: Shards[T] | Iterable[T], batch: int = 1) -> Iterator[T]:
        """Iterate over training batches until the data ends or the session is `stopped`.

        SIGTERM and SIGHUP end the loop at the next step boundary, unless the process has its own handlers.

        Args:
            source: An iterable, whose items are passed through, or a `Shards` dataset that every worker has. The run
                assigns each item of such a dataset once per epoch, and a second loop resumes where the first ended.
            batch: Items per batch and rank, for `Shards`. A batch can be smaller at the end of a range.

        Returns:
            The batches. Call `step`, which marks a batch as trained, before taking the next one.

        Raises:
            UsageError: The dataset differs from the run's, or `batch` is not a positive integer.
        """
        return self._batches(source, whole("batch", batch))

    @abstractmethod
    def _batches[T](self, source: Shards[T] | Iterable[T], batch: int) -> Iterator[T]: ...

    @abstractmethod
    def step(self, tokens: SupportsInt, loss: torch.Tensor | float | None = None) -> None:
        """Call after `optimizer.step()` to queue contributions and apply global updates. Never waits for the server.

        Args:
            tokens: Tokens that this rank trained on in the step, from 1 to 2⁴⁰. Numpy integers, integral floats and
                0-d tensors are accepted; reading a tensor waits for its device.
            loss: The mean loss in nats per token, as a number or a one-element tensor.

        Raises:
            UsageError: An argument is invalid. The step is not counted.
            AnabranchError: The background thread or another rank has failed.
        """

    @abstractmethod
    def skip(self) -> None:
        """Call instead of `step` if the optimizer skipped its step, as after an fp16 overflow. Counts no tokens."""

    @abstractmethod
    def log(self, figures: Mapping[str, torch.Tensor | float]) -> None:
        """Plot custom metrics on this worker's status page. Under torchrun, only those of rank 0 are shown.

        Args:
            figures: Numbers or one-element tensors by name. Each value is reported until it is replaced.

        Raises:
            UsageError: A value is not a number, a name exceeds 200 characters, or there are more than 16 names.
        """

    def close(
        self,
        reason: str = "done",
        *,
        drain_s: float | None = None,
        contribute: bool = True,
        final_s: float | None = None,
    ) -> None:
        """Send the last contributions, leave the run, and load the latest global model into the local one.

        Call this between steps; calling it twice is safe. After a signal, or if the global model cannot be loaded,
        the local model is kept and the reason is logged.

        Args:
            reason: The reason for leaving, shown in the event log.
            drain_s: Time limit for sending and leaving. Defaults to 10 s, or to 600 s for a drained worker.
            contribute: If false, send nothing and keep the local model, as after an error in the middle of a step.
            final_s: Time limit for loading the global model; 0 keeps the local one. Defaults to 120 s, or to 0 if
                `drain_s` is given, since that caller has a deadline.

        Raises:
            AnabranchError: The background thread failed while closing.
        """
        if final_s is None:
            final_s = FINAL_S if drain_s is None else 0.0
        drain_s = real("drain_s", self._default_drain_s() if drain_s is None else drain_s, least=0)
        self._close(reason, drain_s, real("final_s", final_s, least=0), contribute=contribute)

    def _default_drain_s(self) -> float:
        return LEAVE_S

    @abstractmethod
    def _close(self, reason: str, drain_s: float, final_s: float, *, contribute: bool) -> None: ...

    @abstractmethod
    def abandon(self, reason: str, drain_s: float) -> bool:
        """Leave from another thread, without waiting for the current step.

        Args:
            reason: The reason for leaving.
            drain_s: Time limit for leaving, in seconds.

        Returns:
            False if the session was already closed or this is not rank 0.
        """

    @abstractmethod
    def hurry(self) -> None:
        """Stop idling for the duty cycle and waiting for shared data. Can be called from any thread."""

    @abstractmethod
    def versions(self) -> list[int]:
        """Return the adopted version of each fragment. Raises `UsageError` on ranks other than 0."""

    @property
    @abstractmethod
    def stopped(self) -> str | None:
        """The reason to stop training (the run ended, an operator drained this worker, or a signal), or `None`."""

    @property
    @abstractmethod
    def paused(self) -> bool:
        """Whether an operator has paused synchronization. Local training may continue."""

    @property
    @abstractmethod
    def tokens(self) -> int:
        """The number of tokens that the whole run has merged. Use it for learning-rate schedules."""

    @property
    @abstractmethod
    def name(self) -> str:
        """This worker's name in the run."""

    @property
    @abstractmethod
    def data_seed(self) -> int:
        """A seed below 2³¹ for the data order. It differs between workers and between restarts, is equal on all
        ranks, and is constant during a session. Raises `MemberRefused` before joining."""

    @property
    @abstractmethod
    def cold(self) -> bool:
        """Whether the worker joined with a fresh optimizer after the run had already trained."""

    @property
    def warmup_factor(self) -> float:
        """A learning-rate multiplier: it rises from 0.05 to 1 over 20 steps if the optimizer is `cold`, else is 1."""
        if not self.cold:
            return 1.0
        return min(1.0, (self._steps + 1) / REWARM_STEPS)

    @property
    def warmth(self) -> float:
        """Alias of `warmup_factor`."""
        return self.warmup_factor

    @abstractmethod
    def _on_rank_0[T](self, work: Callable[[Controls], T]) -> T:
        """Run `work` in the process that holds the connection, between two steps. Every rank calls this, and gets the
        result and the weights that were adopted meanwhile."""

    def _sum_over_ranks(self, value: float) -> float:
        """Return the sum of all ranks' values. Every rank calls this."""
        return value

    @abstractmethod
    def __enter__(self) -> Self: ...

    @abstractmethod
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...


class Companion:
    """Hooks through which rank 0's session involves the other ranks. The defaults suit a single process."""

    adopter: Adopter | None = None  # set if the optimizer's parameter copies were already found
    selection: Selection | None = None  # set if the synchronized tensors were already selected

    @property
    def has_shares(self) -> bool:
        """Whether the model is sharded, and so may not fit in one process."""
        return False

    def store(self, own: TorchStore, layout: Layout) -> ParameterStore:
        """Wrap this process's parameter store."""
        if not own.is_whole:
            raise UsageError("the model is sharded over several processes: call anabranch.join on all of them")
        return own

    def state_store(self, own: StateStore) -> StateStore:
        """Wrap this process's optimizer state, for warm starts."""
        return own

    def agree(self, hold: list[bool]) -> list[bool]:
        """Combine per-parameter flags across ranks, so that all shards reset non-finite optimizer state together."""
        return hold

    def adopted(self, fragments: list[int]) -> None:
        """Called after these fragments received new weights."""

    def recovered(self) -> None:
        """Called when the optimizer state is checked for non-finite values."""

    def may_take_over(self) -> bool:
        """Whether a peer's optimizer state may still replace ours."""
        return True

    def took_over(self) -> None:
        """Called after a peer's optimizer state was loaded."""
