"""Tells a forward hook that collects something from one that only changes an output. A repetition runs neither."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch

from anabranch.frontends.unchanged_loop.evidence.effects import READOUTS, OperationEffects, apart_from, following
from anabranch.frontends.unchanged_loop.evidence.obstacles import Evidence
from anabranch.frontends.unchanged_loop.patches.module_calls import Interceptor, wrap_hooks
from anabranch.frontends.unchanged_loop.patches.operations import observed_by, unobserved
from anabranch.frontends.unchanged_loop.structures import tensors_in


class HookCheck:
    """Watches the script's hooks during one call. Call `end_call` after that, and `end_batch` after its batch."""

    def __init__(self, token: Interceptor, module: torch.nn.Module, evidence: Evidence, stack: ExitStack) -> None:
        self._token = token
        self._evidence = evidence
        self._handled: list[weakref.ref[torch.Tensor]] = []  # The hooks have got or made these.
        wrap_hooks(module, self._run, stack)

    def _run(self, hook: Callable[..., Any], *args: Any) -> Any:
        if torch.compiler.is_compiling():
            self._token.has_side_effects = True
            return hook(*args)
        given = tensors_in(args)
        made: list[weakref.ref[torch.Tensor]] = []

        def follow(operation: OperationEffects) -> None:
            if operation.name in READOUTS or apart_from([*given, *_alive(made)], operation.targets):
                self._token.has_side_effects = True
            new = operation.made if apart_from([*given, *_alive(made)], operation.inputs[:1]) else operation.outputs
            made.extend(weakref.ref(one) for one in new if not any(one is other for other in given))

        with observed_by(following(self._evidence, follow)):
            result = hook(*args)
        with unobserved():
            if result is None and _alive(made):
                self._token.has_side_effects = True
            activations = [*tensors_in(args[-1]), *(tensor for tensor in given if tensor.requires_grad)]
            self._handled += [*made, *map(weakref.ref, activations)]
        return result

    def end_call(self, public: list[torch.Tensor]) -> list[torch.Tensor]:
        """Return the tensors without a graph that only a hook could give the script, unlike the `public` ones."""
        handled = _alive(self._handled)
        leaves = [tensor for tensor in handled if tensor.is_leaf and tensor.requires_grad]  # The graph keeps these.
        private = apart_from([*public, *leaves], handled)
        self._handled = list(map(weakref.ref, private))
        return [tensor for tensor in private if not tensor.requires_grad]

    def end_batch(self) -> None:
        """The backward pass has freed whatever no hook has kept."""
        self._token.has_side_effects |= bool(_alive(self._handled))


def _alive(references: list[weakref.ref[torch.Tensor]]) -> list[torch.Tensor]:
    return [tensor for reference in references if (tensor := reference()) is not None]
