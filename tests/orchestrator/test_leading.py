"""What a synchronizer does from one term to the next, and a term with what was decided, without a server."""

from __future__ import annotations

import asyncio
import logging
from contextlib import asynccontextmanager, nullcontext
from dataclasses import fields
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from anabranch.checkpoints.reading import Restored
from anabranch.errors import CommandRefused, Fenced, ServerChanged, ServerUnfit
from anabranch.orchestrator import synchronizer as module
from anabranch.orchestrator.context import Context
from anabranch.orchestrator.core import events as ev
from anabranch.orchestrator.core import instructions as do
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.options import LeadOptions
from anabranch.orchestrator.reporting.history import RunHistory
from anabranch.orchestrator.storage.loading import pack_stored, put_back
from anabranch.orchestrator.storage.stored_run import Stored
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.orchestrator.term import Term
from anabranch.queue.client.scripts import LeaseHolder, PayloadMissing, WriteRefused, Written
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.records import RunRecord
from anabranch.spec import MergeSpec
from tests.support.core.bench import Bench, claim
from tests.support.core.bench import make_spec as make_core_spec
from tests.support.harness import make_spec

URL = RunUrl.parse("redis://127.0.0.1:0/0?run=mine")  # no port: nothing is reached


async def test_a_term_is_given_everything_that_outlives_it(tmp_path, monkeypatch):
    options = LeadOptions(init=Path("w"), payloads="7001", advertised_payloads="7002", archive_mb=1)
    mine, given = Synchronizer(URL, make_spec("mine"), directory=tmp_path, options=options), []
    mine.fresh, mine.saw_model, mine._lost, mine._memory = False, True, True, object()

    async def load_run(*what):
        given.extend(what)
        raise Fenced("another one leads")

    monkeypatch.setattr(module, "load_run", load_run)
    own = {name: object() for name in ("redis", "instance", "writer", "stack")}
    with pytest.raises(Fenced, match="another one leads"):
        await mine._lead(own["redis"], own["instance"], own["writer"], 60.0, own["stack"])
    context, memory = given
    assert memory is mine._memory
    told = {
        name: getattr(mine, name)
        for name in (
            "url",
            "spec",
            "init",
            "payloads",
            "clock",
            "event_log",
            "journal",
            "archive",
            "checkpoints",
            "outages",
            "metrics",
            "replicas",
            "stopped",
            "changed",
        )
    }
    told |= {**own, "advertised_payloads": "7002", "fresh": False, "saw_model": True, "lost": True}
    told |= {"pinned": frozenset(), "applied": frozenset(), "write_budget": 0.0, "stay": False}
    told["snapshots"] = mine.snapshots
    assert (mine.payloads, mine.init) == ("7001", Path("w"))
    assert None not in (mine.journal, mine.archive, mine.checkpoints)
    found = {field.name: getattr(context, field.name) for field in fields(Context) if field.name != "tasks"}
    assert found.pop("ended").is_set(), "also when the term ends with an error"
    assert found == told
    for kept in (mine.event_log, mine.journal, mine.archive):
        kept.close()


async def test_a_server_that_forgets_again_and_again_is_written_to_less_often(monkeypatch, caplog):
    """The third time in short order it is said, and what is waited grows up to a limit."""
    monkeypatch.setattr(module, "FIRST_WAIT_S", 0.001)
    monkeypatch.setattr(module, "LONGEST_WAIT_S", 0.0015)
    mine = Synchronizer(URL)
    for lasted_s in (1.0, 1.0, 1.0, 1.0, module.QUICK_S, 1.0):
        await mine._back_off(lasted_s)
        assert mine._standing_still is None
    said = "the server lost acknowledged writes or was restarted {} times in quick succession: waiting up to {} s"
    assert [line.partition(";")[0] for line in caplog.messages] == [said.format(3, 0.001), said.format(4, 0.0015)]
    assert mine.changed.is_set()
    assert mine.known.is_set()


