"""What comes of the work that the core orders, as events."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from anabranch.errors import BlobMissing, MalformedMessage, ServerError, UnusablePayload
from anabranch.orchestrator import background_work
from anabranch.orchestrator.background_work import BackgroundWork
from anabranch.orchestrator.core.events import FetchFailed, InitFailed, InitReady, MergeFinished
from anabranch.orchestrator.core.instructions import Fetch, FetchInit, Merge
from anabranch.orchestrator.model.backend import PartsUnread
from anabranch.orchestrator.model.version import ModelVersions, Version
from tests.support.core.bench import Bench, claim


class Stage:
    """Background work with a model that does what a test says."""

    def __init__(self, state, **model):
        self.events, self.tasks = asyncio.Queue(), []
        context = SimpleNamespace(spawn=self.spawn, persist=lambda action, what, bounded: action())
        self.model = SimpleNamespace(**model)
        self.background = BackgroundWork(context, self.events, self.model, state)

    def spawn(self, work, name):
        self.tasks.append(asyncio.create_task(work, name=name))

    async def come_of(self, work):
        if isinstance(work, Path):
            self.background.initialize_from_file(work)
        else:
            self.background.begin(work)
        await asyncio.gather(*self.tasks)
        return [self.events.get_nowait() for _ in range(self.events.qsize())]


@pytest.mark.parametrize("open_", [True, False])
async def test_a_merge_whose_round_is_over_leaves_no_version_in_memory(open_):
    """A new timeline began meanwhile."""
    done, prepared = (claim("_"), ""), {7: Version.stored({"theta": claim("_")}, 0)}

    async def merge(order):
        return done

    stage = Stage(SimpleNamespace(rounds={7: None} if open_ else {}), merge=merge, prepared=prepared)
    assert await stage.come_of(Merge("", 7, 0, 0, ())) == [MergeFinished(7, *done)]
    assert list(prepared) == ([7] if open_ else [])


async def test_a_merged_version_is_kept_on_its_nodes_before_the_core_hears_of_it(monkeypatch):
    version, order = Version.stored({"theta": claim("_")}, 0), []

    async def merge(order):
        return claim("_"), ""

    async def keep(context, model, merged):
        order.append((merged, stage.events.qsize()))

    monkeypatch.setattr(background_work, "persist_in_other_slots", keep)
    stage = Stage(SimpleNamespace(rounds={7: None}), merge=merge, prepared={7: version})
    assert len(await stage.come_of(Merge("", 7, 0, 0, ()))) == 1
    assert order == [(version, 0)]


@pytest.mark.parametrize(("error", "gone"), [(BlobMissing("it ran out"), True), (UnusablePayload("nan"), False)])
async def test_a_payload_that_is_gone_is_told_apart_from_one_that_is_of_no_use(error, gone):
    bench = Bench()
    bench.worker("a")
    offer = bench.contributed("a")

    async def fetch(offer):
        raise error

    stage = Stage(bench.state, fetch=fetch)
    assert await stage.come_of(Fetch("", offer)) == [FetchFailed(1, "a", offer.entry, str(error), gone)]
    bench.state.members[1].fetching.clear()
    assert await stage.come_of(Fetch("", offer)) == [], "it was replaced while it waited for its turn"


async def test_a_contribution_that_was_fetched_is_told():
    bench = Bench()
    bench.worker("a")
    offer, done = bench.contributed("a"), object()

    async def fetch(given):
        assert given is offer
        return done

    assert await Stage(bench.state, fetch=fetch).come_of(Fetch("", offer)) == [done]


async def test_what_a_merge_could_not_read_is_told():
    unread = (("w", b"1-0", True),)

    async def merge(order):
        raise PartsUnread("it ran out", unread)

    stage = Stage(SimpleNamespace(rounds={7: None}), merge=merge, prepared={})
    assert await stage.come_of(Merge("", 7, 0, 0, ())) == [MergeFinished(7, None, "it ran out", unread)]


INITIAL = ModelVersions(
    SimpleNamespace(hash="ab", fragments=[SimpleNamespace(size=3), SimpleNamespace(size=5)]),
    [Version.stored({"theta": claim("_")}, 0)],
    {},
)


@pytest.mark.parametrize(
    ("order", "whose"), [(FetchInit("", 4, b"1-0", "message"), (4, b"1-0")), (Path("w"), (0, None))]
)
async def test_version_0_is_held_before_the_core_hears_of_it(order, whose):
    taken = []

    async def take(given):
        taken.append(given)
        return INITIAL

    stage = Stage(None, take_init=take, take_file=take, uncommitted=None)
    digests = tuple(version.theta_claim.digest for version in INITIAL.versions)
    assert await stage.come_of(order) == [InitReady(whose[0], "ab", (3, 5), digests, whose[1])]
    assert stage.model.uncommitted is INITIAL
    assert taken == [order if isinstance(order, Path) else "message"]


@pytest.mark.parametrize(
    ("error", "why"),
    [(MalformedMessage("no map"), "no map"), (ZeroDivisionError(), "ZeroDivisionError"), (ServerError("away"), None)],
)
async def test_whatever_a_member_sent_as_version_0_does_not_end_the_run(error, why):
    """What is wrong with the server does."""

    async def take(given):
        raise error

    coming = Stage(None, take_init=take).come_of(FetchInit("", 4, b"1-0", "message"))
    if why is None:
        with pytest.raises(ServerError, match="away"):
            await coming
    else:
        assert await coming == [InitFailed(4, why, b"1-0")]
