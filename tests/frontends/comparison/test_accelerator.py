"""The comparison on the simulated accelerator, whose kernels are queued and whose memory is limited."""

from dataclasses import replace

import pytest

from tests.frontends.comparison import comparing, differences
from tests.frontends.comparison.runs import Script
from tests.frontends.comparison.scripts.options import Options
from tests.frontends.comparison.scripts.with_loop import LoopOptions

pytestmark = pytest.mark.timeout(600)

DEVICE = "standin:0"


@pytest.mark.processes
def test_a_fleet_does_what_the_script_does_alone(tmp_path):
    comparing.with_a_fleet(Options("transformers", device=DEVICE, accumulation=2, evaluation="epoch"), tmp_path)


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.parametrize(
    "options",
    [Options("transformers", precision="bfloat16"), Options("lightning"), LoopOptions()],
    ids=lambda options: options.trainer,
)
def test_a_script_that_uses_97_percent_of_the_memory_alone_finishes(options, tmp_path):
    options = replace(options, device=DEVICE, width=16_384, rate=1e-4)
    alone = Script(options, tmp_path).alone()
    assert alone.status == 0, alone.log
    worker = Script(replace(options, memory=int(alone.result["peak"] / 0.97)), tmp_path).one_worker()
    assert worker.status == 0, worker.log
    assert worker.log.count("keeps its base weights in host memory") == 1
    assert worker.result["loss"] < alone.result["loss"] + 0.05
    assert options.trainer == "loop" or not list(differences.of_one_worker(options, alone, worker))
