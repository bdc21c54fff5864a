"""Lives of a synchronizer that really dies, and workers that do the same whatever happens.

What a scripted worker sends on a base depends on (worker, fragment, base) only, never on timing: Δ comes from a
seeded generator, tokens and steps are fixed, and a call that does not name every worker is declined, so each
version merges all of them. Then the final bits are those of a plain loop, however often the synchronizer died.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from redis.asyncio import Redis

from anabranch._util import faults
from anabranch.merge.average import merge_fragment, token_weight
from anabranch.merge.codecs import decode, encode
from anabranch.merge.names import COARSE, Codec
from anabranch.merge.outer import OuterOptimizer
from anabranch.model import Float32, merger_for
from anabranch.orchestrator.core.ledger import COLUMNS
from anabranch.queue.client.connection import connect
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.keys import Keys
from anabranch.spec import RunSpec
from anabranch.workers.member.client import Client
from anabranch.workers.member.incarnation import Incarnation
from anabranch.workers.member.synthetic import NumpyStore, Pace, SyntheticOptions, SyntheticWorker
from anabranch.workers.member.updates.outgoing import DeclinedCall
from tests.support.harness import (
    Bench,
    PlainMembers,
    ScriptedStore,
    bench,
    change_line,
    each_life,
    life_of,
    make_spec,
    process,
    scripted,
    shipped_spec,
    stored_core,
    stored_tensors,
)
from tests.support.wait import PATIENCE_S, wait_until
from tests.support.zygote import Forked

ROOT = Path(__file__).parents[3]
LOG_NAME = "lives.log"
FRAGMENTS = 2
LEASE_S = 0.3
HEARTBEAT_S = 5.0  # nobody expires, however slow the machine is


def scripted_spec(run: str, codec: Codec = "fp32", *, shipped: bool = False, **sections: Any) -> RunSpec:
    """Two fragments, everybody's contribution in every version, a lease that soon runs out."""
    standard: dict[str, Any] = {
        "rounds": {"fragments": FRAGMENTS, "inner_steps": 2, "quorum": "all", "deadline_min_s": 60.0},
        "workers": {"heartbeat_s": HEARTBEAT_S, "adoption": "overwrite"},  # the script knows no carried work
        "leader": {"lease_s": LEASE_S},
    }
    if shipped:
        return shipped_spec(run, **{**standard, "workers": {"heartbeat_s": HEARTBEAT_S}, **sections})
    standard["workers"] |= {"codec": codec} | ({"adoption": "rebase"} if codec in COARSE else {})
    return make_spec(run, **{**standard, **sections})


@dataclass
class Script:
    """What everybody does. `last`: the version of each fragment that nobody goes beyond."""

    names: tuple[str, ...] = ("ada", "bob", "cyd")
    last: int = 10**9

    def number(self, name: str) -> int:
        return self.names.index(name)

    def tokens(self, name: str) -> int:
        """In every contribution of this worker: as many as the first of its steps on a base."""
        return 64 + self.number(name)


def scripted_worker(url: RunUrl, name: str, script: Script, step_s: float = 0.005) -> SyntheticWorker:
    """A worker that follows the script."""
    number = script.number(name)

    def delta(fragment: int, loads: int, size: int) -> Float32:
        """By the base, and not by how often one was loaded: a new timeline may bring the same once more."""
        return scripted(number)(fragment, life_of(worker.client).ledger.version(fragment), size)

    worker = SyntheticWorker(
        url,
        name,
        Pace(step_s=step_s, tokens=script.tokens(name)),
        train=_stand_still,
        store=lambda layout: ScriptedStore(layout, delta),
    )
    _follow(worker.client, script)
    return worker


def _stand_still(store: NumpyStore, step: int) -> float | None:
    """The script says what Δ is; θ does not matter."""
    return None


def _follow(client: Client, script: Script) -> None:
    """Make what is sent independent of how many steps were made meanwhile and of who was called with us."""
    post = client.connection.post
    tokens = script.tokens(client.identity.name)

    async def post_as_scripted(message: messages.Message) -> None:
        if isinstance(message, messages.Contribution):
            message = message.model_copy(update={"tokens": tokens, "steps": 1})
        await post(message)

    def hears_as_scripted(life: Incarnation) -> None:
        receive = life._on_call

        def hear_as_scripted(call: messages.Call) -> None:
            everybody = len(call.called) == len(script.names)
            if life.number in call.called and not (everybody and call.base < script.last):
                reason = "the script says no more" if everybody else "not everybody is called"
                life.outbox.submit(DeclinedCall(call, reason))
            else:
                receive(call)

        life._on_call = hear_as_scripted

    change_line(client, "post", post_as_scripted)
    each_life(client, hears_as_scripted)


