"""Every worker reproduces the order of the script's sampler, and divides only what is safe."""

from itertools import permutations

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, WeightedRandomSampler

from anabranch.engines.optimizer.fixed_scaling import fixed_factors
from anabranch.engines.splitting import choose_splitting
from anabranch.errors import UsageError
from anabranch.queue.protocol.messages import JobRecipe
from anabranch.workers.sampling.order import BatchOrder
from anabranch.workers.sampling.sources import DatasetSource

DATA = list(range(22))
RECIPE = JobRecipe(steps=12, batch=4, epoch_steps=6)
LOADERS = {
    "shuffled": lambda: DataLoader(DATA, 4, shuffle=True),
    "own generator": lambda: DataLoader(DATA, 4, shuffle=True, generator=torch.Generator()),
    "distributed": lambda: DataLoader(DATA, 2, sampler=DistributedSampler(DATA, 2, 1, seed=torch.seed() % 99)),
    "weighted": lambda: DataLoader(DATA, 4, sampler=WeightedRandomSampler([1.0] * 22, 22, replacement=False)),
}


@pytest.mark.parametrize("name", LOADERS)
def test_machines_with_different_seeds_agree_on_each_epoch(name):
    drawn = []
    for seed in (1, 2):
        torch.manual_seed(seed)
        order, before = BatchOrder(LOADERS[name](), 1), torch.get_rng_state()
        drawn.append(order.at(RECIPE, 7, np.arange(48)))
        assert torch.equal(torch.get_rng_state(), before)
    assert drawn[0] == drawn[1]
    assert sorted(drawn[0][:22]) == sorted(drawn[0][22:]) == DATA
    assert drawn[0][:22] != drawn[0][22:]


def test_a_dropped_last_batch_stays_dropped():
    order = BatchOrder(DataLoader(DATA, 4, drop_last=True), 1)
    assert order.at(JobRecipe(steps=3, batch=8, epoch_steps=3), 0, np.arange(24)) == DATA[:20]


def test_a_sampler_that_yields_only_one_ranks_part_is_refused():
    order = BatchOrder(DataLoader(DATA, 4), 1)
    order.check(0, at_least=22)
    with pytest.raises(UsageError, match="yields 22 items per epoch"):
        order.check(0, at_least=41)


def test_the_fingerprint_sees_labels_and_text_but_not_paths_or_augmentation():
    class Noisy(list):
        def __getitem__(self, place):
            return {**super().__getitem__(place), "crop": torch.randint(99, (3,)), "pixels": np.random.rand(2)}

    def fingerprint(label=1, text="a", path="/a/1.png"):
        return BatchOrder(DataLoader(Noisy([{"label": label, "text": text, "path": path}] * 5)), 1).fingerprint()

    assert fingerprint() == fingerprint(path="/b/1.png")
    assert len({fingerprint(), fingerprint(label=2), fingerprint(text="b")}) == 3


@pytest.mark.parametrize(
    ("model", "micro", "setting", "divisible", "least"),
    [
        (torch.nn.Linear(1, 1), 32, "auto", True, 1),
        (torch.nn.Linear(1, 1), 32, "auto", False, 32),
        (torch.nn.Linear(1, 1), 32, "keep", True, 32),
        (torch.nn.Linear(1, 1), 32, "divide", False, 1),
        (torch.nn.BatchNorm1d(1), 32, "auto", True, 16),
        (torch.nn.BatchNorm1d(1), 8, "auto", True, 8),
    ],
)
def test_the_smallest_step(model, micro, setting, divisible, least):
    loader = DataLoader(DATA, micro)
    source = DatasetSource(loader, BatchOrder(loader, 1), 0, 1, None)
    assert choose_splitting(source, 4 * micro, model, setting, divisible, whole_steps=False).least == least
    assert choose_splitting(source, 4 * micro, model, setting, divisible, whole_steps=True).least == 4 * micro


