"""Runs a script alone, or launched on a temporary host that listens on loopback, and collects its results."""

from __future__ import annotations

import json
import os
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from anabranch.commands import children
from anabranch.errors import AnabranchError
from anabranch.queue.client.url import without_passwords

SCRIPT = "anabranch.commands.gpu_check.script"
VARIABLE = "GPU_CHECK_MACHINE"  # the result's path. Scripts with different arguments would be different jobs.
POLL_S = 0.05
SHOWN_LINES = 12  # of a failed process's log


def save_result(result: dict[str, Any]) -> None:
    """Called by the script."""
    Path(os.environ[VARIABLE]).write_text(json.dumps(result))


def meet_the_others() -> None:
    """Called by the script. A short job could otherwise end before its second worker has started."""
    own = Path(os.environ[VARIABLE])
    own.with_suffix(".awaited").unlink(missing_ok=True)
    while any(own.parent.glob("*.awaited")):
        time.sleep(POLL_S)


@dataclass
class Runs:
    """Runs a GPU check's training scripts, alone or on a temporary host, and collects their results."""

    folder: Path
    deadline: float  # on the monotonic clock
    environment: dict[str, str] = field(default_factory=dict)

    def new_folder(self) -> Path:
        return Path(tempfile.mkdtemp(dir=self.folder))

    def run(
        self,
        script: Sequence[str],
        workers: int = 0,
        host_options: Sequence[str] = (),
        launch_options: Sequence[str] = (),
    ) -> list[dict[str, Any]]:
        """Run a module with its arguments on so many `workers`, or alone. Raises `AnabranchError`."""
        folder = self.new_folder()
        results = [folder / f"script {number + 1}.json" for number in range(max(1, workers))]
        for result in results:
            result.with_suffix(".awaited").touch()
        with ExitStack() as stack:
            if workers:
                up = ["anabranch", "up", "--dir", str(folder / "run"), *host_options]
                host = self._start(up, folder / "host.json", stack)
                self._wait([host], lambda: b"ANABRANCH_URL" in host.log.read_bytes())
                script = [
                    "anabranch",
                    "launch",
                    str(folder / "run"),
                    *launch_options,
                    "--",
                    sys.executable,
                    "-m",
                    *script,
                ]
            started = [self._start(script, result, stack) for result in results]
            self._wait(started, lambda: all(child.process.poll() == 0 for child in started))
        return [json.loads(result.read_text()) for result in results]

    def _start(self, words: Sequence[str], result: Path, stack: ExitStack) -> children.Child:
        environment = self.environment | {VARIABLE: str(result)}
        child = children.start(result.stem, words, result.with_suffix(".log"), environment)
        stack.callback(children.end, [child])
        return child

    def _wait(self, started: list[children.Child], is_done: Callable[[], bool]) -> None:
        while not is_done():
            for child in started:
                status = child.process.poll()
                if status:
                    raise failure(child, f"ended with status {status}")
            if time.monotonic() > self.deadline:
                raise failure(started[0], "did not finish in time")
            time.sleep(POLL_S)


def failure(child: children.Child, what: str) -> AnabranchError:
    """Describe what happened to a process, with the end of its log."""
    lines = child.log.read_text(errors="replace").splitlines()[1:][-SHOWN_LINES:]  # The first is its pid.
    return AnabranchError(without_passwords("\n    ".join([f"{child.name} {what}", *lines])))