@asynccontextmanager
async def scripted_workers(url: RunUrl, script: Script) -> AsyncIterator[dict[str, SyntheticWorker]]:
    """All workers of a script, at work until the block ends."""
    workers = {name: scripted_worker(url, name, script) for name in script.names}
    async with at_work(workers):
        yield workers


@asynccontextmanager
async def at_work(workers: dict[str, SyntheticWorker]) -> AsyncIterator[None]:
    """Workers in this process until the block ends; then they vanish without a word."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(worker.run(), name=f"worker {name}") for name, worker in workers.items()]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()


# --- what must come out -----------------------------------------------------------------------------------

Bits = tuple[str, str]  # SHA-256 of Θ and of momentum


def sha256(array: Float32 | None) -> str:
    return "" if array is None else hashlib.sha256(array.astype("<f4").tobytes()).hexdigest()


Merged = Mapping[tuple[int, int], Sequence[str]]
"""Whose contributions are in a fragment's version."""


def merged_of(event_log: Sequence[dict[str, Any]], workers: dict[str, SyntheticWorker]) -> Merged:
    """What the event log says of that."""
    names = {worker.client.incarnation: name for name, worker in workers.items()}
    return {
        (event["fragment"], event["version"]): [names[v["incarnation"]] for v in event["verdicts"] if v["applied"]]
        for event in event_log
        if event["kind"] == "merged"
    }


def odd(event_log: Iterable[dict[str, Any]], merged: Merged) -> list[dict[str, Any]]:
    """Events that nothing explains. Whom a call after a new timeline did not name comes late for that version."""

    def is_odd(event: dict[str, Any]) -> bool:
        if event["kind"] == "rejected":
            return event["name"] in merged.get((event["fragment"], event["base"] + 1), [event["name"]])
        return event["kind"] in ("gone", "ledger mismatch")

    return [event for event in event_log if is_odd(event)]


def expected_bits(spec: RunSpec, script: Script, merged: Merged | None = None) -> list[Bits]:
    """Θ and momentum of every fragment at version `script.last`, by a plain loop. `merged`: where a version may lack
    somebody, since a call after a new timeline did not name everybody."""
    layout = SyntheticOptions.parse(spec.task.options).layout(spec)
    start = NumpyStore(layout, seed=1)
    codec = spec.workers.codec
    outer = OuterOptimizer(spec.merge.outer_lr, spec.merge.outer_momentum)
    result = []
    for fragment in layout.fragments:
        theta: Float32 = start.theta[fragment.index]
        buf: Float32 | None = None
        members = PlainMembers(theta)
        for version in range(script.last):
            names = sorted(merged[fragment.index, version + 1] if merged is not None else script.names)
            weights = [token_weight(script.tokens(name), 1) for name in names]
            made = [scripted(script.number(name))(fragment.index, version, fragment.size) for name in names]
            deltas = [decode(codec, encode(codec, delta), fragment.size) for delta in made]
            gradient = merge_fragment(fragment, deltas, weights, merger_for(spec).rules, theta=theta)
            assert gradient is not None
            theta, buf = outer.step(theta, buf, gradient)
            theta = members.follow(theta)
        result.append((sha256(theta), sha256(buf)))
    return result


# --- what Redis holds -------------------------------------------------------------------------------------


@dataclass
class Stored:
    """A run as Redis holds it."""

    redis: Redis
    keys: Keys

    async def core(self) -> dict[str, Any] | None:
        return await stored_core(self.redis, self.keys)

    async def count(self, what: str) -> int:
        core = await self.core()
        assert core is not None
        return int(core["counts"].get(what, 0))

    async def versions(self) -> list[int]:
        core = await self.core()
        return [fragment["version"] for fragment in core["fragments"]] if core is not None else []

    async def event_log(self) -> list[dict[str, Any]]:
        entries: Any = await self.redis.xrange(self.keys.event_log)
        return [messages.unpack(fields[b"e"]) for _, fields in entries]

    async def bits(self) -> list[Bits]:
        found = []
        for index in range(len(await self.versions())):
            theta, momentum = await stored_tensors(self.redis, self.keys, index)
            found.append((sha256(theta), sha256(momentum)))
        return found

    async def booked(self) -> dict[tuple[int, int, str], int]:
        """The synchronizer's half of the ledger: (incarnation, fragment, column) -> tokens."""
        raw: dict[Any, Any] = await self.redis.hgetall(self.keys.ledger)
        ledger = {}
        for key, value in raw.items():
            incarnation, fragment, column = key.decode().split(":")
            ledger[int(incarnation), int(fragment), column] = int(value)
        return ledger

    async def reach(self, version: int, timeout_s: float = PATIENCE_S) -> None:
        async def reached() -> bool:
            versions = await self.versions()
            return bool(versions) and min(versions) >= version

        await wait_until(reached, f"every fragment has version {version}", timeout_s)


