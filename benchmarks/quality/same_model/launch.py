"""Launches a fine-tuning with real processes on loopback. The script is `trainer_script.py`."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import torch

from benchmarks.quality.same_model.fine_tunings import FineTuning

ANABRANCH = [sys.executable, "-m", "anabranch"]
ROOT = Path(__file__).parents[3]
SCRIPT = Path(__file__).with_name("trainer_script.py")
PATIENCE_S = 1800


def launch(job: FineTuning, seed: int, speeds: Sequence[float], package: Path = ROOT) -> torch.nn.Module:
    """Return the trained model. `package` is the folder that contains the `anabranch` to test."""
    with tempfile.TemporaryDirectory() as temporary, ExitStack() as stack:
        folder = Path(temporary)
        (folder / "anabranch").symlink_to(package.resolve() / "anabranch")
        (folder / "benchmarks").symlink_to(ROOT / "benchmarks")
        environment = os.environ | {"PYTHONPATH": temporary}

        def start(name: str, *words: object) -> subprocess.Popen[bytes]:
            (folder / name).mkdir(exist_ok=True)
            log = stack.enter_context((folder / f"{name}.log").open("w"))
            command = [*ANABRANCH, *map(str, words)]
            process = subprocess.Popen(command, cwd=folder / name, env=environment, stdout=log, stderr=log)
            stack.callback(stack.enter_context(process).terminate)
            return process

        host = start("host", "up", "--dir", "run", "--stay")
        ask = [*ANABRANCH, "url", "host/run", "--bare"]
        while (answer := subprocess.run(ask, cwd=folder, capture_output=True, text=True, check=False)).returncode:
            if host.poll() is not None:
                raise RuntimeError((folder / "host.log").read_text())
            time.sleep(1)
        environment["ANABRANCH_URL"] = answer.stdout.strip()
        script = [sys.executable, SCRIPT, type(job).__name__, job.folders.data.resolve(), seed, *speeds]
        workers = [start(str(number), "launch", "--", *script) for number in range(len(speeds))]
        for number, worker in enumerate(workers):
            if worker.wait(PATIENCE_S):
                raise RuntimeError((folder / f"{number}.log").read_text())
        model = job.model()
        model.load_state_dict(torch.load(folder / "0" / "weights.pt", weights_only=True))
        return model
