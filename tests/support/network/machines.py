"""Machines with real SSH servers, each in namespaces of its own, with its own user and an empty home. Needs root.

    laptop ── gpu1
      │        │
     jump ─── gpu2

No machine routes, so gpu2 cannot reach the laptop, and the laptop's ssh reaches it through the jump host. Nothing
outside can be reached. The machines see the tests' packages in the environment `Machines.python`, but not Anabranch.
"""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import stat
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from tests.support import rare_collections
from tests.support.tools import require, system_path
from tests.support.wait import wait_until_sync

ROOT = Path(__file__).parents[3]
LINKS = (("laptop", "gpu1"), ("laptop", "jump"), ("jump", "gpu2"), ("gpu1", "gpu2"))
SERVERS = {"gpu1": (61001, 22), "jump": (61002, 22), "gpu2": (61003, 40022)}  # the user's id, and the port

_SSHD = """Port {port}
HostKey {folder}/host-key
AuthorizedKeysFile {folder}/key.pub
PidFile none
StrictModes no
UsePAM no
PasswordAuthentication no
SetEnv PATH={folder}/{name}/bin:/usr/bin:/bin OMP_NUM_THREADS=1 PYTEST_RARE_COLLECTIONS=1
"""
# The forward fails, as it does when another session has its port.
_SSH = """Host gpu1
  HostName {gpu1}
Host jump
  HostName {jump}
Host gpu2
  HostName {gpu2}
  Port 40022
  ProxyJump jump
  RemoteForward 1 127.0.0.1:1
Host stranger
  HostName {gpu1}
  HostKeyAlias stranger
Host *
  User me
  IdentityFile {folder}/key
  HostKeyAlias known
"""


def _run(*command: object) -> str:
    return subprocess.run(list(map(str, command)), check=True, stdout=subprocess.PIPE, text=True).stdout


def address(of: str, seen_from: str) -> str:
    [(number, link)] = [(number, link) for number, link in enumerate(LINKS) if {*link} == {of, seen_from}]
    return f"198.51.100.{4 * number + 1 + link.index(of)}"


@dataclass
class Network:
    folder: Path  # that all machines see
    stack: ExitStack

    def namespace(self, name: str) -> str:
        return f"{self.folder.name}-{name}"

    def within(self, name: str, setup: str, *options: str) -> list[str]:
        """Return the start of a command that runs on a machine, after `setup` has changed its mounts."""
        script = f'set -e; hostname {name}\n{setup}\nexec "$@"'
        return ["ip", "netns", "exec", self.namespace(name), "unshare", "-mu", *options, "sh", "-c", script, "sh"]

    def processes(self, *names: str) -> list[psutil.Process]:
        found = []
        for pid in (pid for name in names for pid in _run("ip", "netns", "pids", self.namespace(name)).split()):
            with suppress(psutil.Error):
                process = psutil.Process(int(pid))
                process.info = {"line": " ".join(process.cmdline())}
                found += [process] * bool(process.info["line"])
        return found

    def kill_all(self, name: str) -> None:
        while processes := self.processes(name):
            for process in processes:
                with suppress(psutil.Error):
                    process.send_signal(signal.SIGKILL)

    def set_link(self, name: str, to: str, state: str) -> None:
        _run("ip", "-n", self.namespace(name), "link", "set", f"to-{to}", state)


@contextmanager
def network() -> Iterator[Network]:
    require(system_path("ip") if os.geteuid() == 0 else None, "iproute2 with the rights of root")
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="anabranch-", dir="/tmp")))
        folder.chmod(0o755)
        made = Network(folder, stack)
        for name in ("laptop", *SERVERS):
            _run("ip", "netns", "add", made.namespace(name))
            stack.callback(_run, "ip", "netns", "delete", made.namespace(name))
            stack.callback(made.kill_all, name)
            _run("ip", "-n", made.namespace(name), "link", "set", "lo", "up")
        for a, b in LINKS:
            peer = ["peer", "name", f"to-{a}", "netns", made.namespace(b)]
            _run("ip", "-n", made.namespace(a), "link", "add", f"to-{b}", "type", "veth", *peer)
            for name, other in ((a, b), (b, a)):
                _run(
                    "ip",
                    "-n",
                    made.namespace(name),
                    "addr",
                    "add",
                    f"{address(name, other)}/30",
                    "dev",
                    f"to-{other}",
                )
                made.set_link(name, other, "up")
        yield made


