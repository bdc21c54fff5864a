"""A server of one's own: Debian's Redis with TLS, an authority, clients' certificates and users of few rights."""

from __future__ import annotations

import shutil
import socket
import ssl
import subprocess
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from urllib.parse import urlencode

import pytest
from cryptography import x509

from anabranch.admin.invitations import install_roles, invite, role_lines
from anabranch.admin.operate import command, status
from anabranch.commands.doctor import examine
from anabranch.errors import CommandRefused, ServerUnreachable
from anabranch.queue.client import tls_contexts
from anabranch.queue.client.preflight import check_server
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.keys import Keys
from benchmarks.common.ports import reserved_port
from tests.support.harness import bench, make_spec
from tests.support.network.authority import Authority
from tests.support.network.ports import listens_or_ended
from tests.support.network.secured_runs import connected, training
from tests.support.tools import redis_server_path, require
from tests.support.wait import PATIENCE_S, wait_until, wait_until_sync

SECRET = "secret"


class Place:
    """Where the server is, and what a client needs to be let in."""

    def __init__(self, folder, authority, port):
        self.folder, self.authority, self.port = folder, authority, port
        self.certificate, self.key = authority.certify("client", x509.DNSName("client"))

    def url(self, host="localhost", **options):
        """An option of None is left out."""
        options = {
            "ssl_ca_certs": self.authority.file,
            "ssl_certfile": self.certificate,
            "ssl_keyfile": self.key,
            "run": "run",
            **options,
        }
        given = urlencode({name: value for name, value in options.items() if value is not None})
        return RunUrl.parse(f"rediss://:{SECRET}@{host}:{self.port}/0?{given}")


@pytest.fixture(scope="module")
def place(processes, tmp_path_factory):
    program, folder = require(redis_server_path(), "redis-server"), tmp_path_factory.mktemp("redis")
    authority = Authority(folder)
    certificate, key = authority.certify("server", x509.DNSName("localhost"))
    port = reserved_port()
    options = f"--port 0 --tls-port {port} --bind 127.0.0.1 --dir {folder} --requirepass {SECRET}"
    files = f"--tls-cert-file {certificate} --tls-key-file {key} --tls-ca-cert-file {authority.file}"
    command = [program, *options.split(), *files.split(), "--tls-auth-clients", "yes", "--save", ""]
    server = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    wait_until_sync(partial(listens_or_ended, server, port), "it listens or ends")
    assert server.poll() is None, "the server has ended"
    yield Place(folder, authority, port)
    server.terminate()
    server.wait(PATIENCE_S)


async def reach(url):
    async with connected(url) as redis:
        await check_server(redis, url)


async def _guest(url):
    invitation, password, _ = await invite(url, "guest", None)
    return url.with_user(invitation.user, password)


async def test_a_run_goes_by_a_server_that_asks_for_certificates(place):
    async with bench(str(place.url()), make_spec("run")) as run:
        run.add("worker")
        await run.reach(2)


async def test_a_server_under_another_name_is_refused(place):
    assert socket.gethostbyname("localhost") == "127.0.0.1"
    with pytest.raises(ServerUnreachable, match=r"not trusted here .*127\.0\.0\.1.*as its certificate does"):
        await reach(place.url(host="127.0.0.1"))
    await reach(place.url())


async def test_a_server_of_another_authority_is_refused(place, tmp_path):
    with pytest.raises(ServerUnreachable, match="certificate is not trusted here"):
        await reach(place.url(ssl_ca_certs=Authority(tmp_path, "other").file))


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(tls_contexts, "time", clock)
    return clock


async def test_all_connections_load_the_systems_authorities_only_once(place, clock, tmp_path, monkeypatch):
    loads = []
    monkeypatch.setattr(ssl.SSLContext, "load_default_certs", lambda *arguments: loads.append(arguments))
    url = place.url(ssl_ca_certs=shutil.copy(place.authority.file, tmp_path))
    for _ in range(3):
        async with connected(replace(url, max_upload="1Gbit")) as redis:  # Payloads then get blocking connections.
            await redis.ping()
            await RedisBlobs(redis, Keys("run")).put("guest", memoryview(b"payload"), "fp32", 10)
    assert len(loads) == 1


async def test_a_replaced_authority_counts_after_a_minute(place, clock, tmp_path):
    trusted = shutil.copy(place.authority.file, tmp_path)
    await reach(place.url(ssl_ca_certs=trusted))
    shutil.copy(Authority(tmp_path, "other").file, trusted)
    clock.now += 60
    with pytest.raises(ServerUnreachable, match="certificate is not trusted here"):
        await reach(place.url(ssl_ca_certs=trusted))


async def test_without_a_certificate_of_its_own_nobody_is_let_in(place):
    with pytest.raises(ServerUnreachable):
        await reach(place.url(ssl_certfile=None, ssl_keyfile=None))


async def test_each_role_can_do_its_work_and_no_more(place):
    url = place.url()
    made, notes = await install_roles(url)
    assert ["lost when it restarts" in note for note in notes] == [True], "this server has no file for users"
    async with bench(str(made["synchronizer"]), make_spec("run")) as run:
        async with training(await _guest(url), "guest"):
            await run.reach(2)

            async def shown():
                return (await status(made["reader"])).get("members")

            await wait_until(shown, "whoever may only read sees the members")
            with pytest.raises(CommandRefused):
                await command(made["reader"], "pause")
            await command(made["operator"], "pause")
            await wait_until(lambda: run.state.paused, "whoever may give orders is obeyed")
        for role, forbidden in {
            "synchronizer": [
                ("FLUSHALL",),
                ("KEYS", "*"),
                ("CONFIG", "SET", "maxmemory", "1"),
                ("SET", "other", "x"),
            ],
            "operator": [("DEL", Keys("run").spec), ("XADD", Keys("run").broadcast, "*", "n", "1")],
            "reader": [("XADD", Keys("run").control, "*", "m", "x"), ("GET", Keys("run").payloads)],
        }.items():
            async with connected(made[role]) as redis:
                for words in forbidden:
                    with pytest.raises(CommandRefused) as refused:
                        await redis.execute_command(*words)
                    assert refused.value.code == "NOPERM", (role, words)


async def test_the_printed_lines_make_the_same_users(place):
    url = place.url()
    await install_roles(url)
    async with connected(url) as redis:

        async def rights():
            users = [line.decode().split() for line in await redis.execute_command("ACL", "LIST")]
            return {words[1]: [w for w in words if w[0] != "#"] for words in users if words[1].startswith("run~_")}

        installed = await rights()
        for line in role_lines(url):
            await redis.execute_command(*line.split())
        assert await rights() == installed
        assert len(installed) == 3
    async with connected(url.with_user("run~NAME", "PASSWORD")) as member:
        assert await member.set(Keys("run").blob("NAME", "1", 0), b"x", px=1000)


async def test_doctor_says_what_a_url_lets_people_do(place):
    async def says(url):
        return {check.what: check.says async for check in examine(url)}["access"]

    url = place.url()
    assert "can do everything on this server" in await says(url)
    assert "only allows joining as guest, until it is revoked" in await says(await _guest(url))
