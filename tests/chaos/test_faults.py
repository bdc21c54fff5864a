"""Fault plans and what barriers make of them; and one short storm, for real."""

from __future__ import annotations

import asyncio
import inspect
import json
import signal
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import numpy as np
import pytest

from anabranch import cli
from anabranch.chaos import member, relay, report
from anabranch.chaos import storm as storms
from anabranch.chaos.barriers import JOINS_S, NOTICED_S, Away, elastic, rigid
from anabranch.chaos.faults import KINDS, LASTS_S, Fault, parse_kinds, plan
from anabranch.chaos.report import chaos, describe, left_alone, summary, under_faults
from anabranch.chaos.storm import Death, StatusSample, Storm, StormOptions
from anabranch.errors import AnabranchError, UsageError
from anabranch.queue.client.url import RunUrl
from anabranch.simulate.fleet import tiny_layout
from anabranch.workers.member.synthetic import NumpyStore, Pace
from tests.support.wait import wait_until


def test_the_same_seed_gives_the_same_faults() -> None:
    faults = plan(("kill", "stop", "kill-synchronizer"), 8, 36_000.0, 125.0, 3)
    assert faults == plan(("kill", "stop", "kill-synchronizer"), 8, 36_000.0, 125.0, 3)
    assert faults != plan(("kill", "stop", "kill-synchronizer"), 8, 36_000.0, 125.0, 4)
    assert len(faults) == pytest.approx(1250, rel=0.1)
    assert {fault.worker for fault in faults if fault.kind == "kill"} == set(range(8))
    assert all(fault.worker == -1 for fault in faults if fault.kind == "kill-synchronizer")
    assert all(LASTS_S[0] <= fault.lasts_s <= LASTS_S[1] for fault in faults if fault.kind == "stop")
    assert not any(fault.lasts_s for fault in faults if fault.kind == "kill")


def test_no_faults() -> None:
    assert plan(("kill",), 8, 3600.0, 0.0, 0) == []


def test_the_command_names_every_kind() -> None:
    assert ",".join(KINDS) in inspect.getsource(cli.studies.chaos)


def test_an_unknown_kind_of_fault_names_those_that_are_known() -> None:
    assert parse_kinds("stop, kill") == ("stop", "kill")
    with pytest.raises(UsageError, match="'flood' is unknown; allowed are kill, stop, "):
        parse_kinds("kill,flood")


def test_a_rigid_barrier_waits_and_begins_again_from_the_last_checkpoint() -> None:
    assert rigid([], 600.0) == 1.0
    assert rigid([Away(100.0, 110.0, lost=False)], 600.0) == pytest.approx(590 / 600)
    assert rigid([Away(100.0, 110.0, lost=True)], 600.0) == pytest.approx(590 / 600), "up to a checkpoint"
    assert rigid([Away(107.0, 110.0, lost=True)], 600.0) == pytest.approx(590 / 600), "7 s are done again"
    twice = [Away(100.0, 110.0, lost=True), Away(105.0, 120.0, lost=True)]
    assert rigid(twice, 600.0) == pytest.approx(580 / 600)


def test_an_elastic_barrier_stops_for_each_change_only() -> None:
    assert elastic([], 4, 600.0) == 1.0
    assert elastic([Away(100.0, 102.0, lost=False)], 4, 600.0) == pytest.approx(598 / 600), "nobody noticed"
    without = 100 - NOTICED_S - JOINS_S
    expected = (600 - NOTICED_S - 2 * JOINS_S - without / 4) / 600
    assert elastic([Away(100.0, 200.0, lost=True)], 4, 600.0) == pytest.approx(expected)


def fleet(directory: Path, *, goodput: float, loss: float) -> Storm:
    """Three workers for a minute, of which it merged something at 10, 15 and 40 s."""
    storm = Storm(StormOptions(directory, workers=3, minutes=1.0, faults_per_hour=60.0, seed=5), (), print)
    (directory / "run").mkdir(parents=True)
    events = [{"id": at, "time": at, "kind": "merged", "reason": "x"} for at in (10.0, 15.0, 40.0)]
    other = {"id": 90, "time": 90.0, "kind": "joined", "reason": "x"}
    (directory / "run" / "tape.jsonl").write_text("".join(f"{json.dumps(event)}\n" for event in [*events, other]))
    storm.shown = {"goodput": goodput, "refused": {}}
    storm.samples = [
        StatusSample(0.0, 100, 2, 2, 1, 5.0),
        StatusSample(30.0, 900, 5, 4, 3, 4.0),
        StatusSample(60.0, 4100, 12, 3, 3, loss),
    ]
    return storm


