"""The parameter store of a model that is sharded over an island's ranks (FSDP2, HSDP).

Each rank has a `TorchStore` for its shard and that shard's base. Rank 0's session calls a `ShardedStore`, whose
commands the other ranks execute while they wait (`Ranks.meanwhile`). Only fragments in transit are assembled, on rank
0's host. Large transfers overlap with training: new versions are scattered into preallocated buffers on arrival
(`expect`), and Δ is gathered after the step boundary (`snapshot`).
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
from anabranch.workers.model.tensors import is_sharded, plain_name, reshard, share_in, trainable, unwrapped
from anabranch.workers.model.torch_store import TorchStore

Place = tuple[slice, ...]
"""The position of a shard in its tensor."""


class _Order(IntEnum):
    DONE = 0
    PREPARE = 1  # create the store of the local shard
    DELTA = 2
    INITIAL = 3
    LOAD = 4
    BLEND = 5
    REBASE = 6
    RECOVER = 7
    FORGET = 8  # reset non-finite optimizer state
    SNAPSHOT = 9  # Δ, gathered in the background
    ASK = 10  # an optimizer state request


class _Prefetch(IntEnum):
    """When the vectors of a command are sent."""

    NOW = 0
    BEFORE = 1  # they were prefetched
    OTHERS = 2  # the prefetched vectors are obsolete


_VERSION, _DELTA = 1, 2  # tags of background transfers
_UNDER_WAY = 2  # maximum Δ transfers in flight per rank


def places_of(model: torch.nn.Module, ranks: int) -> dict[str, Place]:
    """Locate this rank's shard of each parameter. Raises `UsageError` unless it is sharded over all `ranks`."""
    reshard(model)
    # The run may synchronize frozen parameters too, which is known only after joining.
    found = {plain_name(name): share_in(p) for name, p in unwrapped(model).named_parameters() if is_sharded(p)}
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
    return found


