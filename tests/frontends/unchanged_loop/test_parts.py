"""The parts of the front end that need no run."""

import copy
import itertools
import math
import pickle
import random
from contextlib import ExitStack, nullcontext
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

from anabranch.errors import UsageError
from anabranch.frontends.unchanged_loop.guards import Guards
from anabranch.frontends.unchanged_loop.membership.speed import BatchTimes
from anabranch.frontends.unchanged_loop.membership.sync_triggers import SyncTrigger, TriggerFilter
from anabranch.frontends.unchanged_loop.patches.backward import watch_backward
from anabranch.frontends.unchanged_loop.patches.loaders import watch_loaders
from anabranch.frontends.unchanged_loop.repetition.draws import RandomStates
from anabranch.frontends.unchanged_loop.slicing.declaration import DeclarationVerdict, LossCheck
from anabranch.frontends.unchanged_loop.slicing.schedule import ScheduleCheck
from anabranch.frontends.unchanged_loop.slicing.slices import Slicer, limits_for
from anabranch.frontends.unchanged_loop.slicing.tools import known_loss
from anabranch.frontends.unchanged_loop.states import TrackedBatch
from anabranch.frontends.unchanged_loop.tracking.batches import BatchTracker
from anabranch.frontends.unchanged_loop.tracking.registry import Registry
from anabranch.identity.outline import outline_of
from anabranch.identity.script import Script
from anabranch.workers.member.steps.shapes import MAX_SHAPES


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


class Observer:
    """Gives the n-th batch that is drawn n examples, so that its size identifies it."""

    def __init__(self):
        self.tracker = BatchTracker()
        self.sizes = itertools.count(1)

    def ordering(self):
        return nullcontext()

    def begin_pass(self, source, seed):
        return seed

    def choose(self, source, indices):
        size = next(self.sizes)
        return indices[:size], TrackedBatch(len(indices), size)

    def before_batch(self, source):
        pass

    def after_batch(self, source, batch, data):
        self.tracker.receive(source, batch)
        return data

    def after_pass(self, source):
        self.tracker.receive(source, None)


def one_ahead(loader):
    held = None
    for batch in loader:
        if held is not None:
            yield held
        held = batch
    yield held


def prepared(loader):
    from accelerate.data_loader import prepare_data_loader

    return prepare_data_loader(loader, num_processes=1, process_index=0)


@pytest.mark.parametrize(
    "batches_of",
    [
        lambda loader: itertools.chain(loader, loader, loader),
        lambda loader: itertools.chain(one_ahead(loader), one_ahead(loader), one_ahead(loader)),
        lambda loader: itertools.chain.from_iterable([prepared(loader)] * 3),
        lambda loader: itertools.islice(itertools.cycle(loader), 15),
        lambda loader: list(loader) * 3,
    ],
    ids=["epochs", "prefetcher", "accelerate", "cycle", "list"],
)
@pytest.mark.parametrize("backward_passes", [1, 3])
def test_each_backward_pass_is_matched_with_its_batch(stack, batches_of, backward_passes):
    observer = Observer()
    watch_loaders(observer, stack)
    tracker = observer.tracker
    for batch in batches_of(DataLoader(range(100), 20)):
        firsts = [bool(tracker.use()) for _ in range(backward_passes)]
        assert firsts == [True] + [False] * (backward_passes - 1)
        assert tracker.end_step() == [TrackedBatch(20, len(batch))]
    assert tracker.position == 15
    assert tracker.may_slice


def test_a_loader_is_for_training_once_it_has_fed_a_step_and_so_is_its_rebuilt_twin(stack):
    observer = Observer()
    watch_loaders(observer, stack)
    tracker = observer.tracker
    data = list(range(100))
    training, held_out = iter(DataLoader(data, 20)), DataLoader(range(40), 20)
    next(training)
    list(held_out)
    tracker.use()
    tracker.end_step()
    assert tracker.is_for_training(iter(DataLoader(data, 20))._anabranch_pass)
    assert not tracker.is_for_training(iter(DataLoader(data, 50))._anabranch_pass)
    assert not tracker.is_for_training(iter(held_out)._anabranch_pass)


