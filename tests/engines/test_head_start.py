"""A job's workers train while the initial model is uploaded, against a real synchronizer."""

import asyncio
from collections import defaultdict
from threading import Event
from unittest.mock import AsyncMock

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

import anabranch
from anabranch.errors import LayoutMismatch
from anabranch.merge.codecs import decode
from anabranch.orchestrator.core.members import initial_model as core
from anabranch.queue.client.url import RunUrl
from anabranch.workers.joining import start_session
from anabranch.workers.member.registration import is_beside
from anabranch.workers.member.steps.chooser import StepChooser
from anabranch.workers.member.versions import initial_model
from tests.support.downloads import count_downloads
from tests.support.harness import bench
from tests.support.training.sessions import equal, parameters, run_model, spec_of, tiny
from tests.support.wait import wait_until, wait_until_sync

STEPS = 12
EXACT = {
    "workers": {"broadcast": "fp32", "rebase_above": 0},
    "merge": {"matrix": "radial", "outer_lr": 1.0, "outer_momentum": 0.0},
}


@pytest.fixture
def uploads(monkeypatch):
    """A worker's upload ends once its event is set."""
    done, offer = defaultdict(Event), initial_model.InitialUpload.offer

    async def slowly(upload, *arguments):
        await wait_until(done[upload.connection.name].is_set, "the upload may end")
        await offer(upload, *arguments)

    monkeypatch.setattr(initial_model.InitialUpload, "offer", slowly)
    monkeypatch.setattr(initial_model, "HEAD_START_S", 0.0)
    return done


def learn(model, optimizer, numbers):
    (model(numbers[:, None] * torch.ones(4) / STEPS) - 1).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def train(url, name, model, seen, each=lambda job, session: None):
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], 0.05)
    with start_session(url, model, optimizer, name=name, head_start=True) as session:
        job = anabranch.Job(session, DataLoader(range(STEPS), 1), epochs=1)
        for numbers in job:
            learn(model, optimizer, numbers)
            session.step(1)
            seen += numbers.tolist()
            each(job, session)


def alone(model):
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    for number in range(STEPS):
        learn(model, optimizer, torch.tensor([number]))
    return model


def assert_close(model, other):
    torch.testing.assert_close(model.state_dict(), other.state_dict(), rtol=0, atol=1e-5)


@pytest.mark.parametrize("settings", [EXACT, {}], ids=["exact", "defaults"])
async def test_a_whole_job_can_be_trained_before_the_upload_ends(run_url, run_name, uploads, monkeypatch, settings):
    model, seen, downloaded = tiny(hidden=256), [], count_downloads(monkeypatch, "anabranch I/O")
    async with bench(run_url, spec_of(run_name, **settings)) as run:
        training = asyncio.create_task(asyncio.to_thread(train, run.url, "w", model, seen))
        await wait_until(lambda: len(seen) == STEPS, "it has trained every step")
        assert not run.state.initialized
        uploads["w"].set()
        await training
        await run.reach(1)
        assert (seen, run.state.tokens) == (list(range(STEPS)), STEPS)
        assert equal(parameters(model), run_model(run))
    if settings:
        assert_close(model, alone(tiny(hidden=256)))
    else:
        assert downloaded.total() < sum(p.numel() for p in model.parameters()), "only differences"


async def test_an_evaluation_waits_for_the_model(run_url, run_name, uploads):
    seen, had_model = [], []

    def evaluate(job, session):
        if len(seen) == 3:
            with job.evaluation(3) as report:
                had_model.append(run.state.initialized)
                report(1.0)

    async with bench(run_url, spec_of(run_name)) as run:
        training = asyncio.create_task(asyncio.to_thread(train, run.url, "w", tiny(), seen, evaluate))
        await wait_until(lambda: run.state.job and run.state.job.done == 3, "the run has heard of three steps")
        uploads["w"].set()
        await training
    assert (had_model, len(seen)) == ([True], STEPS)


async def beside_the_first(run, model, seen, each=lambda job, session: None):
    """Start two workers. The first makes no step before the second has joined the job or given up."""

    def meet(job, session):
        while not may_go.is_set():
            session.skip()
        each(job, session)

    may_go = Event()
    first = asyncio.create_task(asyncio.to_thread(train, run.url, "first", tiny(0), seen["first"], meet))
    await wait_until(lambda: run.state.job, "the first worker has declared the job")
    second = asyncio.create_task(asyncio.to_thread(train, run.url, "second", model, seen["second"]))
    return may_go, first, second


