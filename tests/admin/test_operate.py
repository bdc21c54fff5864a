"""What an operator sees and does from anywhere."""

from __future__ import annotations

import asyncio
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from redis import Redis as SyncRedis
from redis.asyncio import Redis

from anabranch.admin import operate
from anabranch.admin.operate import LEFT_OVER, command, curves, event_log, obeyed, operator, remove, runs, status
from anabranch.errors import CheckpointError, MemberRefused, ServerUnreachable, SpecError, UsageError
from anabranch.orchestrator.core.status import findings as troubles
from anabranch.orchestrator.reporting.history import RUN, RunHistory
from anabranch.orchestrator.storage import restore as restoring
from anabranch.orchestrator.storage.checkpoint_schedule import NO_LOCATION
from anabranch.orchestrator.storage.restore import restore
from anabranch.queue.client.runs import STEP
from anabranch.queue.client.scripts import FencedWriter
from anabranch.queue.client.streams import send_command
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import STATUS_FIELD, Keys
from anabranch.queue.protocol.messages import pack
from anabranch.queue.protocol.record_changes import NEW_PREFIX
from anabranch.queue.protocol.records import RunRecord
from anabranch.workers.member.synthetic import Pace, SyntheticWorker
from tests.conftest import ServerFactory
from tests.support.harness import bench, make_spec
from tests.support.wait import wait_until

QUICK = Pace(step_s=0.003)


async def test_a_run_that_is_not_there_is_said_to_be_so(run_url: str, run_name: str) -> None:
    shown = await status(RunUrl.parse(run_url))
    assert shown["phase"].startswith(f"no run {run_name!r} on this server; there ")
    assert shown["run"] == run_name
    assert not shown["leader"]


async def test_the_event_log_ends_though_there_is_always_more_of_it(run_url: str, run_name: str) -> None:
    await finish(run_url, run_name)
    async with operator(RunUrl.parse(run_url)) as redis:
        stream = Keys(run_name).event_log
        there = await redis.xlen(stream)
        [(_, newest)] = await redis.xrevrange(stream, count=1)
        seen = 0
        async for _ in event_log(RunUrl.parse(run_url)):
            await redis.xadd(stream, newest)
            seen += 1
            assert seen <= there


async def test_whoever_follows_the_event_log_waits_at_the_server(run_url: str, run_name: str) -> None:
    """And does not ask it again and again."""
    async with bench(run_url, make_spec(run_name)) as run:

        async def follow() -> None:
            async for _ in event_log(run.url, follow=True):
                pass

        async def waits() -> bool:
            clients: Any = await run.redis.client_list()
            return any(client["name"] == "anabranch-operator" and "b" in client["flags"] for client in clients)

        following = asyncio.create_task(follow(), name="follow the event log")
        try:
            await wait_until(waits, "it waits")
        finally:
            following.cancel()
            await asyncio.gather(following, return_exceptions=True)


async def test_status_shows_members_ledger_and_events(run_url: str, run_name: str) -> None:
    url = RunUrl.parse(run_url)
    async with bench(run_url, make_spec(run_name)) as run:
        run.add("w", QUICK)
        await run.reach(2)

        async def merged() -> bool:
            return bool((await status(url)).get("tokens"))

        await wait_until(merged, "the picture is stored")
        shown = await status(url)
        assert shown["leader"]
        assert shown["phase"] == "training"
        assert [member["name"] for member in shown["members"]] == ["w"]
        [row] = shown["ledger"]
        assert row["name"] == "w"
        assert row["applied"] > 0
        numbers = [event["id"] for event in shown["events"]]
        assert numbers == sorted(numbers), "the newest is the last"
        assert len(numbers) > 1
        assert all(event["reason"] for event in shown["events"])


async def test_without_a_leader_status_says_so(run_url: str, run_name: str) -> None:
    url = RunUrl.parse(run_url)
    async with bench(run_url, make_spec(run_name)) as run:
        run.add("w", QUICK)
        await run.reach(1)

        async def stored() -> bool:
            return (await status(url))["leader"] is True

        await wait_until(stored, "the picture is stored")
    shown = await status(url)
    assert (shown["leader"], shown["phase"]) == (False, "no synchronizer leads this run")
    async with operator(url) as redis:  # as before a leader has shown anything
        await redis.hdel(Keys(run_name).state, STATUS_FIELD, NEW_PREFIX + STATUS_FIELD)
        shown = await status(url)
        assert (shown["leader"], shown["phase"]) == (False, "no synchronizer leads this run")
        await redis.set(Keys(run_name).lease, "somebody")
        shown = await status(url)
        assert (shown["leader"], shown["phase"]) == (True, "starting")