def test_loaders_that_a_step_combines_stay_whole_also_once_one_is_replayed(stack):
    observer = Observer()
    watch_loaders(observer, stack)
    data = range(200)
    for _ in zip(DataLoader(data, 20), itertools.cycle(DataLoader(data, 50)), strict=False):
        observer.tracker.use()
        observer.tracker.end_step()
        assert not observer.tracker.may_slice


def test_a_loader_that_an_augmentation_reads_at_random_does_not_change_the_position(stack):
    observer = Observer()
    watch_loaders(observer, stack)
    noises = iter(DataLoader(range(1000), 1))
    draw = random.Random(0)
    for _ in DataLoader(range(400), 20):
        for _ in range(draw.randrange(3)):
            next(noises)
        observer.tracker.use()
        observer.tracker.end_step()
    assert observer.tracker.position == 20


class LocalFacts(dict):
    agree = dict.setdefault
    known = dict.get


def test_a_script_that_ends_at_its_first_slice_is_stopped_but_may_evaluate_before_training_it(stack):
    observer = Observer()
    observer.sizes = iter([20, 10])
    watch_loaders(observer, stack)
    guards = Guards(LocalFacts(), observer.tracker, "mean")
    for batch in DataLoader(range(100), 20):
        guards.check_skipped_slices()
        if len(batch) < 20:
            break
        observer.tracker.use()
        observer.tracker.end_step()
    with pytest.raises(UsageError, match="drop_last=True"):
        guards.check_skipped_slices(is_last_chance=True)


@pytest.mark.parametrize("scored", [1, 2])
def test_a_script_may_look_at_one_slice_but_not_score_several(stack, scored):
    observer = Observer()
    watch_loaders(observer, stack)
    loader = DataLoader(range(100), 20)
    for _ in loader:
        observer.tracker.use()
        observer.tracker.end_step()
    list(itertools.islice(loader, scored))
    with pytest.raises(UsageError, match="no_grad") if scored > 1 else nullcontext():
        Guards(LocalFacts(), observer.tracker, "mean").check_skipped_slices()


def test_only_batches_that_torch_has_composed_count_as_plain(stack):
    watch_loaders(Observer(), stack)
    plain = DataLoader(range(8), 4)
    loaders = [plain, prepared(plain).base_dataloader, DataLoader(range(8), batch_sampler=[[0, 1], [2, 3]])]
    assert [iter(loader)._anabranch_pass.has_own_batches for loader in loaders] == [False, False, True]


def test_a_factor_applies_once_and_the_loss_is_seen_without_the_scalers(stack):
    seen = []
    observer = SimpleNamespace(
        before_backward=lambda backward: seen.append(backward.loss.item()) or 3.0, after_backward=lambda _: None
    )
    watch_backward(observer, stack)
    weight = torch.tensor([2.0], requires_grad=True)
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
    scaler.scale(checkpoint(torch.square, weight, use_reentrant=True).sum()).backward()
    assert seen == [4.0]
    assert weight.grad.item() == 8 * 3 * 4
    weight.grad = None
    weight.square().backward(torch.tensor([-1.0]))  # as in a Wasserstein GAN
    assert weight.grad.item() == -3 * 4


def check_of(declared, loss_of, seed, part=16):
    check, draw = LossCheck(declared), np.random.default_rng(seed)
    for step in range(200):
        size = 64 if check.wants_whole_batch() else part
        if check.verdict is None:
            check.observe(TrackedBatch(64, size), torch.tensor(loss_of(size, draw) * 0.9**step))
    return check.verdict


def mean_loss(size, draw):
    return draw.exponential(size=size).mean()


def summed_loss(size, draw):
    return draw.exponential(size=size).sum()


