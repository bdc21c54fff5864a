"""Nobody who knows a launch's seed and a worker's name can repeat the draws of an unseeded training."""

import os
import random
import sys
from contextlib import contextmanager
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

from anabranch.frontends.huggingface.own_seed import note_seed
from anabranch.hook.startup import sitecustomize
from anabranch.identity.script import Script
from anabranch.workers.data_order import restored_globals
from anabranch.workers.session import generators
from anabranch.workers.session.generators import new_data_seed, reseed_unseeded, training_draws

SEEDS = {
    "random": lambda: random.seed(7),
    "numpy": lambda: np.random.seed(7),
    "torch": lambda: torch.manual_seed(7),
}


def set_bit_generator(bit_generator):
    """NumPy has this function from 1.24."""
    np.random.mtrand._rand.__init__(bit_generator)


@contextmanager
def launched(*seeded):
    """Put the generators into the state of a launched script that has seeded some of them."""
    bit_generator = np.random.get_bit_generator()
    with restored_globals(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(sitecustomize, "_common_seed", "one launch")
        patch.setattr(sitecustomize, "_first_seeds", {})
        patch.setattr(sys, "anabranch_first_seeds", sitecustomize._first_seeds, raising=False)
        patch.setattr(random, "seed", random.seed)
        patch.setattr(generators, "default_seeds", set())
        patch.setenv(sitecustomize.IN_TRAINING, "")
        set_bit_generator(np.random.MT19937())
        for module in (random, np.random, torch):
            sitecustomize._seed(module)
        for name in seeded:
            SEEDS[name]()
        try:
            yield
        finally:
            set_bit_generator(bit_generator)


def drawn():
    return {"random": random.random(), "numpy": np.random.random(), "torch": torch.rand(4).tolist()}


def repeated(first, second):
    return {name for name in first if first[name] == second[name]}


@pytest.mark.parametrize("reseed", [True, False])
@pytest.mark.parametrize("seeded", [(), ("torch",), ("numpy", "torch"), tuple(SEEDS)], ids=str)
def test_only_what_the_script_has_seeded_is_repeated_in_any_stage(seeded, reseed):
    def run():
        draws = []
        with launched(*seeded):
            for _ in range(2):
                draws.append(drawn())
                with training_draws(1, reseed=reseed):
                    draws.append(drawn())
        return draws

    assert list(map(repeated, run(), run(), strict=True)) == [set(SEEDS), set(seeded)] * 2


@pytest.mark.skipif(torch.__version__ < "2.13", reason="`torch.randint` draws other numbers in older releases")
def test_a_seeded_script_draws_what_it_drew_in_release_0_12():
    with launched(*SEEDS), training_draws(new_data_seed("a", 0, (0, 1))):
        numbers = (random.getrandbits(32), np.random.randint(2**31), torch.initial_seed())
    assert numbers == (3714530544, 1898947339, 993652035)


def test_a_site_stays_unpredictable_after_its_training():
    def after():
        with launched():
            with training_draws(1, own_data=True):
                pass
            return drawn()

    assert not repeated(after(), after())


@pytest.mark.parametrize("seeded", [(), ("torch",), tuple(SEEDS)], ids=str)
def test_an_independent_loop_repeats_only_what_it_has_seeded(seeded):
    def run():
        with launched(*seeded):
            reseed_unseeded(1)
            return drawn()

    assert repeated(run(), run()) == set(seeded)


def test_ranks_that_were_given_one_drawn_seed_still_agree():
    def run(data_seed):
        with launched():
            torch.manual_seed(2**40)
            reseed_unseeded(data_seed)
            return drawn()["torch"]

    assert run(1) == run(1) != run(2)


def test_the_processes_that_a_training_starts_are_not_seeded():
    with launched():
        with training_draws(1):
            assert sitecustomize._claim_seed({"draw": 5}) == ""
        assert sitecustomize.IN_TRAINING not in os.environ, "the next stage may be a subprocess"


@pytest.mark.parametrize(
    ("seeded", "trainers_seed", "is_repeated"),
    [((), None, False), ((), 42, False), ((), 1, True), (("torch",), None, True), (("torch",), 42, True)],
)
def test_the_data_seed_is_secret_unless_the_script_has_chosen_a_seed(seeded, trainers_seed, is_repeated):
    class Trainer:
        args = SimpleNamespace(seed=trainers_seed, process_index=0)

    with launched(*seeded):
        if trainers_seed is not None:
            note_seed(lambda: torch.manual_seed(trainers_seed), Trainer())
        assert (len({new_data_seed("a", 0) for _ in range(3)}) == 1) == is_repeated


def test_a_site_does_not_tell_the_host_the_seed_that_torch_has_drawn():
    assert Script(DataLoader(range(4)), 1, own_data=True, seed=12345, is_seeded=False).order_seed == 0