class _Turn:
    """Lets one of rank 0's threads send commands at a time, and only while the other ranks are listening."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._heard = self._taken = False
        self._waiting = 0

    def __enter__(self) -> None:
        with self._changed:
            self._waiting += 1
            try:
                self._changed.wait_for(lambda: self._heard and not self._taken)
            finally:  # also after Ctrl-C, since `heard` waits for this count
                self._waiting -= 1
            self._taken = True

    def __exit__(self, *_: object) -> None:
        with self._changed:
            self._taken = False
            self._changed.notify_all()

    @contextmanager
    def heard(self) -> Iterator[None]:
        """Allow commands during this block, and serve all waiting threads before leaving it."""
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
    """Exists on every rank, and is the session's `ParameterStore` on rank 0."""

    def __init__(
        self,
        model: torch.nn.Module,
        ranks: Ranks,
        make_store: Callable[[Layout], TorchStore],
        forget: Callable[[], object],
    ) -> None:
        """On ranks other than 0, `make_store` builds the local store and `forget` resets non-finite state."""
        self._ranks = ranks
        self._make_store = make_store
        self._forget = forget
        self.asked: Callable[[int], object] = lambda what: None  # the other ranks' handler for `asking`
        self.places = ranks.told_by_all(places_of(model, ranks.size))
        # Replicas hold identical shards: the first sends its Δ, and all receive updates.
        self.givers = [rank for rank, places in enumerate(self.places) if places not in self.places[:rank]]
        self._turn = _Turn()
        self._own: TorchStore | None = None
        self._layout: Layout | None = None
        numbers = [dist.get_global_rank(ranks.group, rank) for rank in range(ranks.size)]
        self.beside = group_beside(numbers)
        self._gathering = ThreadPoolExecutor(1, "anabranch gather")  # one thread preserves the send order
        self._expecting = threading.Lock()
        self._expected: tuple[int, list[Float32]] | None = None  # prefetched fragment and vectors
        self._room: Float32 = np.empty(0, np.float32)  # the other ranks' prefetch buffer
        self._coming: Any = None
        self._leaving: deque[tuple[Any, Float32]] = deque()  # shares of Δs, with their transfers

    @contextmanager
    def meanwhile(self) -> Iterator[None]:
        """On rank 0, allow commands during this block. On other ranks, execute them until rank 0 leaves it."""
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
        """Initialize all ranks. `own` holds rank 0's shard."""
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
                return  # the buffer holds only one version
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
        """Make the other ranks reset non-finite optimizer state too, and combine the flags."""
        with self._turn:
            self._order(_Order.FORGET)
            return self.agree(hold)

    @contextmanager
    def asking(self, what: int) -> Iterator[None]:
        """Make the other ranks run their `asked` handler during this block."""
        with self._turn:
            self._order(_Order.ASK, what)
            yield

    def _order(
        self, what: _Order, fragment: int = 0, vectors: int = 0, alpha: float = 0.0, sent: _Prefetch = _Prefetch.NOW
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
        """Run a command with sharded vectors. Returns whether it succeeded, which is the same on all ranks."""
        with self._turn:
            sent = self._sent(fragment, vectors)
            self._order(what, fragment, len(vectors), alpha, sent)
            for rank in range(1, self._ranks.size) if sent != _Prefetch.BEFORE else ():
                for vector in vectors:
                    self._send(self._cut(vector, rank, fragment), rank)
            return bool(self._do(what, fragment, [self._cut(vector, 0, fragment) for vector in vectors], alpha))

    def _sent(self, fragment: int, vectors: list[Float32]) -> _Prefetch:
        """Check whether these vectors were prefetched, and free the buffer unless it holds another fragment."""
        with self._expecting:
            if not vectors or self._expected is None or self._expected[0] != fragment:
                return _Prefetch.NOW
            there, self._expected = self._expected[1], None
        known = len(vectors) <= len(there) and all(one is other for one, other in zip(vectors, there, strict=False))
        return _Prefetch.BEFORE if known else _Prefetch.OTHERS

    # --- all ranks ----------------------------------------------------------------------------------------

    def _begin(self, own: TorchStore, layout: Layout) -> None:
        own.agree = lambda holds: self.agree([holds])[0]
        self._own, self._layout = own, layout

    @property
    def layout(self) -> Layout:
        assert self._layout is not None
        return self._layout

    def agree(self, hold: list[bool]) -> list[bool]:
        """Combine the flags of all ranks with a logical AND."""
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
        """Execute rank 0's commands until `DONE`."""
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
                    there = self._take_expected(fragment, count) if sent != _Prefetch.NOW else []
                    if sent != _Prefetch.BEFORE:
                        there = [self._receive(self._ranks.rank, fragment, 0) for _ in range(count)]
                    self._do(what, fragment, there, float(order[4]))

    def _make_room(self) -> None:
        """Allocate the buffer for the next version and this worker's applied Δ."""
        largest = max(self._size(self._ranks.rank, fragment.index) for fragment in self.layout.fragments)
        self._room = np.empty(2 * largest, np.float32)
        self._await_version()

    def _await_version(self) -> None:
        there = torch.from_numpy(self._room)
        self._coming = dist.irecv(there, group=self.beside, group_src=0, tag=_VERSION) if there.numel() else None

    def _take_expected(self, fragment: int, count: int) -> list[Float32]:
        """Wait for the prefetched vectors and return them."""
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

    # --- shards of a fragment -----------------------------------------------------------------------------

    def _fragment(self, fragment: int) -> Fragment:
        return self.layout.fragments[fragment]

    def _views(self, whole: Float32, rank: int, fragment: int) -> Iterator[Float32]:
        """Yield views of a rank's shards in the fragment. Buffers belong to rank 0."""
        for tensor, start, stop in self._fragment(fragment).segments:
            if not tensor.is_buffer:
                yield whole[start:stop].reshape(tensor.shape)[self.places[rank][tensor.name]]
            elif rank == 0:
                yield whole[start:stop]

    def _cut(self, whole: Float32, rank: int, fragment: int) -> Float32:
        """Concatenate a rank's shards."""
        return np.concatenate([view.reshape(-1) for view in self._views(whole, rank, fragment)])

    def _send(self, share: Float32, rank: int, group: dist.ProcessGroup | None = None, tag: int = 0) -> None:
        if share.size:
            there, group = torch.from_numpy(share), group or self._ranks.group
            self._ranks.together(lambda: dist.send(there, group=group, group_dst=rank, tag=tag))

    def _receive(
        self, of: int, fragment: int, source: int, group: dist.ProcessGroup | None = None, tag: int = 0
    ) -> Float32:
        """Receive the shard of rank `of` from rank `source`."""
        share = np.empty(self._size(of, fragment), np.float32)
        if share.size:
            there, group = torch.from_numpy(share), group or self._ranks.group
            self._ranks.together(lambda: dist.recv(there, group=group, group_src=source, tag=tag))
        return share

    def _size(self, rank: int, fragment: int) -> int:
        """Count the elements of a rank's shard, excluding buffers."""
        tensors = [tensor for tensor in self._fragment(fragment).tensors if not tensor.is_buffer]
        return sum(math.prod(s.stop - s.start for s in self.places[rank][tensor.name]) for tensor in tensors)


def _without_buffers(layout: Layout) -> Layout:
    """Drop the buffers, which rank 0 broadcasts as in an unsharded island."""
    fragments = tuple(Fragment(f.index, tuple(t for t in f.tensors if not t.is_buffer)) for f in layout.fragments)
    return Layout(tuple(tensor for tensor in layout.tensors if not tensor.is_buffer), fragments)
