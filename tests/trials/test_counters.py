"""A counter matters only if the loss depends on it, and its trial leaves no trace."""

import ast
from types import SimpleNamespace

import pytest
import torch

from anabranch.inspection import captured_values
from anabranch.inspection.captured_values import CapturedValues
from anabranch.inspection.computed_names import advanced_names
from anabranch.trials import counters
from anabranch.trials.counters import CounterWatch, counter_in

global_calls = 0
settings = {"temperature": 1.0}

PENALTIES = {
    "a slow ramp": (lambda model: 1e-6 * model.calls, "`calls`"),
    "a late switch": (lambda model: float(model.calls > 5000), "`calls`"),
    "a tensor": (lambda model: model.weight_of_penalty.clamp(max=1), "`weight_of_penalty`"),
    "a global": (lambda _: min(1, global_calls / 1000), "`global_calls`"),
    "an entry of a dictionary": (lambda _: max(0.1, settings["temperature"]), "`temperature`"),
    "a class's attribute": (lambda _: min(1, Counting.shared_calls / 1000), "`shared_calls`"),
    "an index into a schedule": (lambda model: [0.0, 0.1, 0.2, 0.3][model.calls], "`calls`"),
    "a cache that the first call fills": (lambda model: model.cached_rows, ""),
    "only logs": (lambda model: model.constant, ""),
}


class Counting(torch.nn.Linear):
    shared_calls = 0
    calls = 0  # The first call gives the object its own.

    def __init__(self):
        super().__init__(4, 1)
        self.constant = 0.5
        self.cached_rows = 0
        self.last_loss = 0.0
        self.weight_of_penalty = torch.zeros(())


@pytest.fixture(autouse=True)
def this_file_is_the_project(monkeypatch):
    monkeypatch.setattr(captured_values, "is_project", lambda file: file == __file__)
    monkeypatch.setattr(captured_values, "_is_own_module", lambda name: name == __name__)


@pytest.mark.parametrize(("penalty", "named"), PENALTIES.values(), ids=PENALTIES)
def test_a_counter_is_named_if_the_loss_follows_it(penalty, named):
    model = Counting()
    batch = torch.randn(4, 4)

    def loss():
        global global_calls
        global_calls += 1
        Counting.shared_calls += 1
        settings["temperature"] *= 0.999
        model.calls += 1
        model.weight_of_penalty += 1e-5
        model.cached_rows = max(model.cached_rows, len(batch))
        total = model(batch).square().mean() + penalty(model)
        model.last_loss = float(total)
        return total

    assert counter_in(model, loss, CapturedValues({"the loss": loss})) == named
    assert (model.calls, model.last_loss, model.weight_of_penalty) == (0, 0, 0)
    assert (global_calls, Counting.shared_calls, settings) == (0, 0, {"temperature": 1.0})


def test_a_collators_curriculum_in_a_closure_is_found():
    batches = 0

    def collate():
        nonlocal batches
        batches += 1
        return {"input_ids": torch.ones(2, 64, dtype=torch.long)[:, : 8 + batches // 100]}

    assert counter_in(torch.nn.Module(), collate, CapturedValues({"the collator": collate})) == "`batches`"
    assert batches == 0


@pytest.mark.parametrize(
    ("code", "names"),
    [
        ("self.calls += 1; beta = min(1, self.calls / 1000)", {"calls"}),
        ("state['t'] = max(0.1, state['t'] * 0.99); out = logits / state['t']", {"t"}),
        ("calls[0] += 1; weight = math.log(calls[0])", {"calls"}),
        ("self.ramp.add_(0.01); loss = error * self.ramp", {"ramp"}),
        ("n += 1\nif n > 100:\n    loss = error + penalty", {"n"}),
        ("n += 1; print(n); self.log('calls', n); name = f'{n}.png'", set()),
        ("self.total += error.item(); self.count += 1; mean = 100 * self.total / self.count", set()),
        ("n += 1\nif n % 5 == 0:\n    generator.step()", set()),
        ("if shown < 3:\n    print(text)\n    shown += 1", set()),
        ("self.step = state.step; weight = self.step / 1000", set()),
        ("self.mean = 0.9 * self.mean + 0.1 * error", set()),
    ],
)
def test_the_source_shows_which_counts_it_computes_with(code, names):
    assert advanced_names([ast.parse(code)]) == names


def test_a_model_that_cannot_be_tried_is_watched_in_its_steps(monkeypatch):
    source = SimpleNamespace(trees=[ast.parse("calls += 1; other += 1; weight = calls + other")])
    monkeypatch.setattr(counters, "SourceCode", lambda: source)
    model = Counting()
    model.other = 0
    model.memory = torch.nn.GRU(2, 2)

    def loss():
        return model(torch.ones(4)) * model.calls

    captured = CapturedValues({"the loss": loss})
    assert counter_in(model, loss, captured) is None
    watch = CounterWatch(captured)
    found = []
    while not watch.is_done:
        model.calls += 1
        model.last_loss += 0.5
        found.append(watch.after_step())
    assert found == ["", "`calls`"]
