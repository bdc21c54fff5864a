"""A Δ that is encoded by whoever asks first."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import get_args

import numpy as np
import pytest

from anabranch.merge.codecs import Codec, decode, encode
from anabranch.workers.member.updates import outgoing as module
from anabranch.workers.member.updates.outgoing import EncodedDelta

DELTA = np.random.default_rng(0).standard_normal(1000, dtype=np.float32)


@pytest.mark.parametrize("codec", get_args(Codec))
@pytest.mark.parametrize("exact", [0, 3])
def test_what_was_sent_is_what_arrives(codec: Codec, exact: int) -> None:
    encoded = EncodedDelta(codec, DELTA.copy(), exact)
    assert encoded.data() == encode(codec, DELTA, exact)
    np.testing.assert_array_equal(encoded.as_sent(), decode(codec, encoded.data(), DELTA.size, exact))


def test_two_threads_encode_it_once(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[str] = []

    def counted(codec: Codec, *rest: object) -> memoryview:
        calls.append(codec)
        return encode(codec, DELTA)

    monkeypatch.setattr(module, "encode", counted)
    encoded = EncodedDelta("bf16", DELTA)
    with ThreadPoolExecutor(4) as pool:
        found = list(pool.map(lambda _: encoded.as_sent(), range(8)))
    assert calls == ["bf16"]
    assert all(one is found[0] for one in found)
