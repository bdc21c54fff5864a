"""A script falls back with the first form of each habit, and is divided once it follows the remedy.

The remedies for states, other data and plateaus are tested beside their obstacles.
"""

import threading
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from anabranch.frontends.unchanged_loop.evidence.obstacles import Evidence, Obstacle
from anabranch.frontends.unchanged_loop.patches.operations import unobserved
from tests.support.training.turn_taker import BATCH, TURNS, TurnTaker

MANUAL = Path(__file__).parents[3] / "docs/reference/unchanged-loop-details.md"


class Model(nn.Linear):
    def forward(self, inputs, finish=lambda outputs: outputs):
        return finish(super().forward(inputs))


def carried_state(script, is_remedied):
    outputs = script.model(script.inputs + (torch.zeros(BATCH, 4) if is_remedied else script.state))
    script.state = outputs.detach()
    return outputs


def state_per_example(script, is_remedied):
    outputs = script.model(script.inputs)
    if is_remedied:
        with torch.no_grad():
            script.table = script.model(torch.ones(99, 4))
    else:
        script.table[script.rows] = outputs.detach()
    return outputs


def kept_gradients(script, is_remedied):
    script.model(script.inputs).sum().backward()
    if not is_remedied:
        script.table[:4] += script.model.weight.grad


def own_updates(script, is_remedied):
    script.model(script.inputs).sum().backward()
    if not is_remedied:
        script.model.weight.data -= script.model.weight.grad


def side_effects(script, is_remedied):
    if is_remedied:
        return sum(script.model(script.inputs, lambda outputs: (outputs, outputs.square())))
    penalties = []
    return script.model(script.inputs, lambda outputs: penalties.append(outputs.square()) or outputs) + penalties[0]


def other_inputs(script, is_remedied):
    return script.model(script.inputs.repeat(1 + (script.position % 4 if is_remedied else script.position), 1))


def no_calls(script, is_remedied):
    return (script.model if is_remedied else script.model.forward)(script.inputs)


def own_failure(script, is_remedied):
    return script.model(script.inputs, lambda outputs: [outputs] if is_remedied else [outputs, threading.Lock()])[0]


@pytest.mark.slow
@pytest.mark.parametrize("is_remedied", [False, True])
@pytest.mark.parametrize(
    "habit",
    [
        carried_state,
        state_per_example,
        kept_gradients,
        own_updates,
        side_effects,
        other_inputs,
        no_calls,
        own_failure,
    ],
)
def test_a_remedy_works(habit, is_remedied):
    script = SimpleNamespace(model=Model(4, 4), state=torch.zeros(BATCH, 4), table=torch.zeros(99, 4))
    optimizer = torch.optim.SGD(script.model.parameters(), 0.01, momentum=0.9)

    def body(_):
        script.inputs, _, script.rows = worker.data
        script.position = worker.position
        if (outputs := habit(script, is_remedied)) is not None:
            outputs.mean().backward()
        with unobserved():
            optimizer.step()

    with ExitStack() as stack:
        worker = TurnTaker(stack, script.model)
        for turn in TURNS:
            if worker.evidence.obstacle is None:
                worker.run(body, [turn])
    assert worker.evidence.obstacle is (None if is_remedied else Obstacle[habit.__name__.upper()])


@pytest.mark.parametrize("obstacle", Obstacle)
def test_the_message_and_the_manual_name_the_cause_and_the_remedy(obstacle, capfd):
    evidence = Evidence()
    evidence.refuse(obstacle)
    evidence.exchange(SimpleNamespace(agree=lambda *_: None), can_slice=False)
    [row] = [line for line in MANUAL.read_text().splitlines() if obstacle.value in line]
    assert obstacle.remedy in row
    assert obstacle.remedy in capfd.readouterr().err
