"""Several processes that act as one worker: the ranks of one torch.distributed group.

`anabranch.join` makes an `Island` when torch.distributed is initialised with more than one process (torchrun). Rank 0
owns the only connection to the run. Every rank calls the same methods in the same order, as with any collective::

    torch.distributed.init_process_group()
    model = DistributedDataParallel(Model())         # equal gradients on all ranks
    with anabranch.join(url, model) as session:      # rank 0 adopts the global model, and passes it on
        for batch in session.batches(loader):        # each rank its own; ends on all ranks together
            ...
            session.step(tokens=batch.numel(), loss=loss)  # tokens are summed, losses averaged over ranks

A step costs two messages of a few hundred bytes between the ranks (over gloo, also where gradients go over NCCL), and
whatever was adopted travels from rank 0 to the others, so that all ranks hold the same bits. Where the model is
sharded (`fully_shard`: FSDP2, HSDP) each rank gives and adopts its share only: see `sharded_store.py`.

What goes wrong on rank 0 is raised on all ranks. A rank that dies takes the island with it: the others' next call
raises `IslandBroken`, rank 0 leaves the run without a last contribution, and what was not merged is lost. Start the
island again; it joins like any other worker.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from types import TracebackType
from typing import Any, Self, SupportsInt, TypeVar, cast

import numpy as np
import torch
import torch.distributed as dist

from anabranch._util.shuffle import Indices
from anabranch.errors import IslandBroken, MemberRefused, PayloadError, UsageError
from anabranch.merge.fragments import Layout
from anabranch.queue.client.url import RunUrl
from anabranch.spec import MergeSpec
from anabranch.workers.arguments import STEP_TOKENS, one_value, whole
from anabranch.workers.data.datasets import Shards
from anabranch.workers.distributed.ranks import Ranks
from anabranch.workers.distributed.sharded_state import ShardedState
from anabranch.workers.distributed.sharded_store import ShardedStore
from anabranch.workers.member.adoption import ParameterStore
from anabranch.workers.member.final_model import report_local_model
from anabranch.workers.member.warm_start import Part, StateStore
from anabranch.workers.model.optimizer_copies import Adopter, OnAdopt, adopter_for
from anabranch.workers.model.optimizer_state import OptimizerState, forget_spoilt
from anabranch.workers.model.tensors import Buffer, buffers_of, is_sharded, names_in, shapes, trainable
from anabranch.workers.model.torch_store import TorchStore
from anabranch.workers.notice import Notice
from anabranch.workers.participation import Companion
from anabranch.workers.session import REWARM_STEPS, Session, closing_limits

log = logging.getLogger("anabranch.worker")

T = TypeVar("T")

_ANY_BUFFER = MergeSpec(buffers=("*",))
# Error, stopped, paused, global tokens, whether the next step should tell its loss, whether training diverged; then
# the fragments.
_FLAGS = 6


class _Others(Companion):
    """What rank 0 still has to tell the other ranks. It collects that also while a duty cycle rests."""

    def __init__(self) -> None:
        self._adopted: set[int] = set()
        self._recovered = False
        self._begun = False
        self._took_over = False
        self.sharded: ShardedStore | None = None  # if every rank has a share of the model
        self.state: ShardedState | None = None  # and of what the optimizer keeps

    @property
    def has_shares(self) -> bool:
        return self.sharded is not None

    def store(self, own: TorchStore, layout: Layout) -> ParameterStore:
        return own if self.sharded is None else self.sharded.over(own, layout)

    def state_store(self, own: StateStore) -> StateStore:
        return own if self.state is None else self.state

    def agree(self, hold: list[bool]) -> list[bool]:
        return hold if self.sharded is None else self.sharded.forget(hold)

    def adopted(self, fragments: list[int]) -> None:
        self._adopted.update(fragments)

    def recovered(self) -> None:
        self._recovered = self.sharded is None  # else all ranks have done it together

    def may_take_over(self) -> bool:
        return not self._begun  # or ranks would go different ways

    def took_over(self) -> None:
        self._took_over = self.sharded is None  # else all ranks have done it together

    def begin(self) -> bool:
        """Whether rank 0 took over an optimizer state when it joined, which the other ranks need, too."""
        self._begun = True
        return self._took_over

    def take_adopted(self) -> list[int]:
        """Fragments that were adopted since the last call."""
        adopted = sorted(self._adopted)
        self._adopted.clear()
        return adopted

    def take_recovered(self) -> bool:
        """Whether rank 0's optimizer forgot values that were not finite, since the last call."""
        recovered, self._recovered = self._recovered, False
        return recovered


