"""Options that the matrix leaves out, because a job's steps are not those of the script alone."""

import signal
from itertools import pairwise

import pytest

from tests.workers.comparison import comparing
from tests.workers.comparison.runs import Script
from tests.workers.comparison.scripts.options import Options

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def test_the_incomplete_accumulation_at_the_end_of_a_stream_is_a_step_of_its_own(tmp_path):
    options = Options("transformers", size=58, accumulation=2, data="stream", length="steps")
    worker = Script(options, tmp_path).one_worker()
    assert worker.status == 0, worker.log
    assert [len(step["batches"]) for step in worker.of("optimizer.step")] == ([2] * 7 + [1]) * 4 + [2] * 4
    assert worker.examples == [*range(58)] * 4 + [*range(32)]


def survivors(options, folder):
    """Of a fleet, which must agree with one another. One worker still does exactly what the script does alone."""
    comparing.with_one_worker(options, folder)
    stalled, killed, late = Script(options, folder).fleet()
    assert (stalled.status, killed.status, late.status) == (0, -signal.SIGKILL, 0), stalled.log + late.log
    assert stalled.result == late.result
    return stalled, late


def test_a_stop_after_a_batch_of_lightning_waits_for_a_batch_that_some_worker_trains(tmp_path):
    options = Options("lightning", evaluation="epoch", save="epoch", stop="after_a_batch", order="sequential")
    _, late = survivors(options, tmp_path)
    assert options.stop_step <= late.result["step"] <= options.stop_step + options.epoch_steps


def test_lightning_skips_the_rest_of_an_epoch_from_a_batch_that_some_worker_trains(tmp_path):
    options = Options("lightning", evaluation="epoch", skip=True, order="sequential")
    stalled, late = ([end["step"] for end in one.of("on_train_epoch_end")] for one in survivors(options, tmp_path))
    assert stalled == late
    first, second, cut, *rest = (end - start for start, end in pairwise([0, *late]))
    assert [first, second, *rest] == [options.epoch_steps] * 4
    assert options.epoch_steps // 2 <= cut < options.epoch_steps