async def test_who_stands_by_says_for_whom_and_takes_over(monkeypatch, caplog):
    """First the server has to be fit."""
    caplog.set_level(logging.INFO, "anabranch.synchronizer")
    monkeypatch.setattr(module, "UNFIT_S", 0.0)
    evicts = {"redis_version": "7.4.0", "maxmemory_policy": "allkeys-lru"}
    infos, holders = (
        [evicts, evicts],
        [LeaseHolder("one", 0.0), LeaseHolder("one", 0.0), LeaseHolder("two", 0.0), None],
    )
    mine, born, states = Synchronizer(URL), [False, CommandRefused("no", "WRONGTYPE")], []

    async def look(redis):
        states.append(mine.trouble and mine.trouble.kind)
        return infos.pop(0) if infos else {"redis_version": "7.4.0"}

    async def acquire(lease_s):
        assert lease_s == 4.0
        states.append((mine.standby_for, mine.fresh, mine.saw_model))
        return holders.pop(0)

    async def hexists(key, field):
        assert (key, field) == (mine.keys.state, "fragment:0")
        if isinstance(said := born.pop(0), Exception):
            raise said
        return said

    monkeypatch.setattr(module, "look", look)
    redis, writer = SimpleNamespace(hexists=hexists), SimpleNamespace(acquire=acquire, epoch=7)
    await mine._stand_by(redis, writer, 4.0)
    assert states == [
        None,
        "unfit server",
        "unfit server",
        (None, True, False),
        None,
        ("one", False, False),
        None,
        ("one", False, True),
        None,
        ("two", False, True),
    ]
    assert (mine.standby_for, born) == (None, [])
    assert caplog.messages[1:] == [
        "the server passes the preflight check again",
        "standby: run mine is led by one",
        "standby: run mine is led by two",
        "leading run mine, epoch 7",
    ]
    born.append(CommandRefused("not permitted", "NOPERM"))
    with pytest.raises(CommandRefused, match="not permitted"):
        await mine._is_initialized(redis)


@pytest.mark.parametrize(
    ("error", "memory", "lost"),
    [
        (ServerChanged("it went back"), "what it held", True),
        (ServerUnfit("it evicts"), "what it held", False),
        (Fenced("another leads"), None, False),
    ],
)
async def test_what_a_term_leaves_to_the_next_depends_on_how_it_ended(error, memory, lost, monkeypatch):
    mine, done = Synchronizer(URL), []

    async def work(*given):
        pass

    async def lead(redis, instance, writer, lease_s, stack):
        done.append((instance.run_id, writer.epoch, lease_s))
        mine.term = SimpleNamespace(
            core=SimpleNamespace(state=SimpleNamespace(initialized=True)), memory=lambda: "what it held"
        )
        raise error

    async def renew(writer, lease_s):
        done.append(f"the lease lasts {lease_s} s")

    monkeypatch.setattr("anabranch.orchestrator.synchronizer.FencedWriter.renew", renew)
    for name, stand_in in {"_stand_by": work, "_lead": lead}.items():
        monkeypatch.setattr(mine, name, stand_in)
    with pytest.raises(type(error)):
        await mine._one_term()
    release = [] if lost else ["the lease lasts 0 s"]  # A leader keeps it while it restores the run.
    assert done == [(None, 0, make_core_spec().leader.lease_s), *release]
    assert (mine._memory, mine._lost, mine.saw_model, mine.fresh, mine.term) == (memory, lost, True, False, None)


async def test_a_server_that_is_replaced_under_a_standby_is_no_trouble(monkeypatch):
    mine = Synchronizer(URL)

    async def stand_by(*given):
        raise ServerChanged("it was started again")

    monkeypatch.setattr(mine, "_stand_by", stand_by)
    await mine._one_term()
    assert (mine._lost, mine.fresh) == (False, True)


# --- a term -------------------------------------------------------------------------------------------------


def version(name):
    return SimpleNamespace(name=name, claims={"theta": name})


