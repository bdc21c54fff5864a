"""Reads TensorBoard's event files, whose records protobuf decodes.

The packages that have their schema cannot serve as dependencies. TensorBoard needs gRPC, tensorboardX imports torch,
and the mere presence of either changes where Lightning writes a script's logs.
"""

from __future__ import annotations

import math
import os
import struct
from collections.abc import Iterator
from functools import cache, lru_cache
from typing import Any, BinaryIO

MAX_EVENT_BYTES = 1 << 16  # A larger one holds a picture or a graph.

_HEADER = struct.Struct("<QI")  # of a TFRecord: its length, and the checksum of that
_FOOTER_BYTES = 4
#: The fields of TensorFlow's event.proto, summary.proto and tensor.proto that lead to a scalar.
_SCHEMA = """
name: "anabranch_events.proto" package: "anabranch"
message_type { name: "Event"
  field { name: "step" number: 2 label: LABEL_OPTIONAL type: TYPE_INT64 }
  field { name: "summary" number: 5 label: LABEL_OPTIONAL type: TYPE_MESSAGE type_name: ".anabranch.Summary" } }
message_type { name: "Summary"
  field { name: "value" number: 1 label: LABEL_REPEATED type: TYPE_MESSAGE type_name: ".anabranch.Value" } }
message_type { name: "Value"
  field { name: "tag" number: 1 label: LABEL_OPTIONAL type: TYPE_BYTES }
  field { name: "simple_value" number: 2 label: LABEL_REPEATED type: TYPE_FLOAT }
  field { name: "tensor" number: 8 label: LABEL_OPTIONAL type: TYPE_MESSAGE type_name: ".anabranch.Tensor" } }
message_type { name: "Tensor"
  field { name: "float_val" number: 5 label: LABEL_REPEATED type: TYPE_FLOAT }
  field { name: "double_val" number: 6 label: LABEL_REPEATED type: TYPE_DOUBLE } }
"""


def complete_records(file: BinaryIO) -> Iterator[bytes]:
    """Yield each record while the file stands at its end. A large one is passed over, and is empty."""
    size = os.fstat(file.fileno()).st_size
    while file.tell() + _HEADER.size <= size:
        length, checksum = _HEADER.unpack(file.read(_HEADER.size))
        if _masked_crc32c(length) != checksum:
            raise ValueError(f"it is damaged at byte {file.tell() - _HEADER.size:,}")
        end = file.tell() + length + _FOOTER_BYTES
        if end > size:
            return
        record = file.read(length) if length <= MAX_EVENT_BYTES else b""
        file.seek(end)
        yield record


@lru_cache(maxsize=1024)
def _masked_crc32c(length: int) -> int:
    crc = length ^ 0xFFFFFFFF
    for _ in range(64):
        crc = (crc >> 1) ^ (0x82F63B78 if crc & 1 else 0)
    crc ^= 0xFFFFFFFF
    return ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF


def scalars(record: bytes) -> Iterator[tuple[str, int, float]]:
    """Yield the tag, step and value of each finite scalar. With `new_style`, torch writes it as a tensor."""
    event = _event_class().FromString(record)
    for entry in event.summary.value:
        values = [*entry.simple_value, *entry.tensor.float_val, *entry.tensor.double_val]
        if len(values) == 1 and math.isfinite(values[0]):
            yield entry.tag.decode(errors="replace"), event.step, values[0]


@cache
def _event_class() -> Any:
    from google.protobuf import descriptor_pb2, message_factory, text_format

    schema = text_format.Parse(_SCHEMA, descriptor_pb2.FileDescriptorProto())
    return message_factory.GetMessages([schema])["anabranch.Event"]
