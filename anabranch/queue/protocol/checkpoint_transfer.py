"""The messages with which a run's owner reads the synchronizer's checkpoints from another machine.

They use pub/sub, so the server stores nothing and writes nothing to disk. No invitation or role may use the channels.
A reply is any number of `DATA` messages and then `END` or `ERROR`. Each message starts with its kind.
"""

from __future__ import annotations

from pydantic import BaseModel, Field

DATA = b"+"
END = b"."
ERROR = b"-"
MESSAGE_BYTES = 512 * 1024  # Every server accepts values of this size.
REPLY_BYTES = 4 * 1024 * 1024  # By default, a server disconnects a subscriber that stays 8 MiB behind.


class CheckpointRequest(BaseModel):
    """Asks for up to `REPLY_BYTES` of a checkpoint's file or, without a `location`, for the list of checkpoints."""

    client: str = Field(pattern="^[0-9a-f]{1,32}$")  # names the channel of the reply
    location: str = ""  # as in the list
    file: str = ""
    offset: int = Field(default=0, ge=0, lt=2**62)
