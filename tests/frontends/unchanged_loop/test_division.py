"""Replicas that divide a model's calls get the whole batch's outputs, and their gradients add up to its own."""

import copy
import gc
import weakref
from contextlib import ExitStack, contextmanager
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils import prune
from torch.utils.checkpoint import checkpoint

from anabranch.frontends.unchanged_loop.division import divider
from anabranch.frontends.unchanged_loop.division.divider import NEEDED_TRIALS, CallDivider
from anabranch.frontends.unchanged_loop.repetition.draws import RandomStates
from anabranch.queue.protocol.messages import Deal, StepSum

BATCH = 12
LEAST = 2


class Worker:
    """A script's model, with a stand-in for the replica that its divider needs."""

    def __init__(self, number, model, server, stack):
        self.number = number
        self.model = copy.deepcopy(model)
        self.grain = LEAST
        self.gradients = SimpleNamespace(parameters=list(self.model.parameters()))
        self.is_serving = False
        self.calls = CallDivider(self, BATCH, RandomStates(0, number, stack), str, self._serving)
        self._server = server

    @contextmanager
    def _serving(self):
        self.is_serving = True
        yield
        self.is_serving = False

    def part_of(self, deal):
        start = sum(deal.parts[: self.number])
        return range(start, start + deal.parts[self.number])

    def swap_outputs(self, deal, place, payload, peers, within_s):
        assert self.is_serving, "packing the outputs must not count as the script's save"
        self._server[str(self.number), place] = payload
        return [self._server.get((peer, place), b"") for peer in peers]

    def call(self, *inputs, module=None, **named):
        module = module or self.model
        run = partial(module, *inputs, **named)
        output = self.calls.divide(module, run)
        return run() if output is None else output

    def train(self, deal, loss_of):
        """Make the step's forward and backward passes as lockstep does, and return the loss."""
        self.model.zero_grad()
        self.calls.begin_step(deal)
        loss = loss_of(self)
        self.calls.begin_pass()
        items = self.calls.items
        (loss * (self.number == 0 if items is None else items / BATCH)).backward()
        self.calls.end_pass()
        return loss


class Job:
    """Its workers run one after the other, so each step has a rehearsal that leaves their outputs on the server."""

    def __init__(self, stack, model, parts=(8, 4)):
        self.alone = SimpleNamespace(
            model=model, call=lambda *inputs, module=model, **named: module(*inputs, **named)
        )
        self.server = {}
        self.workers = [Worker(number, model, self.server, stack) for number in range(len(parts))]
        self.parts = list(parts)
        self.votes = {}
        self.steps = 0

    def step(self, loss_of, rehearses=True):
        """Return each worker's loss."""
        self.steps += 1
        previous = StepSum(base=0, metrics=self.votes)
        replicas = list(range(len(self.parts)))
        deal = Deal(step=self.steps, lineage=self.steps, replicas=replicas, parts=self.parts, previous=previous)
        for worker in self.workers if rehearses and self.votes else ():
            worker.train(deal, loss_of)
            worker.calls._forget_step()
        losses = [worker.train(deal, loss_of).item() for worker in self.workers]
        self.items = [worker.calls.items for worker in self.workers]
        voters = [worker for worker in self.workers if worker.calls.items] or self.workers[:1]
        self.votes = dict.fromkeys(set.intersection(*(set(one.calls.votes()) for one in voters)), 1.0)
        for worker in self.workers:
            worker.calls.end_step()
        return losses

    def begin(self, loss_of):
        for _ in range(NEEDED_TRIALS):
            self.step(loss_of)

    def expect_the_step_alone(self, loss_of, **options):
        losses = self.step(loss_of, **options)
        self.alone.model.zero_grad()
        loss = loss_of(self.alone)
        loss.backward()
        assert losses == pytest.approx([loss.item()] * len(losses), rel=1e-5)
        copies = zip(*(worker.model.parameters() for worker in self.workers), strict=True)
        for expected, parameters in zip(self.alone.model.parameters(), copies, strict=True):
            if expected.grad is None:
                assert all(one.grad is None for one in parameters)
            else:
                torch.testing.assert_close(sum(one.grad for one in parameters), expected.grad, rtol=1e-4, atol=1e-5)


@pytest.fixture
def job_of():
    with torch.random.fork_rng(), ExitStack() as stack:
        torch.manual_seed(0)
        yield partial(Job, stack)


@pytest.fixture
def notes(monkeypatch):
    shown = []
    monkeypatch.setattr(divider, "show", shown.append)
    return shown


