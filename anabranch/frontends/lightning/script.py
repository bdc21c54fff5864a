"""Describes what a Lightning `Trainer` is about to train."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader

from anabranch.errors import UsageError
from anabranch.frontends.lightning.checks import callbacks_of_kind, check_trainer
from anabranch.frontends.trainers.independence import lightning_independence
from anabranch.hook.options import with_launch_options
from anabranch.identity.configuration import configuration_of
from anabranch.identity.script import Script
from anabranch.workers.common.patching import replace
from anabranch.workers.sampling.iterables import Batches

MAX_STEPS = 2**31  # of a recipe
_COMPARED = ("gradient_clip_algorithm", "min_epochs", "min_steps", "overfit_batches", "check_val_every_n_epoch")


def steps_done(trainer: Any) -> int:
    """Count the steps of a checkpoint. With manual optimization, every batch is a step of the job."""
    automatic = trainer.lightning_module.automatic_optimization
    return int(trainer.global_step if automatic else trainer.fit_loop.epoch_loop.batch_progress.total.ready)


def optimizer_steps(trainer: Any) -> int:
    """Return by how much `global_step` is expected to rise in a step of the job."""
    if trainer.lightning_module.automatic_optimization:
        return 1
    return len(trainer.optimizers)


def _epochs(trainer: Any) -> int:
    """Averaging adds an epoch for BatchNorm's statistics, which each worker makes after the job."""
    averaging = callbacks_of_kind(trainer, "StochasticWeightAveraging")
    return int(min([trainer.max_epochs, *(callback.swa_end + 1 for callback in averaging)]))


def _training_data(trainer: Any, seed: int | None) -> tuple[DataLoader[Any], int, float]:
    """Return the data as one `DataLoader`, the epochs, and the batches of each. `seed` is for counting those."""
    fit_loop = trainer.fit_loop
    data = fit_loop._combined_loader.flattened[0]
    epochs = _epochs(trainer)
    must_count = math.isinf(fit_loop.max_batches) and epochs > 0 and trainer.max_steps <= 0
    if isinstance(data, DataLoader) and not must_count:
        return data, epochs, fit_loop.max_batches
    batches = Batches(data, taken=[batch for batch, *_ in fit_loop._data_fetcher.batches])
    epoch_batches = batches.count(seed) if must_count else fit_loop.max_batches
    if batches.is_single_pass:
        epochs = 1
    return batches.loader(), epochs, epoch_batches


def _job_steps(trainer: Any, epochs: int, epoch_batches: float) -> int:
    limits = []
    if trainer.max_steps > 0:
        limits.append(math.ceil(trainer.max_steps / optimizer_steps(trainer)))
    if epochs > 0 and not math.isinf(epoch_batches):
        limits.append(epochs * math.ceil(epoch_batches / trainer.accumulate_grad_batches))
    if not limits or min(limits) > MAX_STEPS:
        raise UsageError("the job has no known length: set max_steps, or max_epochs for a loader that ends")
    return int(min(limits))


def script_of(trainer: Any, own_data: bool) -> Script:
    check_trainer(trainer)
    own_data = with_launch_options(own_data=own_data)["own_data"]
    # The first worker's seed orders the job's data, so scripts with different seeds get different orders.
    generator = getattr(trainer.fit_loop._combined_loader.flattened[0], "generator", None)
    if isinstance(generator, torch.Generator):
        seed = generator.initial_seed()
    else:
        seed = torch.initial_seed()
    is_seeded = seed < 2**32  # Torch draws 64 bits for a process that sets none.
    shared_seed = seed if is_seeded else 0
    loader, epochs, epoch_batches = _training_data(trainer, None if own_data else shared_seed)
    # A shared stream ends its own epochs. A site's stream does not, so there the counted length must end them.
    batches = epoch_batches if own_data else trainer.fit_loop.max_batches
    module = trainer.lightning_module
    return Script(
        loader,
        _job_steps(trainer, epochs, epoch_batches),
        trainer.accumulate_grad_batches,
        divisible=lightning_independence(trainer, loader, partial(loss_of, trainer)),
        own_data=own_data,
        seed=seed % 2**31,
        start=steps_done(trainer),
        limit=None if math.isinf(batches) else int(batches),
        settings={"gradient_clip_val": str(trainer.gradient_clip_val)},
        strict=True,
        is_seeded=is_seeded,
        # Other hyperparameters may be names or counts of this machine. They count as values that the module holds.
        options=configuration_of(
            {str(name): value for name, value in module.hparams_initial.items() if isinstance(value, float)}
        ),
        configuration=configuration_of({name: getattr(trainer, name) for name in _COMPARED}),
        local={"output": Path(trainer.default_root_dir).name, "logging": trainer.log_every_n_steps},
        precision=str(trainer.precision),
        holds={
            "the module": module,
            "the data module": trainer.datamodule,
            "a callback": trainer.callbacks,
            "the scheduler": trainer.lr_scheduler_configs,
            "the validation": [trainer.val_dataloaders, trainer.val_check_interval, trainer.limit_val_batches],
        },
        loss=partial(loss_of, trainer) if module.automatic_optimization else None,
        has_own_step=not module.automatic_optimization,
    )


def loss_of(trainer: Any, batch: Any, index: int = 0) -> Any:
    """Call `training_step` outside Lightning's loop, so that it logs nothing."""
    module = trainer.lightning_module
    plugin = trainer.precision_plugin
    with ExitStack() as stack, plugin.train_step_context():
        for name in ("log", "log_dict"):
            replace(stack, module, name, lambda *_, **__: None)
        replace(stack, trainer, "_loggers", [])
        batch = trainer.strategy.batch_to_device(module._on_before_batch_transfer(plugin.convert_input(batch)))
        result = module.training_step(*trainer.fit_loop.epoch_loop._build_kwargs({}, batch, index).values())
    if isinstance(result, Mapping):
        return result["loss"]
    return result
