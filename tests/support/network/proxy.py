"""A relay that loses chosen replies together with their connection."""

from collections.abc import Callable
from dataclasses import dataclass
from types import SimpleNamespace

from tests.support.network.relay import Relay


@dataclass
class LosingProxy(Relay):
    """Loses the reply to the n-th request that contains `marker` if `loses(n)`.

    Our clients never have two commands on one connection, so the next reply belongs to that request.
    """

    marker: bytes
    loses: Callable[[int], bool]
    seen: int = 0  # marked requests
    lost: int = 0  # replies

    def connect(self):
        return SimpleNamespace(tail=b"", marked=False, losing=False)

    async def carry(self, data, connection, *, request):
        if request:
            window = connection.tail + data
            connection.tail = window[-len(self.marker) + 1 :]
            if self.marker in window and not connection.marked:
                connection.marked, connection.losing = True, self.loses(self.seen)
                self.seen += 1
        elif connection.losing:
            self.lost += 1
            raise ConnectionResetError
        else:
            connection.marked = False
        return data


def losing_proxy(run_url, marker, loses):
    return LosingProxy(marker, loses).before(run_url)
