"""Synchronization gives way when memory is short, and steps are timed without waits. `test_standin.py` runs this."""

from itertools import count
from types import SimpleNamespace

import pytest
import torch

from anabranch.engines.step_clock import StepClock
from anabranch.merge.codecs import encode
from anabranch.workers.member.updates.packed import PackedVersion
from anabranch.workers.model.packed_store import PackedStore
from anabranch.workers.model.placement import FIRST_STEPS, BasePlacement
from anabranch.workers.model.tensors import layout_of
from anabranch.workers.model.torch_store import TorchStore
from tests.support.training.twins import SPEC, Worker, history


def synchronize(worker):
    worker.train()
    worker.contribute()
    worker.train()
    worker.publish()
    worker.boundary()
    worker.see(worker.model.state_dict().values())
    return worker.seen


@pytest.mark.parametrize(("kind", "failures"), [(PackedStore, 1), (PackedStore, 2), (TorchStore, 1)])
def test_a_failed_allocation_at_any_point_changes_no_bit(standin, monkeypatch, kind, failures):
    monkeypatch.setattr("anabranch.workers.model.packed_store.CHUNK", 640)
    reference, allocate = Worker(TorchStore, "cpu", dtype=torch.bfloat16), standin.allocate
    expected, state = synchronize(reference) and synchronize(reference), SimpleNamespace(left=0, failing=0)

    def failing(storage, index):
        if id(storage) not in standin._storages and storage.nbytes() > 200 and state.failing:
            state.left -= 1
            if state.left < 0:
                state.failing -= 1
                raise torch.OutOfMemoryError
        allocate(storage, index)

    def boundary(worker, usual=Worker.boundary):
        with monkeypatch.context() as patch:
            patch.setattr(standin, "allocate", failing)
            return usual(worker)

    monkeypatch.setattr(Worker, "boundary", boundary)
    for first in count(step=failures):
        state.failing = 0
        worker = Worker(kind, "standin", dtype=torch.bfloat16)
        state.left, state.failing = first, failures
        synchronize(worker)
        if state.failing == failures:
            break
        assert synchronize(worker) == expected, first
        assert not worker.store.placement.is_resident
    assert first > 10


def test_the_host_alone_gives_the_same_bits():
    worker = Worker(PackedStore, "standin", offload_base=True)
    worker.store.placement.has_scratch = False
    assert history(worker) == history(Worker(TorchStore, "cpu"))


@pytest.fixture
def launched(monkeypatch):
    monkeypatch.setattr("anabranch.workers.model.torch_store.launched", object)
    monkeypatch.setattr("anabranch.workers.model.placement.REVIEW_S", 0)


@pytest.mark.parametrize("kind", [PackedStore, TorchStore])
def test_a_launched_base_comes_when_there_is_room_and_leaves_for_evaluations(standin, launched, kind, caplog):
    worker, reference = Worker(kind, "standin"), Worker(TorchStore, "cpu")
    placement, alone = worker.store.placement, standin.held.total()

    def holds_base(steps):
        for _ in range(steps):
            placement.stepped()
        assert synchronize(worker) == synchronize(reference)
        return standin.held.total() - alone > worker.size

    assert [holds_base(FIRST_STEPS - 1), holds_base(1)] == [False, True]
    placement.vacate()
    assert [holds_base(0), holds_base(1), len(caplog.records)] == [False, True, 0]
    standin.capacity, standin.peak = 1_000_000, 999_000  # A longer batch has come.
    assert not holds_base(2)
    [line] = caplog.messages
    assert "100% of the memory of standin:0, so Anabranch keeps its base weights in host memory" in line


@pytest.mark.parametrize(("share", "is_resident"), [(1, True), (1 / 4, False)])
def test_room_is_kept_for_the_whole_micro_batch(standin, launched, share, is_resident):
    placement = BasePlacement([torch.ones(1000, device="standin")], 3, lambda: None, offload=False, cautious=True)
    standin.capacity, standin.peak, placement.batch_share = 1_000_000, 260_000, share
    for _ in range(FIRST_STEPS):
        placement.stepped()
    assert placement.is_resident == is_resident


def test_a_bfloat16_tensor_is_never_expanded_as_a_whole(standin, monkeypatch):
    monkeypatch.setattr("anabranch.workers.model.packed_store.CHUNK", 4096)
    model = torch.nn.Embedding(2000, 128).to("standin", torch.bfloat16)
    standin.reset()
    store, before = PackedStore(model, layout_of(SPEC, model, {}), offload_base=True), standin.peak
    version = PackedVersion(encode("bf16", store.initial(0)), b"1")
    store.load_packed(0, version)
    assert store.rebase_packed(0, version, [store.quantize(0)])
    assert standin.peak - before < 0.5 * model.weight.numel()


def test_queued_steps_get_their_own_times_without_a_wait(standin, monkeypatch):
    now = [0.0]
    monkeypatch.setattr("tests.support.training.standin.time", SimpleNamespace(monotonic=lambda: now[0]))
    clock = StepClock([torch.device("standin:0")])
    for size in (1, 4, 3, 2):
        clock.begin(is_compared=True)
        standin.launch(size)
        if size == 3:
            clock.discard()
        clock.end(size)
    for now[0], finished in ((0.5, []), (6, [(1, 1), (4, 4)]), (10, [(2, 2)])):
        assert list(clock.read()) == finished
    assert not standin.waits


def test_a_device_without_events_is_waited_for_only_during_a_trial(standin, monkeypatch):
    monkeypatch.delattr(type(standin), "Event")
    clock = StepClock([torch.device("standin:0")])
    for is_compared, waits in ((False, 0), (True, 2)):
        clock.begin(is_compared=is_compared)
        clock.end(1)
        assert (len(list(clock.read())), standin.waits.total()) == (1, waits)
