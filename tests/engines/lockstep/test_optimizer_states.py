"""A worker that loads another's optimizer, scheduler and scaler makes the same steps from then on."""

from functools import partial

import pytest
import torch
from torch.optim import lr_scheduler

from anabranch.engines.lockstep.optimizer_states import load_states, pack_states
from anabranch.errors import StateUnusable

OPTIMIZERS = {
    "adamw": torch.optim.AdamW,
    "momentum": partial(torch.optim.SGD, momentum=0.9),
    "nadam": torch.optim.NAdam,
}
SCHEDULERS = {
    "lambda": lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step)),
    "one cycle": lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.1, 20),
    "milestones": lambda optimizer: lr_scheduler.MultiStepLR(optimizer, [2, 7]),
}


class Training:
    def __init__(self, optimizer="adamw", scheduler="lambda"):
        self.weight = torch.nn.Parameter(torch.ones(3, 4))
        self.optimizer = OPTIMIZERS[optimizer]([self.weight], lr=0.1)
        self.scheduler = SCHEDULERS[scheduler](self.optimizer)
        self.scaler = torch.amp.GradScaler("cpu", growth_interval=3)
        self.holders = [self.optimizer, self.scheduler, self.scaler]

    def train(self, steps):
        for _ in range(steps):
            self.optimizer.zero_grad()
            self.scaler.scale((self.weight * torch.arange(4)).sin().sum()).backward()
            self.scaler.step(self.optimizer)
            self.scaler.update()
            self.scheduler.step()


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize("scheduler", SCHEDULERS)
def test_a_joiner_continues_as_the_lead_worker_does(optimizer, scheduler):
    lead, joiner = Training(optimizer, scheduler), Training(optimizer, scheduler)
    lead.train(5)
    joiner.weight.data.copy_(lead.weight)
    load_states(joiner.holders, pack_states(lead.holders))
    for training in (lead, joiner):
        training.train(5)
    assert torch.equal(joiner.weight, lead.weight)
    assert joiner.scaler.get_scale() == lead.scaler.get_scale()


def test_an_object_that_needs_pickle_is_named():
    lead = Training()
    lead.optimizer.state[lead.weight]["projector"] = torch.nn.Identity()
    with pytest.raises(StateUnusable, match="holds an object of the class Identity"):
        pack_states(lead.holders)


def test_the_state_of_other_holders_is_refused():
    with pytest.raises(StateUnusable, match="differs from this script's"):
        load_states(Training().holders, pack_states(Training().holders[:1]))


@pytest.mark.skipif(not hasattr(torch.optim, "preserve_state_dtype_on_load"), reason="this torch always casts it")
def test_a_float32_state_of_half_precision_weights_is_not_rounded():
    weights = [torch.nn.Parameter(torch.ones(3, dtype=torch.bfloat16)) for _ in range(2)]
    lead, joiner = (torch.optim.SGD([weight], momentum=0.9) for weight in weights)
    momentum = lead.state[weights[0]]["momentum_buffer"] = torch.full((3,), 1 / 3)
    load_states([joiner], pack_states([lead]))
    assert joiner.state[weights[1]]["momentum_buffer"].tolist() == momentum.tolist()
