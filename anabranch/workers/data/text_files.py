"""Selects a folder's training and held-out files, without torch. The default is Python's standard library source.

Text is recognized by file extension. Other text (`wiki_00`) and symlinked folders are read only if they form the
majority of the data. Otherwise they are skipped like binary files, with one warning.
"""

from __future__ import annotations

import hashlib
import logging
import os
import sysconfig
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from unicodedata import normalize

from anabranch._util.values import size_text
from anabranch.errors import UsageError
from anabranch.workers.data.records import RECORDS, columns_of, columns_of_each, only, spelled, without_copies

log = logging.getLogger("anabranch.worker")

_SUFFIXES = """
    .c .cfg .cpp .css .csv .go .h .hpp .htm .html .ini .java .js .json .jsonl .kt .lua .md .py .pyi .rb .rs
    .rst .scala .sh .sql .swift .tex .text .toml .ts .tsv .tsx .txt .xml .yaml .yml
"""
TEXT_SUFFIXES = frozenset(_SUFFIXES.split())
_TESTS = {"test", "tests", "idle_test", "idlelib", "turtledemo", "lib2to3"}  # as large as the library itself
_TABLES = {"encodings", "pydoc_data"}  # generated; one of these files would be two thirds of the held-out text
_STDLIB_SKIPS = frozenset({"site-packages", "dist-packages", "__pycache__"} | _TESTS | _TABLES)
_FOLDER_SKIPS = frozenset({"__pycache__", ".git", ".venv", ".ipynb_checkpoints", "node_modules", "lost+found"})
_OF_MACOS = "._"  # prefix of macOS metadata files on foreign disks and in archives

_OF_A_RUN = frozenset({"data", "journal", "checkpoints"})  # subfolders that identify a run directory

HELDOUT_SHARE = 0.05
_HEAD = 4096  # bytes inspected to detect text
_TRIES = 3  # an extension counts as binary after this many binary files
_NO_TEXT = bytes({*range(32), 127} - set(b"\t\n\v\f\r\x1b"))  # control characters
_NAMED = 5  # extensions listed in the warning


def text_files(directory: Path | None, column: str = "", encoding: str = "") -> list[Path]:
    """List the text files in `directory` (a folder, a file, or None for the standard library) in a fixed order. With
    `column`, list the record files that have it. Raises `UsageError` if there are none."""
    if directory is None:
        if column:
            raise UsageError(
                f"task.options.column = {column!r}, but no data is set: name a file or a folder of JSON lines, "
                "JSON or Parquet with --data (task.options.data)"
            )
        root = _stdlib()
        found = [path for path, linked in _walk(root, _STDLIB_SKIPS) if path.suffix == ".py" and not linked]
    elif directory.is_file():
        root = directory.parent
        found = _with_column([directory], column, encoding) if column else _single(directory)
    else:
        _check_folder(directory)
        root = directory
        there = _Folder.of(directory)
        if column:
            found = _with_column(there.records(), column, encoding)
        else:
            found = there.text()
    return sorted(found, key=lambda path: _name(path, root))


def record_files(place: Path) -> list[Path]:
    """List a folder's record files in a fixed order, or the single file. Raises `UsageError` if there are none."""
    if place.is_file():
        return [place]
    _check_folder(place)
    return sorted(_Folder.of(place).records(), key=lambda path: _name(path, place))


def _check_folder(place: Path) -> None:
    if not place.is_dir():
        raise UsageError(f"data folder {place} is not a folder: name one that holds text files, or a file")


def is_heldout(name: str) -> bool:
    """Decide by the SHA-256 of the relative path, so that all machines agree."""
    digest = hashlib.sha256(name.encode("utf-8", "surrogateescape")).digest()
    return int.from_bytes(digest[:8], "big") < HELDOUT_SHARE * 2**64


