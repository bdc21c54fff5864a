"""A slow link whose bandwidth all connections and both directions share."""

import asyncio

from tests.support.network.relay import Relay


class _SlowLink(Relay):
    piece = 16 * 1024  # bounds how long one connection delays the others

    def __init__(self, bytes_per_s):
        self.carried = 0
        self._bytes_per_s = bytes_per_s
        self._turn = asyncio.Lock()

    async def carry(self, data, connection, *, request):
        async with self._turn:
            await asyncio.sleep(len(data) / self._bytes_per_s)
        self.carried += len(data)
        return data


def slow_line(run_url, bits_per_s):
    return _SlowLink(bits_per_s / 8).before(run_url)
