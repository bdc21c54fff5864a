"""The host sums gradients through the server, and leaves only a bounded number of payloads there."""

from types import SimpleNamespace

import numpy as np
import pytest

from anabranch.orchestrator.core.instructions import SumGradients
from anabranch.orchestrator.model import gradient_sums
from anabranch.orchestrator.model.gradient_sums import DELETED_AT_ONCE, KEPT_SUMS, GradientSums
from anabranch.queue.client.connection import connect
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.messages import GradientFragment
from anabranch.spec import RunSpec

SIZE = 64


@pytest.fixture
async def redis(run_url):
    client = connect(RunUrl.parse(run_url), name="test")
    yield client
    await client.aclose()


@pytest.mark.parametrize(("most_bytes", "most_left"), [(2**20, DELETED_AT_ONCE - 1), (4 * SIZE, 0)])
async def test_the_last_sums_stay_and_the_other_payloads_go(redis, run_name, monkeypatch, most_bytes, most_left):
    monkeypatch.setattr(gradient_sums, "DELETED_AT_ONCE_BYTES", most_bytes)
    keys = Keys(run_name)
    blobs = RedisBlobs(redis, keys)
    sums = GradientSums(SimpleNamespace(payloads=blobs, spec=RunSpec()))
    totals = []
    for deal in range(DELETED_AT_ONCE):
        claims = [await blobs.put(name, np.full(SIZE, deal, np.float32).data, "fp32", 60.0) for name in "ab"]
        parts = [GradientFragment(incarnation=1, deal=deal, index=0, count=1, elements=SIZE, claim=c) for c in claims]
        order = SumGradients("", deal, 0, tuple(parts))
        totals.append(await sums.add(order))
        await sums.clean_up(order)
        assert all([await blobs.has(total) for total in totals[-KEPT_SUMS:]])
        assert len(await redis.keys(f"{keys.prefix}blob:*")) <= KEPT_SUMS + most_left
        assert np.frombuffer(await blobs.get(totals[-1], 4 * SIZE), np.float32).tolist() == [2 * deal] * SIZE
