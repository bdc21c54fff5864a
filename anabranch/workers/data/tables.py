"""Reads lines and CSV or TSV tables as editors and spreadsheets save them. Cells stay text, even `007` and `NA`."""

from __future__ import annotations

import codecs
import csv
import itertools
import logging
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from statistics import multimode
from typing import Any, NamedTuple

from anabranch.errors import UsageError

log = logging.getLogger("anabranch.worker")

TABLES = frozenset({".csv", ".tsv"})
MARKS = {
    codecs.BOM_UTF32_LE: "utf-32", codecs.BOM_UTF32_BE: "utf-32", codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16", codecs.BOM_UTF8: "utf-8",
}  # fmt: skip
_SAMPLED = 200  # lines in which the delimiter and the header are detected


class Row(NamedTuple):
    """One record of a data file, with its place for error messages."""

    where: str  # the file, and the line or row number
    record: dict[str, Any]
    read: int  # bytes of the file consumed so far
    problem: str = ""  # why the row could not be parsed


class DecodedLines:
    """Iterates over a file's decoded lines. `read` counts their bytes.

    A byte order mark or valid UTF-8 takes precedence over `encoding`. If that is UTF-8 too, other lines are read as
    Windows-1252, which Excel writes, with a warning. An empty `encoding` suppresses the warning.
    """

    def __init__(self, path: Path, encoding: str = "") -> None:
        self.read = 0
        self._path = path
        self._encoding = encoding or "cp1252"

    def __iter__(self) -> Iterator[str]:
        try:
            with self._path.open("rb") as binary:
                head = binary.read(4)
            wide = next((name for mark, name in MARKS.items() if head.startswith(mark) and name != "utf-8"), None)
            with self._path.open(encoding=wide or "latin-1", newline="") as file:  # Latin-1 preserves the bytes
                for number, line in enumerate(file, 1):
                    data = line.encode("utf-8" if wide else "latin-1")
                    self.read += len(data)
                    yield self._decode(data, number).rstrip("\r\n") + "\n"
        except (OSError, UnicodeError) as error:
            raise UsageError(f"cannot read {self._path}: {error}") from error

    def _decode(self, data: bytes, number: int) -> str:
        try:
            return data.decode("utf-8-sig")
        except UnicodeDecodeError:
            if codecs.lookup(self._encoding).name.startswith("utf"):
                self._encoding = "cp1252"
                log.warning(
                    "%s, line %d is not UTF-8, so such lines are read as cp1252; set task.options.encoding if the "
                    "file has another encoding", self._path, number,
                )  # fmt: skip
            return data.decode(self._encoding, "replace")


def table_rows(path: Path, encoding: str) -> Iterator[Row]:
    """Yield the rows below the header. Title lines above it and empty rows are not data."""
    csv.field_size_limit(2**31 - 1)  # the default rejects cells above 128 kB
    sample = list(itertools.islice(DecodedLines(path), _SAMPLED))
    delimiters = "\t,;|" if path.suffix.lower() == ".tsv" else ",;\t|"
    delimiter = max(delimiters, key=lambda candidate: _header(sample, candidate)[1])
    start, _ = _header(sample, delimiter)
    literal = delimiter == "\t" and not _has_valid_quotes(
        DecodedLines(path)
    )  # scripts often write TSV without quoting
    lines = DecodedLines(path, encoding)
    reader = csv.reader(
        lines, delimiter=delimiter, strict=True,
        quoting=csv.QUOTE_NONE if literal else csv.QUOTE_MINIMAL,
        skipinitialspace=any(f"{delimiter} " in line for line in sample[start : start + 1]),
    )  # fmt: skip
    ended = 0
    try:
        names = [name.strip() for name in next(itertools.islice(reader, start, None), [])]
        repeated = [name for name in names if name and names.count(name) > 1]
        if repeated:
            raise UsageError(f"{path} has several columns named {repeated[0]!r}: rename all but one")
        ended = reader.line_num
        for cells in reader:
            where = f"{path}, line {ended + 1}"
            ended = reader.line_num
            if _width(cells) > _width(names):
                yield Row(where, {}, lines.read, f"the row has more cells than the header; quote any {delimiter!r}")
            elif _width(cells) and cells != names:  # concatenated files repeat their header
                yield Row(where, {k: v for k, v in itertools.zip_longest(names, cells) if k}, lines.read)
    except csv.Error as error:  # an unclosed quote swallows later rows, so it cannot be skipped as one row
        raise UsageError(f"{path}, line {ended + 1}: {error}; close the quote, and double those in a cell") from None


def _header(sample: list[str], delimiter: str) -> tuple[int, int]:
    """Return the index of the header row, and how many rows fit it with this delimiter."""
    rows = list(csv.reader(sample, delimiter=delimiter, skipinitialspace=True))
    widths = [0 if row and re.match(r"sep=.?$", row[0]) else _width(row) for row in rows]
    several = [width for width in widths if width > 1]
    if 3 * len(several) <= sum(map(bool, widths)):  # a single column
        return next((index for index, width in enumerate(widths) if width), 0), 0
    usual = min(multimode(several))
    start = next(index for index, width in enumerate(widths) if width >= usual)
    return start, sum(1 < width <= widths[start] for width in widths[start:])


def _width(cells: list[str]) -> int:
    return max((number for number, cell in enumerate(cells, 1) if cell.strip()), default=0)


def _has_valid_quotes(lines: Iterable[str]) -> bool:
    try:
        for _ in csv.reader(lines, delimiter="\t", strict=True):
            pass
    except csv.Error:
        return False
    return True
