"""Two releases in one test: this one, which needs schema 2 for some messages, and one which speaks schema 1 alone."""

from __future__ import annotations

from types import SimpleNamespace

import msgpack
import pytest

from anabranch.errors import SchemaMismatch
from anabranch.queue.client.streams import Entry, StreamReader
from anabranch.queue.protocol import messages
from anabranch.workers.member.synthetic import SyntheticWorker
from tests.support.harness import change_line

PREVIOUS, CURRENT = 1, 2


def schema_of(envelope: bytes) -> int:
    schema: int = msgpack.unpackb(envelope)["s"]
    return schema


def decode(data: bytes, run: str) -> messages.Message:
    """As the previous release decodes: schema 1, or not at all."""
    if (schema := schema_of(data)) != PREVIOUS:
        raise SchemaMismatch(f"schema {schema}; this release reads 1 to 1: install the run's release")
    return messages.decode(data, run)


def make_previous(worker: SyntheticWorker) -> SyntheticWorker:
    """A worker of the previous release: writes schema 1 whatever the run says, and chokes on anything newer."""
    client = worker.client
    line, read = client.connection, client.connection.read

    def encode(message: messages.Message, schema: int) -> bytes:
        return messages.encode(message, line.keys.run, PREVIOUS)

    async def read_broadcast(broadcast: StreamReader, block_ms: int) -> list[Entry]:
        entries = await read(broadcast, block_ms)
        for entry in entries:
            decode(entry.fields[b"m"], line.keys.run)
        return entries

    change_line(client, "encode", encode)
    change_line(client, "read", read_broadcast)
    return worker


def make_leaders_previous(patch: pytest.MonkeyPatch) -> None:
    """Synchronizers of this process are of the previous release, until the patch is undone."""
    patch.setattr("anabranch.orchestrator.inbox.messages", SimpleNamespace(**{**vars(messages), "decode": decode}))
    patch.setattr("anabranch.orchestrator.storage.loading._schema", lambda stored: PREVIOUS)
