"""The JSON report of `scripts/gpu_check.sh`. It is meant to be published, so it names no host, path or address."""

from __future__ import annotations

import json
import os
import platform
import re
import socket
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from anabranch._version import VERSION
from anabranch.commands.gpu_check.bench import Bench, Figures, Outcome

ALWAYS_LISTED = ("worker", "stall", "codecs", "two_workers", "island")


class Report:
    """The JSON report of the GPU checks. It is written after each, so that an interrupted run keeps its results.

    The device's name replaces `{device}` in the file's name.
    """

    def __init__(self, path: Path, bench: Bench, names: Sequence[str]) -> None:
        probe = bench.probe
        kind = bench.device.partition(":")[0]
        device = re.sub(r"[^a-z0-9]+", "-", "cpu" if kind == "cpu" else probe["name"].lower()).strip("-")
        self.path = path.with_name(path.name.replace("{device}", device))
        self._names = names
        not_run: Figures = {"ok": None, "error": "not run", "seconds": 0.0, "figures": {}}
        self._checks: dict[str, Figures] = dict.fromkeys([*ALWAYS_LISTED, *names], not_run)
        self._head = {
            "check": "gpu_check",
            "anabranch": VERSION,
            "device": processor() if kind == "cpu" else probe["name"],
            "device_type": kind,
            "device_memory_gb": probe["memory_gb"],
            "torch": probe["torch"],
            "cuda": probe["cuda"],
            "driver": _driver() if kind == "cuda" else None,
            "python": platform.python_version(),
            "processor": processor(),
            "cores": os.cpu_count(),
            "quick": bench.quick,
        }

    def add(self, name: str, outcome: Outcome, seconds: float) -> None:
        """Record a check's outcome, and write the whole report again."""
        error = _scrubbed(outcome.faults[0]) if outcome.faults else None
        self._checks[name] = {
            "ok": error is None,
            "error": error,
            "seconds": round(seconds, 1),
            "figures": outcome.figures,
        }
        ok = all(self._checks[each]["ok"] for each in self._names)
        self.path.parent.mkdir(parents=True, exist_ok=True)
        self.path.write_text(json.dumps(self._head | {"ok": ok, "checks": self._checks}, indent=2) + "\n")


def _scrubbed(fault: str) -> str:
    """Keep the first line and the last, where a log gives the cause."""
    lines = [line.strip() for line in fault.splitlines() if line.strip()] or [""]
    text = " … ".join(dict.fromkeys([lines[0], lines[-1]]))
    text = re.sub(r"\b[\w+]+://\S+", "URL", text)
    text = re.sub(r"(?<!\w)~?(?:/[\w.+@%-]+){2,}/?", "PATH", text)
    return re.sub(rf"\b{re.escape(socket.gethostname())}\b", "HOST", text)


def processor() -> str:
    """Return the processor's model name."""
    with suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text().splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.processor() or platform.machine()


def _driver() -> str | None:
    """The version of NVIDIA's driver, which torch does not report."""
    command = ["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"]
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=20)
    except OSError, subprocess.SubprocessError:
        return None
    return next(iter(done.stdout.split()), None)