@pytest.mark.parametrize("leaves", [False, True], ids=["together", "the first leaves"])
async def test_a_worker_with_the_same_weights_trains_before_the_upload_ends(run_url, run_name, uploads, leaves):
    def each(job, session):
        if leaves:
            session.notice.give("preempted")

    model, seen = tiny(0), defaultdict(list)
    async with bench(run_url, spec_of(run_name, **EXACT, job={"exact_epochs": True})) as run:
        may_go, first, second = await beside_the_first(run, model, seen, each)
        await wait_until(lambda: seen["second"], "the second worker has made a step")
        assert not run.state.initialized
        may_go.set()
        if leaves:
            await first
        uploads["second" if leaves else "first"].set()
        await asyncio.gather(first, second)
        assert sorted(seen["second"] + seen["first"] * (not leaves)) == list(range(STEPS))
        assert equal(parameters(model), run_model(run))


@pytest.mark.parametrize("expires", [False, True], ids=["kept", "expired"])
async def test_two_workers_divide_the_upload(run_url, run_name, uploads, monkeypatch, expires):
    """The second worker's link stalls after three fragments, and the first's begins to work only then."""

    async def store(upload, index, *arguments):
        if (name := upload.connection.name) == "second" and len(found[name]) == 3:
            uploads["first"].set()
            await asyncio.Event().wait()
        found[name].append(claim := await usual(upload, index, *arguments))
        if expires and claim.owner != name and len(found[name]) == len(upload.layout.fragments):
            await upload.connection.blobs.delete(claim)
        return claim

    usual, found = initial_model.InitialUpload._store, defaultdict(list)
    monkeypatch.setattr(initial_model.InitialUpload, "_store", store)
    monkeypatch.setattr("anabranch.workers.member.client.is_beside", AsyncMock(return_value=False))
    monkeypatch.setattr(core, "ASK_ANOTHER_S", 1e9)
    uploads["second"].set()
    async with bench(run_url, spec_of(run_name, **EXACT, rounds={"fragments": 4})) as run:
        may_go, *workers = await beside_the_first(run, model := tiny(0), defaultdict(list))
        await wait_until(lambda: run.state.initialized, "the model has arrived")
        may_go.set()
        await asyncio.gather(*workers)
        assert equal(parameters(model), run_model(run))
    assert [claim.owner for claim in found["first"]] == ["first", *["second"] * 3, *["first"] * expires]
    assert found["first"][1:4] == found["second"][::-1]
    assert found["first"][0].bytes == max(claim.bytes for claim in found["first"])


async def test_a_worker_with_other_weights_waits_for_the_upload(run_url, run_name, uploads, monkeypatch):
    async def follow_ahead(upload, *arguments):
        await usual(upload, *arguments)
        adopted.append(len(upload.ahead))

    usual, adopted, seen = initial_model.InitialUpload.follow_ahead, [], defaultdict(list)
    monkeypatch.setattr(initial_model.InitialUpload, "follow_ahead", follow_ahead)
    async with bench(run_url, spec_of(run_name, **EXACT, job={"exact_epochs": True})) as run:
        may_go, *workers = await beside_the_first(run, tiny(1), seen)
        await wait_until(lambda: adopted, "the second worker has compared its weights")
        assert (adopted, seen["second"]) == ([0], [])
        uploads["first"].set()
        await wait_until(lambda: seen["second"], "it trains the run's model")
        may_go.set()
        await asyncio.gather(*workers)


async def overtaken(run, uploads, first, second):
    """The second model arrives when the first worker has trained the whole job. Return that worker's examples."""
    seen = []
    slow = asyncio.create_task(asyncio.to_thread(train, run.url, "slow", first, seen))
    await wait_until(lambda: len(seen) == STEPS, "the first worker has trained every step")
    uploads["fast"].set()
    fast = await asyncio.to_thread(anabranch.join, run.url, second, name="fast")
    await asyncio.to_thread(fast.close, final_s=0)
    await slow
    return seen


@pytest.mark.parametrize(("seed", "passes"), [(0, 1), (1, 2)], ids=["same weights", "other weights"])
async def test_the_steps_count_only_if_a_faster_upload_has_the_same_weights(
    run_url, run_name, uploads, monkeypatch, seed, passes
):
    monkeypatch.setattr(core, "ASK_ANOTHER_S", 0.0)
    model = tiny(0)
    async with bench(run_url, spec_of(run_name, **EXACT)) as run:
        assert await overtaken(run, uploads, model, tiny(seed)) == list(range(STEPS)) * passes
        assert run.state.tokens == STEPS
    assert_close(model, alone(tiny(seed)))


async def test_a_worker_that_joins_again_makes_no_step_before_it_has_the_runs_weights(
    run_url, run_name, uploads, monkeypatch
):
    def reserve(planner, timeout_s):
        """The new incarnation's examples arrive while the training thread waits for some."""
        if planner.feed.ledger.steps == STEPS and not waited:
            waited.append(True)
            wait_until_sync(lambda: planner.feed.held, "it has examples again")
        return usual(planner, timeout_s)

    model, usual, waited = tiny(0), StepChooser.reserve, []
    monkeypatch.setattr(core, "ASK_ANOTHER_S", 0.0)
    monkeypatch.setattr(StepChooser, "reserve", reserve)
    async with bench(run_url, spec_of(run_name, **EXACT)) as run:
        await overtaken(run, uploads, model, tiny(1))
        assert run.state.tokens == STEPS
    assert_close(model, alone(tiny(1)))


