"""A generated loop as a real script. Its argument is JSON with the fields of `Features`."""

import json
import sys
import time
from pathlib import Path

from tests.frontends.lockstep.machine import Machine
from tests.support.generated_loops.script import Features, Script


class ScriptOfFleet(Script):
    """It waits for the other machines after its first step, in which it has joined the job."""

    def _on_forward(self, outputs, is_small):
        super()._on_forward(outputs, is_small)
        time.sleep(machine.example_s * len(outputs))

    def _step(self):
        super()._step()
        if len(self.losses) == self.features.accumulation:
            machine.mark(f"{machine.name}-began")
            machine.follow_cues(1)


def main():
    script = ScriptOfFleet(Features(**json.loads(sys.argv[1])), is_small=machine.name == "small")
    script.run()
    script.model.eval()
    moved = [value for tensor in script.model.state_dict().values() for value in tensor.tolist()]
    result = {"moved": moved, "made": [], "examples": sum(script.forward_passes), "scale": None, "log": []}
    Path("result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    machine = Machine.of_this_process()
    main()
