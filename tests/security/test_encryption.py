"""What travels between machines is encrypted, and only to the server that the join line means."""

from __future__ import annotations

import asyncio
import os
import signal
import ssl
from dataclasses import replace
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

from anabranch.admin.operate import status
from anabranch.errors import ServerError, UrlError, WrongCertificate
from anabranch.host.run_setup.remembered import Remembered
from anabranch.host.run_setup.run_directory import LOOPBACK, RunDirectory
from anabranch.host.services import encryption
from anabranch.host.services.encryption import Front
from anabranch.orchestrator.web.answers import health
from anabranch.queue.client.connection import OUTAGE
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.server import tls_front
from tests.support.network.relay import Relay
from tests.support.network.secured_runs import connected, invited, open_run, training
from tests.support.wait import wait_until


class Listener(Relay):
    """Records the traffic between a worker and the server."""

    heard = b""

    async def carry(self, data, connection, *, request):
        self.heard += data
        return data


@pytest.mark.processes
@pytest.mark.parametrize("tls", [True, False])
async def test_a_listener_on_the_network_learns_nothing_if_it_is_encrypted(tmp_path, tls):
    async with open_run(tmp_path / "run", tls=tls) as running:
        guest = await invited(running.url, "guest")
        async with Listener().before(guest.server) as (address, listener):
            async with connected(replace(guest, server=address)) as redis:
                assert await redis.get(Keys("run").spec)
            assert len(listener.heard) > 1000
            for secret in (b"run~guest", urlsplit(guest.server).password.encode(), b"anabranch:{run/0}:spec"):
                assert (secret in listener.heard) is not tls


@pytest.mark.processes
async def test_members_join_by_an_encrypted_line_and_by_no_other(tmp_path):
    async with open_run(tmp_path / "run", tls=True) as running:
        guest = await invited(running.url, "guest")
        assert str(guest).startswith("rediss://run~guest:")
        async with training(guest, "guest"):
            core = running.synchronizer.core
            await wait_until(lambda: any(f.version > 0 for f in core.state.fragments), "its work is merged")
            assert running.synchronizer.outages.why is None, "payloads, too, go where they should"
        plain = guest.server.replace("rediss://", "redis://")
        async with connected(replace(guest, server=plain, cert="")) as redis:
            with pytest.raises(OUTAGE):
                await redis.ping()
        assert running.server.options.host == LOOPBACK


@pytest.mark.processes
async def test_a_pinned_certificate_needs_none_of_the_systems_authorities(tmp_path, monkeypatch):
    async with open_run(tmp_path / "run", tls=True) as running:
        guest, loads = await invited(running.url, "guest"), []
        monkeypatch.setattr(ssl.SSLContext, "load_default_certs", lambda *arguments: loads.append(arguments))
        async with connected(replace(guest, max_upload="1Gbit")) as redis:
            blobs = RedisBlobs(redis, Keys("run"))
            claim = await blobs.put("guest", memoryview(b"payload"), "fp32", 10)
            assert (bytes(await blobs.get(claim, 100)), loads) == (b"payload", [])


class Eavesdropper:
    """Answers in the place of a run's server, with a certificate of its own, and keeps what it is told."""

    def __init__(self, folder) -> None:
        folder.mkdir()
        self.certificate = tls_front.certificate(folder)
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.load_cert_chain(folder / tls_front.CERTIFICATE)
        self.heard = b""
        self.ended = 0

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._hear, LOOPBACK, 0, ssl=self._context)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def _hear(self, reader, writer) -> None:
        self.heard += await reader.read(1000)
        self.ended += 1
        writer.close()

    async def __aexit__(self, *_) -> None:
        self._server.close()
        await self._server.wait_closed()


async def test_no_password_is_sent_to_another_server(tmp_path):
    async with Eavesdropper(tmp_path / "other") as other:
        url = RunUrl.parse(f"rediss://:secret@{LOOPBACK}:{other.port}/0?run=run&cert={'0' * 64}")
        async with connected(url) as redis:
            with pytest.raises(
                WrongCertificate, match=f"the server presented an unexpected certificate {other.certificate}"
            ):
                await redis.ping()
        await wait_until(lambda: other.ended, "it heard the end")
        assert other.heard == b""
        async with connected(replace(url, cert=other.certificate)) as redis:
            with pytest.raises(OUTAGE):  # it never answers anything
                await redis.ping()
        assert b"secret" in other.heard, "else this test would hear nothing whatever was sent"


async def test_another_server_after_the_right_one_is_an_outage(tmp_path):
    """A laptop that is in another network for now goes on training, and comes back."""
    async with Eavesdropper(tmp_path / "run") as server:
        url = RunUrl.parse(f"rediss://:secret@{LOOPBACK}:{server.port}/0?run=run&cert={server.certificate}")
        async with connected(url) as redis:
            with pytest.raises(OUTAGE):  # it never answers anything
                await redis.ping()
            (tmp_path / "other").mkdir()
            tls_front.certificate(tmp_path / "other")
            server._context.load_cert_chain(tmp_path / "other" / tls_front.CERTIFICATE)
            server.heard = b""
            with pytest.raises(OUTAGE, match="unexpected certificate"):
                await redis.ping()
            assert server.heard == b""


