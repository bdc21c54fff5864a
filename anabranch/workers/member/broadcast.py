"""Reads the synchronizer's broadcast stream, with one cursor per incarnation."""

from __future__ import annotations

import logging
from copy import deepcopy

from anabranch.errors import MessageError
from anabranch.queue.client.streams import StreamEntry, StreamReader
from anabranch.queue.protocol import messages
from anabranch.workers.member.connection import RunConnection

log = logging.getLogger("anabranch.worker")


class Broadcast:
    """A worker's reader of the synchronizer's broadcast stream, from the position set by `to_end`."""

    def __init__(self, connection: RunConnection) -> None:
        self._connection = connection
        self._reader = StreamReader()
        self.cut_off = False  # disconnected since `to_end`: the server may have restarted and lost writes

    async def to_end(self) -> None:
        """Skip all existing entries."""
        self.cut_off = False
        self._reader.rewind(self._connection.keys.broadcast, await self._connection.tail())

    async def read(self, block_ms: int, what: str = "read the broadcast") -> list[tuple[int, messages.Message]]:
        """New entries with their numbers; waits up to `block_ms` for the first."""
        entries = await self._connection.persist(
            lambda: self._connection.read(self._reader, block_ms), what, on_state=self._note_state
        )
        return self._decoded(entries)

    def branch(self) -> Broadcast:
        """Return an independent reader at the same position."""
        other = Broadcast(self._connection)
        other._reader = deepcopy(self._reader)
        return other

    async def read_once(self, connection: RunConnection) -> list[messages.Message]:
        """Read over another connection, without waiting for entries or for a server that is gone."""
        return [message for _, message in self._decoded(await self._reader.read(connection.redis, None))]

    def _decoded(self, entries: list[StreamEntry]) -> list[tuple[int, messages.Message]]:
        result = []
        for entry in entries:
            try:
                message = messages.decode(entry.fields.get(b"m", b""), self._connection.keys.run)
                result.append((int(entry.fields.get(b"n", b"0")), message))
            except (MessageError, ValueError) as error:
                log.warning("invalid broadcast entry: %s", error)
        return result

    def _note_state(self, receiving: bool) -> None:
        self.cut_off = self.cut_off or not receiving
