"""Who may say what where, and what the log makes of it."""

from __future__ import annotations

import logging
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import ResponseError

from anabranch.errors import CommandRefused, ReplyTooLong, ServerUnfit
from anabranch.orchestrator import inbox as module
from anabranch.orchestrator.core.events import MemorySeen, Received, Troubled, Unreadable
from anabranch.orchestrator.inbox import Inbox, InboxReader, read_entry
from anabranch.orchestrator.reporting.event_lines import log_event
from anabranch.queue.client.server_errors import MORE_CLIENTS
from anabranch.queue.client.streams import StreamEntry
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.messages import TYPES, encode
from tests.support.samples import FIELDS

OF_MEMBERS = {
    "contribution",
    "decline",
    "farewell",
    "init",
    "range_request",
    "register",
    "ready",
    "gradient_fragment",
    "step_report",
    "published",
    "state_offer",
    "state_request",
    "evaluated",
    "job_report",
    "proposal",
    "facts_request",
}
SAID = {"inbox": OF_MEMBERS, "progress stream": {"progress"}, "control stream": {"command"}}


def said(kind: str) -> bytes:
    """Any message of this type."""
    found: list[bytes] = []

    @settings(max_examples=1, database=None, derandomize=True)
    @given(st.fixed_dictionaries(FIELDS[kind]))
    def make(fields: dict[str, Any]) -> None:
        found.append(encode(TYPES[kind](**fields), "run"))

    make()
    return found[0]


@pytest.mark.parametrize("kind", TYPES)
def test_each_message_is_heard_where_it_belongs_and_nowhere_else(kind: str) -> None:
    data = said(kind)
    for stream, heard in SAID.items():
        event = read_entry(StreamEntry("x", b"1-0", {b"m": data}), stream, "w", "run")
        number = b"" if stream == "progress stream" else b"1-0"  # which nobody consumes
        if kind in heard:
            assert isinstance(event, Received)
            assert (event.sender, event.entry, event.data) == ("w", number, data)
        else:
            assert event == Unreadable("w", number, f"a {kind} message is not allowed in the {stream}")


def test_what_cannot_be_read_is_said_with_its_reason() -> None:
    for entry, why in (
        (StreamEntry("x", b"1-0", {}), "not valid msgpack"),
        (StreamEntry("x", b"1-0", {}, too_long=70_000), "an oversized entry of 70,000 bytes was skipped"),
    ):
        event = read_entry(entry, "inbox", "w", "run")
        assert isinstance(event, Unreadable)
        assert why in event.reason


def test_the_log_has_a_line_for_each_event_and_routine_only_on_request(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, logger="anabranch")
    merged = {"kind": "merged", "reason": "all arrived", "round": 7, "fragment": 2, "version": 3}
    for event in (
        merged,
        {"kind": "gone", "reason": "w left", "name": "w"},
        {"kind": "timeline", "reason": "writes were lost"},
        {"kind": "opened", "reason": "due", "round": 8},
        {"kind": "rejected", "reason": "late: by a round"},
    ):
        log_event(event, 4)
    assert [(record.levelname, record.getMessage()) for record in caplog.records] == [
        ("DEBUG", "✓ merged     r7 f2 v3      all arrived"),
        ("INFO", "✕ gone                     w left"),
        ("WARNING", "· timeline                 writes were lost"),
        ("DEBUG", "· opened     r8            due"),
        ("DEBUG", "✕ rejected                 late: by a round"),
    ]
    first, second = (vars(record) for record in caplog.records[:2])
    assert {key: first[key] for key in ("event", "epoch", "round", "fragment", "version")} == {
        "event": "merged",
        "epoch": 4,
        "round": 7,
        "fragment": 2,
        "version": 3,
    }
    assert second["member"] == "w"


# --- whose streams are read, and what is heard besides ----------------------------------------------------

KEYS = Keys("run")


def streams_of(*names: str) -> set[str]:
    return {KEYS.control} | {stream for name in names for stream in (KEYS.contributions(name), KEYS.progress(name))}


@pytest.mark.parametrize(("kind", "counted"), [("gradient_fragment", 0.2), ("step_report", 0.2), ("ready", 1.0)])
def test_the_answers_to_a_deal_count_less_against_an_inboxs_limit(kind: str, counted: float) -> None:
    reader = InboxReader(KEYS, 2)
    reader.follow("a", {"a"})
    stream = KEYS.contributions("a")
    allowance = reader._reader._allowances[stream]
    before = allowance._left
    assert reader._reader._is_next(stream, b"1-0")
    reader.events([StreamEntry(stream, b"1-0", {b"m": said(kind)})])
    assert before - allowance._left == pytest.approx(counted)


def test_strangers_are_read_as_long_as_there_is_room_and_members_always() -> None:
    reader, members = InboxReader(KEYS, 2), {"a"}
    for name in ("a", "a", "b", "a b", "_", "_x", "c"):  # of these, no name may have a space or begin so
        reader.announced(name, lambda: members)
    assert reader._reader.streams == streams_of("a", "b", "c")
    assert reader.count == 7
    reader.announced("d", lambda: members)
    assert reader._reader.streams == streams_of("a", "d"), "who never registered says again that it is there"
    entries = [
        StreamEntry(stream, b"1-0", {b"m": said("stop")}) for stream in (KEYS.progress("d"), KEYS.control, "gone")
    ]
    reason = "a stop message is not allowed in the"
    assert reader.events(entries) == [
        Unreadable("d", b"", f"{reason} progress stream"),
        Unreadable("", b"1-0", f"{reason} control stream"),
    ]


