"""The parameter store of a model that is sharded over an island's ranks (FSDP2, HSDP).

Each rank has a `TorchStore` for its shard and that shard's base. Rank 0's session calls a `ShardedStore`, whose
commands the other ranks execute while they wait (`Ranks.meanwhile`). Only fragments in transit are assembled, on rank
0's host. Large transfers overlap with training: new versions are scattered into preallocated buffers on arrival
(`expect`), and Δ is gathered after the step boundary (`copy_delta`, `quantize`).

If every rank has a `PackedStore`, each quantizes on its own device and keeps its share of an update for error
feedback. The payloads have the same bits as those of an unsharded model.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from enum import IntEnum
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import numpy as np
import torch
import torch.distributed as dist

from anabranch.errors import IslandBroken, UsageError
from anabranch.merge.codecs import SHARING
from anabranch.merge.fragments import Fragment, Layout
from anabranch.workers.distributed.ranks import Ranks, group_beside
from anabranch.workers.distributed.shares import Form, Shares
from anabranch.workers.member.updates.outgoing import ComingBytes, EncodedDelta
from anabranch.workers.member.updates.packed import PackedParameters, PackedVersion
from anabranch.workers.member.versions.adoption import ComingDelta, Float32
from anabranch.workers.model.covers import Bytes, Place
from anabranch.workers.model.packed_store import PackedStore
from anabranch.workers.model.tensors import is_sharded, plain_name, reshard, share_in, trainable, unwrapped
from anabranch.workers.model.torch_store import TorchStore

_Vector = Float32 | memoryview  # a whole fragment, in float32 or packed


class _RankCommand(IntEnum):
    """An operation on the store, which rank 0 orders and every rank performs on its shard."""

    DONE = 0
    PREPARE = 1  # create the store of the local shard
    DELTA = 2
    INITIAL = 3
    LOAD = 4
    BLEND = 5
    REBASE = 6
    RECOVER = 7
    FORGET = 8  # reset non-finite optimizer state
    COPY_DELTA = 9  # Δ, gathered in the background
    ASK = 10  # an optimizer state request
    QUANTIZE = 11  # Δ in int4, gathered in the background
    LOAD_PACKED = 12
    REBASE_PACKED = 13


_PACKED = (_RankCommand.QUANTIZE, _RankCommand.LOAD_PACKED, _RankCommand.REBASE_PACKED)


class _Details(NamedTuple):
    """The arguments of rank 0's command on quantized data. Updates are numbered in the order of quantization."""

    updates: list[int]
    needed: list[int]  # updates to which rank 0 still has a reference
    digest: bytes = b""
    since: bytes = b""


class _Prefetch(IntEnum):
    """Whether rank 0 sends a command's vectors to the other ranks with it, or has sent them ahead."""

    NOW = 0
    BEFORE = 1  # they were prefetched
    OTHERS = 2  # the prefetched vectors are obsolete


# The tags of background transfers.
_VERSION = 1
_DELTA = 2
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
        spread = dtensor.device_mesh.size()
        if spread != ranks:
            raise UsageError(
                f"parameter {name!r} is sharded over {spread} of {ranks} ranks: give fully_shard a mesh of all "
                "of them (HSDP: of two dimensions), or start torchrun once for each mesh"
            )
    return found


