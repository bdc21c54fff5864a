"""Generated loops that accumulate end with the weights that they have alone, or change to local steps and say so.

`ANABRANCH_LOOP_SEEDS=0-200` takes the loops of these seeds that may get lockstep.
"""

import os
from dataclasses import asdict

import pytest
import torch

from tests.support.generated_loops.comparison import draw_job, faults_of_model
from tests.support.generated_loops.script import Features, Script
from tests.support.tiers import for_release

pytestmark = [pytest.mark.timeout(300), pytest.mark.long]

EXACT = [
    Features(accumulation=2, read_ahead=1, skips="first", targets="cache", loss="fused"),
    Features(accumulation=3, heads=3, task_changes="step", weighing="torch's value", epoch_batches=50),
    Features(accumulation=3, sources="by epoch", optimizer="adam", epoch_batches=44),
    Features(accumulation=3, read_ahead=1, skips="resume", optimizer="adam", has_two_optimizers=True),
    *for_release(
        Features(accumulation=2, heads=3, weighing="hook", epochs=1, epoch_batches=70),
        Features(accumulation=4, evaluates=True, epoch_batches=53),
    ),
]


def may_get_lockstep(seed):
    features, _ = draw_job(seed)
    return features.accumulation > 1


def seeds():
    """The usual loops skip batches by their content, carry a state, and count their tokens."""
    first, _, last = os.environ.get("ANABRANCH_LOOP_SEEDS", "").partition("-")
    if not first:
        return [26, 40, *for_release(51)]
    return list(filter(may_get_lockstep, range(int(first), int(last or first) + 1)))


@pytest.mark.parametrize("features", EXACT, ids=str)
def test_a_loop_has_the_weights_that_it_has_alone(fleet_of, features):
    fleet = fleet_of(script="generated_script", settings=["--set", "job.method=lockstep"], **asdict(features))
    fleet.start_together(a={"example_s": 0.003}, b={"example_s": 0.003})
    a, b = fleet.expect_the_model_of_the_script_alone("a", "b")
    assert a.examples + b.examples < 1.7 * fleet.result("alone").examples


@pytest.mark.parametrize("seed", seeds())
def test_a_generated_loop_gives_no_wrong_result(fleet_of, record_property, seed):
    features, drawn = draw_job(seed)
    fleet = fleet_of(script="generated_script", **asdict(features))
    names = ["first", "small", "third"]
    machines = {name: {"example_s": 0.003 / turns} for name, turns in zip(names, drawn.turns, strict=False)}
    fleet.start_together(**machines)
    first = fleet.result("first")
    has_lockstep = "local steps" not in fleet.host.log.read_text()
    record_property("has_lockstep", has_lockstep)
    if has_lockstep:
        fleet.expect_the_model_of_the_script_alone(*machines)
        return
    alone = Script(features)
    alone.run()
    sizes = {name: len(parameter) for name, parameter in alone.model.named_parameters()}
    weights = dict(zip(sizes, torch.tensor(first.moved).split(list(sizes.values())), strict=True))
    assert list(faults_of_model(alone, weights)) == []
