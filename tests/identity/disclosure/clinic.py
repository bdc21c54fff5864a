"""A script whose arguments, environment, files, rows and variables are all private. It fails after its training."""

import json
import os
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import anabranch

front_end, *words = sys.argv[1:]
[(patient, record)] = [(path.stem, json.loads(path.read_text())) for path in Path("records").iterdir()]
planted = json.loads(Path("rows.data").read_text())
torch.manual_seed(0)
rows = [
    {"x": torch.randn(4), "salary": planted["salary"], "id": planted["id"], "note": planted["note"]}
    for _ in range(32)
]


class Network(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer, self.words, self.record = torch.nn.Linear(4, 1), words, {patient: record}
        self.ward, self.pin = os.environ["WARD"], int(os.environ["DOOR"])

    def forward(self, x, labels=None):
        return {"loss": (self.layer(x) - 1).square().mean(), "logits": x}


def collate(examples):
    return {"x": torch.stack([one["x"] for one in examples]), "labels": torch.zeros(len(examples))}


model = Network()
optimizer, loader = torch.optim.Adam(model.parameters(), 0.0123456), DataLoader(rows, 8, collate_fn=collate)


def with_trainer():
    from dataclasses import dataclass

    from transformers import Trainer, TrainingArguments

    @dataclass
    class Arguments(TrainingArguments):
        ward: str = ""
        dose: float = 0.0

    arguments = Arguments(
        patient,
        num_train_epochs=2,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        remove_unused_columns=False,
        eval_strategy="epoch",
        save_strategy="no",
        run_name=model.ward,
        ward=model.ward,
        dose=record["glucose"],
    )
    metrics = {"sample": planted["note"], "mean": planted["metric"]}
    trainer = Trainer(
        model, arguments, collate, rows, rows, compute_metrics=lambda _: dict(metrics), optimizers=(optimizer, None)
    )
    trainer.train()


def with_lightning():
    from pytorch_lightning import LightningModule, Trainer

    class Module(LightningModule):
        def __init__(self, dose, ward):
            super().__init__()
            self.save_hyperparameters()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def validation_step(self, batch):
            self.log_dict({"val_loss": self.model(**batch)["loss"]}, batch_size=8)

        def on_validation_epoch_end(self):
            self.log("mean", planted["metric"])

        def configure_optimizers(self):
            return optimizer

    Trainer(
        default_root_dir=patient, max_epochs=2, logger=False, enable_checkpointing=False, enable_progress_bar=False
    ).fit(Module(record["glucose"], model.ward), loader, loader)


def with_loop():
    job, seen, kept, last, dose = anabranch.share(model, optimizer, loader, epochs=3), {}, {}, [], 0.0
    for epoch in job.epochs():
        for batch in job.batches():
            model(**batch)["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
        token, seen[patient], dose = os.environ["HF_TOKEN"], epoch, planted["variable"]
        last.append({patient: token})
        kept[patient] = {name: one.clone() for name, one in model.state_dict().items()}
        torch.save(planted["id"], f"{patient}.pt")
        if epoch == 2 and dose:
            raise KeyError(patient)


{"trainer": with_trainer, "lightning": with_lightning, "loop": with_loop}[front_end]()
raise KeyError(patient)
