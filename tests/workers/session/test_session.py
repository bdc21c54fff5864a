"""What a torch training loop calls, with a tiny model against a real synchronizer."""

from __future__ import annotations

import asyncio
import math
import os
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

import anabranch
from anabranch.errors import CommandRefused, LayoutMismatch, MemberRefused, ServerUnreachable, UsageError
from anabranch.orchestrator.core.status.view import view
from anabranch.queue.client.streams import send_command
from anabranch.workers.data.datasets import TokenWindows
from anabranch.workers.member.versions.initial_model import InitialUpload
from anabranch.workers.session import Session
from tests.conftest import ServerFactory
from tests.support.harness import Bench, bench, make_spec
from tests.support.training.optimizers import Hidden, ScheduleFree
from tests.support.training.optimizers import train as stepping
from tests.support.training.sessions import (
    TOKENS,
    equal,
    joined,
    parameters,
    run_model,
    spec_of,
    tiny,
    train_step,
    train_until,
)
from tests.support.wait import PATIENCE_S, wait_until, wait_until_sync

HEARTBEAT_S = 1.0  # where a silence is tried: three of them are more than a busy machine keeps anybody waiting
SILENT_S = 3.5 * HEARTBEAT_S  # longer than a member may be silent


async def test_a_permission_taken_away_meanwhile_is_an_error_of_ours(server_factory: ServerFactory) -> None:
    model, admin = tiny(), server_factory()
    async with bench(f"{admin.url}?run=few", spec_of("few")) as run:
        await run.redis.execute_command("ACL", "SETUSER", "few", "on", ">secret", "~*", "&*", "+@all")
        url = f"{admin.url.replace('redis://', 'redis://few:secret@')}?run=few"
        session = await asyncio.to_thread(anabranch.join, url, model, name="w")
        assert isinstance(session, Session)
        await run.redis.execute_command("ACL", "SETUSER", "few", "-xadd")

        def step() -> None:
            while True:
                train_step(session, model)

        with pytest.raises(CommandRefused, match=r"XADD .*'xadd'.*ACL SETUSER"):
            await asyncio.to_thread(step)
        await asyncio.to_thread(session.close)
    assert not _io_threads()


async def test_who_skips_every_step_adopts_what_others_merge(run_url: str, run_name: str) -> None:
    """Parameters with which every gradient overflows are replaced only so."""
    other, model = tiny(), tiny(1)
    async with (
        bench(run_url, spec_of(run_name)) as run,
        joined(run, "trains", other) as trains,
        joined(run, "skips", model) as skips,
    ):
        await train_until(trains, other, run, 2)

        def there() -> bool:
            skips.skip()
            return min(skips.versions()) >= 2

        await wait_until(there, "it adopts them")
        assert skips._membership.incarnation().ledger.steps == 0


@pytest.mark.parametrize("policy", ["overwrite", "rebase"])
async def test_a_lone_worker_that_diverged_once_goes_on_from_the_runs_model(
    run_url: str, run_name: str, policy: str
) -> None:
    model = tiny()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    generator = torch.Generator().manual_seed(0)

    async with (
        bench(run_url, spec_of(run_name, workers={"adoption": policy})) as run,
        joined(run, "lone", model, optimizer=optimizer) as session,
    ):

        def step(scale: float = 1.0) -> None:
            inputs = scale * torch.randn(8, 4, generator=generator)
            loss = model(inputs).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if math.isinf(scale):
                assert not any(parameter.isfinite().all() for parameter in model.parameters())
            session.step(TOKENS, loss=loss)

        def merged(tokens: int) -> bool:
            step()
            return session.tokens >= tokens

        await wait_until(partial(merged, 10 * TOKENS), "it is merged")
        step(math.inf)
        spoilt = session.tokens
        await wait_until(partial(merged, spoilt + 50 * TOKENS), "it is merged again")
        assert all(parameter.isfinite().all() for parameter in model.parameters())
        assert all(bool(value.isfinite().all()) for kept in optimizer.state.values() for value in kept.values())
        assert run.state.counts.get("ledger mismatches", 0) == 0


