"""A plain loop with `anabranch.share` does what it did before: exactly without a run, and in essence within one.

No assertion depends on how a fleet's workers interleave. `tests/frontends/share_loop/` scripts particular orders.
"""

import signal
from collections import Counter
from dataclasses import replace

import pytest

from tests.frontends.comparison import runs
from tests.frontends.comparison.runs import Script
from tests.frontends.comparison.scripts.with_loop import LoopOptions

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600), pytest.mark.long]

LOOPS = {
    "epochs": LoopOptions(schedule="epoch", averaging="ema", size=62, optimizer="sgd", rate=0.06),
    "accelerate": LoopOptions(accelerate=True, accumulation=3, length="steps", size=62, averaging="ema"),
    "plateau": LoopOptions(schedule="plateau", accumulation=3, optimizers=2),
    "early_stop": LoopOptions(stop="early", processes=1),
    "scaler": LoopOptions(scaler=True, accumulation=2),
    "steps": LoopOptions(outer="steps", length="steps", schedule="plateau", accumulation=2),
    "stream": LoopOptions(outer="steps", length="steps", data="stream"),
    # Its late worker takes the others' variables when one of its own cues is already due.
    "draws": LoopOptions(outer="draws", length="steps", schedule="by_hand", accumulation=4, join_at=1.3),
}


@pytest.fixture
def patient_run(monkeypatch):
    """Where nobody is killed, a busy machine must not make the run drop a worker, which would then repeat steps."""
    monkeypatch.setattr(runs, "SETTINGS", [*runs.SETTINGS, "--set", "workers.heartbeat_s=20"])


def original(script):
    with script.stage("original") as stage:
        stage.start("original", {"converted": False})
        [record] = stage.records()
    assert record.status == 0, record.log
    return record


def evaluations(record):
    """Without the offset by which a score tells who measured it."""
    return [
        (e["point"], e["step"], round(e["score"], 3), round(e["best"], 3), e["worse"]) for e in record.of("evaluate")
    ]


def rates(record):
    return [(event["step"], event["rate"]) for event in record.of("optimizer.step")]


def assert_is_part_of(worker, alone):
    assert set(rates(worker)) <= set(rates(alone))
    assert evaluations(worker) == [one for one in evaluations(alone) if one in evaluations(worker)]


@pytest.mark.parametrize("name", LOOPS)
def test_without_a_run_the_script_has_the_same_batches_rates_and_weights(name, tmp_path):
    script = Script(LOOPS[name], tmp_path)
    converted = script.alone()
    assert converted.events == original(script).events, converted.log


@pytest.mark.parametrize("name", ["accelerate", "early_stop", "scaler", "steps", "stream", "draws"])
@pytest.mark.usefixtures("patient_run")
def test_one_worker_makes_the_same_steps_and_evaluations(name, tmp_path):
    script = Script(options := LOOPS[name], tmp_path)
    alone, worker = original(script), script.one_worker()
    assert worker.status == 0, worker.log
    assert evaluations(worker) == evaluations(alone)
    assert worker.result["step"] == alone.result["step"]
    passes, expected = ([(e["step"], e["rate"]) for e in one.of("forward")] for one in (worker, alone))
    if options.schedule == "by_hand":  # The first step that changes the rate is rehearsed once more.
        del passes[2 * options.accumulation : 2 * options.accumulation + 2]
    assert passes == expected
    if options.scaler:  # Other batches overflow in other steps.
        assert len(worker.of("optimizer.step")) < options.steps
    elif options.outer == "epochs":
        assert list(map(len, worker.batches)) == list(map(len, alone.batches))
        assert len(set(worker.examples[: options.size])) == options.size
    if options.stop == "no":
        assert worker.result["saved"] == worker.result["weights"]
    assert worker.result["loss"] < 0.5  # from about 1


@pytest.mark.parametrize("name", ["accelerate", "draws"])
def test_a_fleet_with_a_stall_a_kill_and_a_late_joiner_ends_on_one_model(name, tmp_path):
    script = Script(options := LOOPS[name], tmp_path)
    alone, (stalled, killed, late) = original(script), script.fleet()
    workers = stalled, killed, late
    assert [one.status for one in workers] == [0, -signal.SIGKILL, 0], "\n".join(one.log for one in workers)
    for worker in workers:
        assert_is_part_of(worker, alone)
    assert {one for worker in workers for one in evaluations(worker)} == set(evaluations(alone))
    scores = {(event["point"], event["score"]) for worker in workers for event in worker.of("evaluate")}
    assert len(scores) == len(evaluations(alone))
    assert stalled.result["step"] == late.result["step"] == options.steps
    assert len({one.result[name] for one in (stalled, late) for name in ("weights", "saved")}) == 1
    assert stalled.result["ema"] == late.result["ema"]
    if options.outer == "epochs":
        trained = Counter(number for worker in workers for number in worker.examples)
        assert min(trained[number] for number in range(options.size)) >= options.epochs
    else:
        assert len({str(worker.batches[0]) for worker in workers}) == len(workers)


@pytest.mark.parametrize("name", ["epochs", "early_stop"])
@pytest.mark.usefixtures("patient_run")
def test_a_worker_that_replaces_another_begins_at_the_jobs_step_and_repeats_no_evaluation(name, tmp_path):
    script = Script(options := replace(LOOPS[name], processes=0), tmp_path)
    alone, epochs = original(script), 4.5 if options.stop == "early" else 2.5
    with script.stage("two", launched=True) as stage:
        stage.start("first", cues=[[epochs * options.size, "signal", "SIGTERM"]])
        [first] = stage.records("first")
        stage.start("second")
        [second] = stage.records("second")
    assert (first.status, first.of("result")) == (-signal.SIGTERM, []), first.log
    assert second.status == 0, second.log
    assert_is_part_of(second, alone)
    assert (start := second.of("forward")[0]["step"]) > 0
    assert evaluations(second) == [one for one in evaluations(alone) if one[1] > start]
    assert second.result["step"] == alone.result["step"]
