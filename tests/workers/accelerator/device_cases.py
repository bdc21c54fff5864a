"""Device selection, memory and timing on the simulated accelerator. `test_standin.py` runs this file."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from anabranch.cli.errors import one_line
from anabranch.errors import UsageError
from anabranch.frontends.task_runner import fit
from anabranch.frontends.task_runner.member_options import MemberOptions
from anabranch.frontends.task_runner.run import build
from anabranch.spec import parse_spec
from anabranch.workers.data.conversations import Conversations
from anabranch.workers.model.devices import forked_rng
from anabranch.workers.model.tensors import layout_of
from anabranch.workers.model.torch_store import TorchStore
from anabranch.workers.tasks.hf import HFTask
from tests.support.harness import bench
from tests.support.training.sessions import joined, spec_of, tiny


def test_the_simulated_device_is_strict_and_counts(standin):
    values = torch.ones(100).to("standin")
    for other in ("cpu", "standin:1"):
        with pytest.raises(RuntimeError, match="different devices"):
            values + torch.ones(100, device=other)
    assert float(values.sum()) == 2 * values[:50].cpu().sum()
    assert (standin.to_device, standin.to_host, standin.waits.total()) == (400, 200, 3)


def test_a_numbered_device_is_checked_and_becomes_current(standin):
    spec = parse_spec({"task": {"name": "tests.support.training.tiny_task:TinyTask"}})
    build(spec, MemberOptions(device="standin:1"))
    assert standin.current == 1
    with pytest.raises(UsageError, match=r"'standin:2'.*available: cpu, standin:0, standin:1"):
        build(spec, MemberOptions(device="standin:2"))


def test_running_out_of_memory_is_one_line_with_a_remedy(standin):
    standin.capacity = 10
    with pytest.raises(torch.OutOfMemoryError) as raised:
        tiny().to("standin")
    for error in (raised.value, RuntimeError("Invalid buffer size: 9 GB\nmore")):
        [line] = one_line(error).splitlines()
        assert "--batch auto" in line
    assert one_line(RuntimeError("shapes differ")) is None


def test_only_the_generators_in_use_are_saved(standin):
    with forked_rng(tiny().to("standin:1").parameters()):
        assert standin.generators_read == {1}


def test_adamw_is_fused_on_an_accelerator_only():
    task = HFTask({"model": "owner/name"})
    assert [task.build_optimizer(tiny().to(on)).defaults["fused"] for on in ("cpu", "standin")] == [None, True]


@pytest.mark.parametrize("offload", [False, True])
def test_each_device_holds_only_the_base_of_its_own_parameters(standin, offload):
    model = torch.nn.ModuleList(torch.nn.Linear(9, 10).to(f"standin:{index}") for index in (0, 1))
    before = standin.held.copy()
    store = TorchStore(model, layout_of(parse_spec({"rounds": {"fragments": 1}}), model, {}), offload_base=offload)
    values = np.arange(200, dtype=np.float32)
    store.load(0, values)
    assert store.rebase(0, 2 * values, values)
    np.testing.assert_array_equal(store.delta(0), -values)
    assert standin.held - before == ({} if offload else {0: 400, 1: 400})


@pytest.mark.parametrize(("offload", "longest", "items"), [(True, 1, 16), (False, 1, 8), (False, 4, 2)])
def test_batch_auto_leaves_room_for_the_base_and_the_longest_items(standin, monkeypatch, offload, longest, items):
    """A token needs 100 kB, the base needs 1 MB, and 2.2 MB are free."""
    model = torch.nn.Linear(500, 500, bias=False).to("standin")
    data = Conversations([(np.ones(length, np.int64),) * 2 for length in [1] * 99 + [longest]])
    task = SimpleNamespace(dataset=lambda: data, build_optimizer=lambda model: None)
    monkeypatch.setattr(fit, "_step", lambda *args: torch.empty(25_000 * args[-1].inputs.numel(), device="standin"))
    monkeypatch.setattr(fit, "_best", max)
    monkeypatch.setattr(fit, "PROBE_S", 0)
    standin.capacity = standin.held[0] + 2_200_000
    assert fit.choose_batch(task, model, "auto", offload_base=offload) == items


@pytest.mark.parametrize("duty", [0.5, 1.0])
async def test_queued_device_work_counts_as_training_time(standin, run_url, run_name, monkeypatch, duty):
    clock = SimpleNamespace(monotonic=lambda: 100 + standin.now)
    for module in ("single", "arrival", "device_reads", "step_timer"):
        monkeypatch.setattr(f"anabranch.workers.session.{module}.time", clock)
    model, steps = tiny().to("standin"), []
    async with bench(run_url, spec_of(run_name)) as run, joined(run, "w", model, duty=duty) as session:
        monkeypatch.setattr(session._rests, "rest", lambda trained_s, first: steps.append(trained_s))
        standin.queued_s = 3.0
        session.step(8, torch.ones((), device="standin") if duty == 1 else None)
        assert steps == [3.0] == [session.figures()["training_seconds_total"]]
        assert session.figures()["loss"] == (1.0 if duty == 1 else None)
