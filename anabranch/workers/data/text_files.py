"""Which files of a folder are text to train on, which of them are held out, and what is left out. No torch here.

Files are known by their endings. Text with other endings or none (`wiki_00`), and what linked folders hold, is read
where it is the larger part; else it is left out like pictures and archives, and one line names all that is.

Without a folder the text is the Python standard library's own source, which every machine that runs this has.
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

from anabranch.errors import UsageError
from anabranch.workers.data.records import RECORDS, columns_of, columns_of_each, spelled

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
_OF_MACOS = "._"  # what macOS knows of a file, beside it on other disks and in archives: `._a.txt` is no text

_OF_A_RUN = frozenset({"data", "journal", "checkpoints"})  # folders in a run directory, beside its tape

HELDOUT_SHARE = 0.05
_HEAD = 4096  # bytes that tell text from what is none
_TRIES = 3  # files of an ending that are no text, before all of them count as such
_NO_TEXT = bytes({*range(32), 127} - set(b"\t\n\v\f\r\x1b"))  # control characters
_NAMED = 5  # endings in a line


def text_files(directory: Path | None, column: str = "") -> list[Path]:
    """The text files below `directory`, or the standard library's sources for None, in a fixed order. `directory` may
    be a single file. `column`: only files of records that have it, as `records` reads them.

    UsageError when there are none.
    """
    if directory is None:
        if column:
            raise UsageError(
                f"task.options.column = {column!r}, and no data that has it: name a file or a folder of JSON lines, "
                "JSON or Parquet with --data (task.options.data)"
            )
        root = _stdlib()
        found = [path for path, linked in _walk(root, _STDLIB_SKIPS) if path.suffix == ".py" and not linked]
    elif directory.is_file():
        root, found = directory.parent, _with_column([directory], column) if column else _single(directory)
    else:
        _check_folder(directory)
        root, there = directory, _Folder.of(directory)
        found = _with_column(there.records(), column) if column else there.text()
    return sorted(found, key=lambda path: _name(path, root))


def record_files(place: Path) -> list[Path]:
    """The files of records below a folder, in a fixed order; a single file is taken as it is.

    UsageError when there are none.
    """
    if place.is_file():
        return [place]
    _check_folder(place)
    return sorted(_Folder.of(place).records(), key=lambda path: _name(path, place))


def _check_folder(place: Path) -> None:
    if not place.is_dir():
        raise UsageError(f"data folder {place} is not a folder: name one that holds text files, or a file")


def is_heldout(name: str) -> bool:
    """Whether the file of this relative path is held out: by its SHA-256, so alike on every machine."""
    digest = hashlib.sha256(name.encode("utf-8", "surrogateescape")).digest()
    return int.from_bytes(digest[:8], "big") < HELDOUT_SHARE * 2**64


def sides(files: list[Path], directory: Path | None, max_bytes: int) -> list[tuple[list[Path], int]]:
    """The files (of `text_files(directory)`) to train on and those held out, each with the bytes to read at most."""
    root = directory or _stdlib()
    root = root.parent if root.is_file() else root
    heldout = {path for path in files if is_heldout(_name(path, root))}
    if 2 * _size(heldout) >= _size(files):  # one of few files, which is most of the text
        heldout = set()  # `none_empty` holds out its end
    return [
        ([path for path in files if path not in heldout], int(max_bytes * (1 - HELDOUT_SHARE))),
        ([path for path in files if path in heldout], int(max_bytes * HELDOUT_SHARE)),
    ]


def place_of(directory: Path | None) -> Path:
    """What messages call the data."""
    return directory or _stdlib()


@dataclass
class Beyond:
    """What the limit of bytes cuts off."""

    files: int = 0
    size: int = 0
    first: Path | None = None

    def add(self, path: Path, read: int = 0) -> None:
        """`read`: bytes of the file that were."""
        self.files += 1
        self.size += max(0, path.stat().st_size - read)
        self.first = self.first or path

    def line(self, directory: Path | None, max_bytes: int) -> str:
        """What to tell; "" if all was read."""
        if not self.files:
            return ""
        return (
            f"{place_of(directory)}: {_mb(self.size)} are left out, in {self.files:,} files from {self.first} on: "
            f"task.options.max_mb = {max_bytes / 1e6:g} allows no more (a twentieth of it for held-out text)"
        )


@dataclass
class _Folder:
    """The files of a folder: those in it whose endings are known as text's, and all others."""

    root: Path
    known: list[Path] = field(default_factory=list)
    others: list[Path] = field(default_factory=list)
    linked: set[Path] = field(default_factory=set)  # of the others: what a linked folder holds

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
        """Files of records, in linked folders, too."""
        found = [path for path in (*self.known, *self.others) if path.suffix.lower() in RECORDS]
        if not found:
            raise UsageError(f"no files of records in {self.root}: a column is of {' '.join(sorted(RECORDS))}")
        return found

    def text(self) -> list[Path]:
        tables = [path for path in self.others if path.suffix.lower() == ".parquet"]
        known = _size(self.known)
        more = list(_readable(self.others)) if _size(self.others) > known else []
        if _size(more) <= known:
            more = []
        if not (found := self.known + more):
            if tables:
                raise UsageError(f"{tables[0]}: {_ask_for_column(tables[0])}")
            raise UsageError(
                f"no text files in {self.root}: it needs at least one, as of {' '.join(sorted(TEXT_SUFFIXES))}, "
                f"outside of {', '.join(sorted(_FOLDER_SKIPS))}"
            )
        taken = set(more)
        self._tell(found, [path for path in self.others if path not in taken], tables)
        if lines := [path for path in found if path.suffix in (".jsonl", ".ndjson")]:
            log.warning(
                "%d files are JSON lines (%s …), trained on as they are, with keys and braces: %s",
                len(lines), lines[0], _ask_for_column(lines[0]),
            )  # fmt: skip
        return found

    def _tell(self, found: list[Path], left: list[Path], tables: list[Path]) -> None:
        """One line for all that is left out."""
        if not _size(left):
            return
        kinds = Counter("in linked folders" if path in self.linked else path.suffix or "no ending" for path in left)
        listed = ", ".join(f"{count:,} {kind}" for kind, count in kinds.most_common(_NAMED))
        more = f", {len(kinds) - _NAMED} other kinds" if len(kinds) > _NAMED else ""
        remedy = _ask_for_column(tables[0]) if tables else "give text an ending as .txt, or a folder of its own"
        log.warning(
            "%s: %s are read as text; %s are left out, as %s: %s%s; %s",
            self.root, _mb(_size(found)), _mb(_size(left)), left[0].name, listed, more, remedy,
        )  # fmt: skip


