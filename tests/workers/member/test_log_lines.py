"""What a member says in its log: nobody waits long without being told for what."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import threading

import pytest
import torch

import anabranch
from anabranch.errors import MemberRefused, UrlError
from anabranch.queue.client.url import URL_VARIABLE, RunUrl
from anabranch.queue.protocol.messages import Verdict
from anabranch.workers.member import log_lines
from anabranch.workers.member.heartbeat import Vitals
from anabranch.workers.member.log_lines import MemberLog, Waiting, part_of
from anabranch.workers.member.synthetic import Pace, SyntheticWorker
from anabranch.workers.member.updates.ledger import Ledger
from tests.support.harness import bench, make_spec
from tests.support.wait import wait_until, wait_until_sync


class Clock:
    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 1000.0
        monkeypatch.setattr("anabranch.workers.member.log_lines.time.monotonic", lambda: self.now)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


def test_what_is_waited_for_is_said_after_three_seconds_and_then_now_and_then(
    clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, logger="anabranch")
    waiting = Waiting()
    for _ in range(40):
        waiting.on("a place")
        clock.now += 0.5
    assert [record.message for record in caplog.records] == [
        "waiting: a place (for 3 s)",
        "waiting: a place (for 18 s)",
    ]
    waiting.on("the model")
    assert len(caplog.records) == 2, "another thing is waited for from now on"
    clock.now += 3.0
    waiting.on("the model")
    assert caplog.records[-1].message == "waiting: the model (for 3 s)"


def test_a_long_download_says_how_far_it_is(clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, logger="anabranch")
    waiting = Waiting()
    for parts in range(8):
        there = [part < parts for part in range(8)]
        waiting.on("the global model", part_of([1_000_000] * 8, there, waiting.waited_s))
        clock.now += 2.0
    assert [record.message for record in caplog.records] == [
        "waiting: the global model: 2.0 of 8.0 MB, about 12 s left (for 4 s)"
    ]


def test_how_training_goes_in_one_line(clock: Clock) -> None:
    vitals, ledger = Vitals(loss=4.25), Ledger(2)
    tell = MemberLog(vitals)
    for fragment in range(2):
        ledger.adopt(fragment, 0)
    for _ in range(10):
        ledger.step(100)
    assert ledger.send(0, ledger.unmerged_work(0))
    ledger.record_outcome(Verdict(incarnation=1, fragment=0, base=0, applied=True, tokens=1000))
    ledger.record_outcome(Verdict(incarnation=1, fragment=0, base=0, applied=True, tokens=1000))  # told again
    clock.now += 10.0
    line = tell.line(ledger, [3, 1], run_tokens=5000, paused=False)
    assert line == "step 10, loss 4.250, 100 tokens/s, 75% merged; the run has merged 5,000 tokens"
    clock.now += 10.0
    assert tell.line(ledger, [3, 1], run_tokens=5000, paused=False) == (
        "no step for 10 s; the run has merged 5,000 tokens"
    )
    vitals.waiting_for_data = True
    clock.now += 10.0
    assert "no step for 20 s: waiting for the run to assign data; " in str(
        tell.line(ledger, [3, 1], run_tokens=5000, paused=False)
    )
    vitals.idle = True
    idle = tell.line(ledger, [3, 1], run_tokens=5000, paused=True)
    assert idle is not None
    assert "waiting for data, no rounds open: the run is paused" in idle


def test_giving_way_is_told_as_a_share_of_the_time_since_the_last_line(clock: Clock) -> None:
    vitals, ledger = Vitals(), Ledger(1)
    tell, told = MemberLog(vitals), []
    for vitals.yielded_s in (5.0, 7.5, 7.5):
        ledger.step(100)
        clock.now += 10.0
        line = tell.line(ledger, [1], run_tokens=0, paused=False) or ""
        told.append(re.findall(r"yielded to requests for (\d+%) of the time", line))
    assert told == [["50%"], ["25%"], []]


def test_figures_of_all_incarnations_are_summed_up_once(clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, logger="anabranch")
    tell = MemberLog(Vitals())
    for _ in range(2):
        ledger = Ledger(1)
        ledger.adopt(0, 0)
        ledger.step(500)
        tell.over(ledger, [1])
    clock.now += 60.0
    tell.summary(None, [1], 2_500_000, "left (SIGTERM)")
    tell.summary(None, [1], 2_500_000, "ended")
    assert [record.message for record in caplog.records] == [
        "left (SIGTERM), after 60 s: 2 steps, 1,000 tokens trained (0% merged), 2.5 MB sent"
    ]


def test_an_evaluator_tells_each_measurement_once(clock: Clock) -> None:
    vitals = Vitals(heldout_loss=3.5, measured_tokens=700)
    tell = MemberLog(vitals)
    assert tell.line(Ledger(1), [1], run_tokens=900, paused=False) == (
        "held-out loss 3.500, measured at 700 tokens; the run has merged 900 tokens"
    )
    assert tell.line(Ledger(1), [1], run_tokens=900, paused=False) is None


# --- with a run -------------------------------------------------------------------------------------------


def test_who_joins_a_run_that_is_not_there_is_told_so_and_may_give_up(
    run_url: str, run_name: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, logger="anabranch")
    monkeypatch.setattr(log_lines, "REPORT_AFTER_S", 0.05)
    monkeypatch.setenv(URL_VARIABLE, run_url)
    with pytest.raises(MemberRefused, match=rf"within timeout_s = 1 s: no run .{run_name}. on this server"):
        anabranch.join(None, torch.nn.Linear(2, 2), timeout_s=1.0)
    assert any(record.message.startswith(f"waiting: no run {run_name!r}") for record in caplog.records)
    wait_until_sync(lambda: not [t for t in threading.enumerate() if t.name == "anabranch I/O"], "its thread ended")


def test_without_a_url_anywhere_that_is_said(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(URL_VARIABLE, raising=False)
    assert URL_VARIABLE not in os.environ
    with pytest.raises(UrlError, match=r"no run URL: give .* or set ANABRANCH_URL"):
        anabranch.join(None, torch.nn.Linear(2, 2))


async def test_a_run_that_is_misspelt_is_named_beside_those_that_are_there(
    run_url: str, run_name: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level(logging.INFO, logger="anabranch")
    monkeypatch.setattr(log_lines, "REPORT_AFTER_S", 0.05)

    def said(words: str) -> bool:
        return any(words in record.message for record in caplog.records)

    async with bench(run_url, make_spec(run_name)) as run:
        other = RunUrl.parse(run_url.replace(run_name, f"{run_name}x"))
        stray = asyncio.create_task(SyntheticWorker(other, "stray", Pace(step_s=0.01)).run(), name="stray")
        await wait_until(lambda: said(f"no run '{run_name}x' on this server; there are: "), "it is said")
        assert said(run_name)
        stray.cancel()
        await asyncio.gather(stray, return_exceptions=True)
        assert run.state.members == {}


async def test_a_name_in_use_is_said_while_it_is_waited_for(
    run_url: str, run_name: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level(logging.INFO, logger="anabranch")
    monkeypatch.setattr(log_lines, "REPORT_AFTER_S", 0.05)
    async with bench(run_url, make_spec(run_name)) as run:
        run.add("w", Pace(step_s=0.01))
        await run.reach(1)
        run.kill("w")
        run.add("w", Pace(step_s=0.01))  # the former one is not taken for gone yet
        await wait_until(
            lambda: any("'w' is in use by a member with a recent heartbeat" in r.message for r in caplog.records),
            "it is said",
        )
        await wait_until(lambda: run.workers["w"].client.joined.is_set(), "it is let in")


def test_the_share_merged_is_that_of_all_lives_of_the_process():
    tell, first, second = MemberLog(Vitals()), Ledger(1), Ledger(1)
    first.step(100)
    first.merged = [100]
    tell.over(first, [1])
    second.step(100)
    assert "50% merged" in tell.line(second, [1], run_tokens=0, paused=False)


@pytest.mark.parametrize(
    ("vitals", "steps", "did"),
    [
        (Vitals(), 0, "nothing trained"),
        (Vitals(), 4, "4 steps, 2,000 tokens trained (25% merged), 2.5 MB sent"),
        (Vitals(heldout_loss=2.25, measured_tokens=700), 0, "final held-out loss 2.250"),
    ],
)
def test_in_the_end_each_kind_of_member_says_what_it_did(clock, caplog, vitals, steps, did):
    caplog.set_level(logging.INFO, logger="anabranch")
    ledger, tell = Ledger(2), MemberLog(vitals)
    for _ in range(steps):
        ledger.step(500)
    ledger.merged = [0, 2000]
    clock.now += 90.0
    tell.summary(ledger, [3, 1], 2_500_000, "ended")
    assert caplog.messages == [f"ended, after 90 s: {did}"]


def test_before_the_first_step_only_a_pause_is_worth_a_line(clock):
    tell = MemberLog(Vitals())
    clock.now += 10.0
    assert tell.line(Ledger(1), [1], run_tokens=5, paused=False) is None
    assert tell.line(Ledger(1), [1], run_tokens=5, paused=True) == (
        "step 0, 0 tokens/s, nothing trained yet, no rounds open: the run is paused; the run has merged 5 tokens"
    )