def sides(files: list[Path], directory: Path | None, max_bytes: int) -> list[tuple[list[Path], int]]:
    """Split into training and held-out files, each with a byte limit."""
    root = directory or _stdlib()
    root = root.parent if root.is_file() else root
    heldout = {path for path in files if is_heldout(_name(path, root))}
    if 2 * _size(heldout) >= _size(files):  # a held-out file contains most of the text
        heldout = set()  # `none_empty` holds out its end
    return [
        ([path for path in files if path not in heldout], int(max_bytes * (1 - HELDOUT_SHARE))),
        ([path for path in files if path in heldout], int(max_bytes * HELDOUT_SHARE)),
    ]


def place_of(directory: Path | None) -> Path:
    """Return the data path to show in messages."""
    return directory or _stdlib()


@dataclass
class Beyond:
    """Counts the files and bytes of a corpus that are left unread because of its size limit."""

    files: int = 0
    size: int = 0
    first: Path | None = None

    def add(self, path: Path, read: int = 0) -> None:
        """Record a file of which only `read` bytes were used."""
        self.files += 1
        self.size += max(0, path.stat().st_size - read)
        self.first = self.first or path

    def line(self, directory: Path | None, max_bytes: int) -> str:
        """Return the warning, or "" if everything was read."""
        if not self.files:
            return ""
        return (
            f"{place_of(directory)}: skipped {size_text(self.size)} in {self.files:,} files, starting at "
            f"{self.first}: the limit is task.options.max_mb = {max_bytes / 1e6:g} (5 % of it for held-out text)"
        )


@dataclass
class _Folder:
    """A folder's files, split into those with known text extensions and the others."""

    root: Path
    known: list[Path] = field(default_factory=list)
    others: list[Path] = field(default_factory=list)
    linked: set[Path] = field(default_factory=set)  # the subset of `others` in symlinked folders

    @classmethod
    def of(cls, root: Path) -> _Folder:
        folder = cls(root)
        for path, linked in _walk(root, _FOLDER_SKIPS):
            if path.name.startswith(_OF_MACOS):
                continue
            if path.suffix.lower() in TEXT_SUFFIXES and not linked:
                folder.known.append(path)
            elif not path.name.startswith("."):
                folder.others.append(path)
                if linked:
                    folder.linked.add(path)
        folder.others.sort(key=lambda path: _name(path, root))
        return folder

    def records(self) -> list[Path]:
        """List the record files, including those in symlinked folders."""
        found = [path for path in (*self.known, *self.others) if path.suffix.lower() in RECORDS]
        if not found:
            raise UsageError(f"no record files in {self.root}: a column requires one of {' '.join(sorted(RECORDS))}")
        return found

    def text(self) -> list[Path]:
        """List the files to read as plain text, and warn of the rest.

        `others` count only if they are the majority.
        """
        tables = [path for path in self.others if path.suffix.lower() == ".parquet"]
        known = _size(self.known)
        if _size(self.others) > known:
            more = list(_readable(self.others))
        else:
            more = []
        if _size(more) <= known:
            more = []
        found = self.known + more
        if not found:
            if tables:
                raise UsageError(f"{tables[0]}: {_ask_for_column(tables[0])}")
            raise UsageError(
                f"no text files in {self.root}: expected an extension such as {' '.join(sorted(TEXT_SUFFIXES))}, "
                f"outside of {', '.join(sorted(_FOLDER_SKIPS))}"
            )
        taken = set(more)
        self._log_files(found, [path for path in self.others if path not in taken], tables)
        lines = [path for path in found if path.suffix in (".jsonl", ".ndjson")]
        if lines:
            log.warning(
                "%d files are JSON lines (%s …) and are used verbatim, including keys and braces: %s",
                len(lines),
                lines[0],
                _ask_for_column(lines[0]),
            )
        return found

    def _log_files(self, found: list[Path], left: list[Path], tables: list[Path]) -> None:
        """Log one warning about all skipped files."""
        if not _size(left):
            return
        kinds = Counter(
            "in linked folders" if path in self.linked else path.suffix or "without extension" for path in left
        )
        listed = ", ".join(f"{count:,} {kind}" for kind, count in kinds.most_common(_NAMED))
        if len(kinds) > _NAMED:
            more = f", {len(kinds) - _NAMED} other kinds"
        else:
            more = ""
        if tables:
            remedy = _ask_for_column(tables[0])
        else:
            remedy = "give text files a .txt extension or their own folder"
        log.warning(
            "%s: reading %s as text; skipped %s, such as %s: %s%s; %s",
            self.root,
            size_text(_size(found)),
            size_text(_size(left)),
            left[0].name,
            listed,
            more,
            remedy,
        )