async def test_status_is_what_the_leader_stored(run_url: str, run_name: str) -> None:
    url, keys = RunUrl.parse(run_url), Keys(run_name)
    finding = {"kind": "no evaluator", "says": "nobody measures", "remedy": "start one", "tone": "quiet"}
    picture = {"phase": "training", "members": [], "departed": [], "findings": [finding], "tokens": 7}
    event = {"id": 1, "kind": "merged", "reason": "all arrived"}
    async with operator(url) as redis:
        await redis.set(keys.spec, RunRecord(make_spec(run_name, merge={"matrix": "radial"}), None, 1, "0.9").pack())
        await redis.hset(keys.state, STATUS_FIELD, pack(picture))
        await redis.xadd(keys.event_log, {"e": pack(event)})
        await redis.set(keys.lease, "somebody")
        whole = {"release": "0.9", "schema": 1, **picture, "leader": True, "ledger": [], "events": [event]}
        assert await status(url) == whole
        assert await operate._waits_for(redis, keys) == "waiting for the synchronizer to run the command"
        await redis.delete(keys.lease)
        missing = troubles.no_synchronizer()
        found = {"phase": missing.says, "findings": [missing.plain(), finding]}
        assert await status(url) == {**whole, "leader": False, **found}
        await redis.hset(keys.state, STATUS_FIELD, pack({**picture, "phase": "stopped"}))
        assert await status(url) == {**whole, "leader": False, "phase": "stopped"}, "nobody has to lead it"
        await redis.hset(keys.state, STATUS_FIELD, b"\xc1")
        [row] = await runs(url)
        assert row.pop("phase").startswith("record of 1 bytes is not msgpack")
        assert row.pop("bytes") > 0
        assert row == {"run": run_name, "leader": False, "live": 0, "tokens": 0, "parameters": 0}


async def test_the_curves_of_a_run_are_those_that_are_stored(run_url: str, run_name: str) -> None:
    url, history = RunUrl.parse(run_url), RunHistory()
    history.run.offer([float(number) for number in range(len(RUN))])
    async with operator(url) as redis:
        await redis.hset(Keys(run_name).history, mapping=history.pack())
    assert (await curves(url)).run.columns(RUN) == {name: [number] for number, name in enumerate(RUN)}


async def test_a_command_for_a_run_that_begins_at_once_is_left_for_it(run_url: str, run_name: str) -> None:
    url = RunUrl.parse(run_url)
    with pytest.raises(UsageError, match="no run"):
        await command(url, "pause")
    with pytest.raises(UsageError, match="no run"):
        [event async for event in event_log(url)]
    async with operator(url) as redis:
        await command(url, "pause", begun=False)
        assert await redis.xlen(Keys(run_name).control) == 1


async def test_a_command_is_obeyed_and_signed(run_url: str, run_name: str) -> None:
    url, said = RunUrl.parse(run_url), list[str]()
    async with bench(run_url, make_spec(run_name)) as run:
        await obeyed(url, "set", said.append, key="rounds.quorum", value=2)
        await obeyed(url, "pause", said.append, by="somebody")
        assert run.state.paused
        assert run.state.spec.rounds.quorum == 2
    assert said == [
        "rounds.quorum = 2 (by command line); only 0 live workers: no round opens until there are 2",
        "paused (by somebody)",
    ]


async def test_a_member_is_drained_dropped_and_admitted(run_url: str, run_name: str) -> None:
    url, said = RunUrl.parse(run_url), list[str]()
    spec = make_spec(run_name, rounds={"quorum": 2, "deadline_min_s": 0.5})  # none closes without its last work
    async with bench(run_url, spec) as run:
        run.add("a")
        dropped = asyncio.create_task(SyntheticWorker(url, "b", QUICK).run(), name="worker b")
        await run.reach(1)
        await obeyed(url, "drain", said.append, key="a")
        await run.tasks["a"]
        assert (await run.parted("a"))["lost"] == 0, "its last work counts"
        assert (await run.logged_events("gone"))[0]["reason"] == "a left: drained (by command line)"
        run.add("a")
        await wait_until(lambda: len(run.event_log("joined")) == 3, "it may come back")
        with pytest.raises(MemberRefused, match=r"an operator dropped it \(by command line\)"):
            await asyncio.gather(obeyed(url, "drop", said.append, key="b"), dropped)
        with pytest.raises(UsageError, match="admit: no member named 'a'; choose one of b"):
            await obeyed(url, "admit", said.append, key="a")
        await obeyed(url, "admit", said.append, key="b")
    by = "(by command line)"
    assert said == [f"a is asked to leave {by}", f"b is dropped {by}", f"b may join again {by}"]


