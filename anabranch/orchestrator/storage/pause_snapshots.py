"""Makes the host a holder of an unchanged loop's snapshots (`queue/past/`). It decides nothing about the job."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from anabranch._util.loops import run_beside
from anabranch.merge.codecs import decode
from anabranch.merge.version_parts import codec_of
from anabranch.orchestrator.context import Context
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.model.global_model import GlobalModel
from anabranch.orchestrator.model.version import Version
from anabranch.queue.past.messages import position_of
from anabranch.queue.past.server import SnapshotServer
from anabranch.queue.protocol.keys import SYNCHRONIZER
from anabranch.queue.protocol.messages import Proposal

END_POLL_S = 5.0


class PauseSnapshots:
    """Keeps the global weights of each evaluation or save on the host, and serves them to late workers.

    The term runs `serve`, and passes each proposal of a fact to `note`.
    """

    def __init__(self, context: Context, state: State, global_model: GlobalModel) -> None:
        self._context = context
        self._state = state
        self._global_model = global_model

    def note(self, proposal: Proposal) -> None:
        """A worker reports a pause before its next update, so the global model is still that of the pause."""
        position = position_of(proposal.key)
        job = self._state.job
        if position is None or job is None:
            return
        is_from_former_host = position < job.recipe.start
        versions = list(self._global_model.versions)
        if versions and all(version.is_here for version in versions) and not is_from_former_host:
            size = sum(version.theta.nbytes for version in versions)
            self._context.snapshots.add(position, size, map(_as_workers_have_it, versions))

    async def serve(self) -> None:
        context = self._context
        redis = context.open("snapshots")
        server = SnapshotServer(
            redis, context.keys, SYNCHRONIZER, context.snapshots, self._late_workers, self._is_merge_awaited
        )
        await run_beside(self._await_end(), server.serve(), "answer late workers")
        context.snapshots.close()

    async def _await_end(self) -> None:
        while self._state.job is None or self._state.job.stage != "trained":  # noqa: ASYNC110
            await asyncio.sleep(END_POLL_S)

    def _late_workers(self) -> Iterator[str]:
        job = self._state.job
        if job is None or not job.recipe.is_unchanged_loop:
            return
        for member in self._state.members.values():
            pace = member.capacity.pace if member.capacity is not None else None
            if member.live and pace is not None and pace.position * job.recipe.batch < job.done:
                yield member.name

    def _is_merge_awaited(self) -> bool:
        return any(member.live and member.idle and any(member.held) for member in self._state.members.values())


def _as_workers_have_it(version: Version) -> memoryview:
    weights = version.worker_weights
    if weights is None:
        return version.theta.data
    size = version.theta.size
    return decode(codec_of(weights, size, version.exact), weights, size, version.exact).data
