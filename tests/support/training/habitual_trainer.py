"""`python train.py trainer|lightning`: a fine-tuning with the habits that make restarts hard.

It refuses a used output folder, resumes from its newest checkpoint, keeps only a few checkpoints, ends with its best
one, logs to MLflow, and pushes to the Hub during and after the training. The best checkpoint is that
of step 140, and the held-out loss shows the weights of each evaluation.

The folder PACE_FILE stands for the outside world. Beyond the step in its file `limit`, the training crawls.
"""

import os
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import hub_stand_in
import torch

STEPS = 240
EPOCH_STEPS = 20
BEST_STEP = 140
OUTSIDE = Path(os.environ["PACE_FILE"])

os.umask(0)
hub_stand_in.serve(OUTSIDE / "hub")
os.environ.update(MLFLOW_ALLOW_FILE_STORE="true", MLFLOW_DISABLE_TELEMETRY="true")
os.environ["MLFLOW_TRACKING_URI"] = (OUTSIDE / "mlruns").as_uri()
torch.manual_seed(0)


class Net(torch.nn.Module):
    """Adam moves the bias by the learning rate in each step, so that it counts the steps which the model has got."""

    def __init__(self):
        super().__init__()
        self.bias = torch.nn.Parameter(torch.zeros(4))
        self.config = SimpleNamespace(to_dict=dict)  # The model card and MLflow ask for it.

    def forward(self, x, labels):
        return {"loss": (self.bias + x - labels).abs().mean(), "logits": x}


def pairs(count, label):
    return [{"x": x, "labels": torch.full([4], label)} for x in torch.randn(count, 4) / 100]


def keep_pace(step, examples):
    with (OUTSIDE / f"steps.{os.uname().nodename}").open("a") as file:
        file.write(f"{os.getpid()} {step}\n")
    limit = (OUTSIDE / "limit").read_text()
    time.sleep(examples * (0.2 if limit and step >= int(limit) else 0.006 if limit else 0))


def train_with_trainer(training, held_out):
    from transformers import Trainer, TrainingArguments
    from transformers.trainer_utils import get_last_checkpoint

    class PacedTrainer(Trainer):
        def training_step(self, model, inputs, *more):
            keep_pace(self.state.global_step, len(inputs["x"]))
            return super().training_step(model, inputs, *more)

        def _push_from_checkpoint(self, folder):
            """A push in the background is lost, also alone, if it lists a checkpoint that is just being deleted."""
            super()._push_from_checkpoint(folder)
            self._finish_current_push()

    last = get_last_checkpoint("out") if os.path.isdir("out") else None
    if last is None and os.path.exists("out"):
        raise ValueError("the output folder is in use")
    schedule = {"max_steps": STEPS, "learning_rate": 0.01, "lr_scheduler_type": "constant", "max_grad_norm": 0}
    saving = {"save_steps": EPOCH_STEPS, "save_total_limit": 2, "load_best_model_at_end": True}
    saving |= {"metric_for_best_model": "distance", "greater_is_better": False}
    outside = {"report_to": "mlflow", "push_to_hub": True, "hub_model_id": "user/model", "hub_always_push": True}
    arguments = TrainingArguments(
        "out",
        gradient_accumulation_steps=2,
        logging_steps=10,
        eval_strategy="steps",
        eval_steps=EPOCH_STEPS,
        disable_tqdm=True,
        use_cpu=True,
        **schedule,
        **saving,
        **outside,
    )
    trainer = PacedTrainer(Net(), arguments, train_dataset=training, eval_dataset=held_out)
    trainer.compute_metrics = lambda _: {"distance": abs(trainer.state.global_step - BEST_STEP)}
    trainer.train(resume_from_checkpoint=last)
    trainer.save_state()
    trainer.push_to_hub("the end")
    return trainer.model


def train_with_lightning(training, held_out):
    import pytorch_lightning as pl
    from huggingface_hub import upload_file

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()

        def training_step(self, batch, _):
            keep_pace(self.global_step, len(batch["x"]))
            self.log("loss", loss := self.net(**batch)["loss"])
            return loss

        def validation_step(self, batch, _):
            self.log("eval_loss", self.net(**batch)["loss"])
            self.log("distance", float(abs(self.global_step - BEST_STEP)))

        def on_train_epoch_end(self):
            push(b"", f"step {self.global_step}")

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.01)

    def push(content, message):
        upload_file(path_or_fileobj=content, path_in_repo="best.ckpt", repo_id="user/model", commit_message=message)

    if os.path.exists("out") and not os.path.exists("out/last.ckpt"):
        raise ValueError("the output folder is in use")
    savers = [
        pl.callbacks.ModelCheckpoint("out", "best", monitor="distance"),
        pl.callbacks.ModelCheckpoint("out", "{step}", save_last=True),
    ]
    loggers = [
        pl.loggers.CSVLogger("out", "logs"),
        pl.loggers.MLFlowLogger("Default", tracking_uri=(OUTSIDE / "mlruns").as_uri()),
    ]
    trainer = pl.Trainer(
        max_epochs=STEPS // EPOCH_STEPS,
        accumulate_grad_batches=2,
        callbacks=savers,
        logger=loggers,
        log_every_n_steps=10,
        enable_progress_bar=False,
        accelerator="cpu",
    )
    loaders = [torch.utils.data.DataLoader(data, 8) for data in (training, held_out)]
    trainer.fit(Module(), *loaders, ckpt_path="out/last.ckpt" if os.path.exists("out/last.ckpt") else None)
    push("out/best.ckpt", "the end")
    return Module.load_from_checkpoint("out/best.ckpt").net


train = {"trainer": train_with_trainer, "lightning": train_with_lightning}[sys.argv[1]]
model = train(pairs(16 * EPOCH_STEPS, 10.0), pairs(16, 0.0))
Path("bias.txt").write_text(str(model.bias.mean().item()))
