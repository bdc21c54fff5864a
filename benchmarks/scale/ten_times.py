"""Times the main commands and a worker's start, at a usual size and at ten times that, for README.md (17 minutes).

Each kind of size grows while the others stay small. With `python -m benchmarks.scale.ten_times files`, only that kind
is measured, and README.md stays as it is.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from benchmarks.common import machine
from benchmarks.common.tables import markdown, rewrite

PAGE = Path(__file__).with_name("README.md")
ANABRANCH = (sys.executable, "-m", "anabranch")
FACTOR = 10
PATIENCE_S = 600.0
POLL_S = 0.05


class Cost(NamedTuple):
    """A wall-clock time, and the peak memory of the largest process."""

    seconds: float
    peak_mb: float


Rows = Iterator[tuple[str, Cost]]


class Process:
    """A command in a project's folder, whose output goes to a file."""

    def __init__(self, project: Path, *words: str) -> None:
        self._began = time.monotonic()
        descriptor, name = tempfile.mkstemp(dir=project.parent, suffix=".log")
        self._log = Path(name)
        variables = os.environ | {"OMP_NUM_THREADS": "1"}
        streams = {"stdin": subprocess.DEVNULL, "stdout": descriptor, "stderr": descriptor}
        self.child = subprocess.Popen(words, cwd=project, env=variables, **streams)
        os.close(descriptor)

    @property
    def output(self) -> str:
        return self._log.read_text()

    def cost(self) -> Cost:
        """Wait for its end."""
        _, status, usage = os.wait4(self.child.pid, 0)
        self.child.returncode = os.waitstatus_to_exitcode(status)
        if self.child.returncode:
            raise RuntimeError(f"{self.child.args} has failed:\n{self.output}")
        return Cost(time.monotonic() - self._began, usage.ru_maxrss / 1024)

    def start_cost(self) -> Cost:
        """Return what the script, which has ended, has needed for its first steps."""
        return Cost(*json.loads(re.findall(r"^started (.*)", self.output, re.MULTILINE)[0]))


def script(kind: str, examples: int = 200_000, parameters: int = 40_000, steps: int = 6) -> tuple[str, ...]:
    return sys.executable, "train.py", kind, str(examples), str(parameters), str(steps)


def command(project: Path, *words: str) -> Cost:
    return Process(project, *ANABRANCH, *words).cost()


def until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited in vain until {what}")
        time.sleep(POLL_S)


@contextmanager
def hosted(project: Path) -> Iterator[Process]:
    host = Process(project, *ANABRANCH, "up", "--dir", "run", "--stay", "--page-port", "0")
    try:
        until(lambda: "waiting for" in host.output, "the host is ready")
        yield host
    finally:
        if host.child.returncode is None:
            host.child.kill()
            host.child.wait()


def stopped(host: Process) -> Cost:
    """Return the time that a host takes to end, and its peak memory since its start."""
    began = time.monotonic()
    host.child.send_signal(signal.SIGINT)
    peak_mb = host.cost().peak_mb
    return Cost(time.monotonic() - began, peak_mb)


def alone_and_launched(project: Path, name: str, words: tuple[str, ...], *, is_whole: bool = False) -> Rows:
    for how, prefix in (("alone", ()), ("launched", (*ANABRANCH, "launch", "run", "--"))):
        process = Process(project, *prefix, *words)
        whole = process.cost()
        yield f"{name}, {how}", whole if is_whole else process.start_cost()


def files(project: Path, count: int) -> Rows:
    """Half of them are source files, and the others are ignored ones."""
    for number in range(count):
        file = (
            project / f"{'data' if number % 2 else 'notes'}/{number // 100}/{number}.{'bin' if number % 2 else 'md'}"
        )
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"line {number}\n" * 100)
    (project / ".gitignore").write_text("*.bin\n")
    subprocess.run(["git", "init", "-q"], cwd=project, check=True)
    launch = ("launch", "--on", "local", "--remote-dir", str(project.parent / "remote"))
    yield "`launch --dry-run`", command(project, *launch, "--dry-run", "--", *script("loop"))
    for name in ("a first `launch --on`", "a second one"):
        yield name, command(project, *launch, "--", *script("loop"))


def examples(project: Path, count: int) -> Rows:
    with hosted(project):
        yield from alone_and_launched(project, "a Trainer's start", script("trainer", examples=count))
        yield from alone_and_launched(project, "a loop's start", script("loop", examples=count))


def parameters(project: Path, count: int) -> Rows:
    with hosted(project) as host:
        yield from alone_and_launched(project, "a Trainer's start", script("trainer", parameters=count))
        yield "the end of `up`", stopped(host)
    yield "`export`", command(project, "export", "run", "weights")
    yield "`report`", command(project, "report", "run")


def workers(project: Path, count: int) -> Rows:
    def live() -> int:
        status = Process(project, *ANABRANCH, "status", "run", "--json")
        status.cost()
        return int(json.loads(status.output).get("live", 0))

    (project / "hold").touch()
    with hosted(project) as host:
        words = (*ANABRANCH, "launch", "run", "--", *script("loop", steps=40))
        began = time.monotonic()
        launched = [Process(project, *words) for _ in range(count)]
        try:
            until(lambda: all("joined the run" in one.output for one in launched), "all workers have joined")
            joining_s = time.monotonic() - began
            until(lambda: live() == count, "the status has them")
            yield "`status`", command(project, "status", "run")
            (project / "hold").unlink()
            yield "the start of all", Cost(joining_s, max(one.cost().peak_mb for one in launched))
        finally:
            for one in launched:
                one.child.terminate()
        yield "the end of `up`", stopped(host)


def steps(project: Path, count: int) -> Rows:
    with hosted(project) as host:
        yield from alone_and_launched(project, "a whole loop", script("loop", steps=count), is_whole=True)
        yield "the end of `up`", stopped(host)
    for name in ("jobs", "events", "report"):
        yield f"`{name}`", command(project, name, "run")
    yield "`export`", command(project, "export", "run", "weights")


#: Each kind of size with its usual value.
SIZES: dict[Callable[[Path, int], Rows], int] = {
    files: 3000,
    examples: 400_000,
    parameters: 12_000_000,
    workers: 2,
    steps: 200,
}


def measure(kind: Callable[[Path, int], Rows], size: int) -> dict[str, Cost]:
    with tempfile.TemporaryDirectory() as folder:
        project = Path(folder, "project")
        project.mkdir()
        shutil.copy(Path(__file__).with_name("sized_script.py"), project / "train.py")
        return dict(kind(project, size))


def main(names: list[str]) -> None:
    lines = [["size", "what", "usual", "ten times", "time", "memory"]]
    for kind, size in SIZES.items():
        if names and kind.__name__ not in names:
            continue
        usual, large = measure(kind, size), measure(kind, FACTOR * size)
        for name in usual:
            costs = [f"{cost.seconds:.1f} s, {cost.peak_mb:,.0f} MB" for cost in (usual[name], large[name])]
            ratios = [f"{after / before:.1f}×" for before, after in zip(usual[name], large[name], strict=True)]
            lines.append([f"{size:,} {kind.__name__}", name, *costs, *ratios])
            sys.stderr.write(" | ".join(lines[-1]) + "\n")
    if not names:
        hardware = f"One run on {machine.processor()}, with {machine.cores()} cores for everything."
        rewrite(PAGE, f"{hardware}\n\n{markdown(lines)}", "ten times")


if __name__ == "__main__":
    main(sys.argv[1:])
