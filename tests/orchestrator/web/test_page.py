"""The page in a real browser, drawn from a real run."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import pytest_asyncio
from playwright.async_api import Browser, expect

from anabranch.errors import MemberRefused
from anabranch.model import Float32
from anabranch.orchestrator.core.rounds.grace import RoundTimes
from anabranch.orchestrator.core.state import DataQueue, JobState, TextSample
from anabranch.orchestrator.core.status import diagnosis, goodput
from anabranch.orchestrator.core.status.view import time_shares
from anabranch.orchestrator.options import PageOptions
from anabranch.orchestrator.reporting import history
from anabranch.orchestrator.web import answers
from anabranch.orchestrator.web.app import serve_page
from anabranch.queue.client.streams import send_command
from anabranch.queue.protocol.host import MachineState
from anabranch.queue.protocol.messages import JobRecipe
from anabranch.serving.readings import Source
from anabranch.spec import RunSpec
from anabranch.workers.member.client import Client
from anabranch.workers.member.registration import Identity
from anabranch.workers.member.synthetic import Pace, SharedItems, SyntheticWorker
from benchmarks.common.ports import reserved_port
from tests.support.attacker import Attacker
from tests.support.browser import DESK, EVIL, PHONE, Shown, launched, opened
from tests.support.harness import Bench, ScriptedStore, bench, each_life, make_spec
from tests.support.wait import wait_until

pytestmark = [pytest.mark.browser, pytest.mark.asyncio(loop_scope="module")]  # one loop, so one browser for all

ROUNDS = "#synchronization"
LONG = "a-worker-with-a-long-name-that-goes-on-and-on-42.example.org"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser(processes: None) -> AsyncIterator[Browser]:
    """Starting one takes longer than a test; every test has a context (cookies, cache, pages) of its own."""
    async with launched() as browser:
        yield browser


@pytest_asyncio.fixture(loop_scope="module")
async def _no_tasks_left(browser: Browser) -> AsyncIterator[None]:
    """The guard of all async tests, on this module's loop: a task that the test started and left fails it."""
    before = asyncio.all_tasks()
    yield
    for _ in range(5):
        await asyncio.sleep(0)
    left = {task for task in asyncio.all_tasks() - before if task is not asyncio.current_task()}
    for task in left:
        task.cancel()
    await asyncio.gather(*left, return_exceptions=True)
    pages = [page.url for context in browser.contexts for page in context.pages]
    for context in browser.contexts:
        await context.close()
    assert not left, f"the test left tasks running: {sorted(task.get_name() for task in left)}"
    assert not pages, f"the test left pages open: {pages}"


def small(run_name: str, **rounds: Any) -> RunSpec:
    return make_spec(run_name, rounds={"fragments": 4, "inner_steps": 16, "deadline_min_s": 1.0, **rounds})


def add_judge(run: Bench) -> Client:
    """A member that adopts and never trains, as an evaluator does."""
    judge = run.add("judge", Pace(steps=0))
    judge.client.identity = Identity("judge", label="held-out text", role="evaluator")
    return judge.client


def measure(judge: Client, loss: float, tokens: int) -> None:
    """Report a held-out loss, as an evaluator would after measuring."""
    judge.vitals.heldout_loss, judge.vitals.measured_tokens = loss, tokens
    judge.progressed()


async def test_rounds_members_and_heldout_loss_move(browser: Browser, run_url: str, run_name: str) -> None:
    data = SharedItems(100_000, 4, lambda epoch, indices: None)
    async with (
        bench(run_url, small(run_name, quorum=2)) as run,
        serve_page(run.synchronizer, PageOptions()) as address,
        opened(browser, address) as shown,
    ):
        await shown.until("#phase", "waiting for a first worker")
        assert await shown.ask("document.getElementById('data-card').hidden")
        await shown.until("#hint", f"anabranch worker '{run.url}'")
        await shown.until("#losses-empty", "no loss curve yet")
        assert await shown.page.locator("#members-empty").is_visible()

        run.add("quick", Pace(step_s=0.01), data=data)
        run.add("slow", Pace(step_s=0.03))
        await run.reach(1)
        judge = add_judge(run)
        await shown.until("#data-note", "epoch 1")
        await shown.until("#data li", "100,000")
        measure(judge, 5.5, 1000)
        await shown.until("#phase", "training")
        await shown.until("#link", "live")
        assert await shown.read("#run") == run_name
        assert "training" in await shown.page.title()
        await shown.until("#live", "2")
        await shown.until("#members tr", "judge evaluator · held-out text")
        await shown.until("#members tr", "quick synthetic · none ● live")
        await shown.until("#ledger tr", "✓ yes")
        await shown.until(".slot .words", "/2")
        await shown.until("#closed li", "all arrived")
        await shown.until("#loss", "5.500")
        tooltips = "[...document.querySelectorAll('#members .label')].map((label) => label.title)"

        async def weighed() -> bool:
            return all(tip.endswith("B of memory") for tip in await shown.ask(tooltips))

        await wait_until(weighed, "each worker's heartbeat has told the memory of its process")
        steps = "Number(document.querySelector('#members td.number').textContent.replace(',', ''))"
        before, merged = await shown.ask(steps), int((await shown.read("#merged")).replace(",", ""))
        measure(judge, 2.125, 50_000)
        await shown.until("#loss", "2.125")
        await shown.until("#loss-note", "from 5.500")
        await shown.until("#losses .values b", "2.125")

        async def moved() -> bool:
            rounds = int((await shown.read("#merged")).replace(",", ""))
            return bool(await shown.ask(steps) > before and rounds > merged)

        await wait_until(moved, "steps and rounds go up")
        await shown.until("#fragments li", f"v{max(run.versions())}")
        assert shown.complaints == []


