"""Lets the machines of a test act at given points of their common work, however fast each of them is.

A cue is `[examples, action, *arguments]`. It is followed in the first forward pass after all machines together have
trained so many examples. A machine follows none before its first step, except that `start` delays its training.

What a machine has done is kept in files. A loop with `share` would give its variables to a worker that skips steps.
"""

import os
import signal
import time
from pathlib import Path


class Cues:
    def __init__(self, machine):
        self._name, self._folder = machine.name, Path(machine.folder)
        self._start = max((examples for examples, action, *_ in machine.cues if action == "start"), default=0)
        self._cues = sorted((cue for cue in machine.cues if cue[1] != "start"), key=lambda cue: cue[0])
        self._tally = self._folder / "tally"  # one byte for each example that any machine has trained
        self._tally.touch()
        self.use_up_the_time = None  # set by a script that has a time limit

    def before_training(self):
        self._until(lambda: self._examples() >= self._start)

    def trained(self, examples):
        with self._tally.open("ab") as tally:
            tally.write(bytes(examples))
        self._own_file("trained").touch()
        self._mark("trains")

    def after_training(self):
        self._mark("has finished")

    def follow(self):
        if not self._own_file("trained").exists():
            return
        for number, (examples, action, *arguments) in enumerate(self._cues):
            if self._examples() < examples:
                return
            if not (followed := self._own_file(f"followed {number}")).exists():
                followed.touch()
                getattr(self, f"_{action}")(*arguments)

    def _own_file(self, what):
        """A machine that starts again is another process."""
        return self._folder / f"process {os.getpid()} has {what}"

    def _wait(self, mark):
        self._until((self._folder / f"{mark}.mark").exists)

    def _stall(self, examples):
        """Do nothing while the others train so many examples."""
        end = self._examples() + examples
        self._mark("stalls")
        self._until(lambda: self._examples() >= end)

    def _signal(self, name):
        self._mark("leaves")
        os.kill(os.getpid(), getattr(signal, name))

    def _time_out(self):
        self._mark("leaves")
        self.use_up_the_time()

    def _mark(self, what):
        (self._folder / f"{self._name} {what}.mark").touch()

    def _examples(self):
        return self._tally.stat().st_size

    def _until(self, condition):
        """A job that stops early may be over first. The test has the time limit, and kills its scripts."""
        while not condition() and not any(self._folder.glob("* has finished.mark")):
            time.sleep(0.01)
