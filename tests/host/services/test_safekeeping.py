"""`up` does not exit with the only copy of the model, and no command reports a write that failed."""

import asyncio
import os
import signal
import sys
from contextlib import asynccontextmanager, suppress

import psutil
import pytest
import redis

from anabranch.admin import dataset_upload, invitations
from anabranch.admin.operate import status
from anabranch.checkpoints.reading import read_checkpoint
from anabranch.errors import UsageError
from anabranch.host.services import local_socket
from anabranch.queue.client.durability import NotStored, confirm_appended
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import Keys
from tests.support.harness import process, shipped_spec
from tests.support.network.secured_runs import connected, invited, open_run, training
from tests.support.up import up
from tests.support.wait import PATIENCE_S, wait_until
from tests.support.zygote import run


async def cli(*words):
    command = [sys.executable, "-m", "anabranch", *map(str, words)]
    return await asyncio.to_thread(run, command, timeout=PATIENCE_S, text=True)


async def tokens(url):
    return (await status(url)).get("tokens", 0)


@asynccontextmanager
async def trained(folder, *arguments):
    """Yield an `up` process with a worker, once it has merged something."""
    spec = folder.with_name("run.toml")
    spec.write_text(shipped_spec("run", leader={"lease_s": 1.0}).to_toml())
    with up(folder, f"--spec={spec}", *arguments) as running:
        async with training(url := RunUrl.parse(running.url), "w"):
            await wait_until(lambda: tokens(url), "it merges", poll_s=0.1)
            yield running


async def exit_status(running):
    return await asyncio.to_thread(running.child.wait, PATIENCE_S)


@pytest.mark.processes
async def test_a_final_checkpoint_that_fails_is_held_until_it_has_another_location(tmp_path):
    folder, other = tmp_path / "run", tmp_path / "other"
    async with trained(folder) as running:
        (folder / "checkpoints").touch()
        merged = await tokens(RunUrl.parse(running.url))
        stopped = await cli("stop", folder)
        assert (stopped.returncode, "no checkpoint was written" in stopped.stderr) == (2, True)
        await wait_until(lambda: "keeps running" in running.log.read_text(), "it says so")
        assert (await cli("checkpoint", folder, "--to", folder / "checkpoints/below")).returncode == 2
        moved = await cli("checkpoint", folder, "--to", other)
        assert moved.stdout.startswith(f"checkpoint: {other}/"), moved.stderr
        assert await exit_status(running) == 0
        assert running.child.stdout.read().endswith(f"anabranch export {other} weights\n")
    assert read_checkpoint(folder).tokens >= merged
    assert "no `anabranch up` answers" in (await cli("checkpoint", folder, "--to", other)).stderr


@pytest.mark.processes
async def test_a_signal_to_every_process_writes_a_checkpoint_without_waiting_for_the_server(tmp_path):
    async with trained(tmp_path / "run", f"--drain-s={2 * PATIENCE_S}") as running:
        top = psutil.Process(running.child.pid)
        children = top.children(recursive=True)
        assert (await cli("checkpoint", running.directory, "--to", tmp_path / "other")).returncode == 0
        first = read_checkpoint(running.directory).tokens

        async def further():
            return await tokens(RunUrl.parse(running.url)) > first

        await wait_until(further, "it merges more", poll_s=0.1)
        for one in [top, *children]:
            with suppress(ProcessLookupError):
                os.kill(one.pid, signal.SIGTERM)
        assert await exit_status(running) == 0
    assert read_checkpoint(tmp_path / "other").tokens > first


async def test_a_synchronizer_whose_final_checkpoint_fails_does_not_exit_with_0(run_url, run_name, tmp_path):
    (spec := tmp_path / "run.toml").write_text(shipped_spec(run_name).to_toml())
    url, place = RunUrl.parse(run_url), tmp_path / "place"
    with process("synchronizer", run_url, f"--spec={spec}", f"--checkpoints={place}", "--no-page") as child:
        async with training(url, "w"):
            place.touch()
            assert (await cli("stop", run_url)).returncode == 2
            assert await asyncio.to_thread(child.wait, PATIENCE_S) == 2


async def test_a_new_location_needs_the_secret_in_the_run_directory(tmp_path):
    async def answer(request):
        return request.upper()

    async with local_socket.answering(tmp_path, answer):
        assert await local_socket.ask(tmp_path, "there") == "THERE"
        file = tmp_path / local_socket.NAME
        file.write_text(f"{file.read_text().split()[0]} guessed")
        with pytest.raises(UsageError, match="no `anabranch up` answers"):
            await local_socket.ask(tmp_path, "there")


@pytest.mark.processes
async def test_users_that_cannot_be_saved_are_reported_and_saved_later(tmp_path):
    async with open_run(tmp_path, payloads="") as running:
        for name in ("ada", "bo"):
            await invited(running.url, name)
        file = tmp_path / "data/users.acl"
        saved = file.read_text()
        file.unlink()
        file.mkdir()
        with pytest.raises(NotStored, match="ada is locked out now, but could log in again"):
            await invitations.revoke(running.url, "ada")
        with pytest.raises(NotStored, match="an earlier invitation of bo"):
            await invitations.invite(running.url, "bo", None)
        file.rmdir()
        file.write_text(saved)
    old = [line for line in saved.splitlines() if line.startswith(("user run~ada ", "user run~bo "))]
    assert [line in file.read_text() for line in old] == [False, False]


@pytest.mark.processes
async def test_changes_to_the_shared_data_survive_a_crash_of_a_suspended_server(tmp_path):
    async def manifest():
        async with connected(running.url) as client:
            return await client.get(Keys("run").data_manifest)

    async def crash():
        for step in (server.kill, server.start, server.suspend_appending):
            await asyncio.to_thread(step)

    (data := tmp_path / "data.txt").write_text("private")
    async with open_run(tmp_path / "run", payloads="") as running:
        server = running.server
        running.supervisor.cancel()
        async with connected(running.url) as client:
            await wait_until(lambda: client.exists(Keys("run").spec), "the definition is stored")
        await asyncio.to_thread(server.suspend_appending)
        await dataset_upload.share(running.url, data)
        await crash()
        assert await manifest() is not None
        await dataset_upload.stop_sharing(running.url)
        await crash()
        assert await manifest() is None
        (dump := tmp_path / "run/data/dump.rdb").unlink()
        dump.mkdir()
        with pytest.raises(NotStored, match="cannot write its snapshot"):
            await dataset_upload.stop_sharing(running.url)
        dump.rmdir()


async def test_a_server_that_cannot_save_keeps_its_data_until_it_can(server_factory):
    server = server_factory()
    await asyncio.to_thread(server.suspend_appending)
    with redis.Redis.from_url(server.url) as client:
        client.set("key", "latest")
    (dump := server.options.directory / "dump.rdb").unlink()
    dump.mkdir()
    stopping = asyncio.create_task(asyncio.to_thread(server.stop))
    await wait_until(lambda: "Errors trying to shut down" in server.log_tail(), "it has tried")
    dump.rmdir()
    await stopping
    await asyncio.to_thread(server.start)
    with redis.Redis.from_url(server.url) as client:
        assert client.get("key") == b"latest"


async def test_an_acknowledged_write_counts_only_once_it_is_appended():
    class Server:
        async def info(self, section):
            return {"aof_enabled": 1, "aof_buffer_length": 9, "aof_last_write_status": replies.pop(0)}

    replies = ["ok", "err"]
    with pytest.raises(NotStored):
        await confirm_appended(Server())
