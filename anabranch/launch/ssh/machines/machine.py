"""Runs shell scripts on a machine, through the user's `ssh` or locally, and copies files to and from it.

A script travels on standard input. No login shell parses it, and no process list shows it. This module needs
asyncio's own event loop, because uvloop lets a child's children inherit its pipes.
"""

from __future__ import annotations

import asyncio
import io
import os
import re
import shlex
import shutil
import signal
from asyncio.subprocess import DEVNULL, PIPE, Process, SubprocessStreamProtocol
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from anabranch.errors import ConnectionLost, MachineFailed, UsageError

LOCAL = "local"
DISK_FULL = "its disk is full. Free some space, or choose another disk with --remote-dir"
ANSWER_S = 60.0  # for logging in and the first script
LINE_BYTES = 1 << 24

_ADDRESS = re.compile(r"(\w[\w.@+-]*@)?(?:(\w[\w.-]*)|\[([\da-fA-F:][\w:.%]*)\])(?::(\d{1,5}))?", re.ASCII)
# `read` and `dd` take only the script's bytes, and leave the rest of the input to its commands.
_SHELL = ("sh", "-c", 'read -r n && eval "$(dd bs=1 count=$n 2>/dev/null)"')
# The input ends when the launcher does, and the script's processes then end too.
_TIE = "exec 3<&0 </dev/null; (cat <&3; kill -TERM -$$ || kill $$) >/dev/null 2>&1 &\n"
_OPTIONS = "BatchMode=yes ConnectTimeout=15 ServerAliveInterval=5 ServerAliveCountMax=4 RemoteCommand=none"
_READY = "anabranch: connected"
_SSH_FAILED = 255
_LOGIN_PROBLEMS = {
    "IDENTIFICATION HAS CHANGED": "its host key has changed. Find out why, as `SSH` advises",
    "Host key verification failed": "its host key is unknown. Run `SSH` once, and check the key that it shows",
    "Permission denied": "the login was refused. `SSH` must work without a prompt, so add your key to ssh-agent",
}


@dataclass(frozen=True)
class Address:
    user: str  # with its @, or empty
    host: str
    port: str

    @classmethod
    def parse(cls, text: str) -> Address:
        found = _ADDRESS.fullmatch(text)
        if found is None or not 0 < int(found[4] or 22) < 2**16:
            raise UsageError(
                f"{text!r} is not a machine: write [USER@]HOST[:PORT], a name from ~/.ssh/config, or local"
            )
        return cls(found[1] or "", found[2] or found[3], found[4] or "")

    @property
    def words(self) -> list[str]:
        return [*(["-p", self.port] if self.port else []), self.user + self.host]


@asynccontextmanager
async def started(*command: str, **options: Any) -> AsyncIterator[Process]:
    """Run a program during the block. It has no terminal, so it can neither prompt nor get Ctrl-C."""
    loop = asyncio.get_running_loop()
    options = {"stdin": PIPE, "stdout": PIPE, "stderr": PIPE} | options
    try:
        transport, protocol = await loop.subprocess_exec(
            lambda: SubprocessStreamProtocol(LINE_BYTES, loop), *command, start_new_session=True, **options
        )
    except FileNotFoundError:
        raise MachineFailed(f"the launching machine has no `{command[0]}`: install it") from None
    process = Process(transport, protocol, loop)
    try:
        yield process
    finally:
        if process.returncode is None:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGTERM)
        # `wait` also waits for the pipes, whose other ends a shared SSH connection may still hold.
        for pipe in filter(None, map(transport.get_pipe_transport, range(3))):
            if isinstance(pipe, asyncio.WriteTransport) and pipe.get_write_buffer_size():
                pipe.abort()
            pipe.close()
        await process.wait()
        transport.close()


async def output_of(*command: str, data: bytes = b"", **options: Any) -> tuple[int, str, str]:
    """Return a local program's exit status, output and errors."""
    async with started(*command, **options) as process:
        return await _outcome(process, data)


async def _outcome(
    process: Process, data: bytes | None, on_error_line: Callable[[str], None] | None = None
) -> tuple[int, str, str]:
    """The input ends after `data`, or with None stays open."""
    if data is not None and process.stdin is not None:
        write(process, data)
        process.stdin.close()
    out, errors = await asyncio.gather(_read(process.stdout, None), _read(process.stderr, on_error_line))
    if process.stdin is not None:
        process.stdin.close()
    return await process.wait(), os.fsdecode(out), errors.decode(errors="replace")


async def _read(stream: asyncio.StreamReader | None, on_line: Callable[[str], None] | None) -> bytes:
    if stream is None:
        return b""
    if on_line is None:
        return await stream.read()
    lines = []
    async for line in stream:
        lines.append(line)
        on_line(line.decode(errors="replace").rstrip())
    return b"".join(lines)


