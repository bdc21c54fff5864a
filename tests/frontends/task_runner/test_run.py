"""The worker and evaluator processes."""

from __future__ import annotations

import asyncio
import json
import logging
import re
import signal
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from itertools import islice
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import ANY

import pytest
import torch

import anabranch
from anabranch._util.faults import InjectedFault, armed
from anabranch._version import VERSION
from anabranch.errors import LayoutMismatch, MemberRefused, SpecError, UsageError
from anabranch.frontends.task_runner import shutdown as ending_module
from anabranch.frontends.task_runner.member_options import MemberOptions, another_task
from anabranch.frontends.task_runner.prerequisites import uses_standard_library
from anabranch.frontends.task_runner.run import (
    _batch,
    _dataset_size,
    _show_sample,
    _source,
    _train,
    _with_own_batches,
    build,
    run_evaluator,
    run_worker,
)
from anabranch.frontends.task_runner.shutdown import Ending
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.records import RunRecord
from anabranch.serving.readings import Source
from anabranch.spec import RunSpec, TaskSpec, parse_spec
from anabranch.workers.data.corpus import ByteCorpus
from anabranch.workers.data.trace import read_trace
from anabranch.workers.member.client import farewell_s
from anabranch.workers.member.synthetic import SyntheticWorker
from anabranch.workers.session import Session
from anabranch.workers.tasks.gpt import GPTTask
from anabranch.workers.tasks.named import load_task
from tests.support.harness import Bench, bench, make_spec, process, shipped_spec
from tests.support.training.tiny_task import TinyTask
from tests.support.wait import PATIENCE_S, wait_until, wait_until_sync

TINY = "tests.support.training.tiny_task:TinyTask"


def test_a_built_in_task_has_a_name() -> None:
    assert isinstance(load_task(TaskSpec()), GPTTask)


def test_a_task_of_ones_own_is_named_by_its_place_and_gets_the_options() -> None:
    task: Any = load_task(TaskSpec(name=TINY, options={"a": 1}))
    assert (type(task).__name__, task.options) == ("TinyTask", {"a": 1})


def test_an_override_takes_the_runs_place() -> None:
    assert type(load_task(TaskSpec(), TINY)).__name__ == "TinyTask"


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("gtp", r"task\.name = 'gtp': unknown; allowed: gpt, hf, synthetic, or package\.module:Class"),
        ("no.such.module:Task", "cannot be imported: No module named"),
        ("tests.support.training.tiny_task:Missing", "cannot be imported"),
    ],
)
def test_a_task_that_cannot_be_had_is_named(name: str, words: str) -> None:
    with pytest.raises(SpecError, match=words):
        load_task(TaskSpec(name=name))


@pytest.mark.parametrize("duty", [0.0, -1.0, 1.5])
def test_a_duty_cycle_is_a_share(nobody: str, duty: float) -> None:
    with pytest.raises(UsageError, match="--duty"):
        run_worker(RunUrl.parse(nobody), MemberOptions(duty=duty), Ending())


@pytest.mark.parametrize("run", [run_worker, run_evaluator])
@pytest.mark.parametrize(
    "options", [MemberOptions(name="a b"), MemberOptions(name="_x"), MemberOptions(label="x" * 201)]
)
def test_a_bad_name_is_refused_before_anything_is_waited_for(nobody: str, run: Any, options: MemberOptions) -> None:
    with pytest.raises(UsageError, match=r"--name|--label"):
        run(RunUrl.parse(nobody), options, Ending())


# --- who gives version 0 ----------------------------------------------------------------------------------

HF_RUN = {"name": "hf", "options": {"lora": True, "context": 64}}


@pytest.mark.parametrize(
    ("task", "options", "words"),
    [
        ({"name": "gpt"}, MemberOptions(), None),
        ({"name": "gpt"}, MemberOptions(task="gpt", task_options={"data": "texts"}), None),
        ({"name": "gpt"}, MemberOptions(task="synthetic"), "its task is 'gpt', this worker's 'synthetic'"),
        (HF_RUN, MemberOptions(task_options={"model": "m", "lora": True}), None),
        (
            HF_RUN,
            MemberOptions(task_options={"lora": False}),
            r"its task\.options\.lora is True, this worker's False",
        ),
        ({"name": "hf"}, MemberOptions(task_options={"lora": False}), None),
        ({"name": "hf"}, MemberOptions(task_options={"lora": True}), r"lora is None, this worker's True"),
    ],
)
def test_a_members_options_may_make_another_task(
    task: dict[str, Any], options: MemberOptions, words: str | None
) -> None:
    found = another_task(parse_spec({"task": task}), options)
    assert found is None if words is None else found is not None and re.search(words, found)


