"""A run's training done again from diaries and archive: every contribution has the bits that were sent."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import msgpack
import numpy as np
import pytest
import torch
from typer.testing import CliRunner

from anabranch._version import VERSION
from anabranch.cli import app
from anabranch.errors import UsageError
from anabranch.frontends.task_runner import retrain as retraining
from anabranch.frontends.task_runner.member_options import MemberOptions
from anabranch.frontends.task_runner.retrain import Retrained, retrain
from anabranch.frontends.task_runner.run import run_worker
from anabranch.frontends.task_runner.shutdown import Ending
from anabranch.orchestrator.replay.archive import Index, replay_merges
from anabranch.workers.data.datasets import TokenWindows
from anabranch.workers.data.trace import SUFFIX, Noted, TrainingTrace, read_trace
from tests.support.harness import Bench, bench, make_spec, process
from tests.support.training.tiny_task import TinyTask
from tests.support.wait import wait_until

MODEL = {"layers": 1, "width": 16, "heads": 2, "lookback": 2, "context": 16, "batch": 2}
SECTIONS: dict[str, dict[str, Any]] = {
    "as shipped": {"merge": {}, "workers": {"heartbeat_s": 1.0}},
    "overwrite, muon": {
        "merge": {"outer_lr": 0.7, "outer_momentum": 0.5, "matrix": "radial"},
        "workers": {"heartbeat_s": 1.0, "codec": "bf16", "adoption": "overwrite"},
        "task": {"name": "gpt", "options": {**MODEL, "optimizer": "muon"}},
    },
}


def replayed(run: Path) -> tuple[int, dict[str, Any]]:
    result = CliRunner().invoke(app, ["replay", "train", str(run), "--json"])
    return result.exit_code, json.loads(result.output) if result.output.startswith("{") else {"said": result.output}


@pytest.mark.parametrize("sections", SECTIONS.values(), ids=list(SECTIONS))
async def test_workers_that_come_go_and_die_trained_what_they_train_again(
    run_url: str, run_name: str, tmp_path: Path, sections: dict[str, Any]
) -> None:
    task = {"name": "gpt", "options": MODEL}
    spec = make_spec(run_name, **{"task": task, **sections})
    trace = ["--diary", str(tmp_path / "diaries")]
    async with bench(run_url, spec, directory=tmp_path, archive_mb=256) as run:
        with process("worker", run_url, "--name", "a", *trace):
            await run.reach(2)
            with process("worker", run_url, "--name", "b", "--duty", "0.5", *trace):
                await merged(run, "b")
            with process("worker", run_url, "--name", "c", "--own-data", *trace):
                await merged(run, "c")
                await run.reach(max(run.versions()) + 2)
    status, found = replayed(tmp_path)
    assert status == 0, found
    assert found["workers"] == 3
    assert found["contributions"] >= 5
    assert replayed(tmp_path) == (status, found), "a second time, too"
    [path] = (tmp_path / "diaries").glob(f"a-*{SUFFIX}")
    frames = list(read_trace(path))
    steps = [frame for frame in frames if frame[0] == "step"]
    steps[0][1] *= 1.01  # another learning rate, once
    path.write_bytes(b"".join(msgpack.packb(frame) for frame in frames))
    status, found = replayed(tmp_path)
    assert status == 1
    assert "a, incarnation 1: after " in found["difference"]


@pytest.mark.parametrize(("policy", "codec"), [("rebase", "fp32"), ("rebase", "int4"), ("overwrite", "fp32")])
async def test_a_worker_alone_trained_what_it_trains_again(
    run_url: str, run_name: str, tmp_path: Path, policy: str, codec: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The same in this process, with a model of a few numbers. With int4, the worker uses the packed store."""
    monkeypatch.setattr("anabranch.workers.model.store_choice.COMPILED_FROM", 0)
    task = {"name": "tests.support.training.tiny_task:TinyTask", "options": {}}
    spec = make_spec(run_name, task=task, workers={"heartbeat_s": 1.0, "adoption": policy, "codec": codec})
    diaries, ending = tmp_path / "diaries", Ending()
    async with bench(run_url, spec, directory=tmp_path, archive_mb=16) as run:
        options = MemberOptions(name="w", trace=diaries)
        training = asyncio.create_task(asyncio.to_thread(run_worker, run.url, options, ending))
        try:
            await run.reach(3)
        finally:
            ending.reason = "enough"
            await training
    index, told = Index(), list[str]()
    assert replay_merges(tmp_path, index=index).difference is None

    def again() -> Retrained:
        return retrain(diaries, index.worker_weights, index.sent, lambda name, done: told.append(name))

    done, [path] = again(), diaries.iterdir()
    assert (done.difference, done.workers, told) == (None, 1, ["w"])
    assert done.contributions >= 6, "three of each fragment"
    frames = list(read_trace(path))
    assert done.steps == [what for what, *_ in frames].count("step")
    factor = 100 if codec == "int4" else 1.01  # int4 rounds a small change away
    next(frame for frame in frames if frame[0] == "step")[1] *= factor  # another learning rate, once
    path.write_bytes(b"".join(map(msgpack.packb, frames)))
    assert "differs from the one it sent" in (again().difference or "")
    index.worker_weights.clear()
    with pytest.raises(UsageError, match="that the archive does not have"):
        again()


