"""The journal: what a core was given, replayed; the first difference is named."""

from __future__ import annotations

import asyncio
import json
import zlib
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgpack
import pytest
from typer.testing import CliRunner

from anabranch._util.recordings import AGAIN_S, SEGMENTS, read_frames, segments
from anabranch.cli import app
from anabranch.errors import UsageError
from anabranch.orchestrator.core import instructions as do
from anabranch.orchestrator.core.port import Decisions
from anabranch.orchestrator.core.rounds import credit, outcomes
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.replay import journal
from anabranch.orchestrator.replay.decisions import replay_decisions
from anabranch.orchestrator.replay.journal import FOLDER, Journal, JournaledCore
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.messages import Capacity, JobRecipe, RangeRequest
from anabranch.simulate.engine import Engine
from anabranch.workers.member.synthetic import Pace, SyntheticWorker
from tests.conftest import ServerFactory
from tests.support.core.bench import Bench, make_spec, one
from tests.support.faults.lives import Stored, at_work, stored_run, zygote
from tests.support.harness import make_spec as make_spec_of
from tests.support.wait import wait_until


class Recorded(Bench):
    """A bench whose cores write a journal."""

    def __init__(self, directory: Path, limit_bytes: int = 2**24) -> None:
        self.journal = Journal(directory, limit_bytes)
        super().__init__(make_spec(quorum=2))

    def make_engine(self, state: State) -> Engine:
        return Engine(state, self, lambda state: JournaledCore(state, self.journal, "a test"))


def some_life(bench: Bench) -> None:
    """Members come, train, are merged, and go."""
    bench.worker("a")
    bench.worker("b")
    for _ in range(3):
        bench.steps(a=2, b=2)
        for round_ in list(bench.state.rounds.values()):
            said = [*bench.contribute("a", round_.fragment), *bench.contribute("b", round_.fragment)]
            bench.merge(one(do.Merge, said))
    bench.leave("b")
    bench.elapse(4.0)


def test_the_same_events_give_the_same_decisions(tmp_path: Path) -> None:
    bench = Recorded(tmp_path)
    some_life(bench)
    bench.journal.close()
    [path] = segments(tmp_path / FOLDER)
    progress: list[tuple[Path, int]] = []
    watched: Counter[str] = Counter()
    again = replay_decisions(
        [path],
        lambda path, so_far: progress.append((path, so_far.decisions)),
        lambda core, what, now: watched.update([type(what).__name__ if isinstance(what, Decisions) else "event"]),
    )
    frames = Counter(frame[0] for frame in read_frames(path))
    events, batches, decisions = frames[journal.EVENT], frames[journal.TAKEN], len(bench.log)
    assert vars(again) == {
        "difference": None,
        "segments": 1,
        "terms": 1,
        "events": events,
        "batches": batches,
        "decisions": decisions,
    }
    assert decisions > 30
    assert again.summary == f"identical: {decisions} decisions in {batches} batches over {events} events, 1 term"
    assert progress == [(path, decisions)]
    assert watched == {"event": events, "Decisions": batches}


def test_another_leader_begins_from_the_state_recorded_there(tmp_path: Path) -> None:
    bench = Recorded(tmp_path)
    some_life(bench)
    for life in range(2, 4):
        state = bench.reload()
        state.nonce = f"leader-{life}"
        bench.engine.succeed(state)
        bench.elapse(3.0)
    bench.journal.close()
    again = replay_decisions(segments(tmp_path / FOLDER))
    assert again.difference is None
    assert (again.terms, again.segments) == (3, 3)


def test_it_is_bounded_and_each_segment_stands_alone(tmp_path: Path) -> None:
    bench = Recorded(tmp_path, limit_bytes=SEGMENTS * 1024)
    bench.worker("a")
    while len(segments(tmp_path / FOLDER)) < SEGMENTS or segments(tmp_path / FOLDER)[0].name.startswith("00000001"):
        bench.steps(a=1)
        bench.elapse(2.0)
    bench.journal.close()
    found = segments(tmp_path / FOLDER)
    assert len(found) == SEGMENTS
    assert all(path.stat().st_size < 8 * 1024 for path in found)
    assert replay_decisions(found).difference is None
    assert replay_decisions(found[3:5]).difference is None


def three_segments(directory: Path) -> list[Path]:
    """Of one term."""
    bench = Recorded(directory, limit_bytes=SEGMENTS * 1024)
    bench.worker("a")
    while len(segments(directory / FOLDER)) < 3:
        bench.steps(a=1)
        bench.elapse(2.0)
    bench.journal.close()
    return segments(directory / FOLDER)


