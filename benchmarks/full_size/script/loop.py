"""An ordinary loop, with an evaluation and a save in each epoch if its job has them."""

from __future__ import annotations

import torch
from torch import nn
from torch.utils.data import DataLoader

from benchmarks.full_size.script import outputs, recipe, reports
from benchmarks.full_size.script.jobs import JOBS, Job


@torch.no_grad()
def evaluate(job: Job, model: nn.Module, loader: DataLoader) -> float:
    losses = [recipe.loss_for(job, model(inputs), labels).item() for inputs, labels in loader]
    return sum(losses) / len(losses)


def main() -> None:
    options = recipe.start()
    job = JOBS[options.job]
    model = recipe.model_for(job, options.stretch, options.reports)
    training, test = recipe.data_for(job, options.data)
    loader = DataLoader(training, job.batch, shuffle=True)
    held_out = DataLoader(recipe.held_out_part(job, test), job.batch)
    optimizer = recipe.optimizer_for(job, model)
    schedule = recipe.schedule_for(job, optimizer, options.epochs * len(loader) // job.accumulation)

    reports.begin_together(options.reports)
    for epoch in range(1, options.epochs + 1):
        model.train()
        for number, (inputs, labels) in enumerate(loader, start=1):
            loss = recipe.loss_for(job, model(inputs), labels) / job.accumulation
            loss.backward()
            if number == len(loader):  # Under Anabranch, an expected pause begins within the last step.
                reports.report(options.reports, "trained", epoch=epoch)
            if number % job.accumulation == 0:
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()
        if job.held_out_batches:
            model.eval()
            reports.report(options.reports, "evaluating", epoch=epoch)
            reports.report(options.reports, "evaluated", epoch=epoch, loss=evaluate(job, model, held_out))
        if job.saves_each_epoch or epoch == options.epochs:
            torch.save(model.state_dict(), outputs.MODEL)
            reports.report(options.reports, "saved", epoch=epoch)
    outputs.finish(options.reports)


if __name__ == "__main__":
    main()
