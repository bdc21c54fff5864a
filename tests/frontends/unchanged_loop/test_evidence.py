"""The examination tells scripts that a repetition would mislead from those that only look alike."""

from contextlib import ExitStack
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss

from anabranch.frontends.unchanged_loop.evidence.examination import WINDOW_BATCHES
from anabranch.frontends.unchanged_loop.evidence.obstacles import Evidence, Obstacle
from anabranch.frontends.unchanged_loop.evidence.optimizer_checks import OptimizerChecks
from anabranch.frontends.unchanged_loop.states import Shortcuts, TrackedBatch
from anabranch.frontends.unchanged_loop.stepping.decisions import share_plateau_metrics
from tests.support.training.turn_taker import BATCH, TurnTaker


def examined(habit, layer=None, later_turns=()):
    """A habit gets the script's variables, and may return a further term of the loss."""
    with ExitStack() as stack:
        worker = TurnTaker(stack, nn.Sequential(nn.Linear(4, 4), layer or nn.Tanh()))
        script = SimpleNamespace(state=torch.zeros(BATCH, 4), table=torch.zeros(99, 4), array=np.zeros((99, 4)))
        vars(script).update(kept=[], mean=torch.ones(()), weight=worker.model[0].weight, layer=layer)

        def body(model):
            script.inputs, script.labels, script.rows = worker.data
            script.position = worker.position
            script.outputs = model(script.inputs)
            loss = mse_loss(script.outputs, script.labels)
            is_after = habit.__name__.startswith("then_")
            term = None if is_after else habit(script)
            (loss if term is None else loss + term).backward()
            if is_after:
                habit(script)

        worker.run(body, [1] * WINDOW_BATCHES + list(later_turns))
    return worker.evidence


def does_nothing(script):
    pass


def collects_metrics(script):
    script.kept += [script.outputs, script.labels, script.outputs.detach().numpy()]


def logs_rows(script):
    script.kept += [script.rows.tolist(), script.outputs.mean().item()]


def weighs_examples(script):
    return (script.table[script.rows] * script.outputs).mean()


def normalizes_by_a_mean(script):
    script.mean = 0.9 * script.mean + 0.1 * script.outputs.detach().abs().mean()
    return script.outputs.mean() / script.mean


def reuses_a_buffer(script):
    return mse_loss(script.outputs, script.state.copy_(script.labels))


def keeps_a_constant(script):
    script.kept.append(torch.ones_like(script.inputs))
    return mse_loss(script.outputs, script.kept[0].type_as(script.labels))


def then_clips_and_averages(script):
    script.kept.append(nn.utils.clip_grad_norm_([script.weight], 0.1))
    script.table[:4].lerp_(script.weight.data.clamp_(-1, 1), 0.1)


@pytest.mark.parametrize(
    "habit",
    [
        collects_metrics,
        logs_rows,
        weighs_examples,
        normalizes_by_a_mean,
        reuses_a_buffer,
        keeps_a_constant,
        then_clips_and_averages,
    ],
)
def test_a_harmless_habit_gets_repetitions(habit):
    evidence = examined(habit)
    assert (evidence.shortcuts, evidence.stores_batches) == (Shortcuts.ALLOWED, False)


def carries_a_state(script):
    term = mse_loss(script.outputs, script.state)
    script.state = 0.5 * script.outputs.detach()
    return term


def fills_a_queue(script):
    term = (script.outputs @ script.table.clone().T).mean()
    script.table[script.position * BATCH :][:BATCH] = script.outputs.detach()
    return term


def fills_a_table(script):
    script.table[script.rows] = script.outputs.detach()


def fills_an_array(script):
    script.array[script.rows.numpy()] = script.outputs.detach().numpy()


def carries_a_list(script):
    term = mse_loss(script.outputs, torch.tensor(script.kept)) if script.kept else None
    script.kept = script.outputs.tolist()
    return term


def then_sums_gradients(script):
    script.table[:4] += script.weight.grad.square()


def then_updates_by_hand(script):
    script.weight.data -= 0.1 * script.weight.grad


@pytest.mark.parametrize(
    ("habit", "obstacle"),
    [
        (carries_a_state, Obstacle.CARRIED_STATE),
        (carries_a_list, Obstacle.CARRIED_STATE),
        (fills_a_queue, Obstacle.CARRIED_STATE),
        (fills_a_table, Obstacle.STATE_PER_EXAMPLE),
        (fills_an_array, Obstacle.STATE_PER_EXAMPLE),
        (then_sums_gradients, Obstacle.KEPT_GRADIENTS),
        (then_updates_by_hand, Obstacle.OWN_UPDATES),
    ],
)
def test_a_harmful_one_is_found_before_the_first_repetition(habit, obstacle):
    evidence = examined(habit)
    assert (evidence.obstacle, evidence.harm) == (obstacle, None)


@pytest.mark.parametrize("keep", [torch.clone, torch.tanh, lambda inputs: inputs.numpy().copy()])
def test_a_script_that_keeps_its_inputs_in_any_form_stores_its_batches(keep):
    evidence = examined(lambda script: script.kept.append(keep(script.inputs)))
    assert (evidence.obstacle, evidence.stores_batches) == (None, True)


@pytest.mark.parametrize(("is_paired", "harm"), [(True, Obstacle.CARRIED_STATE), (False, None)])
def test_kept_outputs_are_noticed_however_late_they_enter_the_loss(is_paired, harm, capfd):
    def habit(script):
        script.kept.append(script.outputs.detach())
        if script.position < 20:
            return None
        return mse_loss(script.outputs, script.kept[9]) if is_paired else (script.kept[9] @ script.weight).mean()

    assert examined(habit, later_turns=[0, 1] * 8).harm is harm
    assert ("pool of pictures" in capfd.readouterr().err) != is_paired


