"""A torch-free byte corpus, with its held-out split and training windows. `text_files.py` selects the files."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from anabranch.errors import UsageError
from anabranch.workers.data.decoding import TextFile
from anabranch.workers.data.records import TextColumn
from anabranch.workers.data.text_files import HELDOUT_SHARE, Beyond, place_of, sides, text_files

log = logging.getLogger("anabranch.worker")

Bytes = NDArray[np.uint8]

MAX_BYTES = 32 << 20
SEPARATOR = b"\n"
_SHORTEST = 16  # minimum length of an evaluation window


def none_empty[Item: np.generic](
    parts: list[NDArray[Item]], unit: str, directory: Path | None
) -> list[NDArray[Item]]:
    """Hold out the last 5 % if the split by files left a part empty. Raises `UsageError` for too little text."""
    if not all(part.size for part in parts):
        text = np.concatenate(parts)
        parts = np.split(text, [text.size - int(text.size * HELDOUT_SHARE)])
    if not all(part.size for part in parts):
        root = place_of(directory)
        raise UsageError(f"the text files in {root} are too short, {parts[0].size} {unit}: some kilobytes are needed")
    return parts


@dataclass(frozen=True, eq=False)
class ByteCorpus:
    """Training and held-out text as two flat byte arrays; no file is in both."""

    train: Bytes
    heldout: Bytes

    @classmethod
    def load(
        cls, directory: Path | None = None, max_bytes: int = MAX_BYTES, encoding: str = "", column: str = ""
    ) -> ByteCorpus:
        """Read up to `max_bytes` from `text_files`, as UTF-8. `encoding` is that of other files, if it is known."""
        files = text_files(directory, column, encoding)
        beyond = Beyond()
        if column:
            read = [
                _records(part, limit, column, beyond, encoding) for part, limit in sides(files, directory, max_bytes)
            ]
        else:
            read = [_texts(part, limit, beyond, encoding) for part, limit in sides(files, directory, max_bytes)]
        parts = [np.frombuffer(b"".join(pieces), dtype=np.uint8) for pieces in read]
        line = beyond.line(directory, max_bytes)
        if line:
            log.warning("%s", line)
        return cls(*none_empty(parts, "bytes", directory))

    def random_windows(self, rng: np.random.Generator, batch: int, length: int) -> Bytes:
        """`batch` random pieces of the training text, each of `length` inputs and the byte after them."""
        last = _last_start(self.train, length, "training")
        starts = rng.integers(0, last + 1, size=batch)
        return windows(self.train, starts, length)  # [batch, length + 1]

    def heldout_windows(self, count: int, length: int) -> Bytes:
        """`count` pieces of the held-out text, evenly spaced and always the same."""
        length = heldout_length(self.heldout, length)
        last = _last_start(self.heldout, length, "held-out")
        starts = np.linspace(0, last, num=count).astype(np.int64)
        return windows(self.heldout, starts, length)  # [count, length + 1]


@lru_cache(maxsize=4)
def load_corpus(
    directory: Path | None = None, max_bytes: int = MAX_BYTES, encoding: str = "", column: str = ""
) -> ByteCorpus:
    """`ByteCorpus.load`, read once per process."""
    return ByteCorpus.load(directory, max_bytes, encoding, column)


def _records(
    files: Iterable[Path], limit_bytes: int, column: str, beyond: Beyond, encoding: str = ""
) -> Iterator[bytes]:
    """Yield each text in the column, followed by a separator, until `limit_bytes` are reached."""
    for path in files:
        if limit_bytes <= 0:
            beyond.add(path)
            continue
        read = 0
        records = TextColumn(path, column, encoding)
        for text in records:
            if limit_bytes <= 0:
                beyond.add(path, read)  # this record, too, is left out
                break
            yield (piece := text.encode(errors="replace") + SEPARATOR)
            limit_bytes = limit_bytes - len(piece)
            read = records.read


def _texts(files: Iterable[Path], limit_bytes: int, beyond: Beyond, encoding: str) -> Iterator[bytes]:
    """Yield each non-empty file as UTF-8 with a separator, until `limit_bytes` of the files are read."""
    for path in files:
        if limit_bytes <= 0:
            beyond.add(path)
            continue
        file = TextFile(path, encoding)
        text = "".join(file.pieces(limit_bytes)).encode()
        if file.encoding == "utf-8" and not encoding:
            text += file.cut_character  # The fingerprints of stored runs include these bytes.
        if file.read < path.stat().st_size:
            beyond.add(path, file.read)
        if file.read:
            limit_bytes -= file.read + len(SEPARATOR)
            yield text + SEPARATOR


def heldout_length(text: NDArray[Any], length: int) -> int:
    """Shorten evaluation windows if the held-out text is very small."""
    return min(length, max(_SHORTEST, text.size - 1))


def _last_start(text: Bytes, length: int, which: str) -> int:
    last = text.size - (length + 1)
    if last < 0:
        raise UsageError(
            f"the {which} text has {text.size} bytes, a window of length {length} needs {length + 1}: "
            "add text or choose a smaller `context`"
        )
    return last


def windows[Item: np.generic](text: NDArray[Item], starts: NDArray[np.int64], length: int) -> NDArray[Item]:
    """Cut windows of `length` inputs plus the next item: [starts, length + 1]."""
    pieces: NDArray[Item] = text[starts[:, None] + np.arange(length + 1)]
    return pieces
