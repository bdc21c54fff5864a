"""One life of a member without a server: what it makes of what the run says, in the broadcast and in `state`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from anabranch.errors import MalformedMessage, MemberRefused
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import make_claim
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.records import FragmentRecord, RunRecord, RunView
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.incarnation import Incarnation
from anabranch.workers.member.lasting_state import IncarnationEnded, LastingState
from anabranch.workers.member.learner import NewVersion
from anabranch.workers.member.registration import AcceptedRegistration
from anabranch.workers.member.synthetic import NumpyStore, SyntheticOptions
from anabranch.workers.member.updates.outgoing import DeclinedCall
from tests.support.harness import make_spec
from tests.support.wait import PATIENCE_S

US, OTHER = 7, 8
NONCE = b"n" * 16


class Bench:
    """An incarnation whose connection is never used, and what it would have fetched."""

    def __init__(self, url: str) -> None:
        spec, nobody = make_spec("run"), SimpleNamespace()
        layout = SyntheticOptions(2, 4).layout(spec)
        self.lasting, self.wanted, self.said = LastingState(lambda: None, False), list[tuple[int, int]](), list[Any]()
        admission: Any = AcceptedRegistration(US, NONCE, RunRecord(spec, layout), nobody)
        connection = RunConnection.to(RunUrl.parse(url), "w")
        object.__setattr__(connection, "read_run", self._nothing)
        tasks: Any = asyncio  # starts them as a group does
        self.life: Any = Incarnation(connection, self.lasting, admission, NumpyStore(layout), layout, tasks)
        self.life._fetcher.want = lambda fragment, record: self.wanted.append((fragment, record.version))
        self.life._initialization.upload.offer = self._init

    async def _nothing(self) -> None:
        pass

    async def _init(self, *_) -> None:
        self.said.append("version 0")

    async def catch_up(self, *versions: int, **stands: Any) -> None:
        """Read this `state`."""
        await self.life._apply_state(self.view(*versions, **stands))

    def view(self, *versions: int, timeline: str = "0-a", **head: Any) -> RunView:
        """What is not of the head is of our own part."""
        own = {name: head.pop(name) for name in ("leave", "outcomes", "leases") if name in head}
        stands = {"tokens": 0, "paused": False, "stopped": False, "asked_init": 0, "calls": [], **head}
        records = tuple(
            FragmentRecord(version, make_claim("_", memoryview(b"%d" % version), "fp32")) for version in versions
        )
        return RunView(
            messages.Head(timeline=timeline, **stands),
            records,
            messages.Own(nonce=NONCE, **{"outcomes": [], "leases": [], **own}),
            5,
        )


@pytest.fixture
async def bench(nobody: str) -> AsyncIterator[Bench]:
    made = Bench(nobody)
    yield made
    made.life._sending.cancel()
    await asyncio.gather(made.life._sending, return_exceptions=True)


async def test_what_was_missed_of_the_broadcast_is_read_in_the_state(bench: Bench) -> None:
    lasting = bench.lasting
    await bench.catch_up(tokens=70, paused=True, asked_init=OTHER)
    assert (lasting.tokens, lasting.paused, lasting.stopped, lasting.dismissed) == (70, True, None, None)
    await asyncio.sleep(0)
    assert bench.said == []
    for _ in range(2):
        await bench.catch_up(asked_init=US)
        await asyncio.sleep(0)
    assert bench.said == ["version 0"], "it is asked for in two places, and given once"
    await bench.catch_up(3, 4, leave="enough", stopped=True)
    assert (lasting.stopped, lasting.dismissed) == ("the run has stopped", "enough")
    assert (bench.wanted, bench.life.ledger.last_read) == ([(0, 3), (1, 4)], 5)


async def test_what_arrives_as_a_timeline_ends_is_not_adopted(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """A download from the old timeline ends while the run's record is being read."""
    await bench.catch_up(2, 2)
    life = bench.life
    for fragment in range(2):
        life.ledger.adopt(fragment, 1)

    async def snapshot() -> RunView:
        return bench.view(2, 2, timeline="1-b")

    async def arrive() -> None:
        life.learner.offer(NewVersion(0, 3, b"3" * 32, np.zeros(4, np.float32), "0-a"))

    monkeypatch.setattr(life._state_reader, "read", snapshot)
    object.__setattr__(life._connection, "read_run", arrive)
    await life._catch_up()
    assert life.learner.boundary(None, print) == []
    assert life._timeline == "1-b"


async def test_no_heartbeat_reports_a_new_timeline_before_its_outcomes_are_settled(bench, monkeypatch):
    """The synchronizer would count the merged tokens twice and report a ledger mismatch."""
    await bench.catch_up(2, 2)
    life, ledger = bench.life, bench.life.ledger
    ledger.adopt(0, 2)
    ledger.step(4)
    ledger.send(0, ledger.unmerged_work(0))

    async def snapshot():
        merged = messages.Verdict(incarnation=US, fragment=0, base=2, applied=True, tokens=4)
        return bench.view(3, 2, timeline="1-b", outcomes=[merged])

    async def heartbeat():
        bench.said.append((life.learner.timeline, ledger.report()["pending"][0]))

    monkeypatch.setattr(life._state_reader, "read", snapshot)
    object.__setattr__(life._connection, "read_run", heartbeat)
    await life._catch_up()
    assert bench.said == [("1-b", 0)]