@dataclass(frozen=True)
class _Introduction:
    """What every rank has to know once rank 0 has joined."""

    name: str
    fragments: list[list[str]]  # names of the tensors in each
    cold: bool
    took_over: bool  # a peer's optimizer state, for a warm start
    data_seed: int = 0


class _Numbers:
    """A shared dataset of which only the numbers are wanted: (indices, epoch)."""

    def __init__(self, shards: Shards[Any]) -> None:
        self._shards = shards
        self.fingerprint = shards.fingerprint

    def __len__(self) -> int:
        return len(self._shards)

    def batch(self, indices: Indices, epoch: int) -> tuple[Indices, int]:
        return indices, epoch


def share_of(indices: Indices, rank: int, ranks: int) -> Indices:
    """One rank's part of a batch: each item once, or, where there are fewer than ranks, one item for each rank."""
    return np.resize(indices, max(indices.size, ranks))[rank::ranks]


class Island:
    """One worker on all ranks of `group` (by default of the whole world). Every public method is a collective call
    unless it says otherwise; figures such as `tokens` are those of the last `step`, equal on all ranks."""

    stopped: str | None = None
    paused: bool = False
    tokens: int = 0  # that the whole run has merged so far

    def __init__(
        self,
        url: str | RunUrl | None,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer | None = None,
        *,
        group: dist.ProcessGroup | None = None,
        on_adopt: OnAdopt | None = None,
        offload_base: bool = False,
        **options: Any,
    ) -> None:
        """Prepare; `start` joins. `options` are those of `Session`; `on_adopt` is called on every rank."""
        self.optimizer = optimizer
        self._model = model
        self._on_adopt = on_adopt
        self._adopter = Adopter()
        self._group = group if group is not None else dist.group.WORLD
        self._ranks = Ranks(self._group)
        self._leader: Session | None = None  # rank 0 has one
        self.notice = Notice(self.hurry)  # rank 0's is its session's, once it has one
        self._others = _Others()
        self._offload_base = offload_base
        self._make_leader = partial(
            Session, url, model, optimizer, companion=self._others, on_adopt=on_adopt, offload_base=offload_base,
            **options,
        )  # fmt: skip
        self._introduced: _Introduction | None = None
        self._tell_loss = True
        self._steps = 0
        self._closed = False
        self._signalled = False  # some rank was asked to end

    # --- life ---------------------------------------------------------------------------------------------

    def start(self) -> Self:
        """Rank 0 joins and adopts; then all ranks hold the global model. Raises on all ranks what `Session.start`
        raises, and `IslandBroken` if the ranks' models differ."""
        self._compare_models()
        self._find_copies()
        if any(is_sharded(parameter) for _, parameter in trainable(self._model)):
            self._begin_sharded()
        self._introduced = introduction = self._ranks.from_rank_0(self._lead)
        if introduction.took_over:
            self._take_over(introduction.fragments)
        parameters, buffers = dict(trainable(self._model)), buffers_of(self._model, _ANY_BUFFER)
        fragments = introduction.fragments
        self._parts = [[(name, parameters[name]) for name in names if name in parameters] for names in fragments]
        self._buffers = [[buffers[name] for name in names if name not in parameters] for names in fragments]
        self._share()
        for fragment in range(len(fragments)):
            self._spread(fragment)
        return self

    def close(
        self,
        reason: str = "done",
        *,
        drain_s: float | None = None,
        contribute: bool = True,
        final_s: float | None = None,
    ) -> None:
        """Rank 0 leaves the run as `Session.close` does, and all ranks receive the global model that it loads.

        Call it on all ranks at the same step boundary. If a rank is missing after half of `drain_s`, every rank keeps
        its local model, and a sharded model leaves without its last contributions. With `contribute` False it waits
        for no other rank, so that an error on one rank can close what it has."""
        drain_s, final_s = closing_limits(drain_s, final_s)
        sharded, began = self._others.sharded is not None, time.monotonic()
        loads = final_s > 0 and not self._signalled and self.notice.reason is None
        closed, self._closed = self._closed, True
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
            contribute, final_s = not sharded, 0.0
        if self._leader is not None:
            self._leader.close(reason, drain_s=drain_s, contribute=contribute, final_s=final_s)
        self.notice.let_go()

    def _leave_together(self, reason: str, drain_s: float, final_s: float) -> None:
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
        """See `Session.abandon`; False on other ranks than 0."""
        return self._leader is not None and self._leader.abandon(reason, drain_s)

    def log(self, figures: Mapping[str, torch.Tensor | float]) -> None:
        """See `Session.log`: rank 0's are shown. Not a collective call."""
        if self._leader is not None:
            self._leader.log(figures)

    def hurry(self) -> None:
        """See `Session.hurry`."""
        if self._leader is not None:
            self._leader.hurry()

    def __enter__(self) -> Self:
        return self if self._introduced is not None else self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self.close((self._leader.stopped if self._leader is not None else None) or "done")
        elif self._leader is not None:
            self._leader.__exit__(kind, error, trace)

    # --- training -----------------------------------------------------------------------------------------

    def batches(self, source: Shards[T] | Iterable[T], batch: int = 1) -> Iterator[T]:
        """What this rank trains on. Ends on all ranks together: when the run stops, or when one rank's own data ends.
        An error that one rank's own data raises is raised there, and as `IslandBroken` on the others. A signal to one
        rank (see `Session.batches`) ends the loop on all.

        Of a shared dataset (`Shards`) each rank gets other items, `batch` of them; where a range ends there are
        fewer, and if fewer than there are ranks, some are given twice.
        """
        return self._until_the_end(source, whole("batch", batch))

    def _until_the_end(self, source: Shards[T] | Iterable[T], batch: int) -> Iterator[T]:
        with self.notice.heeded():
            if isinstance(source, Iterable) and not hasattr(source, "fingerprint"):
                yield from self._own(source)
            else:
                yield from self._shared_out(cast("Shards[T]", source), batch)
        self._share()  # why it ended

    def _own(self, source: Iterable[T]) -> Iterator[T]:
        items = iter(source)
        nothing = object()
        while True:
            error: Exception | None = None
            try:
                item = next(items, nothing)
            except Exception as raised:  # the others would wait for this rank
                item, error = nothing, raised
            ends = item is nothing or (self._leader is not None and self._leader.stopped is not None)
            ended, failed = self._ranks.sum([float(ends), float(error is not None)])
            if error is not None:
                raise error
            if failed > 0:
                raise IslandBroken("the data of another rank of this island ended in an error: see its log")
            if ended > 0:
                return
            yield cast("T", item)

    def _shared_out(self, shards: Shards[T], batch: int) -> Iterator[T]:
        taken = self._leader.batches(_Numbers(shards), batch * self._ranks.size) if self._leader is not None else None

        def take() -> tuple[Indices, int, list[int], bool] | None:
            """Numbers and epoch, and which fragments rank 0 adopted while it waited for them."""
            items = next(taken, None) if taken is not None else None
            if items is None:
                return None
            return (*items, self._others.take_adopted(), self._others.take_recovered())

        while (told := self._ranks.from_rank_0(take)) is not None:
            indices, epoch, adopted, recovered = told
            self._forget_spoilt(recovered)
            for fragment in adopted:
                self._spread(fragment)
            mine = share_of(indices, self._ranks.rank, self._ranks.size)
            yield shards.batch(mine, epoch)

    def step(self, tokens: SupportsInt, loss: torch.Tensor | float | None = None) -> None:
        """Call on all ranks after `optimizer.step()`. `tokens`: of this rank; the island's step counts their sum.

        `loss`: this rank's mean; the island's is weighted by tokens. Both are what `Session.step` takes; else
        `UsageError` on this rank, `IslandBroken` on the others. Raises on all ranks what rank 0's session raises, and
        `IslandBroken` if a rank is gone.
        """
        refused: UsageError | None = None
        try:
            count, loss = whole("tokens", tokens, most=STEP_TOKENS), one_value("loss", loss)
        except UsageError as raised:  # the others would wait for this rank
            refused, count, loss = raised, 0, None
        told = self._tell_loss and loss is not None
        mean = 0.0
        if told and loss is not None:
            mean = float(loss if isinstance(loss, (int, float)) else loss.detach())
        asked = self.notice.reason is not None
        everybody, known, total, wrong, asked_to_end = self._ranks.sum(
            [count, count * told, mean * count * told, float(refused is not None), float(asked)]
        )
        if refused is not None:
            raise refused
        if wrong > 0:
            raise IslandBroken("another rank of this island was given a step that cannot be counted: see its log")
        self._steps += 1
        told_loss = total / known if known else None
        self._at_boundary(lambda leader: leader.step(int(everybody), told_loss), asked_to_end=asked_to_end > 0)

    def skip(self) -> None:
        """See `Session.skip`. Call on all ranks, whose gradients are the same."""
        [asked_to_end] = self._ranks.sum([float(self.notice.reason is not None)])
        self._at_boundary(lambda leader: leader.skip(), asked_to_end=asked_to_end > 0)

    def _at_boundary(self, act: Callable[[Session], None], *, asked_to_end: bool) -> None:
        """Have rank 0 do this, and give what it adopted to all ranks."""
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

    def follow(self, models: Callable[[Session], Iterator[int]]) -> Iterator[int]:
        """For an evaluator: what `models` gives on rank 0, on all ranks, whose models are the same by then."""
        found = models(self._leader) if self._leader is not None else iter(())
        while (tokens := self._ranks.from_rank_0(lambda: next(found, None))) is not None:
            for fragment in self._share():
                self._spread(fragment)
            yield tokens

    def report_heldout(self, loss: float, tokens: int) -> None:
        """See `Session.report_heldout`: the mean of what the ranks measured."""
        mean = self._ranks.sum([float(loss)])[0] / self._ranks.size
        if self._leader is not None:
            self._leader.report_heldout(mean, tokens)

    @property
    def name(self) -> str:
        return self._introduction().name

    @property
    def data_seed(self) -> int:
        """See `Session.data_seed`. It is equal on all ranks."""
        return self._introduction().data_seed

    @property
    def warmth(self) -> float:
        return min(1.0, (self._steps + 1) / REWARM_STEPS) if self._introduction().cold else 1.0

    def versions(self) -> list[int]:
        """Adopted version of each fragment; on rank 0 only."""
        if self._leader is None:
            raise UsageError("only rank 0 of an island knows the fragments' versions")
        return self._leader.versions()

    # --- between the ranks --------------------------------------------------------------------------------

    def _compare_models(self) -> None:
        """Raise `IslandBroken` unless all ranks have the same model: else they would hang, or mix up tensors."""
        mine: list[tuple[str, tuple[int, ...]]] = [(name, tuple(shape)) for name, shape in shapes(self._model)]
        mine += [(name, tuple(buffer.shape)) for name, buffer in buffers_of(self._model, _ANY_BUFFER).items()]
        rank_0 = self._ranks.tell(mine)
        if self._ranks.sum([float(mine != rank_0)])[0] > 0:
            odd = next((f"{m} here, {r} on rank 0" for m, r in zip(mine, rank_0, strict=False) if m != r), "")
            raise IslandBroken(
                "the ranks of this island have different models: "
                + (odd or f"{len(mine)} tensors here, {len(rank_0)} on rank 0")
            )

    def _begin_sharded(self) -> None:
        """Let every rank keep its share of the model."""

        def own(layout: Layout) -> TorchStore:
            return TorchStore(self._model, layout, offload_base=self._offload_base, adopter=self._adopter)

        def forget() -> None:
            forget_spoilt(self.optimizer, self._adopter.copies.keys, sharded.agree)

        def state(layout: Layout) -> OptimizerState:
            return OptimizerState(self._model, self.optimizer, names_in(layout), self._adopter.copies.keys)

        sharded = self._others.sharded = ShardedStore(self._model, self._ranks, own, forget)
        self._others.state = ShardedState(sharded, self._ranks, state)
        self._ranks.meanwhile = sharded.meanwhile

    def _find_copies(self) -> None:
        """Find the optimizer's copies on each rank, so that an error of one can be told to all of them."""
        error: UsageError | None = None
        try:
            parameters = dict(trainable(self._model))
            self._adopter = self._others.adopter = adopter_for(parameters, self.optimizer, self._on_adopt)
        except UsageError as raised:
            error = raised
        if self._ranks.sum([float(error is not None)])[0] > 0:
            raise error or IslandBroken("another rank of this island has an optimizer that cannot take part")

    def _lead(self) -> _Introduction:
        """Join the run, on rank 0."""
        self._leader = leader = self._make_leader()
        self.notice = leader.notice
        leader.start()
        assert leader.layout is not None
        return _Introduction(
            leader.name, names_in(leader.layout), leader.cold, self._others.begin(), leader.data_seed
        )

    def _take_over(self, fragments: list[list[str]]) -> None:
        """Give the peer's optimizer state that rank 0 has to the other ranks, one fragment after the other."""
        own = OptimizerState(self._model, self.optimizer, fragments, self._adopter.copies.keys)
        given = own.parts() if self._leader is not None else None
        error: PayloadError | None = None
        for number in range(len(fragments)):
            data = self._ranks.tell(bytes(next(given)) if given is not None else None)
            if self._leader is None and error is None:
                try:
                    own.take(Part(memoryview(data), first=number == 0, last=number == len(fragments) - 1))
                except PayloadError as raised:
                    error = raised
        if self._ranks.sum([float(error is not None)])[0] > 0:
            raise IslandBroken(
                f"a rank could not take over the optimizer state that rank 0 has ({error or 'see its log'}): give "
                "every rank of this island the same optimizer, or join without a warm start"
            )

    def _introduction(self) -> _Introduction:
        if self._introduced is None:
            raise MemberRefused("the island has not joined; use anabranch.join or `with Island(...)`")
        return self._introduced

    def _share(self, error: Exception | None = None) -> list[int]:
        """Give what rank 0 knows to all ranks. Returns the fragments it adopted since; raises `error` everywhere."""
        flags = torch.zeros(_FLAGS + len(self._parts), dtype=torch.int64)
        leader = self._leader
        if leader is not None:
            view = [error is not None, leader.stopped is not None, leader.paused, leader.tokens, leader.wants_loss]
            view.append(self._others.take_recovered())
            flags[:_FLAGS] = torch.tensor([int(value) for value in view])
            flags[[_FLAGS + fragment for fragment in self._others.take_adopted()]] = 1
        self._ranks.together(lambda: dist.broadcast(flags, self._ranks.first, group=self._ranks.group))
        failed, stopped, paused, self.tokens, tell_loss, recovered = flags[:_FLAGS].tolist()
        self._forget_spoilt(recovered)
        self.paused, self._tell_loss = bool(paused), bool(tell_loss)
        if failed:
            raise self._ranks.tell_error(error)
        if stopped and self.stopped is None:
            self.stopped = self._ranks.tell(leader.stopped if leader is not None else None)
        return [int(fragment) for fragment in flags[_FLAGS:].nonzero().flatten()]

    def _forget_spoilt(self, recovered: bool) -> None:
        """Forget averages that are not finite, as rank 0 did: gradients are the same on all ranks."""
        if recovered and self._leader is None:
            forget_spoilt(self.optimizer, self._adopter.copies.keys)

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
        if not buffers:
            return
        where = next(self._model.parameters()).device
        parts = [buffer.value for buffer in buffers]
        flat = torch.cat(
            [
                torch.full((buffer.shape.numel(),), math.nan, device=where)  # something else is there by now
                if part is None
                else part.detach().reshape(-1).to(where, torch.float32)
                for buffer, part in zip(buffers, parts, strict=True)
            ]
        )
        group = self._ranks.group if where.type == "cpu" else self._group  # NCCL takes nothing that is offloaded
        self._ranks.together(partial(dist.broadcast, flat, self._ranks.first, group=group))
        pieces = torch.split(flat, [buffer.shape.numel() for buffer in buffers])
        for buffer, piece in zip(buffers, pieces, strict=True):
            if self._leader is None and not piece.isnan().any():
                buffer.put(piece)
