"""Reading and verification of the initial model (version 0), from a worker or from a safetensors file."""

from __future__ import annotations

import asyncio
import math
from pathlib import Path
from typing import Any, Literal, cast

import numpy as np
from numpy.typing import NDArray

from anabranch._util.loops import off_loop
from anabranch.checkpoints.tensors import read_header
from anabranch.errors import CheckpointError, LayoutMismatch, MalformedMessage, SpecError
from anabranch.merge.codecs import codec_named, decode, encoded_bytes, widened
from anabranch.merge.fragments import Fragment, Layout
from anabranch.merge.merger import inspect
from anabranch.merge.names import Kind
from anabranch.merge.version_parts import first_copy
from anabranch.model import Float32, flatten, layout_for
from anabranch.orchestrator.housekeeping.retention import SPARE_BYTES
from anabranch.orchestrator.model.backend import ABSURD_NORM
from anabranch.orchestrator.model.version import ModelVersions, Version
from anabranch.orchestrator.model.version_store import VersionStore
from anabranch.queue.protocol import messages
from anabranch.spec import COUNTER, RunSpec, is_running

LAYOUT_LIMIT_BYTES = 64 * 1024 * 1024
_FILE_DTYPES = {
    "BOOL": "?",
    "BF16": "<u2",
    **{f"F{bits}": f"<f{bits // 8}" for bits in (16, 32, 64)},
    **{f"I{bits}": f"<i{bits // 8}" for bits in (8, 16, 32, 64)},
    **{f"U{bits}": f"<u{bits // 8}" for bits in (8, 16, 32, 64)},
}


async def from_worker(store: VersionStore, offer: messages.Init) -> ModelVersions:
    """Download a worker's initial model, and check that its layout is the one that the run's settings give."""
    wire = messages.unpack(bytes(await store.blobs.get(offer.layout, LAYOUT_LIMIT_BYTES)))
    layout = Layout.from_wire(wire)
    expected = layout_for(
        store.spec,
        [(t.name, t.shape) for t in layout.tensors],
        {t.name: t.kind for t in layout.tensors if t.is_buffer},
        layout.exact_names,
        layout.copied_names,
        layout.base if store.spec.workers.broadcast == "int4" else "bf16",
    )
    if expected.hash != layout.hash:
        raise LayoutMismatch(expected.first_difference(layout) or "its tensors are in a different order")
    versions, claims = await listed_fragments(store, layout, offer.fragments)
    described = {}
    if offer.description:
        described = messages.unpack(bytes(await store.blobs.get(offer.description, messages.DESCRIPTION_LIMIT)))
    if not isinstance(described, dict):
        raise MalformedMessage("the model's description is not a map")
    if sum(claim.bytes for claim in claims) > SPARE_BYTES:
        # The server would hold the model twice. If this process dies now, its successor requests the model again.
        for claim in claims:
            await store.blobs.delete(claim)
    return ModelVersions(layout, versions, described)


async def listed_fragments(
    store: VersionStore, layout: Layout, listing: messages.Claim
) -> tuple[list[Version], list[messages.Claim]]:
    """Download and verify a whole model. Returns its fragments, and the references that the `listing` holds."""
    claims = messages.read_claims(bytes(await store.blobs.get(listing, LAYOUT_LIMIT_BYTES)), "a model's fragments")
    if len(claims) != len(layout.fragments):
        raise MalformedMessage(f"{len(claims)} fragments sent, {len(layout.fragments)} expected")
    versions = []
    for fragment, claim in zip(layout.fragments, claims, strict=True):
        versions.append(await _verified(fragment, await _downloaded(store, fragment, claim)))
    return versions, claims


async def _downloaded(store: VersionStore, fragment: Fragment, claim: messages.Claim) -> Float32:
    data = await store.blobs.get(claim, encoded_bytes("fp32", fragment.size))
    return await off_loop(data.nbytes, decode, codec_named(claim.codec), data, fragment.size, fragment.exact)


async def from_file(spec: RunSpec, path: Path) -> ModelVersions:
    tensors = await asyncio.to_thread(_read_safetensors, path)
    buffers = {name: _kind_in_file(spec, name, array) for name, array in tensors.items()}
    shapes = {name: array.shape for name, array in tensors.items() if buffers[name] != "local"}
    kinds = {name: cast("Kind", kind) for name, kind in buffers.items() if kind is not None}
    layout = layout_for(spec, list(shapes.items()), kinds)
    versions = list[Version]()
    for fragment in layout.fragments:
        flat = await asyncio.to_thread(flatten, [tensors.pop(t.name) for t in fragment.tensors])
        versions.append(await _verified(fragment, flat))
    return ModelVersions(layout, versions, {})


async def _verified(fragment: Fragment, flat: Float32) -> Version:
    await asyncio.to_thread(inspect, fragment, flat, max_norm=ABSURD_NORM)
    return Version(flat, None, exact=fragment.exact, worker_weights=first_copy(fragment, flat))


def _kind_in_file(spec: RunSpec, name: str, array: NDArray[Any]) -> Kind | Literal["local"] | None:
    """Infer a buffer's kind from its dtype and name, because files do not mark buffers. None means a parameter."""
    counts = array.dtype.kind in "iu" or name.endswith(COUNTER)
    buffer = counts or is_running(name)
    if array.dtype.kind == "b" or (buffer and not spec.merge.carries(name, whole=True)):
        return "local"
    if not buffer:
        return None
    return "counter" if counts else "statistic"


def _read_safetensors(path: Path) -> dict[str, NDArray[Any]]:
    """safetensors only validates the file, because its reader for NumPy does not know bfloat16."""
    from safetensors import SafetensorError, safe_open

    try:
        with safe_open(str(path), framework="np"), path.open("rb") as file:
            rows = read_header(file)
            start = file.tell()
        tensors = {name: _read_tensor(path, start, name, row) for name, row in rows}
    except (OSError, SafetensorError) as error:
        raise CheckpointError(f"--init {path}: not a readable safetensors file: {error}") from None
    if not tensors:
        raise SpecError(f"--init {path}: holds no tensor")
    return tensors


def _read_tensor(path: Path, start: int, name: str, row: dict[str, Any]) -> NDArray[Any]:
    """Read the tensor that a `row` of the header describes. `start` is the size of that header."""
    kind = row["dtype"]
    if kind not in _FILE_DTYPES:  # 8-bit floats or complex numbers
        raise CheckpointError(f"--init {path}: tensor {name!r} is {kind}: write it as F32, BF16 or F16")
    flat = np.fromfile(path, _FILE_DTYPES[kind], math.prod(row["shape"]), offset=start + row["data_offsets"][0])
    tensor: NDArray[Any] = flat.reshape(row["shape"])
    if kind == "BF16":
        return widened(tensor)
    return tensor
