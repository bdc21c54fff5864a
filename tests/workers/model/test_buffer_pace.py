"""Buffers follow the data as fast as alone. Real learners, stores and merges run in lockstep, without a server."""

import numpy as np
import pytest
import torch

from anabranch.merge.codecs import encode
from anabranch.merge.pushed_buffers import BufferHistory
from anabranch.model import merger_for, unflatten
from anabranch.queue.protocol.messages import Call, Verdict
from anabranch.spec import parse_spec
from anabranch.workers.member.learner import Learner, NewVersion
from anabranch.workers.member.updates.ledger import Ledger
from anabranch.workers.member.updates.packed import PackedVersion
from anabranch.workers.member.versions.adoption import Rebase
from anabranch.workers.model.packed_store import PackedStore
from anabranch.workers.model.tensors import buffers_of, layout_of
from anabranch.workers.model.torch_store import TorchStore

SPEC = parse_spec({"rounds": {"fragments": 1}})
STEPS = 49


class Worker:
    def __init__(self, kind=TorchStore, momentum=0.02, seed=0):
        self.model = model = torch.nn.BatchNorm1d(8, momentum=momentum)
        model.register_buffer("constant", torch.tensor([0.1], dtype=torch.float64))
        model.register_buffer("codes", torch.zeros(4))
        buffers = buffers_of(model, SPEC.merge)
        self.layout = layout_of(SPEC, model, buffers)
        self.store, self.seed = kind(model, self.layout, buffers), seed
        self.exact = self.layout.fragments[0].exact
        self.learner = Learner(self.store, Rebase(), Ledger(1), "int4", fragments=self.layout.fragments)
        self.random = torch.Generator().manual_seed(seed)

    def step(self):
        self.model(10 + 0.1 * torch.randn(16, 8, generator=self.random))
        self.model.codes[self.seed] += 1  # No other worker uses this code.
        self.learner.ledger.step(1)

    def offer(self, number, theta):
        digest = bytes([number]) * 32
        version = PackedVersion(encode("bf16", theta, self.exact), digest) if self.learner.packed else theta
        self.learner.offer(NewVersion(0, number, digest, version))

    def boundary(self):
        sent = []
        self.learner.boundary(None, sent.append)
        assert_valid(self.model.state_dict())
        assert self.model.constant.item() == 0.1
        return sent


def assert_valid(state):
    assert state["running_var"].min() > 0
    assert state["running_mean"].max() < 10.15


def train(roles, kind, momentum, delay):
    """Each version arrives `delay` steps after its snapshots. Pushes get a round each, unless somebody answers."""
    workers = [Worker(kind, momentum, seed) for seed in range(len(roles))]
    layout, theta, number, history = workers[0].layout, workers[0].store.initial(0), 0, BufferHistory()
    for worker, role in zip(workers, roles, strict=True):
        worker.offer(0, theta), worker.boundary()
        worker.learner.distant = role == "pushes"
        worker.step()
    for _ in range(0, STEPS, delay):
        parts = []
        for worker, role in zip(workers, roles, strict=True):
            worker.learner.network_free(None)
            if role == "answers":
                worker.learner.call(Call(round=number + 1, fragment=0, timeline="t", base=number, called=[1]))
            for sent in worker.boundary():
                parts.append(sent)
                work = sent.work
                fields = {"fragment": 0, "base": work.base, "tokens": work.tokens, "parcel": work.push}
                worker.learner.ledger.record_outcome(Verdict.model_construct(applied=True, **fields))
        for group in [parts] if "answers" in roles else [[part] for part in parts]:
            deltas, weights = [part.encoded.as_sent() for part in group], [1.0] * len(group)
            bases = [part.work.base if part.work.push else None for part in group]
            for at, delta in history.restate(layout.fragments[0], number, theta, deltas, weights, bases).items():
                deltas[at] = delta
            theta, number = merger_for(SPEC).advance(layout.fragments[0], theta, None, deltas, weights)[0], number + 1
            assert_valid(unflatten(layout, [theta]))
        for worker in workers:
            worker.offer(number, theta)
            for _ in range(delay):
                worker.step()
    return unflatten(layout, [theta]), workers


@pytest.mark.parametrize("kind", [TorchStore, PackedStore])
@pytest.mark.parametrize(("momentum", "delay"), [(0.02, 1), (0.02, 8), (0.9, 4)])
@pytest.mark.parametrize("roles", ["answers", "answers answers late", "pushes", "pushes pushes", "answers pushes"])
@pytest.mark.slow
def test_statistics_keep_up_and_stay_valid(roles, kind, momentum, delay):
    state, workers = train(roles.split(), kind, momentum, delay)
    for held, steps in [(state, STEPS), *((worker.model.state_dict(), STEPS + delay) for worker in workers)]:
        left = (1 - momentum) ** steps
        assert held["num_batches_tracked"] == steps
        assert float(held["running_mean"].mean()) == pytest.approx(10 * (1 - left), abs=0.05)
        assert float(held["running_var"].mean()) == pytest.approx(left + 0.01 * (1 - left), abs=0.005)


def test_codebooks_do_not_drift_apart():
    _, (one, other) = train(["answers"] * 2, TorchStore, 0.1, 1)
    assert one.model.codes[1] >= STEPS / 2
    assert (one.model.codes - other.model.codes).abs().max() <= 4


@pytest.mark.parametrize(
    ("now", "version", "result"),
    [(5, 8, 8), (7, 5, 7), (7, 8, 8), (7, 2, 6), (np.inf, 2, 2)],
)
def test_the_rule_for_one_element(now, version, result):
    worker = Worker()
    store, codes = worker.store, worker.model.codes
    store.load(0, store.initial(0))
    codes.fill_(version)
    theta = store.initial(0)
    codes.fill_(5)
    sent = store.delta(0)
    codes.fill_(now)
    assert store.rebase(0, theta, sent)
    assert codes.tolist() == [result] * 4


def test_a_push_on_a_forgotten_version_changes_only_weights():
    [fragment] = Worker().layout.fragments
    ones = np.ones(fragment.size, np.float32)
    [delta] = BufferHistory().restate(fragment, 5, ones, [ones], [1.0], [4]).values()
    assert delta.tolist() == [1] * fragment.weights + [0] * fragment.exact
