"""The comparison on the simulated accelerator, whose kernels are queued and whose memory is limited."""

from dataclasses import replace

import pytest

from tests.frontends.comparison import comparing, differences
from tests.frontends.comparison.runs import Script
from tests.frontends.comparison.scripts.options import Options
from tests.frontends.comparison.scripts.with_loop import LoopOptions
from tests.support.wait import wait_until_sync

pytestmark = pytest.mark.timeout(600)

DEVICE = "standin:0"


@pytest.mark.processes
def test_a_fleet_does_what_the_script_does_alone(tmp_path):
    comparing.with_a_fleet(Options("transformers", device=DEVICE, accumulation=2, evaluation="epoch"), tmp_path)


@pytest.mark.processes
@pytest.mark.parametrize(("width", "link"), [(16, ""), (40_000, "&max_upload=80Mbit")], ids=["float32", "4 bits"])
def test_two_replicas_sum_their_gradients_on_the_device(width, link, tmp_path):
    options = Options("transformers", device=DEVICE, accumulation=2, width=width, rate=1e-4)
    script = Script(options, tmp_path)
    with script.stage("two", "--set", "job.method=lockstep", launched=True) as stage:
        for name in "ab":  # The later one cannot train before the first has given it a snapshot.
            stage.start(name, link=link, cues=[[0, "wait", "both have joined"]], example_s=0.03)
        logs = [tmp_path / "two" / f"{name}.log" for name in "ab"]
        wait_until_sync(lambda: all("training a job" in log.read_text() for log in logs), "both have joined")
        stage.mark("both have joined")
        a, b = stage.records()
    assert (a.status, b.status) == (0, 0), a.log + b.log
    assert min(len(a.examples), len(b.examples)) > options.size
    assert a.result["weights"] == b.result["weights"]
    assert a.result["loss"] == pytest.approx(script.alone().result["loss"], rel=0.1 if link else 1e-3)


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.parametrize(
    "options",
    [Options("transformers", precision="bfloat16"), Options("lightning"), LoopOptions()],
    ids=lambda options: options.trainer,
)
@pytest.mark.parametrize("method", ["local", "lockstep"])
def test_a_script_that_uses_97_percent_of_the_memory_alone_finishes(options, method, tmp_path):
    options = replace(options, device=DEVICE, width=16_384, rate=1e-4)
    alone = Script(options, tmp_path).alone()
    assert alone.status == 0, alone.log
    script = Script(replace(options, memory=int(alone.result["peak"] / 0.97)), tmp_path)
    worker = script.one_worker("--set", f"job.method={method}")
    assert worker.status == 0, worker.log
    assert worker.log.count("keeps its base weights in host memory") == (method == "local")
    assert worker.result["loss"] < alone.result["loss"] + 0.05
    assert options.trainer == "loop" or not list(differences.of_one_worker(options, alone, worker))
