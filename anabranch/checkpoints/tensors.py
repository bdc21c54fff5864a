"""safetensors files, streamed: neither writing nor reading holds a second copy of the file.

The format: eight bytes with the header's length, a JSON header (name → dtype, shape, offsets), the tensors' bytes
in the header's order without gaps. In checkpoints fragment follows fragment, so that one at a time is enough.
"""

from __future__ import annotations

import hashlib
import io
import json
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from anabranch.errors import CheckpointError
from anabranch.merge.fragments import BYTES_PER_ELEMENT

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from anabranch.merge.fragments import Layout
    from anabranch.model import Float32

PIECE_BYTES = 8 * 1024 * 1024  # I/O size, limited because object store clients copy each piece
_HEADER_LIMIT_BYTES = 100_000_000  # safetensors' own
_DTYPES = {("f", 4): "F32", ("i", 8): "I64"}


class ByteSink(Protocol):
    def write(self, data: bytes | memoryview, /) -> object: ...


class ByteSource(Protocol):
    def readinto(self, target: Any, /) -> int | None: ...


class HashedSink:
    def __init__(self, sink: ByteSink) -> None:
        self._sink = sink
        self._sha256 = hashlib.sha256()
        self.bytes = 0

    def write(self, data: bytes | memoryview, /) -> None:
        view = memoryview(data)
        self._sha256.update(view)
        self._sink.write(view)
        self.bytes += view.nbytes

    def write_zeros(self, count: int) -> None:
        """Append zero bytes. In a local file they are a hole, which costs no disk writes."""
        piece = memoryview(bytes(min(count, PIECE_BYTES)))
        for start in range(0, count, PIECE_BYTES):
            part = piece[: count - start]
            self._sha256.update(part)
            if isinstance(self._sink, io.BufferedWriter):
                self._sink.truncate(self._sink.seek(part.nbytes, io.SEEK_CUR))
            else:
                self._sink.write(part)
        self.bytes += count

    def hexdigest(self) -> str:
        return self._sha256.hexdigest()


class HashedSource:
    def __init__(self, source: ByteSource) -> None:
        self._source = source
        self._sha256 = hashlib.sha256()

    def readinto(self, target: Any, /) -> int:
        count = self._source.readinto(target) or 0
        self._sha256.update(memoryview(target)[:count])
        return count

    def hexdigest(self) -> str:
        return self._sha256.hexdigest()


def write_tensors(
    sink: ByteSink, tensors: Mapping[str, NDArray[Any]], metadata: Mapping[str, str] | None = None
) -> None:
    """Write `tensors`, float32 or int64, as one safetensors file, in their order."""
    kinds = {name: _DTYPES[array.dtype.kind, array.itemsize] for name, array in tensors.items()}
    _write_header(sink, [(name, kinds[name], a.shape, a.nbytes) for name, a in tensors.items()], metadata)
    for array in tensors.values():
        write_array(sink, array)


def begin_fragments(sink: ByteSink, layout: Layout) -> None:
    """Write the header for a layout. The caller then writes each fragment in order with `write_array`."""
    tensors = [tensor for fragment in layout.fragments for tensor in fragment.tensors]
    _write_header(sink, [(t.name, "F32", t.shape, BYTES_PER_ELEMENT * t.size) for t in tensors])


def _write_header(
    sink: ByteSink, rows: Sequence[tuple[str, str, tuple[int, ...], int]], metadata: Mapping[str, str] | None = None
) -> None:
    """`rows`: name, type, shape and bytes of each tensor, in the order in which they follow."""
    header: dict[str, Any] = {"__metadata__": dict(metadata)} if metadata else {}
    start = 0
    for name, kind, shape, size in rows:
        header[name] = {"dtype": kind, "shape": list(shape), "data_offsets": [start, start + size]}
        start += size
    text = json.dumps(header, separators=(",", ":")).encode("ascii")
    text += b" " * (-len(text) % 8)  # so that tensors begin at a multiple of eight
    sink.write(len(text).to_bytes(8, "little") + text)


def write_array(sink: ByteSink, array: NDArray[Any]) -> None:
    data = np.ascontiguousarray(array, dtype=array.dtype.newbyteorder("<")).reshape(-1).data.cast("B")
    for piece in range(0, data.nbytes, PIECE_BYTES):
        sink.write(data[piece : piece + PIECE_BYTES])


def read_tensors(source: ByteSource, layout: Layout) -> list[Float32]:
    """The flat fragments, each [size], of a file that holds exactly the tensors of `layout`.

    CheckpointError naming the first thing that is wrong; digests are the caller's business.
    """
    flats = [np.empty(fragment.size, np.float32) for fragment in layout.fragments]
    slots = {
        tensor.name: (tensor.shape, flat[start:stop])
        for fragment, flat in zip(layout.fragments, flats, strict=True)
        for tensor, start, stop in fragment.segments
    }
    at = 0
    for name, row in read_header(source):
        if name not in slots:
            raise CheckpointError(f"holds the tensor {name!r}, which its layout does not have")
        shape, slot = slots.pop(name)
        expected = {"dtype": "F32", "shape": list(shape), "data_offsets": [at, at + slot.nbytes]}
        if row != expected:
            raise CheckpointError(f"tensor {name!r} is {row!r}, its layout says {expected!r}")
        _fill(source, slot.data.cast("B"))
        at += slot.nbytes
    if slots:
        raise CheckpointError(f"lacks the tensor {next(iter(slots))!r} of its layout (one of {len(slots)})")
    return flats


def read_all(source: ByteSource, size: int) -> bytes:
    """The next `size` bytes; CheckpointError if the file ends before."""
    data = bytearray(size)
    _fill(source, memoryview(data))
    return bytes(data)


def drain(source: ByteSource) -> None:
    """Read to the end, keeping nothing."""
    piece = memoryview(bytearray(PIECE_BYTES))
    while source.readinto(piece):
        pass


def read_header(source: ByteSource) -> list[tuple[str, Any]]:
    """Return each tensor's name and description, in the order of their bytes. The source is then at the first."""
    length = int.from_bytes(read_all(source, 8), "little")
    if length > _HEADER_LIMIT_BYTES:
        raise CheckpointError(f"is not a safetensors file: its header would have {length} bytes")
    try:
        header = json.loads(read_all(source, length))
        header.pop("__metadata__", None)
        return sorted(header.items(), key=lambda item: item[1]["data_offsets"][0])
    except (ValueError, AttributeError, TypeError, LookupError) as error:
        raise CheckpointError(f"is not a safetensors file: its header cannot be read: {error!r}") from None


def _fill(source: ByteSource, target: memoryview) -> None:
    filled = 0
    while filled < target.nbytes:
        count = source.readinto(target[filled : filled + PIECE_BYTES])
        if not count:
            raise CheckpointError("is truncated")
        filled += count
