"""With the append-only file suspended, killing any one process of `up` loses no merged work."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
from contextlib import ExitStack, asynccontextmanager

import pytest
import redis

from anabranch.commands import doctor
from anabranch.errors import UsageError
from anabranch.host import sizing
from anabranch.host.run_setup.remembered import Remembered
from anabranch.host.services import write_budget
from anabranch.host.up import bring_up
from anabranch.orchestrator.model.remote.process import MergerProcess
from anabranch.orchestrator.options import LeadOptions
from anabranch.orchestrator.storage.checkpoint_schedule import interval_s
from anabranch.queue.client.url import RunUrl
from anabranch.spec import RunSpec, parse_spec
from anabranch.workers.member.synthetic import Pace, SyntheticWorker
from tests.support.faults.lives import at_work, check_versions
from tests.support.harness import shipped_spec
from tests.support.up import up
from tests.support.wait import wait_until

TINY_GB = 0.001
SUSPENDED = "only checkpoints are written to disk"


def worker(url):
    return at_work({"w": SyntheticWorker(url, "w", Pace(step_s=0.01))})


def merges(folder):
    lines = (folder / "tape.jsonl").read_text().split("\n")[:-1]
    return [event for event in map(json.loads, lines) if event["kind"] == "merged"]


async def more_merges(folder):
    target = len(merges(folder)) + 6
    await wait_until(lambda: len(merges(folder)) >= target, "the run merges", poll_s=0.1)


def pid_of(url):
    with redis.Redis.from_url(url.server) as client:
        return client.info("server")["process_id"]


@pytest.mark.processes
@pytest.mark.parametrize("victim", ["up", "server", "watchdog", "payload server"])
async def test_killing_one_process_loses_no_merge(tmp_path, victim):
    folder, spec = tmp_path / "run", tmp_path / "run.toml"
    spec.write_text(shipped_spec("run", leader={"lease_s": 1.0}).to_toml())
    with ExitStack() as stack:
        running = stack.enter_context(up(folder, f"--spec={spec}", f"--write-budget-gb={TINY_GB}"))
        url = RunUrl.parse(running.url)
        async with worker(url):
            for times in (1,) if victim == "payload server" else (1, 2):
                await wait_until(
                    lambda n=times, log=running.log: log.read_text().count(SUSPENDED) == n, "it is suspended"
                )
                await more_merges(folder)
                watchdog = int(await asyncio.to_thread(subprocess.getoutput, f"ps -o ppid= -p {pid_of(url)}"))
                payloads = pid_of(url.beside((folder / "payloads-port").read_text().strip()))
                pids = {"up": running.child.pid, "server": pid_of(url), "watchdog": watchdog}
                os.kill(pids.get(victim, payloads), signal.SIGKILL)
                if victim == "up":
                    await wait_until(lambda: running.child.poll() is not None, "it is dead")  # noqa: B023
                    running = stack.enter_context(up(folder))
                    assert RunUrl.parse(running.url) == url
                await more_merges(folder)
        assert running.end() == 0
    check_versions(merges(folder))


@asynccontextmanager
async def training(folder, budget_gb, **sections):
    options = LeadOptions(page=None, write_budget_gb=budget_gb)
    async with bring_up(folder, shipped_spec("run", **sections), "run", options) as running, worker(running.url):
        await wait_until(lambda: (core := running.synchronizer.core) and core.state.merges > 4, "it merges")
        yield running


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(write_budget, "POLL_INTERVAL_S", 0.02)


@pytest.mark.processes
async def test_a_power_failure_goes_back_to_the_last_checkpoint(tmp_path):
    folder, disk = tmp_path / "run", tmp_path / "disk"
    async with training(folder, TINY_GB, leader={"lease_s": 1.0}) as running:
        await wait_until(lambda: not running.server.appending, "it is suspended")
        await more_merges(folder)
        saved = running.synchronizer.core.state.tokens
        await running.synchronizer.term.checkpoint()
        await more_merges(folder)
        shutil.copytree(folder, disk, symlinks=True)
        checks = {check.what: check async for check in doctor.examine(running.url, folder)}
    assert "a power failure costs" in checks["persistence"].says
    assert ": 0 kB for the append-only file" in checks["writes"].says
    assert "with the servers, `up` needs" in checks["merging"].says
    async with bring_up(disk, None, "run", LeadOptions(page=None)) as running:
        await wait_until(lambda: running.synchronizer.has_stored, "it is loaded")
        assert running.synchronizer.core.state.tokens == saved


@pytest.mark.processes
@pytest.mark.parametrize(("budget_gb", "every_s"), [(None, 300.0), (0, 300.0), (TINY_GB, None)])
async def test_every_merge_is_written_within_the_budget_or_without_checkpoints(tmp_path, budget_gb, every_s):
    async with training(tmp_path, budget_gb, checkpoint={"every_s": every_s}) as running:
        await more_merges(tmp_path)
        assert not running.server.was_suspended
    assert Remembered(tmp_path).pinned() == {"checkpoint.every_s"}


@pytest.mark.processes
async def test_a_merger_turns_the_append_only_file_back_on(tmp_path):
    async with training(tmp_path, TINY_GB) as running:
        await wait_until(lambda: not running.server.appending, "it is suspended")
        ending = asyncio.Event()
        merger = asyncio.create_task(MergerProcess(running.url).run(ending))
        await wait_until(lambda: running.server.appending, "it appends")
        await more_merges(tmp_path)
        ending.set()
        await merger
        await wait_until(lambda: not running.server.appending, "it is suspended again")
    check_versions(merges(tmp_path))


def test_only_new_directories_have_a_budget(tmp_path):
    assert Remembered(tmp_path).write_budget_gb() == 300
    (tmp_path / "data").mkdir()
    (tmp_path / "url").touch()
    assert Remembered(tmp_path).write_budget_gb() == 0
    for damaged in (b"", b"nan", b"-1", b"\xff"):
        (tmp_path / "write-budget-gb").write_bytes(damaged)
        with pytest.raises(UsageError, match="is invalid; pass --write-budget-gb"):
            Remembered(tmp_path).write_budget_gb()
    assert Remembered(tmp_path).write_budget_gb(5) == 5


@pytest.mark.parametrize("size", [40 * 10**6, 124 * 10**6, 500 * 10**6, 7 * 10**9])
def test_default_checkpoints_fit_the_budget_and_explicit_ones_are_kept(size):
    spec, explicit = RunSpec(), parse_spec({"checkpoint": {"every_s": 300.0}})
    every_s = interval_s(spec, size, 300e9, spec.pinned())
    assert sizing.checkpoint_writes(spec, size, every_s) < 250e9
    assert (every_s == 300) == (size < 200e6)
    assert interval_s(explicit, size, 300e9, explicit.pinned()) == interval_s(spec, size, 0, spec.pinned()) == 300


def test_a_float32_base_leaves_less_of_the_budget_for_appending():
    case = RunSpec(), 10**7, 300.0, 300e9
    assert 0 < sizing.appending_allowed(*case, base="fp32") < sizing.appending_allowed(*case)
