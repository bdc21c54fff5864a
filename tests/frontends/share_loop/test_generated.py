"""Properties of generated loops, against the script before its conversion. `LOOP_ROUNDS=20` draws more."""

import os
import random

import pytest

from anabranch.errors import UsageError
from tests.support.training.generated_loops import BEST, EVERY, STEPS, GeneratedLoop, foreign_steps, of
from tests.support.training.loop_patterns import FOLLOWED, PATTERNS, REFUSED
from tests.support.training.scripted_run import LeftError

pytestmark = pytest.mark.parametrize("round_", range(int(os.environ.get("LOOP_ROUNDS", "1"))))


@pytest.mark.slow
@pytest.mark.parametrize("name", PATTERNS)
def test_without_a_run_share_changes_nothing(name, round_):
    loop = GeneratedLoop.drawn(f"alone {name} {round_}", PATTERNS, [name], uniform=False)
    assert loop.run([]) == loop.run([], converted=False), loop.source()


def first_worker(scripted, loop, turns, then):
    """Returns its events, and the arguments for the next worker's run."""
    events, run = [], scripted(turns, then=then, company=False)
    with pytest.raises(LeftError):
        loop.run(events)
    return events, {"facts": run.facts, "weights": run.model.state_dict(), "final": None, "company": False}


@pytest.mark.slow
@pytest.mark.parametrize("name", FOLLOWED)
def test_a_replacement_with_fewer_micro_batches_saves_what_the_script_saves_alone(scripted, name, round_):
    loop = GeneratedLoop.drawn(seed := f"preempted {name} {round_}", including=[name])
    alone, draw = loop.run([], converted=False), random.Random(seed)
    turns = [(step, draw.randint(1, loop.micro)) for step in range(STEPS)]
    change = draw.randrange(5 if round_ % 2 else 3 * EVERY, STEPS - 1)
    events, job = first_worker(scripted, loop, turns[:change], "preempted")
    scripted(turns[change:], **job)
    loop.run(events)
    assert foreign_steps(events, alone) == [], (change, loop)
    for key, values in of("saved", alone).items():
        assert of("saved", events)[key] == pytest.approx(values, abs=1e-5), (key, change, loop)


@pytest.mark.parametrize("name", FOLLOWED)
@pytest.mark.slow
def test_a_worker_that_skips_and_repeats_steps_after_a_kill_is_right_or_stops(scripted, name, round_):
    loop = GeneratedLoop.drawn(seed := f"killed {name} {round_}", including=[name])
    alone, draw = loop.run([], converted=False), random.Random(seed)
    change = draw.randrange(5, STEPS - EVERY)
    _, job = first_worker(scripted, loop, range(change), "killed")
    steps = [step for step in range(change, STEPS) for _ in range(draw.choice([0, 1, 1, 2]))]
    scripted([(step, draw.randint(1, loop.micro)) for step in steps], **job)
    events, refusal = [], ""
    try:
        loop.run(events)
    except UsageError as error:
        refusal = str(error)
    assert foreign_steps(events, alone) == [], (change, loop)
    has_lost_the_best = "best" in of("saved", alone) and change >= (BEST + 1) * EVERY
    has_lost_epochs = "average of epochs" in loop.patterns and change >= EVERY
    if has_lost_the_best or has_lost_epochs:
        assert "has ended without handing it over" in refusal, (change, loop)
    else:
        assert not refusal, (change, loop)
        saved, expected = of("saved", events), of("saved", alone)
        assert saved.keys() == expected.keys(), (change, loop)
        if "best" in expected:
            assert saved["best"] == of("weights", events)[BEST], (change, loop)
        assert all(saved.get(key) == expected.get(key) for key in ("scores", "fixed"))


@pytest.mark.slow
@pytest.mark.parametrize("name", REFUSED)
def test_the_first_worker_stops_at_what_a_job_cannot_follow(scripted, name, round_):
    loop, run = GeneratedLoop.drawn(f"refused {name} {round_}", including=[name]), scripted(range(STEPS))
    with pytest.raises(UsageError, match=REFUSED[name].refusal):
        loop.run([])
    assert len(run.counted) <= 3 * EVERY
    assert (run.stopped_at, run.closed) == (None, ["without a contribution"])
