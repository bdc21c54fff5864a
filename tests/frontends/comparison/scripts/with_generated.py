"""Runs a loop of `tests/support/training/generated_loops.py` as one machine of a comparison."""

import json
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

from tests.frontends.comparison.scripts.cues import Cues
from tests.frontends.comparison.scripts.options import Machine, Options
from tests.support.training.generated_loops import GeneratedLoop


@dataclass(frozen=True, repr=False)
class GeneratedOptions(Options):
    trainer: str = "generated"
    draw: int = 0
    including: tuple = ()

    @property
    def loop(self):
        return GeneratedLoop.drawn(self.draw, including=self.including, uniform=False)


def main():
    options, machine = GeneratedOptions(**json.loads(sys.argv[1])), Machine(**json.loads(sys.argv[2]))
    cues, tally = Cues(machine), Path(machine.folder, "tally")

    def note(event):
        with Path(machine.folder, f"{machine.name}.jsonl").open("a") as file:
            file.write(json.dumps(event) + "\n")
        if event[0] == "step":  # These cues count the job's steps, and not examples.
            cues.trained(max(0, event[1] + 1 - tally.stat().st_size))
            time.sleep(machine.example_s)
            cues.follow()

    cues.before_training()
    options.loop.run(SimpleNamespace(append=note))
    cues.after_training()


if __name__ == "__main__":
    main()
