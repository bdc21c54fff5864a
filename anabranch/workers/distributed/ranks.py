"""Control messages between ranks, always over gloo. A dead rank raises `IslandBroken` on the others."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, cast

import torch
import torch.distributed as dist

from anabranch import errors
from anabranch.errors import AnabranchError, IslandBroken

# Rank 0 may wait long: for a run to begin, for data, for the rest of a duty cycle. A rank that dies is noticed by its
# closed connection, one that hangs by the timeout of the model's own collectives.
PATIENCE = timedelta(days=1)
MEETING = timedelta(minutes=10)  # rendezvous timeout; a rank may still be loading its model
_MEETING_TAG = 7


def group_beside(numbers: list[int]) -> dist.ProcessGroup:
    """Create an additional gloo group. All of its ranks must call this."""
    try:
        made = dist.new_group(numbers, timeout=MEETING, backend="gloo", use_local_synchronization=True)
    except RuntimeError as error:
        raise IslandBroken(
            f"the ranks of this island could not connect ({error}). On several nodes, set GLOO_SOCKET_IFNAME to the "
            "network interface between them, because Anabranch uses gloo beside NCCL. Then start it again, with "
            "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1 if torchrun restarts ranks"
        ) from error
    assert isinstance(made, dist.ProcessGroup), "this rank is in the group"
    made.set_timeout(PATIENCE)
    return made


class Ranks:
    """Sends control messages between a worker's ranks. All methods except `send` and `receive` are collective."""

    def __init__(self, group: dist.ProcessGroup | None) -> None:
        numbers = dist.get_process_group_ranks(group or dist.group.WORLD)
        self.rank = dist.get_rank(group)
        self.size = len(numbers)
        self.first = numbers[0]  # global rank of the group's rank 0
        self.group = group_beside(numbers)
        # Entered by all ranks while rank 0 works alone, so that the others can serve its requests.
        self.meanwhile: Callable[[], AbstractContextManager[None]] = nullcontext

    def together(self, collective: Callable[[], object]) -> None:
        """Run a torch collective, converting its failure to `IslandBroken`."""
        try:
            collective()
        except RuntimeError as error:
            raise IslandBroken(f"lost another rank of this island ({error}); restart the island") from error

    def meet(self, within_s: float) -> bool:
        """Whether all ranks reach this barrier in time. After a timeout, the group is unusable."""
        try:
            dist.monitored_barrier(self.group, timedelta(seconds=max(0.1, within_s)))
        except RuntimeError:
            return False
        return True

    def meet_or_give_up(self, within_s: float) -> bool:
        """Like `meet`, but every rank has the time limit. In `meet` the others wait for rank 0 indefinitely."""
        if not dist.is_initialized():  # the script has destroyed its process groups already
            return False
        limit = timedelta(seconds=max(0.1, within_s))
        group: Any = self.group
        if self.rank == 0:
            transfers = (group.recv, group.send)
            peers = list(range(1, self.size))
        else:
            transfers = (group.send, group.recv)
            peers = [0]
        try:
            for transfer in transfers:
                for peer in peers:
                    transfer([torch.zeros(1, device="cpu")], peer, _MEETING_TAG).wait(limit)
        except RuntimeError:
            return False
        return True

    def sum(self, values: list[float]) -> list[float]:
        """Add up each of the values over all ranks."""
        total = torch.tensor(values, dtype=torch.float64)  # exact for integers up to 2⁵³
        self.together(lambda: dist.all_reduce(total, group=self.group))
        result: list[float] = total.tolist()
        return result

    def broadcast_object(self, value: Any) -> Any:
        """Return rank 0's `value` on every rank."""
        box = [value if self.rank == 0 else None]
        self.together(lambda: dist.broadcast_object_list(box, self.first, group=self.group))
        return box[0]

    def all_gather_object[T](self, value: T) -> list[T]:
        """Return every rank's `value`, in the order of the ranks."""
        box: list[Any] = [None] * self.size
        self.together(lambda: dist.all_gather_object(box, value, group=self.group))
        return box

    def send(self, value: object, rank: int, group: dist.ProcessGroup | None = None) -> None:
        """Send `value` to a rank, blocking until it calls `receive`."""
        self.together(lambda: dist.send_object_list([value], group=group or self.group, group_dst=rank))

    def receive(self, rank: int, group: dist.ProcessGroup | None = None) -> Any:
        box = [None]
        self.together(lambda: dist.recv_object_list(box, group=group or self.group, group_src=rank))
        return box[0]

    def broadcast_error(self, error: Exception | None) -> Exception:
        """Return rank 0's `error` on every rank. The others pass None."""
        result = self.broadcast_object(_wire(error) if error is not None else None)
        if error is not None:
            return error
        return _from_wire(result)

    def from_rank_0[T](self, work: Callable[[], T]) -> T:
        """Run `work` on rank 0, and broadcast its result or exception."""
        result: Any = None
        error: Exception | None = None
        with self.meanwhile():
            if self.rank == 0:
                try:
                    result = work()
                except Exception as raised:
                    error = raised
        result = self.broadcast_object(result if error is None else _wire(error))
        if error is not None:
            raise error
        if isinstance(result, _WireError):
            raise _from_wire(result)
        return cast("T", result)


@dataclass(frozen=True)
class _WireError:
    """An exception in the form in which it is sent to other ranks."""

    kind: str
    text: str


def _wire(error: Exception) -> _WireError:
    """An exception as text, because the exception itself may not survive pickling."""
    return _WireError(type(error).__name__, str(error))


def _from_wire(result: _WireError) -> Exception:
    kind = getattr(errors, result.kind, None)
    if isinstance(kind, type) and issubclass(kind, AnabranchError):
        return kind(result.text)
    return AnabranchError(f"rank 0 of this island: {result.kind}: {result.text}")
