"""`launch --on` with real SSH servers. gpu2 is behind a jump host, lacks rsync, and prints a greeting."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import sys
from functools import partial

import psutil
import pytest

from anabranch.queue.client.url import RunUrl
from tests.support.documents import lines_of
from tests.support.network.machines import ROOT
from tests.support.training import counting_loop
from tests.support.wait import wait_until_sync

pytestmark = pytest.mark.long

# A busy processor makes the links look slow, and the launcher then chooses another machine for the host.
HOST_HERE = ("--host-on", "local")
TOKEN = "hf_0123456789abcdef"
ARGUMENTS = [
    "--tag",
    "a b",
    "it's",
    '"q"',
    "$(touch pwned)",
    "`id`",
    "caf\udce9",
    "größe",
    "",
    "two\nlines",
    "*",
    "\\",
]
FIRST = lines_of(ROOT / "README.md")[0]
DETACH_ONE, ATTACH, STOP, ADD, REMOVE, DELETE_DATA = lines_of(ROOT / "docs/guides/machines.md")
DETACH = DETACH_ONE.replace("--on gpu1", "--on gpu1,gpu2")


def edit(laptop, slope):
    script = laptop.project / "train.py"
    script.write_text(script.read_text().replace("SLOPE = 3.0", f"SLOPE = {slope}"))


def test_one_command_trains_on_two_machines_and_a_second_sends_only_the_edit(laptop):
    project, odd = laptop.project, "-d $(a) 'b' \"ü\"/*\n.txt"
    for name in (odd, "caf\udce9", ".env", "data/rows.txt", "cache/big.txt", "gone.txt"):
        (project / name).parent.mkdir(exist_ok=True)
        (project / name).write_text("text")
    (project / "large.bin").write_bytes(bytes(3 << 20))
    (project / ".gitignore").write_text("data/\ncache/\n")
    laptop.variables["HF_TOKEN"] = TOKEN
    options = "--env", "HF_TOKEN", "--remote-dir", "~/a 'b' $(c) ü", "--ignore=cache", *HOST_HERE
    first = laptop.launch("gpu1,gpu2,nowhere.invalid,stranger", *options, arguments=[*ARGUMENTS, "--data=data"])
    laptop.joined("gpu1", "gpu2")
    lines = [one.info["line"] for one in laptop.machines.leftovers()]
    assert not [line for line in lines if TOKEN in line or "rediss://" in line]
    urls = {name: laptop.scripts(name)[0].environ()["ANABRANCH_URL"] for name in ("gpu1", "gpu2")}
    host_port = RunUrl.parse((project / ".anabranch/1/host-url").read_text().strip()).hosts[0][1]
    assert f"198.51.100.1:{host_port}" in laptop.machines.connections("gpu1"), "it needs no tunnel"
    assert "the workers keep their state and wait for up to 12 h" in first.said
    laptop.pace.touch()
    said, result = first.ends(), laptop.result()
    assert result["arguments"] == [*ARGUMENTS, "--data=data"]
    sent = {
        "train.py",
        ".gitignore",
        "caf\udce9",
        odd,
        odd.partition("/")[0],
        "data",
        "data/rows.txt",
        "large.bin",
        "gone.txt",
    }
    assert set(result["files"]) == {*sent, "cache"}
    assert result["token"] == TOKEN
    assert (project / "out/-größe $(x) 'a'\n.bin").is_file()
    assert "nowhere cannot be used: it is unreachable" in said
    assert "stranger cannot be used: its host key is unknown. Run `ssh stranger` once" in said
    assert "sent despite .gitignore, because the command names it: data\n" in said
    assert "left out as keys: .env\n" in said
    assert "gpu2: sending 7 files (3.15 MB)" in said
    assert said.count("epoch 3 with the token ***") == 1
    password = urls["gpu1"].partition("@")[0].rpartition(":")[2]
    logs = [*project.glob(".anabranch/1/logs/*"), *laptop.machines.folder.glob("gpu*/home/*/projects/**/output.log")]
    assert len(logs) == 5
    assert not [log for log in logs if TOKEN in log.read_text() or password in log.read_text()]
    laptop.no_process_is_left()

    edit(laptop, 2.0)
    (project / "gone.txt").unlink()
    shutil.rmtree(project / "out")
    said = laptop.launch("gpu2", *options, arguments=["--data=data"]).ends()
    assert "gpu2: sending 1 file" in said
    assert set(laptop.result(slope=2.0)["files"]) == {*sent, "cache"} - {"gone.txt"}


@pytest.mark.release
def test_a_killed_worker_is_restarted_and_an_added_machine_joins_both_without_an_edit(laptop):
    launch = laptop.launch("gpu1")
    laptop.joined("gpu1")
    edit(laptop, 2.0)
    laptop.scripts("gpu1")[0].kill()
    assert "now checks gpu2" in laptop.type(ADD).ends()
    laptop.commands.reverse()
    laptop.joined("gpu1", times=2)
    laptop.joined("gpu2")
    laptop.pace.touch()
    assert "gpu1: its worker got SIGKILL; starting it again" in launch.ends()
    assert laptop.result(slope=3.0)["machine"] == "gpu2"
    assert "SLOPE = 2.0" in (laptop.project / "train.py").read_text()
    laptop.no_process_is_left()


@pytest.mark.release
def test_a_script_goes_on_after_its_tunnel_was_cut_in_silence(laptop):
    launch = laptop.launch("gpu2", *HOST_HERE)
    launch.says("anabranch: step ")
    scripts = laptop.scripts("gpu2")
    laptop.machines.net.set_link("jump", "gpu2", "down")  # Neither side is told.
    try:
        launch.says("gpu2: the connection is lost")
    finally:
        laptop.machines.net.set_link("jump", "gpu2", "up")
    launch.says("host: worker gpu2 joined", times=2)
    assert laptop.scripts("gpu2") == scripts
    laptop.pace.touch()
    launch.ends()
    laptop.result()
    laptop.no_process_is_left()


@pytest.mark.release
def test_no_worker_outlives_a_killed_or_interrupted_launcher_and_the_same_command_continues(laptop):
    for on, number, status in (("gpu1,gpu2", signal.SIGKILL, -signal.SIGKILL), ("gpu1", signal.SIGINT, 130)):
        launch = laptop.launch(on)
        launch.says("joined the run")
        launch.says("anabranch: step ")
        laptop.joined(*on.split(","))
        launch.process.send_signal(number)
        launch.ends(status)
        assert number == signal.SIGKILL or not laptop.scripts("gpu1")
        laptop.no_process_is_left()
    assert not (laptop.project / "out").exists()
    laptop.pace.touch()
    said = laptop.launch("gpu1").ends()
    assert "continuing the interrupted launch in .anabranch/1" in said
    assert "joins job 1" in said
    laptop.result()


@pytest.mark.release
def test_an_error_of_the_script_is_shown_once_and_gives_its_status(laptop):
    launch = laptop.type(f"{FIRST} --raise")
    laptop.joined("gpu1", "gpu2")
    laptop.pace.touch()
    said = launch.ends(1)
    assert said.count("Traceback") == said.count("ZeroDivisionError: the script's own error") == 1
    assert f'File "{laptop.project}/train.py"' in said
    assert said.count("the script has failed with exit status 1") == 2
    assert "starting it again" not in said
    laptop.no_process_is_left()


def test_a_script_that_catches_its_error_and_exits_with_0_does_not_end_the_job(laptop):
    launch = laptop.launch("gpu1,gpu2")
    laptop.joined("gpu1", "gpu2")
    (mark := laptop.machines.home("gpu1") / "small-gpu").touch()
    try:
        launch.says("gpu1: the script has exited with status 0, but has not finished its last job")
    finally:
        mark.unlink()
    laptop.pace.touch()
    launch.ends()
    assert laptop.result()["machine"] == "gpu2"


@pytest.fixture
def small_disk(machines):
    """gpu1 has a disk of 110 MB at this path."""
    (folder := machines.folder / "disk").mkdir(exist_ok=True)
    folder.chmod(0o777)
    machines.as_root("gpu1", f"mount -t tmpfs -o size=110M,mode=777 tmpfs {folder}")
    yield str(folder)
    machines.as_root("gpu1", f"umount -l {folder}")


def test_a_machine_without_room_for_the_project_says_so(laptop, small_disk):
    with (laptop.project / "large.bin").open("wb") as file:
        file.truncate(200_000_000)
    said = laptop.launch("gpu1", "--remote-dir", small_disk).ends(2)
    assert f"gpu1 cannot be used: it has no room: {small_disk} has " in said
    assert "needs 200 MB" in said
    laptop.no_process_is_left()


@pytest.mark.release
@pytest.mark.parametrize("host_on", ["local", "gpu1"])
def test_a_disk_that_fills_up_costs_only_its_machine(laptop, small_disk, host_on):
    laptop.variables["WRITE_BYTES"] = str(120_000_000)
    launch = laptop.launch("gpu1,gpu2", "--remote-dir", small_disk, "--env", "WRITE_BYTES", "--host-on", host_on)
    laptop.joined("gpu1", "gpu2")
    laptop.pace.touch()
    assert "gpu1 cannot be used: its disk is full" in launch.ends()
    assert laptop.result()["machine"] == "gpu2"
    assert (laptop.project / "out/-größe $(x) 'a'\n.bin").stat().st_size == 120_000_000
    laptop.no_process_is_left()


def test_a_failing_installation_is_named_and_leaves_nothing(laptop):
    (laptop.project / "requirements.txt").write_text("no-such-package==1.0\n")
    laptop.variables |= {"UV_OFFLINE": "1", "UV_PYTHON_SEARCH_PATH": f"{os.path.realpath(sys.base_prefix)}/bin"}
    passed = ["--env=UV_OFFLINE", "--env=UV_PYTHON_SEARCH_PATH", "--env=PACE_FILE"]
    said = laptop.anabranch("launch", "--on", "gpu1", *passed, "python", "train.py").ends(2)
    [line] = [line for line in said.splitlines() if "cannot be used" in line]
    assert "installing the packages of requirements.txt has failed" in line
    assert "torch was not found" in line, "the machine has no index, which shows at the first package"
    assert "torch was not found" in laptop.log("gpu1.install")
    assert not list(laptop.machines.home("gpu1").glob(".anabranch/installed/environment-*"))
    laptop.no_process_is_left()


def test_a_detached_job_finishes_without_the_laptop_and_a_changed_file_is_kept(laptop):
    said = laptop.type(DETACH).ends()
    assert "cannot reach" not in said
    assert not [one for one in laptop.machines.net.processes("laptop") if one.status() != psutil.STATUS_ZOMBIE]
    (laptop.project / "out").mkdir()
    (laptop.project / "out/result.json").write_text("mine")
    watching = laptop.type(ATTACH)
    watching.says("anabranch: step ")
    watching.says(re.findall(r"the status page is \S+", said)[-1])
    laptop.joined("gpu1", "gpu2")
    watching.process.send_signal(signal.SIGINT)
    assert "the job continues" in watching.ends(130)
    assert len(laptop.scripts("gpu1") + laptop.scripts("gpu2")) == 2
    laptop.pace.touch()
    laptop.no_process_is_left()
    assert "out/result.json changed here during the job" in laptop.type(ATTACH).ends(2)
    assert (laptop.project / "out/result.json").read_text() == "mine"
    laptop.result(".anabranch/1/results")
    assert "has no launch that is running" in laptop.type(ATTACH).ends(2)


@pytest.mark.release
def test_each_gpu_gets_a_worker_and_a_detached_job_can_be_stopped(laptop):
    laptop.machines.set_gpus("gpu1", 0)
    laptop.machines.set_gpus("gpu2", 2)
    said = laptop.launch("gpu1,gpu2", "--per-gpu", "--host-on", "gpu1", "--detach").ends()
    assert "gpu1 gets no worker: it has no GPU" in said
    watching = laptop.type(ATTACH)
    laptop.joined("gpu2.gpu0", "gpu2.gpu1")
    watching.process.kill()
    watching.ends(-9)
    scripts = laptop.scripts("gpu2")
    assert sorted(one.environ()["CUDA_VISIBLE_DEVICES"] for one in scripts) == ["0", "1"]
    assert len({one.cwd() for one in scripts}) == 2
    assert "the same command continues it" in laptop.type(STOP).ends()
    assert not laptop.scripts("gpu2")
    laptop.no_process_is_left()


@pytest.mark.release
def test_the_users_own_host_on_loopback_serves_a_machine_that_cannot_reach_it(laptop):
    laptop.anabranch("up", "--dir", "runs/mine").says("join with:")
    launch = laptop.launch("local,gpu2", "runs/mine")
    laptop.joined("gpu2")
    laptop.pace.touch()
    said = launch.ends()
    assert "left out as keys: runs/mine" in said
    assert "local gets no worker: it has no GPU" in said
    assert "status page" not in said
    laptop.result()


@pytest.mark.release
def test_a_killed_host_is_started_again_and_another_terminal_can_stop_the_job(laptop):
    launch = laptop.launch("gpu2", *HOST_HERE)
    launch.says("anabranch: step ")
    [host] = [one for one in laptop.machines.net.processes("laptop") if " -m anabranch up " in one.info["line"]]
    host.kill()
    launch.says("the host has ended with status -9")
    launch.until(lambda: laptop.log("the-host").count("join with:") == 2, "the host is back")
    wait_until_sync(lambda: "step " in laptop.log("the-host").rpartition("join with:")[2], "the job goes on")
    assert "another terminal shows .anabranch/1" in laptop.type(ATTACH).ends(2)
    assert "has ended" in laptop.type(STOP).ends()
    assert "the same command continues it" in launch.ends(130)
    laptop.no_process_is_left()


@pytest.mark.release
def test_an_unchanged_loop_can_be_detached_and_attached(laptop):
    shutil.copy(ROOT / "tests/support/training/resuming_loop.py", laptop.project / "train.py")
    laptop.type(DETACH).ends()
    watching = laptop.type(ATTACH)
    watching.says("anabranch: batch ")
    laptop.joined("gpu1", "gpu2")
    watching.process.send_signal(signal.SIGINT)
    assert "the job continues" in watching.ends(130)
    laptop.pace.touch()
    laptop.no_process_is_left()
    laptop.type(ATTACH).ends()
    assert laptop.result()["first"] == 0


@pytest.mark.release
@pytest.mark.parametrize("script", ["paced_loop", "counting_loop"])
def test_the_only_machine_of_a_detached_job_is_replaced_as_the_guide_says(laptop, script):
    remark = f"a private remark for {script}"  # The machines may still have the files of another test.

    def copies():
        files = laptop.machines.folder.glob("gpu*/home/.anabranch/[ps]*/**/*")
        return [file for file in files if file.is_file() and file.read_bytes() == remark.encode()]

    text = (ROOT / f"tests/support/training/{script}.py").read_text()
    slower = re.sub(r"else 0\.\d\)", "else 1.0)", text)  # The job must outlast the commands.
    (laptop.project / "train.py").write_text(slower)
    (laptop.project / "rows.txt").write_text(remark)
    laptop.type(DETACH_ONE).ends()
    assert "First add one" in laptop.type(REMOVE).ends(2)
    watching = laptop.type(ADD)
    laptop.joined("gpu2")
    watching.process.send_signal(signal.SIGINT)
    watching.ends(130)
    said = laptop.type(REMOVE).ends()
    assert "The host moves to gpu2" in said
    assert "It may be switched off now" in said
    logs = laptop.project / ".anabranch/1/logs"
    assert "leaves the job as asked" in (logs / "gpu1.log").read_text()
    assert not [one for one in laptop.machines.net.processes("gpu1") if "-m anabranch" in one.info["line"]]
    laptop.pace.touch()
    assert "its data remain on gpu1, gpu2" in laptop.type(ATTACH).ends()
    if script == "paced_loop":
        assert laptop.result()["machine"] == "gpu2"
        assert "the script continues on the new host" in (logs / "gpu2.log").read_text()
    else:
        assert "is lost" not in said
        losses = json.loads((laptop.project / "result.json").read_text())["losses"]
        assert losses[-1] == pytest.approx(counting_loop.LOSS_ALONE, rel=0.05)
    assert copies()
    laptop.type(DELETE_DATA).ends()
    assert not copies()
    laptop.no_process_is_left()


@pytest.mark.release
def test_the_quick_start_trains_on_a_rented_machine_and_deletes_the_project_there(laptop):
    _install, _locally, rented, delete_data, *_ = lines_of(ROOT / "docs/guides/quick-start.md")
    (laptop.project / "examples").mkdir()
    (laptop.project / "train.py").rename(laptop.project / "examples/train.py")
    laptop.pace.touch()
    assert "the script has written" in laptop.type(rented).ends()
    laptop.result()
    copies = partial(laptop.machines.home("gpu1").glob, ".anabranch/projects/**/examples/train.py")
    assert list(copies())
    laptop.type(delete_data).ends()
    assert not list(copies())


ENDS_AT_AN_EQUAL_LOSS = """
import pathlib, time, torch

