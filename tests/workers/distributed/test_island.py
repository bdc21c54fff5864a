"""Several processes as one worker: real ranks over gloo, a real synchronizer."""

from __future__ import annotations

import asyncio
import math
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, cast

import numpy as np
import pytest
import torch
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

import anabranch
from anabranch.orchestrator.core.members.warm_start import WARM_STEPS
from anabranch.queue.client.streams import send_command
from anabranch.spec import RunSpec
from anabranch.workers.distributed.island import Island, _Others, share_of
from anabranch.workers.model.tensors import shapes
from anabranch.workers.muon import Muon
from anabranch.workers.session import Session
from anabranch.workers.session.participation import Participation
from tests.support.harness import Bench, bench, make_spec
from tests.support.training.ranks import Ranks, digest, kept, started, tiny
from tests.support.training.sessions import joined, run_model, train_step, train_until
from tests.support.training.warm_start import adamw, known, optimize, stepping, warm_up
from tests.support.wait import wait_until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def troupe(processes: None) -> Iterator[list[tuple[Ranks, ExitStack]]]:
    """Where `ranks` keeps its processes from test to test."""
    kept: list[tuple[Ranks, ExitStack]] = []
    yield kept
    for _, stack in kept:
        stack.close()


@pytest.fixture
def ranks(troupe: list[tuple[Ranks, ExitStack]], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ranks]:
    """Two processes that play the tests' scenes one after the other; new ones after a test that left a scene."""
    if not troupe:
        stack = ExitStack()
        troupe.append((stack.enter_context(started(tmp_path_factory.mktemp("ranks"))), stack))
    yield troupe[0][0]
    if not troupe[0][0].resting:
        troupe.pop()[1].close()


def spec_of(run: str, **sections: Any) -> RunSpec:
    return make_spec(run, task={"name": "x:Y", "options": {}}, **sections)


def members(run: Bench) -> list[str]:
    return [member.name for member in run.state.members.values()]


def losses(run: Bench) -> list[float]:
    return [member.loss for member in run.state.members.values() if member.loss is not None]


async def departed(run: Bench) -> Any:
    await wait_until(lambda: bool(run.state.departed), "the island's books are closed")
    return run.state.departed[-1]


async def test_two_ranks_are_one_worker_with_equal_bits(run_url: str, run_name: str, ranks: Ranks) -> None:
    async with bench(run_url, spec_of(run_name)) as run:
        ranks.begin("train", run_url, tokens=400)
        await wait_until(lambda: losses(run), "it tells its loss")
        assert members(run) == ["island"]
        assert losses(run) == [pytest.approx((3 * 1 + 4 * 2) / 7)], "a mean over tokens: 3 of loss 1, 4 of loss 2"
        zero, one = [await asyncio.to_thread(ranks.result, rank) for rank in (0, 1)]
        global_model = run.synchronizer.global_model
        assert global_model is not None
        assert global_model.layout is not None
        assert next(tensor.name for tensor in global_model.layout.tensors) == "0.bias", "as without DDP"
        assert (zero["kind"], one["kind"]) == ("Island", "Island")
        assert zero["name"] == one["name"] == "island"
        for moment in ("begun", "after", "tokens", "steps", "warmth"):
            assert zero[moment] == one[moment], moment
        assert zero["after"] != zero["begun"]
        ledger = await departed(run)
        assert ledger.processed == 7 * zero["steps"], "tokens of both ranks: 3 and 4 a step"
        assert ledger.applied > 0
        assert run.state.counts.get("ledger mismatches", 0) == 0


@pytest.mark.parametrize("shards", [False, True], ids=["DDP", "FSDP2"])
async def test_all_ranks_share_a_data_seed_and_end_on_the_global_model(run_url, run_name, ranks, shards):
    async with bench(run_url, spec_of(run_name)) as run:
        zero, one = await ranks.play("finish", run_url, shards=shards)
        await run.reach(1)
        assert zero == one
        assert one["weights"] == {name: value.tolist() for name, value in run_model(run).items()}
        _, restarted = await ranks.play("finish", run_url, shards=shards)
        assert restarted["data_seed"] != one["data_seed"]


