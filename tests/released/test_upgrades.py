"""A live run is upgraded from each earlier release, whose real code comes from the git history."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from anabranch._util import compat
from anabranch._version import VERSION
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.records import read_run
from anabranch.workers.member.synthetic import Pace, SyntheticWorker
from tests.released.record import recorded
from tests.support.faults.lives import at_work, check_versions, stored_run
from tests.support.harness import bench, shipped_spec
from tests.support.releases import extract_release
from tests.support.wait import wait_until

ROOT = Path(__file__).parents[2]


class Release(NamedTuple):
    commit: str
    version: str
    schema: int


RELEASES = [
    Release("a6aec53", "0.1.0", 1),
    Release("2068a87", "0.1.0", 2),
    Release("3badb5e", "0.3.0", 3),
    Release("4597efd", "0.4.0", 4),
    Release("6a51937", "0.5.1", 5),
    Release("bc0cdc1", "0.6.0", 6),
    Release("82296c0", "0.7.0", 7),
    Release("706191b", "0.8.1", 8),
    Release("183aa5a", "0.12.0", 10),
    Release("c7d57375", "0.13.0", 10),
    Release("8b590b81", "0.13.1", 10),
    Release("5c1c81e", "0.14.0", 11),
    Release("eef32b59", "0.15.0", 11),
    Release("dec11e6f", "0.16.0", 12),
    Release("005c5bc5", "0.17.0", 13),
    Release("f7ab30ee", "0.18.0", 14),
    Release("cfc9c146", "0.19.0", 15),
    Release("6927313e", "0.20.2", 15),
    Release("44f309fb", "0.20.2", 16),
]
OLDEST, *BETWEEN, ADJACENT = RELEASES


def test_the_list_ends_with_the_adjacent_release():
    """Only adjacent releases are promised to work together, so CI must try that one."""
    major, minor, _ = map(int, VERSION.split("."))
    its_major, its_minor, _ = map(int, ADJACENT.version.split("."))
    adjacent_or_same = [(its_major, its_minor), (its_major, its_minor + 1), (its_major + 1, 0)]
    assert (major, minor) in adjacent_or_same, "add the last release to RELEASES, and run `make test-release`"


def test_the_schema_has_not_risen_without_the_version():
    """An older worker would be told to install the release that it has."""
    newest = recorded()[-1]
    assert newest["schema"] == messages.SCHEMA, "raise the version, and run `make record-release FORMAT=N`"
    assert all(one.schema == messages.SCHEMA for one in RELEASES if one.version == VERSION)


@pytest.fixture(
    scope="module",
    params=[OLDEST, *(pytest.param(release, marks=pytest.mark.release) for release in BETWEEN), ADJACENT],
    ids=lambda release: release.commit,
)
def release(request):
    return request.param


@pytest.fixture(scope="module")
def old(release, tmp_path_factory):
    """A folder with that release's package."""
    return extract_release(release.commit, tmp_path_factory.mktemp(release.commit))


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


async def both_are_merged(stored):
    """Wait for several more merges of the first two incarnations: neither worker had to rejoin."""

    async def merges():
        events = [event for event in await stored.tape() if event["kind"] == "merged"]
        check_versions(events)
        return sum({v["incarnation"] for v in event["verdicts"] if v["applied"]} == {1, 2} for event in events)

    target = await merges() + 4

    async def reached():
        return await merges() >= target

    await wait_until(reached, "both workers are merged", poll_s=0.2)
    assert not {event["kind"] for event in await stored.tape()} & {"refused", "gone", "ledger mismatch", "timeline"}


@pytest.mark.long
async def test_a_rolling_upgrade_and_a_rollback(release, old, start, run_url):
    url, lead = RunUrl.parse(run_url), ("orchestrator", run_url, "--no-page")
    settings = ("task.name=synthetic", "rounds.fragments=2", "rounds.inner_steps=24", "workers.heartbeat_s=5")
    leader = start(old, *lead, *(word for setting in settings for word in ("--set", setting)))
    old_worker = start(old, "worker", run_url, "--name", "old")
    leaving = asyncio.Event()
    async with stored_run(url) as stored, compat.TaskGroup() as tasks:
        new_worker = tasks.create_task(SyntheticWorker(url, "new", Pace(step_s=0.01)).run(leaving.is_set))
        await both_are_merged(stored)
        for code, version in ((ROOT, VERSION), (old, release.version)):
            standby = start(code, *lead)
            await standby.logs("standby: run")
            await leader.leave()
            leader = standby
            await both_are_merged(stored)
            record = await read_run(stored.redis, stored.keys)
            assert (record.schema, record.release) == (release.schema, version)
        leaving.set()
        await new_worker
        await old_worker.leave()
        await leader.leave()
    async with bench(run_url, None) as run, at_work({"new": SyntheticWorker(url, "new")}):
        await run.reach(max(run.versions()) + 2)
        assert (await read_run(run.redis, run.keys)).schema == messages.SCHEMA


async def test_an_old_worker_joins_a_new_run_or_learns_which_release_it_needs(release, old, start, run_url, run_name):
    async with bench(run_url, shipped_spec(run_name, task={"options": {}})) as run:
        worker = start(old, "worker", run_url)
        if release.schema == messages.SCHEMA:
            await run.reach(2)
        else:
            assert release.version != VERSION
            await worker.exits(2)
            conjunction = "but " if release.schema >= 4 else ""
            await worker.logs(f"(anabranch {VERSION}), {conjunction}this is anabranch {release.version}")
