"""Gives a worker two states of the global random generators, on the host and on the model's accelerators.

The *common* state is the same on all workers. It draws the order of the examples, and whatever the script draws
between two passes over its loader, such as the next split. The worker's *own* state draws augmentations and dropout.
While a worker repeats a batch, it *borrows* the state that it had then, and afterwards its own state continues.

A loop without a loader may shuffle its examples within any batch. Its workers therefore *share* each batch's draws:
they seed their own states by the batch's place in the loop.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property
from typing import Any, NamedTuple

import torch

from anabranch.identity.disclosure.keys import script_key
from anabranch.workers.data_order import derive_seed, global_states, reseed_globals, set_global_states
from anabranch.workers.sampling.generators import PrivateGenerators, seeded_states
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
        self._unshared: RandomState | None = None  # the own state, while the draws are shared
        self._other = PrivateGenerators(derive_seed(common_seed, "common"))
        self._other_accelerators = self._seeded_accelerators(derive_seed(common_seed, "common"))
        self._common_seed = common_seed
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

    @property
    def are_shared(self) -> bool:
        return self._unshared is not None

    def share(self, place: tuple[int, int] | None) -> None:
        """Draw what all workers draw at this place in the loop. With None, the worker's own draws continue."""
        if not self._is_own:
            return
        self.give_back()
        if place is not None:
            self._unshared = self._unshared or self.state()
            self._seed_by(place)
        elif self._unshared is not None:
            self._set(self._unshared)
            self._unshared = None

    @contextmanager
    def apart(self, place: object) -> Iterator[None]:
        """Within the block, draw what any worker draws for this place. Afterwards, the earlier draws continue."""
        with self.undone():
            self._seed_by(place)
            yield

    def _seed_by(self, place: object) -> None:
        seed = derive_seed(self._secret, place)
        self._set(RandomState(seeded_states(seed), self._seeded_accelerators(seed)))

    @cached_property
    def _secret(self) -> str:
        """The host knows the common seed, but not the script's key."""
        return script_key().digest(self._common_seed)

    def _seeded_accelerators(self, seed: int) -> list[Any]:
        if not self._accelerators:
            return []
        with self.undone():
            torch.manual_seed(seed)  # Not every kind of device has a `torch.Generator`.
            return self._accelerator_states()

    def renew(self) -> None:
        """Move the own state on, which the draws of a repetition do not."""
        if self._is_own and self._lent is None:
            reseed_globals(0)

    def state(self) -> RandomState:
        """Reading an accelerator's state does not wait for it."""
        return RandomState(global_states(), self._accelerator_states())

    def _accelerator_states(self) -> list[Any]:
        return [module.get_rng_state(device) for module, device in self._accelerators]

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
        self._set_accelerators(state.accelerators)

    def _set_accelerators(self, states: list[Any]) -> None:
        for (module, device), of_device in zip(self._accelerators, states, strict=True):
            module.set_rng_state(of_device, device)

    def _swap(self) -> None:
        self.give_back()
        self._other.swap()
        in_force = self._accelerator_states()
        self._set_accelerators(self._other_accelerators)
        self._other_accelerators = in_force
        self._is_own = not self._is_own

    def _keep_common_state(self) -> None:
        self.use_common()
        self._last_common_states = global_states()