async def test_a_change_is_checked_against_the_runs_definition(run_url: str, run_name: str) -> None:
    """H = 4 is allowed with the default number of fragments and τ = 2; this run has more."""
    url = RunUrl.parse(run_url)
    async with bench(
        run_url, make_spec(run_name, rounds={"inner_steps": 32, "fragments": 16, "in_flight": 1})
    ) as run:
        with pytest.raises(SpecError, match="fragments = 16"):
            await command(url, "set", key="rounds.inner_steps", value=8)
        assert not run.event_log("set")


async def test_what_the_leader_refuses_is_an_error(run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        identity = await send_command(run.redis, run.keys, "set", key="rounds.quorum", value=0)
        assert (await run.logged_events("refused"))[0]["command"] == identity


@pytest.mark.parametrize("action", ["stop", "pause", "checkpoint"])
async def test_a_command_for_a_run_that_is_not_there_is_not_left_for_a_later_one(
    run_url: str, run_name: str, action: str
) -> None:
    url = RunUrl.parse(run_url)
    async with bench(run_url, make_spec(run_name)) as run:
        other = replace(url, run=f"{run_name}x")
        with pytest.raises(UsageError, match=rf"no run '{run_name}x' on this server; there are: .*\b{run_name}\b"):
            await obeyed(other, action, print)
        with pytest.raises(UsageError, match="no run"):
            await command(other, action)
        assert not await run.redis.exists(Keys(other.run).control)


async def test_after_a_stop_the_last_checkpoint_is_there(run_url: str, run_name: str, tmp_path: Path) -> None:
    url, said = RunUrl.parse(run_url), list[str]()
    async with bench(run_url, make_spec(run_name), directory=tmp_path) as run:
        run.add("w", QUICK)
        await run.reach(1)
        await obeyed(url, "checkpoint", said.append)
        assert (Path(said[0].removeprefix("checkpoint: ")) / "manifest.json").exists()
        await obeyed(url, "stop", said.append)
        assert said[1] == "stopped (by command line)"
        assert (Path(said[2].removeprefix("checkpoint: ")) / "manifest.json").exists()


async def test_without_a_place_for_checkpoints_that_is_the_answer(run_url: str, run_name: str) -> None:
    said = list[str]()
    async with bench(run_url, make_spec(run_name)) as run:
        run.add("w", QUICK)
        await run.reach(1)
        with pytest.raises(CheckpointError, match=NO_LOCATION):
            await obeyed(RunUrl.parse(run_url), "checkpoint", said.append)
        await obeyed(RunUrl.parse(run_url), "stop", said.append)
    assert said[-1] == f"no checkpoint was written: {NO_LOCATION}"


async def test_who_waits_for_a_synchronizer_is_told_so(
    run_url: str, run_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("anabranch.admin.operate.PROGRESS_EVERY_S", 0.05)
    url, said = RunUrl.parse(run_url), list[str]()
    async with bench(run_url, make_spec(run_name)):
        pass
    waiting = asyncio.create_task(obeyed(url, "pause", said.append))
    await wait_until(lambda: said, "it is said")
    assert said[0].startswith(f"no synchronizer leads run {run_name}: the command is queued until one starts (for ")
    async with bench(run_url, make_spec(run_name)):
        await waiting
    assert said[-1] == "paused (by command line)"


async def test_a_stopped_run_stays_stopped(run_url: str, run_name: str) -> None:
    url = RunUrl.parse(run_url)
    async with bench(run_url, make_spec(run_name)) as run:
        await command(url, "stop")
        await run.synchronizer.stopped.wait()

        async def stored() -> bool:
            return bool((await status(url))["phase"] == "stopped")

        await wait_until(stored, "the picture is stored")
    assert (await status(url))["phase"] == "stopped"


# --- removing a run ---------------------------------------------------------------------------------------


async def names(redis: Redis, run: str) -> list[str]:
    """What the server holds of it."""
    return sorted([key.decode() async for key in redis.scan_iter(match=f"*{{{run}/*")])


async def finish(run_url: str, run_name: str, directory: Path | None = None) -> None:
    """Have a run of that name that is over, and that everybody has left."""
    async with bench(run_url, make_spec(run_name), directory=directory) as run:
        run.add("w", QUICK)
        await run.reach(1)
        await obeyed(RunUrl.parse(run_url), "stop", lambda _: None)
        await run.tasks["w"]
        await wait_until(lambda: not run.state.members, "its books are closed")
        await wait_until(lambda: run.core._out is None, "and stored")


async def test_a_run_that_is_over_is_removed_and_nothing_else(run_url: str, run_name: str, tmp_path: Path) -> None:
    url, other = RunUrl.parse(run_url), f"{run_name}-2"  # whose name begins like ours
    folder = tmp_path / "my runs"
    folder.mkdir()
    await finish(run_url, run_name, folder)
    await finish(str(replace(url, run=other)), other)
    async with operator(url) as redis:
        kept = await names(redis, other)
        listed = {row["run"]: row for row in await runs(url)}
        shown = await status(url)
        assert shown["tokens"] > 0
        assert listed[run_name].pop("bytes") > 1000
        assert listed[run_name] == {
            "run": run_name,
            "phase": "stopped",
            "leader": False,
            "live": shown["live"],
            "tokens": shown["tokens"],
            "parameters": shown["parameters"],
        }
        said = list[str]()
        said.append(await remove(url, said.append))
        stands = r"stopped, [\d,]+ tokens merged, [\d.]+ MB in \d+ keys; its newest checkpoint is (.+)"
        found = re.fullmatch(rf"run {run_name}: {stands}", said[0])
        assert found is not None, said
        assert f"anabranch restore '{found[1]}' URL" in said[1]
        assert await names(redis, run_name) == []
        assert await names(redis, other) == kept
        with pytest.raises(UsageError, match=f"no run '{run_name}' on this server; there are: {other}"):
            await remove(url, print)
    assert "tokens applied" in await restore(url, found[1]), "and it is had back"


async def test_what_is_left_of_a_run_is_listed_and_removed_however_much_it_is(run_url: str, run_name: str) -> None:
    """A worker that slept through the removal may have sent something since."""
    url, keys = RunUrl.parse(run_url), Keys(run_name)
    async with operator(url) as redis:
        for start in range(0, 3 * STEP, STEP):
            await redis.mset({keys.blob("w", "aa", start + number): b"x" for number in range(STEP)})
        [row] = await runs(url)
        assert (row["run"], row["phase"]) == (run_name, LEFT_OVER)
        said = list[str]()
        await remove(url, said.append)
        assert f"in {3 * STEP:,} keys" in said[0]
        assert await runs(url) == []


async def test_nobody_leads_while_a_large_model_is_put_back(
    run_url: str, run_name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await finish(run_url, run_name, tmp_path)
    renewed, renew, put = list[float](), FencedWriter.renew, restoring.put_back

    async def noted(writer: FencedWriter, lease_s: float) -> None:
        await renew(writer, lease_s)
        renewed.append(lease_s)

    async def slowly(*given: Any, **named: Any) -> Any:
        await wait_until(lambda: len(renewed) > 1, "the lease is renewed")
        return await put(*given, **named)

    monkeypatch.setattr(FencedWriter, "renew", noted)
    monkeypatch.setattr(restoring, "put_back", slowly)
    monkeypatch.setattr(restoring, "LEASE_S", 1.0)
    await restore(RunUrl.parse(run_url), str(tmp_path), force=True)
    assert renewed[-1] == 0, "and given back"


async def test_a_run_that_is_led_or_trained_is_not_removed(run_url: str, run_name: str) -> None:
    url = RunUrl.parse(run_url)
    async with bench(run_url, make_spec(run_name, workers={"heartbeat_s": 30.0})) as run:
        worker = run.add("w", QUICK)
        await run.reach(1)
        with pytest.raises(UsageError, match=f"a synchronizer leads run {run_name}: end it first"):
            await remove(url, print)
        assert worker.client.joined.is_set()
    async with operator(url) as redis:
        there = await names(redis, run_name)
        with pytest.raises(
            UsageError, match=rf"run {run_name}: w is still connected: stop all workers, .* 90 s later"
        ):
            await remove(url, print)
        await redis.xtrim(Keys(run_name).progress("w"), maxlen=0)  # nobody has heard of it for long
        with pytest.raises(UsageError, match="no"):
            await remove(url, disagree)
        assert await names(redis, run_name) == there, "whoever says no loses nothing"


def disagree(what: str) -> None:
    raise UsageError("no")


async def test_payloads_on_a_second_server_are_removed_too(
    run_url: str, run_name: str, server_factory: ServerFactory
) -> None:
    url, beside = RunUrl.parse(run_url), RunUrl.parse(f"{server_factory(appendfsync='off').url}?run={run_name}")
    await finish(run_url, run_name)
    async with operator(beside, check=False) as second:
        await second.set(Keys(run_name).blob("w", "aa", 0), b"x")
        await second.set(Keys(f"{run_name}-2").blob("w", "aa", 0), b"x")
        await remove(url, print, str(beside))
        assert await names(second, run_name) == []
        assert await names(second, f"{run_name}-2")


async def test_a_second_server_that_was_named_has_to_answer(run_url: str, run_name: str, nobody: str) -> None:
    await finish(run_url, run_name)
    with pytest.raises(ServerUnreachable, match=re.escape(nobody)):
        await remove(RunUrl.parse(run_url), print, nobody)


@pytest.mark.parametrize(
    ("picture", "stands"),
    [
        (None, "not begun, 0 tokens merged"),
        ({"phase": "training", "tokens": 1_234_567}, "not stopped, but has no synchronizer, 1,234,567 tokens merged"),
    ],
)
async def test_a_run_is_removed_though_its_second_server_is_gone(
    run_url: str, run_name: str, nobody: str, picture: dict[str, Any] | None, stands: str
) -> None:
    url, keys, said = RunUrl.parse(run_url), Keys(run_name), list[str]()
    async with operator(url) as redis:
        await redis.set(keys.spec, RunRecord(make_spec(run_name), None, payloads=nobody).pack())
        if picture is not None:
            stored = pack({**picture, "members": [], "departed": []})
            await redis.hset(keys.state, STATUS_FIELD, stored)
    said.append(await remove(url, said.append))
    what = (
        rf"run {run_name}: {stands}, 0\.0 MB in {1 + (picture is not None)} keys; its event log names no checkpoint"
    )
    assert re.fullmatch(what, said[0])
    assert said[1] == (
        f"run {run_name} is removed from the server; its run directory and checkpoints are kept. To "
        "bring it back: anabranch restore CHECKPOINT URL"
    )
    assert await runs(url) == []


async def test_who_begins_to_lead_while_somebody_is_asked_keeps_the_run(run_url: str, run_name: str) -> None:
    url, keys = RunUrl.parse(run_url), Keys(run_name)

    def agree(what: str) -> None:
        with SyncRedis.from_url(url.server) as other:
            other.set(keys.lease, "somebody")

    async with operator(url) as redis:
        await redis.set(keys.spec, RunRecord(make_spec(run_name), None).pack())
        with pytest.raises(UsageError, match=f"a synchronizer leads run {run_name}: end it first"):
            await remove(url, agree)
        assert await redis.exists(keys.spec)


async def test_workers_that_have_just_left_are_waited_for(
    run_url: str, run_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    heard, asked = [["w"], ["w"], []], list[float]()

    async def recently_active(redis: Redis, keys: Keys, within_s: float) -> list[str]:
        asked.append(within_s)
        return heard.pop(0)

    monkeypatch.setattr(operate, "recently_active", recently_active)
    monkeypatch.setattr(operate, "LOOK_MS", 0)
    url = RunUrl.parse(run_url)
    async with operator(url) as redis:
        await redis.set(
            Keys(run_name).spec, RunRecord(make_spec(run_name, workers={"heartbeat_s": 0.3}), None).pack()
        )
    await remove(url, lambda what: None)
    assert asked == 3 * [pytest.approx(0.9)], "three heartbeats of this run"


async def test_a_removal_that_was_cut_off_can_be_repeated(
    run_url: str, run_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = RunUrl.parse(run_url)
    await finish(run_url, run_name)

    async def cut_off(redis: Redis, keys: Keys) -> None:
        await redis.unlink(keys.event_log, keys.ledger)
        raise ConnectionResetError

    with monkeypatch.context() as patched:
        patched.setattr("anabranch.admin.operate.remove_run", cut_off)
        with pytest.raises(ServerUnreachable):
            await remove(url, print)
    assert [row["run"] for row in await runs(url)] == [run_name], "it can still be seen"
    await remove(url, print)
    assert await runs(url) == []


async def test_commands_to_nowhere_are_server_errors(nobody: str) -> None:
    with pytest.raises(ServerUnreachable):
        await command(RunUrl.parse(nobody), "pause")


async def test_an_event_that_cannot_be_read_is_left_out(run_url: str, run_name: str) -> None:
    url = RunUrl.parse(run_url)
    await finish(run_url, run_name)
    async with operator(url) as redis:
        there = (await status(url))["events"]
        for entry in ({"e": b"\xc1"}, {"e": b"\x07"}, {"other": b"x"}):
            await redis.xadd(Keys(run_name).event_log, entry)
        shown = (await status(url))["events"]
        assert shown == there[-len(shown) :] != []
        assert [event async for event in event_log(url)][-1] == there[-1]
