"""Runs a script of this folder alone, and on the workers of a job with the default method, lockstep."""

import json
import math
import os
import signal
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass, field

import pytest

from anabranch.frontends import ATTACH
from anabranch.hook.options import LaunchOptions
from tests.support.up import up
from tests.support.wait import wait_until_sync
from tests.support.zygote import ForkedTrainer

SETTINGS = ["--set", "workers.heartbeat_s=1.5", "--set", "leader.lease_s=3"]
HOST = f"{__package__}.host"
ROUNDING = 1e-4  # of the way that the weights move


@dataclass
class Result:
    """What a script has left behind."""

    output: str
    moved: list
    made: list  # the numbers of the steps that it has made itself
    examples: int  # that it has trained
    scale: float | None
    log: list
    statistics: list = field(default_factory=list)  # of its BatchNorm
    early: list = field(default_factory=list)  # the steps in which it has sent during its backward pass

    def logged(self, name):
        return {entry["step"]: entry[name] for entry in self.log if name in entry}

    def distance_to(self, other):
        return math.dist(self.moved, other.moved) / math.hypot(*other.moved)


class Fleet:
    """A host and its workers, which end when `stack` closes. All run the script with the same `options`."""

    def __init__(self, folder, stack, script="script", settings=(), declared_loss="", host=HOST, **options):
        """`declared_loss` is the launches' `--loss`, and `host` the module that serves as `anabranch`."""
        self.folder = folder
        self._stack = stack
        self._script = script
        self._settings = settings
        self._loss = declared_loss
        self._host_program = host
        self._options = options
        self.processes = {}
        self.start("alone", is_alone=True)
        self.start_host()

    def start_host(self, *settings):
        host = up(self.folder / "run", *SETTINGS, *self._settings, *settings, program=self._host_program)
        self.host = self._stack.enter_context(host)

    def kill_and_restart_host(self, with_server=True):
        (os.killpg if with_server else os.kill)(self.host.child.pid, signal.SIGKILL)
        self.host.child.wait()
        self.start_host()

    def start(self, name, is_alone=False, home=None, link="", **machine):
        """`home` names the machine whose folder it uses, and `link` holds limits for its URL."""
        words = [f"{__package__}.{self._script}", json.dumps(self._options)]
        environment = dict(os.environ)
        if not is_alone:
            words.insert(0, "tests.frontends.comparison.launched")
            launch = LaunchOptions(
                str(self.folder / f"{name}.started"), integration=ATTACH, name=name, loss=self._loss
            )
            environment = launch.environment(self.host.url + link)
        environment["MACHINE"] = json.dumps({"name": name, "marks": str(self.folder), **machine})
        home = self.folder / (home or name)
        home.mkdir(exist_ok=True)
        with (home / "output.log").open("w") as log:
            process = ForkedTrainer(
                [sys.executable, "-m", *words],
                env=environment,
                cwd=home,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.processes[name] = process, home
        self._stack.callback(_end, process)

    def start_together(self, **machines):
        """Start these machines, which wait for each other in their first step."""
        meeting = ", ".join(f"join {name}-began" for name in machines)
        for name, machine in machines.items():
            self.start(name, **machine | {"cues": {"1": meeting} | machine.get("cues", {})})

    def mark(self, name):
        (self.folder / f"{name}.mark").touch()

    def await_mark(self, name):
        self.until((self.folder / f"{name}.mark").exists, f"{name} is marked")

    def await_log(self, text):
        self.until(lambda: text in self.host.log.read_text(), f"the host says {text!r}")

    def until(self, condition, what):
        """Wait for the condition, and fail at once if a script or the host crashes."""

        def crashed():
            statuses = [process.poll() for process, _ in self.processes.values()]
            return 1 in [*statuses, self.host.child.poll()]

        with suppress(AssertionError):
            wait_until_sync(lambda: condition() or crashed(), what)
        if not condition():
            logs = [home / "output.log" for _, home in self.processes.values()]
            pytest.fail(
                "\n\n".join([f"not true: {what}", *(log.read_text()[-3000:] for log in [*logs, self.host.log])])
            )

    def send(self, name, number):
        self.processes[name][0].send_signal(number)

    def status_of(self, name):
        process, _ = self.processes[name]
        self.until(lambda: process.poll() is not None, f"{name} has ended")
        return process.poll()

    def output_of(self, name):
        return (self.processes[name][1] / "output.log").read_text()

    def result(self, name):
        assert self.status_of(name) == 0, self.output_of(name)
        return Result(self.output_of(name), **json.loads((self.processes[name][1] / "result.json").read_text()))

    def expect_the_model_of_the_script_alone(self, *names, within=ROUNDING):
        """Return the workers' results, after checking that all have one model and have made no step twice."""
        results = [self.result(name) for name in names]
        for result in results:
            assert result.moved == results[0].moved
            assert result.made == sorted(set(result.made))
        assert results[0].distance_to(self.result("alone")) < within
        return results


def _end(process):
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.kill()
    process.wait()
