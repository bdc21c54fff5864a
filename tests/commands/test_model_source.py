"""`export`, `sample` and `checkpoints` get the model from a run's URL, and never an outdated one."""

import asyncio
import json
import shutil
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock

import numpy as np
import pytest
from redis import Redis
from redis.exceptions import NoPermissionError
from safetensors.numpy import load_file
from typer.testing import CliRunner

from anabranch.admin import remote_checkpoints
from anabranch.admin.operate import obeyed
from anabranch.checkpoints.reading import THETA, read_checkpoint
from anabranch.cli import app, common
from anabranch.commands import model_source
from anabranch.errors import CheckpointError, CommandRefused, UsageError
from anabranch.host.up import bring_up
from anabranch.orchestrator.options import LeadOptions, PageOptions
from anabranch.orchestrator.storage import checkpoint_service
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.server.tls_front import certificate
from tests.support.harness import shipped_spec
from tests.support.network.secured_runs import connected, invited, training
from tests.support.wait import wait_until

pytestmark = pytest.mark.processes


async def train(running, name):
    """Merge some more, and return the exact model once it is at rest."""
    state = running.synchronizer.core.state
    target = state.merges + 4
    await obeyed(running.url, "resume", str)
    async with training(running.url, name):
        await wait_until(lambda: state.merges >= target, "it merges")
        await obeyed(running.url, "pause", str)
        await wait_until(lambda: not state.rounds, "the open rounds end")
    async with running.synchronizer.term._deciding:  # A round ends before its version is stored and installed.
        return np.concatenate([version.theta for version in running.synchronizer.global_model.versions])


@asynccontextmanager
async def hosted(folder, page=None):
    async with bring_up(folder, shipped_spec("run"), "run", LeadOptions(page)) as running:
        await wait_until(lambda: running.synchronizer.has_stored, "it leads")
        yield running


def weights(where):
    return np.concatenate(read_checkpoint(where, keeps="weights").thetas)


async def ask(redis, **request):
    async with aclosing(remote_checkpoints._Client(redis, Keys("run"))) as client:
        return await client.ask(**request)


async def cli(*words):
    result = await asyncio.to_thread(CliRunner().invoke, app, list(map(str, words)), catch_exceptions=False)
    return result.stdout


@pytest.fixture(autouse=True)
def _small_replies(monkeypatch):
    monkeypatch.setattr(checkpoint_service, "REPLY_BYTES", 3000)
    monkeypatch.setattr(checkpoint_service, "MESSAGE_BYTES", 700)


