"""Makes a loss with its own noise repeatable for each example, in whichever batch that example is.

A variational or diffusion loss draws noise for every example. A seed does not suffice to compare a batch with its
parts, because an example's noise then depends on its row. So all rows get the same noise here.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch.nn import functional
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

#: In training mode, their modules only add noise or use batch statistics, for which `splitting.py` has a rule.
_KNOWN = ("torch.nn.", "transformers.", "timm.", "torchvision.", "peft.")
_DROPOUT = {functional.dropout, functional.dropout1d, functional.dropout2d, functional.dropout3d}

_UNIFORM = {"rand", "rand_like", "uniform_"}
_NORMAL = {"randn", "randn_like", "normal", "normal_"}
_INTEGER = {"randint", "randint_like"}
_BERNOULLI = {"bernoulli", "bernoulli_"}
_REPLACED = _UNIFORM | _NORMAL | _INTEGER | _BERNOULLI | {"exponential_"}

_GOLDEN = 0.6180339887  # Its multiples spread evenly between 0 and 1.
_JITTER = 2e-6  # breaks ties, so that sorting random numbers still shuffles a batch


class FixedNoise(TorchDispatchMode):
    """Replaces each random number by a quantile of its distribution. The quantile varies only along the last of
    several dimensions. Other kinds of draw, such as a permutation, stay random."""

    def __init__(self, quantile: float) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._quantile = quantile

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        name = func.overloadpacket.__name__
        if name not in _REPLACED or result.is_complex():
            return result
        parameters = func._schema.arguments
        given = {parameter.name: parameter.default_value for parameter in parameters if parameter.has_default_value()}
        given.update(zip((parameter.name for parameter in parameters), args, strict=False))
        given.update(kwargs or {})
        return result.copy_(_draw(name, given, self._quantiles(result)))

    def _quantiles(self, like: torch.Tensor) -> torch.Tensor:
        columns = torch.zeros((), device=like.device)
        if like.ndim > 1:
            columns = torch.arange(like.shape[-1], device=like.device)
        quantiles = ((self._quantile + _GOLDEN * columns) % 1).clamp(0.001, 0.999)
        return quantiles + _JITTER * torch.rand(like.shape, device=like.device)


def _draw(name: str, given: dict[str, Any], quantiles: torch.Tensor) -> Any:
    if name in _UNIFORM:
        low = given.get("from", 0.0)
        return low + (given.get("to", 1.0) - low) * quantiles
    if name in _NORMAL:
        return given.get("mean", 0.0) + given.get("std", 1.0) * 2**0.5 * torch.erfinv(2 * quantiles - 1)
    if name in _INTEGER:
        low = given.get("low", 0)
        return low + ((given["high"] - low) * quantiles.round(decimals=4)).floor()
    if name in _BERNOULLI:
        return quantiles < given.get("p", given["self"])
    return -quantiles.log() / given["lambd"]


class _DropoutDisablingMode(TorchFunctionMode):
    """Turns off the dropout that a model applies through torch's functions, including that of attention."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in _DROPOUT:
            return args[0]
        if func is functional.scaled_dot_product_attention:
            if args[4:]:
                args = (*args[:4], 0.0, *args[5:])
            else:
                kwargs = {**(kwargs or {}), "dropout_p": 0.0}
        return func(*args, **(kwargs or {}))


@contextmanager
def training_without_dropout(model: torch.nn.Module) -> Iterator[None]:
    """The script's own modules run in training mode, because examples may interact only there."""
    modes = [(module, module.training) for module in model.modules()]
    for module, _ in modes:
        is_norm = isinstance(module, torch.nn.modules.batchnorm._BatchNorm)
        module.training = not is_norm and not type(module).__module__.startswith(_KNOWN)
    model.training = True  # A trainer's own loss asks this one.
    try:
        with _DropoutDisablingMode():
            yield
    finally:
        for module, training in modes:
            module.training = training