# --- joining ----------------------------------------------------------------------------------------------


async def test_joining_adopts_the_global_model(run_url: str, run_name: str) -> None:
    first, second = tiny(1), tiny(2)
    initial = parameters(first)
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "first", first):
        assert equal(run_model(run), initial), "the first worker gave version 0"
        assert not equal(parameters(second), initial)
        async with joined(run, "second", second) as session:
            assert equal(parameters(second), run.given_model())
            assert session.versions() == [0, 0]


async def test_a_worker_that_joined_before_there_was_a_model_is_compared_with_it(
    run_url: str, run_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Then the run has nothing yet to compare them with."""
    models: list[Any] = [tiny(), tiny()]
    for model, alpha in zip(models, (8, 16), strict=True):
        adapter = SimpleNamespace(to_dict=partial(dict, lora_alpha=alpha), init_lora_weights=True)
        model.peft_config = {"default": adapter}
    send = InitialUpload.offer
    async with bench(run_url, spec_of(run_name)) as run:

        async def send_later(*arguments):
            await wait_until(lambda: len(run.state.members) == 2, "both have joined")
            await send(*arguments)

        monkeypatch.setattr(InitialUpload, "offer", send_later)
        joining = [asyncio.to_thread(anabranch.join, run.url, model) for model in models]
        results = await asyncio.gather(*joining, return_exceptions=True)
        for session in (result for result in results if not isinstance(result, BaseException)):
            await asyncio.to_thread(session.close)
        [refusal] = [result for result in results if isinstance(result, BaseException)]
        assert "adapter 'default' has lora_alpha = " in str(refusal)


async def test_another_model_is_refused_naming_the_tensor(run_url: str, run_name: str) -> None:
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "first", tiny()):
        words = r"'0\.bias' has shape \(9,\) here, \(8,\) in the run"
        with pytest.raises(LayoutMismatch, match=words):
            await asyncio.to_thread(anabranch.join, run.url, tiny(hidden=9), name="second")
    assert not _io_threads()


async def test_a_name_in_use_is_a_plain_error(run_url: str, run_name: str) -> None:
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "same", tiny()):
        with pytest.raises(MemberRefused, match="'same' is in use"):
            await asyncio.to_thread(anabranch.join, run.url, tiny(), name="same")


async def test_who_fails_while_it_joins_is_no_member(run_url: str, run_name: str) -> None:
    """Rounds would wait for it as long as its process lives, and its name be in use."""

    def breaks(_: dict[str, torch.Tensor]) -> None:
        raise ArithmeticError("boom")

    async with bench(run_url, spec_of(run_name)) as run:
        with pytest.raises(ArithmeticError, match="boom"):
            await asyncio.to_thread(anabranch.join, run.url, tiny(), name="w", on_adopt=breaks)
        assert not _io_threads()


async def test_with_a_timeout_joining_waits_for_the_server(server_factory) -> None:
    server = server_factory(password="secret")
    url = f"{server.url}?run=late"
    with pytest.raises(ServerUnreachable, match="password"):
        await asyncio.to_thread(anabranch.join, url.replace("secret", "wrong"), tiny(), timeout_s=PATIENCE_S)
    server.stop()
    session = Session(url, tiny(), timeout_s=PATIENCE_S)
    joining = asyncio.create_task(asyncio.to_thread(session.start))
    await wait_until(lambda: joining.done() or "is the server running" in session._client.waiting.what, "it waits")
    server.start()
    async with bench(url, make_spec("late")):
        await asyncio.to_thread((await joining).close)


def test_no_server_is_a_plain_error(nobody: str) -> None:
    with pytest.raises(ServerUnreachable, match="is the server running"):
        anabranch.join(nobody, tiny(), name="w")


@pytest.mark.parametrize("name", ["a b", "a\n", "_", "_hidden", "x" * 65])
def test_a_name_that_cannot_be_a_key_is_refused_at_once(nobody: str, name: str) -> None:
    with pytest.raises(UsageError, match="--name"):
        Session(nobody, tiny(), name=name)


def test_before_it_joined_there_is_no_step(nobody: str) -> None:
    session = Session(nobody, tiny(), name="w")
    with pytest.raises(MemberRefused, match="has not joined"):
        session.step(1)
    session.close()


# --- training ---------------------------------------------------------------------------------------------


async def test_a_large_frozen_layer_stays_local(run_url: str, run_name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("anabranch.workers.model.selection.MAX_SHARED", 8)
    first, second = tiny(1), tiny(2)
    for model in (first, second):
        model[0].requires_grad_(False)
    own = parameters(second)
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "first", first) as session:
        async with joined(run, "second", second, allow_differences=True):
            pass
        await train_until(session, first, run, 1)
        assert set(run_model(run)) == {"2.weight", "2.bias"}
    after = parameters(second)
    assert np.array_equal(after["0.weight"], own["0.weight"])
    assert not np.array_equal(after["2.weight"], own["2.weight"])


async def test_members_that_follow_hold_equal_parameters(run_url: str, run_name: str) -> None:
    """Two workers train; whoever has adopted the last versions holds the global model, bit for bit."""
    async with (
        bench(run_url, spec_of(run_name, rounds={"quorum": 2})) as run,
        joined(run, "a", tiny(1)) as a,
        joined(run, "b", tiny(2)) as b,
    ):
        models = {a: a._model, b: b._model}

        def both() -> bool:
            for session, model in models.items():
                train_step(session, model)
            return min(run.versions()) >= 2

        await wait_until(both, "both contribute")
        await run.settle()
        watchers = [tiny(7), tiny(8)]
        async with joined(run, "c", watchers[0]) as c, joined(run, "d", watchers[1]) as d:
            assert c.versions() == d.versions() == run.versions()
            assert equal(parameters(watchers[0]), parameters(watchers[1]))
            assert equal(parameters(watchers[0]), run.given_model())
        assert run.state.counts.get("ledger mismatches", 0) == 0
        assert {len(event["weights"]) for event in run.event_log("merged")} == {2}


async def test_it_learns_how_many_tokens_the_run_has_merged(run_url: str, run_name: str) -> None:
    model = tiny()
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", model) as session:
        assert session.tokens == 0
        await train_until(session, model, run, 2)
        await run.settle()
        await wait_until(lambda: session.tokens == run.state.tokens, "it heard of the last merge")
        assert session.tokens > 0
        await wait_until(lambda: session.paused, "it heard of the pause")


async def test_a_step_never_waits_for_the_network(server_factory: ServerFactory) -> None:
    server = server_factory()
    model = tiny()
    async with (
        bench(f"{server.url}?run=frozen", spec_of("frozen", workers={"heartbeat_s": HEARTBEAT_S})) as run,
        joined(run, "w", model) as session,
    ):
        await train_until(session, model, run, 2)
        longest = 0.0
        os.kill(server.pid, signal.SIGSTOP)
        try:
            stopped_at, merged = time.monotonic(), sum(run.versions())

            def stepped() -> bool:
                nonlocal longest
                started = time.monotonic()
                train_step(session, model)
                longest = max(longest, time.monotonic() - started)
                return time.monotonic() - stopped_at > SILENT_S

            await wait_until(stepped, "it trained through the silence")
        finally:
            os.kill(server.pid, signal.SIGCONT)
        assert longest < SILENT_S / 2, "one that waits for an answer takes as long as the silence"
        await train_until(session, model, run, min(run.versions()) + 2)
        assert sum(run.versions()) > merged
        assert run.event_log("gone") == []
        assert run.state.counts.get("ledger mismatches", 0) == 0


async def test_a_resting_worker_answers_calls(run_url: str, run_name: str) -> None:
    """Between two steps every moment is a boundary: its round does not wait for the next step."""
    model = tiny()
    spec = spec_of(run_name, rounds={"fragments": 1, "in_flight": 1, "inner_steps": 1})
    async with bench(run_url, spec) as run, joined(run, "w", model, duty=0.05) as session:
        for _ in range(3):
            await asyncio.to_thread(train_step, session, model)

        def nothing_under_way() -> bool:  # a version that arrives with the next step would discard its tokens
            session.poll(0.0)
            # A member's first report only says where it begins: if that had the last step in it, no round were due.
            known = [member.steps for member in run.state.members.values()] == [3]
            return known and not run.state.rounds and session.versions() == run.versions()

        await wait_until(nothing_under_way, "its steps are known, everything is adopted")
        before = run.versions()[0]
        session._timer.step_began_at -= 2.0  # as if the step had taken so long: it rests 38 s
        resting = threading.Thread(target=train_step, args=(session, model), name="training")
        resting.start()
        await run.reach(before + 1)
        assert resting.is_alive()
        await send_command(run.redis, run.keys, "stop")
        await wait_until(lambda: not resting.is_alive(), "the end of the run ends the rest")


async def test_batches_end_with_the_run(run_url: str, run_name: str) -> None:
    model = tiny()
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", model) as session:
        await train_until(session, model, run, 1)

        def endless() -> Iterator[int]:
            number = 0
            while True:
                yield number
                number += 1

        batches = session.batches(endless())
        assert [next(batches), next(batches)] == [0, 1]
        await send_command(run.redis, run.keys, "stop", by="test")
        await wait_until(lambda: session.stopped, "it heard of the end")
        assert list(batches) == []
        assert session.stopped == "stopped (by test)"


@pytest.mark.parametrize("loss", [math.nan, math.inf])
async def test_a_loss_that_diverges_does_not_silence_the_worker(run_url: str, run_name: str, loss: float) -> None:
    model = tiny()
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", model) as session:
        session._client.vitals.loss = loss
        session._device_reads._loss_read_at = time.monotonic() + 3600
        await train_until(session, model, run, 2)
        member = next(iter(run.state.members.values()))
        assert member.live
        assert member.loss is None


async def test_an_evaluator_reports_what_it_measured(run_url: str, run_name: str) -> None:
    model = tiny()
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", model) as worker:
        watcher = Session(run.url, tiny(5), name="e", role="evaluator")
        await asyncio.to_thread(watcher.start)
        try:
            await train_until(worker, model, run, 1)
            await wait_until(lambda: watcher.poll(0.0) == [] and min(watcher.versions()) >= 1, "it follows")
            watcher.report_heldout(2.5, 123)
            await wait_until(lambda: (123, 2.5) in run.state.heldout, "the loss arrived")
        finally:
            await asyncio.to_thread(watcher.close)
        assert {m.role for m in run.state.members.values()} >= {"worker"}


# --- optimizers that keep copies --------------------------------------------------------------------------


async def test_whoever_measures_needs_no_task(run_url: str, run_name: str) -> None:
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", tiny()):
        judge = tiny(1)

        def loss(model: torch.nn.Module) -> torch.Tensor:
            assert model is judge
            assert not model.training
            assert not torch.is_grad_enabled()
            return torch.tensor(2.5)

        measuring = asyncio.create_task(
            asyncio.to_thread(anabranch.evaluator, run.url, judge, loss, every_s=0, name="judge"), name="judge"
        )
        await wait_until(lambda: run.state.heldout, "a loss is there")
        assert run.state.heldout[0][1] == 2.5
        await send_command(run.redis, run.keys, "drain", key="judge", by="test")
        await measuring
        assert equal(parameters(judge), run.given_model())
        assert (await run.logged_events("gone"))[-1]["reason"] == "judge left: drained (by test)"


async def test_who_is_drained_ends_its_loop_and_its_last_work_counts(run_url: str, run_name: str) -> None:
    model = tiny()
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", model) as session:
        await train_until(session, model, run, 1)
        await send_command(run.redis, run.keys, "drain", key="w", by="test")
        batches = session.batches(iter(lambda: 0, 1))

        def train() -> None:
            for _ in batches:
                train_step(session, model)

        await asyncio.to_thread(train)
        assert session.stopped == "drained (by test)"
        await asyncio.to_thread(session.close, session.stopped)
        assert (await run.parted("w"))["lost"] == 0


async def test_figures_of_its_own_are_shown(run_url: str, run_name: str) -> None:
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", tiny()) as session:
        session.log({"accuracy": 0.5, "norm": math.nan})
        session.log({"accuracy": torch.tensor([0.75])})

        def shown() -> bool:
            [member] = view(run.state, run.synchronizer.clock.now)["members"]
            return bool(member["logged"] == {"accuracy": 0.75, "norm": None})

        await wait_until(shown, "they are in its heartbeat")
        with pytest.raises(UsageError, match="at most 16 are shown"):
            session.log({f"figure {number}": 1.0 for number in range(15)})
        with pytest.raises(UsageError, match="'' is not a name of 1 to 200 characters"):
            session.log({"": 1.0})
        with pytest.raises(UsageError, match="log: text"):
            session.log({"text": "much"})


async def test_an_optimizers_copies_follow_what_is_adopted(run_url: str, run_name: str) -> None:
    first, second = tiny(1), tiny(2)
    optimizer = ScheduleFree(second.parameters())
    optimizer.train()
    stepping(second, optimizer, 3)
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "first", first):
        session = await asyncio.to_thread(anabranch.join, run.url, second, optimizer, name="second")
        try:
            assert equal(parameters(second), parameters(first))
            stepping(second, optimizer, 10, gradients=False)
            for one, other in zip(first.parameters(), second.parameters(), strict=True):
                torch.testing.assert_close(one, other, rtol=0, atol=0.3)
        finally:
            await asyncio.to_thread(session.close)


async def test_an_optimizer_whose_copies_are_not_found_needs_a_hook(run_url: str, run_name: str) -> None:
    first, second = tiny(1), tiny(2)
    optimizer = Hidden(second.parameters())
    told: set[str] = set()
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "first", first):
        with pytest.raises(UsageError, match="Hidden keeps a second copy"):
            await asyncio.to_thread(anabranch.join, run.url, second, optimizer, name="second")
        session = await asyncio.to_thread(
            partial(anabranch.join, run.url, second, optimizer, name="second", on_adopt=told.update)
        )
        await asyncio.to_thread(session.close)
    assert told == parameters(second).keys()


# --- numbers ----------------------------------------------------------------------------------------------


async def test_a_step_that_cannot_be_counted_is_refused_where_it_is_made(run_url: str, run_name: str) -> None:
    wrong: dict[str, list[Any]] = {"tokens": [0, -5, 0.5, True, None, 2**40 + 1], "loss": ["1", torch.ones(2)]}
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", tiny()) as session:
        for value in wrong["tokens"]:
            with pytest.raises(UsageError, match=r"^tokens = "):
                session.step(value)
        for value in wrong["loss"]:
            with pytest.raises(UsageError, match=r"^loss = "):
                session.step(8, value)
        assert session._membership.incarnation().ledger.report()["processed"] == 0, "nothing was counted"
        session.step(torch.ones(8, dtype=torch.bool).sum())
        assert session._membership.incarnation().ledger.report()["processed"] == 8


async def test_steps_that_claim_too_much_together_are_refused(run_url: str, run_name: str) -> None:
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", tiny()) as session:
        await run.settle()
        session.step(2**40 - 1)
        with pytest.raises(UsageError, match=r"^tokens = 2: together with the 1,099,511,627,775 since"):
            session.step(2)


async def test_other_numbers_are_refused_by_name(run_url: str, run_name: str) -> None:
    with pytest.raises(UsageError, match=r"^duty = 0: expected a number, above 0 and at most 1"):
        Session(run_url, tiny(), duty=0)
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", tiny()) as session:
        with pytest.raises(UsageError, match=r"^batch = 0: "):
            session.batches([1], batch=0)
        with pytest.raises(UsageError, match=r"^timeout_s = -1: "):
            session.poll(-1)
        with pytest.raises(UsageError, match=r"^tokens = -1: "):
            session.report_heldout(1.0, -1)
        with pytest.raises(UsageError, match=r"^drain_s = -1: "):
            session.close(drain_s=-1)


# --- leaving ----------------------------------------------------------------------------------------------


def _io_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "anabranch I/O"]


def reasons(run: Bench) -> list[str]:
    return [event["reason"] for event in run.event_log("gone")]


async def test_leaving_the_block_says_farewell(run_url: str, run_name: str) -> None:
    def visit(run: Bench) -> None:
        with Session(run.url, tiny(), name="w") as session:
            assert session.versions() == [0, 0]

    async with bench(run_url, spec_of(run_name)) as run:
        await asyncio.to_thread(visit, run)
        await wait_until(lambda: reasons(run) == ["w left: done"], "the farewell is read")
    assert not _io_threads()


async def test_an_error_in_the_block_is_the_reason(run_url: str, run_name: str) -> None:
    text = "boom " * 500  # longer than a message takes

    def visit(run: Bench) -> None:
        with Session(run.url, tiny(), name="w"):
            raise ValueError(text)

    async with bench(run_url, spec_of(run_name)) as run:
        with pytest.raises(ValueError, match="boom"):
            await asyncio.to_thread(visit, run)
        await wait_until(lambda: len(reasons(run)) == 1, "the farewell is read")
        assert reasons(run)[0].startswith("w left: ValueError")
        assert "boom" not in reasons(run)[0], "the text of an error may be private"


async def test_closing_twice_does_no_harm(run_url: str, run_name: str) -> None:
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", tiny()) as session:
        await asyncio.to_thread(session.close, "first")
        await asyncio.to_thread(session.close, "second")
        await wait_until(lambda: reasons(run) == ["w left: first"], "one farewell")


async def test_closing_books_every_token(run_url: str, run_name: str) -> None:
    model = tiny()
    async with bench(run_url, spec_of(run_name)) as run:
        async with joined(run, "w", model) as session:
            await train_until(session, model, run, 2)
        await wait_until(lambda: bool(run.state.departed), "its books are closed")
        ledger = run.state.departed[0]
        assert ledger.lost == 0
        assert ledger.processed == pytest.approx(ledger.applied + ledger.rejected + ledger.discarded)
        assert ledger.applied > 0


def test_closing_while_no_run_has_begun_ends_at_once(run_url: str) -> None:
    session = Session(run_url, torch.nn.Linear(2, 2), name="early")
    with ThreadPoolExecutor(1) as pool:
        starting = pool.submit(session.start)
        wait_until_sync(
            lambda: session._membership.background._loop is not None, "the background thread waits for the run"
        )
        thread = session._membership.background._thread
        session.close()
        assert thread is not None
        assert not thread.is_alive()
        assert isinstance(starting.exception(timeout=PATIENCE_S), UsageError)


# --- a shared dataset -------------------------------------------------------------------------------------


async def test_two_loops_share_a_dataset(run_url: str, run_name: str) -> None:
    """Each item goes to one of them, and the run stops when all of them are settled."""
    spec = spec_of(run_name, data={"epochs": 1, "range_items": 16})
    tokens = np.arange(4 * 400 + 1, dtype=np.int64)
    seen: list[int] = []

    def loop(session: Session, model: torch.nn.Module) -> None:
        for batch in session.batches(TokenWindows(tokens, 4, "ab" * 16), batch=3):
            assert 1 <= batch.inputs.shape[0] <= 3
            seen.extend(int(row[0]) for row in batch.inputs)
            train_step(session, model)

    async with bench(run_url, spec) as run:
        one, two = tiny(), tiny()
        async with joined(run, "one", one) as first, joined(run, "two", two) as second:
            await asyncio.gather(asyncio.to_thread(loop, first, one), asyncio.to_thread(loop, second, two))
            assert "epochs are done" in (first.stopped or "")
        assert not run.event_log("redone")
        assert run.state.counts.get("ledger mismatches", 0) == 0
    assert len(seen) == len(set(seen)) == 399


async def test_another_loop_goes_on_where_the_last_one_ended(run_url: str, run_name: str) -> None:
    """What was left of a range would be ours for ever, and trained on by nobody."""
    data = TokenWindows(np.arange(4 * 100 + 1), 4, "ab" * 16)
    async with (
        bench(run_url, spec_of(run_name, data={"range_items": 100})) as run,
        joined(run, "w", tiny()) as session,
    ):
        loops = [await asyncio.to_thread(next, session.batches(data, batch=60)) for _ in range(2)]
    seen = [int(row[0]) for batch in loops for row in batch.inputs]
    assert len(seen) == len(set(seen)) == len(data)


async def test_who_waited_for_data_is_out_of_it_no_longer_than_that(run_url: str, run_name: str) -> None:
    data = TokenWindows(np.arange(101), 4, "ab" * 16)

    def is_idle() -> bool:
        return next(member for member in run.state.members.values() if member.name == "two").idle

    async with bench(run_url, spec_of(run_name, data={"epochs": 1, "range_items": 100})) as run:
        one, two = tiny(), tiny()
        async with joined(run, "two", two) as second:
            async with joined(run, "one", one) as first:
                await asyncio.to_thread(next, first.batches(data))  # of the only range
                waiting = asyncio.create_task(asyncio.to_thread(next, second.batches(data)))
                await wait_until(is_idle, "the other one waits")
            await waiting
            train_step(second, two)
            await wait_until(lambda: not is_idle(), "it trains")


async def test_who_waits_for_data_and_is_to_leave_ends_its_loop(run_url: str, run_name: str) -> None:
    """Else `anabranch worker` would drop the loop like a step that takes too long, and its last work with it."""
    data = TokenWindows(np.arange(101), 4, "ab" * 16)
    async with (
        bench(run_url, spec_of(run_name, data={"epochs": 1, "range_items": 100})) as run,
        joined(run, "one", tiny()) as first,
        joined(run, "two", tiny()) as second,
    ):
        await asyncio.to_thread(next, first.batches(data))  # of the only range
        waiting = asyncio.create_task(asyncio.to_thread(next, second.batches(data), None))
        await wait_until(lambda: any(member.idle for member in run.state.members.values()), "the other one waits")
        second.hurry()
        async with asyncio.timeout(PATIENCE_S):
            assert await waiting is None


async def test_a_loop_over_a_shared_dataset_ends_with_its_session(run_url: str, run_name: str) -> None:
    data = TokenWindows(np.arange(101), 4, "ab" * 16)
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", tiny()) as session:
        batches = session.batches(data)
        await asyncio.to_thread(next, batches)
        await asyncio.to_thread(session.close)
        async with asyncio.timeout(PATIENCE_S):
            await asyncio.to_thread(list, batches)  # what it had been given
        assert session.stopped is None


async def test_a_loop_with_another_dataset_is_told_so(run_url: str, run_name: str) -> None:
    async with bench(run_url, spec_of(run_name)) as run:
        one, two = tiny(), tiny()
        async with joined(run, "one", one) as first, joined(run, "two", two) as second:
            first_batches = first.batches(TokenWindows(np.arange(500), 4, "ab" * 16))
            await asyncio.to_thread(next, first_batches)
            batches = second.batches(TokenWindows(np.arange(500), 4, "cd" * 16))
            with pytest.raises(UsageError, match="every worker needs the same copy"):
                await asyncio.to_thread(next, batches)


async def test_data_of_ones_own_is_passed_on(run_url: str, run_name: str) -> None:
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", tiny()) as session:
        assert list(session.batches([1, 2, 3])) == [1, 2, 3]
        assert run.state.data is None


async def test_a_joiner_warms_up_again(run_url: str, run_name: str) -> None:
    async with bench(run_url, spec_of(run_name)) as run:
        first, second = tiny(), tiny()
        async with joined(run, "first", first) as one:
            assert one.warmth == 1.0, "with the run, everybody's optimizer is new"
            await train_until(one, first, run, 1)
            async with joined(run, "second", second) as two:
                warmth = []
                for _ in range(21):
                    warmth.append(two.warmth)
                    train_step(two, second)
                assert warmth == sorted(warmth)
                assert warmth[0] == 0.05
                assert warmth[-1] == 1.0