@pytest.mark.parametrize("shards", [False, True], ids=["DDP", "FSDP2"])
async def test_a_small_frozen_layer_of_the_first_worker_reaches_all_ranks(run_url, run_name, ranks, shards):
    async with bench(run_url, spec_of(run_name)):
        first = await ranks.play("partly_frozen", run_url, shards=shards, seed=1, most_shared=99)
        second = await ranks.play("partly_frozen", run_url, shards=shards, seed=2, most_shared=0)
    assert [result["frozen"] for result in second] == [first[0]["frozen"]] * 2


async def test_sharded_frozen_weights_are_compared_with_whole_ones(run_url, run_name, ranks):
    async with bench(run_url, spec_of(run_name)):
        whole = await ranks.play("partly_frozen", run_url, shards=False, seed=1, most_shared=0)
        assert await ranks.play("partly_frozen", run_url, shards=True, seed=1, most_shared=0) == whole
        for result in await ranks.play("partly_frozen", run_url, shards=True, seed=2, most_shared=0):
            assert "the frozen tensor '0.weight' has other values" in str(result)


@pytest.mark.parametrize("rank", [0, 1])
async def test_a_rank_that_closes_alone_gives_up_and_keeps_its_model(run_url, run_name, ranks, rank):
    async with bench(run_url, spec_of(run_name)):
        zero, one = await ranks.play("finish", run_url, shards=False, closing=[rank], drain_s=1)
        assert zero["weights"] == one["weights"]


async def test_an_island_joins_a_run_that_is_under_way(run_url: str, run_name: str, ranks: Ranks) -> None:
    """Rank 0 adopts, everybody gets it; what a resting rank 0 adopts reaches the others, too."""
    async with bench(run_url, spec_of(run_name)) as run:
        await ranks.play("train", run_url, tokens=100, name="first")
        zero, one = await ranks.play("train", run_url, tokens=300, name="second", duty=0.3)
        assert zero["begun"] == one["begun"]
        assert zero["begun"] not in (zero["before"], one["before"])
        assert zero["after"] == one["after"]
        assert run.state.counts.get("ledger mismatches", 0) == 0


async def test_an_island_that_skips_every_step_adopts_what_others_merge(
    run_url: str, run_name: str, ranks: Ranks
) -> None:
    other = tiny(0)
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "trains", other) as trains:
        await train_until(trains, other, run, 1)
        playing = asyncio.create_task(ranks.play("skip", run_url))

        def over() -> bool:
            train_step(trains, other)
            return playing.done()

        await wait_until(over, "the island has adopted something")
        zero, one = await playing
        assert zero == one, "to the bit"


@pytest.mark.parametrize("replicas", [0, 1], ids=["DDP", "FSDP2"])
async def test_an_island_that_diverged_goes_on_with_equal_bits(
    run_url: str, run_name: str, ranks: Ranks, replicas: int
) -> None:
    """Parameters come from rank 0; what the optimizer averaged each rank has to forget by itself."""
    async with bench(run_url, spec_of(run_name)) as run:
        zero, one = await ranks.play("train", run_url, tokens=1000, diverges=True, replicas=replicas)
        assert zero["after"] == one["after"]
        assert zero["moments"] == one["moments"]
        assert all(math.isfinite(moment) for moment in zero["moments"])
        assert [event for event in run.event_log("rejected") if "non-finite" in event["reason"]], "it did diverge"


async def test_running_averages_reach_all_ranks(run_url: str, run_name: str, ranks: Ranks) -> None:
    """DDP gives all ranks those of rank 0 with each forward; an island does it when it adopts."""
    async with bench(run_url, spec_of(run_name)) as run:
        await ranks.play("train", run_url, tokens=100, name="first", norm=True)
        global_model = run.synchronizer.global_model
        assert global_model is not None
        assert global_model.layout is not None
        kinds = {tensor.name: tensor.kind for tensor in global_model.layout.tensors if tensor.is_buffer}
        assert kinds == {
            "1.num_batches_tracked": "counter",
            "1.running_mean": "statistic",
            "1.running_var": "statistic",
        }
        zero, one = await ranks.play("train", run_url, tokens=200, name="second", norm=True)
        assert zero["begun"] == one["begun"]
        assert zero["begun"] not in (zero["before"], one["before"])


