"""A worker that has lost the payload server still finds a sum there once that server is back."""

from unittest.mock import AsyncMock, Mock

import pytest

from anabranch.errors import BlobMissing
from anabranch.queue.payloads.routing import Payloads


async def test_only_a_payload_that_nobody_resends_ends_the_bypass():
    main = Mock(get=AsyncMock(side_effect=BlobMissing("gone")))
    apart = Mock(get=AsyncMock(return_value=b"sum"))
    redis = Mock(ping=AsyncMock(side_effect=[TimeoutError, True]))
    payloads = Payloads(main, (redis, apart), Mock())
    for _ in range(2):
        with pytest.raises(BlobMissing):
            await payloads.get(Mock(), 100)
    assert await payloads.get_anywhere(Mock(), 100) == b"sum"