@pytest.mark.slow
def test_a_job_replays_across_segments(tmp_path):
    bench = Recorded(tmp_path, limit_bytes=SEGMENTS * 4096)
    request = RangeRequest(
        incarnation=bench.worker("a").incarnation,
        items=1000,
        fingerprint="a" * 16,
        wanted=1,
        after=0,
        recipe=JobRecipe(steps=1000, batch=8, averaged=True),
        capacity=Capacity(least=1, most=8, grain=1),
    )
    bench.say("a", request)
    while len(segments(tmp_path / FOLDER)) < 3:
        bench.steps(a=1)
        bench.elapse(2.0)
    bench.journal.close()
    assert replay_decisions(segments(tmp_path / FOLDER)).difference is None


def test_states_at_the_seam_of_two_segments_are_compared(tmp_path: Path) -> None:
    first, second, third, *_ = three_segments(tmp_path)
    second.unlink()
    difference = replay_decisions([first, third]).difference
    assert difference is not None
    assert "differs from the final state of the previous segment" in difference
    assert replay_decisions([first, second, third]).difference is None, "a run that goes on removed it meanwhile"


def change(path: Path, edit: Callable[[list[Any]], None]) -> None:
    """Rewrite a segment with its frames changed."""
    found = list(read_frames(path))
    edit(found)
    path.write_bytes(zlib.compress(b"".join(msgpack.packb(frame) for frame in found)))


def decided(found: list[list[Any]], kind: str) -> list[Any]:
    """The first recorded decision of this kind."""
    return next(said for frame in found if frame[0] == journal.TAKEN for said in frame[2] if said[0] == kind)


@pytest.mark.parametrize(
    ("what", "kind", "words"),
    [
        ("kind", "Merge", "”, but the replay decides Merge “all arrived"),
        ("content", "Tell call", "Tell call “b made 2 steps (H/P = 2)” has different content in the replay: Send("),
        ("missing", "Tell merged", "Tell merged “all arrived after"),
        ("invented", "Tell merged", "the journal has Tell stop “no”, which the replay does not decide"),
        ("unasked", "", "at 0.000 s the replay decides nothing, but the journal has 1 decisions"),
        ("headless", "", "it does not begin with a state"),
    ],
)
def test_the_first_difference_is_named(tmp_path: Path, what: str, kind: str, words: str) -> None:
    bench = Recorded(tmp_path)
    some_life(bench)
    bench.journal.close()
    [path] = segments(tmp_path / FOLDER)

    def edit(found: list[list[Any]]) -> None:
        if what == "headless":
            del found[0]
        elif what == "unasked":
            found.insert(1, [journal.TAKEN, False, [["Tell stop", "no", 1]]])
        elif what in ("missing", "invented"):
            said = next(f[2] for f in found if f[0] == journal.TAKEN and any(s[0] == kind for s in f[2]))
            said[:] = said[:-1] if what == "missing" else [*said, ["Tell stop", "no", 1]]
        else:
            at = 0 if what == "kind" else 2
            decided(found, kind)[at] = "Drop" if what == "kind" else 12345

    change(path, edit)
    done = replay_decisions([path])
    assert done.difference is not None
    assert words in done.difference, done.difference
    assert done.summary.startswith("first difference, after ")
    result = CliRunner().invoke(app, ["replay", "decisions", str(tmp_path)])
    assert result.exit_code == 1
    assert words in result.output
    told = CliRunner().invoke(app, ["replay", "decisions", str(tmp_path), "--json"])
    assert words in json.loads(told.stdout)["difference"], "one document, for other programs"


def test_a_reason_may_differ_but_not_the_decision(tmp_path, monkeypatch):
    def refuse_c(reason):
        monkeypatch.setattr(
            credit, "excessive_norm", lambda state, member, *_: reason if member.name == "c" else None
        )

    refuse_c("old")
    bench = Recorded(tmp_path)
    for name in "abc":
        bench.worker(name)
    bench.steps(a=2, b=2, c=2)
    bench.merge(one(do.Merge, [order for name in "cab" for order in bench.contribute(name, 0)]))
    bench.journal.close()
    refuse_c("new")
    paths = segments(tmp_path / FOLDER)
    assert replay_decisions(paths).difference is None
    refusal = outcomes.RefusedAnswer
    monkeypatch.setattr(outcomes, "RefusedAnswer", lambda tokens, *rest: refusal(tokens + 1, *rest))
    assert "Book “new” has different content" in replay_decisions(paths).difference


