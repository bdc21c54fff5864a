"""Runs shell scripts on a machine, through the user's `ssh` or locally, and copies files from it.

A script travels on standard input. No login shell parses it, and no process list shows it.
"""

from __future__ import annotations

import asyncio
import io
import math
import os
import re
import shlex
import shutil
import signal
import sys
from asyncio.subprocess import DEVNULL, Process
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from anabranch.errors import ConnectionLost, MachineFailed
from anabranch.launch.ssh.connection.address import LOCAL, Address, bracketed
from anabranch.launch.ssh.connection.subprocesses import communicate, last_line, output_of, started, write
from anabranch.launch.ssh.remote import command_socket, foreign_output

DISK_FULL = "its disk is full. Free some space, or choose another disk with --remote-dir"
ANSWER_S = 60.0  # for logging in and the first script

# `read` and `dd` take only the script's bytes, and leave the rest of the input to its commands.
_SHELL = ("sh", "-c", 'read -r n && eval "$(dd bs=1 count=$n 2>/dev/null)"')
# The input ends when the launcher does, and the script's processes then end too.
_END_WITH_LAUNCHER = "exec 3<&0 </dev/null; (cat <&3; kill -TERM -$$ || kill $$) >/dev/null 2>&1 &\n"
_OPTIONS = (
    "BatchMode=yes ConnectTimeout=15 ServerAliveInterval=5 ServerAliveCountMax=4 RemoteCommand=none "
    "ForwardAgent=no ForwardX11=no"  # Whoever controls a machine could use the user's keys or screen.
)
_READY = "anabranch: connected"
_SSH_FAILED = 255
_MIN_BLOCK_BYTES = 700  # These two are rsync's own limits.
_MAX_BLOCK_BYTES = 1 << 17


