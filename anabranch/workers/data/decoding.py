"""Turns the bytes of a data file into text. All readers of training data use `TextFile`.

Decoding is strict: a byte that does not fit the file's encoding is an error, and is never replaced.
"""

from __future__ import annotations

import codecs
import io
import logging
import sys
from collections.abc import Collection, Iterator
from functools import cache
from pathlib import Path
from typing import BinaryIO

from anabranch._util.text import unicode_encoding
from anabranch.errors import UsageError

log = logging.getLogger("anabranch.worker")

PIECE_BYTES = 1 << 20
_SAMPLE_BYTES = 1 << 16  # of the lines that chardet judges
_WINDOWS_PAGES = (
    *("cp1250", "cp1251", "cp1252", "cp1253", "cp1254", "cp1255", "cp1256", "cp1257", "cp1258"),
    *("cp874", "cp932", "cp949", "gb18030", "big5hkscs"),
)
#: These are only suggested, because chardet often takes a few symbols of a Windows code page for one of them.
_RARER_PAGES = ("cp850", "cp866", "euc_jis_2004", "iso8859-2", "koi8-r", "mac-roman")
_RIVAL_SHARE = 0.85  # A second reading with this share of the best one's confidence makes a file ambiguous.
_REMEDY = "save the file as UTF-8, or name its encoding with task.options.encoding"


class UndecodableFile(UsageError):
    """A file's encoding is unknown, or some of its bytes do not fit it."""


def check_encoding(encoding: str) -> str | None:
    """Return None for a valid text encoding, or else a description of the allowed values."""
    try:
        "".encode(encoding)
    except LookupError, ValueError:
        return "a text encoding that Python knows, such as utf-8, latin-1, utf-16, cp1252 or shift_jis"
    return None


class TextFile:
    """Reads a file once, as pieces or as lines of text. Both raise `UsageError` if it cannot be read or decoded.

    A file that is valid Unicode is read as such. Any other is in the `named` encoding, or else in the code page that
    chardet finds. If a form of Unicode is named, it applies to every file.

    Attributes:
        read: The number of bytes that have been yielded as text.
        encoding: The codec, which is final once a character beyond ASCII has been read.
    """

    def __init__(self, path: Path, named: str = "") -> None:
        self.path = path
        self.read = 0
        self.encoding = codecs.lookup(named or "utf-8").name
        self._named = named
        self._decoder = codecs.getincrementaldecoder(self.encoding)()

    @property
    def cut_character(self) -> bytes:
        """The first bytes of the character in which the limit of `pieces` fell, if any."""
        return self._decoder.getstate()[0]

    def pieces(self, limit_bytes: int) -> Iterator[str]:
        """Yield the text of the first `limit_bytes` in pieces, which end at line breaks where possible."""
        for text, offset in self._decoded(limit_bytes):
            is_first = self.read == 0
            self.read = offset
            yield text.removeprefix("\ufeff") if is_first else text

    def lines(self) -> Iterator[str]:
        """Yield the lines. Each ends with a line feed, whatever the file has there."""
        for line in _whole_lines(text for text, _ in self._decoded(sys.maxsize)):
            self.read += len(line.encode(self.encoding, "replace")) - len("".encode(self.encoding))
            yield line.removeprefix("\ufeff").rstrip("\r\n") + "\n"  # Concatenated files have several marks.

    def _decoded(self, limit_bytes: int) -> Iterator[tuple[str, int]]:
        """Yield each piece's text, and the offset at which it ends."""
        is_settled = bool(self._named) and self.encoding.startswith("utf")
        offset = 0
        try:
            with self.path.open("rb") as file:
                while offset < limit_bytes and (piece := file.read(min(PIECE_BYTES, limit_bytes - offset))):
                    if len(piece) == PIECE_BYTES:
                        piece += file.readline(PIECE_BYTES)
                    # The choice waits for the first piece that needs it, so a large ASCII file is read only once.
                    if not is_settled and (not piece.isascii() or (offset == 0 and b"\0" in piece[:4])):
                        is_settled = True
                        self.encoding = self._encoding_from(file, offset)
                        self._decoder = codecs.getincrementaldecoder(self.encoding)()
                        file.seek(offset + len(piece))
                    text = self._decode(piece, offset)
                    offset += len(piece)
                    yield text, offset
        except OSError as error:
            raise UsageError(f"cannot read {self.path}: {error}") from error
        if offset < limit_bytes:  # The file itself must not end within a character.
            self._decode(b"", offset)

    def _encoding_from(self, file: BinaryIO, offset: int) -> str:
        """Choose the encoding by the bytes from this offset, before which there is only ASCII."""
        file.seek(offset)
        sample = file.read(3 * PIECE_BYTES)
        is_whole = not file.read(1)
        form = unicode_encoding(sample) if offset == 0 else "utf-8"
        if form != "utf-8" or _is_utf_8(sample, is_whole=is_whole):
            form = form.removesuffix("-sig")
            if self._named:
                _warn(self.path, f"is {form} and is read as such; task.options.encoding applies to other files")
            return form
        if self._named:
            return self.encoding
        if _is_mostly_utf_8(sample):  # It is damaged, and its decoder will say where.
            return "utf-8"
        self._refuse_mixture(sample, offset)
        return _code_page(self.path, sample)

    def _decode(self, piece: bytes, offset: int) -> str:
        """Decode the piece at this offset. An empty piece is the end of the file."""
        waiting = self.cut_character
        if not self.encoding.startswith("utf"):
            self._refuse_mixture(piece, offset)
        try:
            return self._decoder.decode(piece, final=not piece)
        except UnicodeError as error:
            start = getattr(error, "start", 0)
            byte = (waiting + piece)[start : start + 1].hex() or "??"
            raise UndecodableFile(
                f"{self.path} is not {self.encoding}: byte 0x{byte} at {offset - len(waiting) + start:,}; {_REMEDY}"
            ) from None

    def _refuse_mixture(self, piece: bytes, offset: int) -> None:
        """Refuse UTF-8 lines in a file that is not UTF-8. If the user has named its encoding, only warn of them."""
        intact = next((line for line in piece.splitlines() if not line.isascii() and _is_utf_8(line)), None)
        if intact is None:
            return
        if self._named:
            _warn(self.path, f"has lines that look like UTF-8, but is read as {self._named}, as you have set")
            return
        raise UndecodableFile(
            f"{self.path} mixes encodings: the line at byte {offset + piece.find(intact):,} is UTF-8, but others "
            f"are not; {_REMEDY}"
        )


