"""Logs to W&B in one process, which loses the lead and gets it back."""

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import torch
import wandb

from anabranch.hook.trackers import wandb_runs
from anabranch.hook.trackers.runs import script_runs

wandb_runs.watch(wandb)
number = 0
job = SimpleNamespace(
    agree=lambda _, run_id: run_id,
    decline=print,
    is_writer=lambda _: number % 10 < 5,
    is_sender=lambda: True,
    position=lambda: number,
    delaying=nullcontext,
    show=print,
)
model = torch.nn.Linear(1, 1)
torch.save(model.state_dict(), "model.pt")
wandb.init(project="project", settings=wandb.Settings(silent=True))
wandb.watch(model, log_freq=1)
with script_runs.shared_in(job):
    for number in range(24):
        model(torch.ones(1)).backward()
        wandb.log({"number": torch.tensor(number)})
        if number in (6, 7):
            artifact = wandb.Artifact("model", "model")
            artifact.add_file("model.pt")
            wandb.log_artifact(artifact).wait()
            artifact.wait()
            assert len(list(Path("artifacts/staging").iterdir())) == 1
        if number == 8:
            wandb.log_artifact("missing.pt")
assert Path("model.pt").exists()