def test_a_storm_is_summed_up(tmp_path: Path) -> None:
    calm, storm = fleet(tmp_path / "calm", goodput=0.96, loss=1.5), fleet(tmp_path / "storm", goodput=0.9, loss=2.5)
    calm.samples[-1].tokens, calm.samples[-1].rounds = 8100, 22
    storm.deaths = [Death(0, 10.0, 1, 11.0, 10.0 + took_s) for took_s in (9.0, 1.0, 3.0)] + [Death(1, 50.0, 2)]
    storm.faults = [Fault(20.0, "stop", 2, 8.0), Fault(30.0, "kill", 1, 0.0)]
    found = summary(calm, storm)
    away = [Away(10.0, 11.0, lost=True)] * 3 + [Away(50.0, 60.0, lost=True), Away(20.0, 28.0, lost=False)]
    expected = {
        "seed": 5,
        "workers": 3,
        "minutes": 1.0,
        "faults_per_hour": 60.0,
        "faults": [vars(fault) for fault in storm.faults],
        "away": away,
        "goodput": 90.0,
        "goodput_fault_free": 96.0,
        "participation_mean": 75.0,
        "live_mean": 3.0,
        "rounds_committed": 10,
        "rounds_committed_fault_free": 20,
        "tokens_merged": 4000,
        "tokens_merged_fault_free": 8000,
        "kills": 4,
        "kills_recovered": 3,
        "recovery_s": {"median": 3.0, "p90": 9.0},
        "longest_without_merge_s": 25.0,
        "ledger_balanced": True,
        "loss": 2.5,
        "loss_fault_free": 1.5,
        "baselines": {
            "barrier": {"goodput": 100 * rigid(away, 60.0)},
            "elastic": {"goodput": 100 * elastic(away, 3, 60.0)},
        },
        "samples": [vars(sample) for sample in storm.samples],
        "samples_fault_free": [vars(sample) for sample in calm.samples],
    }
    assert found == expected
    baselines = {"barrier": {"goodput": 17.4}, "elastic": {"goodput": 80.6}}
    assert describe({**found, "baselines": baselines}) == (
        "goodput 90 %, without faults 96 %; under the same faults synchronous training would reach 17 %, "
        "elastic training 81 % "
        "(computed)\n"
        "10 rounds and 4,000 tokens merged, without faults 20 and 8,000\n"
        "75 % of the live workers contributed, on average; 3.0 of 3 were live\n"
        "3 of 4 killed workers came back, half of them within 3.0 s\n"
        "the ledger is balanced"
    )
    storm.shown["refused"] = {"ledger mismatches": 1}
    assert describe(summary(calm, storm)).endswith("the ledger is NOT balanced")


async def test_a_killed_worker_is_back_when_work_of_its_successor_is_merged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    storm = Storm(StormOptions(tmp_path), (), print)
    before = {"name": "w1", "incarnation": 5, "applied": 70.0, "steps": 7, "loss": 3.0}
    other = {"name": "w0", "incarnation": 4, "applied": 70.0, "steps": 7, "loss": 2.0}
    after = {**before, "incarnation": 6, "applied": 0.0, "steps": 0, "loss": None}
    shown = {
        "tokens": 900,
        "live": 2,
        "participating": 1,
        "rounds": {"all arrived": 4, "grace expired": 2, "abandoned": 9},
    }
    storm.shown = {"members": [before, other]}
    storm.deaths = [Death(1, 0.5, storm._incarnation(1))]
    for now, members in enumerate(([before, other], [after, other], [{**after, "applied": 1.0}, other]), 1):
        monkeypatch.setattr(Storm, "now", float(now))
        monkeypatch.setattr(storm, "_look", AsyncMock(return_value={**shown, "members": members}))
        await storm._sample()
    assert storm.deaths == [Death(1, 0.5, 5, there_at=2.0, back_at=3.0)]
    assert [sample.loss for sample in storm.samples] == [2.5, 2.0, 2.0]
    assert storm.samples[0] == StatusSample(1.0, 900, 6, 2, 1, 2.5)