@pytest.mark.parametrize("replicas", [0, 1], ids=["DDP", "FSDP2"])
@pytest.mark.parametrize("muon", [False, True], ids=["AdamW", "Muon"])
async def test_all_ranks_begin_with_a_peers_optimizer_state(
    run_url: str, run_name: str, ranks: Ranks, muon: bool, replicas: int
) -> None:
    model = tiny(0)
    optimizer = Muon.of(model) if muon else adamw(model)
    optimize(model, optimizer, steps=5)
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "first", model, optimizer=optimizer) as giver:
        await warm_up(run, giver, model)
        async with stepping(giver):
            more = giver.tokens + 1
            results = await ranks.play("train", run_url, tokens=more, warm_start=True, muon=muon, replicas=replicas)
        for result in results:
            assert result["kept at first"] == kept(model, optimizer)
            assert result["warmth at first"] == 1.0


@pytest.mark.parametrize("muon", [False, True], ids=["AdamW", "Muon"])
async def test_a_single_process_begins_with_the_optimizer_state_of_a_sharded_model(
    run_url: str, run_name: str, ranks: Ranks, muon: bool
) -> None:
    model = tiny(5)
    optimizer = Muon.of(model) if muon else adamw(model)
    async with bench(run_url, spec_of(run_name)) as run:
        ranks.begin("give", run_url, replicas=1, muon=muon)
        await wait_until(lambda: run.state.members and known(run) >= WARM_STEPS, "the run knows of its steps")
        async with joined(run, "single", model, optimizer=optimizer, warm_start=True) as joiner:
            assert joiner.warmth == 1.0
            found = kept(model, optimizer)
        await run.command("stop")
        assert [await asyncio.to_thread(ranks.result, rank) for rank in (0, 1)] == [{"kept": found}] * 2


async def test_shares_of_an_optimizer_state_are_taken_over_on_all_ranks_or_on_none(nobody: str, ranks: Ranks) -> None:
    """Also after a copy that a joiner took only the beginning of."""
    zero, one = await ranks.play("give_again", nobody)
    assert zero["another has one: True"] == ["the local optimizer already has state", 0]
    assert zero["another has one: False"] == [None, 4]
    assert zero["kept again"] == one["kept again"] == zero["kept"]
    assert zero["threads"] == one["threads"] == [], "nobody waits for a joiner that is gone"


@pytest.mark.release
async def test_an_optimizer_state_goes_from_two_shares_to_two_replicas_of_two(
    run_url: str, run_name: str, ranks: Ranks, tmp_path: Path
) -> None:
    async with bench(run_url, spec_of(run_name, rounds={"fragments": 4})) as run:
        with started(tmp_path, 4) as others:
            ranks.begin("give", run_url, replicas=1)
            await wait_until(lambda: run.state.members and known(run) >= WARM_STEPS, "the run knows of its steps")
            results = await others.play("train", run_url, tokens=0, warm_start=True, replicas=2)
        await run.command("stop")
        [given, _] = [await asyncio.to_thread(ranks.result, rank) for rank in (0, 1)]
        assert {result["kept at first"] for result in results} == {given["kept"]}
        assert {result["warmth at first"] for result in results} == {1.0}


async def test_what_refuses_rank_0_is_raised_on_all_ranks(run_url: str, run_name: str, ranks: Ranks) -> None:
    async with bench(run_url, spec_of(run_name)):
        assert await ranks.play("join", run_url, hidden=[8, 8]) == [{}, {}]
        for result in await ranks.play("join", run_url, hidden=[9, 9]):
            assert result["error"] == "LayoutMismatch"
            assert "'0.bias' has shape (9,) here, (8,) in the run" in result["text"]


async def test_ranks_with_different_models_are_told_which_tensor(run_url: str, ranks: Ranks) -> None:
    zero, one = await ranks.play("join", run_url, hidden=[8, 9])
    assert zero["error"] == one["error"] == "IslandBroken"
    assert "('0.weight', (9, 4)) here, ('0.weight', (8, 4)) on rank 0" in one["text"]