@pytest.mark.parametrize(("declared", "loss_of"), [("mean", mean_loss), ("sum", summed_loss)])
def test_a_true_declaration_holds_although_the_loss_is_noisy_and_falls(declared, loss_of):
    verdicts = [check_of(declared, loss_of, seed) for seed in range(100)]
    assert verdicts.count(DeclarationVerdict.CONFIRMED) >= 95
    assert set(verdicts) <= {DeclarationVerdict.CONFIRMED, DeclarationVerdict.UNSURE}


def test_a_false_declaration_is_never_confirmed_and_neither_is_a_loss_without_a_sign():
    assert {check_of("mean", summed_loss, seed) for seed in range(20)} == {DeclarationVerdict.OTHER_KIND}
    assert DeclarationVerdict.CONFIRMED not in {check_of("sum", mean_loss, seed) for seed in range(20)}
    assert (
        check_of("mean", lambda size, draw: math.log(size) * draw.uniform(0.98, 1.02), 0)
        is DeclarationVerdict.NEITHER
    )
    assert check_of("mean", lambda size, draw: 0.0, 0) is DeclarationVerdict.UNSURE


@pytest.mark.parametrize("part", [32, 48, 60])
def test_the_noise_of_large_slices_confirms_no_false_declaration(part):
    assert DeclarationVerdict.CONFIRMED not in {check_of("mean", summed_loss, seed, part) for seed in range(50)}


def test_a_loss_that_is_not_finite_only_on_slices_contradicts_the_declaration():
    assert check_of("mean", lambda size, draw: 1.0 if size == 64 else math.nan, 0) is DeclarationVerdict.NEITHER


SCHEDULES = {
    "warm-up": lambda steps: 1e-3 * steps / 100,
    "cosine": lambda steps: 1e-3 * (1 + math.cos(math.pi * steps / 1000)),
    "exponential": lambda steps: 1e-3 * 0.99**steps,
    "inverse root": lambda steps: 1e-3 / math.sqrt(1 + steps),
}


def follows_examples(schedule, sizes, *, counts_examples, counts_first=True, whole=None):
    check = ScheduleCheck()
    counter = 0
    for size in sizes:
        before = counter
        counter += size / 32 if counts_examples else 1
        check.observe([TrackedBatch(whole or size, size)], [schedule(counter if counts_first else before), None])
    return check.follows_examples


@pytest.mark.parametrize("counts_first", [True, False])
@pytest.mark.parametrize("size", [4, 16])
@pytest.mark.parametrize("name", SCHEDULES)
def test_a_schedule_that_counts_examples_is_told_from_one_that_counts_steps(name, size, counts_first):
    sizes = [32, 32, *[size, 32] * 4, *[size] * 10]
    options = {"counts_first": counts_first, "whole": 32}
    assert follows_examples(SCHEDULES[name], sizes, counts_examples=True, **options)
    assert not follows_examples(SCHEDULES[name], sizes, counts_examples=False, **options)


def test_a_schedule_may_count_whole_batches_of_unequal_sizes_and_may_jump():
    sizes = [16, 32] * 10
    assert not follows_examples(SCHEDULES["warm-up"], sizes, counts_examples=True)
    assert not follows_examples(lambda steps: 0.9 ** (steps // 2), sizes, counts_examples=False, whole=32)
    assert not follows_examples(lambda _: 1e-3, sizes, counts_examples=False, whole=32)


def test_workers_draw_one_order_and_their_own_augmentations_and_end_in_common():
    def draw():
        return random.random(), np.random.random(), torch.rand(()).item()

    def worker(data_seed, augmentations):
        torch.manual_seed(0)
        with ExitStack() as stack:
            draws = RandomStates(7, data_seed, stack)
            own = [draw() for _ in range(augmentations)]
            with draws.in_common():
                order = draw()
            own.append(draw())
        return order, own[0], draw()

    first, second = worker(1, 3), worker(2, 5)
    assert first[0] == second[0] != first[2] == second[2]
    assert all(a != b for a, b in zip(first[1], second[1], strict=True))


def test_the_trained_model_is_the_outermost_one_and_never_its_copy(stack):
    registry = Registry(stack)
    inner = pickle.loads(pickle.dumps(nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))))  # noqa: S301
    model = nn.Sequential(inner, nn.BatchNorm1d(2))
    average = copy.deepcopy(model)
    optimizer = torch.optim.SGD(inner.parameters(), 0.1)
    trained = registry.find(optimizer)
    assert trained.model is model
    assert {id(model), id(inner)} == set(map(id, trained.holders))
    other = torch.optim.SGD(average.parameters(), 0.1)
    trained = registry.find(other)
    assert trained.optimizers == [optimizer, other]
    assert list(trained.model.children()) == [model, average]