async def test_a_version_that_is_older_than_ours_is_taken_under_a_new_timeline_only(bench: Bench) -> None:
    """Else the leader has not seen yet that its server went back, and will say so."""
    await bench.catch_up(2, 2)
    for fragment in range(2):
        bench.life.ledger.adopt(fragment, 2)
    bench.wanted.clear()
    await bench.catch_up(1, 3)
    assert bench.wanted == [(1, 3)]
    await bench.catch_up(1, 3, timeline="1-b")
    assert bench.wanted == [(1, 3), (0, 1), (1, 3)]


@pytest.mark.parametrize(
    "said",
    [
        messages.Leave(incarnation=OTHER, reason="enough"),
        messages.Closed(incarnations=[OTHER], reason="silent"),
        messages.Refused(name="w", nonce=b"o" * 16, reason="in use", retry=False),
        messages.SendInit(incarnation=OTHER),
        messages.Recall(incarnations=[OTHER]),
    ],
    ids=lambda said: said.type,
)
async def test_what_is_said_to_others_is_nothing_to_us(bench: Bench, said: messages.Message) -> None:
    bench.life._fetcher.defer(True)
    await bench.life._handle(said)
    await asyncio.sleep(0)
    assert (bench.lasting.dismissed, bench.said, bench.life.is_deferred) == (None, [], True)


async def test_what_is_said_to_us_acts(bench, monkeypatch):
    await bench.catch_up(2, 2, tokens=5)
    life, lasting, heard = bench.life, bench.lasting, []
    claim = make_claim("_", memoryview(b"3"), "fp32")
    verdict = messages.Verdict(incarnation=US, fragment=0, base=2, applied=True, tokens=4)
    peer = messages.PeerState(to=US, incarnation=OTHER)
    leases = messages.Leases(incarnation=US, timeline="0-a", exhausted=True)

    async def catch_up():
        heard.append("reads the state")

    lasting.on_change = lambda: heard.append("changed")
    monkeypatch.setattr(life, "_catch_up", catch_up)
    monkeypatch.setattr(life, "_settle", lambda verdicts: heard.append(verdicts))
    monkeypatch.setattr(life.warm_start, "receive", heard.append)
    monkeypatch.setattr(lasting.range_requests, "answered", heard.append)
    bench.wanted.clear()
    merged = messages.Merged(
        round=1,
        fragment=1,
        timeline="0-a",
        version=3,
        claim=claim,
        closed="all arrived",
        verdicts=[verdict],
        tokens=70,
        reason="",
    )
    for said, acts in (
        (merged, [[verdict]]),
        (merged.model_copy(update={"timeline": "1-b"}), ["reads the state"]),
        (messages.Verdicts(verdicts=[verdict]), [[verdict]]),
        (messages.Born(timeline="0-a"), ["reads the state"]),
        (leases, [leases]),
        (peer, [peer]),
        (messages.Leave(incarnation=US, reason="enough"), ["changed"]),
        (messages.Stop(reason="over"), ["changed"]),
    ):
        await life._handle(said)
        assert heard == acts, said
        heard.clear()
    assert (bench.wanted, lasting.tokens) == ([(1, 3)], 70)
    assert (lasting.dismissed, lasting.stopped) == ("enough", "over")
    for said in (messages.Pause(), messages.Resume()):
        await life._handle(said)
        assert lasting.paused == isinstance(said, messages.Pause)
    life._fetcher.defer(True)
    await life._handle(messages.Recall(incarnations=[OTHER, US]))
    assert not life.is_deferred
    for life._initialization.has_model, said in ((True, []), (False, ["version 0"])):
        await life._handle(messages.SendInit(incarnation=US))
        await asyncio.sleep(0)
        assert bench.said == said
    with pytest.raises(MemberRefused, match="refused 'w': in use"):
        await life._handle(messages.Refused(name="w", nonce=NONCE, reason="in use", retry=False))


async def test_only_who_is_asked_sends_a_contribution_again(bench: Bench) -> None:
    asked = []

    async def send_again(*which):
        asked.append(which)

    bench.life.outbox.send_again = send_again
    for fragment, incarnation in enumerate((OTHER, US)):
        await bench.life._handle(messages.Resend(incarnation=incarnation, fragment=fragment, base=4))
    assert asked == [(1, 4, 0)]


async def test_who_leaves_already_is_not_told_to_join_anew(bench: Bench) -> None:
    closed = messages.Closed(incarnations=[OTHER, US], reason="silent")
    with pytest.raises(IncarnationEnded, match="silent") as over:
        await bench.life._handle(closed)
    assert not over.value.must_tell_run, "the run has said so itself"
    await bench.life.fetch_deferred(0.0)
    await bench.life._handle(closed)


