"""Reads records from JSON lines, JSON, CSV, TSV and Parquet files."""

from __future__ import annotations

import itertools
import json
import logging
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any
from unicodedata import normalize

from anabranch.errors import UsageError
from anabranch.workers.data.decoding import TextFile, UndecodableFile
from anabranch.workers.data.tables import TABLES, Needed, Row, header_of, table_rows

log = logging.getLogger("anabranch.worker")

RECORDS = frozenset({".json", ".jsonl", ".ndjson", ".parquet"}) | TABLES
_WORKBOOKS = frozenset({".xls", ".xlsx", ".ods"})
_LOOKED_AT = 100  # records sampled to find the columns
_ROWS = 1000  # Parquet rows per read
# Bad rows are skipped up to this count, or up to this share of all rows.
_FEW = 3
_BAD_SHARE = 0.05


class BadRow(ValueError):
    """A row cannot be used. It is counted by `BadRows` and never reaches the caller."""


class BadRows:
    """Counts unusable rows. A few are skipped, but many mean that the data is misread."""

    def __init__(self) -> None:
        self.total = 0
        self.count = 0
        self._examples: list[str] = []

    def parsed(self, found: Iterable[Row]) -> Iterator[Row]:
        """Count all rows, and yield those that could be parsed."""
        for row in found:
            self.total += 1
            if row.problem:
                self.add(row, row.problem)
            else:
                yield row

    def add(self, row: Row, problem: str) -> None:
        """Count an unusable row. Raises `UsageError` early if a large file begins with nothing else."""
        self.count += 1
        if self.count <= _FEW:
            self._examples.append(f"{row.where}: {problem}")
        if self.count == self.total == _ROWS:  # do not read a large file to its end in vain
            self.check()

    def check(self, share: float = _BAD_SHARE) -> list[str]:
        """Return a warning if there are a few bad rows, and raise `UsageError` if there are many."""
        if not self.count:
            return []
        counted = f"{self.count:,} of {self.total:,} rows"
        examples = "; ".join(self._examples)
        if self.count > max(_FEW, share * self.total) or 2 * self.count >= self.total:
            raise UsageError(f"{counted} are unusable, which is too many to skip; correct or remove them: {examples}")
        return [f"skipped {counted}, such as {examples}"]


class TextColumn:
    """Iterates over a text column, skipping records that lack it. `read` counts the bytes consumed."""

    def __init__(self, path: Path, column: str, encoding: str = "") -> None:
        self.read = 0
        self._path = path
        self._encoding = encoding
        self._needed = only(column)
        self._column = spelled(column, columns_of(path, encoding, self._needed)) or column

    def __iter__(self) -> Iterator[str]:
        bad = BadRows()
        without = 0
        for row in bad.parsed(rows(self._path, self._encoding, self._needed, [self._column])):
            self.read = row.read
            value = row.record.get(self._column)
            if not value:
                without += 1
            if isinstance(value, str):
                yield value.encode(errors="replace").decode()  # JSON may contain lone surrogates
            elif value is not None:
                bad.add(
                    row, f"{self._column} = {value!r:.60} is not text: name another column with task.options.column"
                )
        for warning in bad.check():
            log.warning("%s", warning)
        if without:
            log.warning("%s: %d of %d records have no text in %r", self._path, without, bad.total, self._column)


def only(column: str) -> Needed:
    """Return the test for the header of a table of which just this column is needed."""
    return lambda names: [column] if spelled(column, names) else []


def columns_of(path: Path, encoding: str, needed: Needed) -> list[str]:
    """Return the names in a table's header or a Parquet schema, or the keys of a JSON file's first records."""
    if path.suffix.lower() in TABLES:
        return [name for name in header_of(path, encoding, needed).names if name]
    if path.suffix.lower() == ".parquet":
        return list(_parquet(path).schema_arrow.names)
    bad = BadRows()
    first = list(bad.parsed(itertools.islice(rows(path, encoding, needed), _LOOKED_AT)))
    bad.check(share=0.5)  # the sample only has to show that the format is right
    return list(dict.fromkeys(name for row in first for name in row.record))


