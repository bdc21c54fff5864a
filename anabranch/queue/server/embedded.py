"""The embedded Valkey server. `program.py` selects the executable.

All settings are explicit, in an owner-only file, since `ps` would show a password on the command line. The server
runs under `_watchdog.py`, so it never outlives its owner.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import Future, wait
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, Literal
from urllib.parse import quote

import psutil
import redis
from redis.backoff import NoBackoff
from redis.exceptions import BusyLoadingError, RedisError
from redis.exceptions import TimeoutError as RedisTimeoutError
from redis.retry import Retry

from anabranch._util.files import write_atomically
from anabranch._util.system import locks, memory
from anabranch.errors import ServerError
from anabranch.queue.client import access
from anabranch.queue.client.internals import without_library_name
from anabranch.queue.server import aof, snapshot
from anabranch.queue.server._watchdog import SAVE_S
from anabranch.queue.server.program import ServerProgram, program_for, remember

log = logging.getLogger("anabranch.server")

START_TIMEOUT_S = 10.0
STALLED_S = 120.0  # time allowed without loading progress
REPORT_AFTER_S = 3.0  # delay before progress is logged
REPORT_AGAIN_S = 10.0
STOP_TIMEOUT_S = 10.0
LOCK_TIMEOUT_S = 5.0  # longer than the watchdog takes to kill an orphaned server
_LOCK_FILE = "valkey.lock"
PORT_ATTEMPTS = 5
LOG_NAME = "valkey.log"
_POLL_S = 0.01
_LOG_LINES = 8
_SOCKET_PATH_BYTES = 100  # the kernel's limit is 103 (macOS) or 107 (Linux)
#: In the log of a server that cannot read its append-only file.
_UNREADABLE = ("append only file", "AOF file", "loading DB", "RDB file", "the AOF manifest")
_REWRITTEN_FROM = "auto-aof-rewrite-min-size"
_WATCHDOG = Path(__file__).with_name("_watchdog.py")

_BACKLOG_BYTES = 256 << 20
"""The replication backlog, which lets a disconnected replica resume without a full resync."""

# Make the allocator keep large buffers, avoiding a page fault per 4 KiB of every payload chunk. The bundled server
# uses glibc's malloc (measured: 2-7x); chunks are 4 MiB, and glibc 2.31 to 2.34 cap the threshold at 32 MiB. Other
# builds use a bundled (JE_) or system jemalloc, which took half of their CPU time.
_KEPT = "dirty_decay_ms:-1,muzzy_decay_ms:-1"
MALLOC = {
    "MALLOC_MMAP_THRESHOLD_": str(1 << 25),
    "MALLOC_TRIM_THRESHOLD_": str(1 << 40),
    "JE_MALLOC_CONF": _KEPT,
    "MALLOC_CONF": _KEPT,
}


@dataclass(frozen=True)
class ServerOptions:
    """The options of the embedded Valkey server. `port=None` picks a free one; `unix_socket` means no TCP port."""

    directory: Path
    host: str = "127.0.0.1"
    port: int | None = None
    unix_socket: bool = False
    password: str | None = field(default=None, repr=False)
    appendfsync: Literal["everysec", "always", "off"] = "everysec"  # off: in memory only, nothing survives its end
    maxmemory_bytes: int | None = None


def watchdog_command(argv: list[str], marker: Path | None = None) -> list[str]:
    """The command that runs `argv` so that it dies with the process that starts it.

    Start it with a pipe as stdin and keep that open: its end of file ends the child. The first line on stdout
    is the child's pid, the rest its output; the exit status is the child's. Use `start_new_session=True`, so
    that Ctrl-C reaches only the owner. While the file `marker` exists, the child is given time to save its data.
    """
    return [sys.executable, "-I", "-S", str(_WATCHDOG), *([str(marker)] if marker else []), "--", *argv]


class _UnreadableFile(ServerError):
    """The embedded Valkey server has exited because it cannot read its own data file."""


class EmbeddedServer:
    """A Valkey (Redis) server in a child process. Use it with `async with`, or call `start` and `stop`."""

    def __init__(self, options: ServerOptions) -> None:
        self.options = options
        self._port = options.port
        self._socket: Path | None = None
        self._socket_folder: Path | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._dead: Future[int] = Future()
        self._pid: int | None = None
        self._unwanted = False  # the start was cancelled
        self.appending = False  # whether the append-only file is on
        self.was_suspended = False  # Its files may have been outdated when it died.

    @property
    def port(self) -> int:
        """The TCP port; 0 with a Unix socket. ServerError while it is not chosen yet."""
        if self.options.unix_socket:
            return 0
        if self._port is None:
            raise ServerError("the server has no port before it is started")
        return self._port

    @property
    def pid(self) -> int:
        """The server's own pid (not the watchdog's), kept after its death."""
        if self._pid is None:
            raise ServerError("the server was never started")
        return self._pid

    @property
    def watchdog_pid(self) -> int:
        """The pid of the process that ends the server when its owner dies."""
        if self._process is None:
            raise ServerError("the server was never started")
        return self._process.pid

    @property
    def running(self) -> bool:
        return self._process is not None and not self._dead.done()

    @property
    def url(self) -> str:
        """Where to reach it from this machine, password included; append `&run=` or `?run=` yourself."""
        if self.options.password:
            secret = f":{quote(self.options.password, safe='')}@"
        else:
            secret = ""
        if self.options.unix_socket:
            if self._socket is None:
                raise ServerError("the server has no socket before it is started")
            return f"unix://{secret}{quote(str(self._socket))}?db=0"
        host = address_of(self.options.host)
        return f"redis://{secret}{f'[{host}]' if ':' in host else host}:{self.port}/0"

    async def __aenter__(self) -> EmbeddedServer:
        await self.start_async()
        return self

    async def start_async(self) -> None:
        """Start the server in a thread. If this is cancelled, no server stays behind."""
        starting = asyncio.get_running_loop().run_in_executor(None, self.start)
        try:
            await asyncio.shield(starting)
        except asyncio.CancelledError:  # the thread cannot be cancelled: let it notice, then undo
            self._unwanted = True
            with contextlib.suppress(ServerError):
                await starting
            self._unwanted = False
            await asyncio.to_thread(self.stop)
            raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await asyncio.to_thread(self.stop)

    def start(self) -> None:
        """Start and wait until the server answers. Blocks; ServerError with the last log lines."""
        if self.running:
            return
        directory = self.options.directory
        try:
            directory.mkdir(parents=True, exist_ok=True)
            program = program_for(directory)
        except OSError as error:
            raise ServerError(f"cannot use {directory} for the server's data: {error}") from error
        while True:
            try:
                self._start_on_a_port(program)
                return
            except _UnreadableFile as error:
                self._repair(program, error)  # raises once there is nothing to repair

    def _repair(self, program: ServerProgram, error: ServerError) -> None:
        """Repair the end of the append-only file; ServerError if something else is wrong with it."""
        directory = self.options.directory
        try:
            repaired = aof.repair(directory, program.path)
        except OSError as failed:
            raise ServerError(f"{error}\n{directory / aof.FOLDER} cannot be repaired: {failed}") from None
        if repaired is None:
            raise ServerError(
                f"{error}\nThe server's data is damaged beyond its last entries. Move {directory / aof.FOLDER} away "
                "and start again: the run then resumes from its newest checkpoint, if it has one"
            ) from None
        log.warning(
            "%s ended with %s invalid bytes, probably from a crash: truncated it; the original is kept as %s",
            repaired.file,
            f"{repaired.cut:,}",
            repaired.copy,
        )

    def _start_on_a_port(self, program: ServerProgram) -> None:
        """Start the server, and try again if another process has taken the free port that was picked for it."""
        picked = self._port is None and not self.options.unix_socket
        for attempt in range(1, PORT_ATTEMPTS + 1):
            if picked:
                self._port = free_port(self.options.host)
            try:
                self._start_once(program)
                return
            except ServerError as error:
                self._give_up()
                # Somebody else may have taken the free port meanwhile.
                if not picked or attempt == PORT_ATTEMPTS or "in use" not in str(error).lower():
                    self._port = self.options.port if picked else self._port
                    raise
            except BaseException:
                self._give_up()
                raise

    def _give_up(self) -> None:
        """Kill a server that never answered. It has no new data, and ignores SIGTERM while loading."""
        self.kill()
        self.stop()

    def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """SIGTERM, wait, SIGKILL after `timeout_s` seconds unless it is saving. Does nothing if it has ended."""
        process = self._process
        if process is None:
            return
        if not self._dead.done():
            process.send_signal(signal.SIGTERM)  # the watchdog passes it on
            began = time.monotonic()
            directory = self.options.directory
            while not wait([self._dead], timeout_s).done:
                if not (directory / snapshot.MARKER).exists() or time.monotonic() - began >= SAVE_S:
                    self.kill()
                    break
                log.warning(
                    "waiting for the server to save its data in %s, which needs free space",
                    directory,
                    extra={"log_only": True},
                )
        if self._socket_folder is not None:
            shutil.rmtree(self._socket_folder, ignore_errors=True)
            self._socket_folder = None

    def kill(self) -> None:
        """Simulate a crash: SIGKILL the server and wait for it to exit."""
        if not self.running:
            return
        with contextlib.suppress(ProcessLookupError):
            # Before it has reported its pid, only the watchdog can be killed; the server follows it.
            os.kill(self._pid if self._pid is not None else self.watchdog_pid, signal.SIGKILL)
        self._dead.result(STOP_TIMEOUT_S)

    def expect(self, parameters: int) -> None:
        """Set the append-only file's rewrite threshold for this model size. Blocks."""
        if self.options.appendfsync != "off":
            with contextlib.suppress(RedisError), self._client() as client:  # if it died, the next start sets it
                client.config_set(_REWRITTEN_FROM, aof.rewritten_from(parameters))

    def received_bytes(self) -> int:
        """Return the bytes received since the start, nearly all of which a large run appends. Blocks."""
        with self._client(STALLED_S) as client:
            stats: Any = client.info("stats")
        return int(stats["total_net_input_bytes"])

    def suspend_appending(self) -> None:
        """Write to disk only on exit, until the next start. Blocks; OSError if the server keeps appending."""
        self.was_suspended = True
        try:
            with self._client(SAVE_S) as client:
                snapshot.suspend_appending(client, self.options.directory)
        except OSError, RedisError:
            self.resume_appending()
            raise
        self.appending = False

    def resume_appending(self) -> None:
        """Let the server write its append-only file again."""
        with self._client(SAVE_S) as client:
            snapshot.resume_appending(client)
        self.appending = True

    def allow_exit_without_saving(self) -> None:
        """Let a suspended server exit even if its disk is full, because a checkpoint holds the run. Blocks."""
        if self.was_suspended and self.running:
            with contextlib.suppress(RedisError), self._client(STALLED_S) as client:
                if (self.options.directory / snapshot.MARKER).exists():
                    snapshot.save_on_exit(client, required=False)

    def save_users(self) -> None:
        """Repeat a failed ACL SAVE, so that a restart does not undo a revocation. Blocks, and may fail again."""
        with contextlib.suppress(RedisError, OSError), self._client() as client:
            users: Any = client.acl_list()
            if set(users) != set((self.options.directory / access.USERS_FILE).read_text("utf-8").splitlines()):
                client.acl_save()

    def log_tail(self, since: int = 0) -> str:
        """The last lines of the server's log, from a position on."""
        try:
            with open(self.options.directory / LOG_NAME, "rb") as log:
                log.seek(since)
                text = log.read().decode(errors="replace")
        except OSError:
            text = ""
        return "\n".join(text.splitlines()[-_LOG_LINES:]) or "(no log)"

    def _start_once(self, program: ServerProgram) -> None:
        directory = self.options.directory.resolve()
        lock = _lock(directory, LOCK_TIMEOUT_S)
        deadline = time.monotonic() + START_TIMEOUT_S
        try:
            if self.options.unix_socket:
                self._socket = self._socket_path(directory)
            else:
                self._socket = None
            config = directory / "valkey.conf"
            write_atomically(config, self._config(directory), is_private=True)
            self.appending = self.options.appendfsync != "off"
            if self.appending:
                snapshot.adopt(directory)
                remember(directory, program)
            with open(directory / LOG_NAME, "ab") as log:
                log_start = log.tell()
                self._dead = Future()
                self._pid = None
                process = subprocess.Popen(
                    watchdog_command([str(program.path), str(config)], directory / snapshot.MARKER),
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=log,
                    env={**os.environ, **MALLOC},
                    start_new_session=True,
                    pass_fds=[lock],  # held until watchdog and server are both gone
                )
        finally:
            os.close(lock)
        self._process = process
        reported: Future[int] = Future()
        threading.Thread(
            target=_reap, args=(process, reported, self._dead), name="anabranch-server", daemon=True
        ).start()
        try:
            self._pid = reported.result(max(0.0, deadline - time.monotonic()))
        except (TimeoutError, ValueError) as error:
            raise ServerError(f"the embedded server did not start\n{self.log_tail(log_start)}") from error
        self._wait_ready(deadline, log_start)

    def _wait_ready(self, deadline: float, log_start: int) -> None:
        """Wait until the server answers. Slow loading is allowed as long as it makes progress."""
        began = time.monotonic()
        log_at = began + REPORT_AFTER_S
        read: int | None = -1
        while True:
            if self._unwanted:
                raise ServerError("the start of the embedded server was cancelled")
            if self._dead.done():
                unreadable = any(words in self.log_tail(log_start) for words in _UNREADABLE)
                if unreadable:
                    raise _UnreadableFile(self._why_ended(log_start))
                raise ServerError(self._why_ended(log_start))
            state = self._probe()
            if state == "ready":
                return
            now = time.monotonic()
            if state == "loading" and ((so_far := _bytes_read(self.pid)) is None or so_far != read):
                read = so_far
                deadline = now + STALLED_S
            if now >= deadline:
                raise ServerError(
                    f"the embedded server did not answer within {now - began:.0f} s; the end of its log "
                    f"{self.options.directory / LOG_NAME}:\n{self.log_tail(log_start)}"
                )
            if now >= log_at:
                log_at = now + REPORT_AGAIN_S
                log.info(
                    "waiting for the server: %s (for %.0f s)",
                    self._loaded(read),
                    now - began,
                    extra={"log_only": True},
                )
            time.sleep(_POLL_S)

    def _loaded(self, read: int | None) -> str:
        """Describe the loading progress. `read` is None if unknown, and negative before loading starts."""
        there = aof.size(self.options.directory)
        if read is not None and read < 0:
            return "starting"
        if read is not None:
            part = f"{min(read, there) / 1e6:,.0f} of "
        else:
            part = ""
        return f"loading its data, {part}{there / 1e6:,.0f} MB"

    def _why_ended(self, log_start: int) -> str:
        """Return the message for a server that has ended, with its log from the offset `log_start`."""
        log = self.log_tail(log_start)
        if self._socket:
            where = str(self._socket)
        else:
            where = f"{self.options.host}:{self.port}"
        what = f"the embedded server on {where} ended with status {self._dead.result()}"
        if "address already in use" in log.lower():
            what = f"port {where} is in use by another process: stop that, or choose another port"
        return f"{what}; the end of the log {self.options.directory / LOG_NAME}:\n{log}"

    def _probe(self) -> Literal["ready", "loading", "silent"]:
        """Query the server once, accepting a reply only from the process that was started."""
        try:
            with self._client() as client:
                answer: Any = client.info("server", "persistence")
        except BusyLoadingError, RedisTimeoutError:  # a loading server rarely serves clients
            return "loading"
        except RedisError:
            return "silent"
        if answer["process_id"] != self.pid:
            return "silent"
        if answer["loading"]:
            return "loading"
        return "ready"

    def _client(self, timeout_s: float = 1.0) -> redis.Redis:
        at = (
            {"unix_socket_path": str(self._socket)}
            if self._socket
            else {"host": address_of(self.options.host), "port": self.port}
        )
        return redis.Redis(
            **at,
            password=self.options.password,
            socket_timeout=timeout_s,
            retry=Retry(NoBackoff(), 0),
            **without_library_name(),
        )

    def _socket_path(self, directory: Path) -> Path:
        path = directory / "valkey.sock"
        if len(os.fsencode(path)) > _SOCKET_PATH_BYTES:
            if self._socket_folder is None:
                self._socket_folder = Path(tempfile.mkdtemp(prefix="anabranch-"))
            path = self._socket_folder / "valkey.sock"
        path.unlink(missing_ok=True)  # a killed server leaves its socket behind
        return path

    def _config(self, directory: Path) -> str:
        """Return the text of the server's configuration file. With a password, this also writes its file of users."""
        options = self.options
        settings: list[tuple[str, str]] = [
            ("port", str(self.port)),
            ("dir", str(directory)),
            ("logfile", str(directory / LOG_NAME)),
            ("loglevel", "notice"),
            ("daemonize", "no"),
            ("io-threads", "1"),
            ("save", ""),
            ("rdbcompression", "no"),  # Weights do not compress.
            ("maxmemory-policy", "noeviction"),
            ("protected-mode", "no" if options.password else "yes"),
            ("client-output-buffer-limit", f"replica {_replica_bytes()} 0 0"),
            ("repl-backlog-size", str(_BACKLOG_BYTES)),
        ]
        if options.appendfsync != "off":
            settings += [
                ("appendonly", "yes"),
                ("appendfsync", options.appendfsync),
                (_REWRITTEN_FROM, str(aof.MAX_BYTES)),  # until `expect` lowers it
            ]
        if self._socket is not None:
            settings += [("unixsocket", str(self._socket)), ("unixsocketperm", "700")]
        else:
            settings.append(("bind", options.host))
        if options.maxmemory_bytes is not None:
            settings.append(("maxmemory", str(options.maxmemory_bytes)))
        if options.password:
            settings.append(("aclfile", str(access.write_users(directory, options.password))))
        return "".join(f"{name} {_quoted(value)}\n" for name, value in settings)


