"""What Prometheus scrapes: the names in the docs, figures of the picture, nobody's series once he has left."""

from __future__ import annotations

import re
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from anabranch.orchestrator.core.status.view import ledger_rows, view
from anabranch.orchestrator.reporting import metrics as module
from anabranch.orchestrator.reporting.history import RunHistory
from anabranch.orchestrator.reporting.metrics import MAX_MEMBERS, PREFIX, Metrics
from anabranch.queue.protocol import messages
from anabranch.workers.member.metrics import _WorkerMetricsCollector
from tests.support.core.bench import Bench, make_spec
from tests.support.core.metrics import scraped

DOCS = Path(__file__).parents[3] / "docs/reference/metrics.md"
BASE_UNITS = ("_total", "_seconds", "_ratio", "_bytes", "_bytes_total")


def shown(bench: Bench) -> dict[str, Any]:
    found, history = view(bench.state, bench.now), RunHistory()
    history.take(found, 1.7e9)
    return {**found, "leader": True, "epoch": 3, "pace": history.pace(), "ledger": ledger_rows(found)}


@pytest.fixture
def bench() -> Bench:
    bench = Bench(make_spec(quorum=3))
    for name in ("a", "b"):
        bench.worker(name)
    return bench


def test_figures_are_those_of_the_picture(bench: Bench) -> None:
    found = scraped(Metrics(), shown(bench))
    assert found["anabranch_workers_live"] == {(): 2.0}
    assert found["anabranch_leader_epoch"] == {(): 3.0}
    assert found["anabranch_finding"] == {("below quorum", "warn"): 1.0}
    assert found["anabranch_members"] == {("live", "worker"): 2.0}
    assert found["anabranch_member_steps_total"] == {("a",): 1.0, ("b",): 1.0}
    assert "anabranch_member_pressure_ratio" not in found, "nobody serves requests"


def test_counters_never_fall(bench: Bench) -> None:
    """They are what is stored, so another leader begins with no less, and wait while a run goes back to a copy."""
    metrics, picture = Metrics(), shown(bench)

    def counted(stored: int, live: int) -> list[float]:
        metrics.stored({**picture, "tokens": stored, "members": [{**m, "steps": stored} for m in picture["members"]]})
        found = scraped(metrics, {**picture, "tokens": live})
        return [found["anabranch_tokens_merged_total"][()], found["anabranch_member_steps_total"]["a",]]

    assert counted(900, live=1000) == [900, 900]
    assert counted(700, live=700) == [900, 700], "a member's begins anew with each life"
    assert counted(950, live=950) == [950, 950]


def test_who_has_left_has_no_series(bench: Bench) -> None:
    bench.leave("a")
    assert set(scraped(Metrics(), shown(bench))["anabranch_member_steps_total"]) == {("b",)}


def test_two_lives_of_a_name_are_one_series(bench: Bench) -> None:
    picture = shown(bench)
    [a, b] = picture["members"]
    for lives in (
        [{**a, "condition": "gone"}, {**a, "steps": 7}, b],
        [b, {**a, "steps": 7}, {**a, "condition": "gone"}],
    ):
        assert scraped(Metrics(), {**picture, "members": lives})["anabranch_member_steps_total"]["a",] == 7.0


def test_series_of_members_are_bounded(bench: Bench) -> None:
    picture = shown(bench)
    [member, _] = picture["members"]
    picture["members"] = [{**member, "name": f"w{n:04}"} for n in range(2 * MAX_MEMBERS)]
    picture["members"][-1]["condition"] = "stuck"
    names = scraped(Metrics(), picture)["anabranch_member_steps_total"]
    assert len(names) == MAX_MEMBERS
    assert (f"w{2 * MAX_MEMBERS - 1:04}",) in names, "who needs attention is among them"


def test_events_are_counted_and_timed() -> None:
    metrics = Metrics()
    before = scraped(metrics, {"leader": False, "findings": []})
    assert before.get("anabranch_checkpoint_timestamp_seconds", {}) == {}, "none was written yet, and not in 1970"
    verdicts = [{"applied": True}, {"applied": True}, {"applied": False}]
    metrics.event(
        {
            "kind": "merged",
            "fragment": 0,
            "version": 1,
            "quorum_s": 0.2,
            "waited_s": 0.1,
            "merge_s": 3.0,
            "verdicts": verdicts,
        }
    )
    metrics.event({"kind": "rejected", "reason": "late: based on version 3, the run is at 4"})
    metrics.event({"kind": "rejected", "reason": "stale: two timelines ago"})
    metrics.event({"kind": "rejected", "reason": "unknown base: nobody has it"})
    metrics.event({"kind": "rejected", "reason": "tensor 'w' has non-finite values"})
    metrics.event({"kind": "checkpoint", "time": 1.7e9})
    metrics.event({"kind": "joined"})
    found = scraped(metrics, {"leader": False, "findings": []})
    whys = ("late", "stale", "unknown base", "refused")
    assert found["anabranch_contributions_total"] == {("merged",): 2.0, **{(why,): 1.0 for why in whys}}
    took = [found[f"anabranch_round_{what}_seconds_sum"][()] for what in ("quorum", "grace", "merge")]
    assert took == [0.2, 0.1, 3.0]
    assert found["anabranch_checkpoint_timestamp_seconds"] == {(): 1.7e9}
    assert found["anabranch_leader"] == {(): 0.0}, "a standby answers, too"