async def test_a_scripts_curves_and_checkpoints_are_shown_by_step(browser, run_url, run_name, monkeypatch) -> None:
    listed = {"checkpoints": [{"name": "000007", "tokens": 1, "loss": 3.5, "best": False}]}
    status = answers.current_status
    monkeypatch.setattr(answers, "current_status", lambda *given: status(*given) | listed)
    run = {name: [0, 1, 2] for name in ("tokens", "trained", "participating", "live", "goodput")}
    run |= {"time": [1e9, 1e9 + 60, 1e9 + 120], "done": [None, 0.1, 0.2], "loss": [None, 3, 2]}
    async with (
        bench(run_url, small(run_name)) as bare,
        serve_page(bare.synchronizer, PageOptions()) as address,
        opened(browser, address) as shown,
    ):
        told = {"run": run, "heldout": [[1, 3.5]], "steps": 200}
        await shown.page.route("**/api/history", lambda route: route.fulfill(json=told))
        await shown.page.reload()
        await shown.until("#losses .values", "step 40")
        await shown.until("#checkpoints", "7 20 3.500")
        assert await shown.page.is_visible("#checkpoints-step")
        assert (await shown.rows("#speed .values li"))[1] == "steps 20"
        await (plot := shown.page.get_by_role("slider", name="Loss over steps")).press("ArrowLeft")
        assert await plot.get_attribute("aria-valuetext") == "step 20: held out 3.500, workers' own 3.000"


@pytest.mark.release
async def test_curves_are_read_by_pointer_and_by_keys(browser: Browser, run_url: str, run_name: str) -> None:
    """Together, where they have the same axis. With figures that stand still."""
    run = {
        "time": [1e9 + 60 * minute for minute in range(11)],
        "tokens": [6000 * minute for minute in range(11)],
        "trained": [12_000 * minute for minute in range(11)],
        "participating": [1, 1, 1, 2, 2, 2, 3, 3, 3, None, 3],
        "live": [4] * 11,
        "loss": [None, 7, 6, 5, 4, 3, 2, 1.5, 1.25, 1.125, 1],
        "goodput": [minute / 10 for minute in range(11)],
    }
    told = {"run": run, "heldout": [[30_000, 3.5]]}
    async with (
        bench(run_url, small(run_name)) as bare,
        serve_page(bare.synchronizer, PageOptions()) as address,
        opened(browser, address) as shown,
    ):
        page = shown.page
        await page.route("**/api/history", lambda route: route.fulfill(json=told))
        await page.reload()

        async def says(curve: str, *words: str) -> None:
            assert (await shown.rows(f"#{curve} .values li"))[: len(words)] == list(words)

        await shown.until("#workers .values", "after 10 min")
        await says("workers", "after 10 min", "participating 3", "live 4")
        await says("losses", "tokens merged 60.0 k", "held out 3.500", "workers' own 1.000")
        plot = page.get_by_role("slider", name="Workers")
        await plot.press("ArrowLeft")
        assert await plot.get_attribute("aria-valuetext") == "after 9 min: participating 3, live 4", "known before"
        await plot.press("Home")
        await plot.press("ArrowRight")
        await says("workers", "after 60.0 s", "participating 1", "live 4")
        await says("speed", "after 60.0 s", "merged 100", "trained 200")
        await says("losses", "tokens merged 60.0 k")
        await plot.blur()
        await says("speed", "after 10 min", "merged 100")

        box = await page.locator("#speed .plot").bounding_box()
        assert box is not None
        left, right, high = box["x"] + 56, box["x"] + box["width"] - 24, box["y"] + 50
        await page.mouse.move(left + 0.31 * (right - left), high)
        await says("workers", "after 3 min", "participating 2")
        await page.mouse.down()
        await page.mouse.move(left + 0.58 * (right - left), high)
        await page.mouse.up()
        marks = "#workers .grid-lines text[text-anchor=middle]"
        assert [line for line in await shown.rows(marks) if "min" in line][::3] == ["3 min", "6 min"]
        await page.locator("#workers button", has_text="show all").click()
        assert "0" in await shown.rows(marks)
        heights = "#workers .grid-lines text[text-anchor=end]"
        assert (await shown.rows(heights))[-1] == "4"
        await page.locator("#workers button", has_text="live").click()
        assert (await shown.rows(heights))[-1] == "3"
        await page.get_by_role("link", name="Synchronization").click()
        await shown.until("#useful .values li", "goodput 100 %")
        assert shown.complaints == []


@pytest.mark.release
async def test_the_measured_sync_interval_stands_beside_h(browser: Browser, run_url: str, run_name: str) -> None:
    async with bench(run_url, small(run_name)) as run:
        run.add("only", Pace(step_s=0.01))
        await run.reach(1)
        async with serve_page(run.synchronizer, PageOptions()) as address, opened(browser, address) as shown:
            await shown.until("#interval", " steps")
            await shown.until("#interval-note", f"H = {small(run_name).rounds.inner_steps}")
            assert shown.complaints == []


