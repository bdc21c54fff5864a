"""What encrypts before a server, without one: bytes pass as fast as the other side takes them, and both ends end."""

from __future__ import annotations

import asyncio
import socket
import sys

import pytest

from anabranch.queue.server import tls_front
from anabranch.queue.server.tls_front import CERTIFICATE, SILENT_S, _End, _Outer, certificate


class Transport:
    """Notes what is done with it."""

    def __init__(self):
        self.done = []

    def __getattr__(self, name):
        return lambda *given, **named: self.done.append(" ".join(map(str, [name, *given, *named.values()])))


def pair():
    ends = _End(), _End()
    ends[0].other, ends[1].other = ends[1], ends[0]
    for end in ends:
        end.connection_made(Transport())
        end.transport.done.clear()
    return ends


def test_what_comes_on_one_side_goes_out_on_the_other_as_fast_as_that_takes_it():
    near, far = pair()
    near.data_received(b"hello")
    far.pause_writing()
    far.resume_writing()
    near.connection_lost(None)
    assert far.transport.done == ["write b'hello'", "close"]
    assert near.transport.done == ["pause_reading", "resume_reading"], "of who sends too fast"
    assert (near.gone, far.gone) == (True, False)


def test_a_side_without_another_harms_nobody():
    alone = _End()
    alone.connection_made(Transport())
    alone.pause_writing()
    alone.resume_writing()
    alone.connection_lost(None)
    assert alone.transport.done == [f"set_write_buffer_limits {tls_front.WAITING_BYTES}"]


@pytest.mark.parametrize("case", ["well", "the server is down", "the member is gone"])
async def test_nothing_is_read_of_a_member_before_the_server_takes_it(case, monkeypatch):
    inner, asked = _End(), []
    inner.connection_made(Transport())

    async def create_connection(make, host, port):
        asked.append((make, host, port))
        if case == "the server is down":
            raise OSError
        return inner.transport, inner

    monkeypatch.setattr(asyncio.get_running_loop(), "create_connection", create_connection, raising=False)
    outer = _Outer(7001)
    outer.connection_made(Transport())
    assert outer.transport.done[1:] == ["pause_reading"]
    if case == "the member is gone":
        outer.connection_lost(None)
    await outer._joining
    assert asked == [(_End, "127.0.0.1", 7001)]
    last = {"well": ["resume_reading"], "the server is down": ["abort"], "the member is gone": []}[case]
    assert outer.transport.done[2:] == last
    assert inner.transport.done[1:] == (["abort"] if case == "the member is gone" else [])
    assert (outer.other is inner and inner.other is outer) is (case == "well")


def test_a_port_that_is_taken_is_said_and_silent_peers_are_noticed():
    with tls_front.listen("127.0.0.1", 0) as sock:
        port = sock.getsockname()[1]
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
        if sys.platform == "linux":
            names = ("TCP_KEEPIDLE", "TCP_KEEPINTVL", "TCP_USER_TIMEOUT")
            found = [sock.getsockopt(socket.IPPROTO_TCP, getattr(socket, name)) for name in names]
            assert found == [SILENT_S // 2, SILENT_S // 6, 1000 * SILENT_S]
        with pytest.raises(SystemExit, match=f"cannot listen on 127.0.0.1:{port}: Address already in use"):
            tls_front.listen("127.0.0.1", port)


def test_a_certificate_is_made_once_and_its_key_is_nobody_elses(tmp_path):
    digest = certificate(tmp_path)
    assert certificate(tmp_path) == digest
    assert len(digest) == 64
    assert [file.name for file in tmp_path.iterdir()] == [CERTIFICATE]
    assert (tmp_path / CERTIFICATE).stat().st_mode & 0o777 == 0o600