@asynccontextmanager
async def stored_run(url: RunUrl) -> AsyncIterator[Stored]:
    redis = connect(url, name="test")
    try:
        yield Stored(redis, Keys(url.run))
    finally:
        await redis.aclose()


# --- the promises -----------------------------------------------------------------------------------------

REFUSALS = frozenset({"rejected", "refused", "turned away", "ledger mismatch", "trouble", "gone", "resend"})


def check_event_log(event_log: Sequence[dict[str, Any]], script: Script, *, resent: bool = False) -> None:
    """Versions are contiguous, everything is applied once, nothing is refused. `resent`: payloads were lost, and may
    have been asked for again."""
    merged = [event for event in event_log if event["kind"] == "merged"]
    check_versions(merged)
    assert len(merged) == FRAGMENTS * script.last
    verdicts = [verdict for event in merged for verdict in event["verdicts"]]
    assert len(verdicts) == len(script.names) * FRAGMENTS * script.last
    assert all(verdict["applied"] for verdict in verdicts)
    refusals = [
        f"{event['kind']}: {event['reason']}"
        for event in event_log
        if event["kind"] in REFUSALS - {"resend" if resent else ""}
    ]
    assert not refusals, "; ".join(refusals[:5])


def check_versions(merged: Sequence[dict[str, Any]]) -> None:
    """Contiguous for every fragment, and no contribution in two of them."""
    for fragment in {event["fragment"] for event in merged}:
        versions = [event["version"] for event in merged if event["fragment"] == fragment]
        assert versions == list(range(1, len(versions) + 1)), f"fragment {fragment}: versions {versions}"
    applied = [
        (verdict["incarnation"], verdict["fragment"], verdict["base"], verdict.get("parcel", 0))
        for event in merged
        for verdict in event["verdicts"]
        if verdict["applied"]
    ]
    assert len(applied) == len(set(applied)), "a contribution was applied twice"


def imbalances(booked: dict[tuple[int, int, str], int], workers: dict[str, SyntheticWorker]) -> list[str]:
    """Where a worker's own count of tokens with an outcome is not what the synchronizer booked."""
    found = []
    for name, worker in workers.items():
        report = life_of(worker.client).ledger.report()
        for fragment in range(FRAGMENTS):
            settled = report["processed"] - report["discarded"][fragment] - report["pending"][fragment]
            theirs = sum(booked.get((worker.client.incarnation, fragment, column), 0) for column in COLUMNS)
            if settled != theirs:
                found.append(f"{name}, fragment {fragment}: the worker counts {settled}, booked are {theirs}")
    return found


async def check_ledger(stored: Stored, workers: dict[str, SyntheticWorker], script: Script) -> None:
    """Per worker and fragment: what the worker counts is what the synchronizer booked, and what the script says."""
    booked = await stored.booked()
    assert not imbalances(booked, workers)
    for name, worker in workers.items():
        for fragment in range(FRAGMENTS):
            figures = [booked.get((worker.client.incarnation, fragment, column), 0) for column in COLUMNS]
            assert figures == [script.last * script.tokens(name), 0, 0], f"{name}, fragment {fragment}"
    assert await stored.count("ledger mismatches") == 0


async def adopted_by_all(workers: dict[str, SyntheticWorker], version: int) -> None:
    """Wait until every worker holds this version of every fragment, and so knows every outcome before it."""

    def adopted() -> bool:
        lives = [worker.client.current for worker in workers.values()]
        return all(
            life is not None and all(life.ledger.version(p) >= version for p in range(FRAGMENTS)) for life in lives
        )

    await wait_until(adopted, f"every worker has adopted version {version}")


# --- lives ------------------------------------------------------------------------------------------------


@dataclass
class Life:
    """One process that leads, or stands by."""

    child: Forked

    @property
    def pid(self) -> int:
        return self.child.pid

    @property
    def status(self) -> int | None:
        """Its exit status once it has ended, -9 after SIGKILL."""
        return self.child.poll()