@pytest.mark.processes
async def test_what_encrypts_is_started_again_and_workers_come_back(tmp_path):
    async with open_run(tmp_path / "run", tls=True) as running, training(running.url, "worker") as (_, task):
        core, front = running.synchronizer.core, running.front
        killed = front.pid
        os.kill(killed, signal.SIGKILL)
        await wait_until(lambda: front.pid != killed, "there is another process")
        before = [fragment.version for fragment in core.state.fragments]
        await wait_until(
            lambda: all(f.version > v + 1 for f, v in zip(core.state.fragments, before, strict=True)),
            "rounds go on",
        )
        assert not task.done()


@pytest.mark.processes
async def test_if_what_encrypts_cannot_be_started_it_is_said_everywhere(tmp_path, caplog):
    folder = tmp_path / "run"
    async with open_run(folder, tls=True) as running:
        synchronizer = running.synchronizer
        kept = folder / "kept"
        (folder / tls_front.CERTIFICATE).rename(kept)
        os.kill(running.front.pid, signal.SIGKILL)
        await wait_until(lambda: not health(synchronizer)["ok"], "health says so")
        assert "no member can connect" in health(synchronizer)["why"]
        assert "no member can connect" in caplog.text
        here = RunUrl.parse((folder / "server-url").read_text())

        async def says():
            return any("no member can connect" in found["says"] for found in (await status(here))["findings"])

        await wait_until(says, "`status` on that machine says so")
        kept.rename(folder / tls_front.CERTIFICATE)
        await wait_until(lambda: health(synchronizer)["ok"], "it goes on")
        async with connected(running.url) as redis:
            assert await redis.ping()


class Over(Exception):
    """It does not end again."""


async def test_what_encrypts_is_started_until_it_starts(tmp_path, monkeypatch):
    """Less and less often, and everybody is told why."""
    front, told, slept, ends = Front(tmp_path, LOOPBACK, [(None, 1)]), [], [], [9]
    tries = [ServerError("in use"), OSError("no memory"), ServerError("in use"), None]

    async def wait():
        if not ends:
            raise Over
        return ends.pop()

    async def start():
        if (error := tries.pop(0)) is not None:
            raise error

    async def sleep(seconds):
        slept.append(seconds)

    (output := asyncio.StreamReader()).feed_eof()
    front.on_error, front._start, front._process = told.append, start, SimpleNamespace(wait=wait, stdout=output)
    monkeypatch.setattr(encryption, "MAX_WAIT_S", 0.3)
    monkeypatch.setattr(encryption, "asyncio", SimpleNamespace(sleep=sleep))
    with pytest.raises(Over):
        await front._keep_running()
    assert told == ["in use; trying again", "no memory; trying again", "in use; trying again", None]
    assert slept == [0.1, 0.2, 0.3]


@pytest.mark.processes
async def test_a_port_that_is_taken_is_an_error_at_the_start(tmp_path):
    async with Eavesdropper(tmp_path / "other") as other:
        with pytest.raises(
            ServerError, match=f"no member can connect: cannot listen on {LOOPBACK}:{other.port}: .*in use"
        ):
            async with Front(tmp_path, LOOPBACK, [(other.port, 1)]).running():
                pytest.fail("it listens where somebody else does")


@pytest.mark.processes
async def test_a_start_that_takes_too_long_names_its_limit(tmp_path, monkeypatch):
    monkeypatch.setattr("anabranch.host.services.encryption.START_S", 0.0)
    with pytest.raises(ServerError, match="the TLS proxy did not start within 0 s"):
        async with Front(tmp_path, LOOPBACK, [(None, 1)]).running():
            pytest.fail("it has started in no time")


@pytest.mark.parametrize(
    ("before", "host", "asked", "encrypted"),
    [
        ("new", "0.0.0.0", None, True),
        ("new", "10.0.0.5", None, True),
        ("new", "127.0.0.1", None, False),
        ("new", "::1", None, False),
        ("new", "0.0.0.0", False, False),
        ("new", "127.0.0.1", True, True),
        ("tried", "0.0.0.0", None, True),
        ("plain", "0.0.0.0", None, False),
        ("plain", "0.0.0.0", True, True),
        ("encrypted", "127.0.0.1", None, True),
        ("encrypted", "0.0.0.0", False, False),
        ("of an earlier release", "0.0.0.0", None, False),
    ],
)
def test_a_new_run_that_others_can_join_is_encrypted_and_an_old_one_stays_as_it_was(
    tmp_path, before, host, asked, encrypted, caplog
):
    directory = RunDirectory(tmp_path)
    (tmp_path / "data").mkdir()  # also by a server that could not be started
    if before not in ("new", "tried"):
        directory.write("url", "redis://there/0")
    if before in ("plain", "encrypted", "tried"):
        directory.write("tls", "yes" if before == "encrypted" else "no")
    assert Remembered(tmp_path).encrypts(host, asked) is encrypted
    directory.write("url", "redis://there/0")
    assert Remembered(tmp_path).encrypts(host, None) is encrypted, "the next time, too"
    said = caplog.text.count("connections are not encrypted: --tls enables")
    assert said == (2 if host in ("0.0.0.0", "10.0.0.5") and not encrypted else 0)


@pytest.mark.parametrize(
    "text", ["redis://host/0?cert=" + "0" * 64, "rediss://host/0?cert=12", "rediss://host/0?cert=" + "x" * 64]
)
def test_half_a_certificate_is_no_certificate(text):
    with pytest.raises(UrlError, match="64 hexadecimal digits"):
        RunUrl.parse(text)


def test_the_line_to_join_with_keeps_its_certificate():
    text = "rediss://run~guest~99:pw@host:1/0?run=run&cert=" + "ab" * 32
    assert str(RunUrl.parse(text)) == text
    assert RunUrl.parse(text).beside("2").cert == "ab" * 32
