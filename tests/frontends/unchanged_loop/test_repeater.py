"""A worker repeats its last batch in place of another worker's. These tests need no run."""

import copy
import itertools
import pickle
import weakref
from contextlib import ExitStack, nullcontext
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint, checkpoint_sequential
from torch.utils.data import DataLoader

from anabranch.engines.optimizer.transient_signal import MIN_SHARE, TransientSignal
from anabranch.frontends.unchanged_loop.dealing import Dealer, further_indices, turns_of
from anabranch.frontends.unchanged_loop.evidence.obstacles import Obstacle
from anabranch.frontends.unchanged_loop.patches.backward import watch_backward
from anabranch.frontends.unchanged_loop.patches.loaders import watch_loaders
from anabranch.frontends.unchanged_loop.patches.stand_ins import StandIn
from anabranch.frontends.unchanged_loop.repetition.stand_in_gradients import StandInGradients
from anabranch.frontends.unchanged_loop.states import BatchContent, TrackedBatch
from anabranch.frontends.unchanged_loop.stepping.passes import BackwardPasses
from anabranch.frontends.unchanged_loop.tracking.accumulation import AccumulationCheck
from anabranch.frontends.unchanged_loop.turns.running_statistics import RunningStatistics
from tests.support.training.turn_taker import TURNS, Counted, TurnTaker


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


INPUTS = torch.arange(12.0).view(3, 4) / 12


def backward(loss):
    loss.backward()
    return loss.item()


def noisy_loss(model):
    noise = torch.randn(3, 4) + np.random.rand()
    outputs = model(INPUTS + noise)
    outputs *= 2
    return backward((outputs - torch.randn(3, 4)).square().mean())


def penalized_loss(model):
    inputs = INPUTS.clone().requires_grad_()
    [slope] = torch.autograd.grad(model(inputs).sum(), inputs, create_graph=True)
    return backward(slope.square().sum())


class Gaussian(nn.Module):
    def forward(self, means):
        return torch.distributions.Normal(means.tanh(), 1.0)


def distribution_loss(model, head=Gaussian()):  # noqa: B008
    return backward(-head(model(INPUTS)).log_prob(INPUTS).sum())


def adversarial_loss(model):
    change = torch.zeros(3, 4, requires_grad=True)
    model(INPUTS + change).sum().backward()
    return backward(model(INPUTS + change.grad.sign()).square().sum())


@pytest.mark.parametrize("body", [noisy_loss, penalized_loss, distribution_loss, adversarial_loss])
def test_a_repetition_has_the_same_loss_and_no_gradients_and_no_real_batch_reuses_a_draw(stack, body):
    worker = TurnTaker(stack)
    losses = worker.run(body, [1, 0, 0, 1, 0])
    calls = worker.model.calls
    assert losses[0] == losses[1] == losses[2] != losses[3] == losses[4]
    assert all(parameter.grad is None for parameter in worker.model.parameters())
    assert worker.run(body, [0, 0]) == [losses[4]] * 2
    assert worker.model.calls == calls
    assert worker.evidence.obstacle is None


def test_real_batches_draw_what_they_would_without_the_repetitions():
    def real_losses(turns):
        torch.manual_seed(0)
        np.random.seed(0)
        with ExitStack() as stack:
            return list(itertools.compress(TurnTaker(stack).run(noisy_loss, turns), turns))

    assert real_losses([1, 0, 0, 1, 0, 1]) == real_losses([1, 1, 1])


def test_inner_modules_have_no_hook_and_copies_of_the_model_have_none_at_all(stack):
    usual_call = nn.Module.__call__
    worker = TurnTaker(stack)
    seen = []
    worker.model[0].register_forward_pre_hook(lambda *_: seen.append(nn.Module.__call__))
    worker.run(noisy_loss, [1, 0, 1])
    worker.model[0]._forward_pre_hooks.clear()
    assert seen == [usual_call] * 2
    assert nn.Module.__call__ is usual_call
    assert worker.model[0]._compiled_call_impl is None
    assert copy.deepcopy(worker.model)._compiled_call_impl is None
    assert copy.deepcopy(worker.model._compiled_call_impl) is None
    assert b"anabranch" not in pickle.dumps(worker.model)
    stack.close()
    assert worker.model._compiled_call_impl is None


def test_an_evaluation_within_or_after_a_repeated_batch_runs(stack):
    worker = TurnTaker(stack)

    def body(model):
        with torch.no_grad():
            model(INPUTS)
        noisy_loss(model)
        model(INPUTS)

    worker.run(body, [1, 0])
    assert worker.model.calls == 3 + 2