def _single(path: Path) -> list[Path]:
    if path.suffix.lower() == ".parquet":
        raise UsageError(f"{path}: {_ask_for_column(path)}")
    if path.suffix.lower() not in TEXT_SUFFIXES and not _is_text(path):
        raise UsageError(f"{path} is not text: unpack or convert it")
    return _Folder(path, [path]).text()


def _with_column(files: list[Path], column: str, encoding: str) -> list[Path]:
    """Keep the record files that have the column, with a warning about the others."""
    columns = columns_of_each(files, encoding, only(column))
    found = [path for path in columns if spelled(column, columns[path])]
    without = next((path for path in columns if not spelled(column, columns[path])), None)
    if without is not None:
        there = columns[without]
        if there:
            problem = f"has no column {column!r}, but {', '.join(there)}"
        else:
            problem = "holds no records"
        if not found:
            raise UsageError(
                f"{without} {problem}" + (": name one of them with task.options.column" if there else "")
            )
        log.warning(
            "skipped %d of %d files, such as %s, which %s", len(columns) - len(found), len(columns), without, problem
        )
    return without_copies(found)


def _ask_for_column(path: Path) -> str:
    try:
        there = f" (available: {', '.join(columns_of(path, '', lambda names: names))})"
    except UsageError:  # the extension is wrong, or pyarrow is missing
        there = ""
    return f"select the text column with task.options.column{there}"


def _readable(files: Iterable[Path]) -> Iterator[Path]:
    """Yield the files that look like text."""
    texts = Counter[str]()
    others = Counter[str]()
    for path in files:
        if path.suffix and others[path.suffix] >= _TRIES and not texts[path.suffix]:
            continue
        is_text = _is_text(path)
        (texts if is_text else others)[path.suffix] += 1
        if is_text:
            yield path


def _is_text(path: Path) -> bool:
    """Whether the first bytes have a UTF-16 byte order mark or no control characters."""
    try:
        with path.open("rb") as file:
            head = file.read(_HEAD)
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error}") from error
    return bool(head) and (head[:2] in (b"\xff\xfe", b"\xfe\xff") or len(head.translate(None, _NO_TEXT)) == len(head))


def _walk(root: Path, skips: frozenset[str]) -> Iterator[tuple[Path, bool]]:
    """Yield (file, whether in a symlinked folder), visiting each folder once."""
    starts = [root]
    seen = set[tuple[int, int]]()
    for start in starts:
        for folder, subfolders, names in os.walk(start, onerror=_warn_unreadable(start)):
            about = os.stat(folder)
            if (about.st_dev, about.st_ino) in seen:
                subfolders.clear()
                continue
            seen.add((about.st_dev, about.st_ino))
            if "tape.jsonl" in names and _OF_A_RUN & set(subfolders):  # a run directory keeps changing
                subfolders.clear()
                continue
            subfolders[:] = sorted(name for name in subfolders if name not in skips)  # not even entered
            starts += [Path(folder, name) for name in subfolders if os.path.islink(os.path.join(folder, name))]
            for name in names:
                path = Path(folder, name)
                if path.is_file():
                    yield path, start is not root


def _warn_unreadable(root: Path) -> Callable[[OSError], None]:
    return lambda error: log.warning("skipped in %s: %s cannot be read (%s)", root, error.filename, error.strerror)


def _size(files: Iterable[Path]) -> int:
    return sum(path.stat().st_size for path in files)


def _stdlib() -> Path:
    return Path(sysconfig.get_path("stdlib"))


def _name(path: Path, root: Path) -> str:
    """Return the normalized relative path: macOS decomposes accented letters."""
    return normalize("NFC", path.relative_to(root).as_posix())
