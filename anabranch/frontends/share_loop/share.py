"""`anabranch.share`, the entry point for plain PyTorch and Accelerate loops."""

from __future__ import annotations

import os
from collections.abc import MutableMapping
from typing import Any, cast

import torch

from anabranch.engines.job_worker.job import total_steps
from anabranch.errors import UsageError
from anabranch.frontends.share_loop.accumulation import accelerate_steps
from anabranch.frontends.share_loop.interface import Loop
from anabranch.frontends.share_loop.launched import LaunchedLoop
from anabranch.frontends.share_loop.share_setup import ShareSetup, is_function, length_of
from anabranch.frontends.share_loop.standalone import StandaloneLoop
from anabranch.hook.options import launched
from anabranch.identity.disclosure.values import is_stateful
from anabranch.queue.client.url import URL_VARIABLE
from anabranch.workers.common.arguments import whole
from anabranch.workers.common.notes import show
from anabranch.workers.model.optimizer_copies import Optimizers, optimizers_of


def share(
    model: torch.nn.Module,
    optimizer: Optimizers,
    data: Any,
    *,
    epochs: float | None = None,
    steps: int | None = None,
    scheduler: Any = None,
    accumulation: int | None = None,
    divisible: bool = False,
    ema: Any = None,
    every: int | None = None,
    state: Any = None,
    start: int = 0,
    start_epoch: int = 0,
    **options: Any,
) -> Loop:
    """Share a training loop among the workers of a run. Call it just before the loop, on all ranks.

    Under `anabranch launch` or after `connect`, it joins the run and blocks until `model` holds the global weights.
    Otherwise the loop trains exactly as it would without this call. The script keeps its own calls of the optimizer
    and the scheduler.

    Args:
        model: The model, which may be compiled, wrapped in DDP or prepared by Accelerate.
        optimizer: The optimizer, or a list of several.
        data: The training `DataLoader`, or a function that draws a micro-batch with the global random generators.
        epochs: The job's length in passes over the loader.
        steps: Its length in optimizer steps, instead of `epochs`.
        scheduler: The learning-rate scheduler, or a list of several, whether stepped per step or per epoch.
        accumulation: Micro-batches per optimizer step. The default is Accelerate's setting, or 1.
        divisible: Whether the loss is a mean over independent examples, so that workers may divide a micro-batch.
            Sums and in-batch negatives are not.
        ema: A moving average of the weights, or a list of several: a copy of the model such as `AveragedModel`, or an
            object that holds one, such as the `EMAModel` of diffusers. All workers end with the same one.
        every: The interval in steps at which the loop evaluates or saves. These steps are not skipped or repeated.
        state: The loop's own state, such as its best loss: an object with `state_dict` and `load_state_dict`, a list
            of these, or a dictionary of numbers, texts and such objects. A worker that skips epochs or intervals
            gets the state that they left.
        start: The optimizer steps of a checkpoint that the script has loaded.
        start_epoch: The finished epochs of such a checkpoint, instead of `start`.
        options: Further arguments of `join`, such as `also_sync`.

    Returns:
        The loop's epochs, steps and batches.

    Raises:
        UsageError: An argument is invalid, or the script differs from the run's job. `join` lists further errors.
    """
    optimizers = optimizers_of(optimizer)
    if not optimizers:
        raise UsageError("optimizer is missing: share counts its steps, so pass the optimizer or a list of several")
    if not is_function(data) and not hasattr(data, "__iter__"):
        raise UsageError(f"data is a {type(data).__name__}: pass the DataLoader, or a function that returns a batch")
    if accumulation is None:
        accumulation = accelerate_steps(optimizers)
    else:
        accumulation = whole("accumulation", accumulation)
    batches = length_of(data)
    epoch_steps = -(-batches // accumulation)
    steps = total_steps(epochs, steps, epoch_steps)
    setup = ShareSetup(
        model,
        optimizers,
        data,
        steps,
        batches,
        accumulation,
        start=min(_first_step(start, start_epoch, epoch_steps), steps),
        every=None if every is None else whole("every", every),
        schedulers=_listed(scheduler),
        averages=_listed(ema),
        state=_state(state),
        is_in_epochs=epochs is not None and epochs == int(epochs),
    )
    if launched() is not None:
        return LaunchedLoop(setup, options, divisible=divisible)
    if os.environ.get(URL_VARIABLE):
        show(
            f"this loop trains alone, although {URL_VARIABLE} is set. To join that run, start the script with "
            "`anabranch launch`, or in a notebook call anabranch.connect() first"
        )
    return StandaloneLoop(setup)


def _first_step(start: int, start_epoch: int, epoch_steps: int) -> int:
    step = whole("start", start, 0)
    epoch = whole("start_epoch", start_epoch, 0)
    if epoch and step:
        raise UsageError(f"start = {step}, start_epoch = {epoch}: give only one of them")
    if epoch and not epoch_steps:
        raise UsageError(f"start_epoch = {epoch}: the data has no length, so give the checkpoint's step as start=")
    return step or epoch * epoch_steps


def _state(state: Any) -> dict[str, Any]:
    if isinstance(state, MutableMapping) and not is_stateful(state):
        return cast("dict[str, Any]", state)
    objects = _listed(state)
    for item in objects:
        if not (is_stateful(item) or isinstance(item, torch.nn.Module)):
            raise UsageError(
                f"state: a {type(item).__name__} has no state_dict and load_state_dict. Add them, or pass a "
                "dictionary"
            )
    return {str(number): item for number, item in enumerate(objects)}


def _listed(argument: Any) -> list[Any]:
    if isinstance(argument, list | tuple):
        return [item for item in argument if item is not None]
    if argument is None:
        return []
    return [argument]
