"""Only what a later call or the script's loss reads is a state, and only a hook that collects is a side effect."""

from collections import deque
from contextlib import ExitStack
from itertools import pairwise

import pytest
import torch
from torch import nn

from anabranch.frontends.unchanged_loop.evidence import module_checks
from anabranch.frontends.unchanged_loop.evidence.obstacles import Obstacle
from anabranch.inspection import captured_values
from anabranch.workers.model.devices import Memory
from tests.support.training.turn_taker import BATCH, TURNS, Counted, TurnTaker


class Holder:
    columns = None


class Layer(nn.Module):
    def __init__(self, habit):
        super().__init__()
        self.habit = habit
        self.last = torch.zeros(BATCH, 4)
        self.before_last = torch.zeros(BATCH, 4)
        self.heads = [None]
        self.recent = deque([torch.zeros(BATCH, 4)], maxlen=1)
        self.holder = Holder()
        self.number = 0
        self.register_buffer("table", torch.ones(BATCH, 4))
        self.register_buffer("total", torch.zeros(()))

    def forward(self, inputs):
        outputs = self.habit(self, inputs)
        return inputs.tanh() if outputs is None else outputs


def verdict(layer, term=lambda _: 0):
    """Return the obstacle. Without one, no repetition may have run the model."""
    model = Counted(nn.Linear(4, 4), layer, nn.Linear(4, 4))
    with ExitStack() as stack:
        worker = TurnTaker(stack, model)
        worker.run(lambda model: (model(worker.data[0]).sum() + term(worker)).backward(), TURNS)
    assert worker.evidence.obstacle or model.calls == sum(TURNS)
    return worker.evidence.obstacle


def notes_a_tensor(layer, inputs):
    if layer.last is None or layer.last.shape == inputs.shape:
        layer.last = inputs * 2


def notes_a_number(layer, inputs):
    layer.number = inputs.mean().item()
    return inputs * layer.number


def notes_a_field(layer, inputs):
    layer.holder.columns = inputs.detach() * 2
    return inputs * layer.holder.columns


def passes_heads_on(layer, inputs):
    layer.heads[0] = inputs * 2
    return inputs + layer.heads[0]


def overwrites_a_buffer(layer, inputs):
    return inputs + layer.table.copy_(inputs.detach())


def rewrites_equal_values(layer, inputs):
    layer.table = layer.table.clone()
    return inputs + layer.table


def counts(layer, inputs):
    layer.number += len(inputs)
    layer.total += inputs.isfinite().sum()


@pytest.mark.slow
@pytest.mark.parametrize(
    "habit",
    [notes_a_tensor, notes_a_number, notes_a_field, passes_heads_on, overwrites_a_buffer, rewrites_equal_values],
)
def test_an_attribute_whose_earlier_value_does_not_matter_is_no_state(habit):
    assert verdict(Layer(habit)) is None
    assert "number" not in vars(Layer)


def test_a_tally_advances_in_repetitions_too():
    layer = Layer(counts)
    assert verdict(layer) is None
    assert (layer.number, layer.total) == (BATCH * len(TURNS), 4 * BATCH * len(TURNS))


def remembers(layer, inputs):
    layer.last = inputs + layer.last.detach()
    return layer.last


def remembers_longer(layer, inputs):
    outputs = inputs + layer.before_last
    layer.before_last = layer.last
    layer.last = inputs.detach()
    return outputs


def remembers_in_a_deque(layer, inputs):
    outputs = inputs + layer.recent[0]
    layer.recent.append(inputs.detach())
    return outputs


def remembers_a_number(layer, inputs):
    outputs = inputs * layer.number
    layer.number = inputs.mean().item()
    return outputs


def fills_a_queue_for_later(layer, inputs):
    layer.table[0] = inputs[0].detach()


def warms_up(layer, inputs):
    layer.number += 1
    return inputs * min(1, 0.01 * layer.number)


def awaits_a_step(layer, inputs):
    layer.total += 1
    return inputs * 2 if layer.total > 1000 else inputs


@pytest.mark.slow
@pytest.mark.parametrize(
    "habit",
    [
        remembers,
        remembers_longer,
        remembers_in_a_deque,
        remembers_a_number,
        fills_a_queue_for_later,
        warms_up,
        awaits_a_step,
    ],
)
def test_one_that_a_later_call_reads_is(habit):
    assert verdict(Layer(habit)) is Obstacle.CHANGING_MODULE


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # The compiler looks at it.
@pytest.mark.parametrize(("habit", "obstacle"), [(notes_a_field, None), (remembers, Obstacle.CHANGING_MODULE)])
@pytest.mark.parametrize(("usable", "compilations"), [(100, 1), (60, 2)])
def test_a_compiled_model_is_judged_alike_and_compiled_again_only_without_room(
    habit, obstacle, usable, compilations, monkeypatch
):
    torch.compiler.reset()
    monkeypatch.setattr(module_checks, "accelerators", lambda _: ["a GPU"])
    monkeypatch.setattr(module_checks, "memory_of", lambda _: Memory(usable, allocated=10, peak=30))
    graphs = []
    model = nn.Sequential(nn.Linear(4, 4), Layer(habit), nn.Tanh())
    model = torch.compile(model, backend=lambda graph, _: graphs.append(graph) or graph, fullgraph=True)
    with ExitStack() as stack:
        worker = TurnTaker(stack, model)
        worker.run(lambda model: model(worker.data[0]).sum().backward(), TURNS)
    assert worker.evidence.obstacle is obstacle
    assert obstacle or len(graphs) == compilations


