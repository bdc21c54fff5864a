"""A joiner begins with the optimizer state of a peer (`--warm-start`), or is told why it does not."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
import torch

import anabranch
from anabranch.errors import BlobMissing, UsageError
from anabranch.merge.fragments import Fragment, TensorSpec
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import RedisBlobs, make_claim
from anabranch.queue.protocol import messages
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.versions import warm_start
from anabranch.workers.member.versions.warm_start import PART_CODEC, PART_LIST_CODEC, TRIES, StateFragment, WarmStart
from anabranch.workers.muon import Muon
from anabranch.workers.session.local_model import LocalModel
from tests.support.harness import bench
from tests.support.training.sessions import joined, spec_of, tiny
from tests.support.training.warm_start import adamw, optimize, stepping, warm_up
from tests.support.wait import wait_until


@pytest.mark.parametrize("make", [adamw, Muon.of])
async def test_a_joiner_begins_with_a_peers_optimizer_state(
    run_url: str, run_name: str, make: Callable[[torch.nn.Module], torch.optim.Optimizer]
) -> None:
    first, second = tiny(1), tiny(2)
    its, ours = make(first), make(second)
    optimize(first, its, steps=5)
    async with (
        bench(run_url, spec_of(run_name)) as run,
        joined(run, "first", first, optimizer=its) as giver,
    ):
        await warm_up(run, giver, first)
        async with stepping(giver), joined(run, "second", second, optimizer=ours, warm_start=True) as joiner:
            assert joiner.warmth == 1.0, "no warm-up: its averages are those of a peer"
            for one, other in zip(first.parameters(), second.parameters(), strict=True):
                for key, value in its.state[one].items():
                    assert torch.equal(value, ours.state[other][key]), key
            await wait_until(lambda: run.event_log("state given"), "it is in the event log")  # members hear it sooner
            assert run.event_log("state asked")


async def test_the_first_worker_of_a_run_asks_nobody(run_url: str, run_name: str) -> None:
    model = tiny()
    async with bench(run_url, spec_of(run_name)) as run:
        async with joined(run, "w", model, optimizer=adamw(model), warm_start=True) as session:
            assert session.warmth == 1.0
        assert not run.event_log("state asked")


async def test_without_a_peer_that_has_one_it_warms_up_by_itself(
    run_url: str, run_name: str, caplog: pytest.LogCaptureFixture
) -> None:
    first, second = tiny(1), tiny(2)
    async with (
        bench(run_url, spec_of(run_name)) as run,
        joined(run, "first", first) as giver,
    ):
        await warm_up(run, giver, first)
        async with stepping(giver), joined(run, "second", second, optimizer=adamw(second), warm_start=True) as joiner:
            assert joiner.warmth == 0.05
    assert "was not given its optimizer" in caplog.text


async def test_another_kind_of_optimizer_is_no_use(
    run_url: str, run_name: str, caplog: pytest.LogCaptureFixture
) -> None:
    first, second = tiny(1), tiny(2)
    its = adamw(first)
    optimize(first, its, steps=1)
    sgd = torch.optim.SGD(second.parameters(), lr=1e-3, momentum=0.9)
    async with (
        bench(run_url, spec_of(run_name)) as run,
        joined(run, "first", first, optimizer=its) as giver,
    ):
        await warm_up(run, giver, first)
        async with stepping(giver), joined(run, "second", second, optimizer=sgd, warm_start=True) as joiner:
            assert joiner.warmth == 0.05
            assert not sgd.state
    assert "the peer's optimizer is" in caplog.text


def test_a_warm_start_needs_the_optimizer(nobody: str) -> None:
    with pytest.raises(UsageError, match="requires the optimizer"):
        anabranch.join(nobody, tiny(), warm_start=True)


# --- by itself --------------------------------------------------------------------------------------------

OURS, PEER, OTHER = 7, 3, 4
FRAGMENTS = [Fragment(number, (TensorSpec(str(number), (8,)),)) for number in range(2)]


class Blobs(RedisBlobs):
    """In memory."""

    def __init__(self) -> None:
        self.held: dict[str, memoryview] = {}
        self.kept: list[messages.Claim] = []  # from running out

    async def put(self, owner: str, data: memoryview, codec: str, ttl_s: float) -> messages.Claim:
        claim = make_claim(owner, data, codec, secrets.token_hex(4))
        self.held[claim.id] = data
        return claim

    async def put_again(self, claim: messages.Claim, data: memoryview, ttl_s: float) -> None:
        self.held[claim.id] = data

    async def get(self, claim: messages.Claim, limit_bytes: int, keep_s: float = 60.0) -> memoryview:
        if claim.id not in self.held:
            raise BlobMissing(claim.id)
        return self.held[claim.id]

    async def refresh(self, claim: messages.Claim, ttl_s: float) -> bool:
        return claim.id in self.held

    async def delete(self, claim: messages.Claim) -> None:
        del self.held[claim.id]

    @asynccontextmanager
    async def keeping(self, claims: Sequence[messages.Claim], ttl_s: float) -> AsyncIterator[None]:
        self.kept = list(claims)
        yield
        self.kept = []

    async def state(self, owner: str, *parts: bytes) -> messages.Claim:
        """An optimizer's state in these parts."""
        claims = [await self.put(owner, memoryview(part), PART_CODEC, 60.0) for part in parts]
        return await self.put(
            owner, memoryview(messages.pack([claim.model_dump() for claim in claims])), PART_LIST_CODEC, 60.0
        )


