"""The asyncio shell: leadership, commands, checkpoints, and what a process killed at a named point leaves."""

from __future__ import annotations

import ast
import asyncio
import json
import logging
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from anabranch._util.faults import POINTS, InjectedFault, armed
from anabranch.admin.operate import event_log
from anabranch.errors import CheckpointError, SpecError, UnsuitableServer, UrlError
from anabranch.orchestrator import synchronizer as module
from anabranch.orchestrator.core.port import Core
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.inbox import InboxReader
from anabranch.orchestrator.model.global_model import GlobalModel
from anabranch.orchestrator.options import LeadOptions
from anabranch.orchestrator.reporting.event_log import FILE_NAME
from anabranch.orchestrator.storage.checkpoints import FOLDER
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.orchestrator.web.answers import current_status
from anabranch.queue.client.connection import connect
from anabranch.queue.client.scripts import LEASE_SUFFIX, FencedWriter, Transaction, Written
from anabranch.queue.client.streams import send_command
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.keys import Keys
from anabranch.workers.member.synthetic import Pace, SyntheticWorker, decay
from tests.conftest import ServerFactory
from tests.support.checkpoints import LAYOUT, complete_checkpoints, save_model
from tests.support.harness import Bench, bench, make_spec
from tests.support.wait import wait_until

ROOT = Path(__file__).parents[2]
QUICK = Pace(step_s=0.003)


def event_log_file(directory: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (directory / FILE_NAME).read_text().splitlines()]


# --- leadership -------------------------------------------------------------------------------------------


async def test_a_second_synchronizer_waits_and_says_so(
    run_url: str, run_name: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, logger="anabranch")
    async with bench(run_url, make_spec(run_name)) as run:
        second = Synchronizer(RunUrl.parse(run_url))
        task = asyncio.create_task(second.run(), name="second")
        await wait_until(lambda: second.standby_for is not None, "it is standby")
        assert second.standby_for == run.synchronizer.owner
        assert second.core is None
        assert current_status(second)["phase"] == f"standby: {run.synchronizer.owner} leads"
        assert f"standby: run {run_name} is led by {run.synchronizer.owner}" in caplog.text
        second.end()
        await task


async def test_a_fenced_leader_stands_by_and_says_who_holds_the_run(
    run_url: str, run_name: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, logger="anabranch")
    url = RunUrl.parse(run_url)
    first = Synchronizer(url, make_spec(run_name, leader={"lease_s": 0.3}))
    task = asyncio.create_task(first.run(), name="first")
    await wait_until(lambda: first.has_stored, "it leads")
    redis = connect(url, name="usurper")
    await redis.delete(first.keys.lease)
    await FencedWriter(redis, first.keys, "usurper").acquire(60.0)
    await wait_until(lambda: first.standby_for == "usurper", "it stands by")
    assert first.core is None
    assert "the run is held by 2:usurper" in caplog.text
    assert await redis.get(first.keys.lease) == f"usurper{LEASE_SUFFIX}".encode(), (
        "it did not release what is not its own"
    )
    await redis.delete(first.keys.lease)
    await wait_until(lambda: first.has_stored, "it leads again")
    await redis.aclose()
    first.end()
    await task


async def test_an_unsuitable_server_is_refused(server_factory: ServerFactory) -> None:
    server = server_factory()
    url = RunUrl.parse(server.url)
    redis = connect(url, name="test")
    await redis.config_set("maxmemory-policy", "allkeys-lru")
    await redis.aclose()
    with pytest.raises(UnsuitableServer, match="noeviction"):
        await Synchronizer(url).run()


class Over(Exception):
    """Enough was seen."""


