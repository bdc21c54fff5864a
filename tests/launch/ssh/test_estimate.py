"""`launch --estimate` and `gpu-check` on SSH machines."""

import re
import signal

import pytest

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]


def test_an_estimate_measures_each_machine_and_leaves_it_running(laptop, machines):
    script = laptop.project / "train.py"
    script.write_text("open('best.pt', 'w').close()\n" + script.read_text().replace("epochs=4", "epochs=1"))
    (laptop.project / "best.pt").write_text("a week's work")
    machines.set_gpus("gpu2", 2)
    said = laptop.launch("gpu1,gpu2", "--estimate", "--host-on", "gpu1", "--at-end", "touch ~/off").ends()
    assert re.search(r"gpu1 .* s +it merges them +\d of 1\n +gpu2 .*bit/s +\d of 2", said), said
    assert "does not use --at-end" in said
    assert not (machines.home("gpu1") / "off").exists()
    assert (laptop.project / "best.pt").read_text() == "a week's work"
    laptop.no_process_is_left()
    assert laptop.anabranch("attach", "0", "--delete-data").ends().count("are deleted") == 2
    assert not list(machines.home("gpu1").rglob("best.pt"))


def test_ctrl_c_ends_the_scripts_of_an_estimate(laptop):
    (laptop.project / "train.py").write_text("import time\nprint('loading')\ntime.sleep(500)")
    command = laptop.launch("gpu1", "--estimate")
    command.says("loading\n")
    command.process.send_signal(signal.SIGINT)
    command.ends(130)
    laptop.no_process_is_left()


def test_the_gpu_check_runs_on_a_machine_and_returns_its_verdict(laptop, machines):
    check = ["gpu-check", "--on", "gpu1", "--python", machines.python, "--quick", "--device", "cpu", "--only"]
    assert "gpu1: passed" in laptop.anabranch(*check, "codecs").ends()
    assert "expected one of" in laptop.anabranch(*check, "nothing").ends(1)
    assert "cannot use its GPU" in laptop.anabranch(*check, "codecs", "--device", "auto").ends(1)
    assert not (laptop.project / ".anabranch").exists()