def test_a_frozen_module_is_repeated_only_for_the_same_inputs(stack):
    """A prefetcher may prepare the next real batch while the script repeats this one."""
    frozen = Counted(nn.Tanh())
    upcoming = iter([INPUTS, INPUTS, -INPUTS])

    def body(model):
        prepared = frozen(next(upcoming))
        noisy_loss(model)
        return prepared

    prepared = TurnTaker(stack).run(body, [1, 0, 0])
    assert frozen.calls == 2
    assert torch.equal(prepared[2], (-INPUTS).tanh())


def test_a_module_whose_hooks_collect_activations_always_runs(stack):
    worker = TurnTaker(stack)
    features = []
    worker.model[0].register_forward_hook(lambda _, __, output: features.append(output))
    worker.run(lambda model: backward(model(INPUTS).sum() + features.pop().sum()), [1, 0, 0])
    assert worker.model.calls == 3


@pytest.mark.slow
@pytest.mark.parametrize("is_reentrant", [False, True])
@pytest.mark.parametrize("is_sequential", [False, True])
def test_a_checkpoint_in_the_loop_is_repeated_in_both_of_its_runs(stack, is_reentrant, is_sequential):
    layers = [Counted(nn.Linear(4, 4)), nn.Tanh(), Counted(nn.Linear(4, 4)), nn.Linear(4, 4)]
    worker = TurnTaker(stack, nn.Sequential(*layers))

    def body(model):
        inputs = worker.data[0].clone().requires_grad_()
        if is_sequential:
            return backward(checkpoint_sequential(model, 2, inputs, use_reentrant=is_reentrant).sum())
        return backward(checkpoint(lambda x: model(x).cos(), inputs, use_reentrant=is_reentrant).sum())

    losses = worker.run(body, TURNS)
    assert losses[-1] == losses[-2] != losses[-3]
    assert (layers[0].calls, worker.evidence.obstacle) == (2 * sum(TURNS), None)


def test_a_real_call_gets_its_backward_pass_through_a_repeated_one(stack):
    worker = TurnTaker(stack)
    criterion = Counted(nn.Tanh())
    passes = []
    worker.model[0].weight.register_hook(lambda gradient: passes.append(bool(gradient.any())))
    worker.run(lambda model: backward(criterion(model(INPUTS, scale=1 + worker.position)).sum()), [1, 0])
    assert (worker.model.calls, criterion.calls) == (2, 1)
    assert passes == [True, False]


def test_a_record_keeps_none_of_the_scripts_tensors(stack):
    def body(model):
        outputs = model(INPUTS)
        storage = weakref.ref(outputs.untyped_storage())
        loss = outputs.square().sum()
        del outputs
        loss.backward()
        return storage()

    assert TurnTaker(stack).run(body, [1, 0, 1]) == [None] * 3


def test_a_loop_that_draws_the_same_batch_again_gets_a_real_output_for_any_other(stack):
    worker = TurnTaker(stack, has_own_data=True)
    worker.model.eval()

    def body(model):
        if worker.position == 3:
            assert model(torch.full((3, 4), torch.nan)).isnan().all()
        backward(model(torch.randn(3, 4)).sum())

    worker.run(body, [1, 0, 1, 0])
    assert worker.model.calls == 3


@pytest.mark.parametrize("set_to_none", [True, False])
def test_stand_ins_have_the_norms_of_the_last_gradients_and_never_add_to_real_ones(set_to_none):
    model = nn.Linear(4, 4)
    stand_ins = StandInGradients(model.parameters())
    model(INPUTS).sum().backward()
    real = model.weight.grad.clone()
    stand_ins.after_real_pass()
    model.zero_grad(set_to_none)
    stand_ins.fill(stand_ins.vacancies(are_cleared=True), is_beside_real=False)
    torch.testing.assert_close(model.weight.grad.norm(), real.norm())
    stand_ins.remove()
    model(INPUTS).sum().backward()
    stand_ins.fill(stand_ins.vacancies(are_cleared=False), is_beside_real=True)
    assert torch.equal(model.weight.grad, real)


def test_an_accumulated_step_measures_its_norms_once_although_its_last_batch_is_anothers():
    model = nn.Linear(4, 4)
    steps = mock.MagicMock()
    steps.strides.accumulation = 3
    passes = BackwardPasses([torch.optim.SGD(model.parameters())], steps, mock.MagicMock(), "mean")
    norms = []
    with mock.patch.object(torch, "_foreach_norm", wraps=torch._foreach_norm) as measure:
        for turns in ([True, True, False], [False, False, False]):
            model.zero_grad()
            for index, is_own in enumerate(turns):
                batch = mock.Mock(is_own=is_own)
                passes.begin(mock.Mock(), batch, is_first=True, begins_step=not index, is_lockstep=False)
                if is_own:
                    model(INPUTS).sum().backward()
                passes.end(mock.Mock(), batch, may_be_repeated=True, has_stepped=False)
            norms.append(model.weight.grad.norm())
    torch.testing.assert_close(*norms)
    assert measure.call_count == 1