@dataclass
class Zygote:
    """Begins lives, as forks: hundreds that end by a real SIGKILL are affordable."""

    lives: list[Life] = field(default_factory=list)

    def begin(
        self,
        url: RunUrl,
        spec: RunSpec,
        directory: Path,
        fault: str | None = None,
        *,
        checkpoints: Path | None = None,
        payloads: str = "",
    ) -> Life:
        """Fork a synchronizer; `fault` as ANABRANCH_FAIL_AT has it, `checkpoints` elsewhere than in `directory`,
        `payloads` as `Synchronizer` takes it."""
        order = {
            "life": len(self.lives) + 1,
            "url": str(url),
            "spec": spec.model_dump(mode="json"),
            "directory": str(directory),
            "checkpoints": str(checkpoints) if checkpoints is not None else None,
            "payloads": payloads,
        }
        with (directory / LOG_NAME).open("ab") as log:
            child = Forked(
                [sys.executable, "-m", "tests.support.faults.life", json.dumps(order)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={**os.environ, **({faults.VARIABLE: fault} if fault is not None else {})},
            )
        self.lives.append(Life(child))
        return self.lives[-1]

    async def end(self, life: Life, what: str, timeout_s: float = PATIENCE_S) -> int:
        """Wait until a life is over; its exit status."""
        await wait_until(lambda: life.status is not None, what, timeout_s)
        assert life.status is not None
        return life.status

    async def signal(self, life: Life, number: int) -> None:
        life.child.send_signal(number)

    async def kill(self, life: Life) -> None:
        """SIGKILL from outside, wherever it is."""
        life.child.kill()
        await self.end(life, "the killed life is over")


@contextmanager
def zygote() -> Iterator[Zygote]:
    """Every life ends with the block."""
    made = Zygote()
    try:
        yield made
    finally:
        for life in made.lives:
            life.child.kill()
            life.child.wait(PATIENCE_S)


# Triton's bindings list their objects when a process exits, which would push its last error out of sight.
_LEAK_REPORT = ("nanobind: ", " - leaked ", " - ... skipped", "See https://nanobind")


def last_words(directory: Path) -> str:
    """The end of what the lives logged, for a failure's message."""
    path = directory / LOG_NAME
    if not path.exists():
        return "(no log)"
    lines = path.read_text(errors="replace").splitlines()
    return "\n".join([line for line in lines if not line.startswith(_LEAK_REPORT)][-30:])


# --- a run that is compared at its end ----------------------------------------------------------------------

FEW = 4  # tensors


@asynccontextmanager
async def scripted_training(url: str, run: str, directory: Path, tensors: int = FEW) -> AsyncIterator[Bench]:
    """A run that is training; when the block ends it is brought to an end, and compared with a plain loop if it is
    small enough for one."""
    spec, script = scripted_spec(run, task={"options": {"tensors": tensors, "size": 64}}), Script()
    where = RunUrl.parse(url)
    async with (
        bench(url, spec, directory=directory) as made,
        scripted_workers(where, script) as workers,
        stored_run(where) as stored,
    ):
        await made.reach(1)
        yield made
        script.last = max(await stored.versions()) + 2
        await stored.reach(script.last)
        await adopted_by_all(workers, script.last)
        merged = merged_of(made.event_log("merged"), workers)
        if tensors == FEW:
            assert await stored.bits() == expected_bits(spec, script, merged)
        check_versions(made.event_log("merged"))
        assert not imbalances(await stored.booked(), workers)
        assert not odd(made.synchronizer.event_log.recent, merged)


async def merges_again(run: Bench) -> None:
    version = max(event["version"] for event in run.event_log("merged"))
    await wait_until(lambda: min(run.versions(), default=0) > version, "the run merges again")


# --- who merges for the leader ------------------------------------------------------------------------------


@contextmanager
def mergers(url: str, *names: str) -> Iterator[dict[str, Forked]]:
    """Processes of these names, until the block ends."""
    with ExitStack() as stack:
        yield {name: stack.enter_context(process("merger", url, "--name", name)) for name in names}


async def shared_out(run: Bench, count: int) -> None:
    """So many take part, and the leader has no tensors."""

    def model() -> Any:
        return run.synchronizer.global_model

    await wait_until(lambda: model() and len(model().roster.names) == count, f"{count} take part")
    await wait_until(lambda: model() and not any(v.is_here for v in model().versions), "they have the model")