def address_of(host: str) -> str:
    """Map a wildcard listening address to loopback."""
    return {"0.0.0.0": "127.0.0.1", "*": "127.0.0.1", "::": "::1"}.get(host, host)


def _reap(process: subprocess.Popen[bytes], reported: Future[int], dead: Future[int]) -> None:
    """A thread per server: hand over the reported pid, then wait for the end of watchdog and server."""
    assert process.stdout is not None
    with process.stdout as output:
        try:
            reported.set_result(int(output.readline()))
        except ValueError as error:  # it ended without a pid
            reported.set_exception(error)
        status = process.wait()
        # A killed watchdog takes the server along a moment later; the pipe closes when both are gone. Bounded
        # because a server's own child (rewriting the append-only file) may hold it for a while.
        deadline = time.monotonic() + 2.0
        poll = select.poll()  # select() takes no descriptor above 1,023
        poll.register(output, select.POLLIN)
        while time.monotonic() < deadline:
            if poll.poll(100) and not os.read(output.fileno(), 65536):
                break
    if process.stdin is not None:
        process.stdin.close()
    dead.set_result(status)


def _bytes_read(pid: int) -> int | None:
    """Return the bytes that a process has read, or None if unavailable."""
    if sys.platform == "linux":
        # Some kernels have no such counters, and psutil then lacks the method.
        with contextlib.suppress(psutil.Error, OSError, AttributeError, RuntimeError, ValueError):
            return psutil.Process(pid).io_counters().read_chars
    return None