class Desk:
    """A `WarmStart` with what it posts, and answers to it."""

    def __init__(self) -> None:
        self.blobs = Blobs()
        self.posted: list[messages.Message] = []
        connection = replace(RunConnection.to(RunUrl.parse("redis://127.0.0.1:1/0"), "us"), blobs=self.blobs)
        self.warm = WarmStart(connection, OURS, self.post, lambda: None, wished=True)

    async def post(self, message: messages.Message) -> None:
        self.posted.append(message)

    def seek(self) -> asyncio.Task[None]:
        return asyncio.create_task(self.warm.seek(FRAGMENTS), name="seek")

    def serve(self) -> asyncio.Task[None]:
        return asyncio.create_task(self.warm.serve(), name="serve")

    async def asked(self, times: int = 1) -> None:
        await wait_until(lambda: len(self.posted) >= times, f"it asked {times} times")

    def receive(self, message: messages.SendState | messages.PeerState) -> None:
        self.warm.receive(message)

    def taken(self) -> StateFragment | None:
        """What arrived, as the training thread takes it."""
        arrived, self.warm.arrived = self.warm.arrived, None
        return arrived

    def wants(self) -> bool:
        """A copy of our state, as the training thread asks."""
        wanted, self.warm.wanted = self.warm.wanted, False
        return wanted


async def test_a_peer_that_never_answers_is_not_asked_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(warm_start, "PATIENCE_S", 0.05)
    desk = Desk()
    seeking = desk.seek()
    await asyncio.sleep(0)  # Polling could take longer than its patience.
    assert len(desk.posted) == 1
    desk.receive(messages.SendState(incarnation=PEER, to=OURS))
    await seeking
    requests = [message for message in desk.posted if isinstance(message, messages.StateRequest)]
    assert [r.not_from for r in requests] == [[], [], [PEER]], "it may have been busy once"
    assert len(requests) == TRIES
    assert desk.warm.over


async def test_when_nobody_can_be_asked_it_is_over() -> None:
    desk = Desk()
    seeking = desk.seek()
    await desk.asked()
    desk.receive(messages.PeerState(to=OURS, incarnation=0, reason="nobody"))
    await seeking
    assert desk.warm.over
    assert len(desk.posted) == 1


