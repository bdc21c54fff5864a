"""Fills the machines' stores such that each file crosses the user's uplink once, if the machines reach each other.

Each machine works through the files that it lacks, one batch at a time, and chooses the first of these that applies:

1. It pulls files that another machine has.
2. It gets files from here that are on their way to no machine which it may reach.
3. It waits for the other machines' batches, but gets them from here too if those are much slower than its own.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Collection
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from typing import Any

from anabranch.errors import MachineFailed
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.inputs import transfers
from anabranch.launch.ssh.inputs.transfers import Bases
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.remote.store import key_of

BATCH_BYTES = 128e6
BATCH_FILES = 8000
MIN_SHARED_BYTES = 4e6  # Less than this is sent sooner than another machine can be asked.
SLOWER_FACTOR = 4.0  # by which another machine's upload must be slower before nobody waits for it
MIN_PATIENCE_S = 30.0  # for which an upload runs before it can count as slow
POLL_INTERVAL_S = 0.05


@dataclass(eq=False)
class _Holder:
    """The launcher's record of the input files that one machine has, lacks and is receiving."""

    machine: Machine
    place: str  # of a worker with the launch's manifest
    has: set[str]
    lacks: set[str]
    bases: Bases
    uploading: set[str] = field(default_factory=set)
    batch_began: float = 0.0
    batch_bytes: int = 0  # that have arrived of the current batch
    done_bytes: int = 0  # of the earlier ones
    upload_rate: float = 0.0  # of its last upload, in bytes per second
    server: dict[str, Any] | None = None
    starting: asyncio.Lock = field(default_factory=asyncio.Lock)
    hosts: dict[_Holder, str] = field(default_factory=dict)  # the addresses at which it reaches the others, or ""

    def note_progress(self, count: int) -> None:
        self.batch_bytes = count

    def is_worth_waiting_for(self, own_rate: float) -> bool:
        seconds = time.monotonic() - self.batch_began
        return seconds < MIN_PATIENCE_S or SLOWER_FACTOR * self.batch_bytes / seconds > own_rate


class DataDistribution:
    """Sends a launch's files to its machines, which fetch them from each other where they can.

    Each `WorkerFolder` calls `fill`, but only one of a machine at a time.
    """

    def __init__(self, launch: LaunchContext) -> None:
        self._launch = launch
        self._holders: dict[str, _Holder] = {}
        self._servers = AsyncExitStack()
        self._fills = 0  # that are running

    async def fill(
        self, machine: Machine, place: str, wanted: set[str], needed: Collection[str], bases: Bases, subject: str
    ) -> None:
        """Bring the `needed` files into a machine's store, which has the other `wanted` ones."""
        holder = _Holder(machine, place, wanted.difference(needed), set(needed), bases)
        self._holders[machine.name] = holder
        if not needed:
            return
        size = self._launch.project.size(needed)
        asks_others = size >= MIN_SHARED_BYTES and not machine.shell.is_local

        async def arrived_bytes() -> int:
            return holder.done_bytes + holder.batch_bytes

        self._fills += 1
        try:
            async with machine.activity.transferring("sending", subject, size, arrived_bytes, machine.notify):
                while holder.lacks:
                    await self._take_batch(holder, self._sources_of(holder) if asks_others else [])
        finally:
            self._fills -= 1
            if not self._fills:  # No port stays open during the training.
                for other in self._holders.values():
                    other.server = None
                await self._servers.pop_all().aclose()

    def _sources_of(self, holder: _Holder) -> list[_Holder]:
        others = [other for other in self._holders.values() if other is not holder and holder.hosts.get(other) != ""]
        return [other for other in others if other.machine.shell.is_connected and not other.machine.shell.is_local]

    async def _take_batch(self, holder: _Holder, sources: list[_Holder]) -> None:
        """Get a machine some files that it lacks: from a peer that has them, or else by an upload from here.

        It waits instead if a peer that is worth waiting for is receiving all of them.
        """
        for source in sources:
            available = holder.lacks & source.has
            if available:
                await self._pull(holder, source, self._batch_of(available))
                return
        awaited = [source for source in sources if source.is_worth_waiting_for(holder.upload_rate)]
        unclaimed = holder.lacks.difference(*(source.uploading for source in awaited))
        if unclaimed:
            await self._upload(holder, self._batch_of(unclaimed))
            return
        for source in awaited:  # It need not wait for a machine that it cannot reach.
            await self._connect(holder, source)
        await asyncio.sleep(POLL_INTERVAL_S)

    def _batch_of(self, names: set[str]) -> list[str]:
        batch = []
        size = 0
        for name in sorted(names)[:BATCH_FILES]:
            batch.append(name)
            size += self._launch.project.files[name][0]
            if size >= BATCH_BYTES:
                break
        return batch

    async def _upload(self, holder: _Holder, names: list[str]) -> None:
        holder.uploading = set(names)
        holder.batch_began = time.monotonic()
        stream = transfers.stream_of(self._launch, names, holder.bases)
        try:
            await transfers.upload(holder.machine, stream, holder.note_progress)
        finally:
            holder.uploading = set()
        seconds = time.monotonic() - holder.batch_began
        holder.upload_rate = self._launch.project.size(names) / seconds if seconds else math.inf
        self._note_arrival(holder, names)

    async def _pull(self, holder: _Holder, source: _Holder, names: list[str]) -> None:
        """Let `holder` fetch these files from `source`. A source that delivers none of them is not tried again."""
        server = await self._connect(holder, source)
        if server is None:
            return
        root = str(self._launch.folder.root)
        by_key = {key_of(root, name, self._launch.project.files[name]): name for name in names}
        lacking = set(await transfers.pull(holder.machine, server, list(by_key), holder.note_progress))
        self._note_arrival(holder, [name for key, name in by_key.items() if key not in lacking])
        failed = {name for key, name in by_key.items() if key in lacking}
        source.has -= failed
        # The attempt may have renamed what an earlier transfer had left.
        holder.bases = {name: basis for name, basis in holder.bases.items() if name not in failed}
        if lacking >= by_key.keys():
            holder.hosts[source] = ""

    def _note_arrival(self, holder: _Holder, names: list[str]) -> None:
        holder.has.update(names)
        holder.lacks.difference_update(names)
        holder.done_bytes += self._launch.project.size(names)
        holder.batch_bytes = 0

    async def _connect(self, holder: _Holder, source: _Holder) -> dict[str, Any] | None:
        """Return the source's server with the `host` at which the holder reaches it, or None."""
        async with source.starting:
            if source.server is None:
                with suppress(MachineFailed):  # That machine's own worker reports it.
                    serving = transfers.serving(source.machine, source.place)
                    source.server = await self._servers.enter_async_context(serving)
        server = source.server
        if server is None:
            holder.hosts[source] = ""
            return None
        if source not in holder.hosts:
            where = {name: server[name] for name in ("hosts", "port", "certificate")}
            holder.hosts[source] = await holder.machine.call_remote("reach", **where)
            if not holder.hosts[source]:
                holder.machine.notify(f"it cannot reach {source.machine.name}, so it takes no files from there")
        return server | {"host": holder.hosts[source]} if holder.hosts[source] else None