def last_line(text: str) -> str:
    return next((line.strip() for line in reversed(text.splitlines()) if line.strip()), "no reason was given")


class Machine:
    """One SSH connection carries all commands and forwarded ports. `socket` is a free path for controlling it."""

    def __init__(self, text: str, socket: Path) -> None:
        self.address = Address.parse(text)
        self.is_local = text == LOCAL
        self.has_rsync = False
        self.preamble = ""  # precedes each script on this connection
        self._socket = socket
        self._shared: list[str] = []  # the options that select the connection
        self._first: Process | None = None

    @property
    def is_connected(self) -> bool:
        return self._first is not None and self._first.returncode is None

    def _ssh(self, *more: str) -> list[str]:
        return ["ssh", "-T", *(f"-o{option}" for option in _OPTIONS.split()), *self._shared, *more]

    def _session(self) -> list[str]:
        return self._ssh("-oControlMaster=no", "-oClearAllForwardings=yes")

    def _shell(self, ssh: Sequence[str]) -> list[str]:
        if self.is_local:
            return list(_SHELL)
        return [*ssh, *self.address.words, shlex.join(_SHELL)]

    @asynccontextmanager
    async def connected(self, script: str) -> AsyncIterator[str]:
        """Stay logged in during the block, and yield the output of `script`."""
        self._shared = []
        ssh = []
        self.preamble = ""
        # The user's own shared connection may have needed a password or a second factor.
        if not self.is_local and (await output_of(*self._ssh("-O", "check"), *self.address.words))[0]:
            self._socket.unlink(missing_ok=True)
            self._shared = ["-S", str(self._socket)]
            ssh = self._ssh("-oControlMaster=yes", "-oControlPersist=no", "-oExitOnForwardFailure=no")
        async with started(*self._shell(ssh or self._session())) as process:
            assert process.stdout is not None
            assert process.stderr is not None
            errors = asyncio.create_task(process.stderr.read(), name="read the errors of ssh")
            try:
                write(process, _framed(f"{{ {script}\n}} </dev/null\necho '{_READY}'; cat"))
                async with asyncio.timeout(ANSWER_S):
                    said = await process.stdout.readuntil(_READY.encode())
                self._first = process
            except asyncio.IncompleteReadError as ended:
                reason = (await errors).decode(errors="replace")
                status, _, _ = await _outcome(process, None)
                raise self._refusal(status, ended.partial.decode(errors="replace"), reason) from None
            except TimeoutError:
                raise ConnectionLost(f"it has not answered within {ANSWER_S:g} s") from None
            else:
                yield os.fsdecode(said)
            finally:
                self._first = None
                errors.cancel()

    @asynccontextmanager
    async def start(self, script: str) -> AsyncIterator[Process]:
        async with started(*self._shell(self._session())) as process:
            write(process, _framed(self.preamble + script))
            yield process

    async def run(
        self, script: str, data: bytes | None = None, on_error_line: Callable[[str], None] | None = None
    ) -> str:
        """Return the output. Raises `MachineFailed` with the script's last error."""
        async with self.start(_TIE + script if data is None else script) as process:
            status, out, errors = await _outcome(process, data, on_error_line)
        if status:
            raise self._failure(status, errors)
        return out

    async def failure_of(self, process: Process) -> MachineFailed:
        """Explain why a script has ended early."""
        status, _, errors = await _outcome(process, None)
        return self._failure(status, errors)

    def _refusal(self, status: int, output: str, errors: str) -> MachineFailed:
        """A provider's gateway or a forced command may give its reason on standard output, with any status."""
        words = " ".join(output.split())
        if not words or status == _SSH_FAILED or (errors.strip() and status != 128 + signal.SIGALRM):
            return self._failure(status, errors)
        shown = "".join(filter(str.isprintable, words[-300:]))
        return MachineFailed(f'it runs no commands over SSH, and answers "{shown}". Use an address with a full shell')

    def _failure(self, status: int, errors: str) -> MachineFailed:
        if status in (_SSH_FAILED, 128 + signal.SIGALRM) or status < 0:  # The alarm ends a follower in silence.
            for sign, problem in _LOGIN_PROBLEMS.items():
                if sign in errors:
                    return MachineFailed(problem.replace("SSH", shlex.join(["ssh", *self.address.words])))
            reason = next((line for line in errors.splitlines() if line.startswith(("ssh:", "channel"))), "")
            return ConnectionLost(f"it is unreachable ({reason.strip() or last_line(errors)})")
        if "No space left on device" in errors or "quota exceeded" in errors:
            return MachineFailed(DISK_FULL, errors, is_disk_full=True)
        return MachineFailed(last_line(errors), errors)

    async def forward(self, option: str, places: str) -> str:
        """Add a forward such as `-R 0:127.0.0.1:6379` to the connection, and return the port that sshd has chosen."""
        # The configuration's own forwards would be requested again, and another session may have their ports.
        bare = ["-F", os.devnull] if self._shared else []
        status, out, errors = await output_of(*self._ssh(*bare, "-O", "forward", option, places), *self.address.words)
        if status and ("ontrol socket" in errors or not self.is_connected):
            raise ConnectionLost("the connection has ended")
        if status:
            raise MachineFailed("its SSH server does not forward ports: allow that with AllowTcpForwarding")
        return out.strip()

    async def host_name(self) -> str:
        """Return the name to which the user's configuration resolves the machine."""
        found = re.search("^hostname (.+)", (await output_of("ssh", "-G", *self.address.words))[1], re.MULTILINE)
        if found:
            return found[1]
        return self.address.host

    async def send(self, here: Path, there: str, names: Collection[str], *, follows_links: bool) -> None:
        if not self._uses_rsync:
            await self._pipe(here, there, names, "h" * follows_links, sends=True)
        else:
            await self._rsync(there, names, *["--copy-links"] * follows_links, f"{here}/", self._rsync_place)

    async def fetch(self, there: str, here: Path, names: Collection[str]) -> None:
        if not self._uses_rsync:
            await self._pipe(here, there, names, "", sends=False)
        else:
            await self._rsync(there, names, self._rsync_place, f"{here}/")

    @property
    def _uses_rsync(self) -> bool:
        """rsync sends only a file's changed parts, and continues a broken transfer. Rented containers lack it."""
        return self.has_rsync and not self.is_local and shutil.which("rsync") is not None

    @property
    def _rsync_place(self) -> str:
        host = self.address.host
        return f"{self.address.user}{f'[{host}]' if ':' in host else host}:."

    async def _rsync(self, there: str, names: Collection[str], *words: str) -> None:
        # Versions of rsync quote a remote path differently, so the remote side starts in its folder instead.
        ssh = shlex.join([*self._session(), *self.address.words[:-1]])
        # Only options that work with protocol 29 are used, because the rsync of macOS speaks no other.
        options = [
            "-lptI",
            "--partial",
            "--from0",
            "--files-from=-",
            f"--rsync-path=cd {shlex.quote(there)} && rsync",
        ]
        status, _, errors = await output_of("rsync", *options, "-e", ssh, *words, data=_listed(names))
        if status:
            is_cut = status in (10, 12) and "No space" not in errors and "unexpectedly closed" in errors
            raise self._failure(_SSH_FAILED if is_cut else status, errors.partition("rsync error:")[0] or errors)

    async def _pipe(self, here: Path, there: str, names: Collection[str], flags: str, *, sends: bool) -> None:
        # The variable keeps macOS from adding a second file for each one's attributes.
        pack = f"echo && echo '{_READY}' && COPYFILE_DISABLE=1 tar -c{flags}f - --null -T -"
        unpack = f"while read -r line && [ \"$line\" != '{_READY}' ]; do :; done && tar -xof -"  # after a greeting
        local, remote = (f"cd {shlex.quote(str(folder))} && " for folder in (here, there))
        ends = [(list(_SHELL), local), (self._shell(self._session()), remote)]
        if sends:
            (source, at_source), (target, at_target) = ends
        else:
            (source, at_source), (target, at_target) = reversed(ends)
        target_end, source_end = os.pipe()
        with io.FileIO(target_end) as reader, io.FileIO(source_end, "w") as writer:
            writer.write(_framed(at_target + unpack))
            async with (
                started(*source, stdout=writer) as packing,
                started(*target, stdin=reader, stdout=DEVNULL) as unpacking,
            ):
                reader.close()
                writer.close()
                request = _framed(at_source + pack) + _listed(names)
                outcomes = await asyncio.gather(_outcome(unpacking, None), _outcome(packing, request))
        statuses = [status for status, _, _ in outcomes if status]
        if statuses:
            raise self._failure(max(statuses), "".join(errors for _, _, errors in outcomes))


def _framed(script: str) -> bytes:
    data = os.fsencode(script)
    return b"%d\n%s" % (len(data), data)


def write(process: Process, data: bytes) -> None:
    assert process.stdin is not None
    if not process.stdin.is_closing():  # Otherwise the process has ended, and its status says why.
        process.stdin.write(data)


def _listed(names: Collection[str]) -> bytes:
    return b"".join(b"./%s\0" % os.fsencode(name) for name in names)
