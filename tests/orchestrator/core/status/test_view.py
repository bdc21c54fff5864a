"""Every figure that page, API and terminal show of a run, and that Prometheus is told."""

from __future__ import annotations

from typing import Any

import pytest

from anabranch.orchestrator.core import instructions as do
from anabranch.orchestrator.core.state import DataQueue, Departed, JobState, Serving
from anabranch.orchestrator.core.status.view import _shares, ledger_rows, view
from anabranch.orchestrator.reporting.history import RunHistory
from anabranch.orchestrator.reporting.metrics import Metrics
from anabranch.queue.protocol.messages import JobRecipe
from tests.support.core.bench import TOKENS, Bench, make_spec, only
from tests.support.core.metrics import scraped

MEMBER = {
    "label": "",
    "role": "worker",
    "device": "",
    "condition": "live",
    "activity": "live",
    "gone": "",
    "seen_s": 0.0,
    "steps": 5,
    "step_s": 0.125,
    "loss": None,
    "lately": None,
    "complaint": None,
    "heldout_loss": None,
    "last_round": 1,
    "behind": 0,
    "processed": 500.0,
    "applied": 75.0,
    "rejected": 0.0,
    "lost": 0.0,
    "discarded": 0.0,
    "pending": 425.0,
    "unexplained": 0.0,
    "bytes_sent": 0,
    "memory_bytes": 0,
    "logged": {},
    "leases": 0,
    "summed": 0,
    "network": None,
    "serving": None,
}
NOTHING = dict.fromkeys(("processed", "applied", "rejected", "discarded", "lost", "pending", "unexplained"), 0.0)


@pytest.fixture
def bench() -> Bench:
    """Fragment 0, a quarter of the model, has a version of three workers with 300 tokens each, one of which has left
    since. For fragment 1 a round is open."""
    bench = Bench(make_spec(quorum=2), sizes=(10, 30))
    bench.join("a", label="A100", device="cuda:0")
    bench.join("judge", role="evaluator")
    bench.worker("b")
    bench.worker("spot")
    bench.puppets["a"].extra = {"loss": 2.5, "bytes_sent": 300, "memory_bytes": 5000, "logged": {"accuracy": 0.5}}
    bench.puppets["b"].extra = {"loss": 3.5, "bytes_sent": 100}
    bench.steps(a=3, b=2, spot=2)
    for name in ("a", "b", "spot"):
        bench.contribute(name)
    for order in only(do.Merge, bench.log):
        bench.merge(order)
    bench.leave("spot", "enough")
    bench.puppets["judge"].extra = {"heldout_loss": 2.25, "measured_tokens": 100}
    bench.puppets["judge"].adopted = [1, 0]
    bench.steps(a=2, b=2, judge=0)
    bench.contribute("a", 1)
    return bench


def test_a_picture_has_every_figure(bench: Bench) -> None:
    shown = view(bench.state, bench.now)
    settings = shown.pop("settings")
    rounds, workers, merge = bench.state.spec.rounds, bench.state.spec.workers, bench.state.spec.merge
    assert settings == {
        "quorum": 2,
        "inner_steps": 4,
        "fragments": 2,
        "adaptive": False,
        "in_flight": rounds.in_flight,
        "grace_factor": rounds.grace_factor,
        "grace_cap_s": rounds.grace_cap_s,
        "heartbeat_s": workers.heartbeat_s,
        "codec": workers.codec,
        "adoption": "rebase",
        "outer_lr": merge.outer_lr,
        "outer_momentum": merge.outer_momentum,
        "task": "gpt",
    }
    averages = shown.pop("averages")
    assert (averages["step_s"], averages["slack_s"]) == (0.125, 0.5)
    assert shown == {
        "run": "run",
        "phase": "training",
        "findings": [],
        "timeline": bench.state.timeline,
        "tokens": 225,
        "trained": 1300,
        "script": False,
        "parameters": 40,
        "trains": "gpt",
        "rounds": {"all arrived": 1, "grace expired": 0, "abandoned": 0},
        "refused": {},
        "open": [
            {
                "round": 2,
                "fragment": 1,
                "base": 0,
                "age_s": 0.0,
                "called": ["a", "b"],
                "arrived": ["a"],
                "missing": ["b"],
                "quorum": 2,
                "phase": "collecting",
                "waits_for": "quorum 1/2",
                "grace_s": None,
                "grace_left_s": None,
                "deadline_left_s": 10.0,
            }
        ],
        "fragments": [{"version": 1, "in_hand": 0, "size": 10}, {"version": 0, "in_hand": 1, "size": 30}],
        "members": [
            {
                **MEMBER,
                **NOTHING,
                "incarnation": 2,
                "name": "judge",
                "role": "evaluator",
                "steps": 0,
                "heldout_loss": 2.25,
                "last_round": 0,
            },
            {
                **MEMBER,
                "incarnation": 1,
                "name": "a",
                "label": "A100",
                "device": "cuda:0",
                "loss": 2.5,
                "bytes_sent": 300,
                "memory_bytes": 5000,
                "logged": {"accuracy": 0.5},
            },
            {**MEMBER, "incarnation": 3, "name": "b", "loss": 3.5, "bytes_sent": 100},
            {
                **MEMBER,
                "incarnation": 4,
                "name": "spot",
                "condition": "left",
                "gone": "spot left: enough",
                "activity": "left",
                "seen_s": 0.25,
                "steps": 3,
                "processed": 300.0,
                "pending": 225.0,
                "behind": 1,
            },
        ],
        "departed": [],
        "earlier": [],
        "live": 2,
        "participating": 2,
        "heldout": [[100, 2.25]],
        "data": None,
        "progress": None,
        "job": None,
        "samples": [],
        "learning_rate": None,
        "logged": {"accuracy": 0.5},
        "goodput": shown["goodput"],
        "memory": 0.0,
        "bytes_sent": 400,
    }