@pytest.mark.parametrize(("names_versions", "again"), [(False, "p"), (True, "pvn")])
async def test_what_ran_out_before_it_was_kept_is_uploaded_again(names_versions, again):
    """Of versions that stand only if they are named for the first time: an end would delete the model."""
    answers, uploaded, kept = [PayloadMissing("a chunk"), Written(7, repeat=False)], [], []
    writer = SimpleNamespace(lasting={"a"})

    async def write(transaction):
        assert transaction == "all of it"
        if isinstance(answer := answers.pop(0), Exception):
            raise answer
        return answer

    async def upload_again(one):
        uploaded.append(one.name)

    async def persist(action, what, bounded=True):
        assert bounded is (what == "write")
        return await action()

    @asynccontextmanager
    async def keeping(claims, ttl_s):
        kept.append((claims, ttl_s))
        yield

    writer.write = write
    model = SimpleNamespace(
        versions=[version("v")],
        prepared={3: version("p")},
        uncommitted=SimpleNamespace(versions=[version("n")]),
        blobs=SimpleNamespace(keeping=keeping),
        spec=make_spec("r", limits={"blob_ttl_s": 70.0}),
        upload_again=upload_again,
    )
    metrics = SimpleNamespace(writing=SimpleNamespace(time=nullcontext))
    term = SimpleNamespace(
        _context=SimpleNamespace(writer=writer, persist=persist, metrics=metrics), global_model=model
    )
    term._upload_again = lambda **how: Term._upload_again(term, **how)
    assert (await Term._store(term, "all of it", names_versions=names_versions)).broadcast == 7
    assert uploaded == list(again)
    assert kept == [(list(again), 70.0)]
    assert not writer.lasting
    answers.append(WriteRefused("fragment:0 exists"))
    with pytest.raises(ServerChanged, match=r"another process wrote to the run \(fragment:0 exists\)"):
        await Term._store(term, "all of it", names_versions=names_versions)


def test_what_follows_from_a_batch_once_it_is_stored():
    done, stopped = [], asyncio.Event()

    def note(what):
        return lambda *given, **named: done.append((what, *given, *named.items()))

    term = SimpleNamespace(
        global_model=SimpleNamespace(
            install=note("install"),
            install_initial=note("install initial"),
            prepared={7: SimpleNamespace(merge_s=2.0, upload_s=0.5)},
        ),
        _bottleneck=SimpleNamespace(committed=note("timed")),
        _inbox=SimpleNamespace(inboxes=SimpleNamespace(forget=note("forget"), follow=note("follow"))),
        _checkpoints=SimpleNamespace(begin=note("checkpoint")),
        _context=SimpleNamespace(stopped=stopped),
        _members=lambda: {"a"},
        core=SimpleNamespace(state=SimpleNamespace(job=None)),
    )
    welcome = messages.Welcome(name="d", nonce=bytes(16), incarnation=4)
    decided = [
        do.Birth("", "0-a"),
        do.Commit("", 7, 1, 3),
        do.CloseBooks("", 1, "a", 0, (), last_of_name=False),
        do.CloseBooks("", 2, "b", 0, (), last_of_name=True),
        do.ForgetInbox("", "c"),
        do.Send("", welcome),
        do.Send("", messages.Pause()),
        do.Checkpoint("", "ab", last=True),
    ]
    Term._follow_up(term, SimpleNamespace(instructions=decided), 0.25)
    assert done == [
        ("install initial",),
        ("timed", 1, 2.0, 0.75),
        ("install", 1, 7, 2),
        ("forget", "b"),
        ("forget", "c"),
        ("follow", "d", {"a"}),
        ("checkpoint", "ab", ("last", True)),
    ]
    assert not stopped.is_set()
    Term._follow_up(term, SimpleNamespace(instructions=[do.Ended("")]), 0.25)
    assert stopped.is_set()


async def test_a_term_that_ends_at_once_opens_nothing_and_one_with_time_saves_what_it_merged():
    done = []

    async def finish():
        done.append("it is saved")

    drained = asyncio.Event()
    drained.set()
    term = SimpleNamespace(
        _events=SimpleNamespace(put_nowait=lambda event: done.append(type(event).__name__)),
        _drained=drained,
        _checkpoints=SimpleNamespace(begin=lambda: done.append("it is being saved"), finish=finish),
    )
    term.checkpoint = lambda: Term.checkpoint(term)
    await Term.drain(term, 0.0)
    assert done == []
    await Term.drain(term, 60.0)
    assert done == ["Draining", "it is being saved", "it is saved"]


class Over(Exception):
    """Nothing more happens."""