class Numbers:
    """A shared dataset of whole numbers; the first one is infinite."""

    fingerprint = "ab" * 16

    def __len__(self):
        return 10

    def batch(self, indices, epoch):
        return torch.tensor([float(index) + epoch or torch.inf for index in indices])


class Pushed(TinyTask):
    """One parameter, which each step moves by its batch's sum, times the learning rate."""

    batch = 1

    def build_model(self, device="cpu"):
        return torch.nn.Linear(1, 1, bias=False)

    def dataset(self):
        return Numbers()

    def loss(self, model, batch):
        return model.weight.sum() * batch.sum()


def test_batches_pushes_and_recoveries_are_done_again_in_their_order(tmp_path):
    spec = make_spec(
        "r",
        task={"name": f"{__name__}:Pushed", "options": {}},
        rounds={"fragments": 1},
        workers={"heartbeat_s": 1.0, "codec": "fp32"},
    )
    trace = TrainingTrace(tmp_path, "w", {"spec": spec.model_dump(mode="json"), "task": None, "options": {}})
    for note in (
        ("life", 1),
        ("adopted", 0, b"v0", False, 0),
        ("took", 0, [3]),
        ("step", 0.5),
        ("parcel", 0, 1, 10, 0),
        ("took", 1, [4, 5]),
        ("step", 0.5),
        ("parcel", 0, 2, 20, 0),
        ("parcel", 0, 3, 30, 0),
        ("took", 0, [0]),
        ("step", 0.5),
        ("recovered", [0]),
        ("took", 0, [7]),
        ("step", 0.5),
        ("parcel", 0, 4, 40, 0),
        ("life", 2),
        ("copied", 0, b"v0", 50),
    ):
        trace.note(*note)
    trace.close()
    given = {b"v0": ("fp32", np.zeros(1, "<f4").tobytes())}

    def again(**changes):
        work = {(1, 0, 1): (10, 1.5), (1, 0, 2): (20, 5.5), (1, 0, 4): (40, 3.5), (2, 0, b"v0"): (50, 3.5)}
        work |= {(1, 0, 3): (31, 0.0)}  # of other tokens: it is another one
        sent = {key: (tokens, np.float32(delta).tobytes()) for key, (tokens, delta) in work.items()}
        return retrain(tmp_path, given, sent | changes.get("sent", {}))

    assert again() == Retrained(workers=1, steps=4, contributions=4)
    other = again(sent={(1, 0, 2): (20, np.float32(7.0).tobytes())})
    assert (other.steps, other.contributions) == (2, 2), "it ends there"
    assert other.difference == (
        "w, incarnation 1: after 2 steps its contribution to fragment 0 differs from the one it sent"
    )


