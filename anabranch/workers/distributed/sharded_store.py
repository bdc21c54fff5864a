"""A model whose parameters are sharded over the ranks of an island (FSDP2, HSDP).

Every rank has a `TorchStore` of its own share, with the base of that share only. Rank 0's session is given a
`ShardedStore` instead: what it asks of that, all ranks do, each with its share. Only fragments that travel are whole,
on rank 0's host: as they are sent, or were fetched.

Wherever they wait for rank 0, the others carry out its orders (`Ranks.meanwhile`). What is large travels beside
training: the shares of a version go to the other ranks as soon as rank 0 has it (`expect`), for which each of them
always has room, and those of a Δ are gathered after the step boundary (`snapshot`).
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from enum import IntEnum
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from anabranch.errors import IslandBroken, UsageError
from anabranch.merge.fragments import Fragment, Layout
from anabranch.workers.distributed.ranks import Ranks, group_beside
from anabranch.workers.member.adoption import ComingDelta, Float32
from anabranch.workers.model.tensors import is_sharded, share_in, trainable
from anabranch.workers.model.torch_store import TorchStore

Place = tuple[slice, ...]
"""Where a share lies in its tensor."""


class _Order(IntEnum):
    DONE = 0
    PREPARE = 1  # a store of the own share
    DELTA = 2
    INITIAL = 3
    LOAD = 4
    BLEND = 5
    REBASE = 6
    RECOVER = 7
    FORGET = 8  # what the optimizer keeps and is not finite
    SNAPSHOT = 9  # Δ, which travels beside training
    ASK = 10  # for something else than parameters


class _Sent(IntEnum):
    """What became of the vectors of an order."""

    NOW = 0
    BEFORE = 1  # they are there
    OTHERS = 2  # others are there, which nobody needs any more


_VERSION, _DELTA = 1, 2  # tags of what travels beside training
_UNDER_WAY = 2  # Δs that a rank keeps until rank 0 has them


def places_of(model: torch.nn.Module, ranks: int) -> dict[str, Place]:
    """Which share of each parameter this rank has. `UsageError` for one that is not sharded over all `ranks`."""
    found: dict[str, Place] = {}
    for name, parameter in trainable(model):
        dtensor: Any = parameter
        if not is_sharded(parameter):
            raise UsageError(
                f"parameter {name!r} is trained outside of fully_shard, which averages the others' gradients: call "
                "fully_shard on the whole model, too, or freeze this parameter"
            )
        if (spread := dtensor.device_mesh.size()) != ranks:
            raise UsageError(
                f"parameter {name!r} is sharded over {spread} of {ranks} ranks: give fully_shard a mesh of all "
                "of them (HSDP: of two dimensions), or start torchrun once for each mesh"
            )
        found[name] = share_in(parameter)
    return found


class _Turn:
    """Who of rank 0's threads may give orders: one at a time, and only while the other ranks take them."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._heard = self._taken = False
        self._waiting = 0

    def __enter__(self) -> None:
        with self._changed:
            self._waiting += 1
            try:
                self._changed.wait_for(lambda: self._heard and not self._taken)
            finally:  # after Ctrl-C, too: `heard` ends once nobody waits
                self._waiting -= 1
            self._taken = True

    def __exit__(self, *_: object) -> None:
        with self._changed:
            self._taken = False
            self._changed.notify_all()

    @contextmanager
    def heard(self) -> Iterator[None]:
        """In this block orders are taken; at its end those who waited have had their turn."""
        with self._changed:
            self._heard = True
            self._changed.notify_all()
        try:
            yield
        finally:
            with self._changed:
                self._changed.wait_for(lambda: not self._taken and not self._waiting)
                self._heard = False


