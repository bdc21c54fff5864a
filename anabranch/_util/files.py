"""Replaces a file so that no reader, crash or full disk meets a part of it. It needs only the standard library."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO


@contextmanager
def replacing(path: Path, *, is_private: bool = False) -> Iterator[BinaryIO]:
    """Yield a new file, which takes the path's place if the block succeeds. Only its owner can read a private one."""
    new = path.with_name(f".{path.name}.{os.urandom(4).hex()}")
    mode = 0o600 if is_private else 0o666
    try:
        with open(new, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        new.replace(path)
    finally:
        new.unlink(missing_ok=True)


def write_atomically(path: Path, content: str | bytes, *, is_private: bool = False) -> None:
    """Replace a file's content at once. Text is written as UTF-8, and only its owner can read a private file."""
    with replacing(path, is_private=is_private) as file:
        file.write(content.encode() if isinstance(content, str) else content)