def test_a_segment_that_a_crash_cut_short_is_read_up_to_there(tmp_path: Path) -> None:
    bench = Recorded(tmp_path)
    some_life(bench)
    bench.journal.close()
    [path] = segments(tmp_path / FOLDER)
    whole = replay_decisions([path])
    path.write_bytes(path.read_bytes()[:-200])
    part = replay_decisions([path])
    assert part.difference is None
    assert 0 < part.events < whole.events


def test_without_a_journal_it_says_where_one_comes_from(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="--dir RUN write RUN/journal"):
        replay_decisions(segments(tmp_path / FOLDER))


def test_a_full_disk_ends_the_journal_and_nothing_else(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / FOLDER).write_text("a file where the folder should be")
    bench = Recorded(tmp_path)
    some_life(bench)
    assert bench.state.counts["all arrived"] >= 1
    assert [record.message for record in caplog.records if "cannot be written" in record.message]


def test_once_there_is_room_again_the_journal_goes_on_after_a_gap(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In the same term, which may last for weeks; what was not written is no difference."""
    bench = Recorded(tmp_path)
    some_life(bench)

    def full(data: bytes) -> None:
        raise OSError("no space left")

    with monkeypatch.context() as patch:
        patch.setattr(bench.journal, "_write", full)
        bench.worker("c")
        bench.elapse(3 * AGAIN_S)
        assert not bench.journal.open
    assert len(segments(tmp_path / FOLDER)) == 1, "what cannot be written takes no older one's place"
    bench.elapse(AGAIN_S + 4.0)
    assert bench.journal.open
    bench.worker("d")
    bench.journal.close()
    first, second = segments(tmp_path / FOLDER)
    done = replay_decisions([first, second])
    assert (done.difference, done.segments, done.terms) == (None, 2, 1)
    assert done.events > replay_decisions([first]).events


def test_where_nothing_can_be_read_nothing_is_the_same(tmp_path: Path) -> None:
    (tmp_path / FOLDER).mkdir()
    (tmp_path / FOLDER / "00000001.frames.z").write_bytes(b"damaged")
    result = CliRunner().invoke(app, ["replay", "decisions", str(tmp_path)])
    assert result.exit_code != 0
    assert isinstance(result.exception, UsageError | SystemExit)
    with pytest.raises(UsageError, match="nothing was compared"):
        replay_decisions(segments(tmp_path / FOLDER))


# --- a real run -------------------------------------------------------------------------------------------


async def test_a_run_in_which_worker_leader_and_server_are_killed_is_decided_the_same_again(
    server_factory: ServerFactory, run_name: str, tmp_path: Path
) -> None:
    server = server_factory(appendfsync="always")
    url = RunUrl.parse(f"{server.url}?run={run_name}")
    spec = make_spec_of(run_name, rounds={"quorum": 2})
    directory = tmp_path / "run"
    directory.mkdir()
    a, b, c = (SyntheticWorker(url, name, Pace(step_s=0.005)) for name in ("a", "b", "c"))
    with zygote() as mother:
        async with stored_run(url) as stored, at_work({"a": a, "b": b}):
            life = mother.begin(url, spec, directory)
            async with at_work({"c": c}):
                await goes_on(stored)
            await books_closed(stored, "c")
            await goes_on(stored)
            await mother.kill(life)
            life = mother.begin(url, spec, directory)
            await goes_on(stored)
            await asyncio.to_thread(server.kill)
            await asyncio.to_thread(server.start)
            await goes_on(stored)
            await mother.kill(life)
    done = replay_decisions(segments(directory / FOLDER))
    assert done.difference is None, done.difference
    assert done.terms >= 3
    taken = [
        frame for path in segments(directory / FOLDER) for frame in read_frames(path) if frame[0] == journal.TAKEN
    ]
    kinds = [said[0] for frame in taken for said in frame[2]]
    assert kinds.count("Tell merged") >= 8
    assert {"NewTimeline", "Tell call", "Tell closed"} <= set(kinds)


async def goes_on(stored: Stored, rounds: int = 2) -> None:
    versions = await stored.versions()
    await stored.reach(max(versions, default=0) + rounds)


async def books_closed(stored: Stored, name: str) -> None:
    async def closed() -> bool:
        return any(event["kind"] == "closed" and event["name"] == name for event in await stored.event_log())

    await wait_until(closed, f"the books of {name} are closed")
