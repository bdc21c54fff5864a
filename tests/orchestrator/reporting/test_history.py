"""Curves of a whole run: bounded, thinned evenly, and the same after another leader took over."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from anabranch.checkpoints.reading import Restored
from anabranch.orchestrator.core.status.view import view
from anabranch.orchestrator.reporting import history
from anabranch.orchestrator.reporting.history import MEMBER, RUN, RunHistory, Series
from anabranch.orchestrator.storage.loading import pack_stored, state_of
from tests.support.checkpoints import LAYOUT
from tests.support.core.bench import Bench

BEGAN = 1_700_000_000.0
NEWEST = {"newest", "newest:totals"}


@pytest.fixture
def shown() -> dict[str, Any]:
    """A run with two workers, as people see it."""
    bench = Bench()
    for name in ("a", "b"):
        bench.worker(name)
    return view(bench.state, bench.now) | {"trained": 0}


def grown(shown: dict[str, Any], seconds: int) -> dict[str, Any]:
    """The same run some time later: ten tokens a second, each worker trains on twenty."""
    members = [{**member, "processed": 20.0 * seconds, "bytes_sent": 100 * seconds} for member in shown["members"]]
    rounds = {**shown["rounds"], "all arrived": seconds}
    return {**shown, "tokens": 10 * seconds, "members": members, "rounds": rounds}


def lived(shown: dict[str, Any], seconds: int, stored: RunHistory | None = None, since: int = 0) -> RunHistory:
    found = stored or RunHistory()
    for second in range(since, seconds + 1):
        found.take(grown(shown, second), BEGAN + second)
    return found


def fields(found: RunHistory) -> dict[bytes, bytes]:
    return {name.encode(): data for name, data in found.pack().items()}


def test_a_series_is_thinned_evenly_and_keeps_its_beginning() -> None:
    series = Series(10, 1.0)
    for second in range(1000):
        series.offer([BEGAN + second, second])
    assert 5 <= len(series.rows) <= 10
    seconds = [row[1] for row in series.rows]
    assert seconds[0] == 0
    gaps = {later - earlier for earlier, later in itertools.pairwise(seconds)}
    assert gaps == {series.every_s}
    assert seconds[-1] >= 1000 - 2 * series.every_s


def test_a_long_run_stays_small(shown: dict[str, Any]) -> None:
    found = lived(shown, 5000)
    assert len(found.run.rows) <= history.RUN_ROWS
    assert len(found.members["a"].rows) <= history.MEMBER_ROWS
    assert len(found.pack()["run"]) < 50_000


def test_rates_are_those_of_the_last_half_minute(shown: dict[str, Any]) -> None:
    pace = lived(shown, 100).pace()
    assert pace["merged_per_s"] == pytest.approx(10.0)
    assert pace["trained_per_s"] == pytest.approx(40.0)
    assert pace["bytes_per_s"] == pytest.approx(200.0)
    assert pace["rounds_per_min"] == pytest.approx(60.0)
    assert pace["elapsed_s"] == 100.0
    assert pace["worker_hours"] == pytest.approx(2 * 100 / 3600)
    assert pace["left_s"] is None, "nothing is planned"
    assert RunHistory().pace() == {}


def test_every_figure_stands_under_its_name(shown: dict[str, Any]) -> None:
    member = {
        **shown["members"][0],
        "steps": 7,
        "step_s": 0.1234567,
        "processed": 70.4,
        "applied": 50.6,
        "loss": 2.5,
        "bytes_sent": 900,
        "serving": {"pressure": 0.25},
        "logged": {"accuracy": 0.5},
    }
    other = {**member, "name": "b", "incarnation": 99, "condition": "stuck", "loss": 99.0, "serving": None}
    picture = {
        **shown,
        "tokens": 900,
        "rounds": {"all arrived": 4, "grace expired": 2, "abandoned": 1},
        "live": 3,
        "participating": 2,
        "goodput": 0.1234567,
        "memory": 0.76543,
        "members": [member, other],
        "data": {"ranges": 10, "epochs": 2, "done": 5},
    }
    found = RunHistory()
    found.take(picture, BEGAN)
    later = [{**one, "processed": one["processed"] + 30, "bytes_sent": 1000} for one in picture["members"]]
    found.take({**picture, "members": later, "data": None, "goodput": None}, BEGAN + 10)
    assert found.run.columns(RUN) == {
        "time": [BEGAN, BEGAN + 10],
        "tokens": [900, 900],
        "trained": [0, 60],
        "merged_rounds": [6, 6],
        "abandoned_rounds": [1, 1],
        "bytes": [0, 200],
        "worker_s": [0.0, 30.0],
        "done": [0.25, None],
        "live": [3, 3],
        "participating": [2, 2],
        "loss": [2.5, 2.5],
        "goodput": [0.1235, None],
        "memory": [0.7654, 0.7654],
    }
    assert found.members["a"].columns(MEMBER) == {
        "time": [BEGAN, BEGAN + 10],
        "steps": [7, 7],
        "trained": [70, 100],
        "merged": [51, 51],
        "loss": [2.5, 2.5],
        "step_s": [0.12346, 0.12346],
        "pressure": [0.25, 0.25],
        "logged": 2 * [{"accuracy": 0.5}],
    }
    assert found.members["b"].columns(MEMBER)["pressure"] == [None, None]


def test_a_planned_end_is_foreseen(shown: dict[str, Any]) -> None:
    found = RunHistory()
    for second in range(31):
        found.take({**grown(shown, second), "progress": second / 100}, BEGAN + second)
    assert found.pace()["left_s"] == pytest.approx(70)


def idle(shown, seconds):
    return grown(shown, seconds) | {"members": [], "live": 0, "participating": 0}


def test_the_waits_before_and_after_a_job_are_neither_its_time_nor_in_its_curves(shown):
    found = RunHistory()
    for second in range(5000):
        trained_s = min(max(second - 100, 0), 60)
        found.take((grown if 100 <= second < 160 else idle)(shown, trained_s), BEGAN + second)
        if second == 104:
            assert found.pace()["merged_per_s"] == pytest.approx(10)
    assert found.run.columns(RUN)["time"] == [BEGAN + second for second in range(100, 161)]
    assert found.pace()["elapsed_s"] == RunHistory(fields(found)).training_s == 60


def test_the_work_of_an_outage_is_no_speed(shown):
    found = RunHistory()
    for second, reported_s in enumerate([100, 100, 160, 161, 162, 163]):
        found.take(grown(shown, reported_s) | {"progress": reported_s / 200}, BEGAN + second)
    assert (found.pace()["merged_per_s"], found.pace()["left_s"]) == pytest.approx((10, 37))


def test_the_rates_follow_a_further_worker_within_seconds(shown):
    found = lived(shown, 100)
    for second in range(1, 5):
        found.take(grown(shown, 100 + 2 * second) | {"live": 4}, BEGAN + 100 + second)
    assert found.pace()["merged_per_s"] == pytest.approx(20)


def test_in_lockstep_the_curves_advance_between_snapshots(shown):
    found = RunHistory()
    for second in range(10):
        found.take(shown | {"tokens": 5, "job": {"tokens_since_snapshot": 7 * second}}, BEGAN + second)
    assert found.run.columns(RUN)["tokens"] == [5 + 7 * second for second in range(10)]


def test_the_loss_is_the_mean_of_the_recent_steps_unless_the_script_logs_one(shown):
    found = RunHistory()

    def take(now, steps, loss, **changes):
        worker = shown["members"][0] | {"steps": steps, "loss": loss} | changes
        spare = shown["members"][1] | {"loss": 99.0}
        status = shown | {"members": [worker, spare], "job": {"spares": ["b"]}, "logged": worker["logged"]}
        found.take(status, BEGAN + now)
        return found.figures()["loss"]

    assert [take(*one) for one in ((0, 1, 4.0), (1, 1, 4.0), (2, 2, 1.0), (3, 3, 1.0))] == [4, 4, 2.5, 2]
    assert take(100, 3, 1.0) == 1, "a long step keeps its loss"
    assert take(101, 3, None, condition="evaluating") == 1
    assert take(102, 4, 1.0, logged={"loss": 0.5}) == 0.5
    assert take(103, 5, 1.0, logged={"loss": 0.25}, condition="left") == 0.25
    assert found.run.columns(RUN)["loss"][-1] == RunHistory(fields(found)).loss == 0.25


def test_a_members_curves_have_its_steps_in_lockstep_and_end_when_it_has_gone(shown):
    found = RunHistory()
    worker = shown["members"][0] | {"processed": 0, "applied": 0, "summed": 64, "loss": 2.0, "step_s": 0.5}
    for second, gone in ((0, ""), (10, "it is silent")):
        found.take(shown | {"members": [worker | {"gone": gone}]}, BEGAN + second)
    columns = found.members["a"].columns(MEMBER)
    assert (columns["trained"], columns["loss"], columns["step_s"]) == ([64, 64], [2, None], [0.5, None])


def test_slow_steps_widen_the_window_of_rates(shown: dict[str, Any]) -> None:
    found = RunHistory()
    for second in range(400):  # The last of the 40 s steps ended 39 s ago.
        found.take({**grown(shown, second // 40 * 40), "averages": {"step_s": 40.0}}, BEGAN + second)
    assert found.pace()["merged_per_s"] == pytest.approx(10)


def test_another_leader_goes_on_with_the_same_curves(shown: dict[str, Any]) -> None:
    before = lived(shown, 60)
    after = lived(shown, 90, RunHistory(fields(before)), since=70)  # nobody led for ten seconds
    assert after.run.rows[: len(before.run.rows)] == before.run.rows
    trained = after.run.columns(RUN)["trained"]
    assert trained == sorted(trained)
    assert trained[-1] == 2 * 20 * (60 + 20), "what nobody saw is not counted, and nothing is counted twice"
    assert after.members["a"].columns(MEMBER)["trained"][-1] == 20 * 90


def test_a_checkpoint_has_the_curves_too(shown: dict[str, Any]) -> None:
    before, core = lived(shown, 60), Bench().state
    copy = Restored("here", {}, LAYOUT, [], [], pack_stored(core, 0, 0.0, before))
    _, after = state_of(copy, core.spec)
    assert after.run.rows == before.run.rows
    assert after.counted == before.counted
    assert after.members.keys() == before.members.keys()


def test_what_is_damaged_begins_anew(shown: dict[str, Any]) -> None:
    stored = fields(lived(shown, 20))
    for damage in (b"", b"\xc1", b"\x90", b"\x92\x01\x02", b"\x92\x00\x91\x91\x01", stored[b"member:a"]):
        found = RunHistory({**stored, b"run": damage})
        assert found.run.rows == []
        assert found.members["a"].rows
        lived(shown, 25, found, since=21)


def test_another_leader_goes_on_with_the_counts_of_the_last_moment(shown: dict[str, Any]) -> None:
    """Rows of a long run are hours apart; what is counted is not as old as the last of them."""
    before = lived(shown, 3000)
    before.run.every_s = 10_000.0
    lived(shown, 3100, before, since=3001)
    after = RunHistory(fields(before))
    after.take(grown(shown, 3100), BEGAN + 3100)
    then, now = before.pace(), after.pace()
    assert [now[key] for key in ("trained", "worker_hours", "elapsed_s")] == [
        then[key] for key in ("trained", "worker_hours", "elapsed_s")
    ]
    assert after.run.columns(RUN)["trained"][-1] == 2 * 20 * 3100, "and so do its curves"


def test_what_the_release_before_stored_opens_whole(shown: dict[str, Any]) -> None:
    """It knew series only; and a leader of that release may have counted on since the newest figures were stored."""
    before = lived(shown, 50)
    stored = fields(before)
    old = {name: data for name, data in stored.items() if name.decode() not in NEWEST}
    assert RunHistory(old).counted == before.counted
    assert RunHistory(old).began == BEGAN
    assert RunHistory(old).training_s == 50
    later = fields(lived(shown, 80, RunHistory(old), since=51))
    assert RunHistory({**later, b"newest": stored[b"newest"]}).counted["trained"] == 2 * 20 * 79


def test_only_news_are_written_and_not_all_the_time(shown: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    found = lived(shown, 1)
    assert set(found.news()[0]) == {"run", "member:a", "member:b", *NEWEST}
    lived(shown, 5, found, since=2)
    assert set(found.news()[0]) == NEWEST, "soon after that"
    assert found.news() == ({}, []), "nothing was counted since"
    monkeypatch.setattr(history, "NAMES_KEPT", 1)
    alone = {**shown, "members": [member for member in shown["members"] if member["name"] == "b"]}
    lived(alone, 30, found, since=6)
    news, gone = found.news()
    assert set(news) == {"new:run", "new:member:b", *NEWEST}, "rows that are there are not written again"
    assert gone == ["member:a", "new:member:a"]


def test_the_last_write_of_a_leader_leaves_nothing_out(shown: dict[str, Any]) -> None:
    found = lived(shown, 1)
    stored = found.news()[0]
    lived(shown, 5, found, since=2)
    stored |= found.news(last=True)[0]
    assert RunHistory({name.encode(): data for name, data in stored.items()}).run.rows == found.run.rows


def test_what_is_written_bit_by_bit_is_the_whole(shown: dict[str, Any]) -> None:
    """As a hash on the server has it after any number of writes."""
    found, stored = RunHistory(), dict[str, bytes]()
    for second in range(1500):
        found.take(grown(shown, second), BEGAN + second)
        news, gone = found.news()
        stored |= news
        for name in gone:
            stored.pop(name, None)
        if second % 97 == 0:
            again = RunHistory({name.encode(): data for name, data in stored.items()})
            assert again.run.rows == found.run.rows[: len(again.run.rows)]
            assert found.run.rows[-1][0] - again.run.rows[-1][0] <= history.WRITE_EVERY_S
            assert again.counted == found.counted
            assert again.members["a"].rows == found.members["a"].rows[: len(again.members["a"].rows)]


def test_of_two_lives_the_curve_has_the_newest(shown: dict[str, Any]) -> None:
    """A worker that was killed is back before its books are closed."""
    [gone, *_] = shown["members"]
    found = RunHistory()
    found.take({**shown, "members": [{**gone, "steps": 900}, {**gone, "incarnation": 9, "steps": 5}]}, BEGAN)
    assert found.members["a"].columns(MEMBER)["steps"] == [5]


def test_what_was_added_since_more_members_came_is_read_again(shown: dict[str, Any]) -> None:
    """Each of many is looked at less often."""
    found, stored = lived(shown, 60), dict[str, bytes]()
    stored |= found.news()[0]
    crowd = [{**shown["members"][0], "name": f"w{n}", "incarnation": 10 + n} for n in range(200)]
    lived({**shown, "members": [*shown["members"], *crowd]}, 90, found, since=61)
    stored |= found.news()[0]
    again = RunHistory({name.encode(): data for name, data in stored.items()})
    assert again.members["a"].rows == found.members["a"].rows


# --- clocks that are set ----------------------------------------------------------------------------------


def ascending(found: RunHistory) -> bool:
    series = [found.run.columns(RUN)["time"], *(s.columns(MEMBER)["time"] for s in found.members.values())]
    return all(earlier <= later for times in series for earlier, later in itertools.pairwise(times))


def test_speeds_are_known_whatever_the_wall_clock_does(shown: dict[str, Any]) -> None:
    """Set back by an hour, then a day ahead for a while."""
    found = RunHistory()
    for second in range(200):
        off_s = (0, -3600, 86400, -3600)[second // 50]
        found.take(grown(shown, second), BEGAN + second + off_s, now=float(second))
        if second > 1:
            assert found.pace()["merged_per_s"] == pytest.approx(10.0)
            assert found.pace()["worker_hours"] == pytest.approx(2 * second / 3600)
        assert ascending(found)
    assert len(found.run.rows) >= 190
    assert found.pace()["elapsed_s"] == pytest.approx(200, abs=10), "what had jumped ahead came back with the clock"


def test_the_wall_clock_of_another_machine_may_be_behind(shown: dict[str, Any]) -> None:
    """It leads now: the curves go on, and what is named after the run's beginning keeps its name."""
    found = lived(shown, 20)
    rows = len(found.run.rows)
    for second in range(5):
        found.take(grown(shown, 21 + second), BEGAN - 3600 + second)
    assert len(found.run.rows) > rows
    assert ascending(found)
    assert found.pace()["merged_per_s"] is not None
    assert (found.began, RunHistory(fields(found)).began) == (BEGAN, BEGAN)
