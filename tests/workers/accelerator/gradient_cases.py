"""Fragments that leave the simulated accelerator during a backward pass. `test_standin.py` runs this file."""

import pytest
import torch
from torch import nn

from anabranch.engines.lockstep.gradients import Gradients
from anabranch.engines.lockstep.overlap import Overlap
from anabranch.merge.gradient_sum import GRADIENT_CODECS


def gradients_after_an_exchange(device, codec):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(16, 16) for _ in range(3))).to(device)
    gradients = Gradients(list(model.parameters()))
    overlap = Overlap(gradients)
    payloads = {}
    for _ in range(2):
        with overlap.during_pass(lambda index: payloads.update({index: gradients.encode(index, codec, 0.5)})):
            model(torch.randn(4, 16).to(device)).square().sum().backward()
    assert overlap.is_safe
    gradients.replace([(codec, payloads[index]) for index in range(3)], gradients.kinds())
    return [parameter.grad.cpu() for parameter in model.parameters()]


@pytest.mark.parametrize("codec", GRADIENT_CODECS)
def test_they_have_the_values_that_they_have_on_the_host(codec, monkeypatch):
    monkeypatch.setattr("anabranch.queue.protocol.messages.GRADIENT_FRAGMENT_ELEMENTS", 320)
    torch.testing.assert_close(*(gradients_after_an_exchange(device, codec) for device in ("standin", "cpu")))