def test_slices_respect_batch_norm_and_a_worker_keeps_to_a_few_sizes():
    with_norm = nn.Sequential(nn.BatchNorm1d(2))
    assert limits_for(64, with_norm, "auto").least == 16
    assert limits_for(64, with_norm, "divide").least == 2
    assert limits_for(64, nn.Linear(1, 1), "keep").least == 64
    assert limits_for(3, nn.Linear(1, 1), "auto").least == 1
    slicer, sizes = Slicer(limits_for(64, nn.Linear(1, 1), "auto")), {64}
    for part in random.Random(0).choices(range(2, 64, 2), k=30):
        for _ in range(10):
            chosen = range(64)[slicer.slice_of(64, 64 - part, part)]
            sizes.add(len(chosen))
            assert len(chosen) >= 0.85 * part
    assert len(sizes) == MAX_SHAPES


def test_the_speed_separates_the_fixed_time_and_ignores_a_compilation():
    speed = BatchTimes(64)
    for step, size in enumerate([64, 32, 64, 32, 64] + [32] * 12):
        speed.record(size, 60 if step < 2 else (16 + size) / 1000)
    assert speed.overhead == pytest.approx(16)
    assert speed.batch_s == pytest.approx(0.08)
    assert speed.comparison == (32, pytest.approx(0.6))


def test_a_sign_that_every_step_has_is_no_pause_but_a_save_always_is():
    habits = TriggerFilter()
    assert not any(habits.counts(SyncTrigger.STATE_DICT, step) for step in range(1, 200, 10))
    assert [habits.counts(SyncTrigger.EVAL_MODE, step) for step in (5, 5, 6, 7, 7, 20)] == [True] * 2 + [
        False
    ] * 3 + [True]
    assert all(habits.counts(SyncTrigger.SAVE, step) for step in range(1, 9))


def test_a_state_dict_that_is_read_for_saving_is_a_pause_however_often_that_happens():
    habits = TriggerFilter()
    for step in range(5, 50, 5):
        assert habits.counts(SyncTrigger.STATE_DICT, step)
        assert habits.counts(SyncTrigger.SAVE, step)


def test_only_a_tested_tools_own_classes_need_no_declaration(monkeypatch):
    monkeypatch.setattr("sys.argv", ["train.py"])
    model = type("ResNet", (nn.Module,), {"__module__": "timm.models.resnet"})
    dataset = type("ImageDataset", (), {"__module__": "timm.data.dataset"})()
    assert known_loss(model(), dataset) == "mean"
    assert known_loss(type("WithMyLoss", (model,), {})(), dataset) == ""
    assert known_loss(model(), []) == ""


@pytest.mark.slow
@pytest.mark.parametrize("is_unchanged_loop", [True, False])
def test_statistics_of_the_first_batch_do_not_set_two_workers_apart(is_unchanged_loop):
    def held(seed):
        model = nn.BatchNorm1d(2)
        model(torch.randn(8, 2, generator=torch.Generator().manual_seed(seed)))
        script = Script(DataLoader(range(8), 4), steps=0, is_unchanged_loop=is_unchanged_loop)
        return outline_of(script, model, [torch.optim.SGD(model.parameters(), 0.1)]).held

    assert (held(0) == held(1)) == is_unchanged_loop
