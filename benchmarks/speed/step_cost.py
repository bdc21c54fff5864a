"""What `launch` adds to a step of the Trainer, Lightning and `share`. It writes README.md.

    python -m tests.support.training.standin python -m benchmarks.speed.step_cost

Each script runs alone and as the one worker of a real host. Its kernels are emulated: on the CPU by a sleep, and on
the simulated accelerator by its queue. Times come from the CPU, because that device runs each operation in Python.
"""

from __future__ import annotations

import math
import sys
import tempfile
import threading
import time
from collections import Counter
from functools import partialmethod
from pathlib import Path
from statistics import fmean, median

import numpy as np
import torch
from torch.utils.data import DataLoader

from anabranch.commands.gpu_check.runs import Runs, save_result
from anabranch.commands.gpu_check.script import BATCH, examples, with_share, with_trainer
from anabranch.workers.member.learner import Learner
from benchmarks.common.tables import markdown, rewrite

STEPS = {130: 50, 30: 100, 10: 200}  # by milliseconds, in this order
WARM_UP = 15  # steps at each pace
TENSORS = 64
WIDTH = 64  # A much smaller model would stay in float32, and so take another path than real models.
RARELY = ["--set", "rounds.inner_steps=128"]  # By default, nearly every step synchronizes one of eight fragments.
PAGE = Path(__file__).with_name("README.md")


class Model(torch.nn.Module):
    """Only one of its trained tensors gets a gradient, so that the script's own time is small and steady."""

    def __init__(self, step):
        super().__init__()
        self.weights = torch.nn.ParameterList(torch.randn(WIDTH, WIDTH) for _ in range(TENSORS))
        self._step = step

    def forward(self, input_ids, labels):
        if torch.is_grad_enabled():
            self._step()
        return {"loss": (input_ids.float() @ self.weights[0] - labels).square().mean()}


def with_lightning(model, optimizer, data, device):
    import pytorch_lightning as pl

    class Module(pl.LightningModule):
        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def configure_optimizers(self):
            return optimizer

    module, where = Module(), {"accelerator": "cpu"} if device.type == "cpu" else torch.standin.for_lightning()
    module.model = model
    pl.Trainer(max_epochs=1, gradient_clip_val=1.0, barebones=True, **where).fit(module, DataLoader(data, BATCH))


SCRIPTS = {"Trainer": with_trainer, "Lightning": with_lightning, "share": with_share}


def script(kind, device):
    """Saves each step's CPU seconds in the training thread, its waits, and snapshots or adoptions.

    The last figure counts those that began with a base in host memory, as each fragment's first ones do.
    """
    paces, marks, calls = [ms for ms, count in STEPS.items() for _ in range(count)], [], Counter()

    def counted(learner, usual, *args):
        is_moving = device != "cpu" and len(learner.packed._on_device) < len(learner.ledger)
        calls.update(all=1, moving=is_moving)
        return usual(learner, *args)

    for name in ("_prepare_update", "_adopt"):
        setattr(Learner, name, partialmethod(counted, getattr(Learner, name)))

    def step():
        waits = torch.standin.waits[threading.current_thread()]
        marks.append([time.thread_time(), waits, calls["all"], calls["moving"]])
        (time.sleep if device == "cpu" else torch.standin.launch)(paces[min(len(marks), len(paces)) - 1] / 1000)

    torch.manual_seed(0)
    model = Model(step).to(device)
    SCRIPTS[kind](
        model, torch.optim.AdamW(model.parameters()), examples(len(paces) * BATCH, WIDTH), torch.device(device)
    )
    steps = list(zip(paces, np.diff(marks, axis=0).tolist(), strict=False))
    save_result({str(ms): [one for pace, one in steps if pace == ms][WARM_UP:] for ms in STEPS})


def cells(alone, launched, queued_alone, queued, rarely):
    between = [step for step in rarely if not step[2]]
    usual = median(step[0] for step in alone)
    added = [usual, *(median(step[0] for step in steps) - usual for steps in (between, launched))]
    waits = median(step[1] for step in queued_alone)
    queued = [step for step in queued if not step[3]]
    free = fmean(step[1] <= waits for step in queued)
    more = fmean(step[1] for step in queued) - waits
    return [*(f"{1000 * seconds:.1f}" for seconds in added), f"{more:.2f}", f"{100 * free:.0f} %"]


def main():
    if not hasattr(torch, "standin"):
        sys.exit("the simulated accelerator is missing: run `make bench-steps`")
    head = ["script, step", "alone, ms", "added between synchronizations, ms", "added with them, ms"]
    lines = [[*head, "added waits per step", "steps without one"]]
    with tempfile.TemporaryDirectory() as folder:
        runs = Runs(Path(folder), math.inf)
        for kind in SCRIPTS:
            results = [runs.run([__spec__.name, kind, on], n)[0] for on in ("cpu", "standin:0") for n in (0, 1)]
            results += runs.run([__spec__.name, kind, "cpu"], 1, RARELY)
            lines += [[f"{kind}, {ms} ms", *cells(*(one[str(ms)] for one in results))] for ms in sorted(STEPS)]
            sys.stderr.write(markdown([lines[0], *lines[-len(STEPS) :]]) + "\n")
    rewrite(PAGE, markdown(lines), "step cost")


if __name__ == "__main__":
    script(*sys.argv[1:]) if sys.argv[1:] else main()