class MachineShell:
    """Runs shell scripts on one machine, over SSH or locally. Use it within the block of `connected`.

    One SSH connection carries all commands and forwarded ports. `socket` is a free path for controlling it.
    """

    def __init__(self, text: str, socket: Path) -> None:
        self.address = Address.parse(text)
        self.is_local = text == LOCAL
        self.has_rsync = False
        self.preamble = ""  # precedes each script on this connection
        self._socket = socket
        self._connection_options: list[str] = []  # of ssh
        self._relay: list[str] = []  # the command that takes the place of ssh, within `sharing_one_session`
        self._login: Process | None = None  # the session that holds the connection open

    @property
    def is_connected(self) -> bool:
        return self._login is not None and self._login.returncode is None

    def _ssh(self, *more: str) -> list[str]:
        return ["ssh", "-T", *(f"-o{option}" for option in _OPTIONS.split()), *self._connection_options, *more]

    def _session(self) -> list[str]:
        """Return the ssh command for a further session on the connection."""
        return self._ssh("-oControlMaster=no", "-oClearAllForwardings=yes")

    def _shell(self, ssh: Sequence[str]) -> list[str]:
        if self.is_local:
            return list(_SHELL)
        return [*ssh, *self.address.words, shlex.join(_SHELL)]

    def _further_shell(self) -> list[str]:
        if self._relay:
            return [*self._relay, "machine", shlex.join(_SHELL)]
        return self._shell(self._session())

    @asynccontextmanager
    async def connected(self, script: str) -> AsyncIterator[str]:
        """Stay logged in during the block, and yield the output of `script`."""
        self._connection_options = []
        ssh = []
        self.preamble = ""
        if not self.is_local and not await self._has_users_connection():
            self._socket.unlink(missing_ok=True)
            self._connection_options = ["-S", str(self._socket)]
            ssh = self._ssh("-oControlMaster=yes", "-oControlPersist=no", "-oExitOnForwardFailure=no")
        async with started(*self._shell(ssh or self._session())) as process:
            assert process.stdout is not None
            assert process.stderr is not None
            errors = asyncio.create_task(process.stderr.read(), name="read the errors of ssh")
            try:
                write(process, _framed(f"{{ {script}\n}} </dev/null\necho '{_READY}'; cat"))
                async with asyncio.timeout(ANSWER_S):
                    output = await process.stdout.readuntil(_READY.encode())
                self._login = process
            except asyncio.IncompleteReadError as ended:
                reason = (await errors).decode(errors="replace")
                status, _, _ = await communicate(process, None)
                raise self._refusal(status, ended.partial.decode(errors="replace"), reason) from None
            except TimeoutError:
                raise ConnectionLost(f"it has not answered within {ANSWER_S:g} s") from None
            else:
                yield os.fsdecode(output)
            finally:
                self._login = None
                errors.cancel()

    async def _has_users_connection(self) -> bool:
        """The user's own shared connection comes first, since it may have needed a password or a second factor."""
        status, _, _ = await output_of(*self._ssh("-O", "check"), *self.address.words)
        return status == 0

    @asynccontextmanager
    async def sharing_one_session(self, python: str) -> AsyncIterator[None]:
        """On the user's own connection, let all commands of the block share one session, if sshd forwards sockets.

        On the launcher's connection, ssh logs in again once the server's limit of sessions is reached.
        """
        if self.is_local or self._connection_options:
            yield
            return
        source = await asyncio.to_thread(Path(command_socket.__file__).read_text, "utf-8")
        command = shlex.join([python, "-I", "-S", "-c", source, "serve"])
        async with self.start(f"exec {command}") as server, AsyncExitStack() as stack:
            self._relay = await self._relay_to(server, stack)
            try:
                yield
            finally:
                self._relay = []

    async def _relay_to(self, server: Process, stack: AsyncExitStack) -> list[str]:
        """Forward the server's socket until `stack` closes. Return the command that uses it, or [] if that fails."""
        assert server.stdout is not None
        try:
            await server.stdout.readuntil(command_socket.READY.encode())
        except asyncio.IncompleteReadError:
            return []
        self._socket.unlink(missing_ok=True)  # The user's connection has its own control socket.
        ends = f"{self._socket}:{os.fsdecode(await server.stdout.readline()).strip()}"
        # With the user's configuration, ssh would also cancel the forwards that are named there.
        ssh = ["ssh", "-F", os.devnull, "-S", await self._configured("controlpath"), "-L", ends, "-O"]
        await output_of(*ssh, "forward", *self.address.words)
        stack.push_async_callback(output_of, *ssh, "cancel", *self.address.words)
        relay = [sys.executable, "-I", "-S", command_socket.__file__, "run", str(self._socket)]
        status, _, _ = await output_of(*relay, "machine", "true")
        return [] if status else relay

    @asynccontextmanager
    async def start(self, script: str) -> AsyncIterator[Process]:
        """Run a script during the block. The rest of the process's input goes to the script's commands."""
        async with started(*self._further_shell()) as process:
            write(process, _framed(self.preamble + script))
            yield process

    async def run(
        self, script: str, data: bytes | None = None, on_error_line: Callable[[str], None] | None = None
    ) -> str:
        """Run a script to its end, and return its output. Raises `MachineFailed` with its last error."""
        if data is None:
            script = _END_WITH_LAUNCHER + script
        async with self.start(script) as process:
            status, out, errors = await communicate(process, data, on_error_line)
        if status:
            raise self._failure(status, errors)
        return out

    async def failure_of(self, process: Process) -> MachineFailed:
        """Explain why a script has ended early."""
        status, _, errors = await communicate(process, None)
        return self._failure(status, errors)

    def _refusal(self, status: int, output: str, errors: str) -> MachineFailed:
        """A provider's gateway or a forced command may give its reason on standard output, with any status."""
        words = " ".join(output.split())
        if not words or status == _SSH_FAILED or (errors.strip() and status != 128 + signal.SIGALRM):
            return self._failure(status, errors)
        shown = "".join(filter(str.isprintable, words[-300:]))
        return MachineFailed(f'it runs no commands over SSH, and answers "{shown}". Use an address with a full shell')

    def _failure(self, status: int, errors: str) -> MachineFailed:
        """Tell a lost connection, which is worth another try, from a failure of the machine."""
        if status in (_SSH_FAILED, 128 + signal.SIGALRM) or status < 0:  # The alarm ends a follower in silence.
            problem = foreign_output.login_problem(errors, shlex.join(["ssh", *self.address.words]))
            if problem:
                return MachineFailed(problem)
            return ConnectionLost(f"it is unreachable ({foreign_output.ssh_reason(errors) or last_line(errors)})")
        if foreign_output.is_disk_full(errors):
            return MachineFailed(DISK_FULL, errors, is_disk_full=True)
        return MachineFailed(last_line(errors), errors)

    async def forward(self, option: str, ports: str) -> str:
        """Add a forward such as `-R 0:127.0.0.1:6379` to the connection, and return the port that sshd has chosen."""
        # The configuration's own forwards would be requested again, and another session may have their ports.
        bare = ["-F", os.devnull] if self._connection_options else []
        status, out, errors = await output_of(*self._ssh(*bare, "-O", "forward", option, ports), *self.address.words)
        if status and (foreign_output.is_control_socket_gone(errors) or not self.is_connected):
            raise ConnectionLost("the connection has ended")
        if status:
            raise MachineFailed("its SSH server does not forward ports: allow that with AllowTcpForwarding")
        return out.strip()

    async def host_name(self) -> str:
        """Return the name to which the user's configuration resolves the machine."""
        return await self._configured("hostname") or self.address.host

    async def _configured(self, option: str) -> str:
        """Return the value that the user's configuration gives an option of ssh for this machine, or ""."""
        _, configuration, _ = await output_of("ssh", "-G", *self.address.words)
        found = re.search(f"^{option} (.+)", configuration, re.MULTILINE)
        return found[1] if found else ""

    async def fetch(self, source: str, target: Path, names: Collection[str], similar: Path | None = None) -> None:
        """Copy the named files from the folder `source` on the machine to the folder `target` here.

        `similar` is for a slow link. The files are then compressed, and blocks that the files of the same names in
        that folder have are not sent.
        """
        attempts: list[list[str]] = [[]] if self._uses_rsync else []
        if attempts and similar is not None:
            attempts.insert(0, await asyncio.to_thread(_slow_link_options, similar))
        for options in attempts:
            try:
                await self._rsync(source, names, *options, self._rsync_remote, f"{target}/")
                return
            except MachineFailed as error:  # Not every rsync has these options, and that of macOS mangles quotes.
                if error.is_disk_full or (isinstance(error, ConnectionLost) and not self.is_connected):
                    raise
        await self._fetch_with_tar(source, target, names)

    @property
    def _uses_rsync(self) -> bool:
        """rsync sends only a file's changed parts, and continues a broken transfer. Rented containers lack it."""
        return self.has_rsync and not self.is_local and shutil.which("rsync") is not None

    @property
    def _rsync_remote(self) -> str:
        if self._relay:
            return "machine:."
        return f"{self.address.user}{bracketed(self.address.host)}:."

    async def _rsync(self, remote_folder: str, names: Collection[str], *words: str) -> None:
        # Versions of rsync quote a remote path differently, so the remote side starts in its folder instead.
        ssh = shlex.join(self._relay or [*self._session(), *self.address.words[:-1]])
        # Only options that work with protocol 29 are used, because the rsync of macOS speaks no other.
        options = [
            "-lptI",
            "--partial",
            "--from0",
            "--files-from=-",
            f"--rsync-path=cd {shlex.quote(remote_folder)} && rsync",
        ]
        status, _, errors = await output_of("rsync", *options, "-e", ssh, *words, data=_file_list(names))
        if status:
            if foreign_output.is_rsync_cut_off(status, errors):
                status = _SSH_FAILED
            raise self._failure(status, foreign_output.without_rsync_summary(errors))

    async def _fetch_with_tar(self, source: str, target: Path, names: Collection[str]) -> None:
        """Pipe the machine's `tar` into one here. A login may print a greeting, so a marker precedes the archive."""
        # The variable keeps macOS from adding a second file for each one's attributes.
        pack = f"echo && echo '{_READY}' && COPYFILE_DISABLE=1 tar -cf - --null -T -"
        unpack = f"while read -r line && [ \"$line\" != '{_READY}' ]; do :; done && tar -xof -"
        read_end, write_end = os.pipe()
        with io.FileIO(read_end) as reader, io.FileIO(write_end, "w") as writer:
            writer.write(_framed(f"cd {shlex.quote(str(target))} && {unpack}"))
            async with (
                started(*self._further_shell(), stdout=writer) as packing,
                started(*_SHELL, stdin=reader, stdout=DEVNULL) as unpacking,
            ):
                reader.close()
                writer.close()
                request = _framed(f"cd {shlex.quote(source)} && {pack}") + _file_list(names)
                outcomes = await asyncio.gather(communicate(unpacking, None), communicate(packing, request))
        statuses = [status for status, _, _ in outcomes if status]
        if statuses:
            raise self._failure(max(statuses), "".join(errors for _, _, errors in outcomes))


def _slow_link_options(similar: Path) -> list[str]:
    options = ["--compress", "--compress-level=1"]  # A higher level does not shrink weights any further.
    sizes = [path.stat().st_size for path in similar.rglob("*") if path.is_file()]
    if sizes:
        # By default, a block is the square root of the file's size, and so spans several rows of an embedding.
        block_bytes = min(max(math.isqrt(max(sizes)) // 8, _MIN_BLOCK_BYTES), _MAX_BLOCK_BYTES)
        options += [f"--copy-dest={similar}", f"--block-size={block_bytes}"]
    return options


def _framed(script: str) -> bytes:
    """Put a script's length before it, as `_SHELL` expects."""
    data = os.fsencode(script)
    return b"%d\n%s" % (len(data), data)


def _file_list(names: Collection[str]) -> bytes:
    return b"".join(b"./%s\0" % os.fsencode(name) for name in names)
