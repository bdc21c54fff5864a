"""Buffers of unknown meaning come together from one worker. Learners, stores and merges run without a server."""

import pytest
import torch

from anabranch.errors import MalformedMessage
from anabranch.merge.codecs import encode
from anabranch.merge.copied_buffers import BufferSource, Sender
from anabranch.merge.fragments import Layout
from anabranch.model import merger_for, unflatten
from anabranch.queue.protocol.messages import Call, Verdict
from anabranch.spec import parse_spec
from anabranch.workers.member.learner import Learner, NewVersion
from anabranch.workers.member.updates.ledger import Ledger
from anabranch.workers.member.updates.packed import PackedVersion
from anabranch.workers.member.versions.adoption import Blend, Rebase
from anabranch.workers.model.packed_store import PackedStore
from anabranch.workers.model.tensors import buffers_of, layout_of
from anabranch.workers.model.torch_store import TorchStore

SPEC = parse_spec({"rounds": {"fragments": 1}, "merge": {"outer_lr": 0.7, "outer_momentum": 0.5}})
EMPTY = 1e9  # A difference from it would lose the key.


class Queue(torch.nn.BatchNorm1d):
    def __init__(self):
        super().__init__(2)
        self.register_buffer("keys", torch.full((32,), EMPTY))
        self.register_buffer("labels", torch.zeros(32, dtype=torch.long))
        self.register_buffer("filled", torch.zeros(32, dtype=torch.bool))
        self.register_buffer("place", torch.tensor(0))

    def add(self, label):
        self.keys[self.place] = label / 8
        self.labels[self.place] = label
        self.filled[self.place] = True
        self.place += 1
        self.running_mean.fill_(label)


def labels_in(state):
    """Return the queue's labels, having checked that its buffers fit together."""
    count = int(state["place"])
    labels = state["labels"][:count].tolist()
    assert state["keys"].tolist() == [label / 8 for label in labels] + [EMPTY] * (32 - count)
    assert state["filled"].tolist() == [True] * count + [False] * (32 - count)
    return labels


class Worker:
    def __init__(self, label, kind, adoption):
        self.label = label
        self.model = Queue()
        self.model.register_buffer("constant", torch.tensor(0.1, dtype=torch.float32 if label == 1 else torch.half))
        buffers = buffers_of(self.model, SPEC.merge, copies=True)
        self.layout = layout_of(SPEC, self.model, buffers)
        self.store = kind(self.model, self.layout, buffers)
        self.learner = Learner(self.store, adoption, Ledger(1), "int4", fragments=self.layout.fragments)

    def step(self):
        self.model.add(self.label)
        self.learner.ledger.step(1)

    def answer(self, base):
        sent = []
        self.learner.call(Call(round=base + 1, fragment=0, timeline="t", base=base, called=[1]))
        self.learner.boundary(None, sent.append)
        fields = {"fragment": 0, "base": base, "tokens": sent[0].work.tokens, "parcel": 0}
        self.learner.ledger.record_outcome(Verdict.model_construct(applied=True, **fields))
        return sent[0].encoded.as_sent()

    @property
    def labels(self):
        return labels_in(self.model.state_dict())


class Run:
    def __init__(self, kind, adoption):
        self.workers = [Worker(label, kind, adoption) for label in (1, 2)]
        self.layout = self.workers[0].layout
        [self.fragment] = self.layout.fragments
        self.theta = self.workers[0].store.initial(0)
        self.number = 0
        self.source = BufferSource()
        self.adopt()

    def step(self):
        for worker in self.workers:
            worker.step()

    def merge(self, weights, late=()):
        """`weights` and `late` name the workers by their labels."""
        deltas = [self.workers[label - 1].answer(self.number) for label in weights]
        senders = [Sender(str(label), label in late) for label in weights]
        weights = list(weights.values())
        for at, delta in self.source.restate(self.fragment, self.theta, deltas, weights, senders).items():
            deltas[at] = delta
        self.theta, _ = merger_for(SPEC).advance(self.fragment, self.theta, None, deltas, weights)
        self.number += 1
        return unflatten(self.layout, [self.theta])

    def adopt(self):
        digest = bytes([self.number]) * 32
        packed = PackedVersion(encode("bf16", self.theta, self.fragment.exact), digest)
        for worker in self.workers:
            worker.learner.offer(NewVersion(0, self.number, digest, packed if worker.learner.packed else self.theta))
            worker.learner.boundary(None, [].append)


@pytest.fixture(params=[TorchStore, PackedStore])
def run(request):
    return Run(request.param, Rebase())


def test_the_heaviest_worker_supplies_the_queue_while_statistics_are_averaged(run):
    run.step()
    state = run.merge({1: 1, 2: 3})
    assert labels_in(state) == [2]
    assert state["running_mean"].tolist() == [1.75, 1.75]
    assert state["constant"].item() == torch.tensor(0.1).item()  # The source has it in half precision.


def test_no_step_is_lost_although_the_weights_alternate_and_versions_are_late(run):
    run.step()
    for number in range(6):
        run.merge({1: 4, 2: 5 if number % 2 else 3})
        run.step()
        run.adopt()
    assert [worker.labels for worker in run.workers] == [[1] * 7, [1] * 6]
    run.step()
    assert labels_in(run.merge({1: 1, 2: 3})) == [1] * 6 + [2]


def test_a_worker_that_has_not_changed_them_is_not_the_source(run):
    run.workers[0].learner.ledger.step(1)
    run.workers[1].step()
    assert labels_in(run.merge({1: 9, 2: 1})) == [2]


def test_a_spare_follows_the_worker_that_trains(run):
    trainer, spare = run.workers
    trainer.step()
    spare.model.add(2)
    run.merge({1: 1})
    run.adopt()
    assert spare.labels == [1]


def test_a_worker_that_misses_a_round_keeps_its_own(run):
    run.step()
    run.merge({2: 1})
    run.adopt()
    assert run.workers[0].labels == [1]


def test_a_late_push_does_not_undo_newer_values(run):
    run.step()
    run.merge({1: 1})
    run.adopt()
    assert labels_in(run.merge({2: 1}, late=[2])) == [1]


def test_they_are_not_blended():
    run = Run(TorchStore, Blend())
    run.step()
    run.merge({1: 2, 2: 1})
    run.adopt()
    assert run.workers[1].labels == [1]


def test_they_share_one_fragment_also_across_modules():
    model = torch.nn.Sequential(Queue(), Queue())
    spec = parse_spec({"rounds": {"fragments": 16}})
    layout = layout_of(spec, model, buffers_of(model, spec.merge, copies=True))
    counts = [sum(tensor.is_copied for tensor in fragment.tensors) for fragment in layout.fragments]
    assert sorted(counts) == [0] * 10 + [8]
    assert Layout.from_wire(layout.to_wire()) == layout
    with pytest.raises(MalformedMessage, match="names of its buffers"):
        Layout.from_wire(layout.to_wire() | {"copied": ["0.weight"]})