def test_the_books_of_who_has_left_stay_in_the_ledger(bench: Bench) -> None:
    bench.puppets["spot"].silent = True
    bench.elapse(60.0)
    shown = view(bench.state, bench.now)
    [gone] = shown["departed"]
    assert (gone["name"], gone["condition"], gone["pending"]) == ("spot", "left", 0.0)
    assert ledger_rows(shown)[-1] == {
        **NOTHING,
        "name": "spot",
        "processed": 3.0 * TOKENS,
        "applied": 75.0,
        "lost": 225.0,
    }
    assert [row["name"] for row in ledger_rows(shown)] == ["a", "b", "spot"], "no evaluator"


def test_prometheus_is_told_the_same(bench: Bench) -> None:
    shown, history = view(bench.state, bench.now), RunHistory()
    history.take(shown, 1.7e9)
    history.take({**shown, "tokens": 1225}, 1.7e9 + 10)
    picture: dict[str, Any] = {**shown, "leader": True, "epoch": 3, "pace": history.pace()}
    picture |= {"memory": 0.25, "goodput": 0.75}
    found = {
        name.removeprefix("anabranch_"): samples
        for name, samples in scraped(Metrics(), {**picture, "refused": {"late": 4}}).items()
        if not name.endswith(("_bucket", "_created", "seconds_sum", "seconds_count"))
    }
    assert found == {
        "leader": {(): 1.0},
        "leader_epoch": {(): 3.0},
        "tokens_merged_total": {(): 225.0},
        "tokens_trained_total": {(): 1300.0},
        "refusals_total": {("late",): 4.0},
        "rounds_total": {("all arrived",): 1.0, ("grace expired",): 0.0, ("abandoned",): 0.0},
        "workers_live": {(): 2.0},
        "workers_participating": {(): 2.0},
        "members": {("live", "worker"): 2.0, ("left", "worker"): 1.0, ("live", "evaluator"): 1.0},
        "heldout_loss": {(): 2.25},
        "goodput_ratio": {(): 0.75},
        "worker_seconds_total": {(): 20.0},
        "sent_bytes_total": {(): 400.0},
        "server_memory_ratio": {(): 0.25},
        "member_steps_total": {("a",): 5.0, ("b",): 5.0},
        "member_step_seconds": {("a",): 0.125, ("b",): 0.125},
        "member_loss": {("a",): 2.5, ("b",): 3.5},
        "member_tokens_trained_total": {("a",): 500.0, ("b",): 500.0},
        "member_tokens_merged_total": {("a",): 75.0, ("b",): 75.0},
        "member_versions_behind": {("a",): 0.0, ("b",): 0.0},
    }


