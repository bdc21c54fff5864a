"""A fragment leaves during the backward pass only with the values that it has after that pass."""

import pytest
import torch
from torch import nn

from anabranch.engines.lockstep.gradients import Gradients, by_layers
from anabranch.engines.lockstep.overlap import Overlap
from anabranch.merge.fragments import TensorSpec, plan_layout
from anabranch.merge.gradient_sum import GRADIENT_CODECS
from anabranch.workers.model.torch_store import TorchStore


class Worker:
    """Each of its three layers is one fragment."""

    def __init__(self):
        torch.manual_seed(0)
        self.model = nn.Sequential(*(nn.Linear(16, 16) for _ in range(3)))
        self.gradients = Gradients(list(self.model.parameters()))
        self.overlap = Overlap(self.gradients)
        self.has_first_gradient = []  # at each fragment that was sent
        assert self.gradients.members == [{0, 1}, {2, 3}, {4, 5}]

    def backward(self):
        self.model(torch.randn(4, 16)).square().sum().backward()

    def send(self, index):
        self.has_first_gradient.append(self.model[0].weight.grad is not None)
        self.payloads[index] = bytes(self.gradients.encode(index, "fp32"))

    def step(self, train=None):
        """Return the payloads that have left during the pass, by fragment."""
        self.gradients.clear()
        self.overlap.forget()
        self.payloads = {}
        with self.overlap.during_pass(self.send):
            (train or Worker.backward)(self)
        assert self.overlap.sent == self.payloads.keys()
        return self.payloads


@pytest.fixture
def worker(monkeypatch):
    """A worker whose first pass is over."""
    monkeypatch.setattr("anabranch.queue.protocol.messages.GRADIENT_FRAGMENT_ELEMENTS", 320)
    worker = Worker()
    assert not worker.step()
    return worker


def test_the_last_layers_leave_before_the_pass_has_reached_the_first(worker):
    payloads = worker.step()
    assert list(payloads) == [2, 1, 0]
    assert worker.has_first_gradient == [False, False, True]
    assert payloads == {index: bytes(worker.gradients.encode(index, "fp32")) for index in range(3)}
    assert worker.overlap.is_safe
    assert worker.overlap.leads_s == sorted(worker.overlap.leads_s, reverse=True)
    assert not any(parameter._post_accumulate_grad_hooks for parameter in worker.model.parameters())


def test_the_layers_that_a_layout_has_mixed_come_in_their_order():
    model = nn.Sequential(*(nn.Linear(4, 4, bias=False) for _ in range(12)))
    store = TorchStore(model, plan_layout([TensorSpec(name, (4, 4)) for name in model.state_dict()], 4))
    assert list(store.named_parameters) != list(dict(model.named_parameters()))
    assert list(map(id, by_layers(store.named_parameters))) == list(map(id, model.parameters()))


def test_a_fragment_waits_for_an_absent_gradient_but_not_for_a_frozen_parameter(worker):
    def train(worker):
        worker.model[:2](torch.randn(4, 16)).matmul(worker.model[2].weight).sum().backward()

    assert list(worker.step(train)) == [1, 0]
    worker.model[2].bias.requires_grad = False
    assert list(worker.step(train)) == [2, 1, 0]
    assert worker.overlap.is_safe


def test_an_overflow_is_no_change(worker):
    assert len(worker.step(lambda worker: worker.model(torch.full((4, 16), torch.nan)).sum().backward())) == 3
    assert worker.overlap.is_safe


CHANGES = {
    "a second pass": lambda worker, _: worker.backward(),
    "in place": lambda _, weight: weight.grad.neg_(),
    "through data": lambda _, weight: weight.grad.data.clamp_(-0.01, 0.01),
    "an assignment": lambda _, weight: setattr(weight, "grad", -weight.grad),
    "a deletion": lambda _, weight: setattr(weight, "grad", None),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("is_first", [False, True])
def test_after_a_changed_gradient_nothing_leaves_early_again(change, is_first, worker):
    def train(worker):
        worker.backward()
        CHANGES[change](worker, worker.model[2].weight)

    worker = Worker() if is_first else worker
    assert len(worker.step(train)) == (0 if is_first else 3)
    assert not worker.overlap.is_safe
    assert not worker.step()


def test_a_parameter_that_the_forward_pass_unfreezes_is_a_change(worker):
    def train(worker):
        bias.requires_grad = True
        worker.model(torch.randn(4, 16) + bias).sum().backward()

    bias = worker.model[2].bias.requires_grad_(False)
    worker.step(train)
    assert not worker.overlap.is_safe


def test_a_sparse_gradient_stays_until_the_pass_is_over(worker):
    def train(worker):
        rows = nn.functional.embedding(torch.tensor([3]), worker.model[0].weight, sparse=True)
        worker.model[1:](rows + worker.model[0].bias).sum().backward()

    assert list(worker.step(train)) == [2, 1]


def test_a_fragment_for_which_the_device_has_no_memory_stays_too(worker, monkeypatch):
    def send(index):
        if index == 2:
            raise torch.OutOfMemoryError
        Worker.send(worker, index)

    monkeypatch.setattr(worker, "send", send)
    assert list(worker.step()) == [1, 0]


@pytest.mark.parametrize("codec", GRADIENT_CODECS)
def test_the_factor_of_an_early_fragment_equals_scaling_it_first(codec, worker):
    worker.backward()
    early = bytes(Gradients(worker.gradients.parameters).encode(1, codec, 0.3))
    worker.gradients.scale(0.3)
    assert early == bytes(worker.gradients.encode(1, codec))


@pytest.mark.slow
def test_a_compiled_model_keeps_its_one_graph(worker):
    graphs = []
    compiled = torch.compile(worker.model, backend=lambda graph, _: graphs.append(graph) or graph, fullgraph=True)
    sent = [len(worker.step(lambda _: compiled(torch.randn(4, 16)).sum().backward())) for _ in range(3)]
    compiled(torch.randn(4, 16))
    assert (sent, len(graphs)) == ([3, 3, 3], 1)