def _single(path: Path) -> list[Path]:
    if path.suffix.lower() == ".parquet":
        raise UsageError(f"{path}: {_ask_for_column(path)}")
    if path.suffix.lower() not in TEXT_SUFFIXES and not _is_text(path):
        raise UsageError(f"{path} is no text: unpack or convert it")
    return _Folder(path, [path]).text()


def _with_column(files: list[Path], column: str) -> list[Path]:
    """Those that have it; one line names the others."""
    columns = columns_of_each(files)
    found = [path for path in columns if spelled(column, columns[path])]
    without = next((path for path in columns if not spelled(column, columns[path])), None)
    if without is not None:
        there = columns[without]
        said = f"has no column {column!r}, but {', '.join(there)}" if there else "holds no records"
        if not found:
            raise UsageError(f"{without} {said}" + (": name one of them with task.options.column" if there else ""))
        log.warning(
            "left out: %d of %d files, as %s, which %s", len(columns) - len(found), len(columns), without, said
        )
    return found


def _ask_for_column(path: Path) -> str:
    try:
        there = f" (there: {', '.join(columns_of(path))})"
    except UsageError:  # it may not be what its ending says, or pyarrow is missing
        there = ""
    return f"task.options.column takes the text of one column{there}"


def _readable(files: Iterable[Path]) -> Iterator[Path]:
    """Those that look like text."""
    texts, others = Counter[str](), Counter[str]()
    for path in files:
        if path.suffix and others[path.suffix] >= _TRIES and not texts[path.suffix]:
            continue
        is_text = _is_text(path)
        (texts if is_text else others)[path.suffix] += 1
        if is_text:
            yield path


def _is_text(path: Path) -> bool:
    """By its first bytes: no control characters, or a mark of UTF-16."""
    try:
        with path.open("rb") as file:
            head = file.read(_HEAD)
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error}") from error
    return bool(head) and (head[:2] in (b"\xff\xfe", b"\xfe\xff") or len(head.translate(None, _NO_TEXT)) == len(head))


def _walk(root: Path, skips: frozenset[str]) -> Iterator[tuple[Path, bool]]:
    """Every file, and whether a linked folder holds it. Folders are entered once, however many links lead there."""
    starts, seen = [root], set[tuple[int, int]]()
    for start in starts:
        for folder, subfolders, names in os.walk(start, onerror=_tell_unreadable(start)):
            about = os.stat(folder)
            if (about.st_dev, about.st_ino) in seen:
                subfolders.clear()
                continue
            seen.add((about.st_dev, about.st_ino))
            if "tape.jsonl" in names and _OF_A_RUN & set(subfolders):  # grows: each look would find another dataset
                subfolders.clear()
                continue
            subfolders[:] = sorted(name for name in subfolders if name not in skips)  # not even entered
            starts += [Path(folder, name) for name in subfolders if os.path.islink(os.path.join(folder, name))]
            for name in names:
                if (path := Path(folder, name)).is_file():
                    yield path, start is not root


def _tell_unreadable(root: Path) -> Callable[[OSError], None]:
    return lambda error: log.warning("left out of %s: %s cannot be read (%s)", root, error.filename, error.strerror)


def _size(files: Iterable[Path]) -> int:
    return sum(path.stat().st_size for path in files)


def _mb(size: int) -> str:
    return f"{size / 1e6:,.1f} MB" if size > 1e6 else f"{size / 1e3:,.1f} kB"


def _stdlib() -> Path:
    return Path(sysconfig.get_path("stdlib"))


def _name(path: Path, root: Path) -> str:
    """Alike on every machine: macOS writes accented letters as two characters."""
    return normalize("NFC", path.relative_to(root).as_posix())