class Stage:
    """What an inbox is given; everything that it does about it is in `told`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, **context: Any) -> None:
        self.told: list[Any] = []
        for name in ("CHECK_SERVER_EVERY_S", "LONGEST_S"):
            monkeypatch.setattr(module, name, 0.0)
        outages = SimpleNamespace(note=lambda *said: self.told.append(said))
        queue: Any = SimpleNamespace(put_nowait=self.told.append)
        given: Any = SimpleNamespace(
            keys=KEYS, open=lambda *_: None, persist=self.persist, outages=outages, **context
        )
        self.inbox = Inbox(given, queue, lambda: {"a"}, 2, lambda: 0.25)

    async def persist(self, action: Any, what: str, **options: Any) -> Any:
        return await action()


async def test_the_server_is_looked_at_all_the_time(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """How full it is, who is there, and whether it may still hold a run."""
    caplog.set_level("INFO", "anabranch")
    well = {"redis_version": "7.4.0", "connected_clients": 10, "maxclients": 11}
    full = {**well, "maxclients": 10, "maxmemory": 1000, "used_memory": 900, "mem_not_counted_for_evict": 400}
    coming = [well, full, {}, {**full, "maxmemory_policy": "allkeys-lru"}]
    lengths, looked, entries = {KEYS.broadcast: 3, KEYS.event_log: 5, KEYS.control: 7}, [], dict[str, int]()

    async def look(redis: Any) -> Any:
        return coming.pop(0)

    async def xlen(key: str) -> int:
        return lengths[key]

    gauge = SimpleNamespace(labels=lambda name: SimpleNamespace(set=lambda value: entries.update({name: value})))
    monkeypatch.setattr(module, "look", look)
    stage = Stage(
        monkeypatch,
        redis=SimpleNamespace(xlen=xlen),
        metrics=SimpleNamespace(entries=gauge),
        replicas=SimpleNamespace(look=lambda *said: looked.append(said)),
        clock=SimpleNamespace(now=7.0),
    )
    await stage.inbox._watch_server()
    crowded = f"the server accepts no more clients (maxclients 10). {MORE_CLIENTS}"
    assert stage.told == [("clients", None), MemorySeen(0.25), ("clients", crowded), MemorySeen(0.5)]
    assert looked == [(well, 7.0), (full, 7.0)]
    assert entries == {"broadcast": 3, "tape": 5, "control": 7}
    assert "INFO is not permitted" in caplog.text
    with pytest.raises(ServerUnfit, match="allkeys-lru"):
        await stage.inbox._watch_server()


async def test_a_stream_that_is_none_any_more_is_left_and_all_others_are_read_on(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    types = {KEYS.progress("a"): b"string"}

    async def kind(key: str) -> bytes:
        return types.pop(key, b"stream")

    stage = Stage(monkeypatch, redis=SimpleNamespace(type=kind))
    await stage.inbox._drop_damaged(wrong := CommandRefused("wrong type", "WRONGTYPE"))
    assert stage.told == [Troubled("a stream key of a has the wrong type and is no longer read")]
    assert stage.inbox.inboxes._reader.streams == {KEYS.control, KEYS.contributions("a")}
    with pytest.raises(CommandRefused, match="wrong type"):
        await stage.inbox._drop_damaged(wrong)
    with pytest.raises(CommandRefused, match="not permitted"):
        await stage.inbox._drop_damaged(CommandRefused("not permitted", "NOPERM"))


async def test_joiners_are_listened_for_through_every_trouble(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A silent connection is tried, and made anew if it is dead; what is refused for good ends the term."""
    done = list[str]()
    knocks = [{"type": "message", "data": name} for name in (b"b", b"\xff", b"c")]
    lives: list[list[Any]] = [
        [{"type": "subscribe"}, knocks[0], None, {"type": "pong"}, knocks[1], None, None],
        [ReplyTooLong("too long")],
        [RedisConnectionError("gone")],
        [knocks[2], ResponseError("unknown command")],
    ]

    def pubsub() -> Any:
        coming = lives.pop(0)

        async def get_message(timeout: float) -> Any:
            done.append(f"listen {timeout:g}")
            if isinstance(said := coming.pop(0), Exception):
                raise said
            return said

        def note(what: str) -> Any:
            async def work(*words: str) -> None:
                done.append(" ".join([what, *words]))

            return work

        ways = {name: note(name) for name in ("subscribe", "ping", "aclose")}
        return SimpleNamespace(get_message=get_message, **ways)

    stage, redis = Stage(monkeypatch), SimpleNamespace(pubsub=pubsub)
    with pytest.raises(CommandRefused, match="the server refuses SUBSCRIBE"):
        await stage.inbox._listen(redis)
    assert stage.inbox.inboxes._reader.streams == streams_of("a", "b", "c")
    assert caplog.messages == ["a message of more than 8388608 bytes on the join channel was skipped"]
    begins, wait, reply = f"subscribe {KEYS.knock}", f"listen {module.SILENT_S:g}", f"listen {module.REPLY_S:g}"
    assert done == [
        begins,
        wait,
        wait,
        wait,
        "ping",
        reply,
        wait,
        wait,
        "ping",
        reply,
        "aclose",
        begins,
        wait,
        "aclose",
        begins,
        wait,
        "aclose",
        begins,
        wait,
        wait,
        "aclose",
    ]
