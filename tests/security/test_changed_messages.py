"""Messages of a member that are changed at random, in their bytes or their fields, while honest workers train.

Whatever they say is refused or harmless: rounds go on, nothing of that member is merged, and nothing grows.
"""

from __future__ import annotations

import asyncio
import random
import secrets
import statistics
import time

import msgpack
import pytest

from anabranch._util.loops import run_async
from anabranch.orchestrator.core.status.view import ledger_rows, view
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol import messages
from anabranch.workers.member.synthetic import Pace
from tests.support.faults.growth import resident_bytes
from tests.support.faults.results import write_results
from tests.support.harness import Bench, bench, make_spec
from tests.support.wait import wait_until

NAME = "mallory"
VALUES = [
    0,
    1,
    -1,
    7,
    2**31,
    2**40,
    2**48,
    2**53,
    2**63 - 1,
    0.5,
    -1e300,
    float("nan"),
    float("inf"),
    True,
    None,
    "",
    "x",
    "\x1b[2J",
    "a" * 3000,
    b"",
    bytes(32),
    [],
    {},
    [0] * 2000,
    [[[[]]]],
    {"a": {"b": 1}},
]
AT_ONCE = 100


class Changer:
    """Makes messages that a member may send, each with a change."""

    def __init__(self, run: Bench, seed: int) -> None:
        self._run = run
        self._random = random.Random(seed)
        self._incarnation = 0

    def next(self) -> tuple[str, bytes]:
        """A stream's key and what is put into it."""
        keys, rng = self._run.keys, self._random
        live = [m.incarnation for m in self._run.state.members.values() if m.name == NAME and m.live]
        self._incarnation = max([self._incarnation, *live])
        message = rng.choice(self._sensible())
        body = message.model_dump()
        for name in rng.sample(sorted(body), rng.choice((0, 1, 1, 2, min(4, len(body))))):
            body[name] = rng.choice(VALUES)
        packed = msgpack.packb(body)
        data = bytearray(msgpack.packb({"s": 2, "t": message.type, "r": self._run.url.run, "b": packed, "g": b""}))
        if rng.random() < 0.3:
            for _ in range(rng.randint(1, 4)):
                data[rng.randrange(len(data))] = rng.randrange(256)
        stream = keys.progress(NAME) if rng.random() < 0.4 else keys.contributions(NAME)
        return stream, bytes(data)

    def _sensible(self) -> list[messages.Message]:
        mine, run = self._incarnation, self._run.state
        fragment = self._random.randrange(len(run.fragments))
        at, zeros = run.fragments[fragment], [0] * len(run.fragments)
        figures = messages.Figures(processed=9, discarded=0, pending=9)
        claim = messages.Claim(  # of what is not there: nothing of it may enter the model
            owner=NAME,
            id="ab",
            bytes=4 * at.size,
            chunk_bytes=2**20,
            codec="fp32",
            hashes=[bytes(32)],
            digest=bytes(32),
        )
        return [
            messages.Register(nonce=secrets.token_bytes(16), name=NAME),
            messages.Progress(
                incarnation=mine,
                steps=3,
                step_s=0.01,
                adopted=zeros,
                held=zeros,
                processed=0,
                discarded=zeros,
                pending=zeros,
                read=10**6,
                timeline=run.timeline,
            ),
            messages.Contribution(
                incarnation=mine,
                fragment=fragment,
                timeline=run.timeline,
                base=at.version,
                base_digest=at.digest,
                round=1,
                tokens=9,
                steps=1,
                figures=figures,
                claim=claim,
                parcel=self._random.randrange(2),
            ),
            messages.Decline(incarnation=mine, fragment=fragment, round=1, reason="no"),
            messages.RangeRequest(incarnation=mine, items=10**6, fingerprint="ab" * 8, wanted=2, after=0),
            messages.StateRequest(incarnation=mine),
            messages.StateOffer(incarnation=mine, to=1, claim=claim),
            messages.Farewell(incarnation=mine, figures=[figures] * len(run.fragments)),
        ]


async def send_changed(run: Bench, seed: int, count: int) -> None:
    """The next ones once those before are read: more at a time only fill the server."""
    changer = Changer(run, seed)
    for _ in range(count // AT_ONCE):
        async with run.redis.pipeline(transaction=False) as pipe:
            for _ in range(AT_ONCE):
                stream, data = changer.next()
                pipe.xadd(stream, {"m": data})
            await pipe.execute()
        await read_all(run)


async def read_all(run: Bench) -> None:
    async def done() -> bool:
        await run.redis.publish(run.keys.knock, NAME)  # who is no member has to, for its inbox to be read
        return not await run.redis.xlen(run.keys.contributions(NAME))

    await wait_until(done, "everything is read")


def merged_of(run: Bench, name: str) -> float:
    rows = ledger_rows(view(run.state, run.synchronizer.clock.now))
    return sum(row.get("applied", 0) for row in rows if row["name"] == name)


async def test_changed_messages_change_nothing_for_others(run_url: str, run_name: str, seed: int) -> None:
    async with bench(run_url, make_spec(run_name, rounds={"deadline_min_s": 1.0})) as run:
        honest = run.add("honest", Pace(step_s=0.005))
        await run.reach(1)
        incarnation = honest.client.incarnation
        await send_changed(run, seed, 2000)
        await read_all(run)
        await run.reach(max(run.versions()) + 2)
        assert run.state.members[incarnation].live, "the honest one was not thrown out"
        assert merged_of(run, "honest") > 0
        assert merged_of(run, NAME) == 0


async def _round_s(run: Bench, rounds: int = 50) -> float:
    """Seconds a round, over the next ones."""
    before, began = sum(run.versions()), time.monotonic()
    await wait_until(lambda: sum(run.versions()) >= before + rounds, f"{rounds} rounds are merged")
    return (time.monotonic() - began) / (sum(run.versions()) - before)


async def _storm(url: str, seed: int, count: int) -> dict[str, float]:
    async with bench(url, make_spec(RunUrl.parse(url).run, rounds={"deadline_min_s": 1.0})) as run:
        for number in range(3):
            run.add(f"honest-{number}", Pace(step_s=0.02))
        await run.reach(3)
        alone, beside, part, memory = [], [], 10, resident_bytes()
        for turn in range(part):  # in turns: whatever else the machine does hits both
            alone.append(await _round_s(run))
            sending = asyncio.create_task(send_changed(run, seed + turn, count // part))
            beside.append(await _round_s(run))
            await sending
        assert merged_of(run, NAME) == 0
        return {
            "messages": count,
            "round_s": statistics.median(alone),
            "round_s_beside": statistics.median(beside),
            "grown_bytes": resident_bytes() - memory,
        }


@pytest.mark.soak
@pytest.mark.timeout(1800)
def test_a_hundred_thousand_changed_messages_do_not_slow_the_others(run_url: str, seed: int) -> None:
    found = run_async(_storm(run_url, seed, 100_000))
    write_results("changed messages", seed, found)
    assert found["round_s"] >= 0.9 * found["round_s_beside"]
    assert found["grown_bytes"] < 100e6
