"""A torch-free byte corpus: decoding, the held-out split and training windows. `text_files.py` selects the files."""

from __future__ import annotations

import codecs
import logging
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from anabranch.errors import UsageError
from anabranch.workers.data.records import TextColumn
from anabranch.workers.data.tables import MARKS
from anabranch.workers.data.text_files import HELDOUT_SHARE, Beyond, place_of, sides, text_files
from anabranch.workers.data.text_files import is_heldout as is_heldout

log = logging.getLogger("anabranch.worker")

Bytes = NDArray[np.uint8]
_Item = TypeVar("_Item", bound=np.generic)

MAX_BYTES = 32 << 20
SEPARATOR = b"\n"
_PIECE_BYTES = 1 << 20
_SHORTEST = 16  # minimum length of an evaluation window


def none_empty(parts: list[NDArray[_Item]], unit: str, directory: Path | None) -> list[NDArray[_Item]]:
    """Hold out the last 5 % if the split by files left a part empty. Raises `UsageError` for too little text."""
    if not all(part.size for part in parts):
        text = np.concatenate(parts)
        parts = np.split(text, [text.size - int(text.size * HELDOUT_SHARE)])
    if not all(part.size for part in parts):
        root = place_of(directory)
        raise UsageError(f"the text files in {root} are too short, {parts[0].size} {unit}: some kilobytes are needed")
    return parts


class Decoder:
    """Decodes a file incrementally. Invalid input raises `UsageError` with the file and offset."""

    def __init__(self, path: Path, encoding: str) -> None:
        self._path = path
        self._encoding = encoding
        self._decoder = codecs.getincrementaldecoder(encoding)("strict")
        self._begun = False
        self._read = 0
        self._first = b""

    def decode(self, piece: bytes, *, final: bool = False) -> str:
        """Return the complete characters, and buffer a partial one for the next piece."""
        self._first = self._first or piece[:4]
        waiting = self._decoder.getstate()[0]
        try:
            text = self._decoder.decode(piece, final)
        except UnicodeError as error:
            start = getattr(error, "start", 0)
            raise UsageError(
                self._refusal(self._read - len(waiting) + start, (waiting + piece)[start:][:1])
            ) from None
        self._read += len(piece)
        if text and not self._begun:
            self._begun = True
            text = text.removeprefix("\ufeff")  # byte order mark
        return text

    def end(self) -> None:
        """Check that the file does not end in the middle of a character."""
        self.decode(b"", final=True)

    def _refusal(self, place: int, byte: bytes) -> str:
        guess = next((name for mark, name in MARKS.items() if self._first.startswith(mark)), None)
        looks = f"; it looks like {guess}" if guess else ""
        return (
            f"{self._path} is not {self._encoding}: byte 0x{byte.hex() or '??'} at {place:,}{looks}. Set "
            "task.options.encoding (for example, latin-1; UTF-8 files are still detected), or convert the file"
        )


def encodings(files: Iterable[Path], encoding: str) -> dict[Path, str]:
    """Assign `encoding` to each file, except to evident UTF-8, which it would garble (`Ã¤`)."""
    files = list(files)
    if codecs.lookup(encoding).name.startswith("utf"):
        return dict.fromkeys(files, encoding)
    found = {path: "utf-8" if _is_utf_8(path) else encoding for path in files}
    clear = [path for path, name in found.items() if name != encoding]
    if clear:
        log.warning(
            "%d of %d files are UTF-8 (%s …) and read as such; task.options.encoding = %s applies to the others",
            len(clear), len(files), clear[0], encoding,
        )  # fmt: skip
    return found


def _is_utf_8(path: Path) -> bool:
    """Whether the file's first non-ASCII piece is valid UTF-8."""
    decoder = codecs.getincrementaldecoder("utf-8")()
    with path.open("rb") as file:
        while piece := file.read(_PIECE_BYTES):
            try:
                if not decoder.decode(piece).isascii():
                    return True
            except UnicodeDecodeError:
                return False
    return False


def check_encoding(encoding: str) -> str | None:
    """Return None for a valid text encoding, or else a description of the allowed values."""
    try:
        "".encode(encoding)
    except (LookupError, ValueError):
        return "a text encoding that Python knows, such as utf-8, latin-1, utf-16, cp1252 or shift_jis"
    return None


@dataclass(frozen=True, eq=False)
class ByteCorpus:
    """Training and held-out text as two flat byte arrays; no file is in both."""

    train: Bytes
    heldout: Bytes

    @classmethod
    def load(
        cls, directory: Path | None = None, max_bytes: int = MAX_BYTES, encoding: str = "", column: str = ""
    ) -> ByteCorpus:
        """Read up to `max_bytes` from `text_files`. If `encoding` is set, convert from it to UTF-8."""
        files = text_files(directory, column)
        beyond = Beyond()
        if column:
            read = [
                _records(part, limit, column, beyond, encoding) for part, limit in sides(files, directory, max_bytes)
            ]
        else:
            named = encodings(files, encoding) if encoding else {}
            read = [_pieces(part, limit, named, beyond) for part, limit in sides(files, directory, max_bytes)]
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


def _pieces(files: Iterable[Path], limit_bytes: int, encodings: dict[Path, str], beyond: Beyond) -> Iterator[bytes]:
    """Yield each file and a separator. Warns once about non-UTF-8 files if no encoding was given."""
    odd: list[Path] = []
    for path, text, whole in _texts(files, limit_bytes, beyond):
        if encodings:
            decoder = Decoder(path, encodings[path])
            yield (decoder.decode(text, final=whole)).encode() + SEPARATOR
            continue
        try:
            codecs.getincrementaldecoder("utf-8")().decode(text, whole)
        except UnicodeDecodeError:
            odd.append(path)
        yield text.removeprefix(codecs.BOM_UTF8) + SEPARATOR
    if odd:
        log.warning(
            "%d files are not UTF-8 (%s …) and are used as raw bytes: set task.options.encoding to convert them",
            len(odd), odd[0],
        )  # fmt: skip


def _texts(files: Iterable[Path], limit_bytes: int, beyond: Beyond) -> Iterator[tuple[Path, bytes, bool]]:
    """Yield (path, bytes, whether complete) for each non-empty file."""
    left = limit_bytes
    for path in files:
        if left <= 0:
            beyond.add(path)
            continue
        try:
            with path.open("rb") as file:
                text = file.read(left)
                whole = not file.read(1)
        except OSError as error:
            raise UsageError(f"cannot read {path}: {error}") from error
        if not whole:
            beyond.add(path, len(text))
        if text:
            left -= len(text) + len(SEPARATOR)
            yield path, text, whole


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


def windows(text: NDArray[_Item], starts: NDArray[np.int64], length: int) -> NDArray[_Item]:
    """Cut windows of `length` inputs plus the next item: [starts, length + 1]."""
    pieces: NDArray[_Item] = text[starts[:, None] + np.arange(length + 1)]
    return pieces