async def test_whether_to_wait_for_calls_is_heard_with_each_and_told_once(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, logger="anabranch.worker")
    bench.life.transfers = SimpleNamespace(upload_s=1.5, transfer_s=2.5)
    for number, distant in enumerate(([OTHER], [US], [US], [])):
        call = messages.Call(round=number, fragment=0, timeline="", base=0, called=[], distant=distant)
        await bench.life._handle(call)
        assert bench.life.learner.distant == (US in distant)
    assert bench.life.learner.upload_s == 1.5
    takes = "a part of the model takes 2.5 s on this network"
    assert caplog.messages == [f"{takes}: the others {do} for this worker" for do in ("no longer wait", "wait again")]


async def test_a_state_that_stays_damaged_ends_an_incarnation(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """The run does not know of that by itself."""
    slept = list[float]()

    async def damaged(*_: object) -> None:
        raise MalformedMessage("nonsense")

    async def note(seconds: float) -> None:
        slept.append(seconds)

    object.__setattr__(bench.life._connection, "persist", damaged)
    with monkeypatch.context() as patched:
        patched.setattr("anabranch.workers.member.state_reader.asyncio", SimpleNamespace(sleep=note))
        with pytest.raises(IncarnationEnded, match="is still damaged: nonsense") as over:
            await bench.life._state_reader.read()
    assert over.value.must_tell_run
    assert sum(slept) == pytest.approx(3 * bench.life.record.spec.workers.heartbeat_s)


@pytest.mark.parametrize("stopped", [None, "the run is over"])
async def test_last_work_that_could_not_be_sent_is_said(
    bench: Bench, caplog: pytest.LogCaptureFixture, stopped: str | None
) -> None:
    """Of a run that is over nobody would want it."""
    bench.lasting.stopped = stopped
    bench.life.outbox.flush = asyncio.Event().wait
    await bench.life.finish(0.0)
    assert caplog.messages == ["leaving without the last contributions: they could not be sent in 0.0 s"] * (
        stopped is None
    )


def call_of_round(number):
    return messages.Call(round=number, fragment=0, timeline="", base=0, called=[US])


async def test_a_leaving_worker_sends_its_last_work_and_nothing_later(bench):
    """A later message would stay in an inbox that the run no longer reads."""
    life, posted = bench.life, []

    async def post(message):
        posted.append(message.round)

    life.outbox.post = post
    life.outbox.submit(DeclinedCall(call_of_round(1), "before"))
    await life.finish(PATIENCE_S)
    life.outbox.submit(DeclinedCall(call_of_round(2), "from a step boundary"))
    await life.outbox.flush()
    assert posted == [1]


async def test_a_leaving_worker_does_not_count_an_answer_as_sent(bench):
    """The run would record those tokens as lost."""
    life, asked = bench.life, []
    life.learner.call = lambda call: asked.append(call.round)
    await life._handle(call_of_round(1))
    await life.finish(PATIENCE_S)
    await life._handle(call_of_round(2))
    assert asked == [1]


async def test_a_late_upload_is_not_announced_after_the_leave_message(bench):
    life = bench.life
    life.outbox.flush = asyncio.Event().wait
    await life.finish(0.0)
    await asyncio.wait([life._sending], timeout=10)
    assert life._sending.cancelled()


async def test_the_upload_of_version_0_ends_when_another_worker_was_faster(bench, monkeypatch):
    monkeypatch.setattr(bench.life._initialization.upload, "offer", lambda *_: asyncio.Event().wait())
    await bench.catch_up(asked_init=US)
    await bench.catch_up(0, 0)
    await asyncio.wait([bench.life._initialization._offering], timeout=10)
    assert bench.life._initialization._offering.cancelled()


@pytest.mark.parametrize(("asked", "contested"), [(0, False), (US, False), (OTHER, True)])
async def test_only_the_first_worker_that_is_asked_may_start_ahead(bench, asked, contested):
    await bench.catch_up(asked_init=asked)
    assert bench.life._initialization.upload.is_contested is contested
    await bench.life._handle(messages.SendInit(incarnation=OTHER))
    assert bench.life._initialization.upload.is_contested


async def test_results_arrive_in_their_order_and_before_the_worker_leaves(run_url):
    """Otherwise the run would not rank that evaluation, and would hand out another checkpoint as the best."""
    life, submitted = Bench(run_url).life, asyncio.Event()
    connection, persist, round_trips = life._connection, life._connection.persist, []

    async def slow_at_first(*arguments):
        round_trips.append(arguments)
        if len(round_trips) == 1:
            await submitted.wait()
        return await persist(*arguments)

    object.__setattr__(connection, "persist", slow_at_first)
    reports = [messages.JobReport(incarnation=US, what=what) for what in ("evaluating", "evaluated", "best")]
    for report in (*reports, reports[-1]):
        life.send_result(report)
        await asyncio.sleep(0)
    submitted.set()
    await life.finish(PATIENCE_S)
    life._sending.cancel()
    inbox = await connection.redis.xrange(connection.keys.contributions("w"))
    await connection.redis.aclose()
    assert [messages.decode(fields[b"m"], connection.keys.run) for _, fields in inbox] == reports
    assert len(round_trips) == 2