async def test_a_state_that_nobody_was_asked_for_is_not_taken() -> None:
    desk = Desk()
    seeking = desk.seek()
    await desk.asked()
    claim = await desk.blobs.state("evil", b"evil")
    desk.receive(messages.PeerState(to=OURS, incarnation=OTHER, claim=claim))
    desk.receive(messages.SendState(incarnation=PEER, to=OTHER))
    desk.receive(messages.PeerState(to=OTHER, incarnation=PEER, claim=claim))
    good = await desk.blobs.state("peer", b"good", b"better")
    desk.receive(messages.SendState(incarnation=PEER, to=OURS))
    desk.receive(messages.PeerState(to=OURS, incarnation=PEER, claim=good))
    await wait_until(lambda: desk.warm.arrived is not None, "a state arrived")
    assert desk.taken() == StateFragment(memoryview(b"good"), first=True, last=False)
    assert [bytes(desk.blobs.held[part.id]) for part in desk.blobs.kept] == [b"good", b"better"]
    desk.warm.tried(None)
    await wait_until(lambda: desk.warm.arrived is not None, "the other part arrived")
    assert desk.taken() == StateFragment(memoryview(b"better"), first=False, last=True)
    desk.warm.tried(None)
    await seeking
    assert desk.warm.over


async def test_what_could_not_be_fetched_or_used_is_asked_of_another() -> None:
    desk = Desk()
    seeking = desk.seek()
    gone = make_claim("peer", memoryview(b"gone"), PART_LIST_CODEC)
    useless = await desk.blobs.state("other", b"useless")
    for number, (giver, claim) in enumerate([(PEER, gone), (OTHER, useless)], start=1):
        await desk.asked(number)
        desk.receive(messages.SendState(incarnation=giver, to=OURS))
        desk.receive(messages.PeerState(to=OURS, incarnation=giver, claim=claim))
    await wait_until(lambda: desk.warm.arrived is not None, "the second arrived")
    desk.warm.tried("it is of another optimizer")
    await desk.asked(3)
    assert desk.posted[-1] == messages.StateRequest(incarnation=OURS, not_from=[PEER, OTHER])
    seeking.cancel()


@pytest.mark.parametrize(
    ("owners", "codec", "why"),
    [
        (["peer"], "optimizer", "of another release"),
        ([], PART_LIST_CODEC, "has 0 parts"),
        (["peer"] * 3, PART_LIST_CODEC, "has 3 parts"),
        (["peer", "evil"], PART_LIST_CODEC, "all owned by the peer"),
    ],
)
async def test_a_list_of_odd_parts_is_not_fetched(
    owners: list[str], codec: str, why: str, caplog: pytest.LogCaptureFixture
) -> None:
    desk = Desk()
    seeking = desk.seek()
    await desk.asked()
    claims = [await desk.blobs.put(owner, memoryview(b"part"), PART_CODEC, 60.0) for owner in owners]
    listed = memoryview(messages.pack([claim.model_dump() for claim in claims]))
    desk.receive(messages.SendState(incarnation=PEER, to=OURS))
    claim = await desk.blobs.put("peer", listed, codec, 60.0)
    desk.receive(messages.PeerState(to=OURS, incarnation=PEER, claim=claim))
    await desk.asked(2)
    assert why in caplog.text
    assert desk.warm.arrived is None
    seeking.cancel()


async def test_after_a_part_that_came_too_late_nothing_more_is_fetched() -> None:
    desk = Desk()
    seeking = desk.seek()
    await desk.asked()
    desk.receive(messages.SendState(incarnation=PEER, to=OURS))
    claim = await desk.blobs.state("peer", b"one", b"other")
    desk.receive(messages.PeerState(to=OURS, incarnation=PEER, claim=claim))
    await wait_until(lambda: desk.warm.arrived is not None, "a part arrived")
    assert desk.taken() is not None
    desk.warm.came_too_late()
    await seeking
    assert desk.warm.arrived is None
    assert len(desk.posted) == 1, "nobody else is asked"


