"""Describes what a plain loop is about to train."""

from __future__ import annotations

from typing import Any

import torch

from anabranch.frontends.share_loop.plan import LoopPlan
from anabranch.hook.options import with_launch_options
from anabranch.identity.captured_values import project_code
from anabranch.identity.script import Script
from anabranch.workers.model.tensors import is_sharded


def script_of(plan: LoopPlan, loader: Any, *, divisible: bool) -> Script:
    seed = torch.initial_seed()
    return Script(
        loader,
        plan.steps,
        min(plan.accumulation, plan.epoch_batches or plan.accumulation),
        divisible=divisible and not plan.draws,
        # The gradients of a sharded model bypass the hooks that make up for missing micro-batches.
        whole_steps=plan.accumulation > 1 and any(map(is_sharded, plan.model.parameters())),
        own_data=with_launch_options(own_data=False)["own_data"],
        seed=seed % 2**31,
        is_seeded=seed < 2**32,  # Unless the script sets it, torch draws one of 64 bits.
        start=plan.start,
        strict=True,
        holds={"the loop": project_code(), "the scheduler": plan.schedulers, "the average": plan.averages},
        draws=plan.data if plan.draws else None,
    )