class Acting:
    """A term whose events a test says; `done` is what it does, in order."""

    def __init__(self, events, loaded=None, *, init=None, **state):
        self.done, self._events, self._broadcast = [], events, 0
        told = {"returned": None, "redefined": None, "restored": None, "broadcast": 0, "replaced": (), "unlogged": ()}
        self._loaded = SimpleNamespace(**{**told, **(loaded or {})})
        state = {"stopped": False, "initialized": True, "draining": False, "members": {}, "rounds": {}, **state}
        self.core = SimpleNamespace(state=SimpleNamespace(wants_plan=False, **state), step=self.note("step"))
        self._context = SimpleNamespace(
            instance=SimpleNamespace(run_id="life"),
            fresh=True,
            init=init,
            metrics=SimpleNamespace(receive=self.note("heartbeat")),
        )
        self._clock = SimpleNamespace(now=10.0, tick=self.tick)
        self._batch_writer = SimpleNamespace(opening=lambda *given: given)
        self._checkpoints = SimpleNamespace(begin=self.note("checkpoint"), resume=AsyncMock(), hold=Mock())
        self._background = SimpleNamespace(initialize_from_file=self.note("read"))
        self._deciding, self._drained = asyncio.Lock(), asyncio.Event()

    def note(self, what):
        return lambda *given, **named: self.done.append((what, *given, *named.values()))

    def tick(self):
        self._clock.now += 0.375
        return self._clock.now

    async def _next_events(self):
        if not self._events:
            raise Over
        return [self._events.pop(0)]

    async def _carry_out(self, *, everything=False, events=(), begun=None, unlogged=()):
        assert self._deciding.locked()
        self.done.append(("store", everything, *([begun, unlogged] if begun else [])))

    _open = Term._open

    async def act(self):
        with pytest.raises(Over):
            await Term._act(self)
        return self.done


async def test_a_term_begins_with_what_it_found_and_stores_figures_now_and_then():
    heartbeat = ev.Received("a", b"", messages.Progress.model_construct())
    events = [heartbeat, ev.MemorySeen(0.5), ev.MemorySeen(0.6), ev.MemorySeen(0.7), ev.Saved("here", last=True)]
    found = {
        "returned": "it went back",
        "redefined": "it was changed",
        "restored": (1, 2),
        "broadcast": 7,
        "replaced": ("old",),
        "unlogged": ("event",),
    }
    term = Acting(list(events), found)
    assert await term.act() == [
        ("step", ev.Returned("it went back"), 10.0),
        ("step", ev.Redefined("it was changed"), 10.0),
        ("step", ev.Started(True, init_given=False), 10.0),
        ("store", True, ("life", (1, 2), 7, ("old",)), ("event",)),
        ("step", heartbeat, 10.375),
        ("heartbeat", heartbeat.message, 10.375),
        ("store", False),
        ("step", events[1], 10.75),
        ("store", False),
        ("step", events[2], 11.125),
        ("store", True),
        ("step", events[3], 11.5),
        ("store", False),
        ("step", events[4], 11.875),
        ("store", True),
    ]
    assert not term._drained.is_set()


async def test_a_term_of_a_run_that_is_over_or_not_begun_does_what_is_left_to_do():
    first = ("step", ev.Started(True, init_given=True), 10.0), ("store", True, ("life", None, 0, ()), ())
    assert await Acting([], init="w", stopped=True).act() == [*first, ("checkpoint", True)]
    assert await Acting([], init="w", initialized=False).act() == [*first, ("read", "w")]
    for stage, drained in (("merging", False), ("collecting", True)):
        term = Acting([ev.Draining()], draining=True, rounds={7: SimpleNamespace(stage=stage)})
        await term.act()
        assert term._drained.is_set() is drained