async def test_the_owner_gets_the_current_and_the_best_model_through_the_gateway(tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setattr(model_source, "_from_server", None)
    async with hosted(folder := tmp_path / "run", PageOptions(public_url="https://run.example")) as running:
        url = running.url.published(running.page.partition("/?")[0], certificate(folder))
        best = await train(running, "a")
        await running.synchronizer.term.checkpoint()
        await running.synchronizer.checkpoints.score(running.synchronizer.core.state.tokens, 1.5)
        current = await train(running, "b")
        for use_best, expected in ((True, best), (False, current)):
            (scratch := tmp_path / str(use_best)).mkdir()
            np.testing.assert_array_equal(
                weights(await model_source.download(url, scratch, use_best=use_best)), expected
            )
        assert [one["loss"] for one in json.loads(await cli("checkpoints", url, "--json"))] == [1.5, None]
        for source, out in ((url, "remote"), (folder, "local")):
            await cli("export", source, tmp_path / out, "--format=safetensors")
    assert len({(tmp_path / out / "model.safetensors").read_bytes() for out in ("remote", "local")}) == 1


async def test_a_damaged_download_and_other_files_are_refused(tmp_path):
    async with hosted(tmp_path / "run") as running, connected(running.url) as redis:
        await train(running, "a")
        await running.synchronizer.term.checkpoint()
        location = running.synchronizer.checkpoints.latest
        file = Path(location, THETA)
        await asyncio.to_thread(lambda: file.write_bytes(file.read_bytes()[:-1] + b"\xff"))
        with pytest.raises(CheckpointError, match="SHA-256 does not match"):
            await remote_checkpoints.download_checkpoint(running.url, location, tmp_path)
        for where, name in ((location, "../../password"), (str(tmp_path / "run"), THETA)):
            with pytest.raises(CheckpointError, match="has no"):
                await ask(redis, location=where, file=name)


async def test_a_download_continues_after_its_connections_break(tmp_path, monkeypatch):
    def read(service, request):
        if request.file == THETA and request.offset and not broken:
            with Redis.from_url(running.url.server) as server:
                broken.append(server.client_kill_filter(_type="pubsub"))
        return original(service, request)

    original, broken = checkpoint_service.CheckpointService._read, []
    monkeypatch.setattr(checkpoint_service.CheckpointService, "_read", read)
    monkeypatch.setattr(remote_checkpoints, "ATTEMPTS", 100)
    monkeypatch.setattr(remote_checkpoints, "RETRY_S", 0.1)
    async with hosted(tmp_path / "run") as running:
        current = await train(running, "a")
        await running.synchronizer.term.checkpoint()
        location = running.synchronizer.checkpoints.latest
        downloaded = await remote_checkpoints.download_checkpoint(running.url, location, tmp_path)
    assert broken[0] >= 2
    np.testing.assert_array_equal(weights(downloaded), current)


async def test_a_guest_gets_the_current_model_but_no_checkpoints(tmp_path):
    async with hosted(tmp_path / "run") as running:
        guest, keys = await invited(running.url, "guest"), Keys("run")
        with pytest.raises(CheckpointError, match="has no model yet"):
            await model_source.download(guest, tmp_path, use_best=False)
        current = await train(running, "a")
        np.testing.assert_array_equal(weights(await model_source.download(guest, tmp_path, use_best=False)), current)
        with pytest.raises(UsageError, match="only the owner's URL"):
            await model_source.download(guest, tmp_path, use_best=True)
        async with connected(guest) as redis:
            with pytest.raises(UsageError, match="only the owner's URL"):
                await ask(redis)
            with pytest.raises((CommandRefused, NoPermissionError)):
                await redis.publish(keys.checkpoint_requests, "{}")


async def test_a_checkpoint_that_fails_is_not_replaced_by_an_old_one(tmp_path, monkeypatch):
    def full(snapshot):
        raise OSError("no room")

    async with hosted(folder := tmp_path / "run") as running:
        await train(running, "a")
        await running.synchronizer.term.checkpoint()
        current = await train(running, "b")
        monkeypatch.setattr(running.synchronizer.checkpoints, "_write", full)
        for source in (
            await model_source.current(running.url, str(folder), tmp_path / "local"),
            await model_source.download(running.url, tmp_path / "remote", use_best=False),
        ):
            np.testing.assert_array_equal(weights(source), current)


async def test_a_run_that_ended_without_a_checkpoint_is_read_from_the_data_of_its_server(tmp_path):
    async with hosted(folder := tmp_path / "run") as running:
        await train(running, "a")
        await running.synchronizer.term.checkpoint()
        assert await model_source.current_at_rest(folder, "run", tmp_path / "unused") == folder
        current = await train(running, "b")
    source = await model_source.current_at_rest(folder, "run", tmp_path / "scratch")
    np.testing.assert_array_equal(weights(source), current)
    assert not np.array_equal(weights(folder), current)


async def end_after_the_last_checkpoint(folder):
    """Leave a run directory whose model is newer than its checkpoint, and return that model."""
    async with hosted(folder) as running:
        await train(running, "a")
        await running.synchronizer.term.checkpoint()
        return await train(running, "b")


async def test_a_missing_event_log_is_no_proof_that_the_checkpoint_is_current(tmp_path):
    current = await end_after_the_last_checkpoint(folder := tmp_path / "run")
    (folder / "tape.jsonl").unlink()
    source = await model_source.current_at_rest(folder, "run", tmp_path / "scratch")
    np.testing.assert_array_equal(weights(source), current)


@pytest.mark.parametrize("has_given_its_status", [False, True])
async def test_a_server_that_ends_during_an_export_is_read_from_its_data(tmp_path, monkeypatch, has_given_its_status):
    """The server of a killed `up` still listens for a moment, and its status still names a leader."""
    current = await end_after_the_last_checkpoint(folder := tmp_path / "run")
    monkeypatch.setattr(common, "_listens", lambda _: True)
    if has_given_its_status:
        monkeypatch.setattr(model_source, "status", AsyncMock(return_value={"leader": True, "phase": "training"}))
    await cli("export", folder, tmp_path / "out", "--format=safetensors")
    exported = np.concatenate([tensor.ravel() for tensor in load_file(tmp_path / "out/model.safetensors").values()])
    np.testing.assert_array_equal(np.sort(exported), np.sort(current))


async def test_a_separate_server_that_is_down_is_not_replaced_by_an_old_checkpoint(tmp_path):
    await end_after_the_last_checkpoint(folder := tmp_path / "run")
    await asyncio.to_thread(shutil.rmtree, folder / "data")
    with pytest.raises(CheckpointError, match=r"server cannot be read.*to export an older model, name one of"):
        await cli("export", folder, tmp_path / "out", "--format=safetensors")
    assert not (folder / "data").exists()
    [checkpoint] = json.loads(await cli("checkpoints", folder, "--json"))
    await cli("export", checkpoint["location"], tmp_path / "out", "--format=safetensors")
    assert (tmp_path / "out/model.safetensors").is_file()