@pytest.mark.parametrize(
    ("how", "what", "remedy"),
    [
        ("FSDP1", "is sharded by FSDP1", "torch.distributed.fsdp.fully_shard"),
        ("tensor parallel", "'0.weight' is split by tensor parallel", "fully_shard alone"),
        ("in part", "'2.weight' is trained outside of fully_shard", "call fully_shard on the whole model, too"),
        ("early optimizer", "AdamW does not have the model's sharded parameters", "Call model.reshard()"),
        ("whole root", "AdamW does not have the model's sharded parameters", "Call model.reshard()"),
    ],
)
async def test_what_cannot_be_sharded_is_refused_with_what_to_do(
    nobody: str, ranks: Ranks, how: str, what: str, remedy: str
) -> None:
    for result in await ranks.play("join_sharded", nobody, how=how):
        assert result["error"] == "UsageError"
        assert what in result["text"]
        assert remedy in result["text"]


async def test_each_rank_adopts_its_share_as_one_process_adopts_all(nobody: str, ranks: Ranks) -> None:
    zero, _ = await ranks.play("adopt_shares", nobody, replicas=1)
    assert zero == {"odd": [], "compared": 24}


@pytest.mark.parametrize("fragments", [1, 8])
async def test_packed_shards_give_the_bits_of_an_unsharded_model(nobody: str, ranks: Ranks, fragments: int) -> None:
    zero, one = await ranks.play("packed_shares", nobody, fragments=fragments)
    assert zero["odd"] == []
    assert zero["names"] == one["names"], "`on_adopt` may be collective"
    assert one["updates"] == 1, "a rank keeps no update that rank 0 has dropped"


@pytest.mark.parametrize(("axis", "kind"), [(0, "PackedStore"), (1, "TorchStore")])
async def test_an_island_packs_only_if_every_rank_can(nobody: str, ranks: Ranks, axis: int, kind: str) -> None:
    assert await ranks.play("choose_store", nobody, axis=axis) == [{"kind": kind, "mixed": False}] * 2


@pytest.mark.release
@pytest.mark.processes
async def test_packed_shards_move_half_a_byte_between_device_and_host(nobody: str, tmp_path: Path) -> None:
    with started(tmp_path, 3) as ranks:  # The simulated device cannot be removed from a process.
        for packed, to_host, to_device in ((False, 4, 8), (True, 0.54, 0.54)):
            for found in await ranks.play("count_transfers", nobody, packed=packed):
                sys.stdout.write(f"\n{packed=}: {found}")
                assert found == pytest.approx({"to host": to_host, "to device": to_device}, abs=0.01)
        zero, *_ = await ranks.play("packed_shares", nobody, fragments=3, device="standin")
        assert zero["odd"] == []


async def test_muon_steps_the_same_with_shares_as_with_whole_matrices(nobody: str, ranks: Ranks) -> None:
    assert await ranks.play("muon_steps", nobody) == [{"equal": True, "moved": True}] * 2


async def test_an_evaluator_with_shares_measures_what_a_single_process_adopts(
    run_url: str, run_name: str, ranks: Ranks
) -> None:
    model = tiny(3)
    async with bench(run_url, spec_of(run_name)) as run:
        async with joined(run, "w", model) as session:
            await train_until(session, model, run, 2)
        await run.settle()
        async with joined(run, "later", model):
            ranks.begin("evaluate", run_url)
            await wait_until(lambda: run.state.heldout, "it has measured")
            await run.command("stop")
            zero, one = [await asyncio.to_thread(ranks.result, rank) for rank in (0, 1)]
        assert zero["found"] == one["found"] == [digest(model)]
        assert [loss for _, loss in run.state.heldout] == [1.5], "the mean of both ranks"


async def test_no_rank_ever_holds_all_of_the_last_contributions(run_url: str, run_name: str, ranks: Ranks) -> None:
    """In a pause, when every fragment has something left to send."""
    async with bench(run_url, spec_of(run_name, rounds={"fragments": 4})) as run:
        await ranks.play("join", run_url, hidden=[8, 8])
        await run.settle()
        zero, _ = await ranks.play("leave", run_url, alone=False)
        assert zero["given"] == 4
        assert zero["most"] <= 2, "one that is sent, and the next"
        await run.command("resume")
        await wait_until(lambda: any(books.processed == 8 for books in run.state.departed), "its books are closed")
        assert [books.applied for books in run.state.departed if books.processed] == [8]


async def test_a_rank_that_does_not_close_its_session_holds_up_nobody_for_long(
    run_url: str, run_name: str, ranks: Ranks
) -> None:
    async with bench(run_url, spec_of(run_name)) as run:
        await ranks.play("join", run_url, hidden=[8, 8])
        await run.settle()
        assert await ranks.play("leave", run_url, alone=True) == [{"given": 0, "most": 0}] * 2
        ledger = await departed(run)
        assert ledger.left
        assert run.state.counts.get("ledger mismatches", 0) == 0