class Over(Exception):
    """Enough was seen."""


async def test_it_is_measured_how_late_the_loop_is(monkeypatch: pytest.MonkeyPatch) -> None:
    metrics, now, turns = Metrics(), 0.0, iter([0.25, 0.0, 0.5])

    async def sleep(seconds: float) -> None:
        nonlocal now
        if (late_s := next(turns, None)) is None:
            raise Over
        now += seconds + late_s

    loop = SimpleNamespace(time=lambda: now)
    monkeypatch.setattr(module, "asyncio", SimpleNamespace(sleep=sleep, get_running_loop=lambda: loop))
    with pytest.raises(Over):
        await metrics.watch_loop()
    found = scraped(metrics, {"leader": True, "findings": []})
    assert found["anabranch_loop_lag_seconds_sum"] == {(): 0.75}
    assert found["anabranch_loop_lag_seconds_count"] == {(): 3.0}


def test_it_is_measured_when_versions_are_adopted() -> None:
    metrics = Metrics()

    def beat(now: float, *adopted: int) -> None:
        said = messages.Progress(
            incarnation=1,
            steps=1,
            step_s=0.1,
            adopted=list(adopted),
            held=[0, 0],
            processed=1,
            discarded=[0, 0],
            pending=[0, 0],
            read=1,
        )
        metrics.receive(said, now)

    merged = {"kind": "merged", "quorum_s": 0.2, "waited_s": 0.0, "merge_s": 3.0, "verdicts": []}
    beat(7.0, 0, 0)
    beat(8.0, 1, 1)  # of versions from before this process, nobody knows the time
    beat(9.0, 4, 4)
    metrics.event({**merged, "fragment": 0, "version": 5}, 10.0)
    beat(11.0, 4, 4)
    beat(12.0, 5, 4)
    beat(13.0, 5, 4)
    found = scraped(metrics, {"leader": True, "findings": []})
    assert found["anabranch_adoption_seconds_sum"] == {(): 2.0}
    assert found["anabranch_adoption_seconds_count"] == {(): 1.0}


def test_the_docs_list_each_metric_with_its_labels(bench: Bench) -> None:
    rows = re.findall(r"^\| `(\w+)` \| (\w+) \| (.*?) \| (.+) \|$", DOCS.read_text(), re.MULTILINE)
    metrics = Metrics()
    metrics._shown = shown(bench)
    families = [*metrics.registry.collect(), *_WorkerMetricsCollector(dict).collect()]
    told = {name: (kind, re.findall(r"`(\w+)`", labels), help_) for name, kind, labels, help_ in rows}
    for family in families:
        name = family.name + ("_total" if family.type == "counter" else "")
        assert name.startswith(PREFIX)
        assert told[name][::2] == (family.type, family.documentation), name
        assert name.endswith(BASE_UNITS) or family.type == "gauge", name
        if family.samples:
            labels = {key for sample in family.samples for key in sample.labels} - {"le"}
            assert labels == set(told[name][1]), name
    assert len(told) == len(families)


def test_heartbeats_of_members_are_remembered_for_some(monkeypatch: pytest.MonkeyPatch) -> None:
    """What is adopted by somebody who was forgotten meanwhile is not measured."""
    monkeypatch.setattr(module, "MEMBERS_KNOWN", 1)
    metrics = Metrics()

    def adopts(incarnation: int, version: int, now: float) -> None:
        metrics.receive(messages.Progress.model_construct(incarnation=incarnation, adopted=[version]), now)

    merged = {"kind": "merged", "quorum_s": 0.0, "waited_s": 0.0, "merge_s": 0.0, "verdicts": [], "fragment": 0}
    adopts(1, 0, 1.0)
    adopts(2, 0, 1.0)
    metrics.event({**merged, "version": 1}, 2.0)
    adopts(1, 1, 5.0)
    metrics.event({**merged, "version": 2}, 6.0)
    adopts(1, 2, 8.0)
    found = scraped(metrics, {"leader": True, "findings": []})
    assert found["anabranch_adoption_seconds_sum"] == {(): 2.0}
