"""At the end a worker downloads only what it lacks of the global model, and has the synchronizer's bits."""

import asyncio

import pytest
import torch
from torch.utils.data import DataLoader

import anabranch
from anabranch.merge.codecs import encoded_bytes
from anabranch.orchestrator.replay.archive import replay_merges
from anabranch.workers.joining import start_session
from anabranch.workers.member.updates.transfers import Transfers
from anabranch.workers.member.versions import initial_model
from tests.support.downloads import count_downloads
from tests.support.harness import bench
from tests.support.training.sessions import joined, parameters, run_model, spec_of, tiny, train_step
from tests.support.wait import wait_until_sync

HIDDEN = 512
HALF = 2 * (6 * HIDDEN + 1)  # bytes of the rounded weights, and of their remainder


@pytest.fixture
def downloaded(monkeypatch):
    return count_downloads(monkeypatch, "anabranch final model")


def bits(weights):
    return {name: values.tobytes() for name, values in weights.items()}


def bytes_of(part, run, downloaded):
    return sum(downloaded[version.claims[part].id] for version in run.synchronizer.global_model.versions)


def one_difference(run):
    return sum(encoded_bytes("int4", fragment.size) for fragment in run.synchronizer.global_model.layout.fragments)


async def test_a_worker_with_the_last_version_downloads_only_the_remainder(run_url, run_name, downloaded):
    model = tiny(hidden=HIDDEN)
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", model) as session:
        await asyncio.to_thread(session.close)
        assert bits(parameters(model)) == bits(run_model(run))
        assert downloaded.total() == bytes_of("rest", run, downloaded) == HALF


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_a_worker_with_a_head_start_has_the_remainder_of_the_initial_model(
    run_url, run_name, downloaded, monkeypatch, is_damaged
):
    monkeypatch.setattr(initial_model, "LARGE_MODEL_PARAMETERS", 1)
    model = tiny(hidden=HIDDEN)
    before = bits(parameters(model))

    def join_and_leave(url):
        with start_session(url, model, None, head_start=True) as session:
            fetcher = session._client.current._fetcher
            wait_until_sync(lambda: fetcher.own_remainders, "the run has the initial model")
            for remainder in fetcher.own_remainders.values():
                remainder[0] ^= is_damaged

    async with bench(run_url, spec_of(run_name)) as run:
        await asyncio.to_thread(join_and_leave, run.url)
    assert bits(parameters(model)) == before
    assert downloaded.total() == HALF * is_damaged


async def test_merges_after_leaving_arrive_as_differences(run_url, run_name, downloaded):
    model = tiny(hidden=HIDDEN)
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", model) as session:
        incarnation = session._client.current
        # However early the merges come, the worker has not heard of them.
        incarnation._fetcher.want = lambda fragment, record: None
        incarnation._broadcast.branch = incarnation._broadcast.branch().branch
        train_step(session, model)
        await asyncio.to_thread(session.close)
        await run.settle()
        assert run.versions() == [1, 1]
        assert bits(parameters(model)) == bits(run_model(run))
        assert downloaded.total() == HALF + one_difference(run) < 1.3 * HALF


async def test_a_job_ends_without_downloading_the_rounded_weights(run_url, run_name, downloaded):
    model = tiny(hidden=HIDDEN)

    def train(url):
        with anabranch.join(url, model, torch.optim.SGD(model.parameters(), 0.01)) as session:
            for _ in anabranch.Job(session, DataLoader(torch.ones(8, 4), 8), epochs=1):
                train_step(session, model)

    async with bench(run_url, spec_of(run_name)) as run:
        await asyncio.to_thread(train, run.url)
        await run.reach(1)
        assert bits(parameters(model)) == bits(run_model(run))
        assert HALF <= downloaded.total() <= HALF + one_difference(run)


@pytest.mark.parametrize("steps", [0, 1])
async def test_damaged_leftovers_cost_only_a_download(run_url, run_name, downloaded, steps):
    model = tiny(hidden=HIDDEN)
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", model) as session:
        fetcher = session._client.current._fetcher
        fetcher.want = lambda fragment, record: None  # or it might replace them in time
        for held in fetcher.held_versions.values():
            held.data[1] ^= 0x80  # the first weight's sign
        for _ in range(steps):
            train_step(session, model)
        await asyncio.to_thread(session.close)
        await run.settle()
        assert bits(parameters(model)) == bits(run_model(run))
        assert bytes_of("theta", run, downloaded) == HALF


async def test_on_a_slow_link_the_final_model_needs_no_download(run_url, run_name, downloaded, monkeypatch, tmp_path):
    monkeypatch.setattr(Transfers, "transfer_s", 0.2)
    model = tiny(hidden=HIDDEN)

    def train(url):
        with anabranch.join(url, model, torch.optim.SGD(model.parameters(), 0.01)) as session:
            for _ in anabranch.Job(session, DataLoader(torch.ones(2, 4), 1), epochs=1):
                while not any(member.transfer_s for member in run.state.members.values()):
                    session.skip()
                train_step(session, model)

    async with bench(run_url, spec_of(run_name), directory=tmp_path, archive_mb=8) as run:
        await asyncio.to_thread(train, run.url)
        await run.reach(1)
        assert bits(parameters(model)) == bits(run_model(run))
        assert downloaded.total() == 0
    assert replay_merges(tmp_path).difference is None
