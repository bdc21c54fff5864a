"""What the optimizer of a sharded model keeps, as ranks other than 0 give it (`test_island.py`: whole islands)."""

from __future__ import annotations

import threading
from collections import deque
from types import SimpleNamespace
from typing import Any

from anabranch.workers.distributed.sharded_state import ShardedState


def test_a_copy_that_nobody_takes_does_not_hold_up_the_end_of_the_process() -> None:
    """After an error in training rank 0 would wait for this rank, and this rank for it."""
    never = threading.Event()
    ranks: Any = SimpleNamespace(rank=1, receive=lambda rank, group: never.wait())
    store: Any = SimpleNamespace(givers=[0, 1], beside=None)
    state = ShardedState(store, ranks, lambda layout: None)
    state._begin_to_give(deque([{}]))
    giving = state._giving
    assert giving is not None
    assert giving.daemon
    state._copied, ranks.send = deque(), lambda *_: None
    never.set()
    giving.join()
