"""Searches bytes for planted values: as text, in binary form, compressed, and as digests without a key."""

import hashlib
import re
import struct
import zlib
from contextlib import suppress


def forms(value):
    texts = {str(value), repr(value), repr([value]), *([f"{value:.9g}"] if isinstance(value, float) else [])}
    found = {str(value).encode()}
    for text in texts:
        digest = hashlib.sha256(text.encode())
        found |= {digest.hexdigest()[:10].encode(), digest.digest()[:8]}
    if isinstance(value, float):  # A float32 that became a Python number has other digits.
        for number in (value, *struct.unpack("f", struct.pack("f", value))):
            found |= {struct.pack(">d", number), struct.pack("<d", number), str(number).encode()}
    elif isinstance(value, int):
        found |= {value.to_bytes(8, order).strip(b"\0") for order in ("big", "little")}
    return found


def inflated(data, depth=2):
    """The data, and every zlib stream within it. A journal compresses records that are compressed already."""
    yield data
    for start in re.finditer(b"\x78[\x01\x5e\x9c\xda]", data) if depth else ():
        with suppress(zlib.error):
            yield from inflated(zlib.decompressobj().decompress(data[start.start() :], 1 << 24), depth - 1)


def found_in(data, canaries):
    """Return the names of the canaries that the data has."""
    parts = list(inflated(data))
    return {name for name, value in canaries.items() if any(one in part for one in forms(value) for part in parts)}


def found_below(folder, canaries):
    """Map the names of the canaries to the files that have them."""
    found = {}
    for file in (one for one in folder.rglob("*") if one.is_file()):
        for name in found_in(file.read_bytes(), canaries):
            found.setdefault(name, []).append(str(file.relative_to(folder)))
    return found