class Machines:
    def __init__(self, net: Network) -> None:
        self.net, self.folder = net, net.folder
        self.python = str(self.folder / "env/bin/python")
        self._servers: dict[str, subprocess.Popen[bytes]] = {}
        sshd, folder = require(system_path("sshd"), "openssh-server"), self.folder
        require(system_path("rsync"), "rsync")
        for key in ("key", "host-key"):
            _run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / key)
        base_python = Path(sys._base_executable).resolve()
        _run(base_python, "-m", "venv", "--without-pip", folder / "env")
        [packages] = folder.glob("env/lib/*/site-packages")
        (packages / "tests.pth").write_text(f"{sysconfig.get_path('purelib')}\n{rare_collections.START_UP}")
        self._set_up_laptop()
        for name in SERVERS:
            self._boot(name, sshd)
        for name in SERVERS:
            log = folder / name / "log"
            wait_until_sync(lambda log=log: "Server listening" in log.read_text(), f"{name} listens ({log})")

    def home(self, name: str) -> Path:
        return self.folder / name / "home"

    def _users(self, name: str, line: str) -> str:
        others = [
            line for line in Path("/etc/passwd").read_text().splitlines() if line.startswith(("root:", "sshd:"))
        ]
        (file := self.folder / name / "passwd").write_text("\n".join([line, *others, ""]))
        return f"mount --bind {file} /etc/passwd"

    def _set_up_laptop(self) -> None:
        (ssh := self.home("laptop") / ".ssh").mkdir(parents=True)
        addresses = {name: address(name, "jump" if name == "gpu2" else "laptop") for name in SERVERS}
        (ssh / "config").write_text(_SSH.format(folder=self.folder, **addresses))
        (ssh / "known_hosts").write_text(f"known {(self.folder / 'host-key.pub').read_text()}")
        self.laptop = self.net.within("laptop", self._users("laptop", f"root:x:0:0::{ssh.parent}:/bin/sh"))

    def _boot(self, name: str, sshd: str) -> None:
        (user, port), place = SERVERS[name], self.folder / name
        (place / "bin").mkdir(parents=True)
        self.home(name).mkdir(mode=0o700)
        os.chown(self.home(name), user, user)
        self.set_gpus(name, 1)
        if name == "gpu2":
            (self.home(name) / ".bashrc").write_text("printf 'Welcome!'\n")
        (place / "sshd").write_text(_SSHD.format(folder=self.folder, port=port, name=name))
        setup = [self._users(name, f"me:*:{user}:{user}::{self.home(name)}:/bin/bash"), *_only_python(place)]
        setup += ["mount -t tmpfs tmpfs /run; mkdir -m 755 /run/sshd"]
        confinement = []
        if name == "gpu2":  # like a rented container. Below `chroot`, Linux allows no namespace of users.
            setup += [f"mount --bind /dev/null {shutil.which('rsync')}", "mkdir /run/root; mount --rbind / /run/root"]
            confinement = ["chroot", "/run/root"]
        command = [*self.net.within(name, "\n".join(setup), "--pid", "--fork", "--mount-proc"), *confinement]
        with (place / "log").open("wb") as log:  # The shell is the first process, which reaps orphans.
            server = subprocess.Popen(
                [*command, "sh", "-c", f"{sshd} -D -e -f {place}/sshd & wait"], stderr=log, cwd="/"
            )
        self._servers[name] = self.net.stack.enter_context(server)
        self.net.stack.callback(self.net.kill_all, name)

    def set_gpus(self, name: str, count: int) -> None:
        program = self.folder / name / "bin/nvidia-smi"
        program.write_text("#!/bin/sh\n" + "".join(f"echo {index}, 580.65.06\n" for index in range(count)))
        program.chmod(0o755)

    def as_root(self, name: str, script: str) -> None:
        _run(
            "nsenter",
            "--all",
            "--target",
            psutil.Process(self._servers[name].pid).children()[0].pid,
            "sh",
            "-c",
            script,
        )

    def sent_between(self, name: str, other: str) -> int:
        """Return the bytes that have crossed the link of two machines, in both directions."""
        files = [f"/sys/class/net/to-{other}/statistics/{way}_bytes" for way in ("rx", "tx")]
        return sum(map(int, _run("ip", "netns", "exec", self.net.namespace(name), "cat", *files).split()))

    def connections(self, name: str) -> str:
        return _run("ip", "netns", "exec", self.net.namespace(name), "ss", "--tcp", "--numeric")

    def leftovers(self) -> list[psutil.Process]:
        """Return all processes but the machines' own."""
        everything = self.net.processes("laptop", *SERVERS)
        return [one for one in everything if f"-D -e -f {self.folder}" not in one.info["line"]]


def _only_python(place: Path) -> Iterator[str]:
    """Hide the checkout, and open the way to the interpreter and its packages, which may be in root's home."""
    needed = [Path(sys.base_prefix).resolve(), Path(sysconfig.get_path("purelib")).resolve()]
    closed = {above for path in needed for above in path.parents if not above.stat().st_mode & stat.S_IXOTH}
    covers = [one for one in {*closed, ROOT} if closed.isdisjoint(one.parents)]
    for number, path in enumerate(needed):
        yield f"mkdir {place}/{number}; mount --bind {shlex.quote(str(path))} {place}/{number}"
    for cover in covers:
        yield f"mount -t tmpfs -o mode=755 tmpfs {shlex.quote(str(cover))}"
    for number, path in enumerate(needed):
        yield f"mkdir -p {shlex.quote(str(path))}; mount --bind {place}/{number} {shlex.quote(str(path))}"
