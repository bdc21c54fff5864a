from types import SimpleNamespace

import pytest
import torch

from anabranch.engines.optimizer.response import OptimizerResponse
from anabranch.engines.optimizer.scaling import Scaling
from anabranch.engines.optimizer.warm_start import is_wanted


class OwnAdam(torch.optim.Adam):
    pass


@pytest.mark.parametrize(
    ("kind", "settings", "own_data", "expected"),
    [
        (torch.optim.AdamW, {}, False, True),
        (torch.optim.SGD, {"momentum": 0.9}, False, True),
        (torch.optim.SGD, {}, False, False),
        (torch.optim.AdamW, {}, True, False),
        (OwnAdam, {}, False, False),
    ],
)
def test_a_script_asks_for_a_state_that_can_travel_whole(kind, settings, own_data, expected):
    optimizer = kind(torch.nn.Linear(2, 2).parameters(), **settings)
    assert is_wanted(SimpleNamespace(own_data=own_data), optimizer) is expected


def test_a_script_that_has_resumed_keeps_its_own_state():
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.AdamW(model.parameters())
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    assert not is_wanted(SimpleNamespace(own_data=False), optimizer)


def test_a_joiner_corrects_its_steps_for_the_parts_that_its_moments_have_seen():
    peer, joiner, cold = (Scaling(OptimizerResponse(normalization=1.0, memory=0.999), 64) for _ in range(3))
    for scaling in (peer, joiner, cold):
        scaling.noise.scale = 640.0
    for _ in range(500):
        peer.next(64, 1.0, 64)
    joiner.load_state_dict(peer.state_dict())
    assert joiner.next(16, 1.0, 64).rate == peer.next(16, 1.0, 64).rate == 1.0
    assert cold.next(16, 1.0, 64).rate > 1.9
