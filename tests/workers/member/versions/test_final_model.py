"""Which model a worker holds after closing its session."""

import asyncio
import logging
import threading

import pytest

import anabranch
from anabranch.admin.operate import obeyed
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.versions import final_model
from tests.support.harness import bench
from tests.support.training.sessions import equal, joined, parameters, run_model, spec_of, tiny, train_step
from tests.support.wait import wait_until


@pytest.mark.parametrize("broadcast", ["int4", "bf16", "fp32"])
async def test_it_is_the_exact_global_model_with_the_last_contributions(run_url, run_name, broadcast):
    model, spec = tiny(), spec_of(run_name, workers={"broadcast": broadcast})
    async with bench(run_url, spec) as run, joined(run, "w", model) as session:
        train_step(session, model)
        await asyncio.to_thread(session.close)
        await run.reach(1)
        assert equal(parameters(model), run_model(run))


@pytest.mark.parametrize("broadcast", ["int4", "bf16", "fp32"])
@pytest.mark.parametrize("error", [0.0, 1e-6])
async def test_expected_weights_spare_the_download_only_if_they_are_exact(
    run_url, run_name, monkeypatch, broadcast, error
):
    model, downloads = tiny(), []
    get = RedisBlobs.get

    def noted_get(blobs, claim, *limits):
        downloads.append(claim)
        return get(blobs, claim, *limits)

    spec = spec_of(run_name, workers={"broadcast": broadcast})
    async with bench(run_url, spec) as run, joined(run, "w", model) as session:
        for index, version in enumerate(run.synchronizer.global_model.versions):
            session._membership.incarnation().expect_version(index, version.theta * (1 + error))
        monkeypatch.setattr(RedisBlobs, "get", noted_get)
        await asyncio.to_thread(session.close)
        assert equal(parameters(model), run_model(run))
    assert bool(downloads) == bool(error)


@pytest.mark.parametrize(("small_elements", "most_at_once"), [(1 << 22, 2), (1, 1)], ids=["small", "large"])
async def test_fragments_share_their_connections_and_only_small_ones_overlap(
    run_url, run_name, monkeypatch, small_elements, most_at_once
):
    model = tiny()
    fetch = final_model.fetch_fragment
    connections: set[RunConnection] = set()
    running = set()
    counts = []

    async def watched(fragment, connection, leftovers):
        connections.add(connection)
        running.add(fragment.index)
        counts.append(len(running))
        await wait_until(lambda: max(counts) >= most_at_once, "the other fragment is fetched too")
        theta = await fetch(fragment, connection, leftovers)
        running.remove(fragment.index)
        return theta

    monkeypatch.setattr(final_model, "SMALL_FRAGMENT_ELEMENTS", small_elements)
    monkeypatch.setattr(final_model, "fetch_fragment", watched)
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", model) as session:
        await asyncio.to_thread(session.close)
        assert equal(parameters(model), run_model(run))
    assert len(connections) == 1
    assert max(counts) == most_at_once
    assert "anabranch final model" not in [thread.name for thread in threading.enumerate()]


@pytest.mark.parametrize(("notice", "is_hurried"), [(None, False), ("SIGTERM", True)])
async def test_only_a_signal_hurries_a_drained_workers_last_upload(
    run_url, run_name, monkeypatch, notice, is_hurried
):
    limits_s = []
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", tiny()) as session:
        background = session._membership.background
        end = background.end
        monkeypatch.setattr(background, "end", lambda why, seconds: limits_s.append(seconds) or end(why, seconds))
        await obeyed(run.url, "drain", lambda _: None, key="w")
        await wait_until(lambda: session.stopped, "the worker has heard of the drain")
        if notice:
            session.notice.give(notice)
        await asyncio.to_thread(session.close, final_s=0)
    assert (limits_s[0] < 60) == is_hurried


async def test_the_wait_for_a_merge_is_bounded(run_url, run_name, caplog):
    model = tiny()
    async with bench(run_url, spec_of(run_name, rounds={"quorum": 2})) as run, joined(run, "w", model) as session:
        train_step(session, model)
        await asyncio.to_thread(session.close, final_s=4)
        assert equal(parameters(model), run_model(run))
    assert "last contributions are not merged yet" in caplog.text


async def test_a_stopped_run_is_read_before_leaving_lets_its_server_end(run_url, run_name, monkeypatch):
    model, at_leaving = tiny(), []
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", model) as session:
        end, expected = session._membership.background.end, run_model(run)
        monkeypatch.setattr(
            session._membership.background, "end", lambda *how: at_leaving.append(parameters(model)) or end(*how)
        )
        train_step(session, model)
        await run.command("stop")
        await wait_until(lambda: session.stopped, "the worker has heard of the stop")
        await asyncio.to_thread(session.close)
    assert equal(at_leaving[0], expected)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"final_s": 0}, "final_s is 0"),
        ({"drain_s": 10}, "final_s is 0"),
        ({"final_s": 1e-6}, "it could not be fetched within"),
        ({"contribute": False}, "training did not end normally"),
        ({}, "SIGTERM"),
    ],
)
async def test_the_log_says_why_the_local_model_is_kept(run_url, run_name, caplog, options, reason):
    caplog.set_level(logging.INFO, "anabranch.worker")
    model = tiny()
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", model) as session:
        train_step(session, model)
        trained = parameters(model)
        if reason == "SIGTERM":
            session.notice.give(reason)
        await asyncio.to_thread(session.close, **options)
    assert equal(parameters(model), trained)
    assert f"not the run's global model ({reason}" in caplog.text


@pytest.mark.parametrize("reason", ["no synchronizer is running", "the server does not answer"])
async def test_an_outage_keeps_the_local_model(server_factory, caplog, reason):
    model, server = tiny(), server_factory()
    async with bench(f"{server.url}?run=gone", spec_of("gone")) as run:
        session = await asyncio.to_thread(anabranch.join, run.url, model)
    if "server" in reason:
        server.stop()
    train_step(session, model)
    trained = parameters(model)
    session.close(drain_s=0.5, final_s=60)  # inside an event loop, as in a notebook
    assert equal(parameters(model), trained)
    assert f"not the run's global model ({reason}" in caplog.text
