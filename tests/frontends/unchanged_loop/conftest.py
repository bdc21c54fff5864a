import json
import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

from anabranch.frontends.unchanged_loop.patches.kernels import bind_functions_late
from tests.support.training import unchanged_loops
from tests.support.up import LOCAL_STEPS, WITHOUT_REGROUPING, up
from tests.support.wait import wait_until_sync
from tests.support.zygote import Forked

LIMIT_S = 150

with_local_steps = pytest.mark.parametrize("machines", [LOCAL_STEPS], indirect=True, ids=["local steps"])

bind_functions_late()  # A launch does this before the script's imports.


def seeds(in_ci, in_release):
    first, _, last = os.environ.get("ANABRANCH_LOOP_SEEDS", "").partition("-")
    if first:
        return list(range(int(first), int(last or first) + 1))
    return [seed if seed < in_ci else pytest.param(seed, marks=pytest.mark.release) for seed in range(in_release)]


class Machines:
    """Starts a loop of `unchanged_loops.py` alone or as a worker, and reads its notes."""

    def __init__(self, host, folder, stack):
        self.host = host
        self.folder = folder
        self.options = []  # of every launch
        self._stack = stack
        self._processes = {}

    def start(self, name, loop, loss="mean", **quirks):
        variables = {"NOTES": str(self.folder), "QUIRKS": json.dumps(quirks)}
        self.run(name, [unchanged_loops.__file__, loop], loss, variables)

    def run(self, name, arguments, loss, variables, folder=None):
        command = [sys.executable, *arguments]
        if name != "alone":
            options = [*self.options, "--loss", loss] if loss else self.options
            command = [sys.executable, "-m", "anabranch", "launch", self.host.url, "--name", name, *options, *command]
        environment = os.environ | variables | {"MACHINE": name}
        log = self._stack.enter_context((self.folder / f"{name}.log").open("w"))
        process = Forked(command, env=environment, cwd=folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self._processes[name] = process
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)

    def together(self, loop, loss="mean", a=None, b=None):
        """Start it alone and on both machines. The machine "a" joins first, so that it leads."""
        self.start("alone", loop)
        self.start("a", loop, loss, meets="ab", **a or {})
        self.until(lambda: (self.folder / "a.joined").exists(), "a has joined")
        self.start("b", loop, loss, meets="ab", **b or {})

    def restart_host(self, how):
        self.host.child.send_signal(how)
        self.host.child.wait(LIMIT_S)
        self.host = self._stack.enter_context(up(self.host.directory, "--stay", program=WITHOUT_REGROUPING))

    def start_other_host(self, number=1):
        self.host = self._stack.enter_context(
            up(self.folder / f"other-run-{number}", "--stay", program=WITHOUT_REGROUPING)
        )

    def until(self, condition, what):
        def holds():
            have_ended = all(process.poll() is not None for process in self._processes.values())
            is_met = condition()
            assert is_met or not have_ended, f"all scripts have ended before {what}"
            return is_met

        try:
            wait_until_sync(holds, what, LIMIT_S)
        except AssertionError as error:
            error.add_note(self.logs())
            raise

    def has_ended(self, name):
        return self._processes[name].poll() is not None

    def status(self, name):
        self.until(lambda: self.has_ended(name), f"{name} has ended")
        return self._processes[name].returncode

    def ends(self, name, status=0):
        """Return its output."""
        assert self.status(name) == status, self.logs()
        return self.log(name)

    def all_succeed(self):
        for name in self._processes:
            self.ends(name)

    def log(self, name):
        return (self.folder / f"{name}.log").read_text()

    def logs(self):
        return "\n".join([*(f"--- {name}\n{self.log(name)}" for name in self._processes), self.host.log.read_text()])

    def notes(self, name, key):
        path = self.folder / f"{name}.notes"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [fields[key] for fields in map(json.loads, lines) if key in fields]

    def sizes(self, name):
        return [len(numbers) for numbers in self.notes(name, "numbers")]

    def share_of_examples(self):
        """Return the examples of both workers, relative to those of the script alone."""
        return (sum(self.sizes("a")) + sum(self.sizes("b"))) / sum(self.sizes("alone"))

    def error_ratio(self, name="a", evaluation=-1):
        return self.notes(name, "error")[evaluation] / self.notes("alone", "error")[evaluation]

    def has_learned(self, name="a"):
        """The untrained error is over ten times that of the script alone. Such short steps merge rarely, and how
        rarely depends on the machine's load, so the quality is measured elsewhere (docs/design/quality.md)."""
        return self.error_ratio(name) < 2


@pytest.fixture
def machines(warm, tmp_path, request):
    options = ["--stay", "--archive-mb", "10", *getattr(request, "param", [])]
    with up(tmp_path / "run", *options, program=WITHOUT_REGROUPING) as host, ExitStack() as stack:
        yield Machines(host, tmp_path, stack)