@pytest.mark.release
async def test_two_replicas_of_two_shares_are_one_worker(run_url: str, run_name: str, tmp_path: Path) -> None:
    """HSDP, which joins while nothing is merged: it begins with what a single process adopts."""
    model = tiny(3)
    with started(tmp_path, 4) as ranks:
        zero, *_ = await ranks.play("adopt_shares", run_url, replicas=2)
        assert zero == {"odd": [], "compared": 24}
        zero, *_ = await ranks.play("packed_shares", run_url, fragments=2, replicas=2)
        assert zero["odd"] == []
        async with bench(run_url, spec_of(run_name)) as run:
            await ranks.play("train", run_url, tokens=200, name="first", replicas=2)
            await run.settle()
            async with joined(run, "single", model):
                results = await ranks.play("train", run_url, tokens=0, name="second", replicas=2)
            assert {result["begun"] for result in results} == {digest(model)}
            assert run.state.counts.get("ledger mismatches", 0) == 0


@asynccontextmanager
async def training(run_url: str) -> AsyncIterator[None]:
    """Beside the block a single process trains, too, with updates that stay as long as they are."""
    done = threading.Event()

    def train() -> None:
        model = tiny(0)
        with anabranch.join(run_url, model, name="other") as session:
            while not done.is_set():
                with torch.no_grad():
                    for parameter in model.parameters():
                        parameter.add_(torch.randn_like(parameter), alpha=0.01)
                session.step(1)
                done.wait(0.005)

    other = asyncio.create_task(asyncio.to_thread(train))
    try:
        yield
    finally:
        done.set()
        await other


#: A round calls only workers that have its version. With a quorum of one, `training` makes a version every 50 ms, and
#: ranks that need longer to adopt one, as on a busy machine, are never called.
EVERYBODY = {"quorum": "all"}


@pytest.mark.parametrize("packed", [False, True])
@pytest.mark.usefixtures("no_push_mode")  # Work that follows a pushed update cannot be sent until that is merged.
async def test_all_that_a_sharded_island_trains_is_merged(
    run_url: str, run_name: str, ranks: Ranks, packed: bool
) -> None:
    """Beside a single process. It leaves in a pause, when there is something left to send."""
    workers = {"codec": "int4", "broadcast": "int4"} if packed else {"rebase_above": 0.0}
    async with bench(run_url, spec_of(run_name, rounds=EVERYBODY, workers=workers)) as run:
        async with training(run_url):
            ranks.begin("train", run_url, tokens=10**9, replicas=1, packed=packed)
            await wait_until(lambda: set(members(run)) == {"island", "other"}, "both are there")
            await wait_until(lambda: all(sum(m.account.applied) for m in run.state.members.values()), "both count")
        await run.settle()

        def trained() -> bool:
            [island] = [member for member in run.state.members.values() if member.name == "island"]
            return island.adopted == run.versions() and min(island.held) > 0

        await wait_until(trained, "it has trained on the newest versions")
        await send_command(run.redis, run.keys, "drain", key="island")
        zero, one = [await asyncio.to_thread(ranks.result, rank) for rank in (0, 1)]
        await run.command("resume")
        await wait_until(lambda: len(run.state.departed) == 2, "both books are closed")
        ledger = next(books for books in run.state.departed if books.name == "island")
        assert ledger.applied == ledger.processed == 7 * zero["steps"]
        assert bool(one["quantized"]) == packed
        assert zero["after"] == one["after"] != zero["begun"]
        assert run.state.counts.get("ledger mismatches", 0) == 0


