"""Gives a worker two states of the host's global random generators.

The *common* state is the same on all workers. It draws the order of the examples, and whatever the script draws
between two passes over its loader, such as the next split. The worker's *own* state draws augmentations and dropout.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import numpy as np
import torch

from anabranch.workers.data_order import derive_seed
from anabranch.workers.sampling.generators import PrivateGenerators
from anabranch.workers.session.generators import training_draws


class RandomStates:
    """The own state is in force at first, and the common one after `stack` has closed."""

    def __init__(self, common_seed: int, data_seed: int, stack: ExitStack) -> None:
        self._other = PrivateGenerators(derive_seed(common_seed, "common"))
        self._is_own = True
        self._last_states = (random.getstate(), np.random.get_state(), torch.get_rng_state())
        stack.callback(self._continue_in_common)
        stack.enter_context(training_draws(data_seed))
        stack.callback(self._keep_common_state)

    def use_own(self) -> None:
        if not self._is_own:
            self._swap()

    def use_common(self) -> None:
        if self._is_own:
            self._swap()

    @contextmanager
    def in_common(self) -> Iterator[None]:
        was_own = self._is_own
        self.use_common()
        try:
            yield
        finally:
            if was_own:
                self.use_own()

    def _swap(self) -> None:
        self._other.swap()
        self._is_own = not self._is_own

    def _keep_common_state(self) -> None:
        self.use_common()
        self._last_states = (random.getstate(), np.random.get_state(), torch.get_rng_state())

    def _continue_in_common(self) -> None:
        python_state, numpy_state, torch_state = self._last_states
        random.setstate(python_state)
        np.random.set_state(numpy_state)
        torch.set_rng_state(torch_state)
