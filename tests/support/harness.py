"""A synchronizer and synthetic workers against the real server, for tests."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import numpy as np
from redis.asyncio import Redis

from anabranch.merge.codecs import decode
from anabranch.merge.fragments import Layout
from anabranch.merge.version_parts import LACK, Part, complete, differ, join, split
from anabranch.model import Float32, unflatten
from anabranch.orchestrator.core.port import Core
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.core.status.view import ledger_rows, view
from anabranch.orchestrator.model.version import LEADERS
from anabranch.orchestrator.options import LeadOptions
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.queue.client.connection import connect
from anabranch.queue.client.streams import send_command
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.keys import CORE_FIELD, Keys, fragment_field, leaders_field
from anabranch.queue.protocol.records import read_record, unpack_claim
from anabranch.spec import RunSpec, parse_spec
from anabranch.workers.member.client import Client
from anabranch.workers.member.incarnation import Incarnation
from anabranch.workers.member.synthetic import NumpyStore, Pace, SyntheticWorker
from tests.support.wait import PATIENCE_S, wait_until
from tests.support.zygote import Forked

PATIENT_HEARTBEAT_S = 2.0  # A worker expires after 5 s, so a busy machine does not drop it.


def shipped_spec(run: str, **sections: Any) -> RunSpec:
    """A small synthetic run of matrices with the default codecs, merge rule and outer step."""
    base: dict[str, Any] = {
        "rounds": {"fragments": 2, "inner_steps": 8, "deadline_min_s": 5.0},
        "workers": {"heartbeat_s": PATIENT_HEARTBEAT_S},
        "task": {"name": "synthetic", "options": {"tensors": 4, "rows": 16, "size": 16}},
    }
    return parse_spec({"name": run, **_overlay(base, sections)})


def make_spec(run: str, **sections: Any) -> RunSpec:
    """A run whose arithmetic a test can follow: vectors, a lossless codec, and momentum, whose loss would show."""
    exact = {
        "merge": {"outer_lr": 0.7, "outer_momentum": 0.5},
        "workers": {"codec": "fp32"},
        "task": {"options": {"tensors": 4, "size": 64}},
    }
    return shipped_spec(run, **_overlay(exact, sections))


def _overlay(base: dict[str, Any], sections: dict[str, Any]) -> dict[str, Any]:
    return base | {name: {**base.get(name, {}), **section} for name, section in sections.items()}


class Bench:
    """A leading synchronizer and the workers that were added to it."""

    def __init__(self, url: RunUrl, synchronizer: Synchronizer, redis: Redis, group: asyncio.TaskGroup) -> None:
        self.url = url
        self.synchronizer = synchronizer
        self.redis = redis
        self.keys = Keys(url.run)
        self.workers: dict[str, SyntheticWorker] = {}
        self.tasks: dict[str, asyncio.Task[None]] = {}
        self._group = group

    @property
    def core(self) -> Core:
        core = self.synchronizer.core
        assert core is not None
        return core

    @property
    def state(self) -> State:
        return self.core.state

    def add(self, name: str, pace: Pace | None = None, **options: Any) -> SyntheticWorker:
        """Start a synthetic worker."""
        worker = SyntheticWorker(self.url, name, pace or Pace(step_s=0.005), **options)
        self.workers[name] = worker
        self.tasks[name] = self._group.create_task(worker.run(), name=f"worker {name}")
        return worker

    async def listens(self) -> bool:
        """Whether joiners are heard now."""
        [(_, listeners)] = await self.redis.pubsub_numsub(self.keys.knock)
        return bool(listeners)

    def kill(self, name: str) -> None:
        """The worker vanishes without a word."""
        self.tasks.pop(name).cancel()
        del self.workers[name]

    def versions(self) -> list[int]:
        """Empty before birth, and while the synchronizer does not lead."""
        core = self.synchronizer.core
        return [fragment.version for fragment in core.state.fragments] if core is not None else []

    async def parted(self, name: str) -> dict[str, Any]:
        """Its row of the ledger once it has left, whether or not what it sent last can be merged: not if the run was
        stopped meanwhile."""
        await wait_until(lambda: not any(m.live and m.name == name for m in self.state.members.values()), "it left")
        rows = ledger_rows(view(self.state, self.synchronizer.clock.now))
        return next(row for row in rows if row["name"] == name)

    async def reach(self, version: int, timeout_s: float = PATIENCE_S) -> None:
        """Wait until every fragment has this version (0: until the birth is stored)."""

        def there() -> bool:
            global_model = self.synchronizer.global_model
            return (
                global_model is not None
                and bool(global_model.versions)
                and min(self.versions(), default=-1) >= version
            )

        await wait_until(there, f"version {version}", timeout_s)

    async def initial_model(self) -> list[Float32]:
        """Return version 0 and resume the run, which was paused so that no merge could replace that version."""
        await self.reach(0)
        assert not any(self.versions())
        thetas = [self.theta(fragment).copy() for fragment in range(len(self.versions()))]
        await self.command("resume")
        return thetas

    async def command(self, action: str) -> None:
        """Send an operator's command."""
        await send_command(self.redis, self.keys, action)

    async def forget_everything(self) -> None:
        """The server loses all keys of this run."""
        await forget_run(str(self.url))

    async def settle(self) -> None:
        """Open no more rounds and wait until those in flight are stored: versions stand still after this."""
        await self.command("pause")
        await wait_until(lambda: self.state.paused and not self.state.rounds, "no round is open")
        newest = {p: v for p, v in enumerate(self.versions()) if v > 0}
        await wait_until(
            lambda: newest.items() <= {(m["fragment"], m["version"]) for m in self.event_log("merged")},
            "commits are stored",
        )
        await wait_until(lambda: self.core._out is None, "and what was decided with them")

    def event_log(self, kind: str) -> list[dict[str, Any]]:
        """What is stored of it. `state` is ahead: who waits for something there may not find it here yet."""
        return [event for event in self.synchronizer.event_log.recent if event["kind"] == kind]

    async def logged_events(self, kind: str, least: int = 1) -> list[dict[str, Any]]:
        """The same once there are that many: for what was decided a moment ago, or is on its way."""
        await wait_until(lambda: len(self.event_log(kind)) >= least, f'"{kind}" is in the event log ({least})')
        return self.event_log(kind)

    def theta(self, fragment: int) -> Float32:
        assert self.synchronizer.global_model is not None
        return self.synchronizer.global_model.versions[fragment].theta

    def given(self, fragment: int) -> Float32:
        """The same as members get it."""
        global_model = self.synchronizer.global_model
        assert global_model is not None
        assert global_model.layout is not None
        size, exact = global_model.layout.fragments[fragment].size, global_model.layout.fragments[fragment].exact
        held = global_model.versions[fragment].worker_weights
        return decode("bf16", held if held is not None else split(self.theta(fragment), exact)[0], size, exact)

    def given_model(self) -> dict[str, Float32]:
        """All of it, by tensor."""
        assert self.synchronizer.global_model is not None
        layout = self.synchronizer.global_model.layout
        assert layout is not None
        return unflatten(layout, [self.given(fragment.index) for fragment in layout.fragments])

    async def send(self, worker: str, data: bytes) -> None:
        """Put raw bytes into a worker's inbox."""
        await self.redis.xadd(self.keys.contributions(worker), {"m": data})

    async def post(self, worker: str, message: messages.Message) -> None:
        await self.send(worker, messages.encode(message, self.url.run))


