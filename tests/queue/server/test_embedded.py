"""The embedded server: starts, keeps its data and its secrets, and dies when its owner does."""

from __future__ import annotations

import asyncio
import itertools
import os
import re
import resource
import signal
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import redis
from redis.backoff import NoBackoff
from redis.exceptions import BusyLoadingError
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import TimeoutError as RedisTimeoutError
from redis.retry import Retry

from anabranch.errors import ServerError
from anabranch.queue.client import access
from anabranch.queue.server import aof, embedded
from anabranch.queue.server.embedded import EmbeddedServer, ServerOptions, watchdog_command
from tests.conftest import ServerFactory
from tests.support.wait import PATIENCE_S, wait_until, wait_until_sync

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc or PR_SET_PDEATHSIG")


def alive(pid: int) -> bool:
    """Whether a process exists and is no zombie (an orphan's zombie may wait for a lazy init)."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return sys.platform != "linux"


@contextmanager
def client_of(server: EmbeddedServer) -> Iterator[redis.Redis]:
    client = redis.Redis.from_url(server.url, decode_responses=True)
    try:
        yield client
    finally:
        client.close()


OWNER = """
    import signal, subprocess, sys
    from pathlib import Path
    from anabranch.queue.server.embedded import EmbeddedServer, ServerOptions
    signal.signal(signal.SIGINT, lambda *_: sys.stdout.write("interrupted\\n") and sys.stdout.flush())
    server = EmbeddedServer(ServerOptions(Path(sys.argv[1])))
    server.start()
    bystander = subprocess.Popen(["sleep", "60"])
    sys.stdout.write(f"{server.pid} {server.watchdog_pid} {bystander.pid}\\n")
    sys.stdout.flush()
    while sys.stdin.readline():  # until the test closes our stdin
        pass
    bystander.kill()
    bystander.wait()
    server.stop()
