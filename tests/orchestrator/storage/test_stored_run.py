"""The stored run: a batch of decisions is one transaction, and a run loads as it was stored."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from anabranch.admin.operate import status
from anabranch.errors import MalformedMessage, SpecError
from anabranch.orchestrator.core.state import DEPARTED_KEPT, Departed
from anabranch.orchestrator.core.stored_state import core_record
from anabranch.orchestrator.storage import stored_run
from anabranch.queue.client.connection import connect
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import make_claim
from anabranch.queue.protocol.keys import CORE_FIELD, Keys, member_field
from anabranch.queue.protocol.messages import FragmentHead, encode, unpack
from anabranch.queue.protocol.record_changes import NEW_PREFIX
from anabranch.queue.protocol.records import pack_claim
from anabranch.spec import RunSpec
from anabranch.workers.member.synthetic import Pace
from tests.conftest import ServerFactory
from tests.support.harness import bench, make_spec
from tests.support.wait import wait_until

QUICK = Pace(step_s=0.003)


async def test_a_run_that_is_not_there_is_begun(run_url: str, run_name: str) -> None:
    redis = connect(RunUrl.parse(run_url), name="test")
    stored = await stored_run.read_stored(redis, Keys(run_name), None, "aa", 0.0)
    state, record = stored.state, stored.record
    await redis.aclose()
    assert not state.initialized
    assert record.spec == RunSpec(name=run_name)
    assert record.layout is None


async def test_what_is_stored_is_loaded_again(run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        run.add("w", QUICK)
        await run.reach(2)
        await run.settle()
        stored = await stored_run.read_stored(run.redis, run.keys, None, "ignored", 100.0)
        state, record = stored.state, stored.record
        assert record.spec == run.state.spec
        ours = unpack(core_record(state, 100.0))["state"]
        theirs = unpack(core_record(run.state, run.synchronizer.clock.now))["state"]
        volatile = {"averages", "counts", "rounds", "interval_at"}
        assert {k: v for k, v in ours.items() if k not in volatile} == {
            k: v for k, v in theirs.items() if k not in volatile
        }
        for incarnation, member in run.state.members.items():
            loaded = state.members[incarnation]
            assert loaded.account == member.account
            assert loaded.outcomes == member.outcomes
            assert loaded.register == member.register


async def test_figures_that_change_by_themselves_are_stored_beside_the_rest(run_url: str, run_name: str) -> None:
    """While nothing is decided a successor, and whoever looks, still finds them as they are."""
    async with bench(run_url, make_spec(run_name)) as run:
        run.add("w", QUICK)
        await run.reach(1)
        await run.settle()
        [number], keys = run.state.members, run.keys

        async def whole() -> int:
            data: Any = await run.redis.hget(keys.state, member_field(number))
            return int(unpack(data)["member"]["steps"])

        async def stored() -> bool:
            found = await stored_run.read_stored(run.redis, keys, None, "ignored", 100.0)
            return found.state.members[number].steps > await whole()

        async def shown() -> bool:
            steps: int = (await status(run.url))["members"][0]["steps"]
            return steps > await whole()

        await wait_until(stored, "a successor finds newer steps than those of the whole record")
        await wait_until(shown, "and so does whoever looks")


@pytest.mark.release
async def test_a_run_at_rest_hardly_writes(server_factory: ServerFactory, run_name: str) -> None:
    """However long it has lived: all that it stores passes through the append-only file."""
    server = server_factory(appendfsync="always")  # With `everysec`, a running fsync postpones the next write.
    async with bench(f"{server.url}?run={run_name}", make_spec(run_name)) as run:
        for number in range(DEPARTED_KEPT):
            run.state.bury(Departed(number, f"w{number}", "worker", 9.0, 9.0, 0.0, 0.0, 0.0, gone="it left"))
        sizes = list[int]()

        async def hardly() -> bool:
            """Over five writes in a row: one in many stores everything."""
            write: Any = await run.redis.hget(run.keys.state, "write")
            info: Any = await run.redis.info("persistence")
            if write not in seen:
                seen.append(write)
                sizes.append(info["aof_current_size"])
            return len(sizes) > 5 and sizes[-1] - sizes[-6] < 5 * 1500

        seen = list[bytes]()
        await wait_until(hardly, "a second takes no more than a few hundred bytes")
        stored: Any = await run.redis.hmget(run.keys.state, ["core", "picture"])
        assert min(map(len, stored)) > 5 * 1500, "though there is much to store"


async def test_the_ledger_in_redis_is_what_was_booked(run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        worker = run.add("w", QUICK)
        await run.reach(3)
        await run.settle()
        me = worker.client.incarnation
        account = run.state.members[me].account
        for fragment in range(2):
            stored = await run.redis.hget(run.keys.ledger, f"{me}:{fragment}:applied")
            assert int(stored or 0) == account.applied[fragment] > 0


async def test_books_of_the_departed_are_added_up(run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        run.add("steady", QUICK)
        guest = run.add("guest", Pace(step_s=0.003, steps=60))
        await wait_until(lambda: guest.step == 60, "it trained")
        run.kill("guest")
        await wait_until(lambda: any(d.name == "guest" for d in run.state.departed), "its books are closed")
        await run.settle()
        departed = next(d for d in run.state.departed if d.name == "guest")
        sizes = run.state.sizes
        for column in ("applied", "rejected", "lost"):
            stored = [int(await run.redis.hget(run.keys.ledger, f"departed:{f}:{column}") or 0) for f in range(2)]
            mean = sum(tokens * size for tokens, size in zip(stored, sizes, strict=True)) / sum(sizes)
            assert mean == pytest.approx(getattr(departed, column))
        fields: Any = await run.redis.hkeys(run.keys.ledger)
        assert not [key for key in fields if key.startswith(f"{departed.incarnation}:".encode())]
        again = await stored_run.read_stored(run.redis, run.keys, None, "x", 0.0)
        assert again.state.departed_books == run.state.departed_books
        assert any(map(any, run.state.departed_books))


@pytest.mark.parametrize(
    ("sections", "words"),
    [
        ({"rounds": {"fragments": 3}}, r"rounds\.fragments = 3 here, 2 in the run"),
        ({"workers": {"codec": "bf16"}}, r"workers\.codec = 'bf16' here, 'fp32' in the run"),
        ({"task": {"options": {"tensors": 9}}}, r"task\.options\.tensors = 9 here"),
    ],
)
async def test_the_first_difference_is_named(
    run_url: str, run_name: str, sections: dict[str, dict[str, object]], words: str
) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        run.add("w")
        await run.reach(0)
        with pytest.raises(SpecError, match=words):
            await stored_run.read_stored(run.redis, run.keys, make_spec(run_name, **sections), "aa", 0.0)


@pytest.mark.parametrize("may_change", [False, True])
async def test_before_there_is_a_model_a_definition_may_change(
    run_url: str, run_name: str, *, may_change: bool
) -> None:
    other = make_spec(run_name, rounds={"fragments": 3})
    async with bench(run_url, make_spec(run_name)) as run:
        read = stored_run.read_stored(run.redis, run.keys, other, "aa", 0.0, may_change=may_change)
        if not may_change:
            with pytest.raises(SpecError, match="another definition"):
                await read
            return
        stored = await read
        assert stored.redefined == (
            "the run's definition was changed before it had a model: rounds.fragments = 3 now, 2 before"
        )
        assert stored.state.spec == stored.record.spec == other
        run.add("w")
        await run.reach(0)
        with pytest.raises(SpecError, match="another definition"):
            await stored_run.read_stored(run.redis, run.keys, other, "aa", 0.0, may_change=True)


async def test_settings_that_may_change_are_no_difference(run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        other = make_spec(run_name, rounds={"quorum": 5, "inner_steps": 99})
        stored = await stored_run.read_stored(run.redis, run.keys, other, "aa", 0.0)
        assert stored.state.spec.rounds.quorum == 1, "the stored ones are in force"


async def test_old_blobs_run_out_and_current_ones_stay(run_url: str, run_name: str) -> None:
    """Differences run out, too: who comes late fetches the whole."""
    async with bench(run_url, make_spec(run_name)) as run:
        run.add("w", QUICK)
        await run.reach(3)
        await run.settle()
        global_model = run.synchronizer.global_model
        assert global_model is not None
        current = {
            claim.id for v in global_model.versions for part, claim in v.claims.items() if part != "difference"
        }
        seen = set()
        async for key in run.redis.scan_iter(count=1000):
            if b":blob:_:" in key:
                blob_id = key.split(b":")[-2].decode()
                seen.add(blob_id)
                assert (await run.redis.pttl(key) == -1) == (blob_id in current), key
        assert current <= seen


async def test_what_is_damaged_is_said(run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        run.add("w", QUICK)
        await run.reach(1)
    redis, keys = connect(RunUrl.parse(run_url), name="test"), Keys(run_name)

    async def said() -> str:
        return (await stored_run.read_stored(redis, keys, None, "aa", 0.0)).damage

    assert not await said()
    definition = await redis.get(keys.spec)
    await redis.delete(keys.spec)
    assert await said() == "the stored run is damaged (its definition is missing)"
    await redis.set(keys.spec, definition)
    await redis.hset(keys.state, "broadcast", "many")
    found = await said()
    assert found.startswith("the stored run is damaged (ValueError invalid literal for int()")
    await redis.hset(keys.state, "broadcast", "7")
    await redis.hdel(keys.state, "broadcast")
    assert await said() == "the stored run is damaged (the number of the last broadcast entry is missing)"
    await redis.hset(keys.state, "broadcast", "7")
    await redis.rename(keys.ledger, f"{keys.ledger}:away")
    assert await said() == "the stored run is damaged (the ledger is missing)"
    await redis.rename(f"{keys.ledger}:away", keys.ledger)
    fields: Any = await redis.hgetall(keys.state)
    await redis.hset(keys.state, "member:99", next(fields[name] for name in fields if name.startswith(b"member:")))
    assert await said() == "the stored run is damaged (a member's record is stored under the wrong incarnation)"
    await redis.hdel(keys.state, "member:99")
    assert not await said()
    await redis.hdel(keys.state, CORE_FIELD, NEW_PREFIX + CORE_FIELD)
    assert await said() == "the stored run is damaged (its core record is missing or predates the initial model)"
    await redis.delete(keys.ledger)
    await redis.set(keys.ledger, "x")
    assert await said() == "the stored run is damaged (a key has the wrong type)"
    await redis.aclose()


@pytest.mark.parametrize(
    ("version", "codec", "there", "wrong"),
    [
        (3, "bf16", ("rest", "momentum"), None),
        (3, "fp32", ("momentum",), None),
        (0, "fp32", (), None),
        (4, "fp32", ("momentum",), "fragment 0 does not match the core's record"),
        (3, "bf16", ("momentum",), "the rest of fragment 0 is missing"),
        (3, "bf16", ("rest",), "the momentum of fragment 0 is missing"),
    ],
)
async def test_a_model_is_loaded_if_all_of_it_is_named(
    version: int, codec: str, there: tuple[str, ...], wrong: str | None
) -> None:
    theta, other = (make_claim("_", memoryview(text), codec) for text in (b"theta", b"other"))
    known = SimpleNamespace(index=0, version=3 if version else 0, digest=theta.digest)
    stored: dict[str, Any] = {"fragment:0": encode(FragmentHead(version=version, claim=theta), "r")}
    stored |= {f"{part}:0": pack_claim(other) for part in there}
    loaded: list[Any] = []

    async def hmget(key: str, names: list[str]) -> list[Any]:
        assert key == Keys("r").state
        return [stored.get(name) for name in names]

    async def load(*what: Any) -> None:
        loaded.extend(what)

    redis: Any = SimpleNamespace(hmget=hmget)
    model: Any = SimpleNamespace(spec=make_spec("r"), load=load)
    layout: Any = SimpleNamespace(base="bf16")
    state: Any = SimpleNamespace(fragments=[known])
    if wrong is not None:
        with pytest.raises(MalformedMessage, match=wrong):
            await stored_run.load_tensors(redis, Keys("r"), model, layout, state)
        assert not loaded
        return
    await stored_run.load_tensors(redis, Keys("r"), model, layout, state)
    assert loaded == [layout, [{"theta": theta, **dict.fromkeys(there, other)}]]