async def forget_run(run_url: str) -> None:
    """The server loses all keys of a run."""
    url = RunUrl.parse(run_url)
    redis = connect(url, name="test")
    async for key in redis.scan_iter(match=Keys(url.run).prefix.replace("{", "\\{") + "*"):
        await redis.delete(key)
    await redis.aclose()


@asynccontextmanager
async def bench(
    run_url: str,
    spec: RunSpec | None,
    *,
    directory: Path | None = None,
    init: Path | None = None,
    checkpoints: str | None = None,
    look_back: bool = True,
    drain_s: float = 0.0,
    archive_mb: int = 0,
) -> AsyncIterator[Bench]:
    """Lead the run of `run_url` until the block ends. `look_back`: `Bench.tape` forgets nothing. `drain_s`: then take
    the time, as the command line does, to merge and save what is under way: the last checkpoint is the global model.
    """
    url = RunUrl.parse(run_url)
    redis = connect(url, name="test")
    options = LeadOptions(init=init, checkpoints=checkpoints, archive_mb=archive_mb)
    synchronizer = Synchronizer(url, spec, directory=directory, options=options)
    if look_back:
        synchronizer.event_log.recent = deque(synchronizer.event_log.recent)
    task = asyncio.create_task(synchronizer.run(), name="synchronizer")
    try:
        async with asyncio.TaskGroup() as group:
            await wait_until(lambda: task.done() or synchronizer.has_stored, "the synchronizer leads")
            if task.done():
                await task
            made = Bench(url, synchronizer, redis, group)
            await wait_until(made.listens, "it listens for joiners")
            try:
                yield made
            except AssertionError as error:
                last = [f"{event['kind']}: {event['reason']}" for event in list(synchronizer.event_log.recent)[-20:]]
                error.add_note("\n".join(["the last in the event log:", *last]))
                raise
            finally:
                for worker in made.tasks.values():
                    worker.cancel()
    finally:
        synchronizer.end(drain_s)
        await task
        await redis.aclose()