def _replica_bytes() -> int:
    """Allow a replica lag of a quarter of RAM. At the default 256 MB, payload bursts cause repeated full resyncs."""
    return max(_BACKLOG_BYTES, memory.installed_bytes() // 4)


def _quoted(value: str) -> str:
    """`value` as the configuration parser's quoted string; any byte can stand in it."""
    plain = (
        chr(byte) if 32 <= byte < 127 and byte not in b'"\\' else f"\\x{byte:02x}" for byte in os.fsencode(value)
    )
    return f'"{"".join(plain)}"'


def _lock(directory: Path, timeout_s: float) -> int:
    """An open, exclusively locked file: two servers on one append-only file would destroy it.

    Waits for a predecessor that is just dying with its owner; ServerError after `timeout_s` seconds.
    """
    deadline = time.monotonic() + timeout_s
    lock = os.open(directory / _LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o600)
    while not locks.take_if_there(lock, directory):
        if time.monotonic() >= deadline:
            os.close(lock)
            raise ServerError(f"another server is running on {directory}: stop it, or choose another folder")
        time.sleep(_POLL_S)
    return lock


async def wait_until_saved(directory: Path) -> None:
    """Wait for the server of a killed owner, which holds its port and folder until it has saved its data."""
    limit_s = SAVE_S if (directory / snapshot.MARKER).exists() else LOCK_TIMEOUT_S
    deadline = time.monotonic() + limit_s
    log_at = 0.0
    while (directory / _LOCK_FILE).exists() and (now := time.monotonic()) < deadline:
        with contextlib.suppress(ServerError, OSError):  # The start reports either.
            os.close(_lock(directory, 0.0))
            return
        if now >= log_at:
            log_at = now + REPORT_AGAIN_S
            log.info(
                "waiting for the previous server to save its data in %s, which needs free space",
                directory,
                extra={"log_only": True},
            )
        await asyncio.sleep(_POLL_S)


def free_port(host: str) -> int:
    """Pick a free port. Raises `ServerError` if `host` is not a local address."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.bind(("" if host == "*" else host, 0))
            return int(probe.getsockname()[1])
    except OSError as error:
        raise ServerError(f"cannot listen on {host}: {error}; 127.0.0.1 serves this machine only") from error
