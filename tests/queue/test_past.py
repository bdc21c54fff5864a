"""Snapshots stay within their room, and reach a late worker unchanged."""

import logging
import random
from contextlib import closing
from itertools import pairwise

import pytest

from anabranch._util.loops import run_beside
from anabranch.queue.client.retries import Outages
from anabranch.queue.past import client, store
from anabranch.queue.past.client import SnapshotClient
from anabranch.queue.past.server import SnapshotServer
from anabranch.queue.past.store import SnapshotStore
from tests.support.wait import PATIENCE_S, wait_until_sync


@pytest.fixture
def snapshots():
    with closing(SnapshotStore()) as made:
        yield made


def add(snapshots, position, size=100):
    data = random.Random(position).randbytes(size)
    snapshots.add(position, size, [memoryview(data[:10]), memoryview(data[10:])])
    return data


def test_a_full_store_covers_the_whole_job_evenly_and_writes_ever_more_rarely(snapshots, monkeypatch):
    monkeypatch.setattr(store, "MAX_BYTES", 1000)
    written = {position: add(snapshots, position) for position in range(1, 301) if snapshots.accepts(position, 100)}
    held = sorted(snapshots.sizes())
    assert len(held) == 10
    assert max(later - earlier for earlier, later in pairwise([0, *held, 300])) <= 60
    assert len(written) < 70
    assert all(snapshots.read(position, 5, 1000) == written[position][5:] for position in held)


def test_a_store_takes_a_tenth_of_the_disk_and_gives_it_back_when_that_fills(snapshots, monkeypatch, caplog):
    monkeypatch.setattr(store, "free_bytes", lambda: 5000 - sum(snapshots.sizes().values()))
    for position in range(20):
        add(snapshots, position)
    assert len(snapshots.sizes()) == 5
    monkeypatch.setattr(store, "free_bytes", lambda: 400)
    wait_until_sync(lambda: not snapshots.sizes(), "the store is empty")
    assert "nearly full" in caplog.text


def test_all_stores_make_room_for_a_file_that_would_fit_without_them(snapshots, monkeypatch, tmp_path):
    monkeypatch.setattr(store.tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(store, "RELEASE_S", PATIENCE_S)
    with closing(SnapshotStore()) as of_host:
        monkeypatch.setattr(store, "free_bytes", lambda: 5000 - 100 * len([*snapshots.sizes(), *of_host.sizes()]))
        for holder in (snapshots, of_host):
            data = add(holder, 1)
            assert holder.read(1, 0, 100) == data
        store.make_room(4800)
        assert store.free_bytes() == 4800
        store.make_room(4950)
        assert store.free_bytes() == 5000
    assert not list(tmp_path.iterdir())


def test_a_snapshot_whose_write_has_failed_is_not_served(snapshots):
    def failing():
        yield memoryview(b"12")
        raise OSError("Disk quota exceeded")

    snapshots.add(1, 4, failing())
    assert snapshots.read(1, 0, 4) == b""
    assert not snapshots.sizes()


async def test_a_snapshot_arrives_in_pieces_although_another_holder_is_silent(snapshots, redis, keys):
    data = add(snapshots, 7, 5 * client.MIN_PIECE_BYTES + 4)
    server = SnapshotServer(redis, keys, "a", snapshots, lambda: ["late"], lambda: False)
    late = SnapshotClient(redis, keys, "late", Outages(logging.getLogger()), lambda: ["silent", "a"])
    received = memoryview(bytearray(len(data)))

    async def fetch():
        assert await late.offers(bool) == {"a": {7: len(data)}}
        assert await late.download("a", 7, received, lambda: True)
        assert not await late.download("a", 8, received, lambda: True)
        assert not await late.download("gone", 7, received, lambda: True)

    await run_beside(fetch(), server.serve(), "serve")
    assert received == data
    left = {key.decode() for key in await redis.keys(f"{keys.prefix}*")}
    assert left == {keys.snapshot_request("late"), keys.snapshot_reply("a", "late")}
