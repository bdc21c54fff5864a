"""Other processes merge for the leader."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from anabranch._version import VERSION
from anabranch.checkpoints.place import open_place
from anabranch.checkpoints.reading import newest
from anabranch.errors import BlobMissing, ServerChanged
from anabranch.model import layout_for
from anabranch.orchestrator.core.instructions import Merge
from anabranch.orchestrator.model.global_model import PartsUnread, Verified
from anabranch.orchestrator.model.remote import process as processes
from anabranch.orchestrator.model.remote import roster as rosters
from anabranch.orchestrator.model.remote.calls import Call, Said, claims_record, packed
from anabranch.orchestrator.model.remote.distributed_model import DistributedModel
from anabranch.orchestrator.model.remote.process import MergerProcess
from anabranch.orchestrator.model.remote.roster import Roster
from anabranch.orchestrator.model.version import Version
from anabranch.queue.client.connection import connect
from anabranch.queue.client.scripts import chunk_keys
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import make_claim
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.records import RunRecord
from tests.support.harness import bench, make_spec
from tests.support.mergers import all_elsewhere, here, merging
from tests.support.wait import wait_until


async def test_the_leader_has_no_tensors_where_others_merge(server_factory, tmp_path):
    url = f"{server_factory().url}?run=shared"
    async with bench(url, make_spec("shared", rounds={"fragments": 4}), directory=tmp_path) as run:
        async with merging(run.url, "one", "two") as processes:
            run.add("a")
            run.add("b")
            await all_elsewhere(run)
            parts = [process._model.versions for process in processes]
            await wait_until(lambda: all(sum(here(part)) == 2 for part in parts), "each has half")
            for number in range(3):  # while versions take each other's place
                await run.command("checkpoint")
                await run.taped("checkpoint", number + 1)
        await run.reach(run.versions()[0] + 2)
        assert all(here(run.synchronizer.global_model.versions))
        await run.settle()
        await run.command("stop")
        await run.synchronizer.stopped.wait()
        held = run.synchronizer.global_model.versions
    found = newest(open_place(tmp_path / "checkpoints"))
    for theta, version in zip(found.thetas, held, strict=True):
        np.testing.assert_array_equal(theta, version.theta)


async def test_another_leader_finds_the_model_where_it_is(server_factory, tmp_path):
    url, spec = f"{server_factory().url}?run=shared", make_spec("shared")
    async with merging(RunUrl.parse(url), "one"):
        async with bench(url, spec) as run:
            run.add("a")
            await all_elsewhere(run)
        async with bench(url, spec) as run:
            assert run.versions()
            assert not any(here(run.synchronizer.global_model.versions))
            run.add("b")
            await run.reach(max(run.versions()) + 1)


async def test_what_the_server_lost_comes_back_from_those_who_merge(server_factory):
    url = f"{server_factory().url}?run=shared"
    async with bench(url, make_spec("shared")) as run, merging(run.url, "one"):
        run.add("a")
        run.add("b")
        await run.reach(3)
        await all_elsewhere(run)
        before = min(run.versions())
        await run.forget_everything()
        await wait_until(lambda: run.tape("timeline") and min(run.versions(), default=0) > before, "it goes on")


async def test_a_damaged_definition_ends_nobody_who_has_the_model(server_factory):
    """The leader has none of it, and stores the definition again only after it has the model."""
    url = f"{server_factory().url}?run=shared"
    async with bench(url, make_spec("shared")) as run, merging(run.url, "one"):
        run.add("a")
        await run.reach(3)
        await all_elsewhere(run)
        await run.settle()
        before = min(run.versions())
        await run.redis.set(run.keys.spec, b"\xc1 nothing")
        await run.redis.delete(run.keys.ledger)
        await run.redis.set(run.keys.ledger, "nothing either")
        await run.command("resume")
        assert "this synchronizer's memory" in (await run.taped("timeline"))[-1]["reason"]
        await wait_until(lambda: min(run.versions(), default=0) > before, "it goes on")


async def test_a_version_that_is_gone_comes_back_from_the_checkpoint(server_factory, tmp_path):
    """Whoever had it in memory is gone, too."""
    url = f"{server_factory().url}?run=shared"
    async with bench(url, make_spec("shared"), directory=tmp_path) as run:
        run.add("a")
        async with merging(run.url, "one"):
            await run.reach(2)
            await all_elsewhere(run)
            await run.command("checkpoint")
            await run.taped("checkpoint")
            await run.settle()
        for version in run.synchronizer.global_model.versions:
            await run.redis.unlink(*chunk_keys(run.keys, version.theta_claim))
        await run.command("resume")
        await run.taped("timeline")
        before = max(run.versions(), default=0)
        await wait_until(lambda: min(run.versions(), default=0) > before, "it goes on")


async def test_a_merge_that_others_could_not_make_gives_no_version():
    """As one whose sum is not finite: the round is abandoned, with their reason."""

    async def ask(fragment, what, about):
        return None, "not finite"

    spec, roster = make_spec("shared"), SimpleNamespace(ask=ask, sizes=[3, 3])
    model = DistributedModel(spec, None, roster=roster, suspect=False)
    try:
        model.layout = layout_for(spec, [("a", (3,)), ("b", (3,))])
        model.versions = [SimpleNamespace(claims={})] * 2
        assert await model.merge(Merge("", 7, 0, 4, ())) == (None, "not finite")
        assert not model.prepared
    finally:
        model.close()


async def test_a_contribution_that_others_could_not_read_is_named():
    unread = ["w", b"1-0", True]

    async def ask(fragment, what, about):
        return None, "it ran out", unread

    spec, roster = make_spec("shared"), SimpleNamespace(ask=ask, sizes=[3, 3])
    model = DistributedModel(spec, None, roster=roster, suspect=False)
    try:
        model.layout = layout_for(spec, [("a", (3,)), ("b", (3,))])
        model.versions = [SimpleNamespace(claims={})] * 2
        with pytest.raises(PartsUnread, match="it ran out") as raised:
            await model.merge(Merge("", 7, 0, 4, ()))
        assert raised.value.parts == (tuple(unread),)
    finally:
        model.close()


async def test_nobody_is_waited_for_once_all_have_said_that_they_cannot(monkeypatch):
    async def refuse(*_):
        return False

    monkeypatch.setattr(rosters, "SILENT_S", 0.01)
    roster = rosters.Roster(SimpleNamespace(writer=SimpleNamespace(epoch=1)))
    monkeypatch.setattr(roster, "_heard", {"one": 0.0, "two": 0.0})
    monkeypatch.setattr(roster, "_ask", refuse)
    async with asyncio.timeout(10):
        assert not await roster.anybody("upload", [])


async def test_who_merged_long_ago_is_not_taken_for_one_who_is_there(run_url):
    """It was killed, and what it said last stays on the server."""
    url = RunUrl.parse(run_url)
    redis = connect(url, name="test")
    await redis.xadd(Keys(url.run).mergers, packed(Said("ghost", VERSION)), id="1-0")
    await redis.aclose()
    async with bench(run_url, make_spec(url.run)) as run, merging(url, "one") as [process]:
        roster = run.synchronizer.global_model.roster
        await wait_until(lambda: process.name in roster.names, "it takes part")
        assert roster.names == [process.name]
        assert roster.trouble is None


async def test_a_later_leader_loses_everything_and_gets_it_back(run_url):
    """Its terms begin again, below the one that those who merge know."""
    spec = make_spec(RunUrl.parse(run_url).run)
    async with merging(RunUrl.parse(run_url), "one"):
        async with bench(run_url, spec) as run:
            run.add("a")
            await all_elsewhere(run)
            redis, keys = connect(run.url, name="test"), run.keys
        await redis.set(keys.epoch, "1000:somebody")
        await redis.aclose()
        async with bench(run_url, spec) as run:
            run.add("b")
            await run.reach(max(run.versions()) + 1)
            before = min(run.versions())
            await run.forget_everything()
            await wait_until(lambda: run.tape("timeline") and min(run.versions(), default=0) > before, "it goes on")


async def test_a_leader_takes_over_while_another_ones_contribution_is_fetched(run_url, monkeypatch):
    """Who merges lets it go, and serves the new one."""
    spec, waiting, go_on = make_spec(RunUrl.parse(run_url).run), asyncio.Event(), asyncio.Event()
    async with merging(RunUrl.parse(run_url), "one") as [process]:
        async with bench(run_url, spec) as run:
            run.add("a")
            await all_elsewhere(run)
            blobs = process._model.blobs
            fetch = blobs.get

            async def slowly(*what):
                waiting.set()
                await go_on.wait()
                return await fetch(*what)

            monkeypatch.setattr(blobs, "get", slowly)
            await waiting.wait()
        async with bench(run_url, spec) as run:
            run.add("b")
            await wait_until(lambda: process._model.blobs is not blobs, "it follows the new leader")
            go_on.set()
            await run.reach(max(run.versions()) + 1)
            assert run.synchronizer.global_model.roster.names == [process.name]


async def test_what_is_asked_of_one_who_has_left_does_not_stay(run_url):
    """The leader hears of it a moment later, and each life of a merger has another name."""
    async with bench(run_url, make_spec(RunUrl.parse(run_url).run)) as run:
        run.add("a")
        await run.reach(0)
        await run.synchronizer.global_model.roster._send("gone", 0, "drop", ["a", b"1-0"])
        assert await run.redis.ttl(run.keys.merger("gone")) > 0


async def test_a_run_that_is_not_there_is_said_and_waited_for(run_url, caplog):
    """Its name may be misspelt. Of a run that was removed nothing stays, either."""
    caplog.set_level("INFO", "anabranch.merger")
    url = RunUrl.parse(run_url)
    async with merging(url, "one") as [process]:
        await wait_until(lambda: f"no run {url.run!r} on this server" in caplog.text, "it says so")
        assert "takes part" not in caplog.text
        async with bench(run_url, make_spec(url.run)) as run:
            await wait_until(lambda: process.name in run.synchronizer.global_model.roster.names, "it takes part")

            async def runs_out():
                return await run.redis.ttl(run.keys.mergers) > 0

            await wait_until(runs_out, "what it says has an end")


def test_who_comes_gets_half_and_not_all():
    """What is taken from another one has to be fetched anew, and is given only once there is a merge."""
    context = SimpleNamespace(spawn=lambda work, name: work.close())
    roster = Roster(context)
    roster.sizes = [1] * 24
    roster._heard = {"one": 0.0, "other": 0.0}
    roster._places = dict.fromkeys(range(24), "one")
    for _ in range(24):
        roster._share_out()
    assert len(roster._places) == 12


def test_who_has_a_contribution_hears_when_it_is_dropped():
    told = []
    roster = SimpleNamespace(tell=lambda *said: told.append(said))
    model = DistributedModel(make_spec("shared"), None, roster=roster, suspect=False)
    try:
        for entry, delta in ((b"1-0", None), (b"2-0", np.ones(1))):
            offer = SimpleNamespace(message=SimpleNamespace(fragment=1), sender="a", entry=entry)
            model.in_hand["a", entry] = Verified(offer, delta)
            model.drop("a", entry)
        assert (told, model.in_hand) == ([(1, "drop", ["a", b"1-0"])], {})
    finally:
        model.close()


CLAIMS = [{"theta": make_claim("_", memoryview(bytes(4 * [number])), "fp32")} for number in range(4)]


@pytest.mark.parametrize("there", [True, False])
async def test_what_only_others_have_is_uploaded_by_them(there):
    asked = []

    async def anybody(*what):
        asked.append(what)
        return there

    model = DistributedModel(make_spec("shared"), None, roster=SimpleNamespace(anybody=anybody), suspect=False)
    version, record = Version.stored(CLAIMS[0], 0), claims_record(CLAIMS[0])
    try:
        if there:
            assert await model.upload(version) is version
            await model.upload_again(version, only=("theta",))
            assert asked == [("upload", [record, None]), ("upload", [record, ["theta"]])]
        else:
            with pytest.raises(ServerChanged, match="nobody who merges has them"):
                await model.upload(version)
    finally:
        model.close()


async def test_where_others_merge_a_leader_sees_that_everything_is_there():
    spec, gone = make_spec("shared"), []

    async def has(claim):
        return claim not in gone

    model = DistributedModel(spec, SimpleNamespace(has=has), roster=SimpleNamespace(names=["one"]), suspect=False)
    layout = layout_for(spec, [("a", (3,)), ("b", (3,))])
    try:
        await model.load(layout, CLAIMS[:2])
        assert model.layout is layout
        assert [(version.claims, version.is_here) for version in model.versions] == [(of, False) for of in CLAIMS[:2]]
        gone.append(CLAIMS[1]["theta"])
        with pytest.raises(BlobMissing, match=f"a payload of the model \\({gone[0].id}\\) is gone"):
            await model.load(layout, CLAIMS[:2])
    finally:
        model.close()


async def test_whoever_merges_does_what_the_leader_says_of_a_fragment():
    """Of two versions of each fragment, one that is installed and one that is merged."""
    process, uploaded = MergerProcess(RunUrl.parse("redis://127.0.0.1:0/0?run=shared"), "one"), []
    versions = [Version(np.zeros(3, np.float32), None, dict(claims)) for claims in CLAIMS]
    held = {
        entry: SimpleNamespace(offer=SimpleNamespace(message=SimpleNamespace(fragment=entry))) for entry in (0, 1)
    }

    async def upload_again(*what):
        uploaded.append(what)

    dropped, installed = [], []
    process._model = model = SimpleNamespace(
        versions=versions[:2], prepared={7: versions[2], 8: versions[3]}, in_hand=held, upload_again=upload_again,
        drop=lambda *what: dropped.append(what), install=lambda *what: installed.append(what),
    )  # fmt: skip
    process._rounds = {7: 0, 8: 1}

    async def do(what, *about):
        return await process._do(Call("", 1, what, list(about)))

    assert await do("upload", claims_record(CLAIMS[3]), ["theta"]) is True
    assert uploaded == [(versions[3], ["theta"])]
    await do("drop", "a", b"1-0")
    await do("install", 0, 9, 3)  # which another one merged
    await do("install", 0, 7, 3)
    assert (dropped, installed) == ([("a", b"1-0")], [(0, 7, 3)])
    await do("leave", 1)
    assert here(model.versions) == [True, False]
    assert (list(model.prepared), list(model.in_hand), process._rounds) == ([7], [0], {7: 0})
    assert await do("upload", claims_record(CLAIMS[3]), None) is False
    for redis in (process._redis, process._reading):
        await redis.aclose()


async def test_whoever_merges_says_what_came_of_it(monkeypatch):
    """Also what was wrong with a payload. Nothing is said where no answer is expected."""
    process, said, merged = MergerProcess(RunUrl.parse("redis://127.0.0.1:0/0?run=shared"), "one"), [], []

    async def say(what):
        said.append((what.number, what.answer, what.wrong, sorted(process._busy)))

    async def merge(order):
        merged.append(order)
        match order.round:
            case 7:
                raise PartsUnread("it ran out", [("w", b"1-0", True)])
            case 8:
                return None, "not finite"
        model.prepared[order.round] = Version.stored(CLAIMS[2], 0)
        return CLAIMS[2]["theta"], ""

    versions = [Version(np.zeros(3, np.float32), None, dict(CLAIMS[0])) for _ in range(2)]
    process._model = model = SimpleNamespace(versions=versions, prepared={}, merge=merge)
    monkeypatch.setattr(process, "_say", say)
    here, elsewhere = claims_record(CLAIMS[0]), claims_record(CLAIMS[1])
    for number, before in ((7, here), (8, here), (9, elsewhere)):
        process._busy.add(number)
        await process._answer(Call("", number, "merge", [number, 0, 3, [], before]))
        assert (merged[-1].round, merged[-1].fragment, merged[-1].base) == (number, 0, 3)
    assert said == [
        (7, [None, "it ran out", ("w", b"1-0", True)], "", [7]), (8, [None, "not finite"], "", [8]),
        (9, [claims_record(CLAIMS[2]), ""], "", [9]),
    ]  # fmt: skip
    assert (process._busy, process._rounds) == (set(), {9: 0})
    assert [version.claims for version in model.versions] == [CLAIMS[1], CLAIMS[0]], "as the leader says"
    assert not model.versions[0].is_here

    async def missing(*_):
        raise BlobMissing("a chunk is gone")

    monkeypatch.setattr(process, "_do", missing)
    for number in (10, 0):
        await process._answer(Call("", number, "fetch", []))
    assert said[3:] == [(10, "a chunk is gone", "BlobMissing", [])]
    for redis in (process._redis, process._reading):
        await redis.aclose()


async def test_a_merger_goes_over_to_another_leader_with_what_it_has(monkeypatch):
    """Unless the model is another one. A record that is gone may come back from us."""
    spec, process = make_spec("shared"), MergerProcess(RunUrl.parse("redis://127.0.0.1:0/0?run=shared"), "one")
    layout, other = (layout_for(spec, [("a", (size,)), ("b", (size,))]) for size in (3, 4))
    records = [None, *(RunRecord(spec, one) for one in (None, layout, layout, other)), None]

    async def read_run(redis, keys):
        return records.pop(0)

    monkeypatch.setattr(processes, "read_run", read_run)
    for term in ("1:a", "1:b"):
        await process._follow(term)
        assert (process._term, process._model) == ("", None), "there is nothing to follow anybody with"
    await process._follow("2:a")
    first = process._model
    assert (process._term, first.layout, here(first.versions)) == ("2:a", layout, [False, False])
    assert (first.spec, first.payloads, [version.exact for version in first.versions]) == (spec, None, [0, 0])
    first.versions = kept = [Version(np.ones(3, np.float32), None) for _ in range(2)]
    process._busy.add(7)
    await process._follow("3:b")
    assert process._model is not first
    assert (process._model.versions, first.versions, process._busy) == (kept, [], set())
    await process._follow("4:c")
    assert here(process._model.versions) == [False, False]
    last = process._model
    await process._follow("5:d")
    assert (process._term, process._model) == ("5:d", last)
    last.close()
    for redis in (process._redis, process._reading):
        await redis.aclose()


async def test_a_second_server_is_connected_to_once():
    process = MergerProcess(RunUrl.parse("redis://127.0.0.1:0/0?run=shared"), "one")
    record = RunRecord(make_spec("shared"), None)
    assert process._payloads(record) is None
    first, again, other = (process._payloads(replace(record, payloads=port)) for port in ("7001", "7001", "7002"))
    assert first is again is not other
    await process._stack.aclose()
    for redis in (process._redis, process._reading):
        await redis.aclose()


class Over(Exception):
    """There is nothing more to hear."""


async def test_who_says_nothing_while_the_server_answers_is_gone(monkeypatch, caplog):
    """After the server was away, nobody could be heard: all have their time once more."""
    now, lost = 0.0, {}
    beats = {0.0: ["one", "two"], **{at / 2: ["one"] for at in range(1, 8)}, 10.0: [], 12.0: []}
    times = iter([*beats, None])

    async def read(redis, block_ms):
        nonlocal now
        if (at := next(times)) is None:
            raise Over
        lost[now] = (roster.names, roster.trouble and roster.trouble.says)
        now = at
        return [SimpleNamespace(fields=heard(name)) for name in beats[at]]

    context = SimpleNamespace(keys=Keys("run"), open=lambda name: None, persist=lambda action, what: action())
    monkeypatch.setattr(rosters, "time", SimpleNamespace(monotonic=lambda: now))
    roster = Roster(context)
    with pytest.raises(Over):
        await roster._listen(SimpleNamespace(read=read))
    gone = "two is gone: others merge what it had"
    assert lost == {
        0.0: (["one", "two"], None), **{at / 2: (["one", "two"], None) for at in range(1, 6)},
        3.0: (["one"], gone), 3.5: (["one"], gone), 10.0: (["one"], gone),
    }  # fmt: skip
    assert caplog.messages == ["merger two is gone"]
    assert roster.names == ["one"], "it has not been silent for long since the server is back"


def heard(name, number=0, answer=(), wrong="", release=VERSION):
    """What a merger writes, as it is read."""
    [(field, said)] = packed(Said(name, release, number, answer, wrong)).items()
    return {field.encode(): said}


@pytest.fixture
def roster():
    made = Roster(SimpleNamespace(keys=Keys("run")))
    made.sizes = [1, 1]
    return made


def test_a_merger_of_another_release_gets_nothing_and_nor_does_who_is_none(roster, caplog):
    for said in (heard("one"), *2 * [heard("old", release="0.0.1")], {b"m": b"\xc1"}, {b"x": b""}):
        roster._hear(said, 0.0)
    assert roster.names == ["one"]
    stranger = f"something that is no merger writes to {Keys('run').mergers}"
    refused = f"merger old is of release 0.0.1, this is {VERSION}: it gets nothing"
    assert caplog.messages == [refused, stranger, stranger]


async def test_an_answer_is_theirs_and_so_is_what_was_wrong(roster, monkeypatch):
    async def send(name, number, what, about):
        roster._hear(heard(name, number, "gone", "BlobMissing") if about else heard(name, number, "done"), 0.0)

    monkeypatch.setattr(roster, "_send", send)
    assert await roster.ask(0, "fetch", []) is None, "nobody merges for us"
    roster._hear(heard("one"), 0.0)
    assert await roster.ask(0, "fetch", []) == "done"
    with pytest.raises(BlobMissing, match="gone"):
        await roster.ask(0, "fetch", ["something"])
    assert not roster._waiting


async def test_a_call_that_was_lost_is_made_again_and_one_that_takes_long_is_not(roster, monkeypatch):
    """A server that is replaced may lose calls: whoever was asked says what it is at work on. Who leaves is not asked
    any more."""
    asked = []

    async def send(name, number, what, about):
        asked.append(name)
        later = roster._waiting[number].since + rosters.SILENT_S + 1
        match len(asked):
            case 1:
                roster._hear(heard(name, answer=[number]), later)
                assert not roster._waiting[number].answer.done(), "it is at work on that"
                roster._hear(heard(name, answer=[]), later - 2)
                assert not roster._waiting[number].answer.done(), "it may not have read it yet"
                roster._hear(heard(name, answer=[]), later)
            case 2:
                roster._hear(heard("two"), later)
                roster._hear(heard(name, -1), later)
            case 3:
                roster._hear(heard(name, number, "done"), later)

    monkeypatch.setattr(roster, "_send", send)
    roster._hear(heard("one"), 0.0)
    assert await roster.ask(0, "fetch", []) == "done"
    assert asked == ["one", "one", "two"]
