"""What the page's API says of one member, of events and of the run's address, without a run."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from anabranch.orchestrator.reporting.history import MEMBER, Series
from anabranch.orchestrator.web import answers
from anabranch.orchestrator.web import app as page
from anabranch.queue.client.connection import connect
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.messages import pack


def test_of_a_member_all_its_lives_are_told():
    series, row = Series(10, 1.0), [1.7e9, 7, 70, 50, 2.5, 0.1, None, {}]
    series.offer(row)
    leader = SimpleNamespace(term=SimpleNamespace(history=SimpleNamespace(members={"box": series, "old": series})))
    lives = [{"name": name, "incarnation": number} for number, name in enumerate(("box", "other", "box", "box"))]
    ledger = [{"name": "other", "applied": 7.0}, {"name": "box", "applied": 5.0}]
    shown = {"run": "mine", "members": [lives[1], lives[3]], "departed": lives[:3], "ledger": ledger}
    curves = {name: [figure] for name, figure in zip(MEMBER, row, strict=True)}
    assert answers.one_member(leader, shown, "box") == {
        "run": "mine",
        "name": "box",
        "here": [lives[3]],
        "departed": [lives[2], lives[0]],
        "ledger": ledger[1],
        "history": curves,
        "job": None,
    }
    nothing = {"run": "mine", "job": None, "here": [], "departed": [], "ledger": None}
    assert answers.one_member(leader, shown, "old") == {**nothing, "name": "old", "history": curves}
    assert answers.one_member(leader, shown, "nobody") is None
    standby = SimpleNamespace(term=None)
    assert answers.one_member(standby, shown, "other")["history"] is None
    assert answers.one_member(standby, {"run": "mine"}, "box") is None


def test_advice_names_the_run_so_that_it_works_in_any_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    url = RunUrl.parse("redis://:secret@127.0.0.1:0/0?run=mine")
    for folder, typed in (
        (Path("my runs/a"), f"'{tmp_path}/my runs/a'"),
        (Path("/srv/run"), "/srv/run"),
        (None, "URL"),
    ):
        assert answers.address(SimpleNamespace(directory=folder, url=url, host=None)) == typed
    gone = tmp_path / "gone"
    gone.mkdir()
    monkeypatch.chdir(gone)
    gone.rmdir()
    assert answers.address(SimpleNamespace(directory=Path("/srv/run"), url=url, host=None)) == "/srv/run"


async def test_events_are_asked_for_page_by_page(run_url):
    url = RunUrl.parse(run_url)
    leader = SimpleNamespace(url=url, keys=Keys(url.run))
    redis = connect(url, name="test")
    for number in range(1, 7):
        event = {"id": number, "kind": "merged" if number == 4 else "joined", "reason": "x"}
        await redis.xadd(leader.keys.event_log, {"e": pack(event)})
    await redis.aclose()
    joined = answers.chooser(("joined",), "", rare=False)

    async def found(after, before, limit):
        told = await answers.events(leader, joined, after, before, limit)
        return [event["id"] for event in told["events"]], told["older"]

    newest, older = await found(None, "", 3)
    assert newest == [6, 5, 3]
    assert await found(None, older, 3) == ([2, 1], "")
    assert await found(2, "", 2) == ([3, 5], ""), "what came later, from there on"


@pytest.mark.parametrize(("takes_s", "again_at"), [(0.0, page.REFRESH_S / 2), (0.1, 0.1 / page.MAX_BUSY_SHARE)])
def test_pages_take_no_more_than_a_little_of_the_loops_time(takes_s, again_at, monkeypatch):
    """A picture is made once for all of them, and less often if that takes long."""
    now, made = 0.0, []

    def picture(leader):
        nonlocal now
        now += takes_s
        made.append(leader)
        return {"phase": f"number {len(made)}"}

    monkeypatch.setattr(answers, "current_status", picture)
    monkeypatch.setattr(page, "time", SimpleNamespace(perf_counter=lambda: now))
    frames = page._Frames("leader", None)
    asked = [frames.newest(at) for at in (100.0, 100.0 + 0.9 * again_at, 100.0 + 1.1 * again_at)]
    assert asked == [b'{"phase":"number 1"}', b'{"phase":"number 1"}', b'{"phase":"number 2"}']
    assert made == ["leader"] * 2


def test_a_quarantined_member_is_found_by_its_condition_and_by_the_word_on_the_page():
    common = {"label": "", "role": "worker", "complaint": None}
    members = [{**common, "name": "a", "condition": "live"}, {**common, "name": "b", "condition": "set aside"}]
    for words in ("set aside", "Quarantined"):
        assert answers.select({"members": members}, words)["members"] == members[1:]
