"""Stands in for the unread outputs that a record leaves out, and computes them if the script reads one after all."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import nullcontext
from functools import cache
from typing import Any

import torch

from anabranch.frontends.unchanged_loop.evidence.examination import Examination
from anabranch.frontends.unchanged_loop.patches.eager import outside_graphs
from anabranch.frontends.unchanged_loop.patches.module_calls import Interceptor
from anabranch.frontends.unchanged_loop.structures import tensors_in


class OmittedOutputs:
    """The outputs of one repeated call that have no values yet. Their first use makes the call, and fills them in."""

    def __init__(
        self, token: Interceptor, outputs: dict[int, torch.Tensor], call: Callable[[], Any], examination: Examination
    ) -> None:
        """`outputs` has them by their places."""
        self._token = token
        self._outputs = weakref.WeakValueDictionary(outputs)  # A cycle would hold on to their memory.
        self._call = call
        self._examination = examination
        self._device = next(iter(outputs.values())).device.type
        self._dtype = _autocast_dtype(self._device)

    def await_use(self) -> None:
        for tensor in self._outputs.values():
            vars(tensor)["omitted_with"] = self
            tensor.__class__ = _omitted_form(type(tensor))

    def fill(self) -> None:
        """Run the call after all, and give the stand-ins their values and their former classes."""
        outputs = dict(self._outputs)
        for tensor in outputs.values():
            tensor.__class__ = type(tensor).__bases__[-1]
            del vars(tensor)["omitted_with"]
        # With gradients, it is the call that the script has made, and for which a compiled model has its graph.
        with self._examination.evidence.guarding("computing an omitted output"), torch.inference_mode(False):
            autocast: Any = nullcontext()
            if self._dtype or _autocast_dtype(self._device):
                autocast = torch.autocast(self._device, self._dtype, enabled=self._dtype is not None)
            with torch.enable_grad(), autocast:
                computed = tensors_in(self._call())
            for place, tensor in outputs.items():
                self._examination.output_reads.note_read(self._token, place)
                tensor.data.copy_(computed[place].detach())


def _autocast_dtype(device: str) -> torch.dtype | None:
    is_enabled = torch.amp.is_autocast_available(device) and torch.is_autocast_enabled(device)
    return torch.get_autocast_dtype(device) if is_enabled else None


@cache
def _omitted_form(kind: type) -> Any:
    return type(kind.__name__, (_Omitted, kind), {})


class _Omitted:
    """The base of a tensor that gets its values and its former class as soon as anything uses it."""

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        _fill_all((args, kwargs))
        return func(*args, **kwargs or {})


@outside_graphs
def _fill_all(arguments: Any) -> None:
    for tensor in tensors_in(arguments):
        if isinstance(tensor, _Omitted):
            vars(tensor)["omitted_with"].fill()
