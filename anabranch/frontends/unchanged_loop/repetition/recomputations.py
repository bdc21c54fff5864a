"""Answers the calls that an activation checkpoint in the loop makes again during the backward pass.

A checkpoint expects its second run to save the same tensors as its first, so both are repeated or both are real.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from anabranch.frontends.unchanged_loop.evidence.obstacles import Evidence
from anabranch.frontends.unchanged_loop.patches.eager import outside_graphs
from anabranch.frontends.unchanged_loop.patches.module_calls import Interceptor
from anabranch.frontends.unchanged_loop.repetition.recorded_calls import CallSignature, RecordedCall, inputs_of
from anabranch.frontends.unchanged_loop.structures import tensors_in


class Recomputations:
    """Answers the module calls that an activation checkpoint repeats during the backward pass."""

    def __init__(self, evidence: Evidence) -> None:
        self._evidence = evidence
        self._answers: dict[CallSignature, RecordedCall | None] = {}  # It is None if any such call was real.
        self._reentrant: set[Interceptor] = set()  # These modules have run within an autograd function.
        self._is_in_checkpoint = False
        self._eager_answer = outside_graphs(self._answer)

    def is_checkpointed(self, token: Interceptor, arguments: Any) -> bool:
        """Whether a call trains although it has no gradients, as in the first run of a reentrant checkpoint."""
        # Unlike `no_grad`, an autograd function also switches the forward mode off.
        if torch.is_grad_enabled() or torch._C._is_fwd_grad_enabled() or torch.is_inference_mode_enabled():
            self._is_in_checkpoint = False
        elif self._is_in_checkpoint or any(tensor.requires_grad for tensor in tensors_in(arguments)):
            self._is_in_checkpoint = True
            self._reentrant.add(token)
        return self._is_in_checkpoint

    def note_call(self, signature: CallSignature, answer: RecordedCall | None) -> None:
        signature = signature._replace(has_gradients=True)
        if answer is None or signature not in self._answers:
            self._answers[signature] = answer

    def end_forward(self) -> None:
        self._is_in_checkpoint = False

    def end_batch(self) -> None:
        self.end_forward()
        self._answers.clear()

    def on_call(self, token: Interceptor, module: torch.nn.Module, call: Callable[[], Any], arguments: Any) -> Any:
        result = self._eager_answer(token, module, arguments)
        return call() if result is None else result.output

    def _answer(self, token: Interceptor, module: torch.nn.Module, arguments: Any) -> Any:
        with self._evidence.guarding("repeating a checkpoint"):
            is_reentrant = type(torch._C._current_autograd_node()).__name__ == "CheckpointFunctionBackward"
            # Another function, as of a reversible layer, may ask for the gradients of the module's weights.
            if token.is_inner or (token in self._reentrant and not is_reentrant):
                token.has_side_effects = True
                return None
            inputs = inputs_of(token, module.training, arguments)
            recorded = self._answers.get(inputs.signature)
            if recorded is not None:
                return recorded.output(inputs.tensors, adds_graph=is_reentrant)
        return None
