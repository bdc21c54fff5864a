"""The arguments, model, data and optimizer that the scripts have in common."""

from __future__ import annotations

import argparse
import ctypes
import platform
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

from benchmarks.full_size.script import datasets, download_probe
from benchmarks.full_size.script.jobs import JOBS, Job
from benchmarks.full_size.script.noise_model import SHAPES, NoiseModel
from benchmarks.full_size.script.paced_model import PacedModel
from benchmarks.full_size.script.small_bert import SmallBert
from benchmarks.full_size.script.small_resnet import SmallResNet

WARM_UP_SHARE = 0.06
ADAM_RATE = 5e-4

# From glibc's malloc.h.
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3


def keep_freed_memory() -> None:
    """As a GPU's allocator does. Each batch would otherwise pay for the page faults of its gradients."""
    if platform.libc_ver()[0] == "glibc":
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_TRIM_THRESHOLD, 1 << 30)
        mallopt(_M_MMAP_THRESHOLD, 1 << 25)


def start() -> argparse.Namespace:
    """Parse the arguments, and prepare the process."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--job", choices=JOBS, required=True)
    parser.add_argument("--epochs", type=int, required=True)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--stretch", type=float, required=True, help="the factor for all padded times")
    parser.add_argument("--reports", type=Path, required=True, help="the folder of reports.py")
    parser.add_argument("--data", type=Path)
    parser.add_argument("--compression", help="of DDP's gradients")
    options = parser.parse_args()
    keep_freed_memory()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # Adam's moments of rare words decay to numbers on which a CPU is slow.
    torch.manual_seed(options.seed)
    download_probe.install(options.reports)
    return options


def model_for(job: Job, stretch: float = 0.0, folder: Path | None = None) -> PacedModel:
    if job.model == "small-bert":
        return PacedModel(SmallBert(), job, stretch, folder)
    if job.model == "small-resnet":
        return PacedModel(SmallResNet(), job, stretch, folder)
    return PacedModel(NoiseModel(SHAPES[job.model]), job, stretch, folder)


def data_for(job: Job, folder: Path | None) -> tuple[TensorDataset, TensorDataset]:
    """Return the training set and the whole test set."""
    if not job.learns:
        rows = torch.arange(job.batch * job.batches, dtype=torch.float32)
        return TensorDataset(rows, rows), TensorDataset(rows, rows)
    assert folder is not None
    if job.model == "small-bert":
        return datasets.banking77(folder)
    return datasets.fashion_mnist(folder)


def held_out_part(job: Job, test: TensorDataset) -> TensorDataset:
    """Return the examples of each epoch's evaluation. They are spread out, because BANKING77 is sorted by label."""
    chosen = torch.linspace(0, len(test) - 1, job.held_out_batches * job.batch).long()
    return TensorDataset(*test[chosen])


def optimizer_for(job: Job, model: nn.Module) -> torch.optim.Optimizer:
    if job.model == "small-bert":
        return torch.optim.AdamW(model.parameters(), ADAM_RATE, fused=True)
    if job.model == "small-resnet":
        return torch.optim.SGD(model.parameters(), 0.05, momentum=0.9, weight_decay=5e-4, fused=True)
    if job.model in ("sdxl-lora", "qlora"):  # The kind of optimizer decides how long a stride may be.
        return torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    return torch.optim.SGD(model.parameters(), 1e-4)  # It has no state, which spares the CPU.


def schedule_for(job: Job, optimizer: torch.optim.Optimizer, steps: int) -> torch.optim.lr_scheduler.LambdaLR:
    def factor(step: int) -> float:
        if not job.learns:
            return 1.0
        return min((step + 1) / (WARM_UP_SHARE * steps), (steps - step) / ((1 - WARM_UP_SHARE) * steps), 1.0)

    return torch.optim.lr_scheduler.LambdaLR(optimizer, factor)


def loss_for(job: Job, outputs: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    if job.learns:
        return nn.functional.cross_entropy(outputs, labels)
    return outputs.mean()


def accuracy_of(outputs: torch.Tensor, labels: torch.Tensor) -> float:
    """Return a percentage."""
    return round(100 * (outputs.argmax(1) == labels).float().mean().item(), 2)