async def test_a_worker_whose_frozen_weights_differ_from_the_faster_upload_stops(
    run_url, run_name, uploads, monkeypatch
):
    monkeypatch.setattr(core, "ASK_ANOTHER_S", 0.0)
    monkeypatch.setattr("anabranch.workers.model.selection.MAX_SHARED", 0)
    models = tiny(), tiny()
    for model in models:
        model[0].requires_grad_(False)
    models[1][0].weight.add_(1)
    async with bench(run_url, spec_of(run_name)) as run:
        with pytest.raises(LayoutMismatch, match="has other values"):
            await overtaken(run, uploads, *models)
        assert run.state.tokens == 0


async def test_after_a_departure_a_waiting_worker_trains_the_whole_job(run_url, run_name, uploads):
    first, second, steps, model = [], [], [], tiny(1)

    def leave(job, session):
        while len(first) == 5 and not (len(run.state.members) == 2 and run.state.job.done == 5):
            session.skip()
        if len(first) == 5:
            session.notice.give("preempted")

    async with bench(run_url, spec_of(run_name, **EXACT)) as run:
        leaving = asyncio.create_task(asyncio.to_thread(train, run.url, "first", tiny(0), first, leave))
        await wait_until(lambda: run.state.job and run.state.job.done == 5, "the first worker has made five steps")
        uploads["second"].set()
        await asyncio.to_thread(train, run.url, "second", model, second, lambda job, _: steps.append(job.step))
        await leaving
    assert (first, second, steps) == (list(range(5)), list(range(STEPS)), list(range(STEPS)))
    assert_close(model, alone(tiny(1)))


async def test_a_worker_that_joins_again_uploads_the_weights_from_before_its_steps(run_url, run_name, uploads):
    model, seen = tiny(), []
    async with bench(run_url, spec_of(run_name, **EXACT)) as run:
        training = asyncio.create_task(asyncio.to_thread(train, run.url, "w", model, seen))
        await wait_until(lambda: len(seen) == STEPS, "it has trained every step")
        run.state.members[1].live, run.state.members[1].expelled = False, True
        await wait_until(lambda: len(seen) == 2 * STEPS, "it has trained every step again")
        uploads["w"].set()
        await training
    assert_close(model, alone(tiny()))


@pytest.mark.parametrize(
    ("dtype", "codec"), [(torch.bfloat16, "bf16"), (torch.float16, "fp16"), (torch.float32, "fp32")], ids=str
)
async def test_weights_from_half_precision_are_uploaded_in_it(run_url, run_name, dtype, codec):
    model = tiny(hidden=64).to(dtype).float()
    before, weights = parameters(model), model[0].weight.detach().numpy().reshape(-1)
    assert initial_model.smallest(weights, 0)[1] == codec
    async with bench(run_url, spec_of(run_name)) as run:
        session = await asyncio.to_thread(anabranch.join, run.url, model)
        await asyncio.to_thread(session.close)
        assert equal(run_model(run), before)


def test_one_weight_outside_the_sample_keeps_float32_and_buffers_stay_exact():
    weights = np.ones(3 * initial_model.SAMPLE_ELEMENTS, np.float32)
    weights[-1] = 0.1
    assert initial_model.smallest(weights, 0)[1] == "fp32"
    data, codec = initial_model.smallest(weights, 1)
    assert (codec, decode(codec, data, weights.size, 1).tobytes()) == ("bf16", weights.tobytes())


@pytest.mark.parametrize(
    ("url", "beside"),
    [
        ("redis://127.0.0.1/0", True),
        ("unix:///run.sock", True),
        ("redis://192.0.2.200/0", False),
        (f"ws://127.0.0.1/?cert={'0' * 64}", False),
    ],
)
async def test_a_worker_knows_whether_it_is_on_the_servers_machine(url, beside):
    assert await is_beside(RunUrl.parse(url)) is beside


@pytest.mark.parametrize(("seed", "start"), [(0, 10), (1, 0)], ids=["its checkpoint", "other weights"])
async def test_a_job_begins_at_a_checkpoints_step_only_with_its_weights(run_url, run_name, seed, start):
    def resume(model):
        anabranch.join(run.url, tiny(0)).close()
        with anabranch.join(run.url, model, torch.optim.SGD(model.parameters(), 0.05)) as session:
            anabranch.Job(session, DataLoader(range(STEPS), 1), epochs=1, start=10)

    async with bench(run_url, spec_of(run_name)) as run:
        await asyncio.to_thread(resume, tiny(seed))
        assert run.state.job.recipe.start == start