@pytest.mark.release
async def test_the_event_log_can_be_filtered_and_held(browser: Browser, run_url: str, run_name: str) -> None:
    async with bench(run_url, small(run_name)) as run:
        run.add("only", Pace(step_s=0.01))
        await run.reach(1)
        async with serve_page(run.synchronizer, PageOptions()) as address, opened(browser, address + ROUNDS) as shown:
            await shown.until("#kinds li", "merged")
            assert all("merged" not in line for line in await shown.rows("#events li")), (
                "what is routine is asked for"
            )
            await shown.page.locator("#kinds button", has_text="merged").click()
            await shown.until("#events li", "merged")
            await shown.page.locator("#hold").click()
            await shown.until("#events-note", "newer")
            held = await shown.rows("#events li")
            await run.reach(max(run.versions()) + 1)
            await shown.page.fill("#filter", "MERGED fragment 0")
            found = await shown.rows("#events li")
            assert found == [line for line in held if "merged" in line and "fragment 0" in line]
            assert found
            await shown.page.fill("#filter", "no such thing")
            assert await shown.read("#events-empty") == "No event matches the filter."
            await shown.page.locator("#hold").click()
            await shown.page.fill("#filter", "")

            async def newest() -> bool:
                rows = await shown.rows("#events li")  # The page keeps 300 events, so the list may not grow.
                return any("merged" in line and line not in held for line in rows)

            await wait_until(newest, "the event log goes on")
            assert await shown.ask("document.activeElement.id") == "filter", "redrawing takes no focus away"
            assert shown.complaints == []


@pytest.mark.release
async def test_older_events_can_be_asked_for_after_an_outage(browser: Browser, run_url: str, run_name: str) -> None:
    async with (
        bench(run_url, small(run_name)) as run,
        serve_page(run.synchronizer, PageOptions()) as address,
        opened(browser, address + ROUNDS) as shown,
    ):
        asked, older = "**/api/events?rare=1*", shown.page.locator("#older")
        await shown.page.route(asked, lambda route: route.fulfill(status=503))
        await shown.page.reload()
        await older.wait_for(state="visible")
        await shown.page.unroute(asked)
        await older.click()
        await older.wait_for(state="hidden")


