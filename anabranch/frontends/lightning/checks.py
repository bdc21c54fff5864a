"""Refuses the options of a Lightning `Trainer` with which a shared job would not give the script's own result."""

from __future__ import annotations

import sys
from typing import Any

from anabranch.errors import UsageError
from anabranch.frontends.trainers.supported import check_library
from anabranch.workers.common.library_types import is_a

_REFUSED_CALLBACKS = {
    "GradientAccumulationScheduler": "changes the batch, but a job has one batch size: set accumulate_grad_batches",
    "ModelPruning": "replaces parameters, which the workers could no longer merge: prune after the job",
}


def callbacks_of_kind(trainer: Any, name: str) -> list[Any]:
    return [callback for callback in trainer.callbacks if is_a(callback, f"lightning.callbacks.{name}")]


def check_trainer(trainer: Any) -> None:
    fit_loop = trainer.fit_loop
    check_library("lightning", sys.modules[type(fit_loop).__module__.partition(".")[0]].__version__, trainer)
    if len(fit_loop._combined_loader.flattened) != 1 or trainer.reload_dataloaders_every_n_epochs:
        raise UsageError(
            "a shared job needs one training DataLoader for all epochs: combine the datasets and set "
            "reload_dataloaders_every_n_epochs=0, or use the callback without share_job"
        )
    if fit_loop._combined_loader.iterables is not fit_loop._combined_loader.flattened[0]:
        raise UsageError("a shared job needs the training DataLoader itself: take it out of its list or dictionary")
    for name, why in _REFUSED_CALLBACKS.items():
        if callbacks_of_kind(trainer, name):
            raise UsageError(f"the callback {name} {why}")
    seconds = getattr(trainer, "_val_check_time_interval", None)
    if seconds is not None:
        raise UsageError(
            f"val_check_interval is a time, {seconds:g} s: all workers must validate at the same steps, so "
            "give it in batches or as a share of an epoch"
        )
    if "DataLoaderIter" in type(fit_loop._data_fetcher).__name__:
        raise UsageError("training_step takes dataloader_iter, but a job hands out single batches: take a batch")
