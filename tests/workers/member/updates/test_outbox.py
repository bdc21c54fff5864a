"""What is sent lives until its outcome is known, and no longer."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

import numpy as np
import pytest

from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import RedisBlobs, make_claim
from anabranch.queue.payloads.routing import Payloads
from anabranch.queue.protocol import messages
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.updates.ledger import Ledger, UnmergedWork
from anabranch.workers.member.updates.outbox import Outbox
from anabranch.workers.member.updates.outgoing import DeclinedCall, EncodedDelta, Outgoing
from anabranch.workers.member.updates.transfers import Transfers
from tests.support.wait import wait_until

OURS = 7
TTL_S = 0.06  # refreshed every third of it


class Blobs(RedisBlobs):
    """In memory; counts how often each was refreshed."""

    def __init__(self, ttl_s: float) -> None:
        self.ttl_s = ttl_s
        self.held: dict[str, int] = {}
        self.uploading = asyncio.Event()
        self.may_upload = asyncio.Event()
        self.may_upload.set()

    async def put(self, owner: str, data: memoryview, codec: str, ttl_s: float) -> messages.Claim:
        self.uploading.set()
        await self.may_upload.wait()
        claim = make_claim(owner, data.cast("B"), codec)
        self.held[claim.id] = 0
        return claim

    async def refresh(self, claim: messages.Claim, ttl_s: float) -> bool:
        assert ttl_s == self.ttl_s
        if claim.id not in self.held:
            return False
        self.held[claim.id] += 1
        return True

    async def put_again(self, claim: messages.Claim, data: memoryview, ttl_s: float) -> None:
        assert (ttl_s, data.nbytes) == (self.ttl_s, claim.bytes)
        self.held[claim.id] = 0

    async def delete(self, claim: messages.Claim) -> None:
        del self.held[claim.id]


class Desk:
    """An outbox, what it posts, and a worker that trains."""

    def __init__(self, ttl_s: float = TTL_S) -> None:
        self.blobs, self.ledger = Blobs(ttl_s), Ledger(1)
        self.posted: list[messages.Message] = []
        self.sent_bytes = 0
        self.ledger.adopt(0, 0)
        connection = replace(RunConnection.to(RunUrl.parse("redis://127.0.0.1:1/0"), "us"), blobs=self.blobs)
        payloads = Payloads(connection.blobs, None, connection.outages)
        self.free = 0
        self.outbox = Outbox(
            connection, payloads, OURS, self.ledger, self.post, ttl_s, self.sent, self.freed, Transfers([1])
        )

    def freed(self):
        self.free += 1

    async def post(self, message: messages.Message) -> None:
        self.posted.append(message)

    def sent(self, size: int) -> None:
        self.sent_bytes += size

    def contribute(self, *, kept: bool = True) -> EncodedDelta:
        self.ledger.step(10)
        snapshot = self.ledger.unmerged_work(0)
        assert self.ledger.send(0, snapshot)
        encoded = EncodedDelta("fp32", np.zeros(4, np.float32))
        self.outbox.submit(Outgoing(0, 1, "0-x", b"d" * 32, snapshot, 1.5, encoded, True, kept))
        return encoded

    def outcome(self, tokens: int, *, applied: bool = True) -> list[messages.Claim]:
        verdict = messages.Verdict(incarnation=OURS, fragment=0, base=0, applied=applied, tokens=tokens)
        return self.outbox.settle([verdict])


@asynccontextmanager
async def desk(ttl_s: float = TTL_S) -> AsyncIterator[Desk]:
    made = Desk(ttl_s)
    running = asyncio.create_task(made.outbox.run(), name="outbox")
    try:
        yield made
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


async def test_a_payload_is_refreshed_until_its_outcome_and_then_deleted() -> None:
    async with desk() as it:
        it.contribute()
        await wait_until(lambda: list(it.blobs.held.values()) >= [3], "it is refreshed again and again")
        assert it.outbox.sent(0, 0)
        done = it.outcome(10)
        await it.outbox.discard(done)
        assert it.blobs.held == {}
        assert not it.outbox.sent(0, 0)
        assert it.outcome(10) == [], "told again"


async def test_a_payload_is_refreshed_at_least_twice_while_it_would_last(monkeypatch: pytest.MonkeyPatch) -> None:
    ttl_s, slept, sleep = 600.0, list[float](), asyncio.sleep

    async def soon(delay: float) -> None:
        if delay > 1.0:
            slept.append(delay)
        await sleep(min(delay, 0.001))

    monkeypatch.setattr(asyncio, "sleep", soon)
    async with desk(ttl_s) as it:
        it.contribute()
        await wait_until(lambda: list(it.blobs.held.values()) >= [3], "it is refreshed again and again")
    assert max(slept) <= ttl_s / 2


async def test_a_newer_contribution_takes_the_place_of_an_earlier_one() -> None:
    async with desk() as it:
        it.contribute()
        await it.outbox.flush()
        [first] = it.blobs.held
        it.contribute()
        await it.outbox.flush()
        assert len(it.posted) == 2
        assert first not in it.blobs.held
        assert len(it.blobs.held) == 1


async def test_what_was_merged_while_it_was_uploaded_is_not_sent() -> None:
    async with desk() as it:
        it.contribute()
        await it.outbox.flush()
        it.blobs.uploading.clear()
        it.blobs.may_upload.clear()
        it.contribute()
        await it.blobs.uploading.wait()
        await it.outbox.discard(it.outcome(10))
        it.blobs.may_upload.set()
        await it.outbox.flush()
        assert len(it.posted) == 1
        assert it.blobs.held == {}
        assert it.sent_bytes == 16


async def test_of_what_a_slow_network_has_not_taken_yet_only_the_newest_waits() -> None:
    async with desk() as it:
        it.blobs.may_upload.clear()
        it.contribute()
        await it.blobs.uploading.wait()
        for version in (1, 2, 3):
            it.contribute()
            it.contribute()
            it.ledger.adopt(0, version)
        it.contribute()
        it.blobs.may_upload.set()
        await it.outbox.flush()
        sent = [(said.base, said.tokens) for said in it.posted if isinstance(said, messages.Contribution)]
        assert sent == [(0, 10), (3, 10)]
        it.outcome(10)
        [figures] = it.ledger.farewell()
        assert (figures.processed, figures.pending) == (80, 10), "what was sent on version 3 has no outcome yet"
        assert figures.discarded == 80 - 10 - 10


async def test_what_was_sent_is_decoded_before_the_training_thread_asks(monkeypatch: pytest.MonkeyPatch) -> None:
    async with desk() as it:
        encoded = it.contribute()
        await it.outbox.flush()
        monkeypatch.setattr("anabranch.workers.member.updates.outgoing.decode", None)
        assert encoded.as_sent().tolist() == [0.0] * 4


async def test_verdicts_of_others_change_nothing() -> None:
    async with desk() as it:
        it.contribute()
        await it.outbox.flush()
        verdict = messages.Verdict(incarnation=OURS + 1, fragment=0, base=0, applied=True, tokens=10)
        assert it.outbox.settle([verdict]) == []
        assert it.outbox.sent(0, 0)


def test_what_is_handed_over_is_said_whole() -> None:
    figures = messages.Figures(processed=9, discarded=1, pending=2)
    work = UnmergedWork(base=4, tokens=70, steps=3, figures=figures, push=5)
    claim = make_claim("us", memoryview(b"delta"), "fp32")
    encoded = EncodedDelta("fp32", np.zeros(4, np.float32))
    outgoing = Outgoing(2, 8, "0-x", b"d" * 32, work, 1.5, encoded, needed_again=True)
    assert outgoing.message(OURS, claim) == messages.Contribution(
        incarnation=OURS,
        fragment=2,
        timeline="0-x",
        base=4,
        base_digest=b"d" * 32,
        round=8,
        tokens=70,
        steps=3,
        loss=1.5,
        figures=figures,
        claim=claim,
        parcel=5,
    )
    call = messages.Call(round=8, fragment=2, timeline="0-x", base=4, called=[OURS])
    said = messages.Decline(incarnation=OURS, fragment=2, round=8, reason="too late")
    assert DeclinedCall(call, "too late").message(OURS) == said


@pytest.mark.parametrize(
    ("gone", "kept", "said"),
    [(False, False, 2), (True, True, 2), (True, False, 1)],
    ids=["its message was lost", "all of it was lost", "nobody has it any more"],
)
async def test_after_a_gap_what_has_no_outcome_is_sent_again(gone: bool, kept: bool, said: int) -> None:
    async with desk(600.0) as it:
        it.contribute(kept=kept)
        await it.outbox.flush()
        there = set(it.blobs.held)
        if gone:
            it.blobs.held.clear()
        await it.outbox.send_all_again()
        assert it.posted == it.posted[:1] * said
        assert set(it.blobs.held) == (there if said == 2 else set())


async def test_what_has_its_outcome_is_not_sent_again():
    async with desk(600.0) as it:
        it.contribute()
        await it.outbox.flush()
        it.outcome(10)
        await it.outbox.send_again(0, 0)
        await it.outbox.send_again(0, 5)
        assert len(it.posted) == 1


async def test_refusals_are_told_once_and_lateness_is_none(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, logger="anabranch.worker")
    reasons = "late: the round had closed", "stale: based on version 1, the run is at 9", "norm 7 exceeds the limit"
    async with desk(600.0) as it:
        for base, reason in enumerate(reasons):
            it.contribute()
            await it.outbox.flush()
            refused = messages.Verdict(
                incarnation=OURS, fragment=0, base=base, applied=False, tokens=10, reason=reason
            )
            for _ in range(2):
                it.outbox.settle([refused])
            it.ledger.adopt(0, base + 1)
    assert [(record.levelname, record.message) for record in caplog.records] == [
        (level, f"fragment 0 rejected: {reason}")
        for level, reason in zip(("DEBUG", "DEBUG", "WARNING"), reasons, strict=True)
    ]


async def test_the_next_upload_does_not_wait_for_the_last_message():
    may_post = asyncio.Event()
    async with desk(600.0) as it:

        async def slow_post(message):
            await may_post.wait()
            await it.post(message)

        it.outbox.post = slow_post
        it.contribute()
        await wait_until(lambda: it.free == 1, "the first is uploaded")
        assert it.outbox.is_uploading
        it.contribute()
        await wait_until(lambda: len(it.blobs.held) == 2, "the second is uploaded")
        may_post.set()
        await it.outbox.flush()
        assert [message.tokens for message in it.posted] == [10, 20]
        assert not it.outbox.is_uploading
