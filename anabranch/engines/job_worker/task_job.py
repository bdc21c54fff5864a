"""Gives the workers of a task one global batch (`job.global_batch`). The task's epochs stay exact."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

from anabranch.engines.host_client import HostClient
from anabranch.queue.protocol.messages import JobRecipe
from anabranch.workers.data.datasets import Shards
from anabranch.workers.member.steps.step_sizes import StepSizes
from anabranch.workers.session.participation import Participation


class TaskJob:
    """A task's share of one global batch, which the workers of `anabranch worker` divide."""

    def __init__(self, session: Participation, shards: Shards[Any], batch: int, fixed: int | None) -> None:
        """`batch` is the global batch. A worker with a `fixed` step size keeps it, and still counts its work."""
        self._session = session
        self._shards = shards
        if fixed is None:
            sizes = StepSizes(1, batch, 1, 1)
        else:
            sizes = StepSizes(fixed, fixed, fixed, fixed)
        connect = partial(HostClient, items=len(shards), fingerprint=shards.fingerprint, own_data=False)
        self._client = session._on_rank_0(lambda controls: connect(controls, JobRecipe(steps=0, batch=batch), sizes))

    @property
    def epochs(self) -> float:
        """The epochs that the whole run has trained, whether or not they are merged yet."""
        return self._client.chooser.done / len(self._shards)

    def batches(self) -> Iterator[Any]:
        with self._session.notice.heeded():
            while (turn := self._client.next_turn()).size:
                [items] = turn.reserved
                yield self._shards.batch(items.indices, items.epoch)