INPUTS = torch.randn(BATCH, 5, generator=torch.Generator().manual_seed(1))
LABELS = torch.tensor([0, 0, 0, 0, 0, 1, 1, -100, -100, 2, 1, 2])


class Model(nn.Module):
    """It has a layer that no call uses. `inside` stands for the rest of its `forward`."""

    def __init__(self, inside=lambda model, hidden: hidden):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 3))
        self.head = nn.Linear(3, 3)
        self.inside = inside

    def forward(self, inputs):
        return self.inside(self, self.body(inputs))


def squares(script):
    return script.call(INPUTS).square().mean()


def with_gradient_penalty(script):
    loss = squares(script)
    gradients = torch.autograd.grad(loss, list(script.model.body.parameters()), create_graph=True)
    return loss + sum(gradient.square().sum() for gradient in gradients)


def with_mixing_between_modules(script):
    hidden = script.call(INPUTS)
    return script.call(hidden.roll(1, 0) * hidden.std(0), module=script.model.head).square().mean()


LOSSES = {
    "a mean": squares,
    "a sum with a penalty": lambda one: one.call(INPUTS).square().sum() + one.model.body[0].weight.abs().sum(),
    "class weights and ignored labels": lambda one: functional.cross_entropy(
        one.call(INPUTS), LABELS, torch.tensor([0.1, 1.0, 5.0])
    ),
    "negatives from two calls": lambda one: functional.cross_entropy(
        one.call(INPUTS) @ one.call(INPUTS.sin()).T, torch.arange(BATCH)
    ),
    "two views in one call": lambda one: one.call(torch.cat([INPUTS, -INPUTS])).T.cov().square().sum(),
    "the hardest examples": lambda one: one.call(INPUTS).div_(2).square().sum(1).topk(3).values.mean(),
    "a penalty on the gradient": with_gradient_penalty,
    "mixing between two modules": with_mixing_between_modules,
}


@pytest.mark.parametrize("loss_of", LOSSES.values(), ids=LOSSES)
def test_any_loss_has_its_own_value_and_gradient(job_of, loss_of):
    job = job_of(Model(), (2, 0, 10))
    job.begin(loss_of)
    job.expect_the_step_alone(loss_of)
    assert job.items == [2, 0, 10]


def test_outputs_keep_their_structure(job_of):
    def loss_of(script):
        outputs = script.call(inputs=INPUTS)
        assert outputs["absent"] is None
        assert not outputs["pair"][1].requires_grad
        return (outputs["pair"][0].sum(1) * outputs["pair"][1]).mean()

    job = job_of(Model(lambda _, hidden: {"pair": (hidden, hidden.argmax(1)), "unused": -hidden, "absent": None}))
    job.begin(loss_of)
    job.expect_the_step_alone(loss_of)
    assert job.items == [8, 4]


def test_a_pruned_layer_is_divided(job_of):
    job = job_of(Model())
    for script in (job.alone, *job.workers):
        prune.l1_unstructured(script.model.body[0], "weight", 0.5)
    for worker in job.workers:
        worker.gradients.parameters = list(worker.model.parameters())
    job.begin(squares)
    job.expect_the_step_alone(squares)
    assert job.items == [8, 4]


def test_each_part_has_its_own_dropout_and_the_script_keeps_its_draws(job_of):
    seen = []

    def loss_of(script):
        torch.manual_seed(5)
        outputs = script.call(INPUTS)
        seen.append((outputs == 0, torch.rand(())))
        return outputs.sum()

    job = job_of(Model(lambda _, hidden: functional.dropout(hidden + torch.rand_like(hidden), 0.5)))
    job.begin(loss_of)
    job.step(loss_of, rehearses=False)
    (dropped, draw), (other_dropped, other_draw) = seen[-2:]
    assert job.items == [8, 4]
    assert torch.equal(dropped, other_dropped)
    assert not torch.equal(dropped[:4], dropped[8:])
    assert draw == other_draw


def test_missing_outputs_are_computed_here_and_leave_the_running_statistics_alone(job_of):
    job = job_of(nn.Sequential(nn.Linear(5, 3), nn.BatchNorm1d(3)))
    job.begin(squares)
    first, second = job.step(squares, rehearses=False)
    assert first == pytest.approx(second)
    assert [int(worker.model[1].num_batches_tracked) for worker in job.workers] == [NEEDED_TRIALS + 1] * 2


