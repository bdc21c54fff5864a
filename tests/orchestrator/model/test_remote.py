"""Other processes merge for the leader."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from anabranch._version import VERSION
from anabranch.checkpoints.location import open_place
from anabranch.checkpoints.reading import newest
from anabranch.errors import BlobMissing, ServerChanged
from anabranch.model import layout_for
from anabranch.orchestrator.core.instructions import Merge
from anabranch.orchestrator.model.backend import LocalBackend, PartsUnread, Verified
from anabranch.orchestrator.model.global_model import GlobalModel
from anabranch.orchestrator.model.remote import process as processes
from anabranch.orchestrator.model.remote import protocol
from anabranch.orchestrator.model.remote import roster as rosters
from anabranch.orchestrator.model.remote.process import MergerProcess, RequestHandler
from anabranch.orchestrator.model.remote.protocol import FIELD
from anabranch.orchestrator.model.remote.roster import Roster
from anabranch.orchestrator.model.version import ModelVersions, Version
from anabranch.queue.client.connection import connect
from anabranch.queue.client.scripts import chunk_keys
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import make_claim
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.messages import pack, unpack
from anabranch.queue.protocol.records import RunRecord
from tests.support.core.bench import Bench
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
            parts = [process._handler.model.versions for process in processes]
            await wait_until(lambda: all(sum(here(part)) == 2 for part in parts), "each has half")
            for number in range(3):  # while versions take each other's place
                await run.command("checkpoint")
                await run.logged_events("checkpoint", number + 1)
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
        await wait_until(lambda: run.event_log("timeline") and min(run.versions(), default=0) > before, "it goes on")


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
        assert "this synchronizer's memory" in (await run.logged_events("timeline"))[-1]["reason"]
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
            await run.logged_events("checkpoint")
            await run.settle()
        for version in run.synchronizer.global_model.versions:
            await run.redis.unlink(*chunk_keys(run.keys, version.theta_claim))
        await run.command("resume")
        await run.logged_events("timeline")
        before = max(run.versions(), default=0)
        await wait_until(lambda: min(run.versions(), default=0) > before, "it goes on")


async def test_a_merge_that_others_could_not_make_gives_no_version():
    """As one whose sum is not finite: the round is abandoned, with their reason."""

    async def ask(fragment, request):
        return None, "not finite"

    spec, roster = make_spec("shared"), SimpleNamespace(ask=ask, sizes=[3, 3])
    model = GlobalModel(spec, None, roster=roster)
    try:
        model.layout = layout_for(spec, [("a", (3,)), ("b", (3,))])
        model.versions = [SimpleNamespace(claims={})] * 2
        assert await model.merge(Merge("", 7, 0, 4, ())) == (None, "not finite")
        assert not model.prepared
    finally:
        model.close()


async def test_a_contribution_that_others_could_not_read_is_named():
    unread = ["w", b"1-0", True]

    async def ask(fragment, request):
        return None, "it ran out", unread

    spec, roster = make_spec("shared"), SimpleNamespace(ask=ask, sizes=[3, 3])
    model = GlobalModel(spec, None, roster=roster)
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
    monkeypatch.setattr(roster, "_seen_at", {"one": 0.0, "two": 0.0})
    monkeypatch.setattr(roster, "_ask", refuse)
    async with asyncio.timeout(10):
        assert not await roster.ask_any(None)


async def test_who_merged_long_ago_is_not_taken_for_one_who_is_there(run_url):
    """It was killed, and what it said last stays on the server."""
    url = RunUrl.parse(run_url)
    redis = connect(url, name="test")
    await redis.xadd(Keys(url.run).mergers, heard("ghost"), id="1-0")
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
            await wait_until(
                lambda: run.event_log("timeline") and min(run.versions(), default=0) > before, "it goes on"
            )


async def test_a_leader_takes_over_while_another_ones_contribution_is_fetched(run_url, monkeypatch):
    """Who merges lets it go, and serves the new one."""
    spec, waiting, go_on = make_spec(RunUrl.parse(run_url).run), asyncio.Event(), asyncio.Event()
    async with merging(RunUrl.parse(run_url), "one") as [process]:
        async with bench(run_url, spec) as run:
            run.add("a")
            await all_elsewhere(run)
            blobs = process._handler.backend.store.blobs
            fetch = blobs.get

            async def slowly(*what):
                waiting.set()
                await go_on.wait()
                return await fetch(*what)

            monkeypatch.setattr(blobs, "get", slowly)
            await waiting.wait()
        async with bench(run_url, spec) as run:
            run.add("b")
            await wait_until(lambda: process._handler.backend.store.blobs is not blobs, "it follows the new leader")
            go_on.set()
            await run.reach(max(run.versions()) + 1)
            assert run.synchronizer.global_model.roster.names == [process.name]


async def test_what_is_asked_of_one_who_has_left_does_not_stay(run_url):
    """The leader hears of it a moment later, and each life of a merger has another name."""
    async with bench(run_url, make_spec(RunUrl.parse(run_url).run)) as run:
        run.add("a")
        await run.reach(0)
        await run.synchronizer.global_model.roster._send("gone", 0, protocol.DropRequest("a", b"1-0"))
        assert await run.redis.ttl(run.keys.merger("gone")) > 0


async def test_a_run_that_is_not_there_is_said_and_waited_for(run_url, caplog):
    """Its name may be misspelt. Of a run that was removed nothing stays, either."""
    caplog.set_level("INFO", "anabranch.merger")
    url = RunUrl.parse(run_url)
    async with merging(url, "one") as [process]:
        await wait_until(lambda: f"no run {url.run!r} on this server" in caplog.text, "it says so")
        assert "joined run" not in caplog.text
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
    roster._seen_at = {"one": 0.0, "other": 0.0}
    roster._places = dict.fromkeys(range(24), "one")
    for _ in range(24):
        roster._share_out()
    assert len(roster._places) == 12


def an_offer():
    core = Bench()
    core.worker("a")
    return core.contributed("a")


async def test_a_merger_is_told_to_drop_only_contributions_that_it_still_buffers():
    async def ask(fragment, request):
        return 1.0, None, None

    told, offer = [], an_offer()
    roster = SimpleNamespace(ask=ask, notify=lambda fragment, request: told.append(request), sizes=())
    model = GlobalModel(make_spec("shared"), None, LAYOUT, [None, None], prepared={7: None}, roster=roster)
    await model.fetch(offer)
    model.local.buffered["b", b"2-0"] = Verified(offer, np.ones(1))
    model.drop("a", offer.entry)
    model.drop("b", b"2-0")
    assert (told, model.local.buffered, roster.sizes) == ([protocol.DropRequest("a", offer.entry)], {}, [3, 3])
    await model.fetch(offer)
    model.install(0, 7, 0)
    model.drop("a", offer.entry)
    assert told[1:] == [protocol.InstallRequest(0, 7, 0)]
    model.close()


def test_messages_keep_their_wire_format():
    message, claims = an_offer().message, {"theta": CLAIMS[0]["theta"].model_dump()}
    part, plain = ("a", b"1-0", message), ["a", b"1-0", message.model_dump()]
    merge = [7, 1, 3, [[*plain, 2.0]], claims, True, False, 0.5, True, False]
    for request, *wire in [
        (protocol.FetchRequest(*part), "fetch", plain),
        (protocol.DropRequest("a", b"1-0"), "drop", ["a", b"1-0"]),
        (protocol.MergeRequest(7, 1, 3, [(*part, 2.0)], CLAIMS[0], True, share=0.5, plain=True), "merge", merge),
        (protocol.InstallRequest(1, 7, 3), "install", [1, 7, 3]),
        (protocol.UploadRequest(CLAIMS[0], None), "upload", [claims, None]),
        (protocol.ReleaseRequest(1), "leave", [1]),
    ]:
        data = pack(["1:a", 5, *wire])
        assert protocol.encode_request("1:a", 5, request) == data
        assert repr(protocol.decode_request({b"m": data})) == repr(("1:a", 5, request))
    for report, *wire in [
        (protocol.Heartbeat([5]), 0, [5], ""),
        (protocol.Leaving(), -1, [], ""),
        (protocol.Reply(5, "gone", "BlobMissing"), 5, "gone", "BlobMissing"),
    ]:
        assert protocol.encode_report("one", VERSION, report) == heard("one", *wire)[b"m"]
        assert repr(protocol.decode_report(heard("one", *wire))) == repr(("one", VERSION, report))


LAYOUT = layout_for(make_spec("shared"), [("a", (3,)), ("b", (3,))])
CLAIMS = [{"theta": make_claim("_", memoryview(bytes(4 * [number])), "fp32")} for number in range(4)]


@pytest.mark.parametrize("there", [True, False])
async def test_what_only_others_have_is_uploaded_by_them(there):
    asked = []

    async def ask_any(what):
        asked.append(what)
        return there

    model = GlobalModel(make_spec("shared"), None, roster=SimpleNamespace(ask_any=ask_any))
    version = Version.stored(CLAIMS[0], 0)
    try:
        if there:
            assert await model.upload(version) is version
            await model.upload_again(version, only=("theta",))
            assert asked == [protocol.UploadRequest(CLAIMS[0], only) for only in (None, ["theta"])]
        else:
            with pytest.raises(ServerChanged, match="no merger has them"):
                await model.upload(version)
    finally:
        model.close()


async def test_where_others_merge_a_leader_sees_that_everything_is_there():
    spec, gone = make_spec("shared"), []

    async def has(claim):
        return claim not in gone

    model = GlobalModel(spec, SimpleNamespace(has=has), roster=SimpleNamespace(names=["one"]))
    layout = layout_for(spec, [("a", (3,)), ("b", (3,))])
    try:
        await model.load(layout, CLAIMS[:2])
        assert model.layout is layout
        assert [(version.claims, version.is_here) for version in model.versions] == [(of, False) for of in CLAIMS[:2]]
        gone.append(CLAIMS[1]["theta"])
        with pytest.raises(BlobMissing, match=f"a payload of the model \\({gone[0].id}\\) is missing"):
            await model.load(layout, CLAIMS[:2])
    finally:
        model.close()


async def test_a_merger_uploads_drops_installs_and_releases_on_request():
    versions, uploaded = [Version(np.zeros(3, np.float32), None, dict(claims)) for claims in CLAIMS], []

    async def upload_again(*arguments):
        uploaded.append(arguments)

    backend, offer = LocalBackend(make_spec("shared"), None), an_offer()
    backend.upload_again = upload_again
    for sender, fragment, base in (("dropped", 0, 4), ("stale", 0, 3), ("kept", 0, 4), ("released", 1, 3)):
        message = offer.message.model_copy(update={"fragment": fragment, "base": base})
        backend.buffered[sender, b""] = Verified(replace(offer, message=message), np.ones(3))
    handler = RequestHandler(backend, ModelVersions(LAYOUT, versions[:2], {}))
    handler._prepared.update({0: {7: versions[2]}, 1: {8: versions[3]}})
    assert await handler.handle(protocol.UploadRequest(CLAIMS[3], ["theta"])) is True
    assert uploaded == [(versions[3], ["theta"])]
    await handler.handle(protocol.DropRequest("dropped", b""))
    await handler.handle(protocol.InstallRequest(0, 9, 3))  # Another merger merged this round.
    assert handler.model.versions[0] is versions[0]
    await handler.handle(protocol.InstallRequest(0, 7, 3))
    assert handler.model.versions[0] is versions[2]
    await handler.handle(protocol.ReleaseRequest(1))
    assert (here(handler.model.versions), list(backend.buffered)) == ([True, False], [("kept", b"")])
    assert await handler.handle(protocol.UploadRequest(CLAIMS[3], None)) is False
    backend.close()


async def test_a_merger_replies_with_the_result_or_error_if_a_reply_is_expected(monkeypatch):
    process, sent = MergerProcess(RunUrl.parse("redis://127.0.0.1:0/0?run=shared"), "one"), []

    async def send(report):
        sent.append((*unpack(protocol.encode_report("", "", report))[2:], sorted(process._busy)))

    async def merge(model, order):
        assert (order.fragment, order.base) == (0, 3)
        assert model.versions[0].is_here == (order.round in (7, 8)), "only the requested base is kept"
        match order.round:
            case 7:
                raise PartsUnread("expired", [("w", b"1-0", True)])
            case 8:
                return "not finite"
            case 9:
                return Version.stored(CLAIMS[2], 0)
        raise BlobMissing("a chunk is gone")

    versions = [Version(np.zeros(3, np.float32), None, dict(CLAIMS[index])) for index in (0, 3)]
    process._handler = RequestHandler(SimpleNamespace(merge=merge), ModelVersions(LAYOUT, versions, {}))
    monkeypatch.setattr(process, "_send", send)
    for number, before in ((7, 0), (8, 0), (9, 1), (10, 1), (0, 1)):
        process._busy.add(number)
        await process._answer(number, protocol.MergeRequest(number, 0, 3, [], CLAIMS[before]))
    assert sent == [
        (7, [None, "expired", ["w", b"1-0", True]], "", [7]),
        (8, [None, "not finite"], "", [8]),
        (9, [{"theta": CLAIMS[2]["theta"].model_dump()}, ""], "", [9]),
        (10, "a chunk is gone", "BlobMissing", [10]),
    ]
    assert not process._busy
    assert [version.claims for version in versions] == [CLAIMS[1], CLAIMS[3]]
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
        assert (process._term, process._handler) == ("", None), "there is nothing to follow anybody with"
    await process._follow("2:a")
    first = process._handler
    assert (process._term, first.model.layout, here(first.model.versions)) == ("2:a", layout, [False, False])
    assert (first.backend.spec, first.backend.payloads, [version.exact for version in first.model.versions]) == (
        spec,
        None,
        [0, 0],
    )
    first.model.versions[:] = kept = [Version(np.ones(3, np.float32), None) for _ in range(2)]
    process._busy.add(7)
    await process._follow("3:b")
    assert process._handler is not first
    assert (process._handler.model.versions, process._busy) == (kept, set())
    await process._follow("4:c")
    assert here(process._handler.model.versions) == [False, False]
    last = process._handler
    await process._follow("5:d")
    assert (process._term, process._handler) == ("5:d", last)
    last.backend.close()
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
    gone = "two is gone: other mergers take over its fragments"
    assert lost == {
        0.0: (["one", "two"], None),
        **{at / 2: (["one", "two"], None) for at in range(1, 6)},
        3.0: (["one"], gone),
        3.5: (["one"], gone),
        10.0: (["one"], gone),
    }
    assert caplog.messages == ["merger two is gone"]
    assert roster.names == ["one"], "it has not been silent for long since the server is back"


def heard(name, number=0, answer=(), wrong="", release=VERSION):
    """What a merger writes, as it is read."""
    return {FIELD: pack([name, release, number, answer, wrong])}


@pytest.fixture
def roster():
    made = Roster(SimpleNamespace(keys=Keys("run")))
    made.sizes = [1, 1]
    return made


def test_a_merger_of_another_release_gets_nothing_and_nor_does_who_is_none(roster, caplog):
    for said in (heard("one"), *2 * [heard("old", release="0.0.1")], {b"m": b"\xc1"}, {b"x": b""}):
        roster._receive(said, 0.0)
    assert roster.names == ["one"]
    stranger = f"ignoring a malformed merger message on {Keys('run').mergers}"
    refused = f"ignoring merger old: it runs release 0.0.1, and this synchronizer runs {VERSION}"
    assert caplog.messages == [refused, stranger, stranger]


async def test_an_answer_is_theirs_and_so_is_what_was_wrong(roster, monkeypatch):
    async def send(name, number, request):
        roster._receive(
            heard(name, number, "gone", "BlobMissing") if request.fragment else heard(name, number, "done"), 0.0
        )

    monkeypatch.setattr(roster, "_send", send)
    assert await roster.ask(0, protocol.ReleaseRequest(0)) is None, "nobody merges for us"
    roster._receive(heard("one"), 0.0)
    assert await roster.ask(0, protocol.ReleaseRequest(0)) == "done"
    with pytest.raises(BlobMissing, match="gone"):
        await roster.ask(0, protocol.ReleaseRequest(1))
    assert not roster._waiting


async def test_a_call_that_was_lost_is_made_again_and_one_that_takes_long_is_not(roster, monkeypatch):
    """A server that is replaced may lose calls: whoever was asked says what it is at work on. Who leaves is not asked
    any more."""
    asked = []

    async def send(name, number, request):
        asked.append(name)
        later = roster._waiting[number].since + rosters.SILENT_S + 1
        match len(asked):
            case 1:
                roster._receive(heard(name, answer=[number]), later)
                assert not roster._waiting[number].answer.done(), "it is at work on that"
                roster._receive(heard(name, answer=[]), later - 2)
                assert not roster._waiting[number].answer.done(), "it may not have read it yet"
                roster._receive(heard(name, answer=[]), later)
            case 2:
                roster._receive(heard("two"), later)
                roster._receive(heard(name, -1), later)
            case 3:
                roster._receive(heard(name, number, "done"), later)

    monkeypatch.setattr(roster, "_send", send)
    roster._receive(heard("one"), 0.0)
    assert await roster.ask(0, protocol.ReleaseRequest(0)) == "done"
    assert asked == ["one", "one", "two"]
