"""The manifest of the data that a run's owner shares: one ZIP archive per task option, stored in hashed chunks."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import BaseModel, Field, TypeAdapter, ValidationError

from anabranch.errors import MalformedMessage
from anabranch.queue.protocol.keys import Keys

if TYPE_CHECKING:
    from redis.asyncio import Redis

DATA_OPTIONS = ("data", "eval_data")
MAX_BYTES = 10**9  # per option, before compression; the server keeps the archive in memory
CHUNK_BYTES = 512 * 1024  # Every server accepts values of this size.


class SharedArchive(BaseModel):
    """The manifest entry of a data file or folder that a run's owner shares with the workers as a ZIP archive."""

    source: str  # the value of the task option that it replaces
    is_folder: bool
    size_bytes: int  # compressed
    chunks: list[Annotated[str, Field(pattern="^[0-9a-f]{64}$")]] = Field(max_length=2 * MAX_BYTES // CHUNK_BYTES)

    @property
    def digest(self) -> str:
        return digest_of("".join(self.chunks).encode())[:32]


MANIFEST = TypeAdapter(dict[str, SharedArchive])  # by task option


def digest_of(chunk: bytes) -> str:
    return hashlib.sha256(chunk).hexdigest()


async def read_manifest(redis: Redis, keys: Keys, options: dict[str, Any]) -> dict[str, SharedArchive]:
    """Return the archives by task option, except those that were shared for an earlier definition of the run."""
    try:
        manifest = MANIFEST.validate_json(await redis.get(keys.data_manifest) or b"{}")
    except ValidationError:
        raise MalformedMessage(
            f"the shared data of run {keys.run} is damaged: its owner must run `anabranch share` again"
        ) from None
    return {key: archive for key, archive in manifest.items() if archive.source == str(options.get(key))}