"""


@contextmanager
def owner_process(directory: Path) -> Iterator[tuple[subprocess.Popen[str], int, int]]:
    """Another process that owns a server and has an unrelated child; with the pids of server and watchdog."""
    owner = subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(OWNER), str(directory)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    bystander = None
    with owner:
        try:
            assert owner.stdout is not None
            server, watchdog, bystander = map(int, owner.stdout.readline().split())
            yield owner, server, watchdog
        finally:
            owner.kill()
            if bystander is not None and alive(bystander):
                os.kill(bystander, signal.SIGKILL)


@pytest.mark.processes
async def test_it_answers_and_stops_with_its_context(tmp_path: Path) -> None:
    async with EmbeddedServer(ServerOptions(tmp_path)) as server:
        assert server.running
        with client_of(server) as client:
            assert client.info("server")["process_id"] == server.pid
    assert not alive(server.pid)
    assert server._dead.result(10) == 0
    server.stop()  # once more does no harm


@pytest.mark.processes
def test_a_unix_socket_needs_no_port(tmp_path: Path) -> None:
    deep = tmp_path / ("d" * 120)  # too long for a socket's path
    server = EmbeddedServer(ServerOptions(deep, unix_socket=True, password="pä ss"))
    server.start()
    try:
        assert server.port == 0
        assert server.url.startswith("unix://")
        with client_of(server) as client:
            assert client.config_get("port") == {"port": "0"}
    finally:
        server.stop()
    assert "anabranch-" in server.url
    assert not Path(server.url.split("@")[1].split("?")[0]).parent.exists()


def test_settings_in_force(server_factory: ServerFactory) -> None:
    server = server_factory(appendfsync="always", maxmemory_bytes=64 << 20)
    with client_of(server) as client:
        settings = client.config_get("*")
    expected = {
        "maxmemory-policy": "noeviction",
        "maxmemory": str(64 << 20),
        "appendonly": "yes",
        "appendfsync": "always",
        "save": "",
        "bind": "127.0.0.1",
        "protected-mode": "yes",
        "io-threads": "1",
        "repl-backlog-size": str(256 << 20),
    }
    assert {name: settings[name] for name in expected} == expected


def test_a_replica_may_be_a_quarter_of_the_memory_behind(server_factory: ServerFactory) -> None:
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    with client_of(server_factory()) as client:
        said = client.config_get("client-output-buffer-limit")["client-output-buffer-limit"] or ""
    assert f" {max(256 << 20, memory // 4)} 0 0 pubsub" in said


def test_a_restart_keeps_data_port_and_password(server_factory: ServerFactory) -> None:
    server = server_factory(password="secret")
    url, pid = server.url, server.pid
    with client_of(server) as client:
        client.set("kept", "yes")
    server.stop()
    server.start()
    assert (server.url, server.pid != pid) == (url, True)
    with client_of(server) as client:
        assert client.get("kept") == "yes"


async def test_kill_is_a_crash_that_can_be_survived(server_factory: ServerFactory) -> None:
    server = server_factory(appendfsync="always")
    with client_of(server) as client:
        client.set("kept", "yes")
    await asyncio.to_thread(server.kill)
    assert server._dead.result(0) == -signal.SIGKILL
    assert not server.running
    await asyncio.to_thread(server.start)
    with client_of(server) as client:
        assert client.get("kept") == "yes"


@linux_only
def test_the_password_shows_in_no_command_line(server_factory: ServerFactory) -> None:
    password = 'hunter2 "\\é'
    server = server_factory(password=password)
    for process in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            command = process.read_bytes()
        except OSError:  # it ended meanwhile
            continue
        assert b"hunter2" not in command
    assert "hunter2" not in repr(server.options)
    assert (server.options.directory / "valkey.conf").stat().st_mode & 0o777 == 0o600
    with client_of(server) as client:
        assert client.ping()
    stranger = redis.Redis(port=server.port, retry=Retry(NoBackoff(), 0))
    with pytest.raises(redis.AuthenticationError):
        stranger.ping()
    stranger.close()


@pytest.mark.processes
def test_it_dies_with_a_killed_owner(tmp_path: Path) -> None:
    with owner_process(tmp_path) as (owner, server, watchdog):
        assert alive(server)
        owner.kill()
        wait_until_sync(lambda: not alive(server), "the server is gone with its owner")
        wait_until_sync(lambda: not alive(watchdog), "the watchdog is gone too")


@pytest.mark.processes
def test_a_dead_owners_directory_can_be_used_at_once(tmp_path: Path) -> None:
    with owner_process(tmp_path) as (owner, first, _):
        owner.kill()
        server = EmbeddedServer(ServerOptions(tmp_path))
        server.start()  # waits for the dying one: two servers never write one append-only file
        try:
            assert not alive(first)
        finally:
            server.stop()


@pytest.mark.processes
def test_a_child_forked_off_the_owner_does_not_keep_the_server_alive(tmp_path: Path) -> None:
    """A forked child, unlike a spawned one, has the owner's pipe."""
    code = """
        import os, sys, time
        from pathlib import Path
        from anabranch.queue.server.embedded import EmbeddedServer, ServerOptions
        server = EmbeddedServer(ServerOptions(Path(sys.argv[1])))
        server.start()
        child = os.fork()
        if child == 0:
            time.sleep(60)
            os._exit(0)
        os.write(1, f"{server.pid} {child}\\n".encode())
        time.sleep(60)
    """
    command = [sys.executable, "-c", textwrap.dedent(code), str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as owner:
        assert owner.stdout is not None
        server, child = map(int, owner.stdout.readline().split())
        owner.kill()
        try:
            wait_until_sync(lambda: not alive(server), "the server is gone with its owner")
        finally:
            os.kill(child, signal.SIGKILL)


@linux_only
async def test_it_dies_with_a_killed_watchdog(server_factory: ServerFactory) -> None:
    server = server_factory()
    os.kill(server.watchdog_pid, signal.SIGKILL)
    await wait_until(lambda: not alive(server.pid), "the server is gone with its watchdog")
    assert server._dead.result(10) == -signal.SIGKILL


@pytest.mark.processes
def test_ctrl_c_reaches_the_owner_only(tmp_path: Path) -> None:
    with owner_process(tmp_path) as (owner, server, _):
        os.killpg(owner.pid, signal.SIGINT)  # what a terminal does
        assert owner.stdout is not None
        assert owner.stdin is not None
        assert owner.stdout.readline() == "interrupted\n"
        assert alive(server)
        owner.stdin.close()
        assert owner.wait(PATIENCE_S) == 0
        assert not alive(server)


def test_a_taken_port_is_named(server_factory: ServerFactory) -> None:
    port = server_factory().port
    with pytest.raises(ServerError, match=rf"port 127\.0\.0\.1:{port} is in use"):
        server_factory(port=port)


def test_one_server_per_directory(server_factory: ServerFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    first = server_factory()
    monkeypatch.setattr(embedded, "LOCK_TIMEOUT_S", 0.1)
    with pytest.raises(ServerError, match="another server is running on"):
        server_factory(directory=first.options.directory)
    assert first.running


@pytest.mark.processes
def test_it_ends_in_a_process_with_thousands_of_open_files(tmp_path: Path) -> None:
    """select() takes no descriptor above 1,023."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(4096, limits[1]), limits[1]))
    held = [os.open(os.devnull, os.O_RDONLY) for _ in range(1100)]
    server = EmbeddedServer(ServerOptions(tmp_path))
    try:
        server.start()
        server.stop()
        assert not server.running
        assert not alive(server.pid)
    finally:
        for descriptor in held:
            os.close(descriptor)
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@pytest.mark.processes
def test_an_early_end_shows_the_log(tmp_path: Path) -> None:
    """The reason is the server's own words."""
    with pytest.raises(ServerError, match=r"127\.0\.0\.1:\d+ ended with status 1(.|\n)*must be a memory value"):
        EmbeddedServer(ServerOptions(tmp_path, maxmemory_bytes=-1)).start()


@pytest.mark.processes
@pytest.mark.parametrize(("code", "status"), [("raise SystemExit(7)", 7), ("import os; os.kill(os.getpid(), 9)", -9)])
def test_the_watchdog_ends_like_its_child(code: str, status: int) -> None:
    command = watchdog_command([sys.executable, "-c", code])
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as watchdog:
        assert watchdog.wait(PATIENCE_S) == status


@pytest.mark.processes
def test_the_watchdog_passes_output_on_after_the_pid_line() -> None:
    command = watchdog_command([sys.executable, "-c", "import os; print(os.getpid(), os.read(0, 9))"])
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as watchdog:
        assert watchdog.stdout is not None
        reported, printed = watchdog.stdout.read().splitlines()
    assert printed == f"{reported} b''"


@pytest.mark.processes
def test_a_dead_servers_child_does_not_keep_its_end_a_secret(monkeypatch):
    """One that rewrites the append-only file may take minutes."""
    seconds = itertools.count()
    monkeypatch.setattr(embedded, "time", SimpleNamespace(monotonic=lambda: next(seconds)))
    process = subprocess.Popen(["sh", "-c", "sleep 600 & echo $!"], stdout=subprocess.PIPE)
    child, dead = Future(), Future()
    reaping = threading.Thread(target=embedded._reap, args=(process, child, dead))
    reaping.start()
    try:
        assert dead.result(PATIENCE_S) == 0
    finally:
        os.kill(child.result(), signal.SIGKILL)
        reaping.join()


@pytest.mark.processes
def test_a_child_deaf_to_sigterm_is_killed_with_its_owner() -> None:
    code = "import signal, time; signal.signal(15, lambda *_: None); print('deaf', flush=True); time.sleep(60)"
    command = watchdog_command([sys.executable, "-c", code])
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as watchdog:
        assert watchdog.stdout is not None
        assert watchdog.stdin is not None
        child = int(watchdog.stdout.readline())
        assert watchdog.stdout.readline() == "deaf\n"
        started = time.monotonic()
        watchdog.stdin.close()
        assert watchdog.wait(PATIENCE_S) == -signal.SIGKILL
        assert not alive(child)
        assert time.monotonic() - started >= 2.9


@pytest.mark.parametrize(
    ("read", "words"),
    [
        (-1, "starting"),
        (None, "loading its data, 3,000 MB"),
        (1_000_000_000, "loading its data, 1,000 of 3,000 MB"),
        (9_000_000_000, "loading its data, 3,000 of 3,000 MB"),
    ],
)
def test_how_much_of_its_data_a_server_has_read(tmp_path, read, words):
    """A process reads its own program, too."""
    (tmp_path / aof.FOLDER).mkdir()
    with (tmp_path / aof.FOLDER / "a.1.incr.aof").open("wb") as file:
        file.truncate(3_000_000_000)  # takes no room
    assert EmbeddedServer(ServerOptions(tmp_path))._loaded(read) == words


@linux_only
def test_what_a_process_reads_is_seen(tmp_path):
    (tmp_path / "data").write_bytes(bytes(1_000_000))
    before = embedded._bytes_read(os.getpid())
    (tmp_path / "data").read_bytes()
    assert embedded._bytes_read(os.getpid()) - before >= 1_000_000


# --- the same without a server ------------------------------------------------------------------------------


async def test_before_its_start_nothing_can_be_said_of_a_server(tmp_path: Path) -> None:
    server = EmbeddedServer(ServerOptions(tmp_path))
    for name in ("port", "pid", "watchdog_pid", "url"):
        with pytest.raises(ServerError, match=r"before it is started|never started"):
            getattr(server, name)
    with pytest.raises(ServerError, match="no socket before it is started"):
        _ = EmbeddedServer(ServerOptions(tmp_path, unix_socket=True)).url
    server.kill()
    server.stop()
    assert (server.running, server.log_tail()) == (False, "(no log)")
    (tmp_path / "file").touch()
    with pytest.raises(ServerError, match=f"cannot use {tmp_path}/file/data for the server's data: "):
        EmbeddedServer(ServerOptions(tmp_path / "file" / "data")).start()


@pytest.mark.parametrize("kept", [True, False])
def test_every_setting_of_a_server_is_written_down(tmp_path: Path, kept: bool) -> None:
    everywhere = {
        "rdbcompression": "no",
        "dir": str(tmp_path),
        "logfile": f"{tmp_path}/valkey.log",
        "loglevel": "notice",
        "daemonize": "no",
        "io-threads": "1",
        "save": "",
        "maxmemory-policy": "noeviction",
        "repl-backlog-size": str(256 << 20),
        "client-output-buffer-limit": f"replica {embedded._replica_bytes()} 0 0",
    }
    if kept:
        server = EmbeddedServer(ServerOptions(tmp_path, unix_socket=True, password="secret"))
        server._socket = tmp_path / "socket"
        own = {
            "port": "0",
            "protected-mode": "no",
            "appendonly": "yes",
            "appendfsync": "everysec",
            "auto-aof-rewrite-min-size": str(aof.MAX_BYTES),
            "unixsocket": f"{tmp_path}/socket",
            "unixsocketperm": "700",
            "aclfile": f"{tmp_path}/{access.USERS_FILE}",
        }
    else:
        server = EmbeddedServer(ServerOptions(tmp_path, "::", 7000, appendfsync="off", maxmemory_bytes=5))
        own = {"port": "7000", "protected-mode": "yes", "bind": "::", "maxmemory": "5"}
        assert server.url == "redis://[::1]:7000/0"
    lines = [line.partition(" ") for line in server._config(tmp_path).splitlines()]
    assert {name: value.strip('"') for name, _, value in lines} == {**everywhere, **own}


@pytest.mark.parametrize(
    ("said", "state"),
    [
        ({"process_id": 7, "loading": 0}, "ready"),
        ({"process_id": 7, "loading": 1}, "loading"),
        ({"process_id": 8, "loading": 0}, "silent"),
        (BusyLoadingError(), "loading"),
        (RedisTimeoutError(), "loading"),
        (RedisConnectionError(), "silent"),
    ],
)
def test_only_our_own_server_is_ready(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, said: Any, state: str) -> None:
    @contextmanager
    def client() -> Iterator[Any]:
        def info(*sections: str) -> Any:
            if isinstance(said, Exception):
                raise said
            return said

        yield SimpleNamespace(info=info)

    server = EmbeddedServer(ServerOptions(tmp_path))
    server._pid = 7
    monkeypatch.setattr(server, "_client", client)
    assert server._probe() == state


class Waited:
    """For a server whose state a test says, looked at every 20 seconds."""

    def __init__(
        self, folder: Path, monkeypatch: pytest.MonkeyPatch, states: Iterator[str], read: Iterator[int]
    ) -> None:
        self.now = 0.0
        clock = SimpleNamespace(monotonic=lambda: self.now, sleep=self.sleep)
        monkeypatch.setattr(embedded, "time", clock)
        monkeypatch.setattr(embedded, "_bytes_read", lambda pid: next(read))
        self.server = EmbeddedServer(ServerOptions(folder, port=7000))
        self.server._pid = 7
        monkeypatch.setattr(self.server, "_probe", lambda: next(states))

    def sleep(self, seconds: float) -> None:
        assert seconds < 1
        self.now += 20

    def wait(self) -> None:
        self.server._wait_ready(10.0, 0)


def test_a_server_that_loads_is_waited_for_as_long_as_it_gets_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "anabranch.server")
    waited = Waited(tmp_path, monkeypatch, iter([*["loading"] * 12, "ready"]), itertools.count(1))
    waited.wait()
    assert waited.now == 240
    assert caplog.messages[0] == "waiting for the server: loading its data, 0 of 0 MB (for 20 s)"
    assert len(caplog.messages) == 11
    waited = Waited(tmp_path, monkeypatch, itertools.repeat("loading"), itertools.repeat(1))
    with pytest.raises(ServerError, match=f"did not answer within 120 s; .*{tmp_path}/valkey.log"):
        waited.wait()


def test_a_server_that_says_nothing_or_ends_is_not_waited_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    waited = Waited(tmp_path, monkeypatch, itertools.repeat("silent"), itertools.repeat(1))
    with pytest.raises(ServerError, match="did not answer within 20 s"):
        waited.wait()
    waited.server._unwanted = True
    with pytest.raises(ServerError, match="was cancelled"):
        waited.wait()
    waited.server._unwanted = False
    waited.server._dead.set_result(1)
    for line, unreadable, says in (
        ("no memory", False, "the embedded server on 127.0.0.1:7000 ended with status 1; the end of the log "),
        ("bind: Address already in use", False, "port 127.0.0.1:7000 is in use by another process: stop that"),
        ("Bad file format reading the append only file", True, "ended with status 1"),
    ):
        (tmp_path / embedded.LOG_NAME).write_text(f"{line}\n")
        with pytest.raises(ServerError, match=re.escape(says)) as raised:
            waited.wait()
        assert isinstance(raised.value, embedded._UnreadableFile) is unreadable
        assert str(raised.value).endswith(line)


@pytest.mark.parametrize(
    ("port", "errors", "tried", "left"),
    [
        (None, ["it is in use"], [1, 2], 2),
        (None, ["it is in use"] * embedded.PORT_ATTEMPTS, [1, 2, 3, 4, 5], None),
        (None, ["no memory"], [1], None),
        (7, ["it is in use"], [7], 7),
    ],
)
def test_a_port_that_somebody_took_meanwhile_is_no_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, port: int | None, errors: list[str], tried: list[int], left: int
) -> None:
    server, ports, free = EmbeddedServer(ServerOptions(tmp_path, port=port)), list[int | None](), itertools.count(1)
    given_up, coming, program = list[int](), list(errors), object()

    def start(given: object) -> None:
        assert given is program
        ports.append(server._port)
        if coming:
            raise ServerError(coming.pop(0))

    monkeypatch.setattr(embedded, "free_port", lambda host: next(free))
    monkeypatch.setattr(server, "_start_once", start)
    monkeypatch.setattr(server, "_give_up", lambda: given_up.append(1))
    if len(tried) > len(errors):
        server._start_on_a_port(program)
    else:
        with pytest.raises(ServerError, match=errors[-1]):
            server._start_on_a_port(program)
    assert (ports, server._port, len(given_up)) == (tried, left, len(errors))


