"""Options that the matrix leaves out, because a job's steps are not those of the script alone."""

import signal
from itertools import pairwise

import pytest

from tests.frontends.comparison import comparing
from tests.frontends.comparison.runs import Script
from tests.frontends.comparison.scripts.options import Options

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]


def test_the_incomplete_accumulation_at_the_end_of_a_stream_is_a_step_of_its_own(tmp_path):
    options = Options("transformers", size=58, accumulation=2, data="stream", length="steps")
    worker = Script(options, tmp_path).one_worker()
    assert worker.status == 0, worker.log
    assert [len(step["batches"]) for step in worker.of("optimizer.step")] == ([2] * 7 + [1]) * 4 + [2] * 4
    assert worker.examples == [*range(58)] * 4 + [*range(32)]


def survivors(options, folder):
    """They end on one model, but each may have counted further steps before it hears of another's decision.

    One worker still does exactly what the script does alone.
    """
    comparing.with_one_worker(options, folder)
    stalled, killed, late = Script(options, folder).fleet()
    assert (stalled.status, killed.status, late.status) == (0, -signal.SIGKILL, 0), stalled.log + late.log
    assert stalled.result["weights"] == late.result["weights"]
    return stalled, late


@pytest.mark.release
def test_a_stop_after_a_batch_of_lightning_waits_for_a_batch_that_some_worker_trains(tmp_path):
    options = Options("lightning", evaluation="epoch", save="epoch", stop="after_a_batch", order="sequential")
    for worker in survivors(options, tmp_path):
        assert options.stop_step <= worker.result["step"] < options.steps


@pytest.mark.release
def test_lightning_skips_the_rest_of_an_epoch_from_a_batch_that_some_worker_trains(tmp_path):
    options = Options("lightning", evaluation="epoch", skip=True, order="sequential")
    cuts = []
    for worker in survivors(options, tmp_path):
        ends = [0, *(event["step"] for event in worker.of("on_train_epoch_end"))]
        first, second, cut, *rest = (end - start for start, end in pairwise(ends))
        assert [first, second, *rest] == [options.epoch_steps] * 4
        cuts.append(cut)
    assert options.epoch_steps // 2 <= min(cuts) < options.epoch_steps