class ShardedStore:
    """One on each rank; on rank 0 it is the session's `ParameterStore`."""

    def __init__(
        self,
        model: torch.nn.Module,
        ranks: Ranks,
        make_store: Callable[[Layout], TorchStore],
        forget: Callable[[], object],
    ) -> None:
        """`make_store` makes that of this rank's share, on other ranks than 0; `forget` makes their optimizers forget
        what is not finite."""
        self._ranks = ranks
        self._make_store = make_store
        self._forget = forget
        self.asked: Callable[[int], object] = lambda what: None  # what other ranks do when rank 0 is `asking`
        self.places = ranks.told_by_all(places_of(model, ranks.size))
        # Replicas have the same shares: the first of them gives its Δ, all of them get what is adopted.
        self.givers = [rank for rank, places in enumerate(self.places) if places not in self.places[:rank]]
        self._turn = _Turn()
        self._own: TorchStore | None = None
        self._layout: Layout | None = None
        numbers = [dist.get_global_rank(ranks.group, rank) for rank in range(ranks.size)]
        self.beside = group_beside(numbers)
        self._gathering = ThreadPoolExecutor(1, "anabranch gather")  # one after the other, as they are sent
        self._expecting = threading.Lock()
        self._expected: tuple[int, list[Float32]] | None = None  # fragment and vectors that the others have
        self._room: Float32 = np.empty(0, np.float32)  # on the others, for these
        self._coming: Any = None
        self._leaving: deque[tuple[Any, Float32]] = deque()  # shares of Δs, with their transfers

    @contextmanager
    def meanwhile(self) -> Iterator[None]:
        """On rank 0: the others take orders in this block. On the others: take them, until that block has ended."""
        if self._ranks.rank == 0:
            try:
                with self._turn.heard():
                    yield
            finally:
                self._order(_Order.DONE)
        else:
            self._follow()
            yield

    # --- rank 0 -------------------------------------------------------------------------------------------

    def over(self, own: TorchStore, layout: Layout) -> ShardedStore:
        """Begin, with rank 0's share in `own`."""
        with self._turn:
            self._order(_Order.PREPARE)
            self._ranks.tell(layout)
            self._begin(own, layout)
        return self

    def delta(self, fragment: int) -> Float32:
        return self._gather(_Order.DELTA, fragment)

    def snapshot(self, fragment: int) -> ComingDelta:
        with self._turn:
            self._order(_Order.SNAPSHOT, fragment)
            mine: Float32 = self._do(_Order.DELTA, fragment, [], 0.0)

        def share(rank: int) -> Float32:
            return mine if rank == 0 else self._receive(rank, fragment, rank, self.beside, _DELTA)

        whole = self._gathering.submit(self._assemble, fragment, share)
        return ComingDelta(self._fragment(fragment).size, whole.result)

    def expect(self, fragment: int, theta: Float32, applied: Float32 | None) -> None:
        with self._expecting:
            if self._expected is not None:
                return  # there is room for one
            vectors = [theta] if applied is None else [theta, applied]
            self._expected = fragment, vectors
            with suppress(IslandBroken):  # the training thread will find out
                for rank in range(1, self._ranks.size):
                    shares = np.concatenate([self._cut(vector, rank, fragment) for vector in vectors])
                    self._send(shares, rank, self.beside, _VERSION)

    def initial(self, fragment: int) -> Float32:
        return self._gather(_Order.INITIAL, fragment)

    def load(self, fragment: int, theta: Float32) -> None:
        self._scatter(_Order.LOAD, fragment, [theta])

    def blend(self, fragment: int, theta: Float32, alpha: float) -> bool:
        return self._scatter(_Order.BLEND, fragment, [theta], alpha)

    def rebase(self, fragment: int, theta: Float32, applied: Float32 | None) -> bool:
        return self._scatter(_Order.REBASE, fragment, [theta] if applied is None else [theta, applied])

    def recover(self, fragment: int) -> bool:
        return self._scatter(_Order.RECOVER, fragment, [])

    def forget(self, hold: list[bool]) -> list[bool]:
        """`agree`, while the other ranks' optimizers forget what is not finite, too."""
        with self._turn:
            self._order(_Order.FORGET)
            return self.agree(hold)

    @contextmanager
    def asking(self, what: int) -> Iterator[None]:
        """The other ranks do what they are `asked` for, during this block."""
        with self._turn:
            self._order(_Order.ASK, what)
            yield

    def _order(
        self, what: _Order, fragment: int = 0, vectors: int = 0, alpha: float = 0.0, sent: _Sent = _Sent.NOW
    ) -> None:
        order = torch.tensor([what, fragment, vectors, sent, alpha], dtype=torch.float64)
        self._ranks.together(lambda: dist.broadcast(order, self._ranks.first, group=self._ranks.group))

    def _gather(self, what: _Order, fragment: int) -> Float32:
        def share(rank: int) -> Float32:
            own: Float32 = self._do(what, fragment, [], 0.0) if rank == 0 else self._receive(rank, fragment, rank)
            return own

        with self._turn:
            self._order(what, fragment)
            return self._assemble(fragment, share)

    def _assemble(self, fragment: int, share_of: Callable[[int], Float32]) -> Float32:
        whole = np.empty(self._fragment(fragment).size, np.float32)
        for rank in self.givers:
            share, start = share_of(rank), 0
            for view in self._views(whole, rank, fragment):
                view[...] = share[start : start + view.size].reshape(view.shape)
                start += view.size
        return whole

    def _scatter(self, what: _Order, fragment: int, vectors: list[Float32], alpha: float = 0.0) -> bool:
        """Whether it was done: on all ranks, or on none."""
        with self._turn:
            sent = self._sent(fragment, vectors)
            self._order(what, fragment, len(vectors), alpha, sent)
            for rank in range(1, self._ranks.size) if sent != _Sent.BEFORE else ():
                for vector in vectors:
                    self._send(self._cut(vector, rank, fragment), rank)
            return bool(self._do(what, fragment, [self._cut(vector, 0, fragment) for vector in vectors], alpha))

    def _sent(self, fragment: int, vectors: list[Float32]) -> _Sent:
        """Whether the others have these vectors. Afterwards there is room for new ones, unless it is taken by another
        fragment's."""
        with self._expecting:
            if not vectors or self._expected is None or self._expected[0] != fragment:
                return _Sent.NOW
            there, self._expected = self._expected[1], None
        known = len(vectors) <= len(there) and all(one is other for one, other in zip(vectors, there, strict=False))
        return _Sent.BEFORE if known else _Sent.OTHERS

    # --- all ranks ----------------------------------------------------------------------------------------

    def _begin(self, own: TorchStore, layout: Layout) -> None:
        own.agree = lambda holds: self.agree([holds])[0]
        self._own, self._layout = own, layout

    @property
    def layout(self) -> Layout:
        """The run's, once rank 0 has joined it."""
        assert self._layout is not None
        return self._layout

    def agree(self, hold: list[bool]) -> list[bool]:
        """Of what holds for this rank's share, what holds for all shares."""
        told = torch.tensor(hold, dtype=torch.uint8)
        self._ranks.together(lambda: dist.all_reduce(told, dist.ReduceOp.MIN, group=self._ranks.group))
        return [bool(value) for value in told.tolist()]

    def _do(self, what: _Order, fragment: int, vectors: list[Float32], alpha: float) -> Any:
        store = self._own
        assert store is not None
        match what:
            case _Order.DELTA:
                return store.delta(fragment)
            case _Order.INITIAL:
                return store.initial(fragment)
            case _Order.LOAD:
                return store.load(fragment, vectors[0])
            case _Order.BLEND:
                return store.blend(fragment, vectors[0], alpha)
            case _Order.REBASE:
                return store.rebase(fragment, vectors[0], vectors[1] if len(vectors) > 1 else None)
            case _Order.RECOVER:
                return store.recover(fragment)

    def _follow(self) -> None:
        """Carry out rank 0's orders until there are no more."""
        order = torch.empty(5, dtype=torch.float64)
        while True:
            self._ranks.together(lambda: dist.broadcast(order, self._ranks.first, group=self._ranks.group))
            number, fragment, count, sent = map(int, order[:4].tolist())
            match what := _Order(number):
                case _Order.DONE:
                    return
                case _Order.PREPARE:
                    layout = _without_buffers(self._ranks.tell(None))
                    self._begin(self._make_store(layout), layout)
                    self._make_room()
                case _Order.FORGET:
                    self._forget()
                case _Order.ASK:
                    self.asked(fragment)
                case _Order.SNAPSHOT:
                    self._give_later(fragment)
                case _Order.DELTA | _Order.INITIAL:
                    if self._ranks.rank in self.givers:
                        self._send(self._do(what, fragment, [], 0.0), 0)
                case _:
                    there = self._take_expected(fragment, count) if sent != _Sent.NOW else []
                    if sent != _Sent.BEFORE:
                        there = [self._receive(self._ranks.rank, fragment, 0) for _ in range(count)]
                    self._do(what, fragment, there, float(order[4]))

    def _make_room(self) -> None:
        """Room for the next version, and for what is in it of us."""
        largest = max(self._size(self._ranks.rank, fragment.index) for fragment in self.layout.fragments)
        self._room = np.empty(2 * largest, np.float32)
        self._await_version()

    def _await_version(self) -> None:
        there = torch.from_numpy(self._room)
        self._coming = dist.irecv(there, group=self.beside, group_src=0, tag=_VERSION) if there.numel() else None

    def _take_expected(self, fragment: int, count: int) -> list[Float32]:
        """The vectors that are there, or on their way."""
        if not (size := self._size(self._ranks.rank, fragment)):
            return [np.empty(0, np.float32) for _ in range(count)]
        self._ranks.together(self._coming.wait)
        taken = [self._room[place * size : (place + 1) * size].copy() for place in range(count)]
        self._await_version()
        return taken

    def _give_later(self, fragment: int) -> None:
        if self._ranks.rank not in self.givers:
            return
        share: Float32 = self._do(_Order.DELTA, fragment, [], 0.0)
        if len(self._leaving) >= _UNDER_WAY:
            self._ranks.together(self._leaving.popleft()[0].wait)
        if share.size:
            there = torch.from_numpy(share)
            self._leaving.append((dist.isend(there, group=self.beside, group_dst=0, tag=_DELTA), share))

    # --- shares of a fragment -----------------------------------------------------------------------------

    def _fragment(self, fragment: int) -> Fragment:
        return self.layout.fragments[fragment]

    def _views(self, whole: Float32, rank: int, fragment: int) -> Iterator[Float32]:
        """Where a rank's shares lie in the fragment, in their order. Rank 0 has the buffers."""
        for tensor, start, stop in self._fragment(fragment).segments:
            if not tensor.is_buffer:
                yield whole[start:stop].reshape(tensor.shape)[self.places[rank][tensor.name]]
            elif rank == 0:
                yield whole[start:stop]

    def _cut(self, whole: Float32, rank: int, fragment: int) -> Float32:
        """A rank's shares, one after the other."""
        return np.concatenate([view.reshape(-1) for view in self._views(whole, rank, fragment)])

    def _send(self, share: Float32, rank: int, group: dist.ProcessGroup | None = None, tag: int = 0) -> None:
        if share.size:
            there, group = torch.from_numpy(share), group or self._ranks.group
            self._ranks.together(lambda: dist.send(there, group=group, group_dst=rank, tag=tag))

    def _receive(
        self, of: int, fragment: int, source: int, group: dist.ProcessGroup | None = None, tag: int = 0
    ) -> Float32:
        """The share of the rank `of`, from the rank `source`."""
        share = np.empty(self._size(of, fragment), np.float32)
        if share.size:
            there, group = torch.from_numpy(share), group or self._ranks.group
            self._ranks.together(lambda: dist.recv(there, group=group, group_src=source, tag=tag))
        return share

    def _size(self, rank: int, fragment: int) -> int:
        """Elements of a rank's share, on other ranks than 0."""
        tensors = [tensor for tensor in self._fragment(fragment).tensors if not tensor.is_buffer]
        return sum(math.prod(s.stop - s.start for s in self.places[rank][tensor.name]) for tensor in tensors)


def _without_buffers(layout: Layout) -> Layout:
    """Rank 0 has them, and gives them to the others as it does in every island."""
    fragments = tuple(Fragment(f.index, tuple(t for t in f.tensors if not t.is_buffer)) for f in layout.fragments)
    return Layout(tuple(tensor for tensor in layout.tensors if not tensor.is_buffer), fragments)
