"""A script whose repetitions meet other data sees a real batch's figures, or else gets no more repetitions."""

import random
from contextlib import ExitStack

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss

from anabranch.frontends.unchanged_loop.evidence.obstacles import Obstacle
from tests.support.training.turn_taker import BATCH, TURNS, Counted, TurnTaker

NOTE = "may therefore be false"


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture(params=["own data", "cache"])
def worker(request, stack):
    return TurnTaker(stack, has_own_data=request.param == "own data")


def labels_of(worker):
    return torch.randn(BATCH, 4, generator=torch.Generator().manual_seed(worker.position))


def train(worker, loss_of=mse_loss):
    outputs = worker.model(worker.data[0])
    loss = loss_of(outputs, labels_of(worker))
    loss.backward()
    return outputs.detach(), loss.detach()


def as_last_real(values, turns=TURNS):
    expected = []
    for value, is_own in zip(values, turns, strict=True):
        expected.append(value if is_own else expected[-1])
    return expected


class InNumPy(torch.autograd.Function):
    @staticmethod
    def forward(_, outputs, labels):
        return torch.tensor(np.square(outputs.detach().numpy() - labels.numpy()).mean())

    @staticmethod
    def backward(_, gradient):
        return gradient.expand(BATCH, 4), None


LOSSES = {
    "function": mse_loss,
    "module": nn.MSELoss(),
    "classes": lambda outputs, labels: cross_entropy(outputs, labels.argmax(1)) + (outputs - labels).abs().mean(),
    "masked mean": lambda outputs, labels: (outputs * (labels > -1)).sum() / (labels > -1).sum(),
    "kernel": InNumPy.apply,
}


@pytest.mark.slow
@pytest.mark.parametrize("name", LOSSES)
def test_a_repetition_has_the_last_real_loss(worker, name, capfd):
    losses = worker.run(lambda _: train(worker, LOSSES[name])[1].item(), TURNS)
    assert losses == as_last_real(losses)
    assert len(set(losses)) == worker.model.calls == sum(TURNS)
    assert (worker.evidence.obstacle, worker.evidence.has_other_data) == (None, not worker.has_own_data)
    assert not capfd.readouterr().err


def test_an_accuracy_after_the_step_is_a_real_one_and_totals_stay_the_scripts(worker, capfd):
    """Without a loader, the next batch begins with the step."""
    pending = []
    counts = []
    total = torch.zeros(())

    def body(_):
        if pending:
            outputs, labels = pending.pop()
            count = (outputs.sign() == labels.sign()).sum()
            counts.append(count.item())
            total.add_(count)
        pending.append((train(worker)[0], labels_of(worker)))

    worker.run(body, [*TURNS, 1])
    assert counts == as_last_real(counts)
    assert total == sum(counts)
    assert not capfd.readouterr().err


def test_a_script_may_get_copies_and_its_own_data_by_turns(stack):
    worker = TurnTaker(stack)

    def body(model):
        loss = mse_loss(model(worker.data[0]), worker.data[1])
        loss.backward()
        worker.has_own_data = worker.position % 3 == 0
        return loss.item()

    losses = worker.run(body, TURNS[:20])
    assert losses == as_last_real(losses, TURNS[:20])
    assert (worker.evidence.obstacle, worker.evidence.has_other_data) == (None, False)


def test_a_loop_with_copies_alone_is_not_observed_for_long(stack):
    worker = TurnTaker(stack)

    def body(model):
        mse_loss(model(worker.data[0]), worker.data[1] + torch.randn(BATCH, 4)).backward()
        return torch.overrides.has_torch_function(worker.data)

    assert not any(worker.run(body, TURNS)[-4:])
    assert not worker.evidence.has_other_data


class Meter(nn.Module):
    total = 0

    def forward(self, outputs, labels):
        self.total += (outputs - labels).sum().item()


@pytest.mark.slow
@pytest.mark.parametrize("way", ["list", "module", "columns", "sums"])
def test_a_script_that_keeps_getting_false_figures_gets_no_more_repetitions(worker, way, capfd):
    meter = Meter()
    measure = {"list": [].append, "module": lambda rows: meter(rows, labels_of(worker))}
    sums = torch.zeros(4)
    measure["columns"] = lambda rows: (rows - labels_of(worker)).sum(0).tolist()
    measure["sums"] = lambda rows: sums.add_((rows - labels_of(worker)).sum(0))
    worker.run(lambda _: measure[way](train(worker)[0]) is None, TURNS)
    assert capfd.readouterr().err.count(NOTE) == 1
    assert worker.evidence.obstacle is Obstacle.OTHER_LOSS


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "obstacle"), [(np, Obstacle.OTHER_LOSS), (torch, Obstacle.STATE_PER_EXAMPLE)])
def test_false_priorities_are_refused(worker, kind, obstacle):
    priorities = kind.ones(99)

    def body(_):
        errors = (train(worker)[0] - labels_of(worker)).abs().mean(1)
        priorities[kind.arange(BATCH) + worker.position] = errors.numpy() if kind is np else errors

    worker.run(body, TURNS)
    assert worker.evidence.obstacle is obstacle


@pytest.mark.parametrize("export", [torch.Tensor.numpy, lambda rows: rows.argmax(1).tolist()])
def test_predictions_that_may_become_labels_outside_torch_are_refused(worker, export):
    worker.run(lambda _: export(train(worker)[0]) is None, TURNS)
    assert worker.evidence.obstacle is Obstacle.OTHER_LOSS