def test_how_fast_a_run_goes(bench: Bench) -> None:
    shown, history = view(bench.state, bench.now), RunHistory()
    earlier = [{**member, "processed": member["processed"] - 1, "bytes_sent": 0} for member in shown["members"]]
    fewer = {**shown["rounds"], "all arrived": 0}
    history.take({**shown, "progress": 0.0, "tokens": 0, "trained": 0, "members": earlier, "rounds": fewer}, 1.7e9)
    history.take({**shown, "progress": 0.1}, 1.7e9)  # The rates begin with this increase.
    members = [{**member, "processed": member["processed"] + 600, "bytes_sent": 1000} for member in shown["members"]]
    members = [{**member, "steps": member["steps"] + 15} for member in members]
    rounds = {"all arrived": 4, "grace expired": 2, "abandoned": 9}
    later = {**shown, "tokens": 1225, "members": members, "rounds": rounds, "progress": 0.35}
    history.take(later, 1.7e9 + 10)
    assert history.pace() == {
        "merged_per_s": 100.0,
        "trained_per_s": 180.0,
        "rounds_per_min": 30.0,
        "bytes_per_s": 260.0,
        "trained": 1300 + 1800,
        "worker_hours": 20 / 3600,
        "elapsed_s": 10.0,
        "left_s": pytest.approx(26.0),
        "sync_interval_steps": pytest.approx(15 / 6 * bench.state.pacing.fragments),
    }


@pytest.mark.parametrize(
    ("steps", "done", "summed", "expected"),
    [
        (100, 400, {"a": 200}, {"a": 0.9, "b": 0.1}),  # a trainer that has begun in lockstep
        (0, 1200, {"b": 200}, {"a": 2 / 3, "b": 1 / 3}),
        (0, 100, {}, {"a": 1.0, "b": 0.25}),  # The loop's position is far behind.
    ],
)
def test_the_shares_have_all_examples_of_each_worker(bench: Bench, steps, done, summed, expected) -> None:
    state = bench.state
    state.members.clear()
    state.departed[:] = [Departed(1, "a", "worker", 800, 800, 0, 0, 0), Departed(2, "b", "worker", 200, 200, 0, 0, 0)]
    recipe = JobRecipe(steps=steps, batch=4) if steps else JobRecipe(steps=0, batch=4, sliced=True)
    assert _shares(state, JobState(recipe, 4000, done=done, summed_items=summed)) == pytest.approx(expected)


def test_the_last_metrics_outlive_their_worker(bench: Bench) -> None:
    for accuracy in (0.5, 0.75):
        bench.puppets["a"].extra["logged"] = {"accuracy": accuracy}
        bench.steps(a=1)
    bench.state.members[bench.puppets["a"].incarnation].gone = "it has left"
    assert view(bench.state, bench.now)["logged"] == {"accuracy": 0.75}


@pytest.mark.parametrize("action", ["pause", "resume"])
def test_a_stopped_run_refuses_what_would_not_change_its_phase(bench: Bench, action) -> None:
    bench.command("stop")
    assert [one.what for one in bench.command(action) if hasattr(one, "what")] == ["refused"]


def test_of_a_machine_that_also_serves_everything_is_shown(bench: Bench) -> None:
    load = {"pressure": 0.25, "requests": 200, "late": 10, "latency_s": 50.0}
    bench.puppets["a"].extra["load"] = load
    bench.steps(a=0)
    member = bench.state.members[bench.puppets["a"].incarnation]
    member.serving = Serving(
        expected=0.5,
        credit=1.5,
        age_s=60.0,
        synchronizations=3,
        took_s=7.0,
        deferrals=4,
        requests=40,
        late=8,
        stage="synchronizing",
    )
    [shown] = [member["serving"] for member in view(bench.state, bench.now)["members"] if member["serving"]]
    assert shown == {
        "pressure": 0.25,
        "expected": 0.5,
        "saved_up": 1.5,
        "period_s": bench.state.spec.serving.every_s,
        "says": "synchronizing now",
        "watched_s": 60.0,
        "synchronizations": 3,
        "synchronizing_s": 7.0,
        "deferrals": 4,
        "requests": 200,
        "late": 10,
        "latency_s": 0.25,
        "requests_meanwhile": 40,
        "late_meanwhile": 8,
    }


def test_of_the_data_everything_is_shown(bench: Bench) -> None:
    bench.state.data = DataQueue(
        items=1000, fingerprint="ab", range_items=100, epoch=1, next=7, done=14, redone=3, left={0: 2, 1: 5}
    )
    assert view(bench.state, bench.now)["data"] == {
        "epoch": 2,
        "epochs": None,
        "items": 1000,
        "ranges": 10,
        "handed_out": 7,
        "leased": 0,
        "waiting": 0,
        "done": 14,
        "redone_items": 3,
        "unfinished": {"1": 2, "2": 5},
    }
