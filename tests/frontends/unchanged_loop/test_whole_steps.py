"""A step is divided only if its examples keep the weights that they have alone."""

import itertools
from contextlib import ExitStack
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.utils import clip_grad_norm_

from anabranch.frontends.unchanged_loop.states import TrackedBatch
from anabranch.frontends.unchanged_loop.stepping.gradient_edits import FIRST_STEPS, READING_INTERVAL
from anabranch.frontends.unchanged_loop.stepping.steps import ScaledSteps
from tests.support.generated_loops import comparison, fleet
from tests.support.generated_loops.fleet import Fleet
from tests.support.generated_loops.script import BATCH, Features, Script


def reason_after(edit, *, count=4, size=2):
    """Train `size` examples of each batch of four, with a loss scale that changes in every step."""
    weight = nn.Parameter(torch.zeros(2))
    optimizer = torch.optim.SGD([weight], 0.1)
    scaler = torch.amp.GradScaler("cpu", init_scale=1.0, growth_factor=1.5, growth_interval=1)
    with ExitStack() as stack:
        steps = ScaledSteps([optimizer], None, [weight], stack, scales_clipping=True)
        for step in range(1, count + 1):
            steps.begin(TrackedBatch(4, size))
            scaler.scale(weight.sum() * step).backward()
            steps.edits.mark()
            scaler.unscale_(optimizer)
            edit(weight, step)
            clip_grad_norm_(weight, 0.1)
            steps.set_stride(optimizer, 1.0, 1, 1.0)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            steps.end(1)
    return steps.whole_step_reason


def clamp(weight):
    weight.grad.clamp_(max=3)


EDITS = {
    "logs the norm": (lambda weight, _: weight.grad.norm().item(), False),
    "divides by a constant": (lambda weight, _: weight.grad.div_(4), False),
    "clears a bad step": (lambda weight, step: weight.grad.mul_(step != 2), False),
    "divides by a count": (lambda weight, step: weight.grad.div_(step), True),
    "clamps through data": (lambda weight, _: weight.grad.data.clamp_(max=3), True),
    "replaces it": (lambda weight, _: setattr(weight, "grad", weight.grad.sign()), True),
    "logs in a hook": (lambda weight, _: weight.register_hook([].append), False),
    "normalizes in a hook": (lambda weight, _: weight.register_hook(torch.sign), True),
    "logs after the accumulation": (lambda weight, _: weight.register_post_accumulate_grad_hook([].append), False),
    "clips after the accumulation": (lambda weight, _: weight.register_post_accumulate_grad_hook(clamp), True),
}


@pytest.mark.parametrize("name", EDITS)
def test_only_the_scripts_own_varying_change_of_a_gradient_counts(name):
    edit, needs_whole_steps = EDITS[name]
    assert bool(reason_after(edit)) == needs_whole_steps


def test_clipping_that_applies_only_later_is_noticed():
    assert reason_after(lambda weight, _: weight.grad.clamp_(max=FIRST_STEPS + 2), count=READING_INTERVAL)


def test_whole_steps_are_not_measured():
    assert not reason_after(EDITS["divides by a count"][0], size=4)


@pytest.mark.slow
@pytest.mark.parametrize("weighing", ["tokens from the model", "torch's value"])
def test_rare_batches_keep_their_weight(weighing):
    outcome = comparison.compare(Features(weighing=weighing, accumulation=4, epoch_batches=72), Fleet((1, 1, 1, 1)))
    assert (outcome.kind, outcome.faults) == ("divided", [])
    assert outcome.work < 0.4


class StepsByTokens(Script):
    def run(self):
        for number, (inputs, targets) in enumerate(self._first):
            self._train(number, number, inputs, targets)
            if self._tokens >= 50 * BATCH:
                self._weigh()
                self._optimizers[0].step()
                self.model.zero_grad()


class DrawsEachStepAhead(Script):
    def run(self):
        for _ in range(16):
            for numbers in torch.randint(self.features.epoch_batches * BATCH, (4, BATCH)).tolist():
                self._train(0, 0, *self._collate(numbers))
            self._optimizers[0].step()
            self.model.zero_grad()


@pytest.mark.slow
def test_a_step_that_ends_after_enough_tokens_has_its_own_batches(monkeypatch):
    monkeypatch.setattr(fleet, "Script", StepsByTokens)
    monkeypatch.setattr(comparison, "Script", StepsByTokens)
    features = Features(weighing="tokens in a number", accumulation=4, epoch_batches=240)
    outcome = comparison.compare(features, Fleet((1, 1, 1)))
    assert (outcome.kind, outcome.faults) == ("divided", [])


@pytest.mark.slow
def test_batches_that_are_drawn_at_the_start_of_each_step_are_new(monkeypatch):
    monkeypatch.setattr(fleet, "Script", DrawsEachStepAhead)
    for worker in fleet.run_fleet(Features(accumulation=4, epoch_batches=1000), Fleet((1, 1, 1, 1))):
        trained = len(worker.script.forward_passes)
        assert trained < 32
        assert worker.moved["seen"].count_nonzero() > 0.85 * trained * BATCH


class ClipsInItsClosure(Script):
    loads_in_closure = False

    def run(self):
        batches = enumerate(self._first)

        def closure(of_step):
            self.model.zero_grad()
            for number, (inputs, targets) in of_step:
                self._train(number, number, inputs, targets)
            self._weigh()

        for _ in range(len(self._first) // self.features.accumulation):
            of_step = itertools.islice(batches, self.features.accumulation)
            self._optimizers[0].step(partial(closure, of_step if self.loads_in_closure else list(of_step)))


@pytest.mark.slow
@pytest.mark.parametrize("accumulation", [1, 4])
@pytest.mark.parametrize(("loads_in_closure", "kind"), [(False, "divided"), (True, "falls back")])
def test_a_closure_trains_all_of_its_batches(monkeypatch, accumulation, loads_in_closure, kind):
    monkeypatch.setattr(ClipsInItsClosure, "loads_in_closure", loads_in_closure)
    monkeypatch.setattr(fleet, "Script", ClipsInItsClosure)
    monkeypatch.setattr(comparison, "Script", ClipsInItsClosure)
    features = Features(weighing="clamp", accumulation=accumulation, epoch_batches=240)
    outcome = comparison.compare(features, Fleet((1, 1, 1)))
    assert (outcome.kind, outcome.faults) == (kind, [])


def test_a_pass_within_a_closure_needs_whole_steps():
    weight = nn.Parameter(torch.zeros(2))
    optimizer = torch.optim.SGD([weight], 0.1)
    with ExitStack() as stack:
        steps = ScaledSteps([optimizer], None, [weight], stack, scales_clipping=True)
        steps.begin(TrackedBatch(4, 2))
        steps.note_pass()
        assert not steps.whole_step_reason
        optimizer.step(steps.note_pass)
        assert "closure" in steps.whole_step_reason
