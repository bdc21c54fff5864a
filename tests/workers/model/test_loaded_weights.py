"""Weights that a script loads are told from those that it trains, clips or swaps back."""

import copy

import pytest
import torch

from anabranch.workers.model.loaded_weights import LoadedWeights


class Script:
    def __init__(self):
        self.model = torch.nn.Linear(16, 16)
        self.first = copy.deepcopy(self.model)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 1e-3)
        self.watch = LoadedWeights(list(self.model.parameters()), [self.optimizer])

    def train(self, steps, between=lambda: None):
        found = []
        for _ in range(steps):
            self.optimizer.zero_grad()
            self.model(torch.ones(16)).sum().backward()
            self.optimizer.step()
            found.append(self.watch.stepped())
            between()
        return found

    def load(self, source):
        for parameter, value in zip(self.model.parameters(), source.parameters(), strict=True):
            parameter.data.copy_(value)


def test_a_load_is_noticed_at_the_next_step_and_when_leaving():
    script = Script()
    assert not any(script.train(9))
    script.load(script.first)
    assert script.train(9) == [True] + [False] * 8
    script.load(script.first)
    assert script.watch.close()
    assert not script.optimizer._optimizer_step_pre_hooks


@pytest.mark.parametrize("change", [lambda w: w.clamp_(-0.2, 0.2), lambda w: w.mul_(0.9), lambda w: w.add_(1e-4)])
def test_changes_after_every_step_are_training(change):
    script = Script()
    assert not any(script.train(9, lambda: change(script.model.weight.data))[2:])
    assert not script.watch.close()


def test_weights_that_are_swapped_back_or_adopted_are_not_loaded():
    script = Script()
    script.train(9)
    trained = copy.deepcopy(script.model)
    script.load(script.first)
    script.load(trained)
    assert not any(script.train(1))
    script.load(script.first)
    script.watch.adopted()
    assert not any(script.train(1))
    assert not script.watch.close()


def test_parameters_that_get_other_memory_are_still_watched():
    script = Script()
    script.train(9)
    for parameter in script.model.parameters():
        parameter.data = parameter.data.clone()
    assert not any(script.train(3))
    script.load(script.first)
    assert script.train(2) == [True, False]


def test_an_unchanged_loop_may_pull_its_weights_back_regularly_but_not_load_others():
    script = Script()
    script.watch.accept_small_writes()
    slow = copy.deepcopy(script.model)
    for cycle in range(4):
        assert not any(script.train(8))
        for kept, fast in zip(slow.parameters(), script.model.parameters(), strict=True):
            fast.data.copy_(kept.data.lerp_(fast.data, 0.5))
        assert not cycle or not script.watch.are_replaced()
    assert not any(script.train(8))
    script.load(script.first)
    assert script.train(1) == [True]


def test_a_pruning_is_no_load():
    script = Script()
    script.watch.accept_small_writes()
    script.train(3)
    script.model.weight.data[:4].zero_()
    assert script.train(1) == [False]


def test_a_regular_write_that_also_undoes_a_merge_has_not_replaced_the_weights():
    script = Script()
    script.watch.accept_small_writes()
    for rate in (1e-3, 1e-6):
        script.optimizer.param_groups[0]["lr"] = rate
        script.train(3, lambda: script.load(script.first))
    script.model.weight.data += 1e-4
    script.watch.adopted()
    script.load(script.first)
    assert not script.watch.are_replaced()
