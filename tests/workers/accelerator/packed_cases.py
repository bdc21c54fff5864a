"""The packed store's results and costs on the simulated accelerator. `test_standin.py` runs this file."""

import sys
import threading
from collections import Counter

import numpy as np
import pytest
import torch

from anabranch.merge.codecs import INTEGER_BITS, decode, encode, encoded_bytes
from anabranch.workers.model.packed_store import PackedStore
from anabranch.workers.model.quantized import Quantized
from anabranch.workers.model.torch_store import TorchStore
from tests.support.harness import bench, shipped_spec
from tests.support.training.sessions import joined, run_model, tiny, train_until
from tests.support.training.twins import VARIANTS, Worker, assert_joining_changes_no_bits, assert_same_bits
from tests.support.wait import wait_until

TASK = {"name": "x:Y", "options": {}}


@pytest.mark.parametrize("variant", VARIANTS, ids=str)
def test_it_gives_the_same_bits_as_the_host(monkeypatch, variant):
    assert_same_bits("standin:1", monkeypatch, variant)


@pytest.mark.parametrize("kind", [PackedStore, TorchStore])
@pytest.mark.parametrize("variant", VARIANTS, ids=str)
def test_small_tensors_are_joined_without_changing_any_bits(kind, variant):
    assert_joining_changes_no_bits(kind, "standin:1", variant)


@pytest.mark.parametrize(("codec", "bits"), INTEGER_BITS.items())
def test_extreme_values_are_encoded_as_on_the_host(codec, bits):
    scales = np.float32([0, 1e-44, 1e-38, 1, 4e37, np.inf, np.nan, -np.nan])
    values = (scales[:, None] * np.resize(np.float32([7, -3.5, 2.5, 0.5, -7]), 64)).ravel()
    expected, span = encode(codec, values), slice(0, values.size)
    payload = Quantized(torch.empty(len(expected), dtype=torch.uint8, device="standin"), values.size, bits)
    payload.write(span, torch.from_numpy(values).to("standin"))
    found = payload.read(span).cpu().numpy()
    np.testing.assert_array_equal(found[:320], decode(codec, expected, values.size)[:320])
    assert not np.isfinite(found[320:]).any()


def test_an_unsent_snapshot_and_a_skipped_version_cause_no_extra_transfer(standin):
    worker = Worker(PackedStore, "standin")
    standin.reset()
    worker.store.quantize(0)
    assert (standin.to_host, standin.to_device, standin.waits.total()) == (0, 0, 0)
    worker.publish()
    worker.publish()
    worker.boundary()
    assert standin.to_device == 2 * encoded_bytes("int4", worker.size, worker.exact)


async def test_a_device_that_rounds_differently_falls_back_with_a_warning(run_url, run_name, monkeypatch, caplog):
    monkeypatch.setattr(Quantized, "advance", lambda self, span, old: (self.read(span) + old).bfloat16())
    model = tiny().to("standin")
    async with bench(run_url, shipped_spec(run_name, task=TASK)) as run, joined(run, "w", model) as session:
        assert not session.packed
        assert "quantization on standin:0 failed its check (ArithmeticError: the adopted version" in caplog.text
        await train_until(session, model, run, 2)


# Limits in bytes per parameter: to the host, to the device, and held on it.
LIMITS = {"default": (0.55, 0.55, 2), "offloaded": (0.55, 8, 0), "float32": (4, 8, 4)}


@pytest.mark.parametrize("path", LIMITS)
async def test_transfers_waits_and_memory_in_a_run(standin, run_url, run_name, monkeypatch, path):
    (most_down, most_up, most_held), offload = LIMITS[path], path == "offloaded"
    if path == "float32":
        monkeypatch.setattr("anabranch.workers.session.local_model.store_class", lambda *_: TorchStore)
    monkeypatch.setattr("anabranch.workers.session.device_reads.LOSS_EVERY_S", 0)
    monkeypatch.setattr("anabranch.workers.model.packed_store.CHUNK", 8192)
    monkeypatch.setattr(
        "anabranch.workers.member.updates.call_forecast.LONG_STEP_SHARE", 0 if path == "default" else np.inf
    )
    model = torch.nn.Sequential(*(torch.nn.Linear(128, 128) for _ in range(8))).to("standin")
    size, alone, counts = sum(p.numel() for p in model.parameters()), standin.held.total(), Counter()
    spec = shipped_spec(run_name, task=TASK, rounds={"fragments": 4})
    async with bench(run_url, spec) as run, joined(run, "w", model, offload_base=offload) as session:
        held = (standin.held.total() - alone) / size
        standin.reset()

        def step():
            for parameter in model.parameters():
                parameter.detach().mul_(0.99)
            session.step(8, torch.ones((), device="standin"))
            counts["steps"] += 1
            return min(session.versions()) >= 6

        await wait_until(step, "six versions of each fragment")
        synchronized = sum(session.versions()) * size / 4
        down, up = standin.to_host / synchronized, standin.to_device / synchronized
        waits = standin.waits[threading.current_thread()] / counts["steps"]
        peak = (standin.peak - alone) / size
        sys.stdout.write(f"\n{path}: to host {down:.2f}, to device {up:.2f}, {waits=:.2f}, {held=}, {peak=:.2f}\n")
        # Each fragment may have one update that is not merged yet.
        assert 0.5 * synchronized < standin.to_host <= most_down * (synchronized + size)
        assert 0.5 < up <= most_up
        assert held == most_held
        assert peak <= held + 2.5
        assert path != "default" or waits <= 1


async def test_adoptions_between_checks_do_not_wait_and_a_divergence_is_still_undone(
    standin, run_url, run_name, monkeypatch
):
    monkeypatch.setattr("anabranch.workers.session.device_reads.CHECK_EVERY_S", np.inf)
    model = tiny(hidden=256).to("standin")  # A smaller fragment would be uploaded whole.
    async with bench(run_url, shipped_spec(run_name, task=TASK)) as run, joined(run, "w", model) as session:
        standin.reset()
        await train_until(session, model, run, 3)
        assert not standin.waits[threading.current_thread()]
        model[0].weight.detach().fill_(np.nan)
        await train_until(session, model, run, max(run.versions()) + 3)
        assert model[0].weight.isfinite().all()
        assert all(np.isfinite(values).all() for values in run_model(run).values())