class ScriptedStore(NumpyStore):
    """A store whose Δ is a fixed function of (worker, fragment, how often the fragment was loaded)."""

    def __init__(self, layout: Layout, script: Callable[[int, int, int], Float32]) -> None:
        super().__init__(layout, seed=1)
        self._script = script
        self._loads = [-1] * len(layout.fragments)

    def load(self, fragment: int, theta: Float32) -> None:
        super().load(fragment, theta)
        self._loads[fragment] += 1

    def rebase(self, fragment: int, theta: Float32, applied: Float32 | None) -> bool:
        self.load(fragment, theta)
        return True

    def delta(self, fragment: int) -> Float32:
        return self._script(fragment, self._loads[fragment], self.base[fragment].size)


def scripted(worker: int) -> Callable[[int, int, int], Float32]:
    """Outer gradients that every process can compute: (fragment, version, size) -> Δ of this worker."""

    def script(fragment: int, version: int, size: int) -> Float32:
        generator = np.random.default_rng([worker, fragment, version])
        return (generator.standard_normal(size) * 0.1).astype(np.float32)

    return script


def send_everything_twice(client: Client) -> None:
    """Make a client repeat each message, as a retry after a lost reply would."""
    once = client.connection.post

    async def twice(message: messages.Message) -> None:
        await once(message)
        await once(message)

    change_line(client, "post", twice)


def change_line(client: Client, method: str, other: Callable[..., Any]) -> None:
    """Have a client speak or hear in another way."""
    object.__setattr__(client.connection, method, other)


def each_life(client: Client, change: Callable[[Incarnation], None]) -> None:
    """Have every incarnation of a client changed as it is made."""
    begin = client._new_incarnation

    def changed(*parts: Any) -> Incarnation:
        life = begin(*parts)
        change(life)
        return life

    client._new_incarnation = changed


def life_of(client: Client) -> Incarnation:
    """Of a client that was welcome."""
    assert client.current is not None
    return client.current


@contextmanager
def process(
    *arguments: str, environment: dict[str, str] | None = None, module: str = "anabranch"
) -> Iterator[Forked]:
    """`anabranch ARGUMENTS` as a process of its own; killed at the end of the block if it still runs."""
    child = Forked(
        [sys.executable, "-m", module, *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env={**os.environ, **(environment or {})},
    )
    try:
        yield child
    finally:
        if child.poll() is None:
            child.send_signal(signal.SIGKILL)
        child.communicate()


async def stored_core(redis: Redis, keys: Keys) -> dict[str, Any] | None:
    """The core's record as the server holds it; None before the first write."""
    data: Any = await redis.hget(keys.state, CORE_FIELD)
    state: dict[str, Any] | None = messages.unpack(data)["state"] if data is not None else None
    return state


async def stored_claims(redis: Redis, keys: Keys, fragment: int) -> dict[Part, messages.Claim]:
    """Where the server says that everything of a fragment's version is."""
    theta: Any = await redis.hget(keys.state, fragment_field(fragment))
    found: dict[Part, messages.Claim] = {"theta": read_record(messages.FragmentHead, theta, keys.run).claim}
    for part in LEADERS:
        data: Any = await redis.hget(keys.state, leaders_field(part, fragment))
        if data is not None:
            found[part] = unpack_claim(data)
    return found


async def stored_tensors(redis: Redis, keys: Keys, fragment: int) -> tuple[Float32, Float32 | None]:
    """Θ and momentum of a fragment without buffers, from the bytes that the server holds."""
    claims, blobs = await stored_claims(redis, keys, fragment), RedisBlobs(redis, keys)
    data = {part: await blobs.get(claim, 10**9) for part, claim in claims.items()}
    if "rest" in data:
        put_together = complete if claims["rest"].codec == LACK else join
        theta = put_together(data["theta"], data["rest"], data["theta"].nbytes // 2)
    else:
        theta = decode("fp32", data["theta"], data["theta"].nbytes // 4)
    return theta, decode("fp32", data["momentum"], theta.size) if "momentum" in data else None


class PlainMembers:
    """What members hold of a fragment when nothing but a plain loop brings them from version to version."""

    def __init__(self, theta: Float32) -> None:
        """`theta`: version 0."""
        self._given = split(theta)[0]

    def follow(self, theta: Float32) -> Float32:
        """Θ of the next version, as it is stored."""
        step = differ(self._given, theta)
        assert step is not None
        self._given = step.worker_weights
        return step.theta


async def same_bits(run: Bench, fragment: int, theta: Float32, buf: Float32 | None) -> None:
    """Compare with what Redis holds, not with what the process remembers."""
    assert buf is not None
    stored_theta, stored_buf = await stored_tensors(run.redis, run.keys, fragment)
    assert stored_buf is not None
    np.testing.assert_array_equal(stored_theta.view(np.uint32), theta.view(np.uint32))
    np.testing.assert_array_equal(stored_buf.view(np.uint32), buf.view(np.uint32))