def test_a_warm_up_that_the_loop_sets_is_none():
    layer = Layer(lambda layer, inputs: inputs * layer.number)
    assert verdict(layer, lambda worker: setattr(layer, "number", worker.position) or 0) is None


@pytest.mark.parametrize(
    ("read", "obstacle"), [(torch.sum, Obstacle.SIDE_EFFECTS), (lambda last: last.sum().item(), None)]
)
def test_the_script_may_log_a_note_but_not_train_on_it(read, obstacle):
    layer = Layer(notes_a_tensor)
    assert verdict(layer, lambda _: read(layer.last)) is obstacle


def notes_a_loss(layer, inputs):
    layer.number = inputs.square().mean()


def test_a_loss_in_an_attribute_is_repeated_like_an_output():
    layer = Layer(notes_a_loss)
    losses = []
    assert verdict(layer, lambda _: losses.append(layer.number.item()) or layer.number) is None
    assert [loss != earlier for earlier, loss in pairwise(losses)] == list(map(bool, TURNS[1:]))


def test_a_loss_to_which_the_model_adds_is_not():
    def adds(layer, inputs):
        layer.number += inputs.square().mean()

    def taken(_):
        loss = layer.number
        layer.number = 0
        return loss

    layer = Layer(adds)
    assert verdict(layer, taken) is not None


def test_a_note_that_enters_the_loss_only_later_has_no_freed_graph():
    layer = Layer(notes_a_tensor)
    assert verdict(layer, lambda worker: layer.last.sum() if worker.position > 25 else 0) is None


def test_a_note_that_the_script_carries_into_the_next_call_is_a_state():
    layer = Layer(notes_a_tensor)
    with ExitStack() as stack:
        worker = TurnTaker(stack, nn.Sequential(nn.Linear(4, 4), layer))
        worker.run(lambda model: model(worker.data[0] + layer.last.detach()).sum().backward(), TURNS[:5])
    assert worker.evidence.obstacle is Obstacle.CARRIED_STATE


HOOKS = {
    "needs gradients": (lambda _, output: output.requires_grad_(), None),
    "detaches": (lambda _, output: output.detach().requires_grad_(), None),
    "adds noise": (lambda _, output: output * torch.zeros_like(output).uniform_(), None),
    "keeps": (lambda kept, output: kept.append(output), Obstacle.SIDE_EFFECTS),
    "keeps values": (lambda kept, output: kept.append(output.detach()), Obstacle.SIDE_EFFECTS),
    "keeps numbers": (lambda kept, output: kept.append(output.sum().item()), Obstacle.SIDE_EFFECTS),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", HOOKS)
def test_only_a_hook_that_collects_must_run(name):
    hook, obstacle = HOOKS[name]
    kept = []
    layer = nn.Tanh()
    layer.register_forward_hook(lambda _, __, output: hook(kept, output))
    hooks = dict(layer._forward_hooks)
    assert verdict(layer) is obstacle
    assert layer._forward_hooks == hooks


class Filling(Counted):
    def forward(self, features):
        features["embedding"] = super().forward(features["inputs"])
        return features


@pytest.mark.parametrize("reads_its_own", [False, True])
def test_a_repetition_fills_an_argument_as_the_call_did(reads_its_own):
    def body(model):
        features = {"inputs": worker.data[0]}
        returned = model(features)
        (features if reads_its_own else returned)["embedding"].sum().backward()

    with ExitStack() as stack:
        worker = TurnTaker(stack, Filling(nn.Linear(4, 4)))
        worker.run(body, TURNS)
    assert (worker.model.calls, worker.evidence.obstacle) == (sum(TURNS), None)


outer = {"calls": 0}


class WarmUp(nn.Module):
    def __init__(self, weight):
        super().__init__()
        self.weight_of_count = weight

    def forward(self, inputs):
        outer["calls"] += 1
        return inputs * (1 + self.weight_of_count * min(1, outer["calls"] / 1000))


@pytest.mark.parametrize(("weight", "obstacle"), [(1, Obstacle.CHANGING_MODULE), (0, None)])
def test_a_count_outside_the_modules_is_a_state_if_the_outputs_follow_it(monkeypatch, weight, obstacle):
    monkeypatch.setattr(captured_values, "is_project", lambda file: file == __file__)
    monkeypatch.setattr(captured_values, "_is_own_module", lambda name: name == __name__)
    monkeypatch.setitem(outer, "calls", 0)
    model = nn.Sequential(nn.Linear(4, 4), WarmUp(weight))
    with ExitStack() as stack:
        worker = TurnTaker(stack, model)
        worker.run(lambda model: model(worker.data[0]).sum().backward(), TURNS)
    assert worker.evidence.obstacle is obstacle
    assert obstacle or outer["calls"] == sum(TURNS), "the trial has left no trace"