class Slow(torch.nn.Linear):
    def forward(self, inputs):
        time.sleep(0.03)
        return super().forward(inputs)

torch.manual_seed(0)
model = Slow(4, 1)
optimizer = torch.optim.Adam(model.parameters())
losses = []
while len(losses) < 400 and len(set(losses[-2:])) == len(losses[-2:]):
    loss = model(torch.randn(8, 4)).square().mean()
    loss.backward()
    losses.append(loss.item())
    if len(losses) % 4 == 0:
        optimizer.step()
        optimizer.zero_grad()
    if len(losses) == 8:
        model.eval().train()  # This pause waits for the other machine.
pathlib.Path("batches.txt").write_text(str(len(losses)))
"""


@pytest.mark.release
def test_an_unchanged_loop_that_a_repetition_has_ended_is_started_again(laptop):
    (laptop.project / "train.py").write_text(ENDS_AT_AN_EQUAL_LOSS)
    [line] = lines_of(ROOT / "docs/guides/unchanged-loop.md")
    assert "One worker trains it as it is" in laptop.type(line).ends()
    assert (laptop.project / "batches.txt").read_text() == "400"


@pytest.mark.release
def test_an_unchanged_loop_resumes_from_the_files_that_ctrl_c_has_fetched(laptop):
    shutil.copy(ROOT / "tests/support/training/resuming_loop.py", laptop.project / "train.py")
    [line] = lines_of(ROOT / "docs/guides/unchanged-loop.md")
    launch = laptop.type(line)
    launch.says("anabranch: batch ")
    launch.says("saved epoch 2")
    launch.process.send_signal(signal.SIGINT)
    assert "resume the script from a checkpoint of its own" in launch.ends(130)
    assert (laptop.project / "out/last.pt").exists()
    laptop.pace.touch()
    laptop.type(line).ends()
    assert laptop.result()["first"] >= 2
    laptop.no_process_is_left()
