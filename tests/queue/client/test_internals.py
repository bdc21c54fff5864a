"""Of a reply that is longer than a connection is to take, the rest is not read."""

from __future__ import annotations

import pytest

from anabranch.errors import ReplyTooLong
from anabranch.queue.client.internals import _Metered


class Stream:
    """Gives as much as it is asked for."""

    def __init__(self):
        self.given = 0

    async def read(self, size):
        self.given += size
        return bytes(size)


async def test_each_reply_may_be_so_long():
    stream = Stream()
    metered = _Metered(stream, 1000)
    for _ in range(3):
        assert [len(await metered.read(500)) for _ in range(2)] == [500, 500]
        metered.begin()
    assert metered.given == 3000, "all else is the stream's own"
    await metered.read(1000)
    with pytest.raises(ReplyTooLong, match="a reply of more than 1,000 bytes: the rest was not read"):
        await metered.read(1)