@pytest.mark.release
async def test_islands_of_each_size_and_kind_train_one_model(run_url: str, run_name: str, tmp_path: Path) -> None:
    """A single process, a model in four shares, and two replicas of one in two."""
    async with bench(run_url, spec_of(run_name, rounds=EVERYBODY, workers={"rebase_above": 0.0})) as run:
        places = tmp_path / "shares", tmp_path / "replicas"
        for place in places:
            place.mkdir()
        with started(places[0], 4) as shares, started(places[1], 4) as replicas:
            async with training(run_url):
                shares.begin("train", run_url, tokens=10**9, name="shares", replicas=1)
                replicas.begin("train", run_url, tokens=10**9, name="replicas", replicas=2)
                await wait_until(lambda: set(members(run)) == {"shares", "replicas", "other"}, "all are there")
                await wait_until(lambda: all(sum(m.account.applied) for m in run.state.members.values()), "all count")
            for name, island in (("shares", shares), ("replicas", replicas)):
                await send_command(run.redis, run.keys, "drain", key=name)
                results = [await asyncio.to_thread(island.result, rank) for rank in range(4)]
                assert len({result["after"] for result in results}) == 1
        assert run.state.counts.get("ledger mismatches", 0) == 0


async def test_an_unusable_name_of_a_run_is_raised_on_all_ranks(nobody: str, ranks: Ranks) -> None:
    for result in await ranks.play("join", f"{nobody}?run=a b", hidden=[8, 8]):
        assert result["error"] == "UrlError"


async def test_data_of_ones_own_ends_with_the_first_rank_that_has_none(
    run_url: str, run_name: str, ranks: Ranks
) -> None:
    async with bench(run_url, spec_of(run_name)):
        zero, one = await ranks.play("own_batches", run_url, counts=[3, 5])
        assert zero == one == {"batches": [0, 1, 2], "stopped": None}


async def test_a_signal_to_one_rank_ends_the_loop_on_all(run_url: str, run_name: str, ranks: Ranks) -> None:
    async with bench(run_url, spec_of(run_name)) as run:
        ranks.begin("own_batches", run_url, counts=[10**6, 10**6])
        await run.reach(1)
        ranks.processes[1].terminate()
        zero, one = [await asyncio.to_thread(ranks.result, rank) for rank in (0, 1)]
        assert len(zero["batches"]) == len(one["batches"])
        assert zero["stopped"] == one["stopped"] == "another rank of this island was asked to end"
        assert (await departed(run)).lost == 0


async def test_an_error_in_one_ranks_data_ends_all_ranks(run_url: str, run_name: str, ranks: Ranks) -> None:
    async with bench(run_url, spec_of(run_name)):
        zero, one = await ranks.play("own_batches", run_url, counts=[5, 2], broken=1)
        assert one == {"error": "OSError", "text": "the disk is gone"}
        assert zero["error"] == "IslandBroken"
        assert "data loading failed on another rank" in zero["text"]


async def test_the_end_of_the_run_ends_all_ranks_at_the_same_step(run_url: str, run_name: str, ranks: Ranks) -> None:
    async with bench(run_url, spec_of(run_name)) as run:
        ranks.begin("own_batches", run_url, counts=[10**9, 10**9])
        await run.reach(2)
        await run.command("stop")
        zero, one = [await asyncio.to_thread(ranks.result, rank) for rank in (0, 1)]
        assert zero["batches"] == one["batches"]
        assert zero["stopped"] == one["stopped"]
        assert zero["stopped"].startswith("stopped")


async def test_a_shared_dataset_is_shared_out_among_the_ranks(run_url: str, run_name: str, ranks: Ranks) -> None:
    """Each item once per epoch, whichever rank trains on it."""
    spec = spec_of(run_name, data={"range_items": 20, "epochs": 1})
    async with bench(run_url, spec):
        zero, one = await ranks.play("shared_batches", run_url, items=40, batch=2)
        assert sorted(zero["items"] + one["items"]) == list(range(40))
        assert len(zero["items"]) == len(one["items"]) == 20
        assert zero["stopped"] == one["stopped"] is not None


async def test_what_rank_0_adopts_while_it_waits_for_data_reaches_all_ranks_before_the_batch(
    run_url: str, run_name: str, ranks: Ranks
) -> None:
    """Or the ranks would take their next gradients at different points."""
    async with bench(run_url, spec_of(run_name)), training(run_url):
        zero, one = await ranks.play("waits", run_url, versions=2)
        assert zero["moved"], "it adopted something meanwhile"
        assert zero == one


async def test_an_error_of_rank_0s_session_ends_all_ranks(run_url: str, run_name: str, ranks: Ranks) -> None:
    async with bench(run_url, spec_of(run_name)) as run:
        zero, one = await ranks.play("breaks", run_url)
        assert zero["error"] == "InjectedFault"
        assert (one["error"], one["text"]) == (
            "AnabranchError",
            "rank 0 of this island: InjectedFault: worker before upload",
        )
        await wait_until(lambda: bool(run.state.departed), "the run takes it for gone")


