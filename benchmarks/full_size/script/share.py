"""The loop of `loop.py`, written for `anabranch.share`."""

from __future__ import annotations

import torch
from torch.utils.data import DataLoader

import anabranch
from benchmarks.full_size.script import outputs, recipe, reports
from benchmarks.full_size.script.jobs import JOBS
from benchmarks.full_size.script.loop import evaluate


def main() -> None:
    options = recipe.start()
    job = JOBS[options.job]
    model = recipe.model_for(job, options.stretch, options.reports)
    training, test = recipe.data_for(job, options.data)
    loader = DataLoader(training, job.batch, shuffle=True)
    held_out = DataLoader(recipe.held_out_part(job, test), job.batch)
    optimizer = recipe.optimizer_for(job, model)
    schedule = recipe.schedule_for(job, optimizer, options.epochs * len(loader))

    reports.begin_together(options.reports)
    shared = anabranch.share(model, optimizer, loader, epochs=options.epochs, scheduler=schedule, divisible=True)
    for epoch in shared.epochs():
        model.train()
        for inputs, labels in shared.batches():
            recipe.loss_for(job, model(inputs), labels).backward()
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
        model.eval()
        reports.report(options.reports, "evaluated", epoch=epoch + 1, loss=evaluate(job, model, held_out))
        torch.save(model.state_dict(), outputs.MODEL)
    outputs.finish(options.reports)


if __name__ == "__main__":
    main()
