"""Presents a loop's data to the job as one torch `DataLoader`, and finishes batches as its wrappers do."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset

from anabranch.errors import UsageError
from anabranch.frontends.share_loop.accumulation import accelerate_steps
from anabranch.frontends.share_loop.share_setup import ShareSetup
from anabranch.trials.dataset_reads import is_stateful
from anabranch.workers.common.notes import rank_and_size
from anabranch.workers.sampling.examples import leaves
from anabranch.workers.sampling.generators import seeded
from anabranch.workers.sampling.order import is_stream, plain_loader

DRAWN_STEPS = 256  # in one nominal epoch of random batches
PROBED_SEEDS = 4  # seeds, not all of which may give the same batch


class LoopData:
    """Presents the data of a `share` loop as one torch `DataLoader`, the `loader` that the job divides."""

    def __init__(self, setup: ShareSetup) -> None:
        data = setup.data
        self._wrapper = None
        self._draws = None
        if setup.draws:
            _check_draws(data)
            self._draws = _FunctionDataset(data, DRAWN_STEPS * setup.accumulation * rank_and_size()[1])
            data = DataLoader(self._draws, batch_size=None, collate_fn=lambda batch: batch)
        elif not isinstance(data, DataLoader) and isinstance(getattr(data, "loader", None), DataLoader):
            self._wrapper = data  # such as timm's PrefetchLoader
            data = data.loader
        self.loader = data
        self.is_stream = is_stream(plain_loader(data))
        is_accumulated = hasattr(data, "base_dataloader") and accelerate_steps(setup.optimizers) > 1
        if is_accumulated and (self.is_stream or is_stateful(data.dataset)):
            raise UsageError(
                "a prepared stream or stateful dataset would end Accelerate's accumulation in other workers' steps: "
                "pass a DataLoader that is not prepared, and move its batches to the device in the loop"
            )

    def begin(self) -> None:
        """The job has compared some random batches with the first worker's. From now on, the loop draws them."""
        if self._draws is not None:
            self._draws.function = lambda: None

    def finish(self, batches: list[Any]) -> list[Any]:
        """Do to a step's micro-batches what the wrappers around the script's loader do."""
        if hasattr(self.loader, "base_dataloader") and (device := getattr(self.loader, "device", None)) is not None:
            send_to_device = import_module("accelerate.utils").send_to_device
            non_blocking = getattr(self.loader, "_non_blocking", False)
            batches = [send_to_device(batch, device, non_blocking) for batch in batches]
        if self._wrapper is None:
            return batches
        wrapper = copy.copy(self._wrapper)
        wrapper.loader = batches
        wrapped = list(iter(wrapper))
        if len(wrapped) != len(batches):
            raise UsageError(
                f"{type(wrapper).__name__} does not yield one batch for each batch of its loader, so workers cannot "
                "divide its examples: pass a plain DataLoader"
            )
        return wrapped


class _FunctionDataset(Dataset[Any]):
    """Presents a function that draws random batches as a dataset, whose indices mean nothing."""

    def __init__(self, function: Callable[[], Any], length: int) -> None:
        self.function = function
        self._length = length

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, _: int) -> Any:
        return self.function()


@contextmanager
def same_draws(seed: int) -> Iterator[None]:
    """Seed the global generators of the host and of the current GPU during the block."""
    devices = [torch.cuda.current_device()] if torch.cuda.is_initialized() else []  # type: ignore[no-untyped-call]
    with seeded(seed), torch.random.fork_rng(devices):
        if devices:
            torch.cuda.manual_seed(seed)
        yield


def _check_draws(function: Callable[[], Any]) -> None:
    """Workers get different batches only if these depend on the global generators, which each worker reseeds."""

    def draw(seed: int) -> list[Any]:
        with same_draws(seed):
            return [
                leaf.tolist() if isinstance(leaf, torch.Tensor | np.ndarray) else leaf for leaf in leaves(function())
            ]

    first = repr(draw(0))
    if repr(draw(0)) != first or all(repr(draw(seed)) == first for seed in range(1, PROBED_SEEDS)):
        raise UsageError(
            "the batches of the data function do not follow the global random generators, so all workers might train "
            "on the same ones: draw with torch.randint, numpy.random or random, or pass a DataLoader"
        )