@pytest.mark.parametrize(
    ("decided", "restored", "names_versions"),
    [([do.Commit("", 7, 1, 3)], None, False), ([do.Birth("", "0-a")], None, True), ([], (), True)],
)
async def test_what_is_decided_is_stored_before_anything_follows_from_it(decided, restored, names_versions):
    done, begun = [], "opening" if restored is not None else None

    def note(what, answer=None):
        def work(*given, **named):
            done.append((what, *given, *named.values()))
            return answer

        return work

    async def store(transaction, *, names_versions):
        done.append(("store", transaction, names_versions))
        return Written(9, repeat=False)

    batch = SimpleNamespace(instructions=decided, writes=True, everything=True)
    event_log = SimpleNamespace(unstored=None)
    term = SimpleNamespace(
        core=SimpleNamespace(take=note("take", batch), stored=note("stored")),
        _clock=SimpleNamespace(now=5.0),
        _start_at_once=note("begin"),
        _broadcast=3,
        _postponed=[],
        _loaded=SimpleNamespace(restored=restored),
        _store=store,
        _batch_writer=SimpleNamespace(describe=note("describe", ("all of it", ["event"])), shown="picture"),
        _context=SimpleNamespace(event_log=event_log, metrics=SimpleNamespace(stored=note("measure"))),
        _record=note("record"),
        _follow_up=lambda batch, write_s: done.append(("follow up", batch)),
        global_model=SimpleNamespace(),
        _bottleneck=SimpleNamespace(finding={"state": "slow merging"}.get),
    )
    term.core.state = "state"
    await Term._carry_out(term, everything=True, begun=begun, unlogged=["before"])
    assert done == [
        ("take", True),
        *(("begin", one, 5.0) for one in decided),
        ("describe", batch, 5.0, begun, ["before"]),
        ("store", "all of it", names_versions),
        ("measure", "picture"),
        ("record", ["event"]),
        ("follow up", batch),
        ("stored", batch, 9, 5.0),
    ]
    assert event_log.unstored == []
    assert term.global_model.bottleneck == "slow merging"
    done.clear()
    batch.writes = False
    await Term._carry_out(term)
    assert done == [("take", False), *(("begin", one, 5.0) for one in decided), ("stored", batch, 9, 5.0)]


# --- a copy that is put back --------------------------------------------------------------------------------


async def test_a_copy_takes_the_place_of_what_the_server_holds():
    spec = make_core_spec().model_copy(update={"merge": MergeSpec(outer_momentum=0.9)})
    bench, claims = Bench(spec, sizes=(10, 10)), [claim("_", bytes(32)), claim("_", b"n" * 32)]
    bench.worker("a")
    history = RunHistory()
    held = pack_stored(bench.state, 12, bench.now, history)
    layout = SimpleNamespace(fragments=[SimpleNamespace(exact=0, base="bf16"), SimpleNamespace(exact=2)])
    copy = Restored("there", {}, layout, ["t0", "t1"], ["m0", "m1"], held, [None, "g1"], [{}, {"theta": "c"}])
    made, later = [], State(bench.state.spec, "other", timeline="7-x", next_round=99, next_incarnation=88)

    async def upload(version):
        raise AssertionError("it is passed on")

    async def upload_all(versions, how):
        assert how is upload
        for version, of in zip(versions, claims, strict=True):
            made.append((version.theta, version.momentum, version.claims, version.exact, version.worker_weights))
            version.claims = {"theta": of.model_copy(update={"id": f"{len(made):x}"})}
        return versions

    model = SimpleNamespace(spec=bench.state.spec, upload_all=upload_all)
    stored = Stored(
        later,
        RunRecord(bench.state.spec, None, extra_slots=(5,)),
        broadcast=5,
        members=(3, 4),
        claims=(claims[0].model_copy(update={"id": "1"}), claims[0].model_copy(update={"id": "f"})),
    )
    copy.manifest["description"] = {"config": 7}
    loaded = await put_back(model, upload, stored, copy, "nonce", 40.0)
    assert made == [("t0", "m0", {}, 0, None), ("t1", "m1", {"theta": "c"}, 2, "g1")]
    assert model.description == copy.description == {"config": 7}
    state = loaded.state
    assert (state.timeline, state.next_round, state.next_incarnation) == ("7-x", 99, 88)
    assert [fragment.digest for fragment in state.fragments] == [claims[0].digest, claims[1].digest]
    assert [member.name for member in state.members.values()] == ["a"]
    assert loaded.record == RunRecord(model.spec, layout, description={"config": 7}, extra_slots=(5,))
    assert loaded.global_model is model
    assert (loaded.restored, [one.id for one in loaded.replaced]) == ((3, 4), ["f"])
    assert (loaded.broadcast, loaded.last_broadcast) == (7, 12)
