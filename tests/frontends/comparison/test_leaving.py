"""A worker that leaves an unfinished job does not look as if it had finished, and the job goes on without it."""

import signal
from collections import Counter

import pytest

from tests.frontends.comparison.runs import EXAMPLE_S, Script
from tests.frontends.comparison.scripts.options import Options
from tests.support.up import LOCAL_STEPS

pytestmark = pytest.mark.timeout(600)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("trainer", "cause", "status"),
    [
        ("transformers", ["signal", "SIGTERM"], -signal.SIGTERM),
        ("lightning", ["signal", "SIGTERM"], 128 + signal.SIGTERM),
        ("lightning", ["time_out"], 75),
    ],
    ids=["transformers-sigterm", "lightning-sigterm", "lightning-max_time"],
)
def test_nothing_after_training_runs_and_the_other_worker_finishes(trainer, cause, status, tmp_path):
    options = Options(trainer, evaluation="epoch", save="epoch")
    script, at = Script(options, tmp_path), 1.4 * options.size
    # The cues need both to train. In lockstep, the later one would be a spare, since the batch is indivisible.
    with script.stage("two", *LOCAL_STEPS, launched=True) as stage:
        cues = [[0, "wait", "staying trains"], [at, *cause]]
        stage.start("leaving", cues=cues, example_s=EXAMPLE_S, max_time="00:01:00:00")
        cues = [[0, "wait", "leaving trains"], [at, "wait", "leaving leaves"]]
        stage.start("staying", cues=cues, example_s=EXAMPLE_S)
        leaving, staying = stage.records()
    assert (leaving.status, leaving.of("returned")) == (status, []), leaving.log
    assert staying.status == 0, staying.log
    assert staying.result["step"] == options.steps
    trained = Counter(leaving.examples + staying.examples)
    assert min(trained[number] for number in range(options.size)) == options.epochs
