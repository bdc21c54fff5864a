"""What a test tells one of the plain loops about its machine, and what that loop records for the test."""

import json
import os
import signal
import time
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.wait import wait_until_sync


@dataclass
class Machine:
    name: str
    marks: str  # a folder that all machines share
    example_s: float = 0.0
    cues: dict = field(default_factory=dict)  # by step or "batch N": "join", "dawdle" or "mark" NAME, or a signal

    @classmethod
    def of_this_process(cls):
        return cls(**json.loads(os.environ["MACHINE"]))

    def mark(self, name=""):
        Path(self.marks, f"{name or self.name}.mark").touch()

    def follow_cues(self, step):
        for cue in filter(None, self.cues.get(str(step), "").split(", ")):
            self._act(*cue.split())

    def _act(self, action, name=""):
        if action == "join":  # The host needs a moment to hear of a worker whose script has begun.
            wait_until_sync(Path(self.marks, f"{name}.mark").exists, f"{name} is marked")
            time.sleep(0.5)
        elif action == "dawdle":  # until that mark exists, so that the job keeps making steps but does not end
            time.sleep(0.0 if Path(self.marks, f"{name}.mark").exists() else 0.6)
        else:
            self.mark(name)
        if action.startswith("SIG"):
            os.kill(os.getpid(), getattr(signal, action))


def record(name, value):
    """Append to a file, since a worker that joins would get the values of a variable from the others."""
    with Path(f"{name}.jsonl").open("a") as file:
        print(json.dumps(value), file=file)


def recorded(name):
    path = Path(f"{name}.jsonl")
    return list(map(json.loads, path.read_text().splitlines())) if path.exists() else []
