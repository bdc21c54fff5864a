"""Machines with real SSH servers on a fast network, and a laptop behind a slow link with latency.

Each is a network namespace. The kernel limits the rates, and `wirefilter` delays the laptop's packets, since the
kernel may lack netem. Needs root, iproute2, OpenSSH, rsync, vde-switch and vde-wirefilter.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from benchmarks.common import live
from benchmarks.common.hosts import Host, limit, linked_hosts

PROGRAMS = ("tc", "ssh", "sshd", "rsync", "vde_switch", "wirefilter")
FAST_LINK = "1gbit"
SLOW_LINK = "20mbit"
ROUND_TRIP_MS = 40
PINGS = 20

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


def missing_programs() -> list[str]:
    return [name for name in PROGRAMS if not shutil.which(name)]


def _run(*command: object) -> str:
    return subprocess.run(list(map(str, command)), check=True, stdout=subprocess.PIPE, text=True).stdout


@contextmanager
def network(count: int, rate: str = SLOW_LINK, round_trip_ms: int = ROUND_TRIP_MS) -> Iterator[Network]:
    """Yield `count` machines, and a laptop whose link has this rate and round trip."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        hub, laptop, *machines = stack.enter_context(linked_hosts(FAST_LINK, count + 1))
        started: list[subprocess.Popen[bytes]] = []
        stack.callback(end_processes, [hub, laptop, *machines], started)
        limit([hub, laptop], rate)
        started += _delay(hub, folder, round_trip_ms)
        made = Network(folder, laptop, {f"m{number}": one for number, one in enumerate(machines, start=1)})
        set_up_laptop(made)
        started += [boot(made, name) for name in made.machines]
        yield made


def end_processes(hosts: Sequence[Host], started: Sequence[subprocess.Popen[bytes]]) -> None:
    for host in hosts:
        for pid in _run("ip", "netns", "pids", host.namespace).split():
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
    for process in started:
        process.communicate()


def _delay(hub: Host, folder: Path, round_trip_ms: int) -> list[subprocess.Popen[bytes]]:
    """Put `wirefilter` between the laptop's port and the network's bridge."""
    ip = ("ip", "-n", hub.namespace)
    _run(*ip, "link", "add", "name", "far", "type", "bridge")
    for tap in ("outer", "inner"):
        _run(*ip, "tuntap", "add", "dev", tap, "mode", "tap")
    for device, bridge in (("port1", "far"), ("outer", "far"), ("inner", "wire")):
        _run(*ip, "link", "set", "dev", device, "master", bridge, "up")
    _run(*ip, "link", "set", "dev", "far", "up")
    switch = _start(hub, "vde_switch", "--hub", "--tap", "outer", "--sock", folder / "switch")
    live.until((folder / "switch/ctl").exists, "the switch runs", by=[switch])
    return [switch, _start(hub, "wirefilter", "-v", f"{folder}/switch:tap://inner", "-d", round_trip_ms // 2)]


def _start(host: Host, *command: object) -> subprocess.Popen[bytes]:
    """The programs of VDE end with their input."""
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
    _run(sys.executable, "-m", "venv", "--without-pip", folder / "env")
    [packages] = folder.glob("env/lib/*/site-packages")
    (packages / "benchmark.pth").write_text(sysconfig.get_path("purelib"))


def boot(net: Network, name: str) -> subprocess.Popen[bytes]:
    place = net.folder / name
    (place / "home").mkdir(parents=True)
    cache = os.environ.get("HF_HOME", Path.home() / ".cache/huggingface")
    (place / "sshd").write_text(_SSHD.format(folder=net.folder, home=place / "home", cache=cache))
    log = place / "log"
    log.touch()
    script = f"""hostname {name} && mount -t tmpfs tmpfs /run && mkdir -m 755 /run/sshd &&
        exec {shutil.which("sshd")} -D -E {log} -f {place}/sshd"""
    server = _start(net.machines[name], "unshare", "--mount", "--uts", "sh", "-c", script)
    live.until(lambda: "Server listening" in log.read_text(), f"{name} listens", by=[server])
    return server


def measure(net: Network, source: Host, name: str, size: int) -> dict[str, float]:
    """Time one SSH session to a machine: its shortest round trip, and `size` bytes in each direction."""
    loop = f"""while read -r way; do
        case $way in up) head -c {size} >/dev/null ;; down) head -c {size} /dev/zero ;; esac; echo; done"""
    command = [*source.prefix, str(net.folder / "bin/ssh"), name, loop]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:

        def seconds(request: bytes, answer_bytes: int) -> float:
            assert process.stdin is not None
            assert process.stdout is not None
            began = time.monotonic()
            process.stdin.write(request)
            process.stdin.flush()
            process.stdout.read(answer_bytes)
            return time.monotonic() - began

        round_trip_s = min(seconds(b"ping\n", 1) for _ in range(PINGS))
        up_s = seconds(b"up\n" + bytes(size), 1)
        down_s = seconds(b"down\n", size + 1)
    return {
        "round_trip_ms": round(1000 * round_trip_s, 1),
        "up_mbit": round(8e-6 * size / up_s, 1),
        "down_mbit": round(8e-6 * size / down_s, 1),
    }
