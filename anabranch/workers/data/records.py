"""Reads records from JSON lines, JSON and Parquet files."""

from __future__ import annotations

import codecs
import itertools
import json
import logging
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, BinaryIO
from unicodedata import normalize

from anabranch.errors import UsageError

log = logging.getLogger("anabranch.worker")

RECORDS = frozenset({".json", ".jsonl", ".ndjson", ".parquet"})
_TABLES = frozenset({".csv", ".tsv", ".xls", ".xlsx", ".ods"})
_LOOKED_AT = 100  # records sampled to find the columns
_ROWS = 1000  # Parquet rows per read
_BLANK = codecs.BOM_UTF8 + b" \t\r\n"


class TextColumn:
    """Iterates over a text column, skipping records that lack it. `read` counts the bytes consumed."""

    def __init__(self, path: Path, column: str) -> None:
        self.read = 0
        self._path = path
        self._column = spelled(column, columns_of(path)) or column

    def __iter__(self) -> Iterator[str]:
        count = without = 0
        for record, read in rows(self._path, [self._column]):
            self.read = read
            count += 1
            without += not record.get(self._column)
            value = record.get(self._column)
            if isinstance(value, str):
                yield value.encode(errors="replace").decode()  # JSON may contain lone surrogates
            elif value is not None:
                raise UsageError(
                    f"{self._path}: {self._column} = {value!r:.60} is not text: name another column with "
                    "task.options.column"
                )
        if without:
            log.warning("%s: %d of %d records have no text in %r", self._path, without, count, self._column)


def columns_of(path: Path) -> list[str]:
    if path.suffix.lower() == ".parquet":
        return list(_parquet(path).schema_arrow.names)
    first = itertools.islice(_json(path), _LOOKED_AT)
    return list(dict.fromkeys(name for record, _ in first for name in record))


def columns_of_each(files: Iterable[Path]) -> dict[Path, list[str]]:
    """Return each file's columns. An invalid `.json` file, often a config with comments, is skipped with a warning,
    unless no file is valid."""
    found, broken = dict[Path, list[str]](), list[UsageError]()
    for path in files:
        try:
            found[path] = columns_of(path)
        except UsageError as error:
            if path.suffix.lower() != ".json":
                raise
            broken.append(error)
    if broken and not found:
        raise broken[0]
    if broken:
        log.warning("skipped %d of %d files; for example, %s", len(broken), len(broken) + len(found), broken[0])
    return found


def spelled(name: str, columns: Iterable[str]) -> str | None:
    """Find a column by name, ignoring Unicode normalization."""
    return next((column for column in columns if normalize("NFC", column) == normalize("NFC", name)), None)


def rows(path: Path, columns: list[str]) -> Iterator[tuple[dict[str, Any], int]]:
    """Yield each record with the bytes read so far. `columns` restricts Parquet reads."""
    if path.suffix.lower() != ".parquet":
        yield from _json(path)
        return
    file, size, count = _parquet(path), path.stat().st_size, 0
    for batch in file.iter_batches(batch_size=_ROWS, columns=columns):
        for record in batch.to_pylist():
            count += 1
            yield record, size * count // file.metadata.num_rows


def _parquet(path: Path) -> Any:
    try:
        from pyarrow import ArrowException, parquet
    except ImportError:
        raise UsageError(f"{path}: Parquet needs pyarrow: pip install pyarrow") from None
    try:
        return parquet.ParquetFile(path)
    except (ArrowException, OSError) as error:
        raise UsageError(f"{path}: cannot be read as Parquet: {error}") from None


def _json(path: Path) -> Iterator[tuple[dict[str, Any], int]]:
    """Read one record per line, or a single JSON value that is a record or a list of records."""
    if path.suffix.lower() in _TABLES:
        raise UsageError(
            f"{path}: only JSON lines, JSON and Parquet are supported: convert the table (with pandas: "
            "table.to_json('data.jsonl', orient='records', lines=True))"
        )
    size = path.stat().st_size
    try:
        with path.open("rb") as file:
            if (whole := _whole(file, path)) is not None:
                for number, record in enumerate(whole, 1):  # report progress, so that size limits apply here too
                    if isinstance(record, dict):
                        yield record, size * number // len(whole)
                return
            read = 0
            for number, line in enumerate(file, 1):
                read += len(line)
                if line.strip(_BLANK):
                    if not isinstance(record := _value(line, f"{path}, line {number}"), dict):
                        raise UsageError(f'{path}, line {number}: expected a record, such as {{"text": "…"}}')
                    yield record, read
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error}") from error


def _whole(file: BinaryIO, path: Path) -> list[Any] | None:
    """Parse a file that is a single JSON value. Returns None for JSON lines."""
    first = next((line for line in file if line.strip(_BLANK)), b"")
    file.seek(0)
    try:
        if isinstance(json.loads(first), dict):
            return None
    except ValueError:
        if path.suffix.lower() != ".json" and not first.strip(_BLANK).startswith(b"["):
            return None  # a mistake in its first line
    found = _value(file.read(), str(path)) if first else []
    return found if isinstance(found, list) else [found]


def _value(text: bytes, where: str) -> Any:
    try:
        return json.loads(text.decode("utf-8-sig"))
    except ValueError as error:
        raise UsageError(f"{where}: not JSON in UTF-8: {error}; it begins with {text[:40]!r}") from None
