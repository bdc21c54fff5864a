"""The training steps of `loop.py` under DDP, with compressed gradients. It trains until the benchmark ends it."""

from __future__ import annotations

import itertools
from contextlib import nullcontext

import torch
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

from benchmarks.full_size.script import recipe, reports
from benchmarks.full_size.script.jobs import JOBS

POWER_SGD_RANK = 4
POWER_SGD_BUCKET_MB = 1000  # With Gloo, its hook can deadlock if the model has several buckets.


def compress(model: DistributedDataParallel, compression: str) -> None:
    if compression == "powersgd":
        model.register_comm_hook(PowerSGDState(None, POWER_SGD_RANK, start_powerSGD_iter=2), powerSGD_hook)
    else:
        # DDP refuses the function's own name without NCCL, although Gloo can add bfloat16.
        model.register_comm_hook(None, lambda group, bucket: bf16_compress_hook(group, bucket))


def main() -> None:
    options = recipe.start()
    job = JOBS[options.job]
    torch.distributed.init_process_group("gloo")
    batch, accumulation = job.part_of_a_step(torch.distributed.get_world_size())
    bucket_mb = POWER_SGD_BUCKET_MB if options.compression == "powersgd" else None
    model = DistributedDataParallel(recipe.model_for(job, options.stretch, options.reports), bucket_cap_mb=bucket_mb)
    compress(model, options.compression)
    training, _ = recipe.data_for(job, options.data)
    loader = DataLoader(training, batch, sampler=DistributedSampler(training), drop_last=True)
    optimizer = recipe.optimizer_for(job, model)

    reports.begin_together(options.reports)
    for number, (inputs, labels) in enumerate(itertools.cycle(loader), start=1):
        ends_step = number % accumulation == 0
        with nullcontext() if ends_step else model.no_sync():
            loss = recipe.loss_for(job, model(inputs), labels) / accumulation
            loss.backward()
        if ends_step:
            optimizer.step()
            optimizer.zero_grad()
            reports.report(options.reports, "step")


if __name__ == "__main__":
    main()
