"""Without measured rates, Adam takes larger steps on a part of the batch, and sends an update of the usual length."""

import asyncio

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

import anabranch
from anabranch.engines.optimizer.fixed_scaling import can_boost
from anabranch.merge.codecs import decode, encode, scaled
from anabranch.queue.protocol.messages import Verdict
from anabranch.workers.member.updates.ledger import Ledger
from tests.support.core.job_fleet import Fleet
from tests.support.harness import bench
from tests.support.training.sessions import give_every_worker, spec_of


def boosted(workers, batch=8, least=1, can_boost=True):
    """Return the workers' usual boost, and how far the model has moved with steps of 0.01 times the boost."""
    fleet = Fleet(steps=64, batch=batch)
    before = np.concatenate(fleet.world.theta)
    for number in range(workers):
        fleet.join(f"w{number}", least=least, grain=least)
        fleet.world.sharing[f"w{number}"].chooser.boosts = can_boost
    fleet.finish()
    return np.median(fleet.scripts["w0"].boosts), float(np.mean(np.concatenate(fleet.world.theta) - before))


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "batch", "boost"), [(1, 8, 1), (4, 8, 4**0.25), (8, 8, 8**0.25), (32, 32, 2)])
def test_the_boost_follows_the_part_of_the_batch_and_leaves_the_merged_length_alone(workers, batch, boost):
    (used, moved), (unused, plain) = (boosted(workers, batch, can_boost=on) for on in (True, False))
    assert (used, unused) == (pytest.approx(boost), 1)
    assert moved == pytest.approx(plain, rel=0.02)


@pytest.mark.slow
def test_whole_batches_get_no_boost():
    assert boosted(4, least=8)[0] == 1


def test_an_update_has_the_mean_boost_of_its_own_steps():
    ledger = Ledger(2)
    for fragment in (0, 1):
        ledger.adopt(fragment, 0)
    for boost in (1.0, 1.0, 2.0):
        ledger.boost(boost)
        ledger.step(1)
    ledger.send(0, ledger.unmerged_work(0))
    ledger.record_outcome(Verdict(incarnation=1, fragment=0, base=0, applied=True, tokens=3))
    for boost in (2.0, 1.5):
        ledger.boost(boost)
        ledger.step(1)
    ledger.adopt(0, 1, keep=True)
    ledger.boost(1.1)  # of a step that has only begun
    assert (ledger.unmerged_work(0).boost, ledger.take_push(1).boost) == (1.75, 1.5)


@pytest.mark.parametrize("codec", ["int4", "int8", "bf16", "fp16", "fp32"])
def test_a_payload_is_scaled_without_its_buffers(codec):
    values = np.random.default_rng(0).standard_normal(333, np.float32)
    values[:64], values[64] = 0, np.nan
    sent = decode(codec, payload := encode(codec, values, 5), 333, 5).copy()
    result = decode(codec, scaled(codec, payload, 333, 5, 0.6), 333, 5)
    np.testing.assert_allclose(result[:-5], 0.6 * sent[:-5], rtol=2**-8)
    np.testing.assert_array_equal(result[-5:], sent[-5:])
    np.testing.assert_array_equal(decode(codec, payload, 333, 5), sent)


def test_only_weights_that_adam_trains_can_be_boosted():
    one, other = torch.nn.Parameter(torch.ones(1)), torch.nn.Parameter(torch.ones(1))
    adam = torch.optim.Adam([one])
    assert can_boost([adam, torch.optim.AdamW([other])], [one, other])
    assert not can_boost([adam], [one, other])
    assert not can_boost([adam, torch.optim.SGD([other], 0.1)], [one, other])
    assert not can_boost([type("AdamWScheduleFree", (torch.optim.AdamW,), {})([one])], [one])


@pytest.mark.parametrize(("own_data", "boost"), [(False, 2**0.25), (True, 1)])
async def test_real_workers_step_with_the_boost_and_the_script_never_sees_it(run_url, run_name, own_data, boost):
    def train(url):
        model, lengths = torch.nn.Linear(1, 1, bias=False), []
        optimizer = torch.optim.Adam(model.parameters(), 0.01)
        with anabranch.join(url, model, optimizer) as session:
            job = anabranch.Job(session, DataLoader(range(64), 1), epochs=1, accumulation=2, own_data=own_data)
            for _ in job.steps():
                before, model.weight.grad = model.weight.item(), torch.ones(1, 1)
                optimizer.step()
                lengths.append(before - model.weight.item())
                assert optimizer.param_groups[0]["lr"] == 0.01
                while len(run.state.job.batches) < 2 and job.step < 3:
                    session.skip()
                session.step(1)
        return lengths

    with pytest.MonkeyPatch.context() as patched:
        give_every_worker(patched, part=1)
        async with bench(run_url, spec_of(run_name, job={"exact_epochs": True}, merge={"matrix": "lift"})) as run:
            lengths = await asyncio.gather(*(asyncio.to_thread(train, run.url) for _ in range(2)))
    assert max(map(max, lengths)) == pytest.approx(0.01 * boost, rel=1e-3)
