"""An ordinary script for Lightning, with a validation and a checkpoint in each epoch."""

from __future__ import annotations

from typing import Any

import pytorch_lightning as pl
import torch
from torch import nn
from torch.utils.data import DataLoader

from benchmarks.full_size.script import outputs, recipe, reports
from benchmarks.full_size.script.jobs import JOBS, Job


class Classifier(pl.LightningModule):
    def __init__(self, paced: nn.Module, job: Job, steps: int) -> None:
        super().__init__()
        self.paced = paced
        self.job = job
        self.steps = steps

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        inputs, labels = batch
        return recipe.loss_for(self.job, self.paced(inputs), labels)

    def validation_step(self, batch: list[torch.Tensor]) -> None:
        inputs, labels = batch
        self.log("val_loss", recipe.loss_for(self.job, self.paced(inputs), labels))

    def configure_optimizers(self) -> Any:
        optimizer = recipe.optimizer_for(self.job, self.paced)
        schedule = recipe.schedule_for(self.job, optimizer, self.steps)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


def main() -> None:
    options = recipe.start()
    job = JOBS[options.job]
    model = recipe.model_for(job, options.stretch, options.reports)
    training, test = recipe.data_for(job, options.data)
    loader = DataLoader(training, job.batch, shuffle=True)
    held_out = DataLoader(recipe.held_out_part(job, test), job.batch)
    trainer = pl.Trainer(max_epochs=options.epochs, accelerator="cpu", logger=False, enable_progress_bar=False)

    reports.begin_together(options.reports)
    trainer.fit(Classifier(model, job, options.epochs * len(loader)), loader, held_out)
    torch.save(model.state_dict(), outputs.MODEL)
    outputs.finish(options.reports)


if __name__ == "__main__":
    main()
