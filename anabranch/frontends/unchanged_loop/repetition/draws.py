"""Gives a worker two states of the host's global random generators.

The *common* state is the same on all workers. It draws the order of the examples, and whatever the script draws
between two passes over its loader, such as the next split. The worker's *own* state draws augmentations and dropout.
While a worker repeats a batch, it *borrows* the state that it had then, and afterwards its own state continues.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

import torch

from anabranch.workers.data_order import derive_seed, global_states, reseed_globals, set_global_states
from anabranch.workers.sampling.generators import PrivateGenerators
from anabranch.workers.session.generators import training_draws


class RandomState(NamedTuple):
    """The states of the global generators, and of those of the model's accelerators."""

    cpu: tuple[Any, Any, Any]
    accelerators: list[Any]


class RandomStates:
    """Switches the random generators between this worker's state (at first) and a common one (after `stack`)."""

    def __init__(
        self, common_seed: int, data_seed: int, stack: ExitStack, accelerators: Iterable[torch.device] = ()
    ) -> None:
        modules = [(torch.get_device_module(device), device) for device in accelerators]
        self._accelerators = [(module, device) for module, device in modules if hasattr(module, "get_rng_state")]
        self._lent: RandomState | None = None  # the own state, while another is borrowed
        self._other = PrivateGenerators(derive_seed(common_seed, "common"))
        self._is_own = True
        self._last_common_states = global_states()
        stack.callback(lambda: set_global_states(self._last_common_states))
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
        """Use the state that all workers have in common during the block."""
        was_own = self._is_own
        self.use_common()
        try:
            yield
        finally:
            if was_own:
                self.use_own()

    def renew(self) -> None:
        """Move the own state on, which the draws of a repetition do not."""
        if self._is_own and self._lent is None:
            reseed_globals(0)

    def state(self) -> RandomState:
        """Reading an accelerator's state does not wait for it."""
        accelerators = [module.get_rng_state(device) for module, device in self._accelerators]
        return RandomState(global_states(), accelerators)

    @contextmanager
    def undone(self) -> Iterator[None]:
        """Undo the draws of the block."""
        state = self.state()
        try:
            yield
        finally:
            self._set(state)

    def borrow(self, state: RandomState) -> bool:
        """Set this state until `give_back`, unless the common one is in force. Return whether it was set."""
        if self._is_own:
            self._lent = self._lent or self.state()
            self._set(state)
        return self._is_own

    def advance(self, state: RandomState) -> None:
        """Replace the borrowed state, if there is one."""
        if self._lent is not None:
            self._set(state)

    def give_back(self) -> None:
        if self._lent is not None:
            self._set(self._lent)
            self._lent = None

    def _set(self, state: RandomState) -> None:
        set_global_states(state.cpu)
        for (module, device), of_device in zip(self._accelerators, state.accelerators, strict=True):
            module.set_rng_state(of_device, device)

    def _swap(self) -> None:
        self.give_back()
        self._other.swap()
        self._is_own = not self._is_own

    def _keep_common_state(self) -> None:
        self.use_common()
        self._last_common_states = global_states()
