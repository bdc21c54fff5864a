"""Real workers divide a script's evaluations, and get the metrics of one process on the same weights."""

import json
from collections import Counter
from contextlib import ExitStack

import pytest
import torch

from tests.support.training import evaluating_scripts
from tests.support.training.evaluating_scripts import EPOCH_STEPS, EPOCHS, HELD_OUT, Net, held_out, metrics_of
from tests.support.training.launched_workers import LIMIT_S, Workers
from tests.support.up import LOCAL_STEPS, WITHOUT_REGROUPING, up
from tests.support.wait import wait_until_sync

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]
STEPS = [EPOCH_STEPS * (epoch + 1) for epoch in range(EPOCHS)]


@pytest.fixture
def job(tmp_path):
    with ExitStack() as stack:

        def start(kind, *settings, names="ab", **options):
            workers = Workers(tmp_path, stack)
            workers.script, workers.forks = evaluating_scripts, True
            host = up(tmp_path / "run", "--set", "workers.heartbeat_s=2", *settings, program=WITHOUT_REGROUPING)
            run = stack.enter_context(host)
            workers.together(run.url, names, kind, **options)
            return workers

        yield start


def evaluated(workers, name, step):
    return [batch for batch in workers.steps(name) if batch["step"] == step]


def counts(workers, step, names="ab"):
    return [sum(len(batch["examples"]) for batch in evaluated(workers, name, step)) for name in names]


def check_metrics(entry, weights):
    model = Net().eval()
    model.load_state_dict({name: torch.tensor(values) for name, values in weights.items()})
    with torch.no_grad():
        batch = torch.utils.data.default_collate(held_out())
        output = model(**batch)
    wanted = metrics_of((output["logits"], batch["labels"])) | {"loss": output["loss"].item()}
    assert {name: entry[f"eval_{name}"] for name in wanted} == pytest.approx(wanted, rel=1e-5, abs=1e-5)


def common_weights(workers, step, names):
    """Only the batch with which a worker first tries the evaluation has its own weights."""
    batches = [batch for name in names for batch in evaluated(workers, name, step)[step == STEPS[0] :]]
    [weights] = {json.dumps(batch["weights"]) for batch in batches}
    assert Counter(number for batch in batches for number in batch["examples"]).keys() == set(range(HELD_OUT))
    return json.loads(weights)


@pytest.mark.parametrize(
    ("kind", "options"),
    [("trainer", {"width": 1024, "arguments": {"dataloader_num_workers": 1}}), ("lightning", {})],
)
def test_the_metrics_are_those_of_one_process_on_the_same_weights(job, kind, options):
    """The Trainer's predictions are too large for a fact."""
    workers = job(kind, **options)
    history = workers.result("a")
    assert [entry["step"] for entry in history] == STEPS
    assert [one["eval_ordered"] for one in workers.result("b")] == [one["eval_ordered"] for one in history]
    for step, entry in zip(STEPS, history, strict=True):
        assert max(counts(workers, step)) < 0.85 * HELD_OUT, workers.log("a")
        check_metrics(entry, common_weights(workers, step, "ab"))


def test_the_part_of_a_worker_that_dies_is_done_again(job):
    workers = job("trainer", dies="b")
    history = workers.result("a")
    assert workers.processes["b"].wait(LIMIT_S) == -9
    assert counts(workers, STEPS[1], "b") == [24]
    check_metrics(history[1], common_weights(workers, STEPS[1], "ab"))


@pytest.mark.release
@pytest.mark.parametrize("kind", ["trainer", "lightning"])
def test_an_evaluation_that_keeps_its_own_outputs_is_not_divided(job, kind):
    workers = job(kind, keeps=True)
    for name in "ab":
        assert [(one["step"], one["eval_in_order"]) for one in workers.result(name)] == [(n, True) for n in STEPS]
    assert "the evaluation is not divided among the workers, because it changes " in workers.log("a")


@pytest.mark.release
def test_one_worker_evaluates_predictions_that_are_too_large_and_the_other_trains_on(job):
    workers = job("trainer", *LOCAL_STEPS, width=70 * 1024)
    first, second = ([(one["step"], one["epoch"], one["eval_loss"]) for one in workers.result(name)] for name in "ab")
    assert first == second
    assert [one[:2] for one in first] == [(step, step / EPOCH_STEPS) for step in STEPS]
    assert sorted(counts(workers, STEPS[1])) == [0, HELD_OUT]
    assert "because its predictions have 73.4 MB" in workers.log("a")


@pytest.mark.release
def test_the_job_ends_although_its_only_evaluator_has_died(job, tmp_path):
    workers = job("trainer", *LOCAL_STEPS, width=70 * 1024, dies="ab")
    wait_until_sync(lambda: any(one.poll() == -9 for one in workers.processes.values()), "one has died", LIMIT_S)
    survivor = "ab".replace((tmp_path / "died").read_text(), "")
    assert [entry["step"] for entry in workers.result(survivor)] == [STEPS[0], STEPS[2]]
    assert f"the log lacks the evaluation at step {STEPS[1]}" in workers.log(survivor)


@pytest.mark.release
def test_the_setting_keeps_every_evaluation_whole(job):
    workers = job("trainer", "--set", "job.divide_evaluation=false")
    assert len(workers.result("a")) == len(workers.result("b")) == EPOCHS
    assert all({0, HELD_OUT} >= set(counts(workers, step)) for step in STEPS)
