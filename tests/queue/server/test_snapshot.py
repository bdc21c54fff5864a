"""Every way of leaving the suspended mode leads back to the newest data, with no command applied twice."""

import asyncio
import subprocess
import sys

import pytest
import redis

from anabranch.queue.server import _watchdog, embedded, snapshot


def count(server):
    with redis.Redis.from_url(server.url) as client:
        return client.incr("count")


@pytest.mark.parametrize("older_release", [False, True])
def test_a_restart_reads_the_final_snapshot(server_factory, monkeypatch, older_release):
    server = server_factory()
    for base in (0, 3):
        assert count(server) == base + 1
        server.suspend_appending()
        count(server)
        server.stop()
        with monkeypatch.context() as patch:
            if older_release:
                patch.setattr(snapshot, "adopt", lambda data: None)
            server.start()
        assert count(server) == base + 3
        server.kill()
        server.start()
    assert count(server) == 7
    assert len(list(server.options.directory.rglob("*.rdb"))) == 1


@pytest.mark.parametrize("replaced", [False, True])
@pytest.mark.parametrize("error", [SystemExit, OSError], ids=["the owner dies", "the disk fails"])
def test_an_interrupted_suspension_loses_nothing(server_factory, monkeypatch, replaced, error):
    def interrupt(source, target):
        if replaced:
            source.replace(target)
        raise error

    server = server_factory()
    count(server)
    with monkeypatch.context() as patch:
        patch.setattr(snapshot, "_replace", interrupt)
        with pytest.raises(error):
            server.suspend_appending()
    count(server)
    (server.kill if error is OSError else server.stop)()
    server.start()
    assert count(server) == 3


def test_a_resumed_server_survives_a_kill(server_factory):
    server = server_factory()
    for switch in (server.suspend_appending, server.resume_appending):
        switch()
        count(server)
    server.kill()
    server.start()
    assert count(server) == 3


@pytest.mark.parametrize("is_suspended", [True, False])
async def test_a_start_waits_for_the_previous_server(server_factory, is_suspended):
    server = server_factory()
    if is_suspended:
        await asyncio.to_thread(server.suspend_appending)
    waiting = asyncio.create_task(embedded.wait_until_saved(server.options.directory))
    await asyncio.sleep(0)
    assert not waiting.done()
    await asyncio.to_thread(server.stop)
    await waiting


@pytest.mark.processes
def test_the_watchdog_waits_for_a_slow_save(tmp_path):
    code = "import signal, time; signal.signal(15, signal.SIG_IGN); print(flush=True); time.sleep({})"
    command = embedded.watchdog_command([sys.executable, "-c", code.format(_watchdog.KILL_AFTER_S + 1)], tmp_path)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        process.stdout.readline()
        process.stdin.close()
        assert process.wait() == 0