def test_scores_are_true_if_the_whole_batch_comes_from_one_loader(stack, capfd):
    worker = TurnTaker(stack)

    def body(model):
        errors = (model(worker.data[0]) - worker.data[1]).abs().mean(1)
        errors.mean().backward()
        return errors.tolist()

    scores = worker.run(body, TURNS)
    assert scores == as_last_real(scores)
    assert (worker.evidence.obstacle, capfd.readouterr().err) == (None, "")


@pytest.mark.parametrize(("has_gradients", "obstacle"), [(True, Obstacle.HIDDEN_EVALUATION), (False, None)])
def test_an_evaluation_that_was_taken_for_training_is_found(worker, has_gradients, obstacle):
    def body(model):
        if worker.position == len(TURNS) - 1:
            with torch.set_grad_enabled(has_gradients):
                model(torch.ones(BATCH, 4)).mean().item()
        train(worker)

    worker.run(body, TURNS)
    assert worker.evidence.obstacle is obstacle


def test_a_spike_that_the_script_has_skipped_is_not_repeated(worker):
    def body(model):
        if worker.position == len(TURNS) - 2:
            mse_loss(model(100 * worker.data[0]), labels_of(worker)).item()
        return train(worker)[1].item()

    losses = worker.run(body, TURNS)
    assert losses == as_last_real(losses)


def test_a_call_with_other_data_after_a_pause_is_real(stack):
    worker = TurnTaker(stack, has_own_data=True)
    worker.run(lambda _: train(worker)[1], TURNS)

    def evaluate(model):
        worker.repeater.pause()
        return model(torch.full((BATCH, 4), torch.nan))

    assert worker.run(evaluate, [0])[0].isnan().all()


def test_a_copy_that_the_model_has_computed_beside_a_cache_is_announced(stack, capfd):
    worker = TurnTaker(stack)

    def body(model):
        mse_loss(model(worker.data[0], scale=worker.position == TURNS.index(0)), labels_of(worker)).backward()

    worker.run(body, TURNS[:10])
    assert capfd.readouterr().err.count(NOTE) == 1


class Tasks(Counted):
    def forward(self, inputs, task):
        return super().forward(inputs)[:, : 1 + task]


@pytest.mark.parametrize("has_own_data", [False, True])
@pytest.mark.parametrize("tasks", [2, 3])
def test_alternating_tasks_get_real_losses_of_their_own(stack, has_own_data, tasks):
    worker = TurnTaker(stack, Tasks(nn.Linear(4, 4)), has_own_data=has_own_data)
    real = set()

    def body(model):
        task = worker.position % tasks
        calls = model.calls
        loss = mse_loss(model(worker.data[0], task), worker.data[1][:, : 1 + task])
        loss.backward()
        if model.calls > calls:
            real.add((task, loss.item()))
        assert (task, loss.item()) in real

    worker.run(body, TURNS)
    assert worker.model.calls == sum(TURNS)
    assert worker.evidence.obstacle is None


@pytest.mark.parametrize("kind", [int, float])
def test_a_scheduled_argument_is_no_other_call(stack, kind):
    worker = TurnTaker(stack)
    worker.run(lambda model: model(worker.data[0], scale=kind(worker.position)).sum().backward(), TURNS)
    assert (worker.model.calls, worker.evidence.obstacle) == (sum(TURNS) + 1, None)


def test_a_number_that_changes_the_outputs_shape_is(stack):
    worker = TurnTaker(stack, Tasks(nn.Linear(4, 99)))

    def body(model):
        model(worker.data[0], worker.position).view(BATCH, 1 + worker.position).sum().backward()

    worker.run(body, TURNS)
    assert worker.evidence.obstacle is Obstacle.OTHER_INPUTS


def draws_without_loader(body, turns, data_seed):
    with ExitStack() as stack:
        worker = TurnTaker(stack, has_own_data=True, data_seed=data_seed)
        worker.has_loader = False
        return worker.run(lambda _: body(worker), turns)


@pytest.mark.parametrize(
    "shuffle",
    [
        lambda: torch.randperm(99).tolist(),
        lambda: np.random.permutation(99).tolist(),
        lambda: random.sample(range(99), 99),
    ],
    ids=["torch", "numpy", "random"],
)
@pytest.mark.parametrize("evaluates", [False, True])
def test_a_loop_without_a_loader_has_one_order_on_all_workers(shuffle, evaluates):
    def body(worker):
        order = None
        if worker.position in (9, 12):
            if evaluates:
                worker.repeater.pause()
            order = shuffle()
        (worker.model(worker.data[0] + torch.randn(BATCH, 4)) - labels_of(worker)).square().mean().backward()
        return order

    first, second = (draws_without_loader(body, [1] * 5 + [own, 1 - own] * 4, own) for own in (0, 1))
    assert first == second
    assert first[9] != first[12]


def test_a_loop_that_draws_each_batch_at_random_gets_other_ones_on_each_worker():
    def body(worker):
        inputs = torch.randn(BATCH, 4)
        worker.model(inputs).square().mean().backward()
        return inputs.sum().item()

    first, second = (draws_without_loader(body, [1] * 5 + [0, 1, 1], seed) for seed in (0, 1))
    assert len({*first[-2:], *second[-2:]}) == 4
