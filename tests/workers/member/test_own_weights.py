"""A joiner downloads only the chunks of version 0 that differ from its own weights, and ends on the same bits."""

import numpy as np
import pytest
import torch

from anabranch.merge.codecs import decode
from anabranch.merge.version_parts import split
from anabranch.queue.payloads import blobs
from tests.support.downloads import count_downloads
from tests.support.harness import bench
from tests.support.training.sessions import equal, joined, parameters, spec_of, tiny

CHUNK, HIDDEN = 256, 512
PARAMETERS = 6 * HIDDEN + 1


@pytest.fixture
def downloaded(monkeypatch):
    monkeypatch.setattr(blobs, "CHUNK_BYTES", CHUNK)
    return count_downloads(monkeypatch, "anabranch I/O")


def as_broadcast(model, broadcast):
    def rounded(values):
        return decode("bf16", split(values.reshape(-1))[0], values.size).reshape(values.shape)

    return {name: values if broadcast == "fp32" else rounded(values) for name, values in parameters(model).items()}


def with_one_weight(value):
    model = tiny(hidden=HIDDEN)
    with torch.no_grad():
        model[0].weight[100, 0] = value
    return model


@pytest.mark.parametrize("broadcast", ["int4", "bf16", "fp32"])
@pytest.mark.parametrize("differs", ["nothing", "one weight", "one NaN", "everything"])
async def test_only_differing_chunks_are_downloaded(run_url, run_name, downloaded, broadcast, differs):
    first = tiny(hidden=HIDDEN)
    expected = as_broadcast(first, broadcast)
    second, size = {
        "nothing": (tiny(hidden=HIDDEN), 0),
        "one weight": (with_one_weight(7.0), CHUNK),
        "one NaN": (with_one_weight(np.nan), CHUNK),
        "everything": (tiny(1, HIDDEN), PARAMETERS * (4 if broadcast == "fp32" else 2)),
    }[differs]
    spec = spec_of(run_name, workers={"broadcast": broadcast})
    async with bench(run_url, spec) as run, joined(run, "first", first):
        assert downloaded.total() == 0, "the worker that supplied the model has it"
        async with joined(run, "second", second):
            assert downloaded.total() == size
            assert equal(parameters(first), expected)
            assert equal(parameters(second), expected)


async def test_skipped_downloads_do_not_make_the_link_look_fast(run_url, run_name):
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", tiny()) as session:
        assert not session._client.current.transfers._samples["down"]
