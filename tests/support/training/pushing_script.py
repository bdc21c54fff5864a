"""`python pushing_script.py loop|share|trainer`: pushes to a stand-in for the Hub during and after its training.

Its steps crawl until two workers have trained. It notes the id of its run in MLflow before it has a job.
"""

import os
import sys
import time
from pathlib import Path

import hub_stand_in
import torch

import anabranch

FOLDER = Path(os.environ["NOTES"])
NAME = os.environ["MACHINE"]
EPOCHS = 3

hub_stand_in.serve(FOLDER / "hub")
os.environ.update(MLFLOW_ALLOW_FILE_STORE="true", MLFLOW_TRACKING_URI=(FOLDER / "mlruns").as_uri())

import mlflow  # noqa: E402
from huggingface_hub import upload_file  # noqa: E402


class Net(torch.nn.Linear):
    def forward(self, x):
        time.sleep(0.01 if len(list(FOLDER.glob("*.trains"))) == 2 else 0.3)
        return {"loss": (super().forward(x) - x).square().mean()}


def push(message):
    upload_file(path_or_fileobj=NAME.encode(), path_in_repo="sender", repo_id="user/model", commit_message=message)


def step(x):
    model(x)["loss"].backward()
    optimizer.step()
    optimizer.zero_grad()


def loop():
    for epoch in range(EPOCHS):
        model.train()
        for x in loader:
            step(x)
        model.eval()
        push(f"epoch {epoch}")


def share():
    job = anabranch.share(model, optimizer, loader, epochs=EPOCHS)
    for _ in job.epochs():
        for x in job.batches():
            step(x)
    if job.is_writer:
        push("by the writer")


def trainer():
    from transformers import Trainer, TrainingArguments

    options = {"num_train_epochs": EPOCHS, "save_strategy": "no", "disable_tqdm": True, "logging_steps": 20}
    arguments = TrainingArguments(FOLDER / NAME, report_to="mlflow", use_cpu=True, **options)
    Trainer(model, arguments, train_dataset=[{"x": x} for x in data], optimizers=(optimizer, None)).train()


torch.manual_seed(0)
model, data = Net(4, 4), torch.randn(800, 4)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
optimizer.register_step_post_hook(lambda *_: (FOLDER / f"{NAME}.trains").touch())
loader = torch.utils.data.DataLoader(data, 8)
with mlflow.start_run() as run:
    (FOLDER / f"{NAME}.run").write_text(run.info.run_id)
    globals()[sys.argv[1]]()
push("the end")
if NAME == "b":
    while not (FOLDER / "a.has_tested").exists():
        time.sleep(0.05)
with mlflow.start_run():  # as the Trainer's `evaluate` does after `train`
    mlflow.log_metric("test_loss", 1.0)
(FOLDER / f"{NAME}.has_tested").touch()
if anabranch.is_sender():
    (FOLDER / f"{NAME}.sender").touch()