async def test_joiners_that_come_together_share_a_payload(monkeypatch: pytest.MonkeyPatch) -> None:
    desk = Desk()
    serving = desk.serve()
    desk.receive(messages.SendState(incarnation=OURS, to=PEER))
    assert desk.wants()
    desk.warm.give(iter([memoryview(b"state")]))
    await desk.asked(1)
    desk.receive(messages.SendState(incarnation=OURS, to=OTHER))
    await desk.asked(2)
    assert not desk.wants()
    one, other = desk.posted
    assert isinstance(one, messages.StateOffer)
    assert isinstance(other, messages.StateOffer)
    assert (one.to, other.to) == (PEER, OTHER)
    assert one.claim == other.claim
    monkeypatch.setattr(warm_start, "SHARED_S", 0.0)
    desk.receive(messages.SendState(incarnation=OURS, to=PEER))
    assert desk.wants(), "it is too old by now"
    desk.warm.give(iter([memoryview(b"newer"), memoryview(b"still newer")]))
    await desk.asked(3)
    newer = desk.posted[-1]
    assert isinstance(newer, messages.StateOffer)
    assert newer.claim is not None
    parts = messages.read_claims(bytes(desk.blobs.held[newer.claim.id]), "parts")
    assert [bytes(desk.blobs.held[part.id]) for part in parts] == [b"newer", b"still newer"]
    serving.cancel()


async def test_who_asks_during_an_upload_gets_the_same_payload() -> None:
    desk = Desk()
    serving = desk.serve()
    desk.receive(messages.SendState(incarnation=OURS, to=PEER))
    assert desk.wants()
    for joiner in (OTHER, 11, 12, PEER):
        desk.receive(messages.SendState(incarnation=OURS, to=joiner))
    assert not desk.wants(), "one copy is under way"
    desk.warm.give(iter([memoryview(b"state")]))
    await desk.asked(4)
    offers = [message for message in desk.posted if isinstance(message, messages.StateOffer)]
    assert sorted(offer.to for offer in offers) == [PEER, OTHER, 11, 12]
    assert len({offer.claim.id for offer in offers if offer.claim is not None}) == 1
    assert len(desk.blobs.held) == 2, "one part, and the list of them"
    serving.cancel()


async def test_a_state_that_cannot_be_packed_or_uploaded_ends_nothing() -> None:
    desk = Desk()
    serving = desk.serve()
    desk.receive(messages.SendState(incarnation=OURS, to=PEER))

    def fails() -> Iterator[memoryview]:
        yield memoryview(b"state")
        raise KeyError("complex")

    desk.warm.give(fails())
    await desk.asked()
    assert desk.posted[0] == messages.StateOffer(
        incarnation=OURS, to=PEER, reason="its state could not be uploaded (KeyError)"
    )
    desk.receive(messages.SendState(incarnation=OURS, to=PEER))
    assert desk.wants(), "the next one is tried again"
    serving.cancel()


async def test_why_there_is_nothing_to_give_is_said() -> None:
    desk = Desk()
    serving = desk.serve()
    desk.receive(messages.SendState(incarnation=OURS, to=PEER))
    desk.warm.give("SGD keeps no state" + "!" * 1000)
    await desk.asked()
    reason = "SGD keeps no state".ljust(messages.REASON_LIMIT, "!")
    assert desk.posted == [messages.StateOffer(incarnation=OURS, to=PEER, reason=reason)]
    serving.cancel()


async def test_parts_without_a_last_one_do_not_stay_in_memory() -> None:
    """They may be as large as the model, twice."""
    desk, dropped = Desk(), list[str]()
    seeking = desk.seek()
    await desk.asked()
    claim = await desk.blobs.state("peer", b"one", b"other")
    del desk.blobs.held[next(name for name, data in desk.blobs.held.items() if data == b"other")]
    desk.receive(messages.SendState(incarnation=PEER, to=OURS))
    desk.receive(messages.PeerState(to=OURS, incarnation=PEER, claim=claim))
    await wait_until(lambda: desk.warm.arrived is not None, "a part arrived")
    assert desk.taken() is not None
    desk.warm.tried(None)
    await desk.asked(2)
    desk.receive(messages.PeerState(to=OURS, incarnation=0, reason="nobody"))
    await seeking
    local: Any = SimpleNamespace(_state=SimpleNamespace(drop=lambda: dropped.append("dropped")))
    for _ in range(2):
        LocalModel.exchange_state(local, desk.warm, None, warming_up=True)
    assert dropped == ["dropped"]