def _is_utf_8(data: bytes, *, is_whole: bool = True) -> bool:
    try:
        codecs.getincrementaldecoder("utf-8")().decode(data, is_whole)
    except UnicodeDecodeError:
        return False
    return True


def _is_mostly_utf_8(data: bytes) -> bool:
    """Whether more characters beyond ASCII are valid UTF-8 than not."""
    valid = data.decode("utf-8", "ignore")
    invalid_bytes = len(data) - len(valid.encode())
    return len(valid) - len(valid.encode("ascii", "ignore")) > invalid_bytes


def _code_page(path: Path, data: bytes) -> str:
    """Ask chardet for the code page of these bytes. Raises `UndecodableFile` unless one reading is clearly best."""
    try:
        import chardet
    except ImportError:
        raise UndecodableFile(f"{path} is not UTF-8: {_REMEDY}, or pip install chardet to detect it") from None
    # ASCII lines fit every code page, and would drown the few that tell them apart.
    lines = dict.fromkeys(line for line in data.splitlines() if not line.isascii())
    sample = b"\n".join(lines)[:_SAMPLE_BYTES]
    pages = _WINDOWS_PAGES + _RARER_PAGES
    guesses = chardet.detect_all(sample, ignore_threshold=True, include_encodings=pages, compat_names=False)
    least = _RIVAL_SHARE * guesses[0]["confidence"]
    likely = [guess["encoding"] for guess in guesses if guess["encoding"] and guess["confidence"] >= least]
    usual = [name for name in likely if name in _WINDOWS_PAGES]
    readings: dict[str, str] = {}  # Code pages that give the same text are no rivals.
    for name in usual or likely:
        readings.setdefault(sample.decode(name, "replace"), name)
    if not usual or len(readings) > 1:
        examples = [f"{name} ({_example(text, readings)!r})" for text, name in readings.items()]
        rivals = f", and may be {' or '.join(examples[:3])}" if readings else ""
        raise UndecodableFile(f"{path} is not UTF-8{rivals}: {_REMEDY}")
    _warn(path, f"is not UTF-8, and is read as {usual[0]}; if that is wrong, set task.options.encoding")
    return usual[0]


def _example(text: str, readings: Collection[str]) -> str:
    """Return the first word of a reading that shows its code page, which the rival readings spell differently."""
    rivals = {word for reading in readings if reading != text for word in reading.split()}
    return next((word for word in text.split() if not word.isascii() and word not in rivals), "")[:30]


def _warn(path: Path, problem: str) -> None:
    """Warn once for each folder and problem, since a folder may have thousands of files, each read several times."""
    warned = _warned_in(path.parent)
    if problem not in warned:
        warned.add(problem)
        log.warning("%s %s (other files in its folder are not listed)", path, problem)


@cache
def _warned_in(folder: Path) -> set[str]:
    return set()


def _whole_lines(pieces: Iterator[str]) -> Iterator[str]:
    """Yield the lines of a text that comes in pieces, with their own line breaks."""
    begun: list[str] = []
    for piece in pieces:
        begun.append(piece)
        if "\n" in piece or "\r" in piece:
            *whole, last = io.StringIO("".join(begun), newline="")
            yield from whole
            begun = [last]  # It may go on, even after a carriage return.
    yield from io.StringIO("".join(begun), newline="")
