"""The event log: what happened, for the page now and in a file for ever."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest

from anabranch.orchestrator.core import instructions as do
from anabranch.orchestrator.reporting.event_log import FILE_NAME, EventLog, events_in, logged_event, parts, plain
from anabranch.queue.protocol import messages as msg
from tests.support.core.bench import Bench, claim, make_spec, one
from tests.support.core.broadcasts import MESSAGES


def lines(directory: Path) -> list[object]:
    return [json.loads(line) for line in (directory / FILE_NAME).read_text().splitlines()]


def event(number: int) -> dict[str, object]:
    return {"kind": "note", "reason": f"number {number}"}


def test_events_are_numbered_for_the_page_and_kept_in_the_file(tmp_path: Path) -> None:
    event_log = EventLog(tmp_path)
    for number in range(3):
        event_log.append(event(number))
    event_log.flush()
    assert lines(tmp_path) == [event(number) for number in range(3)]
    assert [item["number"] for item in event_log.recent] == [1, 2, 3]
    event_log.close()


def test_a_second_life_appends_and_remembers(tmp_path: Path) -> None:
    first = EventLog(tmp_path)
    first.append(event(1))
    first.close()
    second = EventLog(tmp_path)
    assert [item["reason"] for item in second.recent] == ["number 1"]
    second.append(event(2))
    second.close()
    assert lines(tmp_path) == [event(1), event(2)]
    assert [item["number"] for item in second.recent] == [1, 2]


def test_a_line_that_a_crash_cut_short_does_not_spoil_the_next(tmp_path: Path) -> None:
    path = tmp_path / FILE_NAME
    path.write_text(json.dumps(event(1)) + '\n{"kind": "no')
    event_log = EventLog(tmp_path)
    event_log.append(event(2))
    event_log.close()
    assert [item["reason"] for item in event_log.recent] == ["number 1", "number 2"]
    assert json.loads(path.read_text().splitlines()[-1]) == event(2)


def test_the_page_gets_the_last_few(tmp_path: Path) -> None:
    event_log = EventLog(None)
    for number in range(500):
        event_log.append(event(number))
    assert len(event_log.recent) == 200
    assert event_log.recent[-1]["number"] == 500
    event_log.flush()
    event_log.close()


def test_a_stamp_is_a_number_and_wall_clock_time_and_comes_first() -> None:
    stamped = EventLog(None).stamp(event(1))
    assert list(stamped) == ["id", "time", "kind", "reason"]
    assert stamped["time"] > 1.6e9


def test_only_the_owner_can_read_it(tmp_path: Path) -> None:
    EventLog(tmp_path).close()
    assert (tmp_path / FILE_NAME).stat().st_mode & 0o777 == 0o600


def test_the_file_is_bounded_and_the_end_of_it_is_never_lost(tmp_path: Path) -> None:
    limit, ends = 4000, 0
    event_log = EventLog(tmp_path, limit)
    for number in range(1, 301):
        event_log.append({"id": number, **event(number)})
        event_log.flush()
        sizes = [path.stat().st_size for path in parts(tmp_path)]
        assert sum(sizes) <= limit
        ends += sizes[-1] < 100
        if number % 7 == 0:  # whoever leads next reads on where this one ended, wherever that is
            event_log.close()
            event_log = EventLog(tmp_path, limit)
            assert event_log.last_id == number
            assert [e["id"] for e in event_log.recent] == kept(tmp_path)[-200:]
    event_log.close()
    assert ends > 3, "a new part was begun now and then"
    ids = kept(tmp_path)
    assert ids == list(range(ids[0], 301))
    assert [path.name for path in parts(tmp_path)] == [
        "tape.3.jsonl",
        "tape.2.jsonl",
        "tape.1.jsonl",
        FILE_NAME,
    ]
    assert {path.stat().st_mode & 0o777 for path in parts(tmp_path)} == {0o600}


def kept(directory: Path) -> list[int]:
    return [json.loads(line)["id"] for path in parts(directory) for line in path.read_text().splitlines()]


def test_what_the_stream_holds_is_not_written_again_after_a_part_was_begun(tmp_path: Path) -> None:
    stored = [{"id": number, **event(number)} for number in range(1, 41)]
    event_log = EventLog(tmp_path, 4000)
    event_log.catch_up(stored)
    event_log.close()
    (tmp_path / FILE_NAME).rename(tmp_path / "tape.1.jsonl")  # the last thing before a crash
    again = EventLog(tmp_path, 4000)
    before = kept(tmp_path)
    again.catch_up(stored)
    again.close()
    assert kept(tmp_path) == before


def test_without_a_limit_there_is_one_file(tmp_path: Path) -> None:
    event_log = EventLog(tmp_path, 0)
    for number in range(100):
        event_log.append(event(number))
    event_log.close()
    assert [path.name for path in parts(tmp_path)] == [FILE_NAME]
    assert len(lines(tmp_path)) == 100


def test_a_part_that_cannot_be_begun_does_not_end_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    event_log = EventLog(tmp_path, 400)
    event_log.append(event(0))

    def refuse(*_: object) -> None:
        raise PermissionError("no")

    with monkeypatch.context() as patched:
        patched.setattr(Path, "replace", refuse)
        for number in range(1, 20):
            event_log.append(event(number))
    event_log.close()
    assert len(lines(tmp_path)) == 20
    assert "tape.jsonl cannot be written: no" in caplog.messages


def test_what_a_full_disk_did_not_take_is_written_once_there_is_room(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    event_log = EventLog(tmp_path)
    place = event_log._file.fileno()
    room = os.dup(place)
    with open("/dev/full", "wb") as full:
        os.dup2(full.fileno(), place)
    for number in range(200):  # more than any buffer has
        event_log.append({**event(number), "why": 100 * "x"})
        event_log.flush()
        assert event_log.failing
    assert caplog.messages == ["tape.jsonl cannot be written: [Errno 28] No space left on device"]
    os.dup2(room, place)
    os.close(room)
    event_log.append(event(200))
    event_log.flush()
    assert not event_log.failing
    assert [item["reason"] for item in events_in(tmp_path)] == [f"number {number}" for number in range(201)]
    event_log.close()


def test_closing_twice_does_no_harm(tmp_path: Path) -> None:
    event_log = EventLog(tmp_path)
    event_log.close()
    event_log.close()


# --- from instructions to events --------------------------------------------------------------------------


def test_an_event_of_the_event_log_says_what_and_why() -> None:
    said = msg.Abandoned(round=3, fragment=1, base=4, reason="quorum 1/2")
    assert logged_event(do.Send("quorum 1/2", said, "abandoned")) == {
        "kind": "abandoned",
        "reason": "quorum 1/2",
        "round": 3,
        "fragment": 1,
        "base": 4,
    }


def test_an_event_has_the_whole_reason_though_members_get_a_short_one() -> None:
    said = msg.Abandoned(round=3, fragment=1, base=4, reason="x" * 160)
    event = logged_event(do.Send("x" * 1000, said, "abandoned"))
    assert event is not None
    assert len(event["reason"]) == 1000


def test_a_note_keeps_its_own_kind() -> None:
    assert logged_event(do.Note("a is back", "back", {"name": "a"})) == {
        "kind": "back",
        "reason": "a is back",
        "name": "a",
    }


def test_mechanics_are_not_in_the_event_log() -> None:
    leases = msg.Leases(incarnation=7, timeline="0-x")
    for instruction in (
        do.SetTimer("", "sweep", 0.5),
        do.Consume("", "a", ()),
        do.Merge("", 1, 0, 0, ()),
        do.Send("asked for", leases),
    ):
        assert logged_event(instruction) is None


INSTRUCTIONS: list[do.Instruction] = [
    *(do.Send("why", message, message.type) for message in MESSAGES),
    do.Birth("", "0-x"),
    do.NewTimeline("", "1-x", 1000),
    do.CloseBooks("closed", 7, "a", 5, ((10, 0, 2), (0, 3, 0)), True),
    do.Note("", "refused", {"incarnation": 7}),
]


@pytest.mark.parametrize("instruction", INSTRUCTIONS, ids=lambda value: type(value).__name__)
def test_every_event_of_the_event_log_is_plain_data(instruction: do.Instruction) -> None:
    event = logged_event(instruction)
    assert event is not None
    assert msg.unpack(msg.pack(event)) == event
    assert json.loads(json.dumps(event)) == event


def test_where_a_payload_lies_is_not_in_the_event_log() -> None:
    assert plain({"a": claim("a"), "b": (b"\x01", [claim("a").digest])}) == {"b": ["01", [(b"d" * 32).hex()]]}


def test_the_story_of_a_round_reads_off_the_event_log() -> None:
    bench = Bench(make_spec(quorum=2))
    bench.worker("a")
    bench.worker("b")
    bench.steps(a=2, b=2)
    bench.contribute("a")
    bench.merge(one(do.Merge, bench.contribute("b")))
    event_log = [event for i in bench.log if (event := logged_event(i)) is not None]
    assert [event["kind"] for event in event_log] == ["born", "joined", "joined", "opened", "merged"]
    assert event_log[-1]["reason"] == "all arrived after 0.00 s: 2 of 2"
    assert event_log[-1]["weights"] == [[1, 300, 3, 30000.0], [2, 300, 3, 30000.0]]


def test_whoever_reads_while_the_files_move_on_misses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The newest file is full, and gets another name, just as the reader has opened it."""
    event_log = EventLog(tmp_path, 4000)
    written = 0

    def fill_one() -> None:
        nonlocal written
        before = len(parts(tmp_path))
        while len(parts(tmp_path)) == before:
            written += 1
            event_log.append({"id": written, **event(written)})
        event_log.flush()

    fill_one()
    fill_one()
    known, opens = written, Path.open

    def opened(path: Path, *args: Any) -> Any:
        file = opens(path, *args)
        if written == known:
            fill_one()
        return file

    monkeypatch.setattr(Path, "open", opened)
    ids = [found["id"] for found in events_in(tmp_path)]
    event_log.close()
    assert written > known
    assert ids[:known] == list(range(1, known + 1))
