"""One call of a module, as a batch's record keeps it."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch.utils._pytree import tree_flatten, tree_leaves, tree_unflatten

from anabranch.frontends.every_step.turns.draws import RandomState

MAX_COPIED_BYTES = 1 << 24  # A larger output, such as an LLM's logits, is kept without a copy.
ANCHOR = "_anabranch_anchor"  # This attribute marks the leaf at which the graph of a repeated output ends.
_PLAIN = (int, float, str, type(None), torch.dtype, torch.device)


class CallSignature(NamedTuple):
    """What two calls must have in common for one to repeat the other."""

    function: object
    is_training: bool
    has_gradients: bool
    shapes: tuple[Any, ...]


def signature_of(function: object, is_training: bool, inputs: list[Any]) -> CallSignature:
    tensors = (tensor for tensor in inputs if isinstance(tensor, torch.Tensor) and not tensor.is_nested)
    shapes = tuple((tensor.shape, tensor.dtype) for tensor in tensors)
    return CallSignature(function, is_training, torch.is_grad_enabled(), shapes)


def inputs_of(arguments: Any) -> list[Any]:
    return tree_leaves(arguments)


def can_be_compared(inputs: list[Any]) -> bool:
    """Whether the inputs are tensors and plain values, so that equal ones give a frozen module the same work."""
    tensors = [one for one in inputs if _is_dense(one)]
    return bool(tensors) and all(_is_dense(one) or isinstance(one, _PLAIN) for one in inputs)


class RecordedCall:
    """The output of a call, and the state of the random generators after it.

    The output of a frozen module is data, which the script may be preparing for a later batch. Such a call therefore
    keeps its inputs too, and is repeated only for equal ones.
    """

    def __init__(
        self, signature: CallSignature, inputs: list[Any], output: Any, random_state: RandomState, *, is_frozen: bool
    ) -> None:
        leaves, self._structure = tree_flatten(output)
        self.signature = signature
        self.random_state = random_state
        self._inputs = [_copied(one) for one in inputs] if is_frozen else None
        self._needs_gradient = [isinstance(leaf, torch.Tensor) and leaf.requires_grad for leaf in leaves]
        self._is_new = [not any(leaf is one for one in inputs) for leaf in leaves]
        self._leaves = [_kept(leaf) for leaf in leaves]

    @property
    def bytes(self) -> int:
        kept = [*self._leaves, *(self._inputs or ())]
        return sum(tensor.numel() * tensor.element_size() for tensor in kept if isinstance(tensor, torch.Tensor))

    def matches(self, signature: CallSignature, inputs: list[Any]) -> bool:
        if signature != self.signature:
            return False
        if self._inputs is None:
            return True
        return len(inputs) == len(self._inputs) and all(map(_are_equal, inputs, self._inputs))

    def has_produced(self, value: Any) -> bool:
        """Whether the value is a tensor of activations that this call has computed."""
        if self._inputs is not None or not _is_dense(value) or not value.is_floating_point() or value.numel() < 2:
            return False
        outputs = (leaf for leaf, is_new in zip(self._leaves, self._is_new, strict=True) if is_new)
        return any(_are_equal(value, output) for output in outputs) and bool(value.any())

    def output(self) -> Any:
        """Return a new copy, since the script may change it in place."""
        leaves = map(repeated, self._leaves, self._needs_gradient)
        return tree_unflatten(list(leaves), self._structure)


def repeated(value: Any, needs_gradient: bool) -> Any:
    """Return a copy of a tensor. If it needs a gradient, its graph ends at once, and reaches no weight."""
    if not isinstance(value, torch.Tensor):
        return value
    if not needs_gradient:
        return value.clone()
    anchor = torch.zeros((), dtype=value.dtype, device=value.device, requires_grad=True)
    setattr(anchor, ANCHOR, True)
    with torch.enable_grad():
        return value + anchor


def needs_gradient(output: Any) -> bool:
    return any(isinstance(leaf, torch.Tensor) and leaf.requires_grad for leaf in tree_leaves(output))


def _is_dense(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.layout == torch.strided and not value.is_nested


def _copied(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return value.detach().clone()
    return value


def _kept(value: Any) -> Any:
    if isinstance(value, torch.Tensor) and value.numel() * value.element_size() > MAX_COPIED_BYTES:
        return value.detach()
    return _copied(value)


def _are_equal(value: Any, other: Any) -> bool:
    """Comparing two tensors of one shape waits for their device."""
    if _is_dense(value) and _is_dense(other):
        is_alike = (value.shape, value.dtype, value.device) == (other.shape, other.dtype, other.device)
        return is_alike and torch.equal(value, other)
    return isinstance(value, _PLAIN) and isinstance(other, _PLAIN) and value == other
