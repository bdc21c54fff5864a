"""A loop asks for whole steps if a part of one would give its examples other weights than alone."""

import pytest
import torch

import anabranch
from tests.support.training.scripted_run import parts


@pytest.mark.parametrize(
    ("habit", "reason"),
    [("", ""), ("counts", "count of its whole step"), ("clamps", "changes its gradients"), ("clears", "first index")],
)
def test_a_loop_gets_whole_steps_only_if_it_needs_them(scripted, habit, reason):
    run = scripted([(step, 1) for step in range(5)])
    model, optimizer, loader = parts(batches=10)
    job = anabranch.share(model, optimizer, loader, steps=5, accumulation=2)
    for step in job.steps():
        batches = list(job.batches(numbered=True))
        divisor = sum(batch.numel() for _, batch in batches) if habit == "counts" else 2
        for index, batch in batches:
            if habit == "clears" and index == 0:
                optimizer.zero_grad()
            (model(batch).sum() * (step + 1) / divisor).backward()
        if habit == "clamps":
            model.bias.grad.data.clamp_(max=2)
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    assert bool(run.whole_step_reason) == bool(reason)
    assert reason in run.whole_step_reason
