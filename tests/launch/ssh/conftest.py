from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.support.network.machines import ROOT, Machines, network
from tests.support.wait import wait_until_sync

LONG_S = 240.0


@pytest.fixture(scope="module")
def all_machines(processes):
    with network() as net:
        yield Machines(net)


@pytest.fixture
def machines(all_machines):
    yield all_machines
    for process in all_machines.leftovers():
        with suppress(psutil.Error):
            process.kill()
    for name in ("gpu1", "gpu2"):
        all_machines.set_gpus(name, 1)


class Command:
    def __init__(self, process: subprocess.Popen, log: Path) -> None:
        self.process, self._log = process, log

    @property
    def said(self) -> str:
        return self._log.read_text()

    def until(self, condition, what: str) -> None:
        def holds():
            has_ended = self.process.poll() is not None
            found = condition()
            assert found or not has_ended, f"it has ended before {what}:\n{self.said}"
            return found

        try:
            wait_until_sync(holds, what, LONG_S)
        except AssertionError as error:
            error.add_note(self.said)
            raise

    def says(self, text: str, times: int = 1) -> None:
        self.until(lambda: self.said.count(text) >= times, f"it says {text!r}")

    def ends(self, status: int = 0) -> str:
        self.until(lambda: self.process.poll() is not None, "it ends")
        assert self.process.returncode == status, self.said
        assert "anabranch/launch/ssh" not in self.said, self.said
        return self.said


class Laptop:
    """A project with the paced loop as `train.py`."""

    def __init__(self, machines: Machines, folder: Path) -> None:
        self.machines, self.project = machines, folder / "my 'größe' $(touch x) \"project\""
        self.project.mkdir()
        shutil.copy(ROOT / "tests/support/training/paced_loop.py", self.project / "train.py")
        self.pace = machines.folder / f"{folder.name}.fast"
        self.variables = {"PACE_FILE": str(self.pace), "HOME": str(machines.home("laptop")), "PYTHONPATH": str(ROOT)}
        self.variables["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.commands: list[Command] = []

    def anabranch(self, *words: str) -> Command:
        log = self.project.parent / f"{len(self.commands)}.log"
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("ANABRANCH", "SSH"))}
        with log.open("wb") as out:
            process = subprocess.Popen(
                [*self.machines.laptop, sys.executable, "-m", "anabranch", *words],
                cwd=self.project,
                env=inherited | self.variables,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
            )
        self.commands.append(Command(process, log))
        return self.commands[-1]

    def launch(self, on: str, *options: str, arguments=()) -> Command:
        environment = ["--python", self.machines.python, "--env", "PACE_FILE"]
        return self.anabranch("launch", "--on", on, *environment, *options, "--", "python", "train.py", *arguments)

    def type(self, line: str) -> Command:
        """Run a line of the manual. The machines have no index from which to build an environment."""
        _, command, *words = line.split()
        environment = ["--python", self.machines.python, "--env", "PACE_FILE"] if command == "launch" else []
        return self.anabranch(command, *environment, *words)

    def log(self, worker: str, launch: int = 1) -> str:
        file = self.project / f".anabranch/{launch}/logs/{worker}.log"
        return file.read_text() if file.exists() else ""

    def joined(self, *workers: str, times: int = 1) -> None:
        logs = self.commands[-1].until
        logs(lambda: all(self.log(one).count("joined the run") >= times for one in workers), f"{workers} have joined")

    def scripts(self, machine: str) -> list[psutil.Process]:
        return [one for one in self.machines.net.processes(machine) if one.info["line"].startswith("python train.py")]

    def result(self, folder: str = ".", slope: float = 3.0) -> dict:
        result = json.loads((self.project / folder / "out/result.json").read_text())
        assert result["slope"] == pytest.approx(slope, abs=0.2)
        return result

    def no_process_is_left(self) -> None:
        try:
            wait_until_sync(lambda: not self.machines.leftovers(), "no process is left")
        except AssertionError as error:
            error.add_note("\n".join(one.info["line"] for one in self.machines.leftovers()))
            raise


@pytest.fixture
def laptop(machines, tmp_path):
    yield (made := Laptop(machines, tmp_path))
    for command in made.commands:
        command.process.kill()
        command.process.wait()