def test_an_output_that_a_batch_computes_twice_is_not_a_carried_one(stack):
    worker = TurnTaker(stack)
    worker.model.eval()
    criterion = nn.MSELoss()
    worker.run(lambda model: [backward(criterion(model(INPUTS), INPUTS)) for _ in range(2)], [1, 0])
    assert worker.evidence.obstacle is None


def test_labels_that_do_not_repeat_are_noticed(stack, capfd):
    worker = TurnTaker(stack)
    labels = itertools.count(0, 10)
    worker.run(lambda model: backward((model(INPUTS) - next(labels)).square().mean()), [1, 0, 0])
    assert (worker.evidence.obstacle, worker.evidence.has_other_data) == (None, True)
    assert "may therefore be false (its loss)" in capfd.readouterr().err


def fail(*_, **__):
    raise TypeError("no such thing")


@pytest.mark.slow
@pytest.mark.parametrize(
    "part",
    [
        "repetition.recorded_calls.RecordedCall._keep",
        "repetition.recorded_calls.RecordedCall.output",
        "repetition.records.CallRecords.confirm",
        "repetition.repeater.inputs_of",
        "evidence.module_checks.ModuleState",
        "evidence.tracing.Tracer.on_call",
        "evidence.examination._are_indices",
        "repetition.draws.RandomStates.borrow",
    ],
)
def test_a_failure_of_our_own_falls_back_and_says_why(stack, monkeypatch, capfd, part):
    monkeypatch.setattr(f"anabranch.frontends.unchanged_loop.{part}", fail)
    worker = TurnTaker(stack)
    worker.run(noisy_loss, [*TURNS, 1])
    worker.evidence.exchange(SimpleNamespace(agree=lambda *_: None), can_slice=False)
    assert worker.evidence.obstacle is Obstacle.OWN_FAILURE
    assert worker.model[0].weight.grad is not None
    assert "raised TypeError: no such thing" in capfd.readouterr().err


def test_a_batch_whose_second_copy_fails_still_reaches_the_script():
    class CopiedOnce:
        def __deepcopy__(self, _):
            return SimpleNamespace(__deepcopy__=fail)

    stand_in = StandIn()
    assert stand_in.keep({"inputs": INPUTS, "other": CopiedOnce()})
    for _ in range(2):
        assert torch.equal(stand_in.copy().pop("inputs"), INPUTS)
    assert (type(stand_in.failure), stand_in.is_ready) == (TypeError, False)


class SkipsOddBatches:
    def __init__(self):
        self.draws = itertools.count()
        self.ordering = nullcontext

    def begin_pass(self, source, seed):
        return seed

    def choose(self, source, indices):
        return indices, TrackedBatch(1, 1, content=BatchContent.COPY if next(self.draws) % 2 else BatchContent.LOADED)

    def before_batch(self, source):
        pass

    def after_batch(self, source, batch, data):
        return data

    def after_pass(self, source):
        pass


class EvenRows:
    def __len__(self):
        return 10

    def __getitem__(self, number):
        assert number % 2 == 0
        return number, getattr(torch.utils.data.get_worker_info(), "id", None)


@pytest.mark.parametrize("processes", [0, pytest.param(2, marks=pytest.mark.processes)])
def test_another_workers_batch_is_not_loaded_and_all_processes_load_the_rest(stack, processes):
    watch_loaders(SkipsOddBatches(), stack)
    loader = DataLoader(EvenRows(), batch_size=None, num_workers=processes, persistent_workers=processes > 0)
    for _ in range(2):
        batches = list(loader)
        assert batches[1::2] == [None] * 5
        assert [number for number, _ in batches[::2]] == [0, 2, 4, 6, 8]
        assert len({process for _, process in batches[::2]}) == max(1, processes)


@pytest.mark.parametrize("writes", [True, False])
def test_a_batch_is_copied_only_for_a_script_that_writes_into_it(writes):
    stand_in = StandIn()
    for _ in range(2):
        inputs = torch.ones(2)
        batch = {"inputs": inputs}
        stand_in.keep(batch)
        batch["inputs"] = inputs.div_(255) if writes else inputs / 255
    assert stand_in.copy()["inputs"].tolist() == [1, 1]
    assert (stand_in.copy()["inputs"].data_ptr() != inputs.data_ptr()) == writes