def test_workers_with_other_inputs_use_their_own_and_try_ever_more_rarely(job_of):
    def loss_of(script):
        return script.call(INPUTS + script.number).square().mean()

    job = job_of(Model())
    job.begin(loss_of)
    divided = []
    for _ in range(20):
        losses = job.step(loss_of)
        divided.append(job.items[0] is not None)
        assert losses == pytest.approx([one.model(INPUTS + one.number).square().mean().item() for one in job.workers])
    assert [step for step, is_divided in enumerate(divided) if is_divided] == [0, 1, 4, 9, 18]


def remembers(model, hidden):
    model.last = hidden
    return hidden


OBSTACLES = {
    "depend on the other examples": lambda _, hidden: hidden - 0.02 * hidden.mean(0),
    "depend on the other examples of": lambda _, hidden: hidden / len(hidden),
    "for one example depend": lambda _, hidden: hidden.flip(0) if torch.rand(()) < 0.05 else hidden,
    "such as its loss": lambda _, hidden: hidden.sum(),
    "the shape of the model's outputs": lambda _, hidden: hidden @ hidden.T,
    "raised RuntimeError": lambda _, hidden: hidden.view(BATCH, 3),
    "changes `Model.last`": remembers,
    "exceed 4 MB": lambda _, hidden: hidden.repeat(1, 40_000),
}


@pytest.mark.parametrize(("reason", "inside"), OBSTACLES.items(), ids=OBSTACLES)
def test_a_model_that_cannot_be_divided_stays_whole_and_says_why(job_of, notes, reason, inside):
    job = job_of(Model(inside))
    job.begin(squares)
    job.step(squares)
    assert job.items == [None, None]
    assert [worker.grain for worker in job.workers] == [BATCH, BATCH]
    assert reason in notes[0]


def test_a_model_that_writes_into_its_inputs_stays_whole(job_of, notes):
    job = job_of(nn.Sequential(nn.ReLU(inplace=True), nn.Linear(5, 3)))
    job.begin(lambda script: script.call(INPUTS.clone()).sum())
    assert "changes `its arguments`" in notes[0]


def test_equal_outputs_are_no_evidence(job_of, notes):
    model = Model(lambda _, hidden: hidden - hidden.mean(0))
    nn.init.zeros_(model.body[2].weight)
    job = job_of(model)
    job.begin(squares)
    assert not job.votes
    assert not notes


def test_a_later_trial_finds_a_model_that_has_begun_to_mix(job_of, notes):
    mixes = []
    job = job_of(Model(lambda _, hidden: hidden - hidden.mean(0) if mixes else hidden))
    for _ in range(7):
        job.step(squares)
    assert job.items == [8, 4]
    mixes.append(True)
    job.expect_the_step_alone(squares)
    assert "depend on the other examples" in notes[0]


HOOKS = {
    "before a call": lambda layer: layer.register_forward_pre_hook(lambda *_: None),
    "after a call": lambda layer: layer.register_forward_hook(lambda *_: None),
    "in the backward pass": lambda layer: layer.register_full_backward_hook(lambda *_: None),
    "on a gradient": lambda layer: layer.weight.register_hook(lambda gradient: gradient.clamp(-0.01, 0.01)),
}


@pytest.mark.parametrize("register", HOOKS.values(), ids=HOOKS)
def test_a_new_hook_sees_the_whole_batch_at_once(job_of, notes, register):
    job = job_of(Model())
    job.begin(squares)
    for script in (job.alone, *job.workers):
        register(script.model.body[2])
    job.expect_the_step_alone(squares)
    assert "hooks" in notes[0]


def test_a_hook_on_the_outputs_sees_their_own_gradient(job_of, notes):
    def loss_of(script):
        outputs = script.call(INPUTS)
        outputs.register_hook(lambda gradient: gradient.clamp(-0.01, 0.01))
        return outputs.square().mean()

    job = job_of(Model())
    job.begin(loss_of)
    job.expect_the_step_alone(loss_of, rehearses=False)
    assert "hooks" in notes[0]


def test_a_call_within_an_activation_checkpoint_stays_whole(job_of):
    job = job_of(Model())
    job.begin(squares)
    job.expect_the_step_alone(lambda script: checkpoint(script.call, INPUTS, use_reentrant=False).square().mean())
    assert job.items == [None, None]


def test_a_loss_that_the_script_keeps_does_not_keep_the_inputs(job_of):
    kept = []

    def loss_of(script):
        inputs = INPUTS.clone()
        kept.append((weakref.ref(inputs), script.call(inputs).square().mean()))
        return kept[-1][1]

    job = job_of(Model())
    job.begin(loss_of)
    job.step(loss_of)
    gc.collect()
    assert job.items == [8, 4]
    assert [inputs() for inputs, _ in kept[-2:]] == [None, None]
