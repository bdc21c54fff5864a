"""What the estimate says about a measured script."""

import re
from dataclasses import replace

import pytest

from anabranch.commands.estimate import forecast, report
from anabranch.commands.estimate.profile import ScriptNotes, ScriptProfile
from anabranch.commands.estimate.report import MeasuredMachine
from anabranch.orchestrator.planning.situation import GradientProfile, NetworkProfile, TrainingProfile, WorkerProfile
from anabranch.queue.protocol.messages import JobRecipe

LOOP = JobRecipe(steps=0, batch=2, averaged=True, sliced=True, response="normalized")
TRAINER = JobRecipe(steps=2000, batch=16, averaged=True, response="normalized")


def measured(*, recipe=LOOP, parameters=20_000_000, known_steps=2000, notes=None, **worker):
    accumulation = 8 if recipe.is_unchanged_loop else 1
    return ScriptProfile(
        job=TrainingProfile(
            recipe, 2000, 2000, accumulation, pause_batches=4000, gradients=GradientProfile(noise=20)
        ),
        worker=replace(WorkerProfile(1.0, 2, recipe.batch, repeat_s=0.01, can_rest=True), **worker),
        network=NetworkProfile(merge_s=0.5),
        notes=notes or ScriptNotes(),
        device="cuda:0",
        measured_steps=10,
        known_steps=known_steps,
        parameters=parameters,
        fragments=8,
        update_bytes=parameters // 2,
    )


def on_four(profile, mbit):
    return forecast.predict(forecast.on_equal_links([profile] * 4, mbit))


def said(profile):
    return " ".join(report.for_equal_gpus(profile, 10**9).split())


@pytest.mark.parametrize("recipe", [LOOP, TRAINER], ids=["loop", "trainer"])
def test_a_small_update_pays_and_a_large_one_on_a_slow_link_does_not(recipe):
    assert 3.5 < on_four(measured(recipe=recipe), 1000).speedup <= 4
    large = on_four(measured(recipe=recipe, parameters=10**9, batch_s=0.1), 20)
    assert large == forecast.FleetForecast(pytest.approx(1.0), frozenset([0]), forecast.SLOW_LINKS)


@pytest.mark.parametrize(("slow", "loss"), [({"repeat_s": 0.5}, "division"), ({"evaluation_s": 4000}, "evaluation")])
def test_work_that_every_gpu_does_limits_the_gain_and_is_named(slow, loss):
    found = on_four(measured(**slow), 1000)
    assert found.speedup == pytest.approx(1.6, abs=0.05)
    assert found.largest_loss == loss
    assert report.LOSSES[loss] in said(measured(**slow))


def test_the_report_says_which_links_allow_lockstep():
    profile = measured(recipe=TRAINER, batch_s=14.0, notes=ScriptNotes(lockstep=True))
    assert [on_four(profile, mbit).is_lockstep for mbit in (1000, 100)] == [True, False]
    assert 3 < on_four(profile, 1000).speedup < on_four(profile, 100).speedup
    assert "Those with * would make local steps" in said(profile)
    streaming = measured(recipe=TRAINER, notes=ScriptNotes(method_reason="the script reads its data as a stream"))
    assert "would make local steps, because the script reads its data as a stream." in said(streaming)


def test_a_divided_evaluation_costs_less_and_is_reported():
    whole = measured(recipe=TRAINER, evaluation_s=4000)
    divided = whole.model_copy(update={"job": replace(whole.job, divided_evaluation=0.9)})
    assert on_four(whole, 1000).speedup == pytest.approx(2 / (1 / 4 + 1), abs=0.05)
    assert on_four(divided, 1000).speedup == pytest.approx(2 / (1.9 / 4 + 0.1), abs=0.1)
    assert "Each GPU does all of that work" in said(whole)
    assert "The GPUs divide 90 % of that work" in said(divided)


def test_the_report_has_each_link_the_memory_and_the_transfers():
    text = said(measured())
    for row in ("in one PC", "at 1,000 Mbit/s", "at 100 Mbit/s", "at 20 Mbit/s"):
        assert re.search(rf"{row} [12]\.\d× 3\.\d× \d\.\d×", text)
    assert "2,000 steps, which take 4.4 h alone" in text
    assert "About 100 MB on each GPU" in text
    assert "send the project (1 GB) 8.4 s 84 s 7 min" in text


@pytest.mark.parametrize(
    ("unknown", "words"),
    [
        ("evaluation_s", "No whole evaluation"),
        ("known_steps", "not revealed"),
        ("repeat_s", "could not be measured"),
        ("sync_s", "too few were exchanged"),
    ],
)
def test_only_what_was_not_seen_is_assumed(unknown, words):
    seen = {"evaluation_s": 5.0, "sync_s": 0.1}
    assert words not in said(measured(**seen))
    assert words in said(measured(**seen | {unknown: 0}))


@pytest.mark.parametrize("recipe", [LOOP, TRAINER], ids=["loop", "trainer"])
def test_an_indivisible_script_gets_a_remedy_and_no_figures(recipe):
    text = said(measured(recipe=recipe, repeat_s=None, notes=ScriptNotes(obstacle="keeps a state", remedy="drop it")))
    assert "It keeps a state. To divide it, drop it." in text
    assert "×" not in text


def test_named_machines_are_compared_with_their_fastest_gpu():
    machines = [
        MeasuredMachine("old", measured(batch_s=2.0), gpus=2),
        MeasuredMachine("new", measured(), gpus=1, to_host=1e8),
        MeasuredMachine("far", measured(), gpus=1, to_host=1e3),
    ]
    text = " ".join(report.for_machines(machines, 0).split())
    assert re.search(r"(1\.9|2\.0)× that of the fastest", text)
    assert "old 16 s it merges them 2 of 2 new 8 s 800 Mbit/s 1 of 1 far 8 s 0.008 Mbit/s 0 of 1" in text
