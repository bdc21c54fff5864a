"""A worker on a machine that also serves, in a real run: what it leaves out, catches up with, and does not lose."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

import pytest
from typer.testing import CliRunner

from anabranch.cli import app
from anabranch.errors import UsageError
from anabranch.queue.client.streams import send_command
from anabranch.serving.readings import Source
from anabranch.spec import RunSpec
from anabranch.workers.member.log_lines import MemberLog
from anabranch.workers.session import Session
from tests.support.harness import bench, make_spec
from tests.support.training.sessions import joined, spec_of, tiny, train_step, train_until
from tests.support.wait import wait_until

NEVER = {"policy": "fixed", "every_s": 1e6}


def half() -> float:
    return 0.5


def serving_spec(run: str, **settings: Any) -> RunSpec:
    return make_spec(run, serving={**NEVER, **settings})


async def test_who_is_deferred_adopts_nothing_until_it_is_recalled(run_url: str, run_name: str) -> None:
    async with bench(run_url, serving_spec(run_name)) as run:
        run.add("free")
        await run.reach(1)
        busy = run.add("busy", serving=Source(half))
        await wait_until(lambda: run.event_log("deferred"), "it is deferred")
        await wait_until(lambda: busy.client.current is not None and busy.client.current.is_deferred, "it knows")
        await asyncio.wait_for(busy.ready.wait(), 60)
        assert busy.client.current is not None
        books = busy.client.current.ledger
        member = next(m for m in run.state.members.values() if m.name == "busy")
        await run.reach(min(run.versions()) + 3)
        held = [books.version(fragment) for fragment in range(len(books))]
        await run.reach(min(run.versions()) + 5)
        assert [books.version(fragment) for fragment in range(len(books))] == held, "nothing was adopted meanwhile"
        assert member.last_round == 0
        assert run.event_log("opened")[-1]["deferred"] == [member.incarnation]
        await send_command(run.redis, run.keys, "set", key="serving.every_s", value=0.5)
        await wait_until(lambda: len(run.event_log("recalled")) >= 2, "it synchronizes")
        await wait_until(lambda: min(books.merged) > 0, "and its work is merged")
        assert "synchronizes" in run.event_log("recalled")[0]["reason"]


async def test_after_a_gap_it_adopts_for_a_recall_may_be_in_it(run_url: str, run_name: str) -> None:
    async with bench(run_url, serving_spec(run_name)) as run:
        run.add("free")
        await run.reach(1)
        busy = run.add("busy", serving=Source(half))
        await wait_until(
            lambda: busy.client.current is not None and busy.client.current.is_deferred, "it is deferred"
        )
        life = busy.client.current
        assert life is not None
        await run.reach(min(run.versions()) + 2)
        await run.settle()
        assert life.is_deferred
        life._broadcast.cut_off = True  # as a lost connection leaves it
        await wait_until(lambda: life.ledger.report()["adopted"] == run.versions(), "it holds what is newest")


async def test_the_last_work_of_who_is_deferred_counts(run_url: str, run_name: str) -> None:
    """It fetches what it left out before it sends its last contributions."""
    async with bench(run_url, spec_of(run_name, serving=NEVER)) as run:
        model = tiny()
        async with joined(run, "busy", model, serving=half), joined(run, "free", other := tiny()) as free:
            session = await asyncio.to_thread(_session_of, run, "late", model)
            await wait_until(lambda: len(run.event_log("deferred")) >= 2, "both are deferred")
            await train_until(free, other, run, min(run.versions()) + 3)
            for _ in range(20):
                train_step(session, model)
            # A round in flight could supersede a base between the fetch and the last contribution.
            await run.settle()
            await wait_until(lambda: session.tokens == run.state.tokens, "it knows of the newest versions")
            await asyncio.to_thread(session.close, final_s=0)
            await run.parted("late")
            await wait_until(lambda: not any(m.fetching for m in run.state.members.values()), "its work is verified")
            await run.command("resume")
            await train_until(free, other, run, min(run.versions()) + 2)
            row = await run.parted("late")
        assert row["processed"] > 0
        assert row["applied"] == row["processed"]


def _session_of(run: Any, name: str, model: Any) -> Session:
    return Session(run.url, model, name=name, serving=Source(half)).start()


async def test_a_loop_that_gives_way(run_url: str, run_name: str, caplog: pytest.LogCaptureFixture) -> None:
    """At a pressure of a half, for half of the time."""
    caplog.set_level(logging.INFO, logger="anabranch.worker")
    async with bench(run_url, spec_of(run_name)) as run:
        model = tiny()
        async with joined(run, "polite", model, serving=Source(half, yields=True)) as session:
            vitals = session._client.vitals
            await wait_until(lambda: vitals.load is not None, "it knows the pressure")
            before = vitals.yielded_s, vitals.train_s
            for _ in range(10):
                await asyncio.sleep(0.02)  # what a step takes
                train_step(session, model)
            yielded_s, train_s = vitals.yielded_s - before[0], vitals.train_s - before[1]
            assert 0.5 < yielded_s / train_s < 2.0
            assert vitals.rest_s >= yielded_s
            life = session._client.current
            assert life is not None
            line = MemberLog(vitals).line(life.ledger, [1] * len(life.ledger), run_tokens=0, paused=False)
            assert line is not None
            assert "yielded to requests for" in line


@pytest.mark.parametrize(
    ("options", "says"),
    [
        (["--yield"], "--serving or --pressure-file"),
        (["--serving", "http://localhost/metrics", "--pressure-file", "x"], "choose one"),
    ],
)
def test_to_give_way_one_has_to_know_to_what(options: list[str], says: str) -> None:
    result = CliRunner().invoke(app, ["worker", "redis://localhost/0?run=r", *options])
    assert isinstance(result.exception, UsageError)
    assert says in str(result.exception)
