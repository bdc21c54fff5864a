"""How new versions come in: by way of differences where those are there, complete, right and less than the whole."""

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from anabranch.errors import BlobMissing
from anabranch.merge.codecs import decode
from anabranch.merge.fragments import Fragment, TensorSpec
from anabranch.merge.version_parts import differ, split
from anabranch.queue.payloads.blobs import make_claim
from anabranch.queue.protocol.keys import SYNCHRONIZER
from anabranch.queue.protocol.records import FragmentRecord
from anabranch.workers.member.updates.transfers import Transfers
from anabranch.workers.member.versions.downloads import Fetcher

SIZE, EXACT = 1000, 3
KEPT_S = 45.0  # after it was superseded
FRAGMENT = Fragment(0, (TensorSpec("matrix", (997,)), TensorSpec("variance", (3,), "statistic")))


class Server:
    """A fragment's versions, as a synchronizer uploads them."""

    def __init__(self, versions=12):
        random = np.random.default_rng(1)
        theta = random.standard_normal(SIZE).astype(np.float32)
        self.kept, self.fetched, self.records = {}, [], []
        self.given = [split(theta, EXACT)[0]]
        self.records.append(FragmentRecord(1, self.keep(self.given[0], "bf16"), "main"))
        for version in range(2, versions + 2):
            theta = theta + 0.01 * random.standard_normal(SIZE).astype(np.float32)
            step = differ(self.given[-1], theta, EXACT)
            self.given.append(step.worker_weights)
            whole, difference = self.keep(step.worker_weights, "bf16"), self.keep(step.difference, "int4")
            self.records.append(FragmentRecord(version, whole, "main", difference))
        self.blobs = self

    def keep(self, data, codec):
        claim = make_claim(SYNCHRONIZER, data, codec)
        self.kept[claim.id] = data
        return claim

    async def get(self, claim, limit_bytes, keep_s):
        self.fetched.append(claim.codec)
        if claim.id not in self.kept:
            raise BlobMissing("it ran out")
        assert (limit_bytes, keep_s) == (self.kept[claim.id].nbytes, KEPT_S)
        return self.kept[claim.id]

    async def persist(self, work, what, bounded):
        return await work()


def fetched(server, *wanted, first=0):
    """What was fetched for these versions after a first one, each group of them wanted at once."""

    async def follow():
        came = []
        async with asyncio.timeout(10), asyncio.TaskGroup() as tasks:
            transfers = Transfers([SIZE])
            fetcher = Fetcher(server, [FRAGMENT], None, came.append, tasks, KEPT_S, transfers, differences=True)
            for versions in [[first], *wanted]:
                for number in versions:
                    fetcher.want(0, server.records[number])
                await fetcher.done(10.0)
                assert came[-1].version == server.records[versions[-1]].version
                expected = decode("bf16", server.given[versions[-1]], SIZE, EXACT)
                assert came[-1].theta.tobytes() == expected.tobytes()
        return server.fetched

    return asyncio.run(follow())


def test_one_difference_after_the_other():
    assert fetched(Server(), [1], [2], [3]) == ["bf16", "int4", "int4", "int4"]


def test_several_at_once_while_they_are_less_than_the_whole():
    assert fetched(Server(), [1, 2, 3]) == ["bf16", *["int4"] * 3]
    assert fetched(Server(), [1, 2, 3, 4]) == ["bf16", "bf16"]


def test_who_missed_one_fetches_the_whole_and_follows_again():
    assert fetched(Server(), [2], [3]) == ["bf16", "bf16", "int4"]


def test_one_that_ran_out_costs_no_version():
    server = Server()
    del server.kept[server.records[1].difference.id]
    assert fetched(server, [1], [2]) == ["bf16", "int4", "bf16", "int4"]


def test_one_that_leads_elsewhere_is_noticed_by_the_digest(caplog):
    server = Server()
    server.kept[server.records[1].difference.id] = server.kept[server.records[2].difference.id]
    assert fetched(server, [1], [2]) == ["bf16", "int4", "bf16", "int4"]
    assert "digest mismatch after applying differences; fetching in full" in caplog.text


def test_after_a_restore_versions_are_of_another_timeline():
    server = Server()
    record = server.records[1]
    server.records[1] = FragmentRecord(record.version, record.theta, "restored", record.difference)
    assert fetched(server, [1]) == ["bf16", "bf16"]


def test_differences_of_the_timeline_before_are_not_in_the_way():
    server = Server()
    restored = [FragmentRecord(2, server.records[1].theta, "restored")]
    restored.append(FragmentRecord(3, server.records[2].theta, "restored", server.records[2].difference))
    server.records += restored
    server.given += server.given[1:3]
    assert fetched(server, [1], [2], [-2], [-1]) == ["bf16", "int4", "int4", "bf16", "int4"]


async def versions_of(server, *steps):
    """What is delivered where `steps`, which get the fetcher, follow each other."""
    came = []
    async with asyncio.timeout(10), asyncio.TaskGroup() as tasks:
        fetcher = Fetcher(server, [FRAGMENT], None, came.append, tasks, KEPT_S, Transfers([SIZE]))
        for step in steps:
            step(fetcher)
            await fetcher.done(10.0)
    return [version.version for version in came]


async def test_a_version_that_cannot_be_read_is_said_and_the_next_one_comes(caplog):
    server = Server()
    odd = server.records[0].theta.model_copy(update={"codec": "int3"})
    wrong = replace(server.records[0], theta=odd)
    assert await versions_of(
        server, lambda fetcher: fetcher.want(0, wrong), lambda fetcher: fetcher.want(0, server.records[1])
    ) == [2]
    assert "fragment 0, version 1: codec 'int3' is unknown to this release" in caplog.text


async def test_who_was_deferred_fetches_only_the_newest_afterwards():
    server = Server()

    def miss(fetcher):
        fetcher.defer(True)
        for record in server.records[:5]:
            fetcher.want(0, record)

    assert await versions_of(server, miss) == []
    assert await versions_of(server, miss, lambda fetcher: fetcher.defer(False)) == [5]


@pytest.mark.parametrize(("is_awaited", "at_once"), [(False, 1), (True, 2)])
async def test_two_downloads_overlap_only_while_a_job_waits_for_them(is_awaited, at_once):
    server = Server()
    running = []
    counts = []

    async def persist(work, what, bounded):
        running.append(work)
        await asyncio.sleep(0)
        counts.append(len(running))
        return await running.pop()()

    server.persist = persist
    came = []
    async with asyncio.TaskGroup() as tasks:
        transfers = Transfers([SIZE] * 4)
        fetcher = Fetcher(server, [FRAGMENT] * 4, None, came.append, tasks, KEPT_S, transfers)
        fetcher.is_awaited = lambda: is_awaited
        for fragment in range(4):
            fetcher.note_held(fragment, server.records[0], server.given[0])
            fetcher.want(fragment, server.records[1])
    assert (len(came), max(counts)) == (4, at_once)


async def test_a_worker_that_joins_again_downloads_only_what_has_changed():
    server = Server()
    held = {}
    for number in (0, 0, 1):
        came = []
        async with asyncio.TaskGroup() as tasks:
            options = {"differences": True, "held_versions": held}
            fetcher = Fetcher(server, [FRAGMENT], None, came.append, tasks, KEPT_S, Transfers([SIZE]), **options)
            fetcher.want(0, server.records[number])
        assert came[0].theta.tobytes() == decode("bf16", server.given[number], SIZE, EXACT).tobytes()
    assert server.fetched == ["bf16", "int4"]
