"""Machines with real SSH servers, and a laptop that can log in to them.

Each is a network namespace. Needs root, iproute2 and OpenSSH.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import sysconfig
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from benchmarks.common import live
from benchmarks.common.checkout import ROOT
from benchmarks.common.hosts import Host

FAST_LINK = "1gbit"

_KERNELS = "anabranch/merge/kernels"
_SSHD = """HostKey {folder}/host-key
AuthorizedKeysFile {folder}/key.pub
PidFile none
StrictModes no
UsePAM no
PasswordAuthentication no
SetEnv HOME={home} HF_HOME={cache} HF_HUB_OFFLINE=1 OMP_NUM_THREADS=1 TOKENIZERS_PARALLELISM=false
"""
_SSH = """Host {name}
  HostName {address}
  IdentityFile {folder}/key
  HostKeyAlias machine
  UserKnownHostsFile {folder}/known
"""
# Below `chroot`, Linux allows no namespace of users.
_CONTAINER = """mount -t tmpfs tmpfs {hidden} && mkdir /run/root && mount --rbind / /run/root &&
    exec chroot /run/root setpriv --bounding-set -sys_admin"""


@dataclass(frozen=True)
class Network:
    folder: Path  # that all of them see
    laptop: Host
    machines: dict[str, Host]

    @property
    def python(self) -> Path:
        """An environment with this one's packages, but without Anabranch."""
        return self.folder / "env/bin/python"

    @property
    def on_laptop(self) -> list[str]:
        """The start of a command that runs on the laptop, with its own SSH configuration."""
        return [*self.laptop.prefix, f"PATH={self.folder}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"]

    def share_kernels(self) -> None:
        """Give new installations the checkout's compiled kernels. Each would compile them on the same two cores."""
        for kernels in self.folder.glob(f"m*/home/.anabranch/installed/*/{_KERNELS}"):
            cache = kernels / "__pycache__"
            if kernels.parents[2].is_symlink() and not any(cache.glob("*.nbi")):  # The link marks a complete one.
                cache.mkdir(exist_ok=True)
                for file in sorted((ROOT / _KERNELS).glob("__pycache__/*.nb[ci]"), key=lambda file: file.suffix):
                    shutil.copy(file, cache)


def _run(*command: object) -> str:
    return subprocess.run(list(map(str, command)), check=True, stdout=subprocess.PIPE, text=True).stdout


def signal_processes(host: Host, number: signal.Signals) -> None:
    for pid in _run("ip", "netns", "pids", host.namespace).split():
        with suppress(ProcessLookupError):
            os.kill(int(pid), number)


def end_processes(hosts: Sequence[Host], started: Sequence[subprocess.Popen[bytes]]) -> None:
    for host in hosts:
        signal_processes(host, signal.SIGKILL)
    for process in started:
        process.communicate()


def _start(host: Host, *command: object) -> subprocess.Popen[bytes]:
    words = [*host.prefix, *map(str, command)]
    return subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, cwd="/")


def set_up_laptop(net: Network) -> None:
    folder = net.folder
    for key in ("key", "host-key"):
        _run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / key)
    (folder / "known").write_text(f"machine {(folder / 'host-key.pub').read_text()}")
    entries = (_SSH.format(name=name, address=one.address, folder=folder) for name, one in net.machines.items())
    (folder / "ssh").write_text("".join(entries))
    (folder / "bin").mkdir()
    (folder / "bin/ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {folder}/ssh "$@"\n')
    (folder / "bin/ssh").chmod(0o755)
    make_environment(folder)


def make_environment(folder: Path) -> Path:
    """Create `env`, which has this environment's packages without Anabranch. Return its own folder of packages."""
    _run(sys.executable, "-m", "venv", "--without-pip", folder / "env")
    [packages] = folder.glob("env/lib/*/site-packages")
    (packages / "benchmark.pth").write_text(sysconfig.get_path("purelib"))
    return packages


def boot(net: Network, name: str, *, hidden: Path | None = None) -> subprocess.Popen[bytes]:
    """A machine with a `hidden` folder is like a rented container: it lacks that, and can make no namespace."""
    place = net.folder / name
    (place / "home").mkdir(parents=True)
    cache = os.environ.get("HF_HOME", Path.home() / ".cache/huggingface")
    (place / "sshd").write_text(_SSHD.format(folder=net.folder, home=place / "home", cache=cache))
    log = place / "log"
    log.touch()
    enter = "exec" if hidden is None else _CONTAINER.format(hidden=hidden)
    script = f"""hostname {name} && mount -t tmpfs tmpfs /run && mkdir -m 755 /run/sshd &&
        {enter} {shutil.which("sshd")} -D -E {log} -f {place}/sshd"""
    server = _start(net.machines[name], "unshare", "--mount", "--uts", "sh", "-c", script)
    live.until(lambda: "Server listening" in log.read_text(), f"{name} listens", by=[server])
    return server
