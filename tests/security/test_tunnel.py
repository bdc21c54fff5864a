"""A run that is published on one HTTP port."""

import asyncio
import os
import ssl
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace
from urllib.parse import urlsplit

import aiohttp
import psutil
import pytest

from anabranch.admin.invitations import revoke
from anabranch.errors import InvitationOver, UrlError, UsageError, WrongCertificate
from anabranch.host.services.publishing import parse_public_url
from anabranch.host.up import bring_up
from anabranch.orchestrator.options import MEMORY, LeadOptions, PageOptions
from anabranch.queue.client.connection import OUTAGE
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads import wire
from anabranch.queue.server.tls_front import certificate
from anabranch.queue.tunnel import endpoint, pending
from anabranch.queue.tunnel.client import open_tunnel, proxy_for
from anabranch.queue.tunnel.gateway import serve_gateway
from benchmarks.common.ports import reserved_port
from tests.support.harness import make_spec
from tests.support.network.relay import Relay
from tests.support.network.secured_runs import connected, invited, open_run, training
from tests.support.wait import wait_until

CERT = "ab" * 32


@pytest.fixture(autouse=True)
def _no_proxy(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@asynccontextmanager
async def published(folder):
    """Yield a run with its gateway process, the gateway's address and the owner's tunneled URL."""
    options = LeadOptions(PageOptions(port=reserved_port(), public_url="https://run.example"), payloads=MEMORY)
    async with bring_up(folder, make_spec("run"), "run", options) as running:
        await wait_until(lambda: running.synchronizer.has_stored, "it leads")
        address = running.page.partition("/?")[0]
        yield running, address, running.url.published(address, certificate(folder))


@pytest.fixture
async def gateway(tmp_path, server_factory):
    """A gateway in this process, without a page."""
    direct, cert = RunUrl.parse(server_factory(password="secret").url), certificate(tmp_path)
    (tmp_path / "token").write_text("token")
    async with serve_gateway(tmp_path, ("127.0.0.1", 0), 0, direct.hosts) as port, aiohttp.ClientSession() as http:
        address = f"http://127.0.0.1:{port}"
        url = direct.published(address, cert)
        yield SimpleNamespace(address=address, url=url, http=http, open=lambda: http.ws_connect(address + url.route))


@pytest.mark.processes
async def test_a_tunneled_worker_survives_a_gateway_crash_and_stops_when_revoked(tmp_path):
    async with published(tmp_path / "run") as (running, _, url):
        async with connected(url) as main, connected(url.beside("1")) as payloads:
            assert (await main.info())["process_id"] == running.server.pid != (await payloads.info())["process_id"]
        async with training(await invited(url, "guest"), "guest") as (_, task):
            fragment = running.synchronizer.core.state.fragments[0]
            children = [child for child in psutil.Process().children(recursive=True) if child.status() != "zombie"]
            [process] = [child for child in children if child.cmdline()[2:3] == ["anabranch.queue.tunnel.gateway"]]
            process.kill()
            before = fragment.version
            await wait_until(lambda: fragment.version > before + 2, "its work is merged again")
            await revoke(running.url, "guest")
            with pytest.raises(InvitationOver):
                await task


async def test_a_proxy_sees_only_ciphertext(gateway):
    seen = bytearray()

    class Proxy(Relay):
        async def carry(self, data, connection, *, request):
            seen.extend(data)
            return data

    weights = b"weights " * 300_000
    back = bytearray(len(weights))
    async with Proxy().before(gateway.address) as (address, _):
        url = gateway.url.published(address, gateway.url.cert)
        async with connected(url) as redis:
            for job in (wire.store("key", memoryview(weights), 600_000), wire.load("key", memoryview(back))):
                assert await redis.wires.carry([job], 120) == []
            assert await redis.get("key") == back == weights
    assert len(seen) > 3 * len(weights)
    assert b"weights" not in seen  # Replies are not masked by WebSocket.
    assert b"secret" not in seen


async def test_a_proxy_cannot_impersonate_the_server(gateway):
    async with connected(replace(gateway.url, cert=CERT)) as redis:
        with pytest.raises(WrongCertificate):
            await redis.ping()


@pytest.mark.processes
async def test_the_tunnel_is_opt_in(tmp_path):
    async with open_run(tmp_path / "run", page=True) as running:
        with pytest.raises(OUTAGE, match=r"HTTP 404.*--public-url"):
            await asyncio.wrap_future(open_tunnel(f"{running.page}tunnel/queue"))


async def test_a_request_cannot_choose_its_destination(gateway, server_factory):
    other = server_factory(password="secret")
    for path in (f"/tunnel/{other.port}", f"/tunnel/127.0.0.1:{other.port}", "/tunnel/payloads"):
        with pytest.raises(aiohttp.WSServerHandshakeError):
            await gateway.http.ws_connect(gateway.address + path)
    async with connected(replace(gateway.url, route=f"/tunnel/queue?port={other.port}")) as redis:
        assert (await redis.info())["process_id"] != other.pid


async def test_unauthenticated_connections_are_limited_and_do_not_displace_members(gateway, monkeypatch):
    monkeypatch.setattr(pending, "MAX_PENDING", 2)
    monkeypatch.setattr(pending, "LOGIN_S", 1e6)
    async with connected(gateway.url) as member, connected(gateway.url) as newcomer:
        identity = await member.client_id()
        async with gateway.open() as oldest, gateway.open(), gateway.open():
            assert (await oldest.receive()).type is aiohttp.WSMsgType.CLOSED
            assert await newcomer.ping()
            assert await member.client_id() == identity


async def test_a_connection_that_does_not_authenticate_is_closed(gateway, monkeypatch):
    monkeypatch.setattr(pending, "LOGIN_S", 0.05)
    reader, writer = await asyncio.open_connection(*gateway.url.hosts[0])
    assert await reader.read() == b""
    writer.close()


async def test_a_failed_login_ends_the_tunnel(gateway):
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    local = await asyncio.wrap_future(open_tunnel(gateway.url.gateway + gateway.url.route))
    reader, writer = await asyncio.open_connection(*local, ssl=context)
    writer.write(b"AUTH wrong\r\nAUTH secret\r\nQUIT\r\n")
    assert [line[:10] for line in (await reader.read()).splitlines()] == [b"-WRONGPASS"]
    writer.close()


async def test_an_idle_tunnel_is_pinged(gateway, monkeypatch):
    monkeypatch.setattr(endpoint, "PING_S", 0.01)
    async with gateway.http.ws_connect(gateway.address + gateway.url.route, autoping=False) as socket:
        assert (await socket.receive()).type is aiohttp.WSMsgType.PING


@pytest.mark.processes
async def test_a_published_page_does_not_trust_loopback(tmp_path):
    browser = aiohttp.ClientSession(cookie_jar=aiohttp.CookieJar(unsafe=True))
    async with published(tmp_path / "run") as (running, address, _), browser:

        async def status(path, method="GET", **headers):
            async with browser.request(method, address + path, headers=headers) as answer:
                return answer.status

        for path in ("/", "/?key=", "/?key=wrong", "/api/status", "/api/stream", "/metrics", "/healthz"):
            assert await status(path, Host="localhost") == 401
        key, token = urlsplit(running.page).query.removeprefix("key="), (tmp_path / "run/token").read_text().strip()
        assert await status("/metrics", Authorization=f"Bearer {key}", Host="run.example") == 200
        assert await status(f"/?key={key}") == 200
        async with browser.get(f"{address}/api/stream") as stream:  # with the cookie
            assert (await stream.content.readline()).startswith(b"retry:")
        async with browser.get(f"{address}/api/install") as answer:
            assert (await answer.json())["command"].startswith("pip install ")
        assert await status("/api/control/pause", "POST", Authorization=f"Bearer {key}") == 401
        assert await status("/api/control/pause", "POST", Authorization=f"Bearer {token}") == 202


async def test_a_worker_uses_https_proxy_and_hides_its_password(monkeypatch):
    requests = []

    async def refuse(reader, writer):
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 407 No\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as proxy:
        address = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        monkeypatch.setenv("https_proxy", f"me:secret@{address}")
        with pytest.raises(OUTAGE, match=f"through the proxy {address}: the proxy answered HTTP 407") as caught:
            await asyncio.wrap_future(open_tunnel(f"wss://{address}/tunnel/queue"))
    assert "secret" not in str(caught.value)
    assert requests[0].startswith(f"CONNECT {address} ".encode())
    assert b"Proxy-Authorization: Basic bWU6c2VjcmV0" in requests[0]


@pytest.mark.parametrize("proxy", ["socks5://me:secret@proxy:1080", "http://me:secret/@proxy", "proxy:port"])
def test_an_unusable_proxy_is_an_error_unless_no_proxy_applies(monkeypatch, proxy):
    monkeypatch.setenv("https_proxy", proxy)
    with pytest.raises(UsageError, match=r"^https_proxy = (?!.*secret)"):
        proxy_for("wss://run.example")
    monkeypatch.setenv("no_proxy", "other, .example")
    assert proxy_for("wss://run.example") is None


@pytest.mark.parametrize("place", ["run.example", "run.example:8443/a/b", "[::1]:8443"])
def test_a_tunneled_url_survives_an_invitation(place):
    url = RunUrl.parse("redis://:owner@127.0.0.1:1/0?run=r").published(parse_public_url(f"HTTPS://{place}/"), CERT)
    guest = url.with_user("r~guest", "secret")
    assert str(guest) == f"wss://r~guest:secret@{place}/?run=r&cert={CERT}"
    assert RunUrl.parse(str(guest)) == guest
    assert guest.invitation.name == "guest"
    assert not guest.beside("redis://other/0").gateway


@pytest.mark.parametrize("rest", ["host/?run=r", f"host/?cert={CERT}&db=1", f"host:x/?cert={CERT}", f"/?cert={CERT}"])
def test_a_bad_tunneled_url_is_refused(rest):
    with pytest.raises(UrlError, match=r"^(?!.*secret)"):
        RunUrl.parse(f"wss://:secret@{rest}")


@pytest.mark.parametrize(
    "text", ["run.example", "https://", "https://a:secret@h", "https://h/?k=secret", "http://h:x"]
)
def test_a_bad_public_url_is_refused(text):
    with pytest.raises(UsageError, match=r"^--public-url (?!.*secret)"):
        parse_public_url(text)
