"""A user's script with arguments, an environment, a settings file, modules and data files."""

import argparse
import decimal
import json
import logging
import multiprocessing
import os
import time
from pathlib import Path

import objective
import torch
from torch.utils.data import DataLoader

import anabranch

multiprocessing.set_start_method("fork")  # This script has no main guard.

parser = argparse.ArgumentParser()
parser.add_argument("front_end")
for option, default in {
    "rate": 0.01,
    "batch": 8,
    "accumulation": 1,
    "epochs": 2,
    "penalty": 0.0,
    "late-penalty": 0.0,
    "late-loss": "square",
    "dropout": 0.0,
    "noise": 0.0,
    "init": 0,
    "eps": 1e-8,
    "decay": 1.0,
    "activation": "Tanh",
    "data": "data/rows.csv",
    "settings": "settings.json",
    "out": "out",
    "tag": "none",
    "digits": 9,
    "readers": 0,
    "device": "cpu",
}.items():
    parser.add_argument(f"--{option}", type=type(default), default=default)
parser.add_argument("--bf16", action="store_true")
args = parser.parse_args()
settings = json.loads(Path(args.settings).read_text())
SHIFT = float(os.environ.get("LABEL_SHIFT", "0"))
logging.getLogger("train").info(
    "%s %s %s %s", os.environ.get("RUN_NOTES"), args.tag, settings["comment"], "/scratch/first"
)
decimal.getcontext().prec = args.digits
WEIGHT, LATE_FROM, BEGAN = settings["loss"]["weight"], settings["late_from"], time.time()


class Network(torch.nn.Module):
    def __init__(self):
        super().__init__()
        hidden = torch.nn.Linear(4, 32), getattr(torch.nn, args.activation)(), torch.nn.Dropout(args.dropout)
        self.layers, self.calls = torch.nn.Sequential(*hidden, torch.nn.Linear(32, 1)), 0

    def forward(self, x, labels):
        outputs = self.layers(x)[:, 0]
        loss = objective.error(outputs, labels + SHIFT) + args.penalty * outputs.square().mean()
        self.calls, self.seconds = self.calls + len(x) / 8, time.time() - BEGAN
        if self.calls > LATE_FROM:
            import late

            loss = loss + WEIGHT * late.term(outputs, args.late_loss) + args.late_penalty * outputs.mean()
            loss = loss + float(os.environ.get("LATE_BONUS", "0")) * outputs.mean()
            loss = loss + float(decimal.Decimal(Path("late.dat").read_text().split()[-1]) / 3) * outputs.mean()
        return {"loss": loss}


def collate(examples):
    batch = torch.utils.data.default_collate(examples)
    return batch | {"x": batch["x"] + args.noise * torch.randn_like(batch["x"])}


table = torch.tensor([list(map(float, line.split(","))) for line in Path(args.data).read_text().split()])
rows = [{"x": row[:4], "labels": row[4]} for row in table]
torch.manual_seed(args.init)
model = Network().to(args.device)
torch.manual_seed(0)
optimizer = torch.optim.Adam(model.parameters(), args.rate, eps=args.eps)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, args.decay)
loader = DataLoader(rows, args.batch, collate_fn=collate, num_workers=args.readers)


def with_trainer():
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        args.out,
        per_device_train_batch_size=args.batch,
        gradient_accumulation_steps=args.accumulation,
        num_train_epochs=args.epochs,
        dataloader_num_workers=args.readers,
        bf16=args.bf16,
        use_cpu=True,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    Trainer(model, arguments, collate, rows, optimizers=(optimizer, scheduler)).train()


def with_lightning():
    from pytorch_lightning import LightningModule, Trainer

    class Module(LightningModule):
        def training_step(self, batch):
            self.log("loss", loss := self.model(**batch)["loss"])
            return loss

        def configure_optimizers(self):
            return [optimizer], [scheduler]

    module = Module()
    module.model = model
    Trainer(
        default_root_dir=args.out,
        max_epochs=args.epochs,
        accumulate_grad_batches=args.accumulation,
        logger=False,
        precision="bf16-mixed" if args.bf16 else 32,
        enable_checkpointing=False,
        enable_progress_bar=False,
    ).fit(module, loader)


def with_loop():
    job = anabranch.share(
        model, optimizer, loader, epochs=args.epochs, scheduler=scheduler, accumulation=args.accumulation
    )
    for _ in job.epochs():
        for index, batch in job.batches(numbered=True):
            with torch.autocast("cpu", enabled=args.bf16):
                (model(**batch)["loss"] / args.accumulation).backward()
            if (index + 1) % args.accumulation == 0:
                optimizer.step()
                optimizer.zero_grad()
        scheduler.step()


{"trainer": with_trainer, "lightning": with_lightning, "loop": with_loop}[args.front_end]()
torch.save(torch.nn.utils.parameters_to_vector(model.parameters()).detach(), "weights.pt")