@pytest.mark.release
@pytest.mark.processes
async def test_a_short_storm_is_survived_by_everybody(tmp_path: Path) -> None:
    said: list[str] = []
    options = StormOptions(tmp_path, workers=3, minutes=0.25, faults_per_hour=1000.0, seed=4)
    found = await chaos(options, said.append)
    assert found["kills"] >= 1, "choose another seed"
    assert found["kills_recovered"] == found["kills"]
    assert found["ledger_balanced"]
    assert found["rounds_committed"] > 0
    assert 0 < found["goodput"] <= 100
    assert any(line.startswith("kill: w") for line in said)
    assert "killed workers came back" in describe(found)


@pytest.mark.release
@pytest.mark.usefixtures("warm")
async def test_lines_that_are_cut_and_slow_and_bad_numbers_are_survived(tmp_path: Path) -> None:
    said: list[str] = []
    options = StormOptions(
        tmp_path, workers=3, minutes=0.25, faults_per_hour=1500.0, faults=("partition", "slow", "nan"), seed=1
    )
    found = summary(await left_alone(options, said.append), await under_faults(options, said.append))
    assert {fault["kind"] for fault in found["faults"]} == {"partition", "slow", "nan"}, "choose another seed"
    assert found["ledger_balanced"]
    assert found["rounds_committed"] > 0


class Line:
    """A worker's line; notes what is done to it."""

    def __init__(self, done: list[Any]) -> None:
        self.__dict__["done"] = done

    def __setattr__(self, name: str, value: Any) -> None:
        self.done.append((name, value))

    def cut(self) -> None:
        self.done.append("cut")

    def mend(self) -> None:
        self.done.append("mended")


KILLED, STOPPED, GOES_ON = (int(number) for number in (signal.SIGKILL, signal.SIGSTOP, signal.SIGCONT))
LEADER = "synchronizer"
WORKER = ("w1", "anabranch.chaos.member", "w1", "0.2")