@pytest.mark.processes
async def test_ranks_that_do_not_find_each_other_say_so(nobody: str, tmp_path: Path) -> None:
    with started(tmp_path) as ranks:
        ranks.begin("stays_away", nobody)
        assert (await asyncio.to_thread(ranks.result, 1)) == {}
        zero = await asyncio.to_thread(ranks.result, 0)
    assert zero["error"] == "IslandBroken"
    assert zero["text"].startswith("the ranks of this island could not connect")
    assert "start it again" in zero["text"]
    assert "GLOO_SOCKET_IFNAME" in zero["text"]


async def test_a_rank_that_dies_takes_the_island_with_it(run_url: str, run_name: str, tmp_path: Path) -> None:
    async with bench(run_url, spec_of(run_name)) as run:
        with started(tmp_path) as ranks:
            ranks.begin("own_batches", run_url, counts=[10**9, 10**9])
            await run.reach(2)
            ranks.processes[1].kill()
            zero = await asyncio.to_thread(ranks.result, 0)
        assert zero["error"] == "IslandBroken"
        assert "restart the island" in zero["text"]
        assert (await run.logged_events("gone"))[0]["reason"].startswith("island left: IslandBroken")
        ledger = await departed(run)
        assert ledger.processed == pytest.approx(ledger.applied + ledger.rejected + ledger.discarded + ledger.lost)


@pytest.mark.parametrize(("items", "ranks"), [(4, 3), (3, 3), (7, 3), (2, 3), (1, 4), (6, 2)])
def test_a_batch_is_shared_out_to_the_last_item(items: int, ranks: int) -> None:
    indices = np.arange(100, 100 + items)
    parts = [share_of(indices, rank, ranks) for rank in range(ranks)]
    assert all(part.size >= 1 for part in parts), "a rank without a batch would hang the others"
    assert max(part.size for part in parts) - min(part.size for part in parts) <= 1
    assert sorted({int(index) for part in parts for index in part}) == indices.tolist()
    if items >= ranks:
        assert sum(part.size for part in parts) == items, "each once"


def test_a_peers_optimizer_state_is_for_all_ranks_or_for_none() -> None:
    others = _Others()
    assert others.may_take_over()
    others.took_over()
    assert others.begin(), "rank 0 had it before the others began: they get it, too"
    assert not others.may_take_over(), "one that comes later would be rank 0's alone"
    assert not _Others().begin()


def test_wrappers_do_not_change_a_tensors_name() -> None:
    plain = tiny(0)
    names = shapes(plain)
    parts: list[Any] = [torch.compile(part, backend="eager") for part in tiny(0).children()]
    part_compiled = torch.nn.Sequential(*parts)
    checkpointed = torch.nn.Sequential(*(checkpoint_wrapper(part) for part in tiny(0).children()))
    for wrapped in (
        torch.nn.DataParallel(plain),
        torch.compile(plain, backend="eager"),
        part_compiled,
        checkpointed,
        torch.compile(checkpoint_wrapper(checkpointed), backend="eager"),
    ):
        assert shapes(cast("torch.nn.Module", wrapped)) == names
    odd = torch.nn.Module()
    odd.module = tiny(0)  # a model that happens to call its only part so
    assert [name for name, _ in shapes(odd)] == [f"module.{name}" for name, _ in names]


def test_an_island_has_every_method_of_a_session() -> None:
    """Of those that a training loop uses; it is no session itself."""
    used = {name for name in vars(Participation) if not name.startswith("_")} | {"__enter__", "__exit__"}
    assert {"step", "batches", "close"} <= used
    assert used <= set(dir(Island)) & set(dir(Session))
    assert not issubclass(Island, Session)


async def test_a_step_of_one_rank_that_cannot_be_counted_ends_the_island(
    run_url: str, run_name: str, ranks: Ranks
) -> None:
    async with bench(run_url, spec_of(run_name)):
        zero, one = await ranks.play("miscounts", run_url)
        assert one["error"] == "UsageError"
        assert one["text"].startswith("tokens = 0.5: expected a whole number, 1 to")
        assert zero["error"] == "IslandBroken"
