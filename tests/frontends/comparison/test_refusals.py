"""What a job cannot do as the script does alone stops the script, with the name of the option."""

import re

import pytest

from tests.frontends.comparison.runs import EXAMPLE_S, LIMIT_S, Script
from tests.frontends.comparison.scripts.options import Options
from tests.support.wait import wait_until_sync

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]
TRAINERS = ["transformers", "lightning"]


def refusal(record):
    """The error's own line. A traceback names an option in many ways."""
    errors = re.findall(r"^anabranch\.errors\.UsageError: .*", record.log, re.MULTILINE)
    assert record.status not in (0, None), record.log
    assert errors, record.log
    return errors[-1]


@pytest.mark.parametrize(
    "name",
    [
        "GradientAccumulationScheduler",
        "ModelPruning",
        "val_check_interval",
        "dataloader_iter",
        "one training DataLoader",
        "reload_dataloaders_every_n_epochs",
    ],
)
def test_an_unsupported_option_of_lightning_is_named_before_the_first_step(name, tmp_path):
    worker = Script(Options("lightning", evaluation="epoch", unsupported=name), tmp_path).one_worker()
    assert name in refusal(worker)
    assert worker.examples == []


@pytest.mark.parametrize("trainer", TRAINERS)
def test_a_joiner_with_another_rate_or_a_checkpoint_ahead_of_the_job_does_not_train(trainer, tmp_path):
    script = Script(Options(trainer, save="epoch", resume=True), tmp_path)
    with script.stage("three", launched=True) as stage:
        stage.start("first", checkpoint=None, cues=[[0, "wait", "both refused"]], example_s=EXAMPLE_S)
        wait_until_sync(lambda: stage.marked("first trains"), "the job has begun", LIMIT_S)
        stage.start("faster", {"rate": 0.04}, checkpoint=None)
        stage.start("ahead")
        [faster], [ahead] = stage.records("faster"), stage.records("ahead")
        stage.mark("both refused")
        [first] = stage.records("first")
    assert re.search("learning.rate", refusal(faster))
    assert "checkpoint" in refusal(ahead)
    assert faster.examples + ahead.examples == []
    assert first.status == 0, first.log
    assert first.result["step"] == script.options.steps


@pytest.mark.parametrize("trainer", TRAINERS)
def test_skipping_the_rest_of_an_epoch_stops_a_job_whose_length_is_in_steps(trainer, tmp_path):
    worker = Script(Options(trainer, length="steps", skip=True), tmp_path).one_worker()
    assert "max_steps" in refusal(worker)
    assert worker.of("returned") == []
