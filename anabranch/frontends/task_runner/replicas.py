"""`--device all`: one worker that trains on every accelerator of its machine.

Each device has a replica of the model and a thread. A step copies the first replica's weights to the others, and
averages all gradients into the first, which alone has an optimizer and a session. The machine therefore needs one
name, one invitation and the bandwidth of one worker, and no `torch.distributed`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import islice
from typing import Any, Self, cast

import numpy as np
import torch

from anabranch._util.shuffle import Indices
from anabranch.errors import UsageError
from anabranch.frontends.task_runner.fit import choose_devices, make_current
from anabranch.frontends.task_runner.member_options import MemberOptions
from anabranch.workers.data.datasets import Shards
from anabranch.workers.model.tensors import persistent_buffers
from anabranch.workers.tasks.base import SharedTask, Task
from anabranch.workers.tasks.gradients import compute_gradients


def replicate(task: Task, batch: int, options: MemberOptions, seed: int) -> tuple[Task, int]:
    """Return the task and the items per step for all of the worker's devices. `batch` is the items per device."""
    devices = choose_devices(options.device)
    if len(devices) == 1:
        return task, batch
    if options.trace is not None:
        raise UsageError("--diary with --device all: a training trace is replayed on one device; choose one")
    return cast("Task", ReplicatedTask(task, devices, seed)), batch * len(devices)


@dataclass(frozen=True)
class SplitBatch:
    """A batch that is split among a machine's devices, with at most one part for each."""

    parts: list[Any]

    @property
    def tokens(self) -> int:
        return sum(int(part.tokens) for part in self.parts)

    def to(self, device: torch.device) -> Self:
        return self  # Each thread moves its own part.


class SplitDataset:
    """A `Shards` dataset that divides each step's items among the devices."""

    def __init__(self, whole: Shards[Any], devices: int) -> None:
        self._whole = whole
        self._devices = devices
        self.fingerprint = whole.fingerprint

    def __len__(self) -> int:
        return len(self._whole)

    def batch(self, indices: Indices, epoch: int) -> SplitBatch:
        parts = np.array_split(indices, min(self._devices, len(indices)))
        return SplitBatch([self._whole.batch(part, epoch) for part in parts])


class ReplicatedTask:
    """Makes a task data-parallel, with a replica of its model on each device. The original is on the first."""

    def __init__(self, task: Task, devices: Sequence[torch.device], seed: int) -> None:
        self._task = task
        self._devices = devices
        # A check against a protocol does not call `__getattr__`.
        for name in ("build_model", "build_optimizer", "loss", "heldout_batches", "learning_rate"):
            setattr(self, name, getattr(task, name, None))
        if isinstance(task, SharedTask):
            self.batch = task.batch
            self.dataset = lambda: SplitDataset(task.dataset(), len(devices))
        self._replicas: list[torch.nn.Module] = []
        for device in devices[1:]:
            make_current(device)
            torch.manual_seed(seed)  # Frozen weights may be random.
            self._replicas.append(task.build_model(device).train())
        make_current(devices[0])
        self._threads = ThreadPoolExecutor(len(devices), "anabranch device")

    def __getattr__(self, name: str) -> Any:
        return getattr(self._task, name)

    def batches(self, seed: int, worker: str) -> Iterator[SplitBatch]:
        own = iter(self._task.batches(seed, worker))
        while parts := list(islice(own, len(self._devices))):
            yield SplitBatch(parts)

    def accumulate_gradients(self, model: torch.nn.Module, batch: SplitBatch) -> torch.Tensor:
        others = self._replicas[: len(batch.parts) - 1]
        for replica in others:
            for source, target in zip(_changing(model), _changing(replica), strict=True):
                target.detach().copy_(source.detach())
        shares = [int(part.tokens) / batch.tokens for part in batch.parts]
        losses = list(self._threads.map(self._backward, [model, *others], self._devices, batch.parts, shares))
        for replica in others:
            _move_gradients(replica, model)
        return torch.stack([loss.to(self._devices[0]) for loss in losses]).sum()

    def _backward(self, model: torch.nn.Module, device: torch.device, batch: Any, share: float) -> torch.Tensor:
        make_current(device)  # The current device is per thread.
        with torch.autograd.set_multithreading_enabled(False):  # This device already has its thread.
            loss = compute_gradients(self._task, model, batch.to(device))
        for parameter in model.parameters():
            if parameter.grad is not None:
                parameter.grad.mul_(share)
        return loss * share


def _changing(model: torch.nn.Module) -> list[torch.Tensor]:
    return [*(p for p in model.parameters() if p.requires_grad), *(b for _, _, b in persistent_buffers(model))]


def _move_gradients(replica: torch.nn.Module, model: torch.nn.Module) -> None:
    for source, target in zip(replica.parameters(), model.parameters(), strict=True):
        if source.grad is not None:
            moved = source.grad.to(target.device)
            source.grad = None
            target.grad = moved if target.grad is None else target.grad.add_(moved)