def test_a_batch_of_a_subclass_with_its_own_factory_is_kept_and_watched():
    class Volume(torch.Tensor):
        def new_empty(self, size):
            return torch.empty(tuple(size)).as_subclass(Volume)

    stand_in = StandIn()
    volume = torch.ones(2).as_subclass(Volume)
    assert stand_in.keep([volume])
    assert type(stand_in.copy()[0]) is Volume
    volume.mul_(2)
    assert stand_in.copy()[0].data_ptr() != volume.data_ptr()


def accumulate(model):
    model(INPUTS).sum().backward()


def discard_gradients(model):
    model.zero_grad()
    accumulate(model)


def perturb_inputs(model):
    model(INPUTS + torch.zeros(4, requires_grad=True)).sum().backward()


def keep_the_graph(model):
    model(INPUTS).sum().backward(retain_graph=True)


def forward_in_advance(model):
    for loss in [model(INPUTS).sum() for _ in range(2)]:
        loss.backward()


def alternate_parts(model):
    accumulate(model)
    accumulate(model[0])


@pytest.mark.parametrize(
    "body", [accumulate, discard_gradients, perturb_inputs, keep_the_graph, forward_in_advance, alternate_parts]
)
def test_only_independent_backward_passes_count_as_batches(stack, body):
    check = AccumulationCheck()

    class Observer:
        def before_backward(self, backward):
            check.before_backward(backward)
            return 1.0

        def after_backward(self, _):
            check.after_backward()

    watch_backward(Observer(), stack)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    for _ in range(4):
        body(model)
    assert check.passes == (4 if body is accumulate else 0)


@pytest.mark.parametrize("passes", [1.0, 1.5])
def test_each_batch_has_one_owner_and_each_worker_gets_its_share(passes):
    counts = {7: 3, 8: 2, 9: 1}
    turns = {}
    for worker in counts:
        dealer = Dealer()
        turns[worker] = [dealer.turn(turns_of(counts, worker, passes), index) for index in range(600)]
        trained = [turn for turn in turns[worker] if turn.share]
        assert len(trained) == pytest.approx(100 * passes * counts[worker], abs=3)
        assert trained[0].share == pytest.approx(passes * counts[worker] / 6)
    for of_batch in zip(*turns.values(), strict=True):
        assert sum(bool(turn.share) and not turn.is_further for turn in of_batch) == 1
    every_sixth = {worker for worker in counts for turn in turns[worker][::6] if turn.share and not turn.is_further}
    assert every_sixth == set(counts)
    further = [further_indices([0, 99], 100, turns_of(counts, worker, passes)) for worker in counts]
    assert len({index for indices in [[0, 99], *further] for index in indices}) == 8


def test_running_statistics_forget_as_fast_with_every_fourth_batch_as_with_all():
    alone, in_turn = nn.BatchNorm1d(4, momentum=0.03), nn.BatchNorm1d(4, momentum=0.03)
    statistics = RunningStatistics(in_turn)
    for _ in range(10):
        for _ in range(4):
            alone(INPUTS)
        statistics.speed_up(0.25)
        in_turn(INPUTS)
        statistics.restore()
    torch.testing.assert_close(in_turn.running_var, alone.running_var)
    assert in_turn.momentum == 0.03


@pytest.mark.parametrize(("signs", "expected"), [([0], MIN_SHARE), ([1], MIN_SHARE), ([1, -1], 0.45)])
def test_only_a_gradient_that_changes_limits_the_stride(signs, expected):
    draw = np.random.default_rng(0)
    signal = draw.normal(size=(4, 256))
    transient = TransientSignal()
    for _ in range(6):
        gradients = draw.normal(size=(16, 4, 256)) + np.resize(signs, 16)[:, None, None] * signal
        transient.add(gradients / np.linalg.norm(gradients, axis=2, keepdims=True))
    assert transient.share == pytest.approx(expected, rel=0.3, abs=0.002)


def test_each_batch_keeps_one_owner_although_the_workers_hear_of_new_turns_at_different_positions():
    plans = [({7: 1, 8: 1, 9: 1}, 0), ({7: 7, 8: 6, 9: 4}, 60), ({7: 1, 8: 2, 9: 3}, 75)]
    owners = [0] * 120
    for worker, heard_at in {7: (10, 20), 8: (35, 70), 9: (59, 74)}.items():
        dealer = Dealer()
        for position in range(len(owners)):
            counts, start = plans[sum(at <= position for at in heard_at)]
            turns = dealer.in_force(turns_of(counts, worker, 1.0, start), position)
            owners[position] += bool(dealer.turn(turns, position).share)
        assert turns.own_share == counts[worker] / 6
    assert owners == [1] * len(owners)
