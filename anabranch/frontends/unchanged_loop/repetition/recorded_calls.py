"""One call of a module, as a batch's record keeps it. Its tensors wait in host memory, unless they are tiny."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from functools import cache, partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils._pytree import tree_leaves

from anabranch.frontends.unchanged_loop.repetition.call_results import CallResult
from anabranch.frontends.unchanged_loop.repetition.draws import RandomState
from anabranch.frontends.unchanged_loop.structures import PLAIN, is_dense, tensors_in, with_tensors

MAX_DEVICE_ELEMENTS = 128  # A GPU's smallest allocation holds so many.
ANCHOR = "_anabranch_anchor"  # This attribute marks the leaf that stands for the weights behind a repeated output.


class CallSignature(NamedTuple):
    """What two calls must have in common for one to repeat the other."""

    function: object
    is_training: bool
    has_gradients: bool
    names: tuple[str, ...]
    shapes: tuple[Any, ...]
    options: tuple[Any, ...]
    numbers: tuple[Any, ...]

    @property
    def without_numbers(self) -> CallSignature:
        return self._replace(numbers=())


class CallInputs(NamedTuple):
    """A call's arguments. They `are_known` if they consist of dense tensors and plain values."""

    signature: CallSignature
    tensors: list[torch.Tensor]
    are_known: bool


def inputs_of(function: object, is_training: bool, arguments: tuple[Any, dict[str, Any]]) -> CallInputs:
    """Describe a call's arguments by their tensors, and by the signature that a matching record must have."""
    leaves = tree_leaves(arguments)
    tensors = tensors_in(arguments)
    shapes = tuple((tensor.shape, tensor.dtype, tensor.device) for tensor in tensors if not tensor.is_nested)
    options = tuple(float if _is_number(leaf) else leaf for leaf in leaves if isinstance(leaf, PLAIN))
    numbers = tuple(filter(_is_number, leaves))
    names = tuple(arguments[1])
    signature = CallSignature(function, is_training, torch.is_grad_enabled(), names, shapes, options, numbers)
    are_known = bool(tensors) and all(is_dense(leaf) or isinstance(leaf, PLAIN) for leaf in leaves)
    return CallInputs(signature, tensors, are_known)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float | np.number) and not isinstance(value, bool | Enum)


class RecordedCall:
    """The output of a call, and the state of the random generators after it.

    Attributes:
        is_frozen: Whether the output is data, which the script may be preparing for a later batch.
        key: It is the same for the calls at the same place in different batches.
        omitted: The places of the outputs whose values are not kept. A repetition gets zeros there.
        has_reached_loss: Whether the output was seen to reach a backward pass.
    """

    def __init__(
        self,
        inputs: CallInputs,
        key: int,
        output: CallResult,
        random_state: RandomState,
        *,
        is_frozen: bool,
        keeps_inputs: bool,
        omitted: Sequence[int],
    ) -> None:
        """Raises whatever `copy.deepcopy` does for an output that cannot be copied."""
        self.signature = inputs.signature
        self.random_state = random_state
        self.is_frozen = is_frozen
        self.key = key
        self.omitted = omitted
        self.has_reached_loss = False
        self.bytes = 0
        self._originals: dict[int, tuple[torch.device, bool]] = {}  # the device, and whether it needs a gradient
        unwanted = {id(output.tensors[place]) for place in omitted}
        self._output = with_tensors(output, lambda one: self._keep(one, has_values=id(one) not in unwanted))
        self._inputs = [self._keep(tensor) for tensor in inputs.tensors] if keeps_inputs else None

    def _keep(self, tensor: torch.Tensor, *, has_values: bool = True) -> torch.Tensor:
        if has_values:
            is_tiny = tensor.numel() <= MAX_DEVICE_ELEMENTS
            kept = _copied(tensor.detach(), tensor.device if is_tiny else torch.device("cpu"))
            self.bytes += tensor.numel() * tensor.element_size()
        else:
            kept = tensor.new_zeros(()).expand(tensor.shape)
        self._originals[id(kept)] = (tensor.device, tensor.requires_grad)
        return kept

    def has_inputs(self, inputs: CallInputs) -> bool:
        """Compare their values, which waits for the device."""
        if self._inputs is None or not inputs.are_known:
            return False
        pairs = zip(inputs.tensors, self._inputs, strict=True)
        return all(torch.equal(tensor, kept.to(tensor.device)) for tensor, kept in pairs)

    def output(self, behind: list[torch.Tensor], *, adds_graph: bool = False) -> Any:
        """Return a new copy, since the script may change it in place. Its graph leads to the tensors `behind`."""
        link = cache(partial(link_to, behind))

        def restored(kept: torch.Tensor) -> torch.Tensor:
            device, needs_gradient = self._originals.get(id(kept), (kept.device, False))
            needs_gradient |= adds_graph and kept.is_floating_point()
            copy = _copied(kept, device)
            return attached(copy, link()) if needs_gradient else copy

        return with_tensors(self._output, restored)


def _copied(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Only the device reads a downloaded tensor, in the order of its stream. On MPS, that is not known to be safe."""
    is_asynchronous = is_dense(tensor) and "mps" not in (tensor.device.type, device.type)
    return tensor.to(device, non_blocking=is_asynchronous, copy=True)


class _ZeroGradient(torch.autograd.Function):
    """Returns the tensor in `holder`, as if it depended on the others and had a gradient of zero by them."""

    @staticmethod
    def forward(ctx: Any, holder: list[torch.Tensor], *others: torch.Tensor) -> torch.Tensor:
        ctx.others = [(other.shape, other.dtype, other.device) for other in others]
        return holder[0]

    @staticmethod
    def backward(ctx: Any, *_: Any) -> Any:
        return None, *(torch.zeros(shape, dtype=dtype, device=device) for shape, dtype, device in ctx.others)


def link_to(tensors: list[torch.Tensor]) -> torch.Tensor:
    """Return a scalar whose backward pass continues at these tensors, which may come from a real forward pass.

    Each gets a node of its own, so that their zeros need not exist all at once.
    """
    anchor = torch.zeros((), device="cpu", requires_grad=True)
    setattr(anchor, ANCHOR, True)
    needy = [tensor for tensor in tensors if tensor.requires_grad and is_dense(tensor)]
    links = [attached(torch.zeros((), device=tensor.device), tensor) for tensor in needy]
    return attached(torch.zeros((), device="cpu"), anchor, *links)


def attached(tensor: torch.Tensor, *others: torch.Tensor) -> torch.Tensor:
    with torch.enable_grad():
        result: torch.Tensor = _ZeroGradient.apply([tensor], *others)
    return result
