"""Reads from a loss's autograd graph how it combines the examples of a batch.

The walk begins at the loss, and follows the arithmetic on scalars up to each reduction. For a VAE's
`mse_loss(x, y) + 0.001 * divergence.sum()`, it finds a mean and a sum. A slice would halve only the second.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from enum import Enum, auto
from itertools import islice
from typing import Any

import torch

from anabranch.frontends.unchanged_loop.tracking.graphs import nodes_behind

_MEAN = 1  # as in `torch.nn._reduction`
_SUM = 2
_ARITHMETIC = ("Add", "Sub", "Rsub", "Mul", "Neg", "ToCopy", "Clone", "View", "Squeeze", "Unsqueeze", "Alias")
_SCALING = ("Mul", "Div")
_COLLECTING = ("Stack", "Cat")


class LossTerm(Enum):
    """The kinds of term that a loss adds up."""

    MEAN = auto()
    SUM = auto()
    DIVIDED_SUM = auto()  # It is a mean if its divisor counts the examples, and a sum if that is a constant.
    WEIGHTED_MEAN = auto()  # Its divisor depends on the batch's content, as with class weights or a Dice score.
    COMPILED = auto()  # It may be any of these, and so may a custom function.
    PENALTY = auto()  # It depends on one parameter alone.


def terms_of(loss: torch.Tensor, examples: int) -> set[LossTerm]:
    """Return the kinds of term in the loss of so many examples."""
    terms: set[LossTerm] = set()
    for node, scalings in _term_nodes(loss):
        terms.update(_term_at(node, examples, is_divided=bool(_divisions(scalings))))
    return terms


def divisors_of(loss: torch.Tensor) -> list[float]:
    """Return what each mean or sum in the loss is divided by, such as its tokens. This may wait for the device."""
    divisors = []
    for node, scalings in _term_nodes(loss):
        if _reduction(node) == _SUM:
            divisions = _divisions(scalings)
            divisors.append(math.prod(float(torch.as_tensor(one._saved_other).sum()) for one in divisions))
        elif _reduction(node) == _MEAN and _operation(node).startswith("NllLoss"):
            divisors.append(float(node._saved_total_weight))
        elif _operation(node) == "Mean":
            divisors.append(math.prod(node._saved_self_sym_sizes))
        elif _reduction(node) == _MEAN and hasattr(node, "_saved_self"):
            divisors.append(node._saved_self.numel())
    return divisors


def factors_of(loss: torch.Tensor) -> list[float]:
    """Return the constants that multiply each sum in the loss, or its terms. This may wait for the device.

    A script may divide its tokens' losses by their number before it sums them, or multiply by the reciprocal.
    Powers of two are left out, since a gradient scaler changes its factor by those.
    """
    factors = []
    for node, scalings in _term_nodes(loss):
        if _reduction(node) == _SUM:
            constants = map(_constant_of, [*scalings, *_scalings_before(node)])
            factors += [math.frexp(one.abs().max())[0] for one in constants if one is not None and one.numel()]
    return factors


def _scalings_before(node: Any) -> Iterator[Any]:
    """Yield the multiplications and divisions between a sum and the losses that it adds up."""
    while len(earlier := [one for one, _ in node.next_functions if one is not None]) == 1:
        [node] = earlier
        if _operation(node) in _SCALING:
            yield node
        elif _operation(node) not in _ARITHMETIC and _reduction(node) != _SUM:
            return


def _constant_of(node: Any) -> torch.Tensor | None:
    """Return the operand of a multiplication or a division that has no gradient, if there is one."""
    first, second = (*(one for one, _ in node.next_functions), None)[:2]
    if second is None:
        return torch.as_tensor(node._saved_other).float()
    return node._saved_self.float() if first is None else None


def _divisions(scalings: tuple[Any, ...]) -> list[Any]:
    return [node for node in scalings if _operation(node) == "Div"]


def _term_nodes(loss: torch.Tensor) -> Iterator[tuple[Any, tuple[Any, ...]]]:
    """Yield the node of each term, and the multiplications and divisions between it and the loss."""
    waiting: list[tuple[Any, tuple[Any, ...]]] = [(loss.grad_fn, ())]
    seen = set()
    while waiting:
        node, scalings = waiting.pop()
        key = node, bool(_divisions(scalings))
        if node is None or key in seen:
            continue
        seen.add(key)
        operation = _operation(node)
        if operation == "Mul" or (operation == "Div" and not _has_variable_divisor(node)):
            waiting += [(earlier, (*scalings, node)) for earlier in _inputs(node)]
        elif operation in _ARITHMETIC or _reduces_scalars(node):
            waiting += [(earlier, scalings) for earlier in _inputs(node)]
        else:
            yield node, scalings


def _reduction(node: Any) -> int | None:
    return getattr(node, "_saved_reduction", {"Mean": _MEAN, "Sum": _SUM}.get(_operation(node)))


def _operation(node: Any) -> str:
    name: str = node.name()
    return name.rpartition("::")[2].partition("Backward")[0]


def _inputs(node: Any) -> list[Any]:
    inputs = [earlier for earlier, _ in node.next_functions]
    if _reduces_scalars(node) and _operation(inputs[0]) in _COLLECTING:
        return _inputs(inputs[0])
    return inputs


def _reduces_scalars(node: Any) -> bool:
    """Whether it sums or averages a single term, or a stack of them."""
    if _operation(node) not in ("Sum", "Mean"):
        return False
    earlier = node.next_functions[0][0]
    if earlier is None:
        return False
    count = math.prod(node._saved_self_sym_sizes)
    if _operation(earlier) in _COLLECTING:
        return bool(len(earlier.next_functions) == count)
    return not node._saved_self_sym_sizes


def _has_variable_divisor(node: Any) -> bool:
    """Python's numbers arrive as float64 or int64. The latter may also count tokens, which `divisors_of` shows."""
    if len(node.next_functions) < 2:
        return False
    return node.next_functions[1][0] is not None or node._saved_other.dtype not in (torch.float64, torch.int64)


def _term_at(node: Any, examples: int, *, is_divided: bool) -> Iterator[LossTerm]:
    """Yield the kinds of term that one node of the graph shows."""
    operation = _operation(node)
    reduction = _reduction(node)
    if operation == "Div":
        yield LossTerm.WEIGHTED_MEAN
    if isinstance(node, torch.autograd.function.BackwardCFunction):
        yield LossTerm.COMPILED
    if reduction not in (_MEAN, _SUM):
        return
    shape = getattr(node, "_saved_self_sym_sizes", [examples])
    if _depends_on_one_parameter(node):
        yield LossTerm.PENALTY
    elif not any(length % examples == 0 for length in shape):  # An earlier operation has combined the examples.
        return
    elif reduction == _SUM:
        yield LossTerm.DIVIDED_SUM if is_divided else LossTerm.SUM
    elif operation.startswith("NllLoss") and node._saved_weight is not None:
        yield LossTerm.WEIGHTED_MEAN
    else:
        yield LossTerm.MEAN


def _depends_on_one_parameter(node: Any) -> bool:
    leaves = list(islice((one.variable for one in nodes_behind([node]) if hasattr(one, "variable")), 2))
    if len(leaves) != 1 or not isinstance(leaves[0], torch.nn.Parameter):
        return False
    return tuple(leaves[0].shape) == tuple(getattr(node, "_saved_self_sym_sizes", [-1]))
