"""Runs `anabranch up` as a real process."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from typer.testing import CliRunner

from anabranch.cli import app
from benchmarks.common.ports import reserved_port
from tests.support.wait import PATIENCE_S
from tests.support.zygote import Forked

LOCAL_STEPS = ("--set", "job.method=local")
WITHOUT_REGROUPING = "tests.support.host_without_regrouping"  # a `program` for `up`


@dataclass
class Running:
    """An `anabranch up` process and what it printed."""

    child: subprocess.Popen[str]
    directory: Path
    join: str
    url: str
    page: str
    log: Path

    def end(self) -> int:
        self.child.send_signal(signal.SIGTERM)
        return self.child.wait(timeout=PATIENCE_S)

    def status(self) -> dict[str, Any]:
        result = CliRunner().invoke(app, ["status", self.url, "--json"])
        assert result.exit_code == 0, f"{result.output}\n{self.log.read_text()}"
        shown: dict[str, Any] = json.loads(result.stdout)
        return shown


@contextmanager
def up(
    directory: Path, *arguments: str, popen: type[subprocess.Popen[str]] = Forked, program: str = "anabranch"
) -> Iterator[Running]:
    directory.parent.mkdir(parents=True, exist_ok=True)
    log = directory.parent / "up.log"
    for name in ("port", "page-port"):
        if not (directory / name).exists():  # A later start must find the port that this one stores still free.
            arguments = (f"--{name}={reserved_port()}", *arguments)
    with log.open("ab") as errors:
        child = popen(
            [sys.executable, "-m", program, "up", "--dir", str(directory), *arguments],
            stdout=subprocess.PIPE,
            stderr=errors,
            text=True,
            start_new_session=True,
        )
    try:
        assert child.stdout is not None
        lines = [child.stdout.readline() for _ in range(3)]
        page = re.fullmatch(r"status page:   (http://\S+)\n", lines[1])
        join = re.fullmatch(
            r"join with:     (ANABRANCH_URL='(\S+)' anabranch (?:worker|launch -- python train.py))\n", lines[2]
        )
        assert lines[0] == f"run directory: {directory}\n", log.read_text()
        assert page is not None
        assert join is not None
        yield Running(child, directory, join.group(1), join.group(2), page.group(1), log)
    finally:
        if child.poll() is None:
            child.kill()
        child.communicate()