class _Turn:
    """A lock that lets one of rank 0's threads send commands at a time, and only while the other ranks listen."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._listening = False
        self._taken = False
        self._waiting = 0

    def __enter__(self) -> None:
        with self._changed:
            self._waiting += 1
            try:
                self._changed.wait_for(lambda: self._listening and not self._taken)
            finally:  # also after Ctrl-C, since `listening` waits for this count
                self._waiting -= 1
            self._taken = True

    def __exit__(self, *_: object) -> None:
        with self._changed:
            self._taken = False
            self._changed.notify_all()

    @contextmanager
    def listening(self) -> Iterator[None]:
        """Allow commands during this block, and serve all waiting threads before leaving it."""
        with self._changed:
            self._listening = True
            self._changed.notify_all()
        try:
            yield
        finally:
            with self._changed:
                self._changed.wait_for(lambda: not self._taken and not self._waiting)
                self._listening = False


class ShardedStore(PackedParameters):
    """The `ParameterStore` of a model that is sharded (FSDP2). Each rank has one, and the session uses rank 0's."""

    def __init__(
        self,
        model: torch.nn.Module,
        ranks: Ranks,
        make_store: Callable[[Layout, bool], TorchStore],
        forget: Callable[[], object],
    ) -> None:
        """On ranks other than 0, `make_store` builds the local store, a packed one if asked to and able, and `forget`
        resets non-finite state."""
        self._ranks = ranks
        self._make_store = make_store
        self._forget = forget
        self.asked: Callable[[int], object] = lambda what: None  # the other ranks' handler for `asking`
        self.places = ranks.all_gather_object(places_of(model, ranks.size))
        # Replicas hold identical shards: the first sends its Δ, and all receive updates.
        self.givers = [rank for rank, places in enumerate(self.places) if places not in self.places[:rank]]
        self._turn = _Turn()
        self._own: TorchStore | None = None
        self._layout: Layout | None = None
        self._shares: list[Shares] = []
        self._updates: dict[int, EncodedDelta] = {}  # this rank's shares, by number
        self._quantized = 0  # the number of the last update
        self._numbers = WeakKeyDictionary[EncodedDelta, int]()  # of rank 0's whole updates
        numbers = [dist.get_global_rank(ranks.group, rank) for rank in range(ranks.size)]
        self.beside = group_beside(numbers)
        self._gathering = ThreadPoolExecutor(1, "anabranch gather")  # one thread preserves the send order
        self._expecting = threading.Lock()
        self._expected: tuple[int, Sequence[_Vector]] | None = None  # prefetched fragment and vectors
        self._room: Bytes = np.empty(0, np.uint8)  # the other ranks' prefetch buffer
        self._coming: Any = None
        self._leaving: deque[tuple[Any, Bytes]] = deque()  # shares of Δs, with their transfers

    @contextmanager
    def meanwhile(self) -> Iterator[None]:
        """On rank 0, allow commands during this block. On other ranks, execute them until rank 0 leaves it."""
        if self._ranks.rank == 0:
            try:
                with self._turn.listening():
                    yield
            finally:
                self._order(_RankCommand.DONE)
        else:
            self._follow()
            yield

    # --- rank 0 -------------------------------------------------------------------------------------------

    def over(self, own: TorchStore, layout: Layout) -> ShardedStore:
        """Initialize all ranks. `own` holds rank 0's shard."""
        with self._turn:
            self._order(_RankCommand.PREPARE)
            self._ranks.broadcast_object((layout, isinstance(own, PackedStore)))
            self._begin(own, layout)
        return self

    def delta(self, fragment: int) -> Float32:
        return self._gather(_RankCommand.DELTA, fragment)

    def copy_delta(self, fragment: int) -> ComingDelta:
        with self._turn:
            self._order(_RankCommand.COPY_DELTA, fragment)
            mine: Float32 = self._do(_RankCommand.DELTA, fragment, [], 0.0)
        whole = self._gather_later(fragment, lambda: mine, "fp32")
        return ComingDelta(self.layout.fragments[fragment].size, lambda: whole().view(np.float32))

    def quantize(self, fragment: int, sent: Sequence[EncodedDelta] = ()) -> EncodedDelta:
        with self._turn:
            self._order(_RankCommand.QUANTIZE, fragment)
            mine: EncodedDelta = self._do_packed(_RankCommand.QUANTIZE, fragment, [], self._details(sent))
            whole = self._gather_later(fragment, mine.data, "int4")
            shape = self.layout.fragments[fragment]
            update = EncodedDelta("int4", ComingBytes(shape.size, lambda: whole().data), shape.exact)
            self._numbers[update] = self._quantized
        return update

    def pushing(self, fragment: int) -> None:
        assert self._own is not None
        self._own.pushing(fragment)  # Only rank 0 has the buffers.

    def prefer_global_buffers(self, fragment: int) -> None:
        assert self._own is not None
        self._own.prefer_global_buffers(fragment)

    def expect(self, fragment: int, theta: Float32, applied: Float32 | None) -> None:
        self._prefetch(fragment, [theta] if applied is None else [theta, applied], packed=False)

    def expect_packed(self, fragment: int, version: PackedVersion) -> None:
        self._prefetch(fragment, [version.data, *version.differences], packed=True)

    def load_packed(self, fragment: int, version: PackedVersion) -> None:
        self._scatter_packed(_RankCommand.LOAD_PACKED, fragment, version, [])

    def rebase_packed(self, fragment: int, version: PackedVersion, applied: Sequence[EncodedDelta]) -> bool:
        return self._scatter_packed(_RankCommand.REBASE_PACKED, fragment, version, applied)

    def initial(self, fragment: int) -> Float32:
        return self._gather(_RankCommand.INITIAL, fragment)

    def load(self, fragment: int, theta: Float32) -> None:
        self._scatter(_RankCommand.LOAD, fragment, [theta])

    def blend(self, fragment: int, theta: Float32, alpha: float) -> bool:
        return self._scatter(_RankCommand.BLEND, fragment, [theta], alpha)

    def rebase(self, fragment: int, theta: Float32, applied: Float32 | None) -> bool:
        return self._scatter(_RankCommand.REBASE, fragment, [theta] if applied is None else [theta, applied])

    def recover(self, fragment: int) -> bool:
        return self._scatter(_RankCommand.RECOVER, fragment, [])

    def forget(self, hold: list[bool]) -> list[bool]:
        """Make the other ranks reset non-finite optimizer state too, and combine the flags."""
        with self._turn:
            self._order(_RankCommand.FORGET)
            return self.agree(hold)

    @contextmanager
    def asking(self, what: int) -> Iterator[None]:
        """Make the other ranks run their `asked` handler during this block."""
        with self._turn:
            self._order(_RankCommand.ASK, what)
            yield

    def _order(
        self,
        what: _RankCommand,
        fragment: int = 0,
        vectors: int = 0,
        alpha: float = 0.0,
        sent: _Prefetch = _Prefetch.NOW,
    ) -> None:
        """Broadcast a command from rank 0 to the other ranks."""
        order = torch.tensor([what, fragment, vectors, sent, alpha], dtype=torch.float64)
        self._ranks.together(lambda: dist.broadcast(order, self._ranks.first, group=self._ranks.group))

    def _details(self, updates: Sequence[EncodedDelta], *digests: bytes) -> _Details:
        return _Details([self._numbers[update] for update in updates], list(self._numbers.values()), *digests)

    def _gather(self, what: _RankCommand, fragment: int) -> Float32:
        def share(rank: int) -> Bytes:
            if rank == 0:
                return _bytes(self._do(what, fragment, [], 0.0))
            return self._receive(self._shares[fragment].size(rank, "fp32"), rank)

        with self._turn:
            self._order(what, fragment)
            return self._shares[fragment].join(share, "fp32").view(np.float32)

    def _gather_later(self, fragment: int, mine: Callable[[], _Vector], form: Form) -> Callable[[], Bytes]:
        """Gather the shares of a Δ in the background, and return a function that waits for it."""
        shares = self._shares[fragment]

        def share(rank: int) -> Bytes:
            if rank == 0:
                return _bytes(mine())
            return self._receive(shares.size(rank, form), rank, self.beside, _DELTA)

        return self._gathering.submit(shares.join, share, form).result

    def _prefetch(self, fragment: int, vectors: Sequence[_Vector], *, packed: bool) -> None:
        """Send the other ranks their shares of a version ahead of its adoption, unless one is waiting already."""
        with self._expecting:
            if self._expected is not None:
                return  # the buffer holds only one version
            self._expected = fragment, vectors
            with suppress(IslandBroken):  # the training thread will find out
                for rank in range(1, self._ranks.size):
                    self._send(
                        np.concatenate(self._cut(vectors, rank, fragment, packed)), rank, self.beside, _VERSION
                    )

    def _scatter(self, what: _RankCommand, fragment: int, vectors: list[Float32], alpha: float = 0.0) -> bool:
        """Run a command with sharded vectors. Returns whether it succeeded, which is the same on all ranks."""
        with self._turn:
            return bool(self._do(what, fragment, self._distribute(what, fragment, vectors, alpha), alpha))

    def _scatter_packed(
        self, what: _RankCommand, fragment: int, version: PackedVersion, applied: Sequence[EncodedDelta]
    ) -> bool:
        with self._turn:
            mine = self._distribute(what, fragment, [version.data, *version.differences])
            return bool(self._do_packed(what, fragment, mine, self._details(applied, version.digest, version.since)))

    def _distribute(
        self, what: _RankCommand, fragment: int, vectors: Sequence[_Vector], alpha: float = 0.0
    ) -> list[Bytes]:
        """Send a command and the other ranks' shares of its vectors. Returns rank 0's shares."""
        sent = self._sent(fragment, vectors)
        self._order(what, fragment, len(vectors), alpha, sent)
        if sent != _Prefetch.BEFORE:
            for rank in range(1, self._ranks.size):
                for share in self._cut(vectors, rank, fragment, what in _PACKED):
                    self._send(share, rank)
        return self._cut(vectors, 0, fragment, what in _PACKED)

    def _cut(self, vectors: Sequence[_Vector], rank: int, fragment: int, packed: bool) -> list[Bytes]:
        forms = zip(vectors, _forms(len(vectors), packed), strict=True)
        return [self._shares[fragment].cut(_bytes(vector), rank, form) for vector, form in forms]

    def _sent(self, fragment: int, vectors: Sequence[_Vector]) -> _Prefetch:
        """Check whether these vectors were prefetched, and free the buffer unless it holds another fragment."""
        with self._expecting:
            if not vectors or self._expected is None or self._expected[0] != fragment:
                return _Prefetch.NOW
            there = self._expected[1]
            self._expected = None
        known = len(vectors) <= len(there) and all(
            vector is other for vector, other in zip(vectors, there, strict=False)
        )
        if known:
            return _Prefetch.BEFORE
        return _Prefetch.OTHERS

    # --- all ranks ----------------------------------------------------------------------------------------

    def _begin(self, own: TorchStore, layout: Layout) -> None:
        own.agree = lambda holds: self.agree([holds])[0]
        self._own = own
        self._layout = layout
        self._shares = [Shares(fragment, self.places, self.givers) for fragment in layout.fragments]
        [self.packs] = self.agree([isinstance(own, PackedStore)])
        if isinstance(own, PackedStore):
            own.complete = self._complete

    @property
    def layout(self) -> Layout:
        assert self._layout is not None
        return self._layout

    def agree(self, hold: list[bool]) -> list[bool]:
        """Combine the flags of all ranks with a logical AND."""
        flags = torch.tensor(hold, dtype=torch.uint8)
        self._ranks.together(lambda: dist.all_reduce(flags, dist.ReduceOp.MIN, group=self._ranks.group))
        return [bool(value) for value in flags.tolist()]

    def _complete(self, fragment: int, groups: Float32) -> Float32:
        """Sum the ranks' parts of the int4 groups that they share. Each part is zero in the others' elements."""
        shares = self._shares[fragment]
        rank = self._ranks.rank
        if not shares.shared.size:
            return groups
        total = np.zeros((shares.shared.size, SHARING), np.float32)
        rows = shares.shared.searchsorted(shares.covers[rank].shared)
        if rank in self.givers:
            total[rows] = groups
        self._ranks.together(lambda: dist.all_reduce(torch.from_numpy(total), group=self._ranks.group))
        return total[rows]

    def _do_packed(
        self, what: _RankCommand, fragment: int, shares: list[Bytes], details: _Details | None = None
    ) -> Any:
        """Rank 0 supplies the `details`."""
        store = self._own
        numbers, needed, digest, since = self._ranks.broadcast_object(details)
        assert isinstance(store, PackedStore)
        self._updates = {number: self._updates[number] for number in needed}
        updates = [self._updates[number] for number in numbers]
        if what == _RankCommand.QUANTIZE:
            self._quantized += 1
            update = store.quantize(fragment, updates)
            self._updates[self._quantized] = update
            return update
        version = PackedVersion(shares[0].data, digest, since, tuple(share.data for share in shares[1:]))
        if what == _RankCommand.LOAD_PACKED:
            return store.load_packed(fragment, version)
        return store.rebase_packed(fragment, version, updates)

    def _do(self, what: _RankCommand, fragment: int, shares: list[Bytes], alpha: float) -> Any:
        """Carry out a command on this rank's own shard."""
        store = self._own
        vectors = [share.view(np.float32) for share in shares]
        assert store is not None
        match what:
            case _RankCommand.DELTA:
                return store.delta(fragment)
            case _RankCommand.INITIAL:
                return store.initial(fragment)
            case _RankCommand.LOAD:
                return store.load(fragment, vectors[0])
            case _RankCommand.BLEND:
                return store.blend(fragment, vectors[0], alpha)
            case _RankCommand.REBASE:
                return store.rebase(fragment, vectors[0], vectors[1] if len(vectors) > 1 else None)
            case _RankCommand.RECOVER:
                return store.recover(fragment)

    def _follow(self) -> None:
        """Execute rank 0's commands until `DONE`."""
        order = torch.empty(5, dtype=torch.float64)
        gives = self._ranks.rank in self.givers
        while True:
            self._ranks.together(lambda: dist.broadcast(order, self._ranks.first, group=self._ranks.group))
            number, fragment, count, sent = map(int, order[:4].tolist())
            match what := _RankCommand(number):
                case _RankCommand.DONE:
                    return
                case _RankCommand.PREPARE:
                    layout, packed = self._ranks.broadcast_object(None)
                    layout = _without_buffers(layout)
                    self._begin(self._make_store(layout, packed), layout)
                    self._make_room()
                case _RankCommand.FORGET:
                    self._forget()
                case _RankCommand.ASK:
                    self.asked(fragment)
                case _RankCommand.COPY_DELTA if gives:
                    self._give_later(self._do(_RankCommand.DELTA, fragment, [], 0.0))
                case _RankCommand.DELTA | _RankCommand.INITIAL if gives:
                    self._send(_bytes(self._do(what, fragment, [], 0.0)), 0)
                case _RankCommand.QUANTIZE:
                    update = self._do_packed(what, fragment, [])  # A replica needs it too, for error feedback.
                    if gives:
                        self._give_later(update.data())
                case _RankCommand.LOAD_PACKED | _RankCommand.REBASE_PACKED:
                    self._do_packed(what, fragment, self._take(fragment, _forms(count, packed=True), sent))
                case _RankCommand.LOAD | _RankCommand.BLEND | _RankCommand.REBASE | _RankCommand.RECOVER:
                    self._do(what, fragment, self._take(fragment, _forms(count, packed=False), sent), float(order[4]))

    def _make_room(self) -> None:
        """Allocate the buffer for the next version with this worker's applied Δ, or with its differences. These are
        smaller than the version."""
        sizes = [shares.size(self._ranks.rank, "fp32") for shares in self._shares]
        if self.packs:  # A small cover may be much larger than its shards, and its last group is padded.
            sizes += [shares.size(self._ranks.rank, "int4") * 4 for shares in self._shares]
        self._room = np.empty(2 * max(sizes), np.uint8)
        self._await_version()

    def _await_version(self) -> None:
        there = torch.from_numpy(self._room)
        if there.numel():
            self._coming = dist.irecv(there, group=self.beside, group_src=0, tag=_VERSION)
        else:
            self._coming = None

    def _take(self, fragment: int, forms: list[Form], sent: int) -> list[Bytes]:
        """Receive this rank's shares of a command's vectors."""
        sizes = [self._shares[fragment].size(self._ranks.rank, form) for form in forms]
        taken = []
        if sent != _Prefetch.NOW and any(sizes):
            self._ranks.together(self._coming.wait)
            if sent == _Prefetch.BEFORE:
                taken = [share.copy() for share in np.split(self._room, np.cumsum(sizes))[:-1]]
            self._await_version()
        return taken or [self._receive(size, 0) for size in sizes]

    def _give_later(self, vector: _Vector) -> None:
        if len(self._leaving) >= _UNDER_WAY:
            self._ranks.together(self._leaving.popleft()[0].wait)
        share = _bytes(vector)
        if share.size:
            there = torch.from_numpy(share)
            self._leaving.append((dist.isend(there, group=self.beside, group_dst=0, tag=_DELTA), share))

    def _send(self, share: Bytes, rank: int, group: dist.ProcessGroup | None = None, tag: int = 0) -> None:
        if share.size:
            there = torch.from_numpy(share)
            group = group or self._ranks.group
            self._ranks.together(lambda: dist.send(there, group=group, group_dst=rank, tag=tag))

    def _receive(self, size: int, source: int, group: dist.ProcessGroup | None = None, tag: int = 0) -> Bytes:
        share = np.empty(size, np.uint8)
        if size:
            there = torch.from_numpy(share)
            group = group or self._ranks.group
            self._ranks.together(lambda: dist.recv(there, group=group, group_src=source, tag=tag))
        return share


def _forms(count: int, packed: bool) -> list[Form]:
    """A packed command has a version and its differences, and any other has float32 vectors."""
    if not packed:
        return ["fp32"] * count
    return ["bf16" if number == 0 else "int4" for number in range(count)]


def _bytes(vector: _Vector) -> Bytes:
    return np.frombuffer(vector, np.uint8)


def _without_buffers(layout: Layout) -> Layout:
    """Drop the buffers, which rank 0 broadcasts as in an unsharded island."""
    fragments = tuple(Fragment(f.index, tuple(t for t in f.tensors if not t.is_buffer)) for f in layout.fragments)
    return Layout(tuple(tensor for tensor in layout.tensors if not tensor.is_buffer), fragments)