@pytest.mark.parametrize(
    ("kind", "worker", "who", "what"),
    [
        ("kill", 1, "w1", [("w1", KILLED), "w1 is ended", WORKER]),
        (
            "kill-synchronizer",
            -1,
            "synchronizer",
            [("synchronizer", KILLED), "synchronizer is ended", LEADER],
        ),
        ("stop", 1, "w1", [("w1", STOPPED), ("w1", GOES_ON)]),
        ("stall-synchronizer", -1, "synchronizer", [("synchronizer", STOPPED), ("synchronizer", GOES_ON)]),
        ("partition", 1, "w1", ["cut", "mended"]),
        ("slow", 1, "w1", [("slow", True), ("slow", False)]),
        ("nan", 1, "w1", [("w1", int(signal.SIGUSR1))]),
        ("restart-server", -1, "server", ["the server stops", "the server starts"]),
    ],
)
async def test_a_fault_strikes_whom_it_names_and_is_over(
    kind: Any, worker: int, who: str, what: list[Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    done, said = list[Any](), list[str]()

    def start(name: str, words: list[str], log: Path, environment: dict[str, str]) -> Any:
        assert log == tmp_path / f"{name}.log"
        assert environment["ANABRANCH_URL"].startswith(f"redis://127.0.0.1{':7001' if name == 'w1' else ''}/0?run=")
        done.append((name, *words) if name != "synchronizer" else name)
        return SimpleNamespace(pid=name, name=name)

    monkeypatch.setattr(storms, "start", start)
    monkeypatch.setattr(storms, "end", lambda children: done.extend(f"{child.name} is ended" for child in children))
    monkeypatch.setattr(storms, "os", SimpleNamespace(kill=lambda pid, number: done.append((pid, int(number)))))
    monkeypatch.setattr(storms, "BACK_S", 0.0)
    storm = Storm(StormOptions(tmp_path), (), said.append, lines={1: (Line(done), 7001)})
    storm._start_synchronizer()
    for number in (0, 1):
        storm._start_worker(number)
    assert done == ["synchronizer", ("w0", "anabranch.chaos.member", "w0", "0.1"), WORKER]
    done.clear()
    server: Any = SimpleNamespace(
        stop=lambda: done.append("the server stops"), start=lambda: done.append("the server starts")
    )
    await storm._strike(Fault(0.0, kind, worker, 0.0), server)
    assert (said, done) == ([f"{kind}: {who}"], what)
    assert [death.worker for death in storm.deaths] == ([1] if kind == "kill" else [])


async def test_a_storm_strikes_in_time_and_looks_meanwhile(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now, struck, looks = 0.0, list[tuple[float, str]](), list[float]()
    planned = ((1.2, "kill"), (1.3, "nan"), (2.5, "stop"), (9.0, "kill"))
    faults = [Fault(at, kind, 0, 0.0) for at, kind in planned]
    storm = Storm(StormOptions(tmp_path, minutes=3 / 60), faults, print)

    async def strike(fault: Fault, server: Any) -> None:
        struck.append((now, fault.kind))

    async def sample() -> None:
        nonlocal now
        looks.append(now)
        now += 0.5

    monkeypatch.setattr(Storm, "now", property(lambda self: now))
    monkeypatch.setattr(storms, "LOOK_S", 0.0)
    monkeypatch.setattr(storm, "_strike", strike)
    monkeypatch.setattr(storm, "_sample", sample)
    server: Any = None
    await storm._inject_faults(server)
    assert looks == [0.0, 0.5, 1.0, 1.5, 2.0, 2.5]
    assert [kind for _, kind in struck] == ["kill", "nan", "stop"], "what comes after the end does not"


async def test_a_storm_from_beginning_to_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only workers whose network fails have a line of their own, and nobody is left running, whatever happens."""
    done: list[Any] = []

    class Server:
        url, port = "redis://127.0.0.1:7000/0", 7000

        def __init__(self, options: Any) -> None:
            done.append(options.directory)

        async def __aenter__(self) -> Server:
            return self

        async def __aexit__(self, *_: object) -> None:
            done.append("the server ends")

    def step(name: str) -> Any:
        async def work(storm: Storm, *_: object) -> None:
            done.append(name)
            if name == "inject_faults":
                assert 0 <= storm.now < 1000, "time begins once everybody takes part"
            if name == "recover":
                raise AnabranchError("over")

        return work

    monkeypatch.setattr(storms, "EmbeddedServer", Server)
    monkeypatch.setattr(storms, "start", lambda name, *_: SimpleNamespace(name=name))
    monkeypatch.setattr(storms, "end", lambda children: done.append([child.name for child in children]))
    for name in ("_everybody_takes_part", "_inject_faults", "_recover"):
        monkeypatch.setattr(Storm, name, step(name.strip("_")))
    faults = [Fault(1.0, "partition", 1, 2.0), Fault(2.0, "kill", 0), Fault(3.0, "slow", 1, 2.0)]
    storm = Storm(StormOptions(tmp_path / "storm", workers=3), faults, print)
    with pytest.raises(AnabranchError, match="over"):
        await storm.run()
    assert done == [
        tmp_path / "storm" / "data",
        "everybody_takes_part",
        "inject_faults",
        "recover",
        ["synchronizer", "w0", "w1", "w2"],
        "the server ends",
    ]
    assert list(storm.lines) == [1]
    assert storm.url == RunUrl.parse("redis://127.0.0.1:7000/0?run=chaos")


async def test_a_storm_begins_with_everybody_and_ends_once_all_are_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    said: list[str] = []
    storm = Storm(StormOptions(tmp_path, workers=2), (), said.append)
    merged = {"name": "w0", "applied": 5.0}
    looks = iter([None, {"members": [merged, {**merged, "name": "w1", "applied": 0.0}]}, {"members": [merged] * 2}])

    async def look() -> Any:
        return next(looks, {"members": [merged, {**merged, "name": "w1"}]})

    monkeypatch.setattr(storms, "LOOK_S", 0.0)
    monkeypatch.setattr(storm, "_look", look)
    await storm._everybody_takes_part()
    assert said == [f"{count} of 2 workers are contributing" for count in range(3)]
    monkeypatch.setattr(storms, "JOIN_S", -1.0)
    looks = iter([{}])
    with pytest.raises(AnabranchError, match=f"only 0 workers contributed within -1 s; see {tmp_path}"):
        await storm._everybody_takes_part()
    storm.deaths, kept = [Death(0, 1.0, 1, back_at=2.0), Death(1, 1.0, 1)], list[bool]()

    async def sample(*, keep: bool = True) -> None:
        kept.append(keep)
        if len(kept) == 3:
            storm.deaths[1].back_at = 5.0

    monkeypatch.setattr(storm, "_sample", sample)
    await storm._recover()
    assert kept == [False] * 3, "figures are those of the storm"
    storm.deaths[1].back_at = None
    monkeypatch.setattr(storms, "REACH_S", 0.0)
    await storm._recover()
    assert len(kept) == 3, "nobody is waited for without end"


async def test_the_same_fleet_is_left_alone_and_then_put_under_the_faults_of_the_seed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ran, said = list[Any](), list[str]()

    async def run(storm: Storm) -> None:
        ran.append(storm)

    monkeypatch.setattr(Storm, "run", run)
    monkeypatch.setattr(report, "summary", lambda calm, storm: {"of": [calm, storm]})
    options = StormOptions(tmp_path, workers=3, minutes=10.0, faults_per_hour=60.0, faults=("stop", "nan"), seed=5)
    found = await chaos(options, said.append)
    calm, storm = ran
    assert found == {"of": [calm, storm]}
    assert (calm.directory, storm.directory) == (tmp_path / "calm", tmp_path / "storm")
    assert (calm.faults, storm.faults) == ((), plan(("stop", "nan"), 3, 600.0, 60.0, 5))
    assert said == ["10 minutes without faults", f"10 minutes with {len(storm.faults)} faults, seed 5"]


async def test_a_line_carries_nothing_while_it_is_cut_and_little_while_it_is_slow(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(1000):
            heard.append(data)
            writer.write(data)
        writer.close()

    async def sleep(seconds: float) -> None:
        waited.append(seconds)

    heard, waited, before = list[bytes](), list[float](), len(asyncio.all_tasks())
    monkeypatch.setattr(relay, "asyncio", SimpleNamespace(**{**vars(asyncio), "sleep": sleep}))
    async with AsyncExitStack() as stack, await asyncio.start_server(echo, "127.0.0.1", 0) as server:
        there = server.sockets[0].getsockname()
        line = relay.Relay(*there)
        port = await line.open(stack)
        near, far = [await asyncio.open_connection("127.0.0.1", number) for number in (port, there[1])]

        async def answered(ends: Any, data: bytes) -> None:
            ends[1].write(data)
            assert await ends[0].readexactly(len(data)) == data

        await answered(near, b"one")
        line.cut()
        going = asyncio.create_task(answered(near, b"two"))
        for _ in range(3):
            await answered(far, b"beside it")
        assert b"two" not in heard
        assert not waited
        line.mend()
        await going
        line.slow = True
        await answered(near, bytes(125))
        assert waited == [pytest.approx(0.101)] * 2, "there and back: a tenth of a second, and a megabit in one"
        for _, writer in (near, far):
            writer.close()
        await wait_until(lambda: len(asyncio.all_tasks()) <= before, "both ends have hung up")


def test_a_worker_of_a_storm_is_as_fast_as_it_is_told_and_spoils_a_step_when_asked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    made: list[Any] = []

    def worker(*given: Any, train: Any) -> Any:
        made.append((*given, train))
        return SimpleNamespace(run=lambda: "runs")

    handlers: dict[int, Any] = {}
    monkeypatch.setenv("ANABRANCH_URL", "redis://127.0.0.1:0/0?run=chaos")
    monkeypatch.setattr(member, "SyntheticWorker", worker)
    monkeypatch.setattr(member, "run_async", made.append)
    monkeypatch.setattr(member, "signal", SimpleNamespace(SIGUSR1=1, signal=handlers.__setitem__))
    member.main("w1", "0.25")
    [(url, name, pace, train), runs] = made
    assert (url.run, name, pace, runs) == ("chaos", "w1", Pace(step_s=0.25, tokens=64), "runs")
    store, finite = NumpyStore(tiny_layout(2)), []
    for number in range(4):
        if number == 1:
            handlers[1](1, None)
        train(store, number)
        finite.append([bool(np.isfinite(theta).all()) for theta in store.theta])
        for fragment in range(2):
            store.recover(fragment)
    assert finite == [[True, True], [False, False], [True, True], [True, True]]
