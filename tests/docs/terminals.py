"""Types the manual's lines into shells whose home is empty."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

ROOT = Path(__file__).parents[2]
LONG_S = 400.0  # several processes that each import torch, on a busy machine
HERE = {  # the only changes to the lines, besides the URL
    "--host 0.0.0.0 --port 6379 --page-port 8765": "--host 127.0.0.1 --tls",
    "examples/train.py": "examples/train.py --examples 512 --epochs 2",
    "torchrun": "python -m torch.distributed.run",  # Its program belongs to the tests' environment.
}
# After each installation, pip would parse the requirements of all the tests' packages, only to print warnings.
# It reads this variable inverted, so that 0 turns the search off.
PIP_OPTIONS = {"PIP_NO_WARN_CONFLICTS": "0", "PIP_DISABLE_PIP_VERSION_CHECK": "1"}


class Terminals:
    """Runs each line in a shell of its own, in a folder whose parent is the home."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder, self._stack, self._started = folder, stack, 0
        self.url = self.setup = ""

    def start(self, line: str) -> tuple[subprocess.Popen[bytes], Path]:
        for written, here in HERE.items():
            line = line.replace(written, here)
        line = re.sub(r"rediss://[^']+", self.url, line)
        self._started += 1
        log = self.folder.parent / f"{self._started}.log"
        environment = {
            name: value for name, value in os.environ.items() if not name.startswith(("PYTHONPATH", "XDG_"))
        } | PIP_OPTIONS
        with log.open("wb") as out:
            process = subprocess.Popen(
                f"{self.setup}\nexec env {line}",
                shell=True,
                cwd=self.folder,
                stdout=out,
                stderr=out,
                env=environment | {"OMP_NUM_THREADS": "1", "HOME": str(self.folder.parent)},
                start_new_session=True,
            )
        self._stack.enter_context(process)
        self._stack.callback(_kill, process)
        return process, log

    def run(self, *lines: str) -> str:
        """Run the lines at the same time, and return their output."""
        started = [self.start(line) for line in lines]
        for process, log in started:
            assert process.wait(LONG_S) == 0, f"{process.args}\n{log.read_text()}"
        return "".join(log.read_text() for _, log in started)

    def weights(self, folder: str) -> np.ndarray:
        tensors = load_file(self.folder / folder / "model.safetensors")
        return np.concatenate([tensors[name].ravel() for name in sorted(tensors)])


def _kill(process: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
