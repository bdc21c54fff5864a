"""What a run needs on a device, and the batch that makes the most of it."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from anabranch._util.shuffle import Indices
from anabranch.errors import UsageError
from anabranch.frontends.task_runner import fit
from anabranch.frontends.task_runner.fit import Speedometer, choose_batch, choose_device, memory_needed
from anabranch.spec import parse_spec
from anabranch.workers.data.datasets import TokenWindows
from anabranch.workers.muon import Muon
from anabranch.workers.tasks.base import SharedTask
from anabranch.workers.tasks.gpt import GPTTask

SMALL = {"layers": 1, "width": 16, "heads": 2, "context": 16, "batch": 3}


@pytest.fixture
def task(tmp_path_factory: pytest.TempPathFactory) -> GPTTask:
    folder = tmp_path_factory.mktemp("text")
    (folder / "a.txt").write_text("all work and no play " * 400)
    return GPTTask({**SMALL, "data": str(folder)})


def test_the_built_in_task_has_a_shared_dataset(task: GPTTask) -> None:
    assert isinstance(task, SharedTask)
    assert task.dataset().batch(np.array([0, 1, 2]), 0).inputs.shape == (3, 16)


@pytest.mark.parametrize(
    ("adoption", "codec", "broadcast", "offload", "held"),
    [
        ("overwrite", "bf16", "bf16", False, None),
        ("blend", "bf16", "int4", False, "2"),
        ("rebase", "int4", "int4", False, "2.5"),
        ("rebase", "fp32", "fp32", True, "4"),
    ],
)
def test_what_a_policy_adds_is_said(
    adoption: str, codec: str, broadcast: str, offload: bool, held: str | None
) -> None:
    model = torch.nn.Linear(1000, 1000)
    model.bias.requires_grad_(False)
    settings = parse_spec({"workers": {"adoption": adoption, "codec": codec, "broadcast": broadcast}}).workers
    line = memory_needed(model, settings, offload_base=offload)
    base, where = (0, "host") if offload else (4, "device")
    size = "4 MB" if base else "0 kB"
    adds = f"{base} bytes per parameter ({size}): the base of adoption {adoption!r} is on the {where}"
    adds += f", and {held} on the host for transfers" if held else ""
    sizes = "model 4 MB, gradients 4 MB, optimizer about 8 MB"
    assert line == f"1,000,000 parameters are synchronized: {sizes}; Anabranch adds {adds}"


def test_muon_keeps_one_buffer_of_a_matrix() -> None:
    model = torch.nn.Linear(1000, 1000)
    settings = parse_spec({}).workers
    assert "optimizer about 4.01 MB" in memory_needed(model, settings, Muon.of(model))
    model.bias.requires_grad_(False)
    assert "optimizer about 8 MB" in memory_needed(model, settings, torch.optim.AdamW([model.weight]))


def test_a_number_or_what_the_task_says(task: GPTTask) -> None:
    model = task.build_model()
    assert choose_batch(task, model, None) == 3
    assert choose_batch(task, model, "7") == 7
    for wish in ("0", "-1", "many", "1.5"):
        with pytest.raises(UsageError, match=r"--batch .*: expected a number of items per step, or auto"):
            choose_batch(task, model, wish)


def test_probing_leaves_the_model_as_it_was(task: GPTTask, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fit, "PROBE_S", 0.01)
    model = task.build_model()
    before = {name: value.clone() for name, value in model.state_dict().items()}
    random_state = torch.random.get_rng_state()
    assert choose_batch(task, model, "auto") >= 1
    assert all(torch.equal(before[name], value) for name, value in model.state_dict().items())
    assert torch.equal(torch.random.get_rng_state(), random_state)
    assert all(parameter.grad is None for parameter in model.parameters())


class Tight(TokenWindows):
    """Batches above `most` items do not fit into memory."""

    most = 1

    def __init__(self, fill: Callable[[], object]) -> None:
        super().__init__(np.arange(1600) % 256, 16, "ab" * 8)
        self._fill = fill

    def batch(self, indices: Indices, epoch: int) -> object:
        if indices.size > self.most:
            self._fill()
        return super().batch(indices, epoch)


def _as_an_accelerator_does() -> None:
    raise torch.OutOfMemoryError("CUDA out of memory")


@pytest.mark.parametrize("fill", [_as_an_accelerator_does, lambda: torch.empty(2**55)])
def test_what_does_not_fit_is_not_chosen(
    task: GPTTask, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, fill: Callable[[], object]
) -> None:
    monkeypatch.setattr(fit, "PROBE_S", 0.01)
    shards = Tight(fill)
    monkeypatch.setattr(task, "dataset", lambda: shards)
    with caplog.at_level(logging.INFO):
        assert choose_batch(task, task.build_model(), "auto") == 1
    fits, chosen = caplog.messages
    assert fits == "--batch auto: 2 items do not fit"
    assert re.fullmatch(r"--batch auto: 1 items per step, [\d,]+ tokens/s", chosen)
    shards.most = 0
    with pytest.raises(UsageError, match="not even one item fits"):
        choose_batch(task, task.build_model(), "auto")


@pytest.mark.parametrize(("longest_s", "items"), [(2.0, [1, 2, 4]), (60.0, [1, 2, 4, 8, 16, 32, 64])])
def test_speeds_are_measured_without_the_first_step(task, monkeypatch, longest_s, items):
    """Each takes a quarter of a second here, whatever its batch; of 99 items there are."""
    clock, sizes = SimpleNamespace(now=0.0), []

    def step(task, model, optimizer, batch):
        clock.now += 0.25
        sizes.append(len(batch.inputs))

    monkeypatch.setattr(fit, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(fit, "LONGEST_S", longest_s)
    monkeypatch.setattr(fit, "_step", step)
    monkeypatch.setattr(task, "dataset", lambda: TokenWindows(np.arange(1600) % 256, 16, "ab" * 8))
    assert list(fit._speeds(task, task.build_model())) == [(count, count * 16 * 4.0) for count in items]
    assert sizes == [count for count in items for _ in range(3)]


def test_another_error_is_told(task: GPTTask, monkeypatch: pytest.MonkeyPatch) -> None:
    def breaks() -> None:
        raise RuntimeError("shapes differ")

    monkeypatch.setattr(fit, "PROBE_S", 0.01)
    monkeypatch.setattr(task, "dataset", lambda: Tight(breaks))
    with pytest.raises(RuntimeError, match="shapes differ"):
        choose_batch(task, task.build_model(), "auto")


def test_of_two_speeds_alike_the_smaller_batch_is_taken() -> None:
    assert fit._best(iter([(1, 100.0), (2, 200.0), (4, 204.0), (8, 205.0), (16, 999.0)]))[0] == 2
    assert fit._best(iter([(1, 100.0), (2, 90.0), (4, 90.0), (8, 300.0)]))[0] == 1, "two sizes without a gain: enough"
    assert fit._best(iter([(1, 100.0), (2, 101.0)]))[0] == 1
    assert fit._best(iter([(1, 100.0), (2, 90.0), (4, 300.0)]))[0] == 4, "one may have been disturbed"


def test_all_items_of_a_small_dataset_are_tried_and_each_step_is_waited_for(monkeypatch):
    """A GPU has not done a step yet when it has been told all of it; reading the loss waits."""
    done, now = [], iter(range(0, 1000, 10))
    monkeypatch.setattr(fit, "time", SimpleNamespace(monotonic=lambda: next(now)))
    monkeypatch.setattr(fit, "LONGEST_S", 1000)

    class Loss:
        backward = staticmethod(partial(done.append, "backward"))

        def detach(self):
            return self

        def __float__(self):
            done.append("read")
            return 1.0

    class Items(list):
        def batch(self, indices, epoch):
            done.append(len(indices))
            return SimpleNamespace(to=lambda device: SimpleNamespace(tokens=100 * len(indices)))

    optimizer = SimpleNamespace(step=partial(done.append, "step"), zero_grad=lambda set_to_none: done.append("zero"))
    task = SimpleNamespace(
        build_optimizer=lambda model: optimizer, dataset=lambda: Items(range(4)), loss=lambda model, batch: Loss()
    )
    speeds = list(fit._speeds(task, torch.nn.Linear(1, 1)))
    assert speeds == [(items, 100 * items / 20) for items in (1, 2, 4)]
    step = ["backward", "step", "zero", "read"]
    assert done == [1, *step, *step, 2, *step, *step, 4, *step, *step], "the first one warms up"


def test_the_speed_is_said_once(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of all steps but the first, which takes a minute here; the others a quarter of a second each."""
    now = iter((60.0, 65.0))
    monkeypatch.setattr(fit, "time", SimpleNamespace(monotonic=lambda: next(now)))
    speed = Speedometer()
    with caplog.at_level(logging.INFO):
        for _ in range(100):
            speed.step(800)
    assert [line for line in caplog.messages if "tokens/s" in line] == ["training at 3,200 tokens/s"]


def test_a_device_has_a_name_for_people(monkeypatch):
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda device: f"A100 {device.index}")
    monkeypatch.setattr(torch, "get_num_threads", lambda: 3)
    assert [fit.describe(torch.device(name)) for name in ("cuda:1", "cpu", "mps")] == [
        "A100 1",
        "cpu, 3 thread",
        "mps",
    ]


def test_the_first_device_that_is_there_is_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    there: set[str] = set()
    monkeypatch.setattr(fit, "_available", there.__contains__)
    assert choose_device().type == "cpu"
    there |= {"xpu", "mps"}
    assert choose_device().type == "mps"
    assert choose_device("cpu").type == "cpu"
    assert choose_device("xpu:1") == torch.device("xpu", 1)
    with pytest.raises(UsageError, match=r"--device 'cuda': torch .* available: cpu, mps, xpu"):
        choose_device("cuda")
    with pytest.raises(UsageError, match="--device 'gpu': unknown; allowed: auto, cpu, cuda, mps, xpu, cuda:0"):
        choose_device("gpu")
