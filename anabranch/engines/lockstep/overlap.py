"""Finds the fragments of a gradient that are complete while a step's last backward pass computes the others."""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from operator import is_
from typing import Any

import torch

from anabranch.engines.lockstep.gradients import Gradients
from anabranch.workers.model.devices import is_out_of_memory


class _Seal:
    """Shows whether the gradients of some parameters are still those that they had at its creation."""

    def __init__(self, parameters: Sequence[torch.nn.Parameter]) -> None:
        self._parameters = parameters
        self._gradients = [parameter.grad for parameter in parameters]
        self._versions, self._norms = self._read()

    def _read(self) -> tuple[list[int], torch.Tensor]:
        """Unlike a tensor's version, its norm also shows a write through `.data`. An overflow equals itself."""
        present = [gradient for gradient in self._gradients if gradient is not None]
        if not present:
            return [], torch.zeros(0)
        norms = [norm.to(present[0].device) for norm in torch._foreach_norm(present)]
        return [gradient._version for gradient in present], torch.stack(norms).nan_to_num()

    @property
    def is_intact(self) -> bool:
        if not all(map(is_, self._gradients, (parameter.grad for parameter in self._parameters), strict=True)):
            return False
        versions, norms = self._read()
        return versions == self._versions and torch.equal(norms, self._norms)


class Overlap:
    """Sends each fragment as soon as a backward pass has reached all of its parameters.

    A script may change a gradient after that, as by a second pass or by hand. The first pass is therefore only
    watched, and every pass is checked. After one change, no fragment is sent early again.

    Attributes:
        is_safe: Whether every gradient so far has stayed as it was when its fragment seemed complete.
    """

    def __init__(self, gradients: Gradients) -> None:
        self.is_safe = True
        self._gradients = gradients
        self._has_evidence = False
        self._lock = threading.Lock()  # Each GPU has its own thread of autograd.
        self._awaited: list[set[int]] = []  # for each fragment, the parameters that the pass has yet to reach
        self._unsealed: set[int] = set()  # parameters
        self._seals: list[_Seal] = []
        self._sent_at: dict[int, float] = {}  # by fragment
        self._ended_at = 0.0

    @property
    def sent(self) -> set[int]:
        """The fragments that the pass of the current deal has sent."""
        return set(self._sent_at)

    @property
    def leads_s(self) -> list[float]:
        """How long before the end of that pass each of them was sent."""
        return [self._ended_at - sent_at for sent_at in self._sent_at.values()]

    def forget(self) -> None:
        """Begin another deal, of which nothing is sent yet."""
        self._sent_at = {}

    @contextmanager
    def during_pass(self, send: Callable[[int], None]) -> Iterator[None]:
        """Call `send` with each fragment that the block completes. Those are void unless it ends with `is_safe`."""
        if not self.is_safe or len(self._gradients.sizes) == 1:
            yield
            return
        try:
            with ExitStack() as hooks:
                self._watch(send, hooks)
                yield
            self._ended_at = time.monotonic()
            with torch.no_grad():
                self.is_safe &= all(seal.is_intact for seal in self._seals)
            self._has_evidence |= bool(self._seals)
        finally:
            self._seals = []  # They would keep the memory of the gradients.

    def _watch(self, send: Callable[[int], None], hooks: ExitStack) -> None:
        parameters = self._gradients.parameters
        trained = {number for number, parameter in enumerate(parameters) if parameter.requires_grad}
        self._awaited = [members & trained for members in self._gradients.members]
        self._unsealed = set(range(len(parameters)))  # The forward pass may still unfreeze some.
        fragments = defaultdict[int, list[int]](list)  # by parameter
        for index, members in enumerate(self._awaited):
            for number in members:
                fragments[number].append(index)
        outside_graphs: Any = torch.compiler.disable
        reached = outside_graphs(self._reached)
        for number, indices in fragments.items():
            parameter: Any = parameters[number]
            hooks.enter_context(parameter.register_post_accumulate_grad_hook(partial(reached, send, number, indices)))

    def _reached(self, send: Callable[[int], None], number: int, indices: list[int], parameter: torch.Tensor) -> None:
        """The pass has added to the gradient of this parameter, which lies in these fragments."""
        if parameter.grad is None or parameter.grad.is_sparse:  # A sparse gradient needs another codec.
            return
        with self._lock:
            for index in (index for index in indices if number in self._awaited[index]):
                self._awaited[index].remove(number)
                if not self._awaited[index]:
                    self._complete(index, send)

    @torch.no_grad()
    def _complete(self, index: int, send: Callable[[int], None]) -> None:
        try:
            if unsealed := self._gradients.members[index] & self._unsealed:
                self._seals.append(_Seal([self._gradients.parameters[number] for number in unsealed]))
                self._unsealed -= unsealed
            if self._has_evidence:
                send(index)
                self._sent_at[index] = time.monotonic()
        except RuntimeError as error:  # The fragment is then sent after the pass, which frees its activations.
            if not is_out_of_memory(error):
                raise
