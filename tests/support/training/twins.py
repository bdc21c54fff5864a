"""Drives a packed store and a float32 store through the same synchronizations, and compares their bits."""

from unittest.mock import patch

import numpy as np
import torch

from anabranch.merge.codecs import decode
from anabranch.merge.version_parts import differ, first_copy, worker_copy
from anabranch.queue.protocol.messages import Call, Verdict
from anabranch.spec import parse_spec
from anabranch.workers.member.learner import Learner, NewVersion
from anabranch.workers.member.updates.ledger import Ledger
from anabranch.workers.member.updates.packed import PackedVersion
from anabranch.workers.member.versions.adoption import adoption_of
from anabranch.workers.model.optimizer_copies import Adopter, OptimizerCopies
from anabranch.workers.model.packed_store import PackedStore
from anabranch.workers.model.tensors import buffers_of, layout_of
from anabranch.workers.model.torch_store import TorchStore

SPEC = parse_spec({"rounds": {"fragments": 1}})
VARIANTS = [{}, {"dtype": torch.bfloat16}, {"offload_base": True}, {"observed": True}]
VECTORS = ("0.bias", "1.weight", "1.bias", "2.bias")
VARIANTS += [variant | {"exact": VECTORS} for variant in VARIANTS]
VARIANTS.append({"exact": (*VECTORS, "0.weight", "2.weight")})
VARIANTS += [{"base": "fp32"}, {"base": "fp32", "exact": VECTORS}, {"base": "fp32", "offload_base": True}]


class Worker:
    """A learner with one fragment of odd-sized tensors, including buffers and a transposed matrix."""

    def __init__(
        self, kind, device, *, dtype=torch.float32, offload_base=False, observed=False, exact=(), base="bf16"
    ):
        model = torch.nn.Sequential(torch.nn.Linear(101, 7), torch.nn.BatchNorm1d(7), torch.nn.Linear(7, 51))
        model[2].weight.data = torch.empty(7, 51).t()
        for parameter in model.parameters():
            parameter.data.zero_()
        self.model, self.seen = model.to(device, dtype), []
        self.adopted = {}  # A packed store adopts its exact parameters in a call of their own.
        self.master = torch.zeros_like(model[0].weight)
        adopter = Adopter(OptimizerCopies(fixed={model[0].weight: [self.master]}), self.note_adoption)
        buffers = buffers_of(model, SPEC.merge)
        layout = layout_of(SPEC, model, buffers, exact, base)
        self.base = base
        self.size, self.exact = layout.size, layout.fragments[0].exact
        self.store = kind(model, layout, buffers, offload_base=offload_base, adopter=adopter if observed else None)
        self.learner = Learner(self.store, adoption_of(SPEC.workers), Ledger(1), "int4", fragments=layout.fragments)
        self.random, self.version = np.random.default_rng(0), 0
        first = self.noise(self.size)
        self.given = worker_copy(first, first_copy(layout.fragments[0], first), self.exact)
        self.publish()
        self.boundary()

    def noise(self, shape):
        return self.random.standard_normal(shape, np.float32)

    def note_adoption(self, by_name):
        self.adopted |= {name: values.clone() for name, values in by_name.items()}

    def see(self, tensors):
        self.seen += [tensor.detach().cpu().float().nan_to_num().numpy().tobytes() for tensor in tensors]

    def train(self, scale=0.1):
        for tensor in (*self.model.parameters(), self.model[1].running_mean):
            tensor.detach().add_(torch.from_numpy(scale * self.noise(tensor.shape)).to(tensor.device))
        self.learner.ledger.step(8)

    def publish(self, *, lost=False, decoded=False):
        step = differ(self.given, self.noise(self.size), self.exact)
        self.given, self.version = step.worker_weights, self.version + 1
        theta = PackedVersion(
            step.worker_weights, bytes([self.version]), bytes([self.version - 1]), (step.difference,)
        )
        if decoded or self.learner.packed is None:
            theta = decode(self.base, step.worker_weights, self.size, self.exact)
        if not lost:
            self.learner.offer(NewVersion(0, self.version, bytes([self.version]), theta))

    def contribute(self):
        if self.learner.distant:
            self.learner.network_free(None)
        else:
            self.learner.call(Call(round=1, fragment=0, timeline="", base=self.version, called=[1]))
        [sent] = self.boundary()
        self.seen.append(bytes(sent.encoded.data()))
        work = {"base": sent.work.base, "tokens": sent.work.tokens, "parcel": sent.work.push}
        self.learner.ledger.record_outcome(Verdict(incarnation=1, fragment=0, applied=True, **work))

    def boundary(self):
        self.learner.boundary(None, (sent := []).append)
        return sent


def history(worker):
    """Return every update and state through answers, skipped and lost versions, divergence and push mode."""
    for case in ("answer", "skipped", "lost", "decoded", "answer", "diverged", "answer", "push", "push"):
        worker.learner.distant = case == "push"
        for _ in range(3 if case == "push" else 1):
            worker.train()
            worker.contribute()
        worker.train(np.nan if case == "diverged" else 0.1)
        if case in ("skipped", "lost"):
            worker.publish(lost=case == "lost")
        worker.publish(decoded=case == "decoded")
        worker.boundary()
        worker.see(
            [*worker.model.state_dict().values(), worker.master, *map(worker.adopted.get, sorted(worker.adopted))]
        )
    assert worker.learner.non_finite
    assert np.isfinite(worker.store.initial(0)).all()
    return worker.seen


def assert_same_bits(device, monkeypatch, variant):
    for name in ("CHUNK", "BLOCK"):
        monkeypatch.setattr(f"anabranch.workers.model.packed_store.{name}", 320)
    assert history(Worker(PackedStore, device, **variant)) == history(Worker(TorchStore, "cpu", **variant))


def assert_joining_changes_no_bits(kind, device, variant):
    """Compare a store that handles its parameters and buffers as vectors with one that handles each by itself."""
    with patch("anabranch.workers.model.buffers.SMALL", 0):
        expected = history(Worker(TorchStore, "cpu", **variant))
    joining = "_joined_rounded" if kind is PackedStore else "_separated"
    with (
        patch("anabranch.workers.model.torch_store.JOINED_FROM", 1),
        patch.object(kind, joining, autospec=True, side_effect=getattr(kind, joining)) as separated,
    ):
        assert history(Worker(kind, device, **variant)) == expected
    is_computed_on_host = kind is TorchStore and device != "cpu" and "offload_base" in variant
    has_nothing_to_join = kind is PackedStore and "0.weight" in variant.get("exact", ())
    assert separated.called == ("dtype" not in variant and not is_computed_on_host and not has_nothing_to_join)