async def test_what_is_wrong_stands_out(
    browser: Browser, run_url: str, run_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with bench(run_url, small(run_name)) as run:
        run.add("stays", Pace(step_s=0.01))
        dies = run.add("dies", Pace(step_s=0.01))
        each_life(dies.client, lambda life: setattr(life.outbox, "submit", lambda _: None))  # it never answers
        await run.reach(1)
        await run.settle()
        mallory = Attacker(run, "mallory")
        await mallory.join()
        await mallory.contribute(np.full(run.state.fragments[0].size, np.nan))
        async with serve_page(run.synchronizer, PageOptions()) as address, opened(browser, address + ROUNDS) as shown:
            await shown.until("#events li[data-level=warn]", "non-finite")
            await shown.until("#refused li", "contributions refused")
            await send_command(run.redis, run.keys, "set", key="rounds.quorum", value=2)
            await run.command("resume")
            await shown.until(".slot:has(.dots i.full) .words", "quorum 1/2")
            await shown.until("#events li[data-level=warn]", "abandoned")
            run.kill("dies")
            await shown.until("#phase", "quorum 1/2")
            await shown.until("#hint", "needs 1 more worker to merge: start one")
            await shown.page.click("#gone summary")
            await shown.until("#departed li[data-condition=gone]", "dies")
            await shown.until("#events li[data-level=bad]", "dies: no heartbeat")
            member = next(m for m in run.state.members.values() if m.name == "stays")
            monkeypatch.setattr(goodput, "shares", lambda _: {"merged": 0.1, "rejected": 0.2, "discarded": 0.7})
            monkeypatch.setattr(
                RoundTimes, "steps_needed", lambda *_: None
            )  # however slow this machine's rounds were
            await shown.until("#members tr[data-wasted=true]", "10 %")
            await shown.until("#findings li", "10% of stays's recent tokens were merged: 70% were discarded")
            member.account.add("applied", 0, 64)  # the books are wrong now
            await shown.until("#ledger tr[data-sum=wrong]", "✕ off by")
            await shown.until("#events li[data-level=bad]", "ledger mismatch")
            assert shown.complaints == []


async def test_the_diagnosis_says_what_is_wrong_and_nothing_of_a_healthy_run(
    browser: Browser, run_url: str, run_name: str
) -> None:
    """In the core's own words, whatever the situation."""

    def not_finite(fragment: int, version: int, size: int) -> Float32:
        return np.full(size, np.nan, np.float32)

    async with (
        bench(run_url, small(run_name)) as run,
        serve_page(run.synchronizer, PageOptions()) as address,
        opened(browser, address) as shown,
    ):

        async def says(kind: str, words: str) -> None:
            """The headline, or the list below it, has the sentence for this."""
            await shown.until("#phase-line, #findings li", words)
            found = {f.kind: f for f in diagnosis.findings(run.state, run.synchronizer.clock.now)}
            assert words in found[kind].sentence

        await says("no model yet", "waiting for a first worker")
        run.add("a", Pace(step_s=0.01))
        measure(add_judge(run), 3.0, 1000)
        await run.reach(2)
        await shown.until("#phase", "training")
        assert not await shown.page.locator("#findings").is_visible(), "nothing is wrong"
        await send_command(run.redis, run.keys, "set", key="rounds.quorum", value=2)
        await says("below quorum", "quorum 1/2")
        await send_command(run.redis, run.keys, "set", key="rounds.quorum", value=1)
        await run.settle()
        await says("paused", "no round opens until anabranch resume")
        await run.command("resume")
        run.add("bad", Pace(step_s=0.01), store=lambda layout: ScriptedStore(layout, not_finite))
        await says("refused work", "bad's contributions are refused")
        run.kill("a")
        run.kill("bad")
        await says("no worker", "no live worker")
        assert shown.complaints == []


async def test_who_was_thrown_out_is_listed_with_the_reason(browser: Browser, run_url: str, run_name: str) -> None:
    async with (
        bench(run_url, small(run_name)) as run,
        serve_page(run.synchronizer, PageOptions(token="secret")) as at,
    ):
        run.add("stays", Pace(step_s=0.01))
        bad = asyncio.create_task(SyntheticWorker(run.url, "bad", Pace(step_s=0.01)).run(), name="bad")
        await run.reach(1)
        async with opened(browser, at) as shown:
            await shown.until("#members tr", "bad")
            await shown.page.click("#control")
            await shown.until("#install", "pip install")
            await shown.page.fill("#token", "guessed")
            await shown.page.fill("#whom", "bad")
            await shown.page.click("[data-action=drop]")
            await shown.until("[data-action=drop]", "Really drop?")
            await shown.confirm("drop")
            await shown.until("#control-said", "the token is wrong")
            assert run.event_log("announced") == []
            await shown.page.fill("#token", "secret")
            await shown.confirm("drop")
            await shown.until("#control-said", "bad is dropped (by page)")
            with pytest.raises(MemberRefused, match="an operator dropped it"):
                await bad
            await shown.page.click("#controls-close")
            await shown.page.click("#gone summary")
            await shown.until("#departed li[data-condition=gone]", "an operator dropped it (by page)")
            await shown.page.goto(f"{at}member/bad")
            await shown.until("#why", "an operator dropped it (by page)")
            await shown.until("#events li", "bad was expelled")
            assert all("401" in line for line in shown.complaints), "the browser's own remark"


@pytest.mark.parametrize("size", [(1366, 657), PHONE], ids=["laptop", "phone"])
async def test_a_control_shows_its_real_outcome_beside_its_button(browser, run_url, run_name, size) -> None:
    async with (
        bench(run_url, small(run_name)) as run,
        serve_page(run.synchronizer, PageOptions(token="secret")) as at,
        opened(browser, at, size) as shown,
    ):

        async def answers_to(action, words):
            await shown.confirm(action)
            await shown.until(f"fieldset:has([data-action={action}]) #control-said", words)
            await expect(shown.page.locator("#control-said")).to_be_in_viewport()

        run.add("box-1")
        await run.reach(1)
        await shown.page.click("#control")
        await shown.page.fill("#token", "wrong")
        await answers_to("pause", "the token is wrong")
        await shown.page.fill("#token", "secret ")
        await shown.page.fill("#whom", "box1")
        await answers_to("drain", "no member named 'box1'; choose one of box-1")
        await shown.page.select_option("#setting", "rounds.quorum")
        await shown.page.fill("#value", "2")
        await answers_to("set", "rounds.quorum = 2")
        await shown.page.dblclick("[data-action=stop]")
        assert await shown.read("[data-action=stop]") == "Really stop?"
        assert not run.state.stopped
        for setting in ("rounds.inner_steps", "rounds.quorum"):
            await shown.page.select_option("#setting", setting)
        await expect(shown.page.locator("#value")).to_have_value("2")


@pytest.mark.release
async def test_a_control_asks_for_some_seconds_whenever_it_was_pressed_before(
    browser: Browser, run_url: str, run_name: str
) -> None:
    async with (
        bench(run_url, small(run_name)) as run,
        serve_page(run.synchronizer, PageOptions(token="secret")) as at,
        opened(browser, at) as shown,
    ):
        clock, pause = shown.page.clock, "[data-action=pause]"
        await clock.install()
        await shown.page.reload()
        await clock.pause_at(datetime.now() + timedelta(hours=1))
        await shown.page.click("#control")
        await shown.page.fill("#token", "secret")
        await shown.confirm("pause")
        await shown.until("#control-said", "paused (by page)")
        await clock.run_for(4000)
        await shown.page.click(pause)
        await clock.run_for(4000)
        assert await shown.read(pause) == "Really pause?"
        await clock.run_for(4000)
        assert await shown.read(pause) == "Pause"


@pytest.mark.release
async def test_the_countdown_of_a_round_runs(browser: Browser, run_url: str, run_name: str) -> None:
    spec = small(run_name, quorum=2, deadline_min_s=600.0)
    async with bench(run_url, spec) as run, serve_page(run.synchronizer, PageOptions()) as address:
        run.add("answers", Pace(step_s=0.01))
        silent = run.add("silent", Pace(step_s=0.01))
        each_life(silent.client, lambda life: setattr(life.outbox, "submit", lambda _: None))
        async with opened(browser, address + ROUNDS) as shown:
            await shown.until(".slot .words", "quorum 1/2")
            left = "parseFloat(document.querySelector('.slot .deadline .left').textContent)"
            before = await shown.ask(left)

            async def falls() -> bool:
                return bool(await shown.ask(left) < before)

            await wait_until(falls, "less time is left")


@pytest.mark.release
async def test_curves_are_whole_after_another_synchronizer_took_over(
    browser: Browser, run_url: str, run_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "WRITE_EVERY_S", 0.0)
    monkeypatch.setattr(history, "RUN_EVERY_S", 0.05)
    points = "fetch('api/history').then((a) => a.json()).then(({ run }) => run.time)"
    async with bench(run_url, small(run_name)) as run:
        run.add("only", Pace(step_s=0.01))
        term = run.synchronizer.term
        assert term is not None
        await wait_until(lambda: len(term.history.run.rows) > 3, "there are curves")
        options = PageOptions(port=reserved_port())
        async with serve_page(run.synchronizer, options) as address:
            page = opened(browser, address)
            shown = await page.__aenter__()
            await shown.until("#speed .values", "merged")
            before = await shown.ask(points)
        await run.settle()
    async with bench(run_url, small(run_name)) as run, serve_page(run.synchronizer, options):
        await shown.until("#link", "live")
        after = await shown.ask(points)
        assert after[: len(before)] == before
        await shown.until("#speed .values", "merged")
        await page.__aexit__(None, None, None)


OVERLAPS = (Path(__file__).parent / "overlaps.js").read_text()


@pytest.mark.release
async def test_no_two_texts_overlap_on_a_narrow_phone(browser: Browser, run_url: str, run_name: str) -> None:
    async with bench(run_url, small(run_name)) as run, serve_page(run.synchronizer, PageOptions()) as address:
        for name in (LONG, "b"):
            run.add(name, Pace(step_s=0.01))
        await run.reach(2)
        measure(add_judge(run), 3.0, 1000)
        for path in ("", ROUNDS, f"member/{LONG}"):
            async with opened(browser, address + path, (320, 700)) as shown:
                await shown.until("#events li", "joined")
                wide = "all => all.filter((one) => one.getBoundingClientRect().right > 321).map((one) => one.id)"
                beyond = await shown.page.locator("body *:not(.scroll *)").evaluate_all(wide)
                assert await shown.ask("document.documentElement.scrollWidth") == 320, beyond
                assert await shown.ask(OVERLAPS) == []


@pytest.mark.release
async def test_machines_that_also_serve_have_a_table(browser: Browser, run_url: str, run_name: str) -> None:
    spec = make_spec(run_name, serving={"policy": "fixed", "every_s": 1e6})
    async with bench(run_url, spec) as run, serve_page(run.synchronizer, PageOptions()) as address:
        run.add("free")
        async with opened(browser, address) as shown:
            await shown.until("#members tr[data-condition=live]", "free")
            assert await shown.page.is_hidden("#serving-card")
            run.add("busy", serving=Source(lambda: 0.5))
            await shown.until("#serving tr", "deferred: pressure 0.50")
            await shown.until("#members tr[data-condition=deferred]", "busy")
            await shown.until("#events li", "busy also serves requests")
            assert shown.complaints == []


async def test_what_members_write_stays_text_and_fits_a_phone(browser: Browser, run_url: str, run_name: str) -> None:
    async with bench(run_url, small(run_name)) as run:
        evil = run.add("evil", Pace(step_s=0.01))
        evil.client.identity = Identity("evil", label=EVIL, device="<b>")
        await run.reach(1)
        await evil.client.leave(EVIL)
        async with serve_page(run.synchronizer, PageOptions()) as address, opened(browser, address + ROUNDS) as shown:
            await shown.until("#events .reason", f"evil joined ({EVIL})")
            await shown.until("#events .reason", f"evil left: {EVIL}")
            await shown.page.click("#gone summary")
            await shown.until("#departed li[data-condition=left]", "evil")
        long_name = run.add(LONG, Pace(step_s=0.01))
        long_name.client.identity = Identity(LONG, label=EVIL, device="<b>")
        measure(add_judge(run), 3.0, 1000)
        async with serve_page(run.synchronizer, PageOptions()) as address, opened(browser, address, PHONE) as shown:
            await shown.until("#members .label", f"{EVIL} · <b>")
            await shown.until("#ledger tr", "✓ yes")
            await shown.until(".slot .chips", LONG)
            await shown.until("#loss", "3.000")
            injected = "document.querySelectorAll('img, body script, .isolate *, .label *').length"
            assert await shown.ask(injected) == 0
            assert await shown.ask("window.hacked === undefined")
            for width in (390, 320):
                await shown.page.set_viewport_size({"width": width, "height": 700})
                assert await shown.ask("document.documentElement.scrollWidth") == width, "no sideways scrolling"
            assert shown.complaints == [], "nothing was even tried: the policy would complain"
            await shown.page.goto(f"{address}member/evil")
            await shown.until("#events .reason", f"evil left: {EVIL}")
            assert await shown.ask("document.querySelectorAll('img, .isolate *').length") == 0
            assert await shown.ask("window.hacked === undefined")
            assert shown.complaints == []


async def test_it_says_when_it_shows_old_data_and_recovers(browser: Browser, run_url: str, run_name: str) -> None:
    async with bench(run_url, small(run_name)) as run:
        run.add("only", Pace(step_s=0.01))
        await run.reach(1)
        options = PageOptions(port=reserved_port())
        async with serve_page(run.synchronizer, options) as address:
            page = opened(browser, address)
            shown = await page.__aenter__()
            await shown.until("#link", "live")
            assert not await shown.page.locator("#banner").is_visible()
        await shown.until("#link", "no connection")
        assert "This status is" in await shown.read("#banner")
        assert "no connection" in await shown.page.title()
        frozen = await shown.read("#tokens")
        async with serve_page(run.synchronizer, options):
            await shown.until("#link", "live")
            assert not await shown.page.locator("#banner").is_visible()

            async def moved() -> bool:
                return await shown.read("#tokens") != frozen

            await wait_until(moved, "figures move again")
            numbers = [line for line in await shown.rows("#events li") if "joined" in line]
            assert len(numbers) <= 1, "no event twice"
            await page.__aexit__(None, None, None)
        assert all("Failed to load resource" in line for line in shown.complaints), "the browser's own remark"


@pytest.mark.release
async def test_more_windows_than_a_browser_has_connections(browser: Browser, run_url: str, run_name: str) -> None:
    """Chromium has six to a host. All are in one context, since each of these has connections of its own."""
    async with (
        bench(run_url, small(run_name)) as run,
        serve_page(run.synchronizer, PageOptions()) as address,
        opened(browser, address) as first,
    ):
        run.add("w", Pace(step_s=0.01))
        await run.reach(1)
        pages = [first]
        for path in ["", "member/w"] * 4:
            page = Shown(await first.page.context.new_page())
            await page.page.goto(address + path)
            pages += [] if path else [page]
        lost = "new MutationObserver(() => window.lost ||= document.documentElement.dataset.link === 'lost')"
        for shown in pages:
            await shown.until("#link", "live")
            await shown.ask(f"{lost}.observe(document.documentElement, {{attributes: true}})")
        merged = run.synchronizer.core.state.merges if run.synchronizer.core is not None else 0

        async def goes_on(shown: Shown) -> bool:
            return int((await shown.read("#merged")).replace(",", "")) > merged + 10

        for shown in pages:
            await wait_until(partial(goes_on, shown), "every window shows what is new")
            assert not await shown.ask("window.lost"), "none says that it has no connection"
        assert first.complaints == []


async def test_the_first_view_shows_the_job_and_the_second_the_rounds(browser, run_url, run_name) -> None:
    async with (
        bench(run_url, small(run_name).changed("data.epochs", 2)) as run,
        serve_page(run.synchronizer, PageOptions()) as address,
        opened(browser, address, PHONE) as shown,
    ):
        for name, accuracy in (("a", 0.5), ("b", 0.75)):
            vitals = run.add(name, data=SharedItems(100_000, 4, lambda epoch, indices: None)).client.vitals
            vitals.learning_rate, vitals.logged = 2e-4, {"accuracy": accuracy}
        await run.reach(1)
        run.state.scores.samples = [TextSample(10, EVIL, "x" * 900 + EVIL)]
        for words in ("epoch 1 of 2", "2.00e-4", "0.625"):
            await shown.until("#job", words)
        await shown.until("#samples", EVIL)
        assert await shown.ask("document.documentElement.scrollWidth") <= PHONE[0]
        assert await shown.page.locator("#ledger").is_hidden()
        await shown.page.get_by_role("link", name="Synchronization").click()
        await shown.page.locator("#ledger").wait_for()
        assert await shown.page.locator("#job").is_hidden()
        times = list(range(400))
        steps = [400 * (time // 40) for time in times]  # 400 tokens every 40 s
        rates = await shown.ask(f"import('./static/charts.js').then((charts) => charts.rates({times}, {steps}))")
        assert set(rates[280:]) == {10}
        steady = [10 * max(0, time - 50) for time in times]
        rates = await shown.ask(f"import('./static/charts.js').then((charts) => charts.rates({times}, {steady}))")
        assert set(rates) == {None, 10}, "the time before the first step does not count"
        assert not shown.complaints


async def test_a_finished_job_stays_a_success_after_the_host_has_exited(browser, run_url, run_name) -> None:
    async with bench(run_url, small(run_name)) as run, AsyncExitStack() as serving:
        run.add("only")
        await run.reach(1)
        address = await serving.enter_async_context(serve_page(run.synchronizer, PageOptions()))
        async with opened(browser, address) as shown:
            run.state.data, run.state.heldout = DataQueue(8, "a" * 16, 4, in_order=True), [(1, 2.0)]
            run.state.job = JobState(JobRecipe(steps=2, batch=4), 8, 8.0, 8.0, stage="trained", closed=True)
            await shown.until("#phase", "the job is finished")
            run.state.heldout.append((2, 0.25))
            await serving.aclose()
            await shown.until("#link", "the host has exited")
            assert (await shown.read("#loss"), await shown.read("#loss-note")) == ("0.250", "from 2.000")
            assert await shown.read("#hint") == f"export the model: anabranch export '{run.url}' weights"
            assert await shown.page.locator("#phase-line").get_attribute("data-tone") == "good"
            assert await shown.page.locator("#banner").is_hidden()
            assert await shown.page.locator("#samples-title").is_hidden()


# --- a host with several jobs -----------------------------------------------------------------------------


async def test_an_unchanged_loop_shows_its_measured_speed_up_and_shares(browser, run_url, run_name, monkeypatch):
    job = {
        "stage": "training",
        "step": 700,
        "steps": None,
        "batch": 64,
        "batches": {},
        "spares": [],
        "discount": 0.72,
        "speedup": 1.43,
        "is_measured": True,
        "shares": {"gpu1": 0.69, EVIL: 0.7},
    }
    status = answers.current_status
    monkeypatch.setattr(answers, "current_status", lambda *arguments: status(*arguments) | {"job": job})
    async with (
        bench(run_url, small(run_name)) as run,
        serve_page(run.synchronizer, PageOptions()) as address,
        opened(browser, address, DESK) as shown,
    ):
        await shown.until("#job", "1.4×measured, over the fastest worker alone")
        await shown.until("#job", f"{EVIL} 70 %, gpu1 69 %")
        assert shown.complaints == []


@pytest.fixture
def host(monkeypatch) -> dict[str, Any]:
    """The `host` field of every snapshot, for the test to change."""
    fields, status = {"job": 1, "stays": True, "revision": 1, "machines": []}, answers.current_status
    monkeypatch.setattr(answers, "current_status", lambda *arguments: status(*arguments) | {"host": dict(fields)})
    return fields


def listed(number: int, **changes: Any) -> dict[str, Any]:
    settings = {"script": "train.py", "model": "org/base", "batch": "8", "learning rate": f"{number}e-05"}
    return {
        "number": number,
        "state": "finished",
        "current": False,
        "began": 1.8e9 + 900 * number,
        "seconds": 312.4,
        "speedup": 1.84,
        "metric": {"name": "held-out loss", "value": 1 / number},
        "workers": ["a-3f2c", "b-91aa"],
        "settings": settings,
        "change": f"learning rate is {number}e-05 here" if number > 1 else "",
        "export": f"anabranch export runs/run/jobs/{number} weights",
        "curve": [[tenth / 10, 1 / number + 2 * 0.6**tenth] for tenth in range(11)],
        "heldout": [[0.5, 1.5 / number], [1.0, 1 / number]],
    } | changes


@asynccontextmanager
async def jobs_page(browser, run_url, run_name, jobs, size=DESK) -> AsyncIterator[Shown]:
    async with (
        bench(run_url, small(run_name)) as run,
        serve_page(run.synchronizer, PageOptions()) as address,
        opened(browser, "about:blank", size) as shown,
    ):
        await shown.page.route("**/api/jobs", lambda route: route.fulfill(json={"jobs": jobs}))
        await shown.page.goto(address)
        await shown.page.get_by_role("link", name="Jobs").click()
        yield shown
        assert shown.complaints == []


@pytest.mark.release
async def test_jobs_are_listed_and_the_chosen_ones_are_compared(browser, run_url, run_name, host) -> None:
    jobs = [listed(number) for number in range(1, 8)]
    async with jobs_page(browser, run_url, run_name, jobs) as shown:
        await shown.until("#jobs-count", "7")
        newest = (await shown.rows("#job-list tr"))[0]
        assert newest.startswith("Job 7 ✓ finished")
        assert newest.endswith(
            "5 min 12 s 1.8× 0.143 held-out loss train.py · org/base · 2 workers learning rate is 7e-05 here "
            "anabranch export runs/run/jobs/7 weights"
        )
        assert await shown.page.locator("#members-title").is_hidden()
        assert await shown.rows("#differences [data-differs=true]") == ["learning rate 5e-05 6e-05 7e-05"]
        assert "batch 8 8 8" in await shown.rows("#differences [data-differs=false]")

        for number in (5, 6):
            await shown.page.get_by_label(f"Compare job {number}").uncheck()
        await shown.page.get_by_label("Compare job 2").check()
        await shown.until("#compared-heldout .values", "progress 100 % job 2 0.500 job 7 0.143")
        assert await shown.page.locator("#compared-own .line").count() == 2

        jobs.append(listed(8, state="training", seconds=None, speedup=None, metric=None, export=None, settings={}))
        host["revision"] += 1
        await shown.until("#job-list tr", "Job 8 ● training")
        assert await shown.rows("#differences-jobs") == ["Setting Job 2 Job 7"], "the reader's choice stays"
        for number in (1, 3, 4, 8):
            await shown.page.get_by_label(f"Compare job {number}").check()
        assert "batch 8 8 8 8 8 –" in await shown.rows("#differences [data-differs=true]")
        colors = "[...document.querySelectorAll('#compared-own .line')].map((one) => getComputedStyle(one).color)"
        assert len(set(await shown.ask(colors))) == 6
        assert await shown.page.get_by_label("Compare job 5").is_disabled(), "no color is left"


async def test_jobs_and_machines_stay_text_and_fit_a_phone(browser, run_url, run_name, host) -> None:
    texts = {"change": EVIL, "export": EVIL, "workers": [EVIL], "metric": {"name": EVIL, "value": 1.0}}
    jobs = [listed(1), listed(2, settings={EVIL: EVIL, "script": LONG, "__proto__": "plain"}, **texts)]
    machine = {"name": "gpu-a-3f2c", "machine": "gpu-a", "label": "", "seconds": 12.5, "detail": ""}
    host["machines"] = [
        machine | {"state": "loading"},
        machine | {"state": "training", "machine": "busy"},
        machine | {"state": "waiting", "machine": EVIL, "label": EVIL, "detail": EVIL},
    ]
    async with jobs_page(browser, run_url, run_name, jobs, (320, 700)) as shown:
        await shown.until("#differences tr", f"{EVIL} – {EVIL}")
        assert "__proto__ – plain" in await shown.rows("#differences tr")
        assert (await shown.rows("#job-list tr"))[0].count(EVIL) == 3
        assert await shown.rows("#machines li") == [
            "gpu-a gpu-a-3f2c loading its script for 12.5 s",
            f"{EVIL} gpu-a-3f2c · {EVIL} waiting for its turn: {EVIL} for 12.5 s",
        ]
        assert await shown.ask("[window.hacked, document.images.length]") == [None, 0]
        assert await shown.ask("document.documentElement.scrollWidth") == 320
        assert await shown.ask(OVERLAPS) == []
        host["machines"] = []
        await shown.page.locator("#machines-card").wait_for(state="hidden")


async def test_the_first_view_shows_every_machine_of_a_launch(browser, run_url, run_name, host) -> None:
    fleet = [
        {"name": "gpu2", "state": "installing", "detail": "the packages of uv.lock", "seconds": 12.5},
        {"name": EVIL, "state": "failed", "detail": EVIL, "seconds": 12.5},
        {"name": "gpu3", "state": "starting", "detail": "the script", "seconds": 12.5},
        {"name": "gpu1", "state": "training", "detail": "", "seconds": 12.5, "share": 0.6},
    ]
    host["fleet"] = [MachineState(**machine).shown() for machine in fleet]
    host["launch"] = {"project": EVIL, "host_on": "gpu1"}
    loading = {"name": "gpu3.gpu0", "machine": "node", "label": "", "state": "loading", "detail": "", "seconds": 1}
    host["machines"] = [loading]
    async with (
        bench(run_url, small(run_name)) as run,
        serve_page(run.synchronizer, PageOptions()) as address,
        opened(browser, address, (320, 700)) as shown,
    ):
        await shown.until("#hint", "the launcher is preparing its machines")
        assert await shown.page.is_visible("#machines")
        assert await shown.read("#machines-note") == "1 of 4 training"
        assert await shown.rows("#machines li") == [
            "gpu2 installing the packages of uv.lock for 12.5 s",
            f"{EVIL} failed: {EVIL} for 12.5 s",
            "gpu3 starting the script for 12.5 s",
            "gpu1 training 60 % of the examples",
        ]
        assert await shown.read("#run") == EVIL
        await shown.until("#about", "with its host on gpu1")
        assert await shown.page.is_hidden("#members-title")
        assert await shown.ask("[window.hacked, document.images.length]") == [None, 0]
        assert await shown.ask("document.documentElement.scrollWidth") == 320


async def test_an_unchanged_loop_shows_examples_and_its_files(browser, run_url, run_name, host, monkeypatch) -> None:
    host["script_files"] = [
        {"name": "out/epoch_7.pt", "size_bytes": 440e6, "age_s": 12.5, "has_arrived": False},
        {"name": "out/checkpoint-1400/rng_state.pth", "size_bytes": 1e6, "age_s": 20, "has_arrived": True},
        {"name": "out/checkpoint-1400/model.safetensors", "size_bytes": 2e6, "age_s": 21, "has_arrived": False},
        {"name": "version_0/epoch=1-step=40.ckpt", "size_bytes": 5e6, "age_s": 30, "has_arrived": True},
        {"name": EVIL, "size_bytes": 9, "age_s": 600, "has_arrived": True},
    ]
    job = {"stage": "training", "step": 700, "steps": None, "batch": 64, "batches": {}, "spares": []}
    job |= {"expected_steps": 2800, "time_shares": time_shares({"training": 3, "waiting": 1})}
    curves = {"shown": [{"tag": EVIL, "folder": EVIL, "points": [[0, 2.5], [10, 0.125]]}], "omitted": 2}
    history = answers.curves
    monkeypatch.setattr(answers, "curves", lambda *given: history(*given) | {"script_curves": curves})
    status = answers.current_status
    monkeypatch.setattr(answers, "current_status", lambda *given: status(*given) | {"job": job, "script": True})
    async with bench(run_url, small(run_name)) as run, serve_page(run.synchronizer, PageOptions()) as address:
        run.add("only")
        await run.reach(1)
        async with opened(browser, address, (320, 700)) as shown:
            await shown.until("#speed-name", "Examples merged per second")
            await shown.until("#job", "25 %batch 700 of about 2,800")
            assert await shown.rows("#time-shares li") == ["training 75 %", "waiting for merges 25 %"]
            await shown.until("#script-curves", f"{EVIL} 0.125")
            await shown.until("#script-curves-note", "2 more curves")
            assert await shown.rows("#script-files tr") == [
                "out/epoch_7.pt 440 MB 12.5 s not yet",
                "Step 1,400: out/checkpoint-1400/ 3.00 MB 20.0 s not yet",
                "Step 40: version_0/epoch=1-step=40.ckpt 5.00 MB 30.0 s yes",
                f"{EVIL} 9 B 10 min yes",
            ]
            assert await shown.page.is_hidden("#checkpoints-empty")
            assert "token" not in (await shown.read("main")).lower()
            assert await shown.ask("[window.hacked, document.images.length]") == [None, 0]
            assert await shown.ask("document.documentElement.scrollWidth") == 320
            await shown.page.goto(f"{address.rstrip('/')}/member/only")
            await shown.until("figcaption", "Examples per second")
            assert shown.complaints == []


async def test_the_page_follows_the_host_to_its_next_job(browser, run_url, run_name, host, server_factory) -> None:
    past = {"time": [0, 60], "tokens": [0, 9], "trained": [0, 9], "loss": [3, 2], "live": [1, 1]}
    told = {"run": past | {"participating": [1, 1], "goodput": [1, 1]}, "heldout": []}
    async with opened(browser, "about:blank") as shown:
        await shown.page.route("**/api/jobs", lambda route: route.fulfill(json={"jobs": []}))
        await shown.page.route("**/api/history", lambda route: route.fulfill(json=told))
        options = PageOptions(port=reserved_port())
        async with bench(run_url, small(run_name)) as run, serve_page(run.synchronizer, options) as address:
            run.add("earlier")
            await shown.page.goto(address)
            await shown.until("#events li", "earlier")
            await shown.page.locator("#losses").wait_for()
        host["job"], told["run"] = 2, {}
        empty = f"{server_factory().url}?run={run_name}"
        async with bench(empty, small(run_name)) as run, serve_page(run.synchronizer, options):
            run.add("later")
            await shown.until("#about", "job 2")
            await shown.until("#events li", "later")
            assert "earlier" not in " ".join(await shown.rows("#events li, #members tr"))
            assert await shown.page.locator("#losses-empty").is_visible()
            assert await shown.page.locator(".plot:visible").count() == 0