async def test_a_lease_is_renewed_early_and_for_as_long_as_the_stored_run_says(
    nobody: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever leads may have been given another definition, or none."""
    leader, done = Synchronizer(RunUrl.parse(nobody)), list[Any]()
    term: Any = SimpleNamespace(core=Core(State(make_spec("run", leader={"lease_s": 30.0}), "x")))
    leader.term = term

    async def sleep(seconds: float) -> None:
        done.append(seconds)

    async def persist(renew: Any, what: str) -> None:
        done.append((what, *renew.args))
        if len(done) == 4:
            raise Over

    context: Any = SimpleNamespace(writer=SimpleNamespace(renew=print), persist=persist)
    monkeypatch.setattr(module, "asyncio", SimpleNamespace(sleep=sleep))
    with pytest.raises(Over):
        await leader._keep_lease(context, 6.0)
    assert done == [2.0, ("renew the lease", 30.0), 10.0, ("renew the lease", 30.0)]


def test_what_is_kept_of_a_run_takes_as_much_room_as_was_said(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept: dict[str, Any] = {}
    for name in ("EventLog", "Journal", "Archive", "Checkpoints"):
        monkeypatch.setattr(module, name, lambda *given, name=name: kept.update({name: given}))

    def made(**options: Any) -> dict[str, Any]:
        kept.clear()
        spec = make_spec("mine", checkpoint={"keep": 7})
        Synchronizer(RunUrl.parse("redis://127.0.0.1:0/0?run=mine"), spec, **options)
        return dict(kept)

    assert made(directory=tmp_path, options=LeadOptions(event_log_mb=1, journal_mb=2, archive_mb=3)) == {
        "EventLog": (tmp_path, 1_000_000),
        "Journal": (tmp_path, 2_000_000),
        "Archive": (tmp_path, 3_000_000),
        "Checkpoints": (str(tmp_path / FOLDER), 7, tmp_path, "mine"),
    }
    assert made(directory=tmp_path, options=LeadOptions(event_log_mb=1, journal_mb=0, checkpoints="s3://bucket")) == {
        "EventLog": (tmp_path, 1_000_000),
        "Checkpoints": ("s3://bucket", 7, tmp_path, "mine"),
    }
    assert made() == {"EventLog": (None, LeadOptions.event_log_mb * 10**6)}


# --- continuing -------------------------------------------------------------------------------------------


def test_an_address_for_payloads_that_is_none_is_refused_before_anybody_is_asked() -> None:
    with pytest.raises(UrlError, match="7001: a port needs a host"):
        Synchronizer(RunUrl.parse("unix:///tmp/a.sock"), options=LeadOptions(payloads="7001"))


async def test_another_definition_is_refused_naming_the_first_difference(run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        run.add("w", QUICK)
        await run.reach(0)
    other = make_spec(run_name, merge={"outer_lr": 0.3})
    with pytest.raises(SpecError, match=r"merge\.outer_lr = 0\.3 here, 0\.7 in the run"):
        await Synchronizer(RunUrl.parse(run_url), other).run()


async def test_a_run_without_a_model_takes_another_definition_and_dismisses_who_waits(
    run_url: str, run_name: str, caplog: pytest.LogCaptureFixture
) -> None:
    """A worker of the old one may be here already, asked for version 0 or not."""
    async with bench(run_url, make_spec(run_name)) as run:
        for name in ("asked", "waits"):
            await run.post(name, messages.Register(nonce=name[0].encode() * 16, name=name, can_init=True))
            await run.redis.publish(run.keys.knock, name)
            await wait_until(lambda name=name: name in {m.name for m in run.state.members.values()}, "it is a member")
    other = make_spec(run_name, rounds={"fragments": 3})
    async with bench(run_url, other) as again:
        await wait_until(lambda: len(again.event_log("gone")) == 2, "both are dismissed")
        assert again.event_log("redefined")[0]["reason"].endswith("rounds.fragments = 3 now, 2 before")
        assert any(message.endswith("rounds.fragments = 3 now, 2 before") for message in caplog.messages)
        assert [event["reason"].partition(" was expelled")[0] for event in again.event_log("gone")] == [
            "asked",
            "waits",
        ]
        assert len(again.event_log("init asked")) == 1, "nobody of before is asked for version 0 again"
        again.add("new", QUICK)
        await again.reach(1)
        assert len(again.versions()) == 3


async def test_a_mutable_setting_continues_as_stored(
    run_url: str, run_name: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        await send_command(run.redis, run.keys, "set", key="rounds.quorum", value=3)
        await wait_until(lambda: run.event_log("set"), "the setting changed")
    async with bench(run_url, make_spec(run_name, rounds={"quorum": 1})) as again:
        assert again.state.spec.rounds.quorum == 3
    said = (
        "ignored because the run already exists: rounds.quorum = 1 (the run has 3); use `anabranch set` to change it"
    )
    assert said in caplog.messages


async def test_a_folder_with_checkpoints_of_another_run_is_refused(
    run_url: str, run_name: str, tmp_path: Path
) -> None:
    tensors = {tensor.name: np.zeros(tensor.shape, np.float32) for tensor in LAYOUT.tensors}
    await save_model(tmp_path / FOLDER, make_spec("theirs"), tensors)
    with pytest.raises(CheckpointError, match=f"is a checkpoint of run 'theirs', not of '{run_name}': use another"):
        await Synchronizer(RunUrl.parse(run_url), make_spec(run_name), directory=tmp_path).run()


async def test_beside_checkpoints_no_new_model_is_begun(run_url: str, run_name: str, tmp_path: Path) -> None:
    async with bench(run_url, make_spec(run_name), directory=tmp_path) as run:
        run.add("w", QUICK)
        await run.reach(1)
        await send_command(run.redis, run.keys, "checkpoint")
        await wait_until(lambda: complete_checkpoints(tmp_path), "a checkpoint is written")
    redis = connect(RunUrl.parse(run_url), name="test")
    await redis.flushall()
    await redis.aclose()
    init = tmp_path / "init.safetensors"
    with pytest.raises(CheckpointError, match=r"--init .* would start a new model, but .* is a checkpoint of run"):
        await Synchronizer(
            RunUrl.parse(run_url), make_spec(run_name), directory=tmp_path, options=LeadOptions(init=init)
        ).run()


async def test_a_member_with_versions_keeps_an_emptied_server_from_a_new_birth(run_url: str, run_name: str) -> None:
    spec = make_spec(run_name)
    async with bench(run_url, spec) as run:
        run.add("w", QUICK)
        await run.reach(1)
    redis = connect(RunUrl.parse(run_url), name="test")
    await redis.flushall()
    await redis.aclose()
    async with bench(run_url, spec) as run:
        await run.post("old", messages.Register(nonce=bytes(16), name="old"))

        async def registered() -> bool:
            await run.redis.publish(run.keys.knock, "old")  # a knock before anybody listens is lost
            return bool(run.state.members)

        await wait_until(registered, "the old worker registered")
        incarnation = next(iter(run.state.members))
        report = messages.Progress(
            incarnation=incarnation,
            steps=5,
            step_s=0.1,
            adopted=[3, 3],
            held=[0, 0],
            processed=5,
            discarded=[0, 0],
            pending=[0, 0],
            read=0,
        )
        await run.redis.xadd(run.keys.progress("old"), {"m": messages.encode(report, run_name)})
        await wait_until(lambda: run.state.orphaned, "it is understood")
        assert "the server lost this run" in current_status(run.synchronizer)["phase"]
        run.add("new", QUICK)
        await wait_until(lambda: any(m.name == "new" for m in run.state.members.values()), "a new worker joined")
        assert not run.state.initialized


@pytest.mark.parametrize("content", [None, b"not safetensors", b""])
async def test_an_unreadable_file_is_no_version_0(
    run_url: str, run_name: str, tmp_path: Path, content: bytes | None
) -> None:
    path = tmp_path / "init.safetensors"
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(CheckpointError, match=r"--init .*init\.safetensors: not a readable safetensors file"):
        await Synchronizer(RunUrl.parse(run_url), make_spec(run_name), options=LeadOptions(init=path)).run()


@pytest.mark.parametrize(("kind", "size"), [("F8_E4M3", 4), ("F4", 2), ("C64", 32)])
async def test_a_tensor_of_a_type_that_cannot_be_trained_is_named(
    run_url: str, run_name: str, tmp_path: Path, kind: str, size: int
) -> None:
    tensors = {"a": ("F32", 0, 16), "quantized": (kind, 16, 16 + size)}
    header = {name: {"dtype": of, "shape": [4], "data_offsets": at} for name, (of, *at) in tensors.items()}
    text, path = json.dumps(header).encode(), tmp_path / "init.safetensors"
    path.write_bytes(len(text).to_bytes(8, "little") + text + bytes(16 + size))
    with pytest.raises(CheckpointError, match=rf"--init .*: tensor 'quantized' is {kind}: write it as F32"):
        await Synchronizer(RunUrl.parse(run_url), make_spec(run_name), options=LeadOptions(init=path)).run()


async def test_a_run_directory_need_not_be_named_in_utf_8(run_url: str, run_name: str, tmp_path: Path) -> None:
    directory = tmp_path / os.fsdecode(b"caf\xe9")
    directory.mkdir()
    async with bench(run_url, make_spec(run_name), directory=directory) as run:
        run.add("w", Pace(step_s=0.01))
        await run.reach(1)
        await command(run, "checkpoint")
        await wait_until(lambda: run.event_log("checkpoint"), "a checkpoint is written")
    [event] = run.event_log("checkpoint")
    assert event["reason"].startswith(f"{tmp_path}/caf\\xe9/checkpoints/")
    assert [path.parent.parent for path in complete_checkpoints(directory)] == [directory]


# --- commands ---------------------------------------------------------------------------------------------


async def command(run: Bench, action: str, **details: Any) -> None:
    await send_command(run.redis, run.keys, action, **details)


async def test_a_merge_that_is_ordered_with_the_previous_commit_builds_on_that_version(
    run_url, run_name, monkeypatch
):
    """A pushed update that arrives during a merge opens the next round as soon as that merge has ended."""
    merge = GlobalModel.merge
    may_merge = asyncio.Event()
    bases = []
    results = []

    async def merging(model, order):
        bases.append(model.versions[order.fragment].theta_claim)
        await may_merge.wait()
        results.append(await merge(model, order))
        return results[-1]

    async def make_one_step(name, *, is_pushed):
        def train(store, step):
            worker.client.current.learner.distant = is_pushed
            return decay(store, step)

        worker = SyntheticWorker(run.url, name, train=train)
        await worker.run(ending=lambda: worker.step > 0)

    monkeypatch.setattr(GlobalModel, "merge", merging)
    async with bench(run_url, make_spec(run_name, rounds={"fragments": 1})) as run:
        await make_one_step("answering", is_pushed=False)
        await wait_until(lambda: bases, "the first merge has begun")
        await make_one_step("pushing", is_pushed=True)
        await wait_until(lambda: not any(member.live for member in run.state.members.values()), "both have left")
        await wait_until(lambda: len(run.state.fragments[0].in_hand) == 2, "the pushed update is verified")
        may_merge.set()
        await run.reach(2)
    assert bases[1] == results[0][0]


async def test_pause_opens_no_round_and_resume_does(run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        worker = run.add("w", QUICK)
        await run.reach(1)
        await run.settle()
        merged, steps = run.versions(), worker.step
        await wait_until(lambda: worker.step > steps + 40, "the worker trains on")
        assert run.versions() == merged
        assert current_status(run.synchronizer)["phase"] == "paused"
        await command(run, "resume")
        await run.reach(max(merged) + 1)
        assert [event["what"] for event in await run.logged_events("announced", 2)] == ["pause", "resume"]
        assert await run.redis.xlen(run.keys.control) == 0, "commands are consumed"


async def test_a_repeated_command_acts_once(run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        wish = messages.Command(id="ab" * 8, action="pause")
        for _ in range(3):
            await run.redis.xadd(run.keys.control, {"m": messages.encode(wish, run_name)})

        async def read() -> bool:
            return await run.redis.xlen(run.keys.control) == 0

        await wait_until(read, "all are read")
        await wait_until(lambda: len(run.event_log("announced")) == 1, "it acted once")


async def test_what_is_no_command_is_refused_and_consumed(run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        await run.redis.xadd(run.keys.control, {"m": b"garbage"})
        await run.redis.xadd(run.keys.control, {"x": b"no message at all"})
        await run.redis.xadd(run.keys.control, {"m": messages.encode(messages.Pause(), run_name)})
        await wait_until(lambda: len(run.event_log("refused")) == 3, "each is named")
        assert await run.redis.xlen(run.keys.control) == 0
        assert not run.state.paused


async def test_set_changes_what_may_change(run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        await command(run, "set", key="rounds.quorum", value=2, by="test")
        await wait_until(lambda: run.state.spec.rounds.quorum == 2, "the quorum changed")
        await command(run, "set", key="rounds.fragments", value=4)
        await command(run, "set", key="rounds.quorum", value=0)
        await wait_until(lambda: len(run.event_log("refused")) == 2, "the others are refused")
        fixed, impossible = [event["reason"] for event in run.event_log("refused")]
        assert "rounds.fragments = 4: cannot change at run time" in fixed
        assert "rounds.quorum" in impossible
        assert run.state.spec.rounds.quorum == 2
        reason = "rounds.quorum = 2 (by test); only 0 live workers: no round opens until there are 2"
        assert run.event_log("set")[0]["reason"] == reason


async def test_stop_writes_a_last_checkpoint_and_tells_everybody(run_url: str, run_name: str, tmp_path: Path) -> None:
    async with bench(run_url, make_spec(run_name), directory=tmp_path) as run:
        worker = run.add("w", QUICK)
        await run.reach(1)
        await command(run, "stop")
        await run.synchronizer.stopped.wait()
        assert len(complete_checkpoints(tmp_path)) == 1
        await wait_until(lambda: worker.client.stopped, "the worker knows")
        merged = sum(run.versions())
        await wait_until(run.tasks["w"].done, "the worker ended")
        assert sum(run.versions()) == merged, "nothing was merged after the stop"


async def test_a_stop_without_a_model_or_a_directory_ends_at_once(run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        await command(run, "stop")
        await wait_until(run.synchronizer.stopped.is_set, "it is stopped")


async def test_checkpoints_are_written_periodically_and_the_last_few_kept(
    run_url: str, run_name: str, tmp_path: Path
) -> None:
    spec = make_spec(run_name, checkpoint={"every_s": 0.1, "keep": 2})
    async with bench(run_url, spec, directory=tmp_path) as run:
        run.add("w", QUICK)
        seen: set[str] = set()

        def several() -> bool:
            seen.update(path.name for path in complete_checkpoints(tmp_path))
            return len(seen) >= 4

        await wait_until(several, "several checkpoints")
        await run.settle()
        await wait_until(lambda: len(complete_checkpoints(tmp_path)) == 2, "two are kept")
        newest = complete_checkpoints(tmp_path)[-1]
        assert newest.name >= max(seen)
    # One that was under way is finished in its thread: the end of a synchronizer without a drain waits for none.
    await wait_until(lambda: not list((tmp_path / FOLDER).glob(".*")), "nothing half-written stays")


async def test_the_event_log_file_has_every_decision_in_order(run_url: str, run_name: str, tmp_path: Path) -> None:
    async with bench(run_url, make_spec(run_name), directory=tmp_path) as run:
        run.add("w", QUICK)
        await run.reach(3)
        await run.settle()
    lines = event_log_file(tmp_path)
    kinds = [line["kind"] for line in lines]
    assert kinds[:3] == ["joined", "init asked", "born"]
    assert all(line["reason"] and line["time"] > 0 for line in lines)
    opened = [line["round"] for line in lines if line["kind"] == "opened"]
    closed = [line["round"] for line in lines if line["kind"] in {"merged", "abandoned"}]
    assert sorted(opened) == sorted(closed) == list(range(1, len(opened) + 1))
    merged = [(line["fragment"], line["version"]) for line in lines if line["kind"] == "merged"]
    assert len(set(merged)) == len(merged) == sum(run.versions())
    assert (tmp_path / FILE_NAME).stat().st_mode & 0o777 == 0o600


async def test_stored_and_kept_event_log_agree(run_url: str, run_name: str, tmp_path: Path) -> None:
    async with bench(run_url, make_spec(run_name), directory=tmp_path) as run:
        run.add("w", QUICK)
        await run.reach(2)
        await run.settle()
        entries: Any = await run.redis.xrange(run.keys.event_log)
        stored = [messages.unpack(fields[b"e"]) for _, fields in entries]
        assert json.loads(json.dumps(stored)) == event_log_file(tmp_path)[: len(stored)]


async def test_an_end_between_the_server_and_the_file_keeps_both_alike(
    run_url: str, run_name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The answer to a write comes after `end` was called: what it stored is on file as well."""
    write, ended = FencedWriter.write, asyncio.Event()
    async with bench(run_url, make_spec(run_name), directory=tmp_path) as run:
        run.add("w", QUICK)
        await run.reach(1)

        async def slowly(writer: FencedWriter, transaction: Transaction) -> Written:
            written = await write(writer, transaction)
            if run.synchronizer.event_log.unstored:
                run.synchronizer.end()
                ended.set()
                for _ in range(20):  # turns of the loop, in which the term would be cancelled
                    await asyncio.sleep(0)
            return written

        monkeypatch.setattr(FencedWriter, "write", slowly)
        await ended.wait()
    stored = [event async for event in event_log(RunUrl.parse(run_url))]
    assert json.loads(json.dumps(stored)) == event_log_file(tmp_path)


# --- keys stay bounded ------------------------------------------------------------------------------------


async def test_streams_and_books_of_the_departed_are_cleared_away(run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        run.add("steady", QUICK)
        await run.reach(1)
        for number in range(3):
            name = f"visitor-{number}"
            visitor = run.add(name, Pace(step_s=0.003, steps=20))
            await wait_until(lambda v=visitor: v.step == 20, "it trained")
            await visitor.client.leave("done")
            await wait_until(lambda n=name: any(d.name == n for d in run.state.departed), "it left")
            run.kill(name)

        async def cleared() -> bool:
            keys = [key async for key in run.redis.scan_iter(count=1000)]
            fields: Any = await run.redis.hkeys(run.keys.state)
            ledger: Any = await run.redis.hkeys(run.keys.ledger)
            gone = {d.incarnation for d in run.state.departed}
            return (
                not any(key.endswith(b"contributions:visitor-0") for key in keys)
                and not any(field == f"member:{i}".encode() for field in fields for i in gone)
                and not any(field.startswith(f"{i}:".encode()) for field in ledger for i in gone)
            )

        await wait_until(cleared, "nothing of them is left")
        term = run.synchronizer.term
        assert term is not None
        senders = term._inbox.inboxes._senders
        assert len(senders) == 3, "only `control` and the streams of who is here are read"


def test_names_that_never_registered_make_room_for_others() -> None:
    keys = Keys("run")
    inboxes = InboxReader(keys, max_strangers=2)
    for name in ("member", "silent", "silent too", "joiner"):
        inboxes.announced(name.replace(" ", "-"), lambda: {"member"})
    assert {sender for _, sender in inboxes._senders.values()} == {"", "member", "joiner"}


def test_who_joins_a_full_run_is_heard() -> None:
    """Else nobody would tell it that the run is full."""
    inboxes = InboxReader(Keys("run"), max_strangers=2)
    for name in ("one", "two", "late"):
        inboxes.announced(name, lambda: {"one", "two"})
    assert {sender for _, sender in inboxes._senders.values()} == {"", "one", "two", "late"}


# --- named points -----------------------------------------------------------------------------------------


def test_every_fault_point_is_somewhere_in_the_code() -> None:
    passed: list[str] = []
    sources = (path.read_text() for path in (ROOT / "anabranch").rglob("*.py"))
    for source in (source for source in sources if "fail_at" in source):
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "fail_at":
                [argument] = node.args
                assert isinstance(argument, ast.Constant)
                passed.append(str(argument.value))
    assert sorted(passed) == sorted(POINTS), "each exactly once"


@pytest.mark.parametrize("point", sorted(p for p in POINTS if not p.startswith("worker")))
async def test_whatever_point_it_dies_at_the_run_continues_with_the_same_bits(
    run_url: str, run_name: str, tmp_path: Path, point: str
) -> None:
    """A fault is nothing that anybody handles: the synchronizer ends there, as a killed process would."""
    url, spec = RunUrl.parse(run_url), make_spec(run_name, leader={"lease_s": 0.3})
    worker = SyntheticWorker(url, "w", QUICK)
    first = Synchronizer(url, spec, directory=tmp_path)
    training = asyncio.create_task(worker.run(), name="worker")
    task = asyncio.create_task(first.run(), name="first")
    try:
        await wait_until(lambda: worker.client.tokens > 0, "something was merged")
        with armed(point, passage=2 if point != "during checkpoint" else 1):
            if point == "during checkpoint":
                redis = connect(url, name="test")
                await send_command(redis, first.keys, "checkpoint")
                await redis.aclose()
            with pytest.raises(InjectedFault, match=point):
                await task
        async with bench(run_url, spec, directory=tmp_path) as run:
            await run.reach(max(run.versions()) + 2)
            await run.settle()
            versions = [(e["fragment"], e["version"]) for e in event_log_file(tmp_path) if e["kind"] == "merged"]
            assert len(versions) == len(set(versions))
            assert run.state.counts.get("ledger mismatches", 0) == 0
            assert not training.done()
    finally:
        training.cancel()
        await asyncio.gather(training, return_exceptions=True)