async def test_a_worker_of_another_task_does_not_give_version_0(run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name, task={"name": TINY, "options": {}})) as run:
        options = MemberOptions(name="wrong", task="synthetic")
        with pytest.raises(
            MemberRefused, match=r"has no model yet, and its task is .*TinyTask', this worker's 'synth"
        ):
            await asyncio.to_thread(run_worker, run.url, options, Ending())
        assert not run.state.members
        follows = asyncio.create_task(SyntheticWorker(run.url, "follows", can_init=False).run())
        await wait_until(lambda: run.state.members, "one that says so itself is let in")
        assert not run.event_log("init asked")
        ending = Ending()
        right = asyncio.create_task(asyncio.to_thread(run_worker, run.url, MemberOptions(name="right"), ending))
        await wait_until(lambda: run.state.initialized, "the run's own task gives it")
        assert (await run.logged_events("init asked"))[0]["reason"] == "the initial model is requested from right"
        with pytest.raises(LayoutMismatch, match="this model differs from the run's"):
            await follows
        ending.reason = "test"
        await right


class Joining(Exception):
    """With what a session was made."""


@pytest.fixture
def told(monkeypatch: pytest.MonkeyPatch) -> Any:
    """What a session is made with, of a run whose task is tiny; it is never reached."""

    def session(url: Any, model: Any, *optimizer: Any, **options: Any) -> Any:
        raise Joining(url, options)

    def joining(run: Any, options: MemberOptions) -> dict[str, Any]:
        url = RunUrl.parse("redis://127.0.0.1:0/0")
        with pytest.raises(Joining) as joined:
            run(url, options, Ending())
        assert joined.value.args[0] == url
        found: dict[str, Any] = joined.value.args[1]
        return found

    record = RunRecord(make_spec("r", task={"name": TINY, "options": {}}), None)
    monkeypatch.setattr("anabranch.frontends.task_runner.run.read_run_record", lambda url: record)
    monkeypatch.setattr("anabranch.frontends.task_runner.run.prepare", lambda url, spec, options, **_: options)
    monkeypatch.setattr("anabranch.workers.session.Session", session)
    return joining


def test_what_a_worker_was_told_reaches_its_session(told: Any, tmp_path: Path) -> None:
    serving = Source("http://127.0.0.1:0/metrics")
    options = MemberOptions(
        "box", "A100", "cpu", duty=0.5, offload_base=True, warm_start=True, serving=serving, task_options={"a": 1}
    )
    shown = {"name": "box", "label": "A100", "device": "cpu, 1 thread"}
    everything = {
        **shown,
        "duty": 0.5,
        "offload_base": True,
        "warm_start": True,
        "can_init": False,
        "task": TINY,
        "diary": None,
        "serving": serving,
        "measures": ANY,
    }
    with pytest.raises(MemberRefused, match=r"task\.options\.a is None, this worker's 1"):
        told(run_worker, options)
    assert told(run_worker, replace(options, task_options={})) == {**everything, "can_init": True}
    with pytest.raises(UsageError, match="--diary with --warm-start"):
        told(run_worker, replace(options, task_options={}, trace=tmp_path))
    trace = told(run_worker, MemberOptions("box", trace=tmp_path, task=TINY))["diary"]
    trace.close()
    [[what, began]] = read_trace(next(tmp_path.iterdir()))
    assert (what, began.pop("spec")["name"]) == ("began", "r")
    assert began == {
        "name": "box",
        "task": TINY,
        "options": {},
        "device": "cpu, 1 thread",
        "threads": 1,
        "torch": torch.__version__,
        "release": VERSION,
    }