async def merged(run: Bench, name: str) -> None:
    members = run.state.members
    await wait_until(
        lambda: any(m.name == name and sum(m.account.applied) for m in members.values()), f"{name} is merged"
    )


def test_what_may_have_been_sent_is_in_the_trace_at_once(tmp_path: Path) -> None:
    """A worker that is killed a moment later is trained again up to there."""
    trace = TrainingTrace(tmp_path / "new", "w", {"task": None})
    [path] = (tmp_path / "new").iterdir()
    notes: list[list[Any]] = [["began", {"name": "w", "release": VERSION, "task": None}]]
    for what in ("copied", "parcel"):
        for note in (["step", 0.5], [what, 0, 100]):
            trace.note(*note)
            notes.append(note)
        assert list(read_trace(path)) == notes
    trace.close()


def test_batches_of_a_shared_dataset_are_in_the_trace(tmp_path):
    shards = TokenWindows(np.arange(100), 4, "ab" * 16)
    noted = Noted(shards, trace := TrainingTrace(tmp_path, "w", {}))
    assert (len(noted), noted.fingerprint) == (len(shards), shards.fingerprint)
    assert torch.equal(noted.batch(np.array([3, 1]), 2).inputs, shards.batch(np.array([3, 1]), 2).inputs)
    trace.close()
    [path] = tmp_path.iterdir()
    assert list(read_trace(path)) == [["began", {"name": "w", "release": VERSION}], ["took", 2, [3, 1]]]
    with pytest.raises(UsageError, match=r"--diary .*\.diary: cannot be written: File exists"):
        TrainingTrace(path, "w", {})


def test_a_trace_of_another_release_names_that_release(tmp_path):
    TrainingTrace(tmp_path, "w", {"release": "9.8.7"}).close()
    with pytest.raises(UsageError, match=r"was written by anabranch 9.8.7, .* install 9.8.7 to replay it"):
        retrain(tmp_path, {}, {})


def test_it_trains_on_the_cpu_with_as_many_threads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever this machine would choose by itself."""
    spec = make_spec("r", task={"name": "tests.support.training.tiny_task:TinyTask", "options": {}})
    about = {"spec": spec.model_dump(mode="json"), "task": None, "options": {}, "device": "cpu", "threads": 3}
    TrainingTrace(tmp_path, "w", about).close()
    asked = list[MemberOptions]()
    build = retraining.build
    monkeypatch.setattr(retraining, "build", lambda spec, options: asked.append(options) or build(spec, options))
    monkeypatch.setattr("torch.set_num_threads", lambda count: None)
    assert retrain(tmp_path, {}, {}).workers == 1
    assert [(options.device, options.threads) for options in asked] == [("cpu", 3)]


def test_what_is_missing_is_said(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="anabranch worker --diary"):
        retrain(tmp_path, {}, {})


async def test_a_warm_start_is_in_no_trace(run_url: str, run_name: str, tmp_path: Path) -> None:
    async with bench(
        run_url, make_spec(run_name, task={"name": "tests.support.training.tiny_task:TinyTask", "options": {}})
    ) as run:
        options = MemberOptions(name="w", warm_start=True, trace=tmp_path)
        with pytest.raises(UsageError, match="omits the peer's optimizer state"):
            await asyncio.to_thread(run_worker, run.url, options, Ending())


def test_a_full_disk_ends_a_trace_and_not_the_training(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    trace = TrainingTrace(tmp_path, "w", {})
    trace._file.close()
    with Path("/dev/full").open("wb") as trace._file:
        for _ in range(2):
            trace.note("copied", 0)
        trace.close()
    assert [record.getMessage() for record in caplog.records] == [
        "stopped writing the training trace; training continues: /dev/full: No space left on device"
    ]
