"""Whatever its habits, each real batch of a launched script has the gradient that it has alone.

The device has autograd's own thread, overflows that differ between the workers, and 1.05 times the memory that the
script needs alone. `ANABRANCH_LOOP_SEEDS=100-200` tries other seeds.
"""

import json
import random

import pytest

from tests.frontends.unchanged_loop.conftest import seeds
from tests.support.tiers import for_release
from tests.support.training import habits_loop, standin

pytestmark = [
    pytest.mark.timeout(300),
    # A job this short would not earn a stride, and so would have hardly any repetition.
    pytest.mark.parametrize("machines", [["--set=job.exact_epochs=true"]], indirect=True, ids=[""]),
]

DIVIDED = [
    "accumulation",
    "scaler",
    "steps_in_hooks",
    "no_loader",
    "cycle",
    "latents",
    "short_batch",
    "in_place",
    "flag",
    "kept_outputs",
    "vector",
    "zeroed",
]
REASONS = {
    "counter": "changes its own state in each call (`Model.calls`)",
    "recurrent": "carries a recurrent state",
    "table": "keeps its outputs for each example",
    "penalties": "a list of penalties",
    "kept_outputs no_loader": "false figures: those from outputs that it collects",
    "late_targets": "start it again without repetitions",
    "ends_at_equal_loss": "start it again without repetitions",
    "ends_at_equal_loss no_loader long_steps": "start it again without repetitions",
    "fails_at_equal_loss": "start it again without repetitions",
}
BATCHES = habits_loop.BATCHES * habits_loop.EPOCHS


def notes_of_last_start(machines, name, key):
    lines = (machines.folder / f"{name}.notes").read_text().rpartition('{"started": true}\n')[2].splitlines()
    return [fields[key] for fields in map(json.loads, lines) if key in fields]


def compare(machines, habits):
    """Return the number of batches that each worker has computed."""
    variables = {"NOTES": str(machines.folder)}
    machines.run("alone", [habits_loop.__file__, *habits], "", variables)
    machines.ends("alone")
    variables[standin.CAPACITY] = str(1.05 * machines.notes("alone", "peak")[0])
    for name in "ab":
        machines.run(name, [habits_loop.__file__, *habits], "", variables)
    machines.all_succeed()
    alone = dict(machines.notes("alone", "gradient"))
    counts = []
    for name in "ab":
        gradients = notes_of_last_start(machines, name, "gradient")
        wrong = [position for position, values in gradients if values != pytest.approx(alone[position], abs=1e-3)]
        assert not wrong, machines.logs()
        assert all(notes_of_last_start(machines, name, "norm"))
        assert machines.notes(name, "end")[-1] == BATCHES - 1
        assert machines.notes(name, "odometer")[-1] == pytest.approx(1, abs=0.2), machines.logs()
        counts.append(len(gradients))
    assert machines.notes("a", "odometer")[-1] == machines.notes("b", "odometer")[-1]
    return counts


@pytest.mark.parametrize("seed", seeds(in_ci=1, in_release=16))
def test_harmless_habits_are_divided(machines, seed):
    draw = random.Random(seed)
    habits = {habit for habit in DIVIDED if draw.random() < 0.35}
    if "steps_in_hooks" in habits:
        habits.discard("scaler")
    if habits & {"no_loader", "latents"}:  # Outputs that are collected beside other data leave the job to one worker.
        habits.discard("kept_outputs")
    assert sum(compare(machines, sorted(habits))) < 1.3 * BATCHES, machines.logs()


@pytest.mark.parametrize("habits", ["steps_in_hooks flag short_batch", *for_release("scaler no_loader vector")])
def test_steps_count_as_soon_as_they_are_attempted(machines, habits):
    assert sum(compare(machines, habits.split())) < 1.3 * BATCHES, machines.logs()


@pytest.mark.parametrize(
    "habit",
    [habit if habit == "counter" else pytest.param(habit, marks=pytest.mark.release) for habit in REASONS],
)
def test_any_other_habit_trains_on_one_worker_and_says_why(machines, habit):
    compare(machines, [*habit.split(), "scaler"])
    assert REASONS[habit] in machines.log("a") + machines.log("b")
    assert "One worker trains it as it is" in machines.log("a")
