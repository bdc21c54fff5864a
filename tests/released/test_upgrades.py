"""The processes of an earlier release, whose real code comes from the git history, meet those of this one."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from anabranch._version import VERSION
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol import messages
from anabranch.workers.member.synthetic import SyntheticWorker
from tests.released.record import recorded
from tests.support.faults.lives import at_work, stored_run
from tests.support.harness import bench, shipped_spec
from tests.support.releases import extract_release
from tests.support.wait import wait_until

ROOT = Path(__file__).parents[2]
OLD_COMMIT = "213d93e0"
OLD_VERSION = "0.21.4"


def test_the_schema_has_not_risen_without_the_version():
    """An older worker would be told to install the release that it has."""
    newest = recorded()[-1]
    advice = "raise the version, and run `make record-release FORMAT=N`"
    assert newest["schema"] == messages.SCHEMA, advice
    assert newest["version"].split(".")[:2] == VERSION.split(".")[:2], advice


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    """A folder with that release's package."""
    return extract_release(OLD_COMMIT, tmp_path_factory.mktemp(OLD_COMMIT))


class Command(subprocess.Popen):
    """`anabranch` from the package in `code`."""

    def __init__(self, code, words, log):
        self.log = log
        environment = {**os.environ, "PYTHONPATH": str(code)}
        with log.open("wb") as out:
            command = [sys.executable, "-m", "anabranch", *words]
            super().__init__(command, cwd=code, env=environment, stdout=out, stderr=out)

    async def logs(self, text):
        await wait_until(lambda: self.poll() is not None or text in self.log.read_text(), f"it logs {text!r}")
        assert text in self.log.read_text()

    async def exits(self, status):
        await wait_until(lambda: self.poll() is not None, "it exits")
        assert self.returncode == status, self.log.read_text()

    async def leave(self):
        self.send_signal(signal.SIGTERM)
        await self.exits(0)


@pytest.fixture
def start(tmp_path):
    with ExitStack() as stack:

        def start(code, *words):
            log = tmp_path / f"{len(list(tmp_path.glob('*.log')))}.log"
            command = stack.enter_context(Command(code, words, log))
            stack.callback(command.kill)
            return command

        yield start


async def test_an_old_worker_is_refused_in_one_sentence(old, start, run_url, run_name):
    async with bench(run_url, shipped_spec(run_name, task={"options": {}})):
        worker = start(old, "worker", run_url)
        await worker.exits(2)
    [line] = worker.log.read_text().splitlines()
    assert f"(anabranch {VERSION}), but this is anabranch {OLD_VERSION}" in line
    assert f"install release {VERSION}" in line


async def test_an_upgrade_stops_a_forgotten_worker_and_keeps_the_run(old, start, run_url):
    settings = ("task.name=synthetic", "rounds.fragments=2", "rounds.inner_steps=24", "workers.heartbeat_s=5")
    overrides = [word for setting in settings for word in ("--set", setting)]
    leader = start(old, "synchronizer", run_url, "--no-page", *overrides)
    forgotten = start(old, "worker", run_url, "--name", "old")
    url = RunUrl.parse(run_url)
    async with stored_run(url) as stored:
        await stored.reach(2)
        too_early = start(ROOT, "worker", run_url)
        await too_early.exits(2)
        await too_early.logs(f"install release {OLD_VERSION} here")
        await leader.leave()
        versions = await stored.versions()
    async with bench(run_url, None) as run, at_work({"new": SyntheticWorker(url, "new")}):
        assert all(now >= before for now, before in zip(run.versions(), versions, strict=True))
        await forgotten.exits(2)
        await forgotten.logs(VERSION)
        await run.reach(max(run.versions()) + 2)
