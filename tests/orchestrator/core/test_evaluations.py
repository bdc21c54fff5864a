"""Who evaluates a checkpoint, and how the results end a run."""

import pytest

from anabranch.orchestrator.core import evaluations
from anabranch.orchestrator.core import events as ev
from anabranch.orchestrator.core import instructions as do
from anabranch.orchestrator.core.status import diagnosis
from anabranch.orchestrator.core.status.view import view
from anabranch.queue.protocol import messages as msg
from tests.support.core.bench import Bench, note, notes, only, told, told_one


def fleet(**step_s):
    bench = Bench()
    for name, seconds in step_s.items():
        bench.join(name, evaluates=True)
        bench.puppets[name].step_s = seconds
    bench.steps(**dict.fromkeys(step_s, 1))
    return bench


def lease(bench, name, wanted=1):
    request = {"items": 16, "fingerprint": "a" * 16, "wanted": wanted, "after": 0}
    bench.say(name, msg.RangeRequest(incarnation=bench.puppets[name].incarnation, **request))


def asked(bench, tokens):
    requests = told(msg.Evaluate, bench.send(ev.Snapshotted(tokens)))
    return bench.state.members[requests[0].incarnation].name if requests else None


def answer(bench, name, tokens, **result):
    return bench.say(name, msg.Evaluated(incarnation=bench.puppets[name].incarnation, tokens=tokens, **result))


def evaluate(bench, tokens, loss, **result):
    return answer(bench, asked(bench, tokens), tokens, loss=loss, **result)


def test_the_fastest_worker_evaluates_until_an_evaluator_joins():
    bench = fleet(slow=0.5, fast=0.125)
    assert note("evaluated", evaluate(bench, 10, 2.0)).details == {"name": "fast", "tokens": 10, "loss": 2.0}
    assert bench.state.heldout == [(10, 2.0)]
    assert asked(bench, 10) is None, "an unchanged model is evaluated once"
    bench.join("judge", role="evaluator", evaluates=True)
    assert asked(bench, 20) == "judge"
    assert asked(bench, 30) is None, "one request is open at a time"


def test_workers_can_be_exempted():
    bench = fleet(a=0.125)
    bench.command("set", "evaluation.by", "evaluators")
    assert asked(bench, 10) is None


def test_losses_on_different_private_datasets_are_not_mixed():
    bench = fleet(a=0.125, b=0.25)
    evaluate(bench, 10, 2.0)
    bench.leave("a")
    assert asked(bench, 20) is None


def test_only_the_requested_result_counts():
    bench = fleet(a=0.125, b=0.25)
    asked(bench, 10)
    assert not notes("evaluated", answer(bench, "b", 10, loss=0.0) + answer(bench, "a", 9, loss=0.0))
    assert bench.state.scores.best is None


def test_a_worker_that_cannot_evaluate_is_reported_and_replaced():
    bench = fleet(a=0.125, b=0.25)
    failed = evaluate(bench, 10, None, reason="no data")
    assert note("trouble", failed).reason == "a no longer evaluates checkpoints: no data"
    assert asked(bench, 10) == "b"


def test_patience_counts_the_evaluations_since_the_best():
    bench = fleet(a=0.125)
    bench.command("set", "evaluation.patience", 2)
    for tokens, loss in enumerate([3.0, 3.5, 2.0, 2.0]):
        assert not told(msg.Stop, evaluate(bench, tokens, loss))
    assert told_one(msg.Stop, evaluate(bench, 9, 2.5)).reason.startswith("stopped early")


def test_the_first_and_the_newest_samples_are_shown():
    bench = fleet(a=0.125)
    for tokens in range(5):
        evaluate(bench, tokens, 1.0, prompt="Why?", sample=f"text {tokens}")
    assert [one["text"] for one in view(bench.state, bench.now)["samples"]] == ["text 0", "text 3", "text 4"]


@pytest.mark.parametrize("outcome", ["answers", "dies", "hangs"])
def test_the_last_epoch_waits_for_its_evaluation_but_not_forever(outcome):
    bench = fleet(a=0.125)
    bench.command("set", "data.epochs", 1)
    lease(bench, "a", 16)
    assert len(only(do.Checkpoint, bench.elapse(1))) == 1, "the baseline"
    evaluate(bench, 0, 3.0)
    bench.puppets["a"].extra = {"leased": 16, "idle": True}
    assert len(only(do.Checkpoint, bench.elapse(2))) == 1
    assert asked(bench, 99) == "a"
    assert not told(msg.Stop, bench.elapse(30))
    if outcome == "answers":
        answer(bench, "a", 99, loss=2.0)
    bench.puppets["a"].silent = outcome == "dies"
    after = bench.elapse(evaluations.LIMIT_S if outcome == "hangs" else 4)
    assert told_one(msg.Stop, after).reason == "stopped: 1 of 1 epochs are done"


def test_progress_includes_ranges_that_are_not_merged_yet():
    bench = fleet(a=0.125)
    bench.command("set", "data.epochs", 2)
    lease(bench, "a", 4)
    bench.puppets["a"].extra = {"leased": 1, "leases": [msg.RangeProgress(number=1, delivered=1, settled=0)]}
    bench.elapse(1)
    assert view(bench.state, bench.now)["progress"] == 1 / 32


def test_a_long_evaluation_is_not_a_fault():
    bench = fleet(a=0.125)
    bench.puppets["a"].extra = {"evaluating": True}
    bench.elapse(120)
    shown = view(bench.state, bench.now)
    assert (shown["phase"], shown["members"][0]["condition"]) == ("evaluating a checkpoint", "evaluating")
    assert {finding["tone"] for finding in shown["findings"]} == {"quiet"}
    bench.puppets["a"].extra = {}
    bench.elapse(1)
    assert view(bench.state, bench.now)["members"][0]["condition"] == "live"


def test_a_live_evaluator_is_not_reported_as_missing():
    bench = Bench()
    bench.worker("a")
    bench.state.counts["all arrived"] = diagnosis.MERGES_UNTIL_EVALUATION
    assert "no evaluator" in [finding.kind for finding in diagnosis.findings(bench.state, bench.now)]
    bench.join("judge", role="evaluator")
    assert "no evaluator" not in [finding.kind for finding in diagnosis.findings(bench.state, bench.now)]


@pytest.mark.parametrize("role", ["worker", "evaluator"])
def test_losses_of_differently_quantized_models_are_not_mixed(role):
    bench = fleet(a=0.25)
    lease(bench, "a")
    evaluate(bench, 10, 2.0)
    bench.join("small", role=role, evaluates=True, quantization="4 bits")
    lease(bench, "small")
    bench.leave("a")
    assert asked(bench, 20) is None
    bench.join("same", role=role, evaluates=True)
    lease(bench, "same")
    assert asked(bench, 30) == "same"
