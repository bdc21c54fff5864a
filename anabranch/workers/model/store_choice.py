"""Chooses between the packed and the float32 store, and checks the packed one on the worker's own device."""

from __future__ import annotations

import logging

import numpy as np
import torch

from anabranch.merge.codecs import decode, encode
from anabranch.merge.fragments import Layout
from anabranch.merge.kernels import COMPILED_FROM, kernels_for
from anabranch.merge.names import BaseCodec
from anabranch.merge.version_parts import follow
from anabranch.spec import RunSpec, WorkersSpec
from anabranch.workers.member.updates.packed import PackedVersion
from anabranch.workers.model.covers import run_of
from anabranch.workers.model.exact_parameters import rounded_dtypes
from anabranch.workers.model.packed_store import PackedStore
from anabranch.workers.model.tensors import is_sharded, layout_of, share_in, trainable
from anabranch.workers.model.torch_store import TorchStore

log = logging.getLogger("anabranch.worker")

_CHECKED = 20_001  # elements, with an incomplete last group


def store_class(model: torch.nn.Module, layout: Layout, settings: WorkersSpec) -> type[TorchStore]:
    """Return `PackedStore` if the settings and the model allow it, and else `TorchStore`."""
    is_default = (settings.adoption, settings.codec, settings.broadcast) == ("rebase", "int4", "int4")
    if is_default and can_pack(model, layout):
        return PackedStore
    return TorchStore


def load_kernels(layout: Layout) -> None:
    """Call this before the first round, which would otherwise be slow and raise H."""
    kernels_for(_largest(layout))


def can_pack(model: torch.nn.Module, layout: Layout) -> bool:
    """Whether this process's parameters and device allow a `PackedStore`."""
    parameters = [parameter for _, parameter in trainable(model)]
    device = parameters[0].device
    # float16 cannot represent every bfloat16 base.
    if any(p.device != device or p.dtype == torch.float16 for p in parameters):
        return False
    # Nor can bfloat16 represent a float32 base.
    if layout.base == "fp32" and torch.bfloat16 in rounded_dtypes(model, layout.exact_names):
        return False
    if any(run_of(tuple(p.shape), share_in(p)) is None for p in parameters):
        return False
    is_for_whole_models = bool(layout.exact_names) or layout.base == "fp32"  # Only those begin such a run.
    if is_for_whole_models and any(map(is_sharded, parameters)):
        return False
    # Without the compiled kernels, quantizing is too slow for the training thread.
    if device.type == "cpu" and _largest(layout) < COMPILED_FROM:
        return False
    try:
        verify(device, layout.base)
    except Exception as error:  # A backend may lack any operation.
        log.warning(
            "quantization on %s failed its check (%s: %s). This worker quantizes on the host instead, which is "
            "slower and needs 2 more bytes per parameter",
            device,
            type(error).__name__,
            error,
        )
        return False
    return True


def _largest(layout: Layout) -> int:
    return max(fragment.weights for fragment in layout.fragments)


@torch.no_grad()
def verify(device: torch.device, base: BaseCodec = "bf16") -> None:
    """Synchronize a small tensor on `device`, and raise an error unless the results equal the host's."""
    magnitudes = np.geomspace(1e-9, 1e3, _CHECKED, dtype=np.float32)
    theta, live, step = np.random.default_rng(0).standard_normal((3, _CHECKED), np.float32) * magnitudes
    theta[:200] = 0
    live[:200] = 0
    step[:100] = 0
    old = encode(base, theta)
    difference = encode("int4", step)
    new = follow(old, difference, _CHECKED)
    before = decode(base, old, _CHECKED)
    after = decode(base, new, _CHECKED)

    model = torch.nn.ParameterList([torch.empty(_CHECKED, dtype=torch.float32, device=device)])
    store = PackedStore(model, layout_of(RunSpec(), model, {}, base=base))
    store.placement.insist()
    store.load_packed(0, PackedVersion(old, b"old"))
    model[0].copy_(torch.from_numpy(live))
    update = store.quantize(0)
    if update.data() != encode("int4", before - live):
        raise ArithmeticError("the encoded update differs from the host's")
    store.rebase_packed(0, PackedVersion(new, b"new", b"old", (difference,)), [update])
    live = live - before + after + update.as_sent()
    if not (np.array_equal(store.initial(0), live) and np.array_equal(store.delta(0), after - live)):
        raise ArithmeticError("the adopted version differs from the host's")
    model[0][:1].fill_(torch.nan)
    if np.isfinite(store.quantize(0).as_sent()[0]):
        raise ArithmeticError("a NaN was encoded as a number")
