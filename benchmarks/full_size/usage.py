"""Measures the CPU time and memory of one run's processes, which it knows by their network namespaces."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from benchmarks.common.hosts import Host
from benchmarks.full_size.results import Row

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


class _Process(NamedTuple):
    pid: int
    parent: int
    cpu_s: float
    peak_bytes: int
    name: str
    is_up: bool  # It runs `anabranch up`.


def _core_ticks() -> tuple[int, int]:
    """Return the busy ticks of all cores, and all their ticks. Work with a lowered priority gives way to a launch."""
    ticks = [int(word) for word in Path("/proc/stat").read_text().split()[1:9]]
    _, lowered, _, idle, waiting = ticks[:5]
    return sum(ticks) - lowered - idle - waiting, sum(ticks)


def _name(words: list[bytes]) -> str:
    """Leave out the code that precedes a module's name, and the arguments that may hold a key."""
    if b"-m" in words:
        words = words[words.index(b"-m") + 1 :]
    return " ".join(os.path.basename(os.fsdecode(word))[:40] for word in words[:2])


def _read(folder: Path) -> _Process:
    fields = (folder / "stat").read_text().rpartition(")")[2].split()
    status = dict(line.split(":", 1) for line in (folder / "status").read_text().splitlines())
    words = (folder / "cmdline").read_bytes().split(b"\0")
    return _Process(
        pid=int(folder.name),
        parent=int(fields[1]),
        cpu_s=(int(fields[11]) + int(fields[12])) / _TICKS_PER_S,
        peak_bytes=1024 * int(status.get("VmHWM", "0").split()[0]),
        name=_name(words),
        is_up=b"up" in words and b"--dir" in words,
    )


class Usage:
    """Counts from its creation until the last `sample`. A process that lives between two samples is missed."""

    def __init__(self, hosts: Sequence[Host]) -> None:
        self._namespaces = {os.stat(f"/run/netns/{host.namespace}").st_ino for host in hosts}
        self._before = {process.pid: process.cpu_s for process in self._processes()}
        self._cpu_s: dict[int, float] = {}
        self._names: dict[int, str] = {}
        self._of_host: set[int] = set()
        self._host_peak_bytes = 0
        self._began = time.monotonic()
        self._ended = self._began
        self._first_ticks = _core_ticks()
        self._last_ticks = self._first_ticks

    def _processes(self) -> Iterator[_Process]:
        for folder in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # It has ended.
                if (folder / "ns/net").stat().st_ino in self._namespaces:
                    yield _read(folder)

    def sample(self) -> None:
        host_bytes = 0
        for process in self._processes():
            self._cpu_s[process.pid] = process.cpu_s - self._before.get(process.pid, 0.0)
            self._names.setdefault(process.pid, process.name)
            if process.is_up or process.parent in self._of_host:
                self._of_host.add(process.pid)
                host_bytes += process.peak_bytes
        self._host_peak_bytes = max(self._host_peak_bytes, host_bytes)
        self._ended = time.monotonic()
        self._last_ticks = _core_ticks()

    def by_process(self) -> str:
        """List the CPU seconds, the largest first."""
        ranked = sorted(self._cpu_s, key=self._cpu_s.__getitem__, reverse=True)
        return "".join(f"{self._cpu_s[pid]:8.1f} {pid:8} {self._names[pid]!r}\n" for pid in ranked)

    def row(self) -> Row:
        """The cores' busy share includes whatever else has run on them with the usual priority."""
        busy, total = (last - first for first, last in zip(self._first_ticks, self._last_ticks, strict=True))
        cpu_s = sum(self._cpu_s.values())
        return {
            "cores_busy": round(busy / max(1, total), 2),
            "cpu_s": round(cpu_s, 1),
            "own_cores": round(cpu_s / (self._ended - self._began), 2),
            "host_cpu_s": round(sum(self._cpu_s[pid] for pid in self._of_host), 1),
            "host_peak_mb": round(self._host_peak_bytes / 1e6),
        }
