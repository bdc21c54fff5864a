"""Sends and receives the optimizer state of a sharded model, for warm starts.

Each rank copies, validates and loads its own shard. Only the fragment in transit is assembled, on rank 0's host, and
it is gathered in the background.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from enum import IntEnum
from typing import Any

from anabranch.errors import IslandBroken, StateUnusable
from anabranch.merge.fragments import Layout
from anabranch.workers.distributed.ranks import Ranks
from anabranch.workers.distributed.sharded_store import ShardedStore
from anabranch.workers.member.versions.warm_start import Parts, StateFragment
from anabranch.workers.model.optimizer_state import OptimizerState, State, StateShards, pack, parameter_of, unpacked


class _OptimizerStateCommand(IntEnum):
    """What rank 0 asks the other ranks to do with their optimizer state."""

    GIVE = 0
    TAKE = 1
    DROP = 2


class ShardedState:
    """Sends and receives a sharded model's optimizer state on every rank. Rank 0's is the session's `StateStore`."""

    def __init__(self, store: ShardedStore, ranks: Ranks, make_own: Callable[[Layout], OptimizerState]) -> None:
        self._store = store
        self._ranks = ranks
        self._make_own = make_own
        self._made: OptimizerState | None = None
        self._asking = threading.Lock()
        self._copied: deque[StateShards] = deque()  # rank 0's shards of the current copy
        self._giving: threading.Thread | None = None  # on ranks other than 0
        store.asked = self._do

    # --- rank 0 -------------------------------------------------------------------------------------------

    def parts(self) -> Parts:
        self.release()
        with self._store.asking(_OptimizerStateCommand.GIVE):
            copied = self._together(self._own.shares)
            self._copied = copied
        return (self._whole(copied) for _ in range(len(copied)))

    def _whole(self, copied: deque[StateShards]) -> memoryview:
        """Gather the next fragment."""
        with self._asking:
            if copied is not self._copied:
                raise StateUnusable("this copy was released")
            shares = [copied.popleft()]
            self._ask(more=True)
            shares += [self._ranks.receive(rank, self._store.beside) for rank in self._store.givers[1:]]
        return pack(shares)

    def _ask(self, *, more: bool) -> None:
        for rank in self._store.givers[1:]:
            self._ranks.send(more, rank, self._store.beside)

    def release(self) -> None:
        """Discard the unsent part of a copy. All ranks call this when closing."""
        if self._giving is not None:
            self._giving.join()
        with self._asking:
            rest = self._copied
            self._copied = deque()
            if rest:
                self._ask(more=False)

    def take(self, part: StateFragment) -> int | None:
        state = unpacked(part.data)
        with self._store.asking(_OptimizerStateCommand.TAKE):
            for rank in range(1, self._ranks.size):
                self._ranks.send((self._cut(state, rank), part.first, part.last), rank)
            return self._put(self._cut(state, 0), first=part.first, last=part.last)

    def drop(self) -> None:
        with self._store.asking(_OptimizerStateCommand.DROP):
            self._own.drop()

    def _cut(self, part: State, rank: int) -> State:
        """Shard state tensors that have their parameter's shape like that parameter."""
        places = self._store.places[rank]
        shapes = {tensor.name: tensor.shape for tensor in self._store.layout.tensors}
        found: State = {}
        for path, value in part.items():
            name = parameter_of(path)
            is_split = name in places and tuple(value.shape) == shapes[name]
            found[path] = (value[places[name]] if is_split else value).clone()  # a view pickles its full storage
        return found

    # --- all ranks ----------------------------------------------------------------------------------------

    @property
    def _own(self) -> OptimizerState:
        self._made = self._made or self._make_own(self._store.layout)
        return self._made

    def _put(self, share: State, *, first: bool, last: bool) -> int | None:
        """Check this rank's share of a received part, and finish after the last one. All ranks fail together."""
        own = self._own
        if first:
            self._together(own.begin)
        self._together(lambda: own.check(share))
        if not last:
            return None
        try:
            return self._together(own.finish)
        except StateUnusable:
            own.undo()
            raise

    def _together[T](self, work: Callable[[], T]) -> T:
        """Run `work` on all ranks. If one fails, all raise `StateUnusable`."""
        done: Any = None
        reason: str | None = None
        try:
            done = work()
        except Exception as error:  # any error must reach the other ranks, which wait for this one
            if isinstance(error, StateUnusable):
                reason = str(error)
            else:
                reason = f"{type(error).__name__}: {error}"
        reasons = [failure for failure in self._ranks.all_gather_object(reason) if failure is not None]
        if reasons:
            raise StateUnusable(reasons[0])
        result: T = done
        return result

    # --- ranks other than 0 -------------------------------------------------------------------------------

    def _do(self, what: int) -> None:
        """Carry out a command of rank 0 on another rank."""
        with suppress(StateUnusable):  # rank 0 logs the reason
            match _OptimizerStateCommand(what):
                case _OptimizerStateCommand.GIVE:
                    self._begin_to_give(self._together(self._own.shares))
                case _OptimizerStateCommand.TAKE:
                    share, first, last = self._ranks.receive(0)
                    self._put(share, first=first, last=last)
                case _OptimizerStateCommand.DROP:
                    self._own.drop()

    def _begin_to_give(self, copied: deque[StateShards]) -> None:
        if self._giving is not None:
            self._giving.join()  # rank 0 has consumed or released the previous copy
        if self._ranks.rank in self._store.givers:
            # Use a daemon: rank 0 may never request the rest, and a training error must still end the process.
            self._giving = threading.Thread(target=self._give, args=(copied,), name="anabranch state", daemon=True)
            self._giving.start()

    def _give(self, copied: deque[StateShards]) -> None:
        """Send one fragment for each request from rank 0."""
        with suppress(IslandBroken):  # the training thread will find out
            while copied and self._ranks.receive(0, self._store.beside):
                self._ranks.send(copied.popleft(), 0, self._store.beside)