class Changing(nn.Module):
    def __init__(self, change):
        super().__init__()
        self.change = change
        self.count = 0
        self.last = 0
        self.history = []
        self.schedule = SimpleNamespace(step=0)
        self.teacher = nn.Parameter(torch.zeros(4), requires_grad=False)
        self.register_buffer("codebook", torch.zeros(4))

    def forward(self, inputs):
        earlier = self.last + self.codebook + self.teacher
        self.change(self, inputs)
        return inputs.tanh() + earlier


CHANGES = {
    "number": lambda layer, _: setattr(layer, "count", layer.count + 1),
    "list": lambda layer, _: layer.history.append(0),
    "object": lambda layer, _: setattr(layer.schedule, "step", layer.schedule.step + 1),
    "tensor": lambda layer, inputs: setattr(layer, "last", inputs.detach()),
    "buffer": lambda layer, _: layer.codebook.data.add_(1),
    "frozen parameter": lambda layer, _: layer.teacher.data.add_(1),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_module_that_changes_itself_is_found(name):
    assert examined(does_nothing, Changing(CHANGES[name])).obstacle is Obstacle.CHANGING_MODULE


@pytest.mark.parametrize(
    "make_layer",
    [
        lambda: nn.BatchNorm1d(4),
        lambda: nn.utils.spectral_norm(nn.Linear(4, 4)),
        lambda: nn.utils.parametrizations.spectral_norm(nn.Linear(4, 4)),
        lambda: Changing(lambda layer, _: vars(layer).setdefault("cache", torch.ones(4))),
    ],
)
def test_normalizations_and_caches_are_no_changes(make_layer):
    assert examined(does_nothing, make_layer(), [0, 1] * 9).obstacle is None


def test_repetitions_end_once_they_have_saved_nothing():
    penalties = []
    layer = Changing(lambda _, inputs: penalties.append(inputs.mean()))
    assert examined(lambda _: penalties.pop(), layer, [0, 1] * 8).obstacle is Obstacle.SIDE_EFFECTS


@pytest.mark.parametrize(("changing_calls", "obstacle"), [(1, None), (2, Obstacle.OTHER_INPUTS)])
def test_repetitions_go_on_while_they_save_half_of_the_calls(changing_calls, obstacle):
    def body(model):
        inputs, labels, _ = worker.data
        for copies in [1] + [2 + worker.position] * changing_calls:
            mse_loss(model(inputs.repeat(copies, 1))[:BATCH], labels).backward()

    with ExitStack() as stack:
        worker = TurnTaker(stack)
        worker.run(body, [1] * WINDOW_BATCHES + [0, 1] * 9)
    assert worker.evidence.obstacle is obstacle


@pytest.mark.parametrize(("factor", "obstacle"), [(1.0, None), (1.1, Obstacle.OWN_SCHEDULE)])
def test_a_schedule_within_the_optimizers_step_is_found(factor, obstacle):
    evidence = Evidence()
    checks = OptimizerChecks(evidence)
    optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters(), 0.1)
    for _ in range(2):
        checks.before_step(optimizer)
        optimizer.param_groups[0]["lr"] *= factor
        checks.after_step(optimizer)
    assert evidence.obstacle is obstacle


@pytest.mark.parametrize(
    ("has_evaluated", "metric", "obstacle"),
    [(True, 1.001, None), (True, 1.1, Obstacle.PLATEAU), (False, 1.0, Obstacle.PLATEAU)],
)
def test_a_plateau_scheduler_must_follow_a_value_that_all_workers_share(has_evaluated, metric, obstacle):
    evidence = Evidence()
    facts = SimpleNamespace(agree=lambda *_: 1.0)
    mode = SimpleNamespace(is_evaluating=has_evaluated)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(torch.optim.SGD(nn.Linear(1, 1).parameters(), 0.1))
    with ExitStack() as stack:
        share_plateau_metrics(facts, bool, SimpleNamespace(missed_batches=0), mode, evidence, stack)
        scheduler.step(metric)
    assert (scheduler.best, evidence.obstacle) == (1.0, obstacle)


@pytest.mark.parametrize("keeps_inputs", [False, True])
def test_only_a_script_that_keeps_tensors_is_traced_between_the_windows(keeps_inputs):
    kept = []
    with ExitStack() as stack:
        worker = TurnTaker(stack)

        def body(model):
            model(worker.data[0]).sum().backward()
            if keeps_inputs and worker.position > WINDOW_BATCHES:
                kept.append(worker.data[0])

        worker.run(body, [1] * WINDOW_BATCHES + [1, 0])
        worker.examination.begin_pass()
        assert worker.examination.is_tracing
        worker.run(body, [1, 0, 1, 0, 0, 1])
        assert worker.examination.is_tracing == keeps_inputs


def test_the_batch_that_reaches_the_model_is_observed_although_it_has_not_begun():
    upcoming = TrackedBatch(BATCH, BATCH)
    data = torch.ones(BATCH, 4)

    def body(model):
        worker.examination.receive(upcoming, data)
        prepared = nn.Tanh()(data * 2)
        assert worker.examination.forwarded == []
        model(prepared)
        [forwarded] = worker.examination.forwarded
        assert forwarded is upcoming

    with ExitStack() as stack:
        worker = TurnTaker(stack)
        worker.run(body, [1])