def test_what_an_evaluator_was_told_reaches_its_session(told: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    gave_way: list[int] = []
    monkeypatch.setattr("os.nice", gave_way.append)
    assert told(run_evaluator, MemberOptions("judge", "home", "cpu")) == {
        "name": "judge",
        "label": "home",
        "device": "cpu, 1 thread",
        "role": "evaluator",
        "measures": ANY,
    }
    assert len(gave_way) == 1, "to workers on the same machine"


def test_what_the_model_writes_meanwhile_is_kept(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("anabranch.workers.export.sample.continue_text", lambda *given: f"{given[2:]}")
    options = MemberOptions(prompt="Ä", samples=tmp_path / "samples.jsonl", temperature=0.5)
    with caplog.at_level(logging.INFO, logger="anabranch"):
        for tokens in (100, 200):
            _show_sample(None, None, options, tokens)
    assert [json.loads(line) for line in (tmp_path / "samples.jsonl").read_text().splitlines()] == [
        {"tokens": tokens, "prompt": "Ä", "text": "('Ä', 64, 0.5)"} for tokens in (100, 200)
    ]
    assert "continues 'Ä': \"('Ä', 64, 0.5)\"" in caplog.text


def test_a_model_that_writes_no_text_does_not_end_an_evaluator(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    task = GPTTask({"layers": 1, "width": 16, "heads": 2, "lookback": 1, "context": 16})
    model = task.build_model()
    with torch.no_grad():
        model.head.weight.fill_(torch.finfo(torch.float32).max)  # finite, as all that was merged
        model.head.weight[::2] *= -1
    _show_sample(task, model, MemberOptions(prompt="a", samples=tmp_path / "samples"), 1000)
    assert "the global model cannot generate text after 1,000 tokens: probability tensor" in caplog.text
    assert not (tmp_path / "samples").exists()


def test_a_full_disk_does_not_end_an_evaluator(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("anabranch.workers.export.sample.continue_text", lambda *given: "text")
    _show_sample(None, None, MemberOptions(prompt="", samples=Path("/dev/full")), 100)
    assert "/dev/full: could not save the sample: No space left on device" in caplog.text


async def _ends_with(child: Any, status: int) -> None:
    await wait_until(lambda: child.poll() is not None, "the process ended")
    assert child.returncode == status


async def test_batches_of_its_own_data_are_as_large_as_it_was_told(
    run_url: str, run_name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "a.txt").write_text("all work and no play " * 400)
    small = {"layers": 1, "width": 16, "heads": 2, "lookback": 1, "context": 16, "batch": 2, "data": str(tmp_path)}
    ending, sizes = Ending(), list[int]()

    def step(task: Any, model: Any, optimizer: Any, batch: Any, rate: float) -> torch.Tensor:
        ending.reason = "test"
        sizes.append(len(batch.inputs))
        return torch.zeros(())

    monkeypatch.setattr("anabranch.frontends.task_runner.run.train_step", step)
    async with bench(run_url, make_spec(run_name, task={"name": "gpt", "options": small})) as run:
        options = MemberOptions(name="w", batch="3", own_data=True, trace=tmp_path / "diaries")
        await asyncio.to_thread(run_worker, run.url, options, ending)
    assert sizes == [3]
    [[_, began], *_] = read_trace(next((tmp_path / "diaries").iterdir()))
    assert began["options"] == {"batch": 3}, "so that it is trained again with them"


async def test_a_worker_with_its_own_data_reports_its_size(run_url: str, run_name: str, tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("all work and no play " * 400)
    small, ending = {"layers": 1, "width": 16, "heads": 2, "context": 16, "data": str(tmp_path)}, Ending()
    expected = {"dataset_size": len(GPTTask(small).dataset())}
    async with bench(run_url, make_spec(run_name, task={"name": "gpt", "options": small})) as run:
        worker = asyncio.create_task(asyncio.to_thread(run_worker, run.url, MemberOptions(own_data=True), ending))
        try:
            await run.reach(1)
            assert [member.report.logged for member in run.state.members.values()] == [expected]
        finally:
            ending.reason = "test"
            await worker


def test_a_dataset_that_cannot_be_opened_has_no_size(tmp_path: Path) -> None:
    assert _dataset_size(GPTTask({"data": str(tmp_path / "missing")})) is None


async def test_a_worker_and_an_evaluator_take_part_until_the_run_stops(
    run_url: str, run_name: str, tmp_path: Path
) -> None:
    spec = make_spec(run_name, task={"name": TINY, "options": {}}, workers={"heartbeat_s": 1.0})
    async with bench(run_url, spec) as run:
        environment = {"ANABRANCH_URL": run_url}
        with (
            process("worker", "--name", "w", "--duty", "0.5", environment=environment) as worker,
            process("evaluator", "--name", "e", "--every-s", "0.1", environment=environment) as evaluator,
        ):
            await run.reach(2)
            await wait_until(lambda: len(run.state.heldout) >= 2, "it is measured")
            roles = {m.name: m.role for m in run.state.members.values()}
            assert roles == {"w": "worker", "e": "evaluator"}
            from anabranch.admin.operate import command

            await command(RunUrl.parse(run_url), "stop")
            await _ends_with(worker, 0)
            await _ends_with(evaluator, 0)
        await wait_until(lambda: len(run.event_log("gone")) == 2, "both said farewell")
        assert run.state.counts.get("ledger mismatches", 0) == 0


def test_a_worker_says_how_fast_it_trains(caplog):
    task, session = TinyTask({}), SimpleNamespace(tokens=0, warmup_factor=1.0, step=lambda tokens, loss: None)
    model = task.build_model()
    batches = islice(task.batches(0, "w"), 100)
    with caplog.at_level(logging.INFO, logger="anabranch"):
        _train(session, task, model, task.build_optimizer(model), batches, Ending(), None, lambda: 0.1)
    assert [line.split(" at ")[0] for line in caplog.messages] == ["training"]


def test_each_step_has_the_rate_of_its_tokens_and_warmup_factor_and_is_told(monkeypatch):
    """The diary has it before the step, which may be the last."""
    told, task = [], TinyTask({})
    monkeypatch.setattr(task, "learning_rate", lambda tokens: 0.001 * tokens)
    model = task.build_model()
    optimizer = task.build_optimizer(model)

    def step(tokens, loss):
        told.append((tokens, loss.requires_grad, optimizer.param_groups[0]["lr"]))
        session.tokens, session.warmup_factor = 200, 1.0

    session = SimpleNamespace(tokens=100, warmup_factor=0.5, step=step)
    trace = SimpleNamespace(note=lambda *what: told.append(what))
    ending = Ending()

    def batches():
        yield from islice(task.batches(0, "w"), 2)
        ending.reason = "enough"
        yield from task.batches(0, "w")

    model.eval()
    _train(session, task, model, optimizer, batches(), ending, trace, lambda: task.learning_rate(session.tokens))
    assert told[:4] == [("step", 0.05), (4, False, 0.05), ("step", 0.2), (4, False, 0.2)]
    assert len(told) == 6, "the batch that was on its way, and no more"
    assert model.training
    assert all(parameter.grad is None for parameter in model.parameters())


def test_a_worker_trains_on_what_the_run_hands_out_or_on_its_own():
    shards, noted = SimpleNamespace(fingerprint="ab", batch=lambda indices, epoch: "items"), []
    shared = TinyTask({})
    shared.batch, shared.dataset = 4, lambda: shards
    shared.batches = lambda seed, worker: (seed, worker)
    session = SimpleNamespace(name="w", batches=lambda *given: given)
    assert _source(session, shared, 7, 3, None, own=False) == (shards, 3)
    assert _source(session, shared, 7, 3, None, own=True) == ((7, "w"),)
    kept, batch = _source(session, shared, 7, 3, SimpleNamespace(note=lambda *what: noted.append(what)), own=False)
    assert (kept.batch([5], 1), batch, noted) == ("items", 3, [("took", 1, [5])])
    plain = TinyTask({})
    plain.batches = shared.batches
    assert _source(session, plain, 7, 0, None, own=False) == ((7, "w"),)


@pytest.mark.parametrize(
    ("device", "threads", "set_to"), [("cpu", None, [1]), ("cpu", 3, [3]), ("meta", None, []), ("meta", 3, [3])]
)
def test_only_who_trains_on_the_cpu_takes_one_thread_unasked(monkeypatch, device, threads, set_to):
    """Data for a GPU are made by as many threads as there are."""
    asked = []
    monkeypatch.setattr("torch.set_num_threads", asked.append)
    monkeypatch.setattr("anabranch.frontends.task_runner.fit.choose_device", torch.device)
    monkeypatch.setattr("anabranch.frontends.task_runner.fit.describe", lambda device: f"on {device}")
    spec = parse_spec({"task": {"name": TINY, "options": {"a": 1}}, "seed": 5})
    options = MemberOptions(device=device, threads=threads, task_options={"b": 2})
    task, model, where = build(spec, options)
    assert (asked, task.options, where) == (set_to, {"a": 1, "b": 2}, f"on {device}")
    weights = [next(build(spec.model_copy(update={"seed": seed}), options)[1].parameters()) for seed in (5, 6)]
    assert [torch.equal(next(model.parameters()), other) for other in weights] == [True, False]


@pytest.mark.parametrize("asked", [signal.SIGTERM, signal.SIGHUP])
async def test_a_signal_is_a_farewell(run_url: str, run_name: str, asked: signal.Signals) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        with process("worker", "--name", "w", environment={"ANABRANCH_URL": run_url}) as worker:
            await run.reach(1)
            worker.send_signal(asked)
            await _ends_with(worker, 0)
        await wait_until(lambda: bool(run.event_log("closed")), "its books are closed")
        assert run.event_log("gone")[0]["reason"].startswith("w left")
        assert run.state.departed[0].lost == 0


class Clock:
    """Time passes while somebody sleeps."""

    now = 100.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


@pytest.mark.parametrize("in_time", [True, False])
def test_a_step_that_takes_longer_than_there_is_time_for_is_left_without(
    monkeypatch: pytest.MonkeyPatch, in_time: bool
) -> None:
    ended, told = list[int](), list[Any]()
    monkeypatch.setattr(ending_module, "time", Clock())
    monkeypatch.setattr(ending_module, "os", SimpleNamespace(_exit=ended.append))

    def abandon(reason: str, drain_s: float) -> bool:
        told.append((reason, drain_s))
        return not in_time  # else the loop has closed it by itself

    ending = Ending(drain_s=10.0)
    assert ending.left_s == 10.0
    ending.session, ending.joined = SimpleNamespace(hurry=lambda: told.append("hurry"), abandon=abandon), True
    ending.ask("SIGTERM")
    ending.ask("SIGHUP")
    wait_until_sync(lambda: len(told) == 2 and len(ended) == (not in_time), "it was looked at once more")
    assert told == ["hurry", ("SIGTERM", 3.0)], "what a farewell takes is left of the time"
    assert ended == [0] * (not in_time)


def test_a_command_that_cannot_be_run_ends_no_step(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """It is run by a signal's handler, in the middle of whatever the training thread does."""

    def fail(*_: object, **__: object) -> None:
        raise FileNotFoundError("no /bin/sh")

    monkeypatch.setattr(ending_module, "subprocess", SimpleNamespace(Popen=fail))
    ending = Ending(on_notice="cordon")
    ending.joined = True
    ending.ask("SIGTERM")
    assert ending()
    wait_until_sync(lambda: "--on-notice cordon: it could not be run: no /bin/sh" in caplog.text, "it is said")


def test_a_command_is_told_why_and_outlives_the_worker(monkeypatch, caplog):
    """Whoever asks again starts it no second time."""
    caplog.set_level(logging.INFO, "anabranch.worker")
    begun = []
    monkeypatch.setenv("ANABRANCH_URL", "here")
    monkeypatch.setattr(
        ending_module, "subprocess", SimpleNamespace(Popen=lambda command, **how: begun.append((command, how)))
    )
    ending = Ending(drain_s=30.0, on_notice="cordon")
    ending.joined = True
    for reason in ("SIGTERM", "SIGHUP"):
        ending.ask(reason)
    [(command, how)] = begun
    told = how.pop("env")
    assert (command, how) == ("cordon", {"shell": True, "start_new_session": True})
    assert (told["ANABRANCH_NOTICE"], told["ANABRANCH_URL"]) == ("SIGTERM", "here")
    wait_until_sync(lambda: caplog.messages, "it is said")
    assert caplog.messages == ["SIGTERM: finishing in-flight work within 30 s; a second signal stops immediately"]


def test_who_has_not_joined_yet_ends_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    ended = list[int]()
    monkeypatch.setattr(ending_module, "os", SimpleNamespace(_exit=ended.append))
    Ending(drain_s=0.0).ask("SIGTERM")
    assert ended == [0]


def test_a_batch_that_has_no_effect_is_named(caplog: pytest.LogCaptureFixture) -> None:
    task, options = TinyTask({}), MemberOptions(task=TINY, batch="4", own_data=True)
    assert _with_own_batches(parse_spec({}), options, task, 4) == (task, options)
    assert (
        "--batch 4 has no effect: with --own-data the task tests.support.training.tiny_task:TinyTask makes its own"
        in caplog.text
    )


def test_items_are_for_tasks_with_a_shared_dataset() -> None:
    task = TinyTask({})
    assert _batch(task, task.build_model(), None) == 0
    with pytest.raises(UsageError, match="--batch 4: the task TinyTask has no shared dataset to take items from"):
        _batch(task, task.build_model(), "4")


def test_an_ending_remembers_the_signal() -> None:
    ending = Ending()
    assert not ending()
    ending.reason = "SIGTERM"
    assert ending()


# --- leaving, in this process (tests/promises/test_10_leaving.py has the real ones) ------------------------


@asynccontextmanager
async def joined(run: Bench, **options: Any) -> AsyncIterator[tuple[Session, torch.nn.Module]]:
    model = TinyTask({}).build_model()
    session = await asyncio.to_thread(anabranch.join, run.url, model, name="w", **options)
    assert isinstance(session, Session)
    try:
        yield session, model
    finally:
        with suppress(InjectedFault):
            await asyncio.to_thread(session.close)


def tiny_spec(run_name: str) -> RunSpec:
    return make_spec(run_name, task={"name": TINY, "options": {}})


async def test_a_rest_of_minutes_ends_when_somebody_wants_to_leave(run_url: str, run_name: str) -> None:
    async with bench(run_url, tiny_spec(run_name)) as run, joined(run, duty=1e-9) as (session, _):
        session.step(4)  # the first one warms up
        step = asyncio.create_task(asyncio.to_thread(session.step, 4))
        await wait_until(lambda: session._steps == 2, "it rests after its step")
        assert not step.done()
        session.hurry()
        async with asyncio.timeout(PATIENCE_S):
            await step


async def test_a_step_that_is_dropped_and_a_close_do_not_get_in_each_others_way(run_url: str, run_name: str) -> None:
    async with bench(run_url, tiny_spec(run_name)) as run, joined(run) as (session, _):
        first, second = await asyncio.gather(
            asyncio.to_thread(session.abandon, "too long", 5.0), asyncio.to_thread(session.abandon, "too long", 5.0)
        )
        assert {first, second} == {True, False}
        await asyncio.to_thread(session.close)
        assert (await run.logged_events("gone"))[0]["reason"] == "w left: too long"


async def test_what_breaks_while_closing_is_raised(run_url: str, run_name: str) -> None:
    async with bench(run_url, tiny_spec(run_name)) as run, joined(run) as (session, _):
        await run.settle()
        session.step(4)
        with armed("worker before upload"), pytest.raises(InjectedFault):
            await asyncio.to_thread(session.close)
        await asyncio.to_thread(session.close)  # once is enough


async def test_after_a_stop_nothing_waits_for_uploads_that_will_not_end(
    run_url: str, run_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with bench(run_url, tiny_spec(run_name)) as run, joined(run) as (session, _):
        uploading = asyncio.Event()

        async def never(*_: Any) -> Any:
            uploading.set()
            await asyncio.Event().wait()

        monkeypatch.setattr(session._client.connection.blobs, "put", never)

        def trains() -> bool:
            session.step(4)
            return uploading.is_set()

        await wait_until(trains, "an upload hangs")
        await run.command("stop")
        await wait_until(lambda: session.stopped, "it hears of the stop")
        began = time.monotonic()
        await asyncio.to_thread(session.close)
        assert time.monotonic() - began < 5.0


def test_a_short_drain_is_shared_by_contributions_and_farewell() -> None:
    assert (farewell_s(10.0), farewell_s(2.0), farewell_s(0.0)) == (3.0, 1.0, 0.0)


def test_a_fine_tuning_worker_never_falls_back_to_the_standard_library():
    assert not uses_standard_library(parse_spec({"task": HF_RUN}), MemberOptions())


async def test_the_default_data_works_across_python_versions(run_url, run_name, tmp_path, monkeypatch, caplog):
    task = {"name": "gpt", "options": {"layers": 1, "width": 8, "heads": 1, "context": 8}}

    async def train(name, **options):
        """Train on a standard library of its own, until some of the work is merged."""
        (tmp_path / name).mkdir()
        (tmp_path / name / "os.py").write_text(f"version = {name!r}\n" * 2000)
        monkeypatch.setattr("anabranch.workers.data.text_files._stdlib", lambda: tmp_path / name)
        ending, given = Ending(), MemberOptions(name, device="cpu", task_options=options)
        work = asyncio.create_task(asyncio.to_thread(run_worker, RunUrl.parse(run_url), given, ending))
        try:
            await wait_until(
                lambda: work.done() or any(m.name == name and m.last_round for m in running.state.members.values()),
                f"{name} contributes",
            )
        finally:
            ending.reason = "enough"
            await work

    monkeypatch.setattr("anabranch.workers.tasks.gpt.load_corpus", ByteCorpus.load)  # without the cache
    async with bench(run_url, shipped_spec(run_name, task=task)) as running:
        await train("3.11")
        assert "standard library differs" not in caplog.text
        await train("3.12")
        assert "standard library differs" in caplog.text
        with pytest.raises(UsageError, match="every worker needs the same copy"):
            await train("explicit", data=str(tmp_path / "explicit"))
