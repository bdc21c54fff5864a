"""Starts the scripts of `job_scripts.py`, or of a module like it, under `anabranch launch`."""

import json
import subprocess
import sys
from collections import Counter

from anabranch.frontends import ATTACH
from anabranch.hook.options import LaunchOptions
from tests.support.training import job_scripts
from tests.support.wait import wait_until_sync
from tests.support.zygote import ForkedTrainer

LAUNCH = [sys.executable, "-s", "-m", "anabranch", "launch"]  # With -s, `warm` leaves it a real process.
PATIENT = ["--set", "workers.heartbeat_s=3"]  # Starting interpreters keep both cores busy.
LIMIT_S = 150


class Workers:
    def __init__(self, folder, stack):
        self.folder, self._stack, self.processes = folder, stack, {}
        self.script = job_scripts
        self.forks = False  # whether scripts skip the launcher and their imports

    def start(self, url, name, kind="trainer", before=(), **options):
        script = [sys.executable, *before, self.script.__file__, kind, self.folder, name, json.dumps(options)]
        log = self._stack.enter_context((self.folder / f"{name}.log").open("w"))
        command = [*LAUNCH, url, "--name", name, "--ignore", "4", "--", *script] if url else script
        if self.forks:
            launch = LaunchOptions(
                str(self.folder / f"{name}.started"), name, id=name, ignore=["4"], integration=ATTACH
            )
            command = [sys.executable, "-m", "tests.frontends.comparison.launched", self.script.__name__, *script[2:]]
            process = ForkedTrainer(command, env=launch.environment(url), stdout=log, stderr=log)
        else:
            process = subprocess.Popen(command, stdout=log, stderr=log)
        self.processes[name] = process
        self._stack.callback(process.wait)
        self._stack.callback(process.terminate)

    def together(self, url, names, kind="trainer", **options):
        for name in names:
            self.start(url, name, kind, gate=str(self.folder / "go"), **options)
        wait_until_sync(lambda: len(list(self.folder.glob("go.*"))) == len(names), "all have loaded", LIMIT_S)
        (self.folder / "go").touch()

    def log(self, name):
        return (self.folder / f"{name}.log").read_text()

    def result(self, name, rank=""):
        assert self.processes[name].wait(LIMIT_S) == 0, self.log(name)
        return json.loads((self.folder / f"{name}{rank}.json").read_text())

    def steps(self, name):
        path = self.folder / f"{name}.steps"
        return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def examples(self, *names):
        return Counter(number for name in names for step in self.steps(name) for number in step["examples"])
