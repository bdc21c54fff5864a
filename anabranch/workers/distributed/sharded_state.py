"""What the optimizer of a sharded model keeps, on its way to another worker and from one (`warm_start`).

Every rank copies, checks and takes over its own share. Only the fragment that travels is whole, on rank 0's host, and
what others ask for is gathered there beside training.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from enum import IntEnum
from typing import Any, TypeVar

from anabranch.errors import IslandBroken, StateUnusable
from anabranch.merge.fragments import Layout
from anabranch.workers.distributed.ranks import Ranks
from anabranch.workers.distributed.sharded_store import ShardedStore
from anabranch.workers.member.warm_start import Part, Parts
from anabranch.workers.model.optimizer_state import OptimizerState, Shares, State, pack, parameter_of, unpacked

T = TypeVar("T")


class _Asked(IntEnum):
    GIVE = 0
    TAKE = 1
    DROP = 2


class ShardedState:
    """One on each rank; on rank 0 it is the session's `StateStore`."""

    def __init__(self, store: ShardedStore, ranks: Ranks, make_own: Callable[[Layout], OptimizerState]) -> None:
        """`make_own` makes that of this rank's share."""
        self._store, self._ranks, self._make_own = store, ranks, make_own
        self._made: OptimizerState | None = None
        self._asking = threading.Lock()
        self._copied: deque[Shares] = deque()  # ours, of a copy that the others have, too
        self._giving: threading.Thread | None = None  # on the others
        store.asked = self._do

    # --- rank 0 -------------------------------------------------------------------------------------------

    def parts(self) -> Parts:
        self.release()
        with self._store.asking(_Asked.GIVE):
            copied = self._copied = self._together(self._own.shares)
        return (self._whole(copied) for _ in range(len(copied)))

    def _whole(self, copied: deque[Shares]) -> memoryview:
        """The next fragment."""
        with self._asking:
            if copied is not self._copied:
                raise StateUnusable("this copy is not given any more")
            shares = [copied.popleft()]
            self._ask(more=True)
            shares += [self._ranks.receive(rank, self._store.beside) for rank in self._store.givers[1:]]
        return pack(shares)

    def _ask(self, *, more: bool) -> None:
        for rank in self._store.givers[1:]:
            self._ranks.send(more, rank, self._store.beside)

    def release(self) -> None:
        """On all ranks, at the end: forget a copy of which nobody wants the rest."""
        if self._giving is not None:
            self._giving.join()
        with self._asking:
            rest, self._copied = self._copied, deque()
            if rest:
                self._ask(more=False)

    def take(self, part: Part) -> int | None:
        state = unpacked(part.data)
        with self._store.asking(_Asked.TAKE):
            for rank in range(1, self._ranks.size):
                self._ranks.send((self._cut(state, rank), part.first, part.last), rank)
            return self._put(self._cut(state, 0), first=part.first, last=part.last)

    def drop(self) -> None:
        with self._store.asking(_Asked.DROP):
            self._own.drop()

    def _cut(self, part: State, rank: int) -> State:
        """Whatever is as large as its parameter is sharded like it."""
        places = self._store.places[rank]
        shapes = {tensor.name: tensor.shape for tensor in self._store.layout.tensors}
        found: State = {}
        for path, value in part.items():
            name = parameter_of(path)
            is_split = name in places and tuple(value.shape) == shapes[name]
            found[path] = (value[places[name]] if is_split else value).clone()  # or all of it would be sent
        return found

    # --- all ranks ----------------------------------------------------------------------------------------

    @property
    def _own(self) -> OptimizerState:
        self._made = self._made or self._make_own(self._store.layout)
        return self._made

    def _put(self, share: State, *, first: bool, last: bool) -> int | None:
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

    def _together(self, work: Callable[[], T]) -> T:
        """What one rank cannot do, none does: `StateUnusable` on all of them."""
        done: Any = None
        reason: str | None = None
        try:
            done = work()
        except Exception as error:  # whatever it is, the others wait for this rank
            reason = str(error) if isinstance(error, StateUnusable) else f"{type(error).__name__}: {error}"
        if reasons := [said for said in self._ranks.told_by_all(reason) if said is not None]:
            raise StateUnusable(reasons[0])
        result: T = done
        return result

    # --- other ranks than 0 -------------------------------------------------------------------------------

    def _do(self, what: int) -> None:
        with suppress(StateUnusable):  # rank 0 says why
            match _Asked(what):
                case _Asked.GIVE:
                    self._begin_to_give(self._together(self._own.shares))
                case _Asked.TAKE:
                    share, first, last = self._ranks.receive(0)
                    self._put(share, first=first, last=last)
                case _Asked.DROP:
                    self._own.drop()

    def _begin_to_give(self, copied: deque[Shares]) -> None:
        if self._giving is not None:
            self._giving.join()  # rank 0 has taken or released what it had
        if self._ranks.rank in self._store.givers:
            # Rank 0 may want the rest later, or never: an error in training has to end this process all the same.
            self._giving = threading.Thread(target=self._give, args=(copied,), name="anabranch state", daemon=True)
            self._giving.start()

    def _give(self, copied: deque[Shares]) -> None:
        """Give one fragment after the other, each when rank 0 asks for it."""
        with suppress(IslandBroken):  # the training thread will find out
            while copied and self._ranks.receive(0, self._store.beside):
                self._ranks.send(copied.popleft(), 0, self._store.beside)
