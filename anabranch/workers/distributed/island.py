"""An island: the ranks of a torch.distributed group acting as one worker. `join` creates one under torchrun.

Rank 0 owns the only connection to the run, and all ranks call the same methods in the same order. A step costs two
messages of a few hundred bytes over gloo, even if gradients use NCCL. Rank 0 broadcasts adopted weights, so all ranks
stay bitwise equal. With a sharded model, each rank handles only its shard (`sharded_store.py`).

Errors on rank 0 are raised on all ranks. If a rank dies, the others raise `IslandBroken` at their next call and
unmerged work is lost. A restarted island joins like any other worker.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from types import TracebackType
from typing import Any, Self, SupportsInt, cast

import numpy as np
import torch
import torch.distributed as dist

from anabranch._util.shuffle import Indices
from anabranch.errors import IslandBroken, MemberRefused, PayloadError, UsageError
from anabranch.merge.fragments import Layout
from anabranch.queue.client.url import RunUrl
from anabranch.spec import MergeSpec
from anabranch.workers.common.arguments import STEP_TOKENS, one_value, whole
from anabranch.workers.common.notice import ShutdownNotice
from anabranch.workers.data.datasets import Shards
from anabranch.workers.distributed.ranks import Ranks
from anabranch.workers.distributed.sharded_state import ShardedState
from anabranch.workers.distributed.sharded_store import ShardedStore
from anabranch.workers.member.versions.adoption import ParameterStore
from anabranch.workers.member.versions.final_model import report_local_model
from anabranch.workers.member.versions.warm_start import StateFragment, StateStore
from anabranch.workers.model.optimizer_copies import Adopter, OnAdopt, Optimizers, adopter_for, as_one, optimizers_of
from anabranch.workers.model.optimizer_state import OptimizerState, reset_non_finite
from anabranch.workers.model.packed_store import PackedStore
from anabranch.workers.model.selection import AlsoSync, follow, select
from anabranch.workers.model.store_choice import can_pack
from anabranch.workers.model.tensors import Buffer, buffers_of, is_sharded, names_in, shapes, trainable
from anabranch.workers.model.torch_store import TorchStore
from anabranch.workers.session import Session
from anabranch.workers.session.controls import Controls
from anabranch.workers.session.participation import Companion, Participation

log = logging.getLogger("anabranch.worker")


_ANY_BUFFER = MergeSpec(buffers=("*",))
# Flags before the per-fragment ones: error, stopped, paused, global tokens, loss wanted, diverged.
_FLAGS = 6


class _Others(Companion):
    """Rank 0's session hooks, which collect the changes to broadcast to the other ranks, also while idle."""

    def __init__(self) -> None:
        self._adopted: set[int] = set()
        self._recovered = False
        self._begun = False
        self._took_over = False
        self.sharded: ShardedStore | None = None  # set if the model is sharded
        self.state: ShardedState | None = None  # likewise, for the optimizer state

    @property
    def has_shares(self) -> bool:
        return self.sharded is not None

    def store(self, own: TorchStore, layout: Layout) -> ParameterStore:
        if self.sharded is None:
            return own
        return self.sharded.over(own, layout)

    def state_store(self, own: StateStore) -> StateStore:
        if self.state is None:
            return own
        return self.state

    def agree(self, hold: list[bool]) -> list[bool]:
        if self.sharded is None:
            return hold
        return self.sharded.forget(hold)

    def adopted(self, fragments: list[int]) -> None:
        self._adopted.update(fragments)

    def recovered(self) -> None:
        self._recovered = self.sharded is None  # else all ranks have done it together

    def may_take_over(self) -> bool:
        return not self._begun  # otherwise the ranks would diverge

    def took_over(self) -> None:
        self._took_over = self.sharded is None  # else all ranks have done it together

    def begin(self) -> bool:
        """Whether rank 0 took over an optimizer state when it joined, which the other ranks need, too."""
        self._begun = True
        return self._took_over

    def take_adopted(self) -> list[int]:
        """Return the fragments that were adopted since the last call."""
        adopted = sorted(self._adopted)
        self._adopted.clear()
        return adopted

    def take_recovered(self) -> bool:
        """Whether rank 0 has reset non-finite optimizer state since the last call."""
        recovered = self._recovered
        self._recovered = False
        return recovered