def test_the_start_up_message_says_why_a_batch_samplers_batches_stay_whole():
    loader = DataLoader(DATA, batch_sampler=[[0, 1, 2], [3, 4]])
    source = DatasetSource(loader, BatchOrder(loader, 1), 0, 1, None)
    splitting = choose_splitting(source, 1, torch.nn.Linear(1, 1), "auto", True, whole_steps=False)
    assert "the script forms its own micro-batches" in splitting.describe(JobRecipe(steps=2, batch=1), source.unit, 0)


def test_the_start_up_message_says_how_many_workers_can_split_a_batch_and_what_limits_them():
    loader = DataLoader(DATA, 32)
    source, recipe = DatasetSource(loader, BatchOrder(loader, 1), 0, 1, None), JobRecipe(steps=1200, batch=32)
    limited = choose_splitting(source, 32, torch.nn.BatchNorm1d(1), "auto", True, whole_steps=False)
    assert limited.describe(recipe, "example", others=0) == (
        "training a job of 1,200 steps with a batch of 32. Up to 2 workers can split each batch "
        "(BatchNorm needs 16 examples at a time), and finish at most 2 times sooner; further ones help less"
    )
    whole = choose_splitting(source, 32, torch.nn.Linear(1, 1), "keep", True, whole_steps=False)
    assert whole.describe(recipe, "example", others=2).endswith(
        'with 2 other workers. Workers cannot split a batch (job.micro_batch is "keep"), so two of them usually '
        "finish 1.4 times sooner, and four 2 times. Very noisy gradients allow more"
    )


def test_only_plain_gradient_descent_gets_a_lower_rate_for_a_part_of_the_batch():
    weights = [torch.nn.Parameter(torch.ones(1))]
    assert [fixed_factors(torch.optim.SGD(weights), part, 16).rate for part in (4, 16, 32)] == [0.5, 1, 1]
    assert fixed_factors(torch.optim.AdamW(weights), 4, 16).rate == 1


@pytest.mark.parametrize(("first", "later"), list(permutations(["shuffled", "own generator", "distributed"], 2)))
def test_machines_with_one_and_with_several_gpus_draw_the_first_ones_shuffle(first, later):
    orders = [BatchOrder(LOADERS[name](), 1) for name in (first, later)]
    assert orders[0].at(RECIPE, 7, np.arange(48)) != orders[1].at(RECIPE, 7, np.arange(48))
    orders[1].follow(orders[0].style)
    assert orders[0].at(RECIPE, 7, np.arange(48)) == orders[1].at(RECIPE, 7, np.arange(48))


def test_a_sampler_that_lightning_has_wrapped_for_its_ranks_keeps_its_order():
    from lightning_fabric.utilities.distributed import DistributedSamplerWrapper

    wrapped = DistributedSamplerWrapper(LOADERS["weighted"]().sampler, num_replicas=2, rank=1)
    orders = BatchOrder(DataLoader(DATA, 2, sampler=wrapped), 2), BatchOrder(LOADERS["weighted"](), 1)
    assert orders[0].at(RECIPE, 7, np.arange(48)) == orders[1].at(RECIPE, 7, np.arange(48))


def test_machines_with_different_batches_group_by_the_first_ones():
    from transformers.trainer_pt_utils import LengthGroupedSampler

    orders = [BatchOrder(DataLoader(DATA, 4, sampler=LengthGroupedSampler(n, lengths=DATA)), 1) for n in (2, 4)]
    orders[1].follow(orders[0].style)
    assert orders[0].at(RECIPE, 7, np.arange(48)) == orders[1].at(RECIPE, 7, np.arange(48))


@pytest.mark.parametrize("name", ["BatchSamplerShard", "LengthGroupedSampler"])
def test_a_scripts_own_sampler_may_have_the_name_of_a_librarys(name):
    order = BatchOrder(DataLoader(range(4), batch_sampler=type(name, (list,), {})([[3, 2], [1, 0]])), 1)
    order.check(0, at_least=2)
    assert (order.style, order.first(2)) == ("", [[3, 2], [1, 0]])