def test_what_cannot_be_repaired_is_said(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    server, program, error = (
        EmbeddedServer(ServerOptions(tmp_path)),
        SimpleNamespace(path="valkey"),
        ServerError("bad"),
    )

    def fail(folder: Path, path: str) -> None:
        assert (folder, path) == (tmp_path, "valkey")
        raise OSError("disk full")

    for repair, says in (
        (fail, "cannot be repaired: disk full"),
        (lambda *_: None, "damaged beyond its last entries. Move "),
    ):
        monkeypatch.setattr(aof, "repair", repair)
        with pytest.raises(ServerError, match=f"^bad\\n(.|\\n)*{says}"):
            server._repair(program, error)


def test_who_does_not_heed_a_sigterm_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    server, sent, folder = EmbeddedServer(ServerOptions(tmp_path / "data")), list[Any](), tmp_path / "socket"
    folder.mkdir()
    server._process, server._socket_folder = SimpleNamespace(send_signal=sent.append), folder
    monkeypatch.setattr(server, "kill", lambda: sent.append("kill"))
    server.stop(0.0)
    assert sent == [signal.SIGTERM, "kill"]
    assert not folder.exists()
    server._dead.set_result(0)
    server.stop()
    assert len(sent) == 2


def test_an_address_that_is_none_of_this_machines_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    class Socket(SimpleNamespace):
        def __enter__(self) -> Socket:
            return self

        def __exit__(self, *_: object) -> None:
            pass

        def bind(self, address: tuple[str, int]) -> None:
            bound.append((self.family, *address))
            if address[0] == "10.0.0.9":
                raise OSError("Cannot assign requested address")

        def getsockname(self) -> tuple[str, int]:
            return "", 7

    bound = list[Any]()
    families = {"AF_INET": "4", "AF_INET6": "6", "SOCK_STREAM": 1}
    stand_in = SimpleNamespace(socket=lambda family, kind: Socket(family=family), **families)
    monkeypatch.setattr(embedded, "socket", stand_in)
    assert [embedded.free_port(host) for host in ("127.0.0.1", "*", "::1")] == [7, 7, 7]
    with pytest.raises(ServerError, match=r"cannot listen on 10\.0\.0\.9: Cannot assign .*; 127\.0\.0\.1 serves"):
        embedded.free_port("10.0.0.9")
    assert bound == [("4", "127.0.0.1", 0), ("4", "", 0), ("6", "::1", 0), ("4", "10.0.0.9", 0)]
