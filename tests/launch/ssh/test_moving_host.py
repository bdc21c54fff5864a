"""A laptop with a slow link, and real SSH servers: a machine gets the host, and the job survives its loss."""

from __future__ import annotations

import json
import re
import shutil
import signal
import subprocess

import pytest

from tests.support.network.lost_machines import WAYS, await_copy, lose
from tests.support.tools import require, system_path
from tests.support.training import counting_loop

pytestmark = [pytest.mark.release, pytest.mark.long]

RESTORED = "the job continues from the copied checkpoint"


@pytest.fixture
def slow_laptop(laptop):
    tc = require(system_path("tc"), "iproute2")
    net = laptop.machines.net
    for other in ("gpu1", "jump"):
        device = ["dev", f"to-{other}", "root", "tbf", "rate", "16mbit", "burst", "16k", "latency", "50ms"]
        subprocess.run([tc, "-n", net.namespace("laptop"), "qdisc", "replace", *device], check=True)
    for name in WAYS:  # The model is too small for the kernels, whose compilation would double the test's time.
        (laptop.machines.home(name) / ".profile").write_text("export NUMBA_DISABLE_JIT=1\n")
    yield laptop
    for way in WAYS.values():
        net.set_link(*way, "up")


def test_a_machine_gets_the_host_and_the_job_survives_its_loss(slow_laptop):
    laptop = slow_laptop
    launch = laptop.launch("gpu1,gpu2", "--wait-s", "3")
    launch.says("--host-on local keeps it on this machine")
    host = re.search(r"the host runs on (\w+): this machine reaches it at [\d.]+ Mbit/s up", launch.said)[1]
    [other] = WAYS.keys() - {host}
    await_copy(laptop, launch)
    lose(laptop.machines, host)
    launch.says(f"The host moves to {other}")
    laptop.pace.touch()
    launch.ends()
    assert laptop.result()["machine"] == other
    assert "the script continues on the new host" in laptop.log(other)
    assert not (laptop.project / ".anabranch/1/host").exists()
    laptop.no_process_is_left()


def test_unchanged_loops_keep_running_when_the_hosts_machine_is_lost(slow_laptop):
    laptop = slow_laptop
    shutil.copy(counting_loop.__file__, laptop.project / "train.py")
    laptop.machines.set_gpus("gpu2", 2)
    launch = laptop.launch("gpu1,gpu2", "--wait-s", "3", "--host-on", "gpu1")
    await_copy(laptop, launch)
    launch.says("epoch 3")
    scripts = laptop.scripts("gpu2")
    lose(laptop.machines, "gpu1")
    launch.says("the job continues at batch")
    assert [script.is_running() for script in scripts] == [True, True]
    laptop.pace.touch()
    said = launch.ends()
    assert "starting it again" not in said
    result = json.loads((laptop.project / "result.json").read_text())
    assert result["losses"][-1] == pytest.approx(counting_loop.LOSS_ALONE, rel=0.05), said
    laptop.no_process_is_left()


def test_the_same_command_continues_a_job_whose_host_is_gone(slow_laptop):
    laptop = slow_laptop
    launch = laptop.launch("gpu1", "--host-on", "gpu1")
    await_copy(laptop, launch)
    launch.process.send_signal(signal.SIGINT)
    launch.ends(130)
    lose(laptop.machines, "gpu1")
    laptop.pace.touch()
    said = laptop.launch("gpu1,gpu2", "--host-on", "gpu1").ends()
    assert "the host cannot run on gpu1" in said
    assert RESTORED in said
    assert "joins job 1" in said
    assert laptop.result()["machine"] == "gpu2"
    laptop.no_process_is_left()
