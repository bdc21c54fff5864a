"""Validates numeric API arguments. Each `UsageError` names the argument, its value and the allowed range."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

from anabranch.errors import UsageError

if TYPE_CHECKING:
    import torch

STEP_TOKENS = 2**40  # the most tokens that one contribution may report
_SHOWN = 80  # characters of an invalid value in an error message


def whole(name: str, value: Any, least: int = 1, most: int | None = None) -> int:
    """Accept an integral Python, numpy or 0-d tensor value, but no bool. Reading a tensor syncs its device."""
    if most is not None:
        allowed = f"a whole number, {least:,} to {most:,}"
    else:
        allowed = f"a whole number, at least {least:,}"
    number = _plain(value)
    if isinstance(number, float):
        number = int(number) if number.is_integer() else None
    if number is None or number < least or (most is not None and number > most):
        raise UsageError(f"{name} = {_shown(value)}: expected {allowed}")
    return number


def real(
    name: str, value: Any, *, above: float = -math.inf, least: float = -math.inf, most: float = math.inf
) -> float:
    """Accept a finite Python, numpy or 0-d tensor value within the bounds, but no bool."""
    number = _plain(value)
    if number is None or not -math.inf < number < math.inf or not (above < number <= most and number >= least):
        bounds = (("above", above), ("at least", least), ("at most", most))
        allowed = " and ".join(f"{word} {bound:g}" for word, bound in bounds if math.isfinite(bound))
        raise UsageError(f"{name} = {_shown(value)}: expected a number, {allowed or 'not infinite'}")
    return float(number)


def one_value(name: str, value: Any) -> torch.Tensor | float | None:
    """Accept a one-element tensor (without reading it), any number including NaN, or None."""
    if value is None or (_is_tensor(value) and value.numel() == 1 and not value.is_complex()):
        return value  # type: ignore[no-any-return]
    if not _is_tensor(value) and (number := _plain(value)) is not None:
        return float(number)
    raise UsageError(f"{name} = {_shown(value)}: expected a number, a tensor of one element, or None")


def _is_tensor(value: Any) -> bool:
    """Use duck typing, because torch is slow to import."""
    return hasattr(value, "numel") and hasattr(value, "detach")


def _plain(value: Any) -> int | float | None:
    """Convert to a Python number, or return None."""
    if hasattr(value, "ndim") and hasattr(value, "item"):
        if value.ndim != 0:
            return None
        try:
            value = value.item()
        except RuntimeError:  # a tensor without data
            return None
    if isinstance(value, (int, float)) and not isinstance(value, bool):
        return value
    return None


def _shown(value: Any) -> str:
    if getattr(value, "ndim", 0):
        return f"{type(value).__name__} of shape {tuple(value.shape)}"
    text = repr(value)
    if len(text) <= _SHOWN:
        return text
    return f"{text[:_SHOWN]}…"
