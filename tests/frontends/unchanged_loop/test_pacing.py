"""A worker that gets no batch forgets its speed after a while, so that it is tried again."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from anabranch.frontends.unchanged_loop.link import LoopStatus
from anabranch.frontends.unchanged_loop.membership import pacing
from anabranch.frontends.unchanged_loop.slicing.slices import SliceLimits
from anabranch.frontends.unchanged_loop.states import BatchState, TrackedBatch


@pytest.mark.parametrize(
    ("is_lockstep", "state", "batch_s"),
    [(True, BatchState.FOREIGN, 0.0), (True, BatchState.TRAINED, 5.0), (False, BatchState.FOREIGN, 5.0)],
    ids=["a replica without a part", "one with a part", "a worker between its turns"],
)
def test_only_an_idle_worker_forgets_its_speed(monkeypatch, is_lockstep, state, batch_s):
    now = 0.0
    monkeypatch.setattr(pacing, "time", SimpleNamespace(monotonic=lambda: now))
    link = SimpleNamespace(is_lockstep=is_lockstep, status=LoopStatus(part=4))
    catch_up = SimpleNamespace(missed_batches=0)
    steps = SimpleNamespace(strides=SimpleNamespace(accumulation=2))
    worker = pacing.Pacing(link, SliceLimits(4, 4, 1), steps, Mock(), catch_up, Mock(), [])
    worker.speed.batch_s = 5.0
    now = pacing.RETRY_S + 1
    worker.end_step([TrackedBatch(4, 4, state)], 1, 0.0, has_trained=True)
    assert (worker.speed.batch_s, catch_up.missed_batches) == (batch_s, 0)
