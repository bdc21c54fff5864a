"""Reads CSV and TSV tables as spreadsheets save them. Cells stay text, even `007` and `NA`.

The cells' content decides nothing. The header is the first line that names the columns which the caller needs, and
the delimiter is the one that separates those names.
"""

from __future__ import annotations

import csv
import itertools
import logging
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from anabranch.errors import UsageError
from anabranch.workers.data.decoding import TextFile

log = logging.getLogger("anabranch.worker")

TABLES = frozenset({".csv", ".tsv"})
_HEADER_LINES = 50  # The header must be among so many first lines.
_NO_DELIMITER = "\x1f"  # A file with one column has none, so its cells may hold commas without quotes.

#: Given a header's names, it returns those that the caller would read, and none if they do not suffice.
Needed = Callable[[list[str]], Collection[str]]


class Row(NamedTuple):
    """One record of a data file, with its place for error messages."""

    where: str  # the file, and the line or row number
    record: dict[str, Any]
    read: int  # bytes of the file consumed so far
    problem: str = ""  # why the row could not be parsed


@dataclass(frozen=True)
class TableHeader:
    """The line of a table that names its columns."""

    start: int  # the number of lines above it
    delimiter: str
    names: list[str]
    is_padded: bool  # Spaces follow its delimiters, and so do not belong to the cells.


def header_of(path: Path, encoding: str, needed: Needed) -> TableHeader:
    """Find the header with the needed columns. If there is none, return the first line, to show what it names."""
    csv.field_size_limit(2**31 - 1)  # the default rejects cells above 128 kB
    lines = list(itertools.islice(TextFile(path, encoding).lines(), _HEADER_LINES))
    delimiters = "\t,;|" if path.suffix.lower() == ".tsv" else ",;\t|"
    candidates = list(_candidates(lines, delimiters))
    fitting = [header for header in candidates if _fits(header, lines, needed)]
    if not fitting:
        first = [header for header in candidates if header.start == candidates[0].start]
        return max(first, key=lambda header: len(header.names), default=TableHeader(0, ",", [], False))
    found = fitting[0]
    if _width(found.names) == 1:  # A title such as "Conversations" also fits, but then the header comes next.
        below = next((header.start for header in candidates if header.start > found.start), None)
        return next((header for header in fitting if header.start == below and _width(header.names) > 1), found)
    return found


def _candidates(lines: list[str], delimiters: str) -> Iterator[TableHeader]:
    """Yield each line as a header with each delimiter, except for the lines within a quoted cell."""
    quotes = 0
    for start, line in enumerate(lines):
        if quotes % 2 == 0 and line.strip(f"{delimiters} \n") and not line.startswith("sep="):  # Excel's own hint
            for delimiter in delimiters:
                cells = next(csv.reader(lines[start:], delimiter=delimiter, skipinitialspace=True))
                yield TableHeader(start, delimiter, [cell.strip() for cell in cells], f"{delimiter} " in line)
        quotes += line.count('"')


def _fits(header: TableHeader, lines: list[str], needed: Needed) -> bool:
    """Whether a line has the needed names. A single one may be a mere cell if a row above it is just as wide."""
    count = len(needed(header.names))
    if count != 1:
        return count > 1
    above = csv.reader(lines[: header.start], delimiter=header.delimiter)
    return all(_width(cells) < max(2, len(header.names)) for cells in above)


def table_rows(path: Path, encoding: str, needed: Needed) -> Iterator[Row]:
    """Yield the rows below the header. Title lines above it and empty rows are not data."""
    header = header_of(path, encoding, needed)
    names = header.names
    repeated = [name for name in names if name and names.count(name) > 1]
    if repeated:
        raise UsageError(f"{path} has several columns named {repeated[0]!r}: rename all but one")
    if header.start:
        log.warning("%s: the header is in line %d, so the lines above it are skipped", path, header.start + 1)
    # Scripts often write TSV without quoting.
    is_literal = header.delimiter == "\t" and not _has_valid_quotes(TextFile(path, encoding).lines())
    file = TextFile(path, encoding)
    reader = csv.reader(
        itertools.islice(file.lines(), header.start, None),
        delimiter=header.delimiter if len(names) > 1 else _NO_DELIMITER,
        strict=True,
        quoting=csv.QUOTE_NONE if is_literal else csv.QUOTE_MINIMAL,
        skipinitialspace=header.is_padded,
    )
    ended = header.start
    try:
        next(reader, None)
        ended = header.start + reader.line_num
        for cells in reader:
            where = f"{path}, line {ended + 1}"
            ended = header.start + reader.line_num
            if _width(cells) > _width(names):
                problem = f"the row has more cells than the header; quote any {header.delimiter!r}"
                yield Row(where, {}, file.read, problem)
            elif _width(cells) and cells != names:  # concatenated files repeat their header
                yield Row(where, {k: v for k, v in itertools.zip_longest(names, cells) if k}, file.read)
    except csv.Error as error:  # an unclosed quote swallows later rows, so it cannot be skipped as one row
        raise UsageError(
            f"{path}, line {ended + 1}: a quoted cell is malformed; close the quote, and double those in a cell"
        ) from error


def _width(cells: list[str]) -> int:
    """Count a row's cells, without the empty ones at its end."""
    return max((number for number, cell in enumerate(cells, 1) if cell.strip()), default=0)


def _has_valid_quotes(lines: Iterable[str]) -> bool:
    try:
        for _ in csv.reader(lines, delimiter="\t", strict=True):
            pass
    except csv.Error:
        return False
    return True