def columns_of_each(files: Iterable[Path], encoding: str, needed: Needed) -> dict[Path, list[str]]:
    """Return each file's columns. Raises `UsageError` for a file that cannot be read.

    Only an invalid `.json` file, often a config with comments, is skipped with a warning, unless no file is valid.
    """
    found = dict[Path, list[str]]()
    broken = list[UsageError]()
    for path in files:
        try:
            found[path] = columns_of(path, encoding, needed)
        except UsageError as error:
            if path.suffix.lower() != ".json" or isinstance(error, UndecodableFile):
                raise
            broken.append(error)
    if broken and not found:
        raise broken[0]
    if broken:
        log.warning("skipped %d of %d files; for example, %s", len(broken), len(broken) + len(found), broken[0])
    return found


def without_copies(files: list[Path]) -> list[Path]:
    """Skip tables beside other record files, which were usually converted from them."""
    tables = [path for path in files if path.suffix.lower() in TABLES]
    if len(tables) in (0, len(files)):
        return files
    log.warning("skipped %d tables beside JSON or Parquet data, such as %s: use one format", len(tables), tables[0])
    return [path for path in files if path not in tables]


def folded(name: str) -> str:
    """Return the form in which names are compared, without their case, padding and Unicode normalization."""
    return normalize("NFC", name).strip().lower()


def spelled(name: str, columns: list[str]) -> str | None:
    """Find a column by name, if necessary ignoring case, padding and Unicode normalization."""
    if name in columns:
        return name
    return next((column for column in columns if folded(column) == folded(name)), None)


def without_nulls(record: dict[str, Any]) -> dict[str, Any]:
    """Remove the nested nulls with which Arrow gives all structures the same keys, such as all tools' arguments."""

    def cleaned(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: cleaned(item) for key, item in value.items() if item is not None}
        if isinstance(value, list):
            return [cleaned(item) for item in value]
        return value

    return {name: cleaned(value) for name, value in record.items()}


def rows(path: Path, encoding: str, needed: Needed, columns: list[str] | None = None) -> Iterator[Row]:
    """Yield each row, including those that cannot be parsed.

    `encoding` is the user's, or "". `needed` finds a table's header, and `columns` restricts Parquet reads.
    """
    suffix = path.suffix.lower()
    if suffix in _WORKBOOKS:
        raise UsageError(f"{path}: workbooks are not supported: save the sheet as CSV")
    if suffix != ".parquet":
        yield from table_rows(path, encoding, needed) if suffix in TABLES else _json(path, encoding)
        return
    file = _parquet(path)
    size = path.stat().st_size
    count = 0
    for batch in file.iter_batches(batch_size=_ROWS, columns=columns):
        for record in batch.to_pylist():
            count += 1
            yield Row(f"{path}, row {count}", without_nulls(record), size * count // file.metadata.num_rows)


def _parquet(path: Path) -> Any:
    try:
        from pyarrow import ArrowException, parquet
    except ImportError:
        raise UsageError(f"{path}: Parquet needs pyarrow: pip install pyarrow") from None
    try:
        return parquet.ParquetFile(path)
    except (ArrowException, OSError) as error:
        raise UsageError(f"{path}: cannot be read as Parquet: {error}") from None


def _json(path: Path, encoding: str) -> Iterator[Row]:
    """Read one record per line, or a single JSON value that is a record or a list of records."""
    file = TextFile(path, encoding)
    if _is_one_value(path, encoding):
        text = "".join(file.lines())
        size = path.stat().st_size
        try:
            found = json.loads(text)
        except ValueError as error:
            raise UsageError(f"{path}: not JSON: {error}; it begins with {text[:40]!r}") from None
        values = found if isinstance(found, list) else [found]
        for number, value in enumerate(values, 1):  # report progress, so that size limits apply here too
            yield _row(f"{path}, row {number}", value, size * number // len(values))
        return
    for number, line in enumerate(file.lines(), 1):
        if line.strip():
            where = f"{path}, line {number}"
            try:
                yield _row(where, json.loads(line), file.read)
            except json.JSONDecodeError as error:
                yield Row(where, {}, file.read, f"not JSON: {error.msg}; it begins with {line[:40]!r}")


def _is_one_value(path: Path, encoding: str) -> bool:
    """Whether the file is a single JSON value, and not one for each line."""
    first = next((line.strip() for line in TextFile(path, encoding).lines() if line.strip()), "{}")
    try:
        return isinstance(json.loads(first), list)
    except ValueError:
        return path.suffix.lower() == ".json" or first.startswith("[")


def _row(where: str, value: Any, read: int) -> Row:
    if isinstance(value, dict):
        return Row(where, value, read)
    return Row(where, {}, read, 'expected a record, such as {"text": "…"}')