@dataclass(frozen=True)
class _Introduction:
    """The information that rank 0 broadcasts after joining."""

    name: str
    fragments: list[list[str]]  # names of the tensors in each
    cold: bool
    took_over: bool  # a peer's optimizer state, for a warm start
    data_seed: int = 0
    layout: Layout | None = None
    child: str | None = None  # as in `Selection`


class _Numbers:
    """Wraps a shared dataset to return (indices, epoch) instead of batches."""

    def __init__(self, shards: Shards[Any]) -> None:
        self._shards = shards
        self.fingerprint = shards.fingerprint

    def __len__(self) -> int:
        return len(self._shards)

    def batch(self, indices: Indices, epoch: int) -> tuple[Indices, int]:
        return indices, epoch


def share_of(indices: Indices, rank: int, ranks: int) -> Indices:
    """Return one rank's part of a batch. Items repeat only if there are fewer items than ranks."""
    return np.resize(indices, max(indices.size, ranks))[rank::ranks]


class Island(Participation):
    """The session of all torch.distributed ranks in `group` (default: the world), which act as one worker. Attributes
    such as `tokens` are updated at each `step` and are equal on all ranks."""

    stopped: str | None = None
    paused: bool = False
    tokens: int = 0

    def __init__(
        self,
        url: str | RunUrl | None,
        model: torch.nn.Module,
        optimizer: Optimizers = None,
        *,
        group: dist.ProcessGroup | None = None,
        on_adopt: OnAdopt | None = None,
        offload_base: bool = False,
        also_sync: AlsoSync | None = None,
        **options: Any,
    ) -> None:
        """Prepare; `start` joins. `options` are those of `Session`; `on_adopt` is called on every rank."""
        self._optimizers = optimizers_of(optimizer)
        self.optimizer = as_one(self._optimizers)
        self._model = model
        self._on_adopt = on_adopt
        self._adopter = Adopter()
        self._group = group if group is not None else dist.group.WORLD
        self._ranks = Ranks(self._group)
        self._leader: Session | None = None  # rank 0 has one
        self.notice = ShutdownNotice(self.hurry)  # rank 0 replaces it with its session's
        self._others = _Others()
        self._selection = select(model, self._optimizers, also_sync)
        self._others.selection = self._selection
        self._offload_base = offload_base
        self._make_leader = partial(
            Session,
            url,
            model,
            optimizer,
            companion=self._others,
            on_adopt=on_adopt,
            offload_base=offload_base,
            **options,
        )
        self._introduced: _Introduction | None = None
        self._wants_loss = True
        self._closed = False
        self._signalled = False  # some rank was asked to end

    # --- lifecycle ----------------------------------------------------------------------------------------

    def start(self) -> Self:
        self._compare_models()
        self._find_copies()
        if any(is_sharded(parameter) for _, parameter in trainable(self._model)):
            self._begin_sharded()
        introduction = self._ranks.from_rank_0(self._lead)
        self._introduced = introduction
        if self._leader is None and introduction.layout is not None:
            self._select(introduction.layout, introduction.child)
        if introduction.took_over:
            self._take_over(introduction.fragments)
        parameters = dict(trainable(self._selection))
        buffers = buffers_of(self._selection, _ANY_BUFFER, copies=True)
        fragments = introduction.fragments
        self._parts = [[(name, parameters[name]) for name in names if name in parameters] for names in fragments]
        self._buffers = [[buffers[name] for name in names if name not in parameters] for names in fragments]
        self._share()
        for fragment in range(len(fragments)):
            self._spread(fragment)
        return self

    def _close(self, reason: str, drain_s: float, final_s: float, *, contribute: bool) -> None:
        """Rank 0 leaves the run as `Session.close` does, and all ranks receive the global model that it loads.

        Call it on all ranks at the same step boundary. If a rank is missing after half of `drain_s`, every rank keeps
        its local model, and a sharded model leaves without its last contributions. With `contribute` False it waits
        for no other rank, so that an error on one rank can close what it has."""
        sharded = self._others.sharded is not None
        began = time.monotonic()
        loads = final_s > 0 and not self._signalled and self.notice.reason is None
        closed = self._closed
        self._closed = True
        if contribute and not closed and (sharded or loads):
            meet = self._ranks.meet if sharded else self._ranks.meet_or_give_up
            if meet(drain_s / 2):
                self._leave_together(reason, max(0.0, drain_s - (time.monotonic() - began)), final_s)
                return
            missing = "not all ranks of this island closed their session"
            if sharded:
                log.warning("leaving without last contributions: %s", missing)
            if loads:
                report_local_model(missing)
            contribute = not sharded
            final_s = 0.0
        if self._leader is not None:
            self._leader.close(reason, drain_s=drain_s, contribute=contribute, final_s=final_s)
        self.notice.let_go()

    def _leave_together(self, reason: str, drain_s: float, final_s: float) -> None:
        """Let rank 0 close its session, and give all ranks the versions that it has adopted meanwhile."""

        def leave() -> list[int]:
            assert self._leader is not None
            self._leader.close(reason, drain_s=drain_s, final_s=final_s)
            return self._others.take_adopted()

        for fragment in self._ranks.from_rank_0(leave):
            self._spread(fragment)
        if self._others.state is not None:
            self._others.state.release()
        self.notice.let_go()

    def abandon(self, reason: str, drain_s: float) -> bool:
        return self._leader is not None and self._leader.abandon(reason, drain_s)

    def log(self, figures: Mapping[str, torch.Tensor | float]) -> None:
        if self._leader is not None:
            self._leader.log(figures)

    def hurry(self) -> None:
        if self._leader is not None:
            self._leader.hurry()

    def __enter__(self) -> Self:
        if self._introduced is not None:
            return self
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self.close((self._leader.stopped if self._leader is not None else None) or "done")
        elif self._leader is not None:
            self._leader.__exit__(kind, error, trace)

    # --- training -----------------------------------------------------------------------------------------

    def _batches[T](self, source: Shards[T] | Iterable[T], batch: int) -> Iterator[T]:
        """Iterate over this rank's batches. The loop ends on all ranks when one runs out of data or gets a signal.

        A data error is raised on its rank, and as `IslandBroken` on the others. Batches of `Shards` are split by
        `share_of`.
        """
        with self.notice.heeded():
            if isinstance(source, Iterable) and not hasattr(source, "fingerprint"):
                yield from self._own(source)
            else:
                yield from self._shared_out(cast("Shards[T]", source), batch)
        self._share()  # broadcast the reason for stopping

    def _own[T](self, source: Iterable[T]) -> Iterator[T]:
        """Yield this rank's own batches, until any rank's data ends or fails, or the run stops."""
        items = iter(source)
        nothing = object()
        while True:
            error: Exception | None = None
            try:
                item = next(items, nothing)
            except Exception as raised:  # the others would wait for this rank
                item = nothing
                error = raised
            ends = item is nothing or (self._leader is not None and self._leader.stopped is not None)
            ended, failed = self._ranks.sum([float(ends), float(error is not None)])
            if error is not None:
                raise error
            if failed > 0:
                raise IslandBroken("data loading failed on another rank of this island: see its log")
            if ended > 0:
                return
            yield cast("T", item)

    def _shared_out[T](self, shards: Shards[T], batch: int) -> Iterator[T]:
        """Yield this rank's part of each batch that rank 0 takes from the shared dataset."""
        if self._leader is not None:
            taken = self._leader.batches(_Numbers(shards), batch * self._ranks.size)
        else:
            taken = None

        def take() -> tuple[Indices, int, list[int], bool] | None:
            """Return the indices, the epoch, and the changes that rank 0 made while waiting for them."""
            items = next(taken, None) if taken is not None else None
            if items is None:
                return None
            return (*items, self._others.take_adopted(), self._others.take_recovered())

        while (item := self._ranks.from_rank_0(take)) is not None:
            indices, epoch, adopted, recovered = item
            self._reset_non_finite(recovered)
            for fragment in adopted:
                self._spread(fragment)
            mine = share_of(indices, self._ranks.rank, self._ranks.size)
            yield shards.batch(mine, epoch)

    def step(self, tokens: SupportsInt, loss: torch.Tensor | float | None = None) -> None:
        """Sum `tokens` over the ranks, and average `loss` weighted by tokens. An invalid argument raises `UsageError`
        on its rank and `IslandBroken` on the others."""
        refused: UsageError | None = None
        try:
            count = whole("tokens", tokens, most=STEP_TOKENS)
            loss = one_value("loss", loss)
        except UsageError as raised:  # the others would wait for this rank
            refused = raised
            count = 0
            loss = None
        tokens_with_loss = 0
        mean = 0.0
        if self._wants_loss and loss is not None:
            tokens_with_loss = count
            mean = float(loss if isinstance(loss, (int, float)) else loss.detach())
        asked = self.notice.reason is not None
        everybody, known, total, wrong, asked_to_end = self._ranks.sum(
            [count, tokens_with_loss, mean * tokens_with_loss, float(refused is not None), float(asked)]
        )
        if refused is not None:
            raise refused
        if wrong > 0:
            raise IslandBroken("another rank of this island passed invalid arguments to step(): see its log")
        self._steps += 1
        mean_loss = total / known if known else None
        self._at_boundary(lambda leader: leader.step(int(everybody), mean_loss), asked_to_end=asked_to_end > 0)

    def skip(self) -> None:
        [asked_to_end] = self._ranks.sum([float(self.notice.reason is not None)])
        self._at_boundary(lambda leader: leader.skip(), asked_to_end=asked_to_end > 0)

    def _at_boundary(self, act: Callable[[Session], None], *, asked_to_end: bool) -> None:
        """Run `act` on rank 0, then broadcast the adopted fragments."""
        error: Exception | None = None
        self._signalled = asked_to_end
        if self._leader is not None and asked_to_end:
            self.notice.give("another rank of this island was asked to end")
        with self._ranks.meanwhile():
            try:
                if self._leader is not None:
                    act(self._leader)
            except Exception as raised:
                error = raised
        for fragment in self._share(error):
            self._spread(fragment)

    def _sum_over_ranks(self, value: float) -> float:
        return self._ranks.sum([value])[0]

    def _on_rank_0[T](self, work: Callable[[Controls], T]) -> T:
        result = self._ranks.from_rank_0(lambda: cast("Session", self._leader)._on_rank_0(work))
        for fragment in self._share():
            self._spread(fragment)
        return result

    def follow(self, models: Callable[[Session], Iterator[int]]) -> Iterator[int]:
        """For evaluators: iterate `models` on rank 0, and yield on all ranks once their weights are updated."""
        if self._leader is not None:
            found = models(self._leader)
        else:
            found = iter(())
        while (tokens := self._ranks.from_rank_0(lambda: next(found, None))) is not None:
            for fragment in self._share():
                self._spread(fragment)
            yield tokens

    def report_heldout(self, loss: float, tokens: int) -> None:
        """Report the mean of the ranks' held-out losses."""
        mean = self._ranks.sum([float(loss)])[0] / self._ranks.size
        if self._leader is not None:
            self._leader.report_heldout(mean, tokens)

    @property
    def name(self) -> str:
        return self._introduction().name

    @property
    def data_seed(self) -> int:
        return self._introduction().data_seed

    @property
    def cold(self) -> bool:
        return self._introduction().cold

    def versions(self) -> list[int]:
        if self._leader is None:
            raise UsageError("only rank 0 of an island knows the fragments' versions")
        return self._leader.versions()

    # --- between the ranks --------------------------------------------------------------------------------

    def _compare_models(self) -> None:
        """Raise `IslandBroken` unless all ranks have the same model: else they would hang, or mix up tensors."""
        mine: list[tuple[str, tuple[int, ...]]] = [(name, tuple(shape)) for name, shape in shapes(self._model)]
        buffers = buffers_of(self._model, _ANY_BUFFER, copies=True)
        mine += [(name, tuple(buffer.shape)) for name, buffer in buffers.items()]
        rank_0 = self._ranks.broadcast_object(mine)
        if self._ranks.sum([float(mine != rank_0)])[0] > 0:
            odd = next((f"{m} here, {r} on rank 0" for m, r in zip(mine, rank_0, strict=False) if m != r), "")
            raise IslandBroken(
                "the ranks of this island have different models: "
                + (odd or f"{len(mine)} tensors here, {len(rank_0)} on rank 0")
            )

    def _select(self, layout: Layout, child: str | None = None) -> None:
        """Select the tensors that rank 0 has selected."""
        follow(self._selection, layout, {"extra": [tensor.name for tensor in layout.tensors], "trained_child": child})

    def _optimizer_state(self, fragments: list[list[str]]) -> OptimizerState:
        return OptimizerState(self._selection, self._optimizers, fragments, self._adopter.copies.keys)

    def _begin_sharded(self) -> None:

        def own(layout: Layout, packed: bool) -> TorchStore:
            self._select(layout)
            kind = PackedStore if packed and can_pack(self._selection, layout) else TorchStore
            return kind(self._selection, layout, offload_base=self._offload_base, adopter=self._adopter)

        def forget() -> None:
            reset_non_finite(self._optimizers, self._adopter.copies.keys, sharded.agree)

        def state(layout: Layout) -> OptimizerState:
            return self._optimizer_state(names_in(layout))

        sharded = ShardedStore(self._model, self._ranks, own, forget)
        self._others.sharded = sharded
        self._others.state = ShardedState(sharded, self._ranks, state)
        self._ranks.meanwhile = sharded.meanwhile

    def _find_copies(self) -> None:
        """Find the optimizer's parameter copies on each rank. If one rank fails, all raise."""
        error: UsageError | None = None
        try:
            parameters = {name: p for name, p in trainable(self._selection) if p.requires_grad}
            self._adopter = adopter_for(parameters, self._optimizers, self._on_adopt)
            self._others.adopter = self._adopter
        except UsageError as raised:
            error = raised
        if self._ranks.sum([float(error is not None)])[0] > 0:
            raise error or IslandBroken("another rank of this island has an unsupported optimizer")

    def _lead(self) -> _Introduction:
        """Join the run, on rank 0."""
        leader = self._make_leader()
        self._leader = leader
        self.notice = leader.notice
        leader.start()
        assert leader.layout is not None
        return _Introduction(
            leader.name,
            names_in(leader.layout),
            leader.cold,
            self._others.begin(),
            leader.data_seed,
            leader.layout,
            self._selection.child,
        )

    def _take_over(self, fragments: list[list[str]]) -> None:
        """Broadcast the warm-start optimizer state from rank 0, one fragment at a time."""
        own = self._optimizer_state(fragments)
        parts = own.parts() if self._leader is not None else None
        error: PayloadError | None = None
        for number in range(len(fragments)):
            data = self._ranks.broadcast_object(bytes(next(parts)) if parts is not None else None)
            if self._leader is None and error is None:
                try:
                    own.take(StateFragment(memoryview(data), first=number == 0, last=number == len(fragments) - 1))
                except PayloadError as raised:
                    error = raised
        if self._ranks.sum([float(error is not None)])[0] > 0:
            raise IslandBroken(
                f"a rank could not load the optimizer state from rank 0 ({error or 'see its log'}): give "
                "every rank of this island the same optimizer, or join without a warm start"
            )

    def _introduction(self) -> _Introduction:
        if self._introduced is None:
            raise MemberRefused("the island has not joined; use anabranch.join or `with Island(...)`")
        return self._introduced

    def _share(self, error: Exception | None = None) -> list[int]:
        """Broadcast rank 0's status and return the newly adopted fragments. Raises `error` on all ranks."""
        flags = torch.zeros(_FLAGS + len(self._parts), dtype=torch.int64)
        leader = self._leader
        if leader is not None:
            view = [error is not None, leader.stopped is not None, leader.paused, leader.tokens, leader.wants_loss]
            view.append(self._others.take_recovered())
            flags[:_FLAGS] = torch.tensor([int(value) for value in view])
            flags[[_FLAGS + fragment for fragment in self._others.take_adopted()]] = 1
        self._ranks.together(lambda: dist.broadcast(flags, self._ranks.first, group=self._ranks.group))
        failed, stopped, paused, self.tokens, wants_loss, recovered = flags[:_FLAGS].tolist()
        self._reset_non_finite(recovered)
        self.paused = bool(paused)
        self._wants_loss = bool(wants_loss)
        if failed:
            raise self._ranks.broadcast_error(error)
        if stopped and self.stopped is None:
            self.stopped = self._ranks.broadcast_object(leader.stopped if leader is not None else None)
        return [int(fragment) for fragment in flags[_FLAGS:].nonzero().flatten()]

    def _reset_non_finite(self, recovered: bool) -> None:
        """Reset non-finite optimizer state as rank 0 did, since all ranks have the same gradients."""
        if recovered and self._leader is None:
            reset_non_finite(self._optimizers, self._adopter.copies.keys)

    @torch.no_grad()
    def _spread(self, fragment: int) -> None:
        """Copy a fragment's values from rank 0 to all ranks: one message for each dtype, and one for buffers."""
        self._spread_buffers(self._buffers[fragment])
        if self._others.sharded is not None:
            return  # each rank has adopted its share
        parts = self._parts[fragment]
        values: list[tuple[str, torch.nn.Parameter, torch.Tensor]] = []
        for dtype in dict.fromkeys(parameter.dtype for _, parameter in parts):
            alike = [(name, parameter) for name, parameter in parts if parameter.dtype == dtype]
            flat = torch.cat([parameter.detach().reshape(-1) for _, parameter in alike])
            self._ranks.together(partial(dist.broadcast, flat, self._ranks.first, group=self._group))
            pieces = torch.split(flat, [parameter.numel() for _, parameter in alike])
            values += [(*part, piece) for part, piece in zip(alike, pieces, strict=True)]
        if self._leader is None:
            self._adopter.put(values)

    def _spread_buffers(self, buffers: list[Buffer]) -> None:
        """Give all ranks the values that these buffers have on rank 0."""
        if not buffers:
            return
        where = next(self._model.parameters()).device
        parts = [buffer.value for buffer in buffers]
        flat = torch.cat(
            [
                torch.full((buffer.shape.numel(),), math.nan, device=where)  # the buffer was replaced
                if part is None
                else part.detach().reshape(-1).to(where, torch.float32)
                for buffer, part in zip(buffers, parts, strict=True)
            ]
        )
        group = self._ranks.group if where.type == "cpu" else self._group  # NCCL cannot send CPU tensors
        self._ranks.together(partial(dist.broadcast, flat, self._ranks.first, group=group))
        pieces = torch.split(flat, [buffer.shape.numel() for buffer in buffers])
        for buffer, piece in zip(buffers, pieces, strict=True):
            if self._leader is None and not piece.isnan().any():
                buffer.put(piece)
