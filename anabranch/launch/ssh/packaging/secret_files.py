"""Recognizes the files that hold a secret: keys, and any file with a value that the launch does not pass on."""

from __future__ import annotations

import bz2
import gzip
import hashlib
import logging
import lzma
import os
import re
import shutil
import tarfile
import zipfile
import zlib
from array import array
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import IO, Any

from anabranch._util.values import size_text
from anabranch._version import VERSION
from anabranch.errors import UsageError
from anabranch.launch.ssh import user_state
from anabranch.launch.ssh.packaging import variables

log = logging.getLogger("anabranch.launch")

PART_BYTES = 1 << 20  # A larger file is searched in parts, and remembered by itself.
OVERLAP_BYTES = 1 << 14
MIN_REMEMBERED_FILES = 20
ANNOUNCED_BYTES = 1e9  # The search of such a file takes seconds, or minutes if it is compressed.
MAX_NESTING = 4  # An archive may contain itself.

_KEYS = re.compile(
    r"\.env(rc|\..*)?|.*\.(env|pem|key|p12|pfx|ppk)|id_(rsa|dsa|ecdsa|ed25519).*|credentials(.*\.json)?|kaggle\.json"
    r"|\.(ssh|aws|azure|gnupg|kube|docker|netrc|pypirc|npmrc|git-credentials|anabranch-url)"
    r"|secrets\.(json|toml|ya?ml)"
)
#: A dataset's members may end in `.key` or `.env`, so only the names that are surely a key's count within an archive.
_ARCHIVED_KEYS = re.compile(
    r"(^|/)(\.env|\.netrc|\.git-credentials|kaggle\.json|\.aws/credentials|id_(rsa|ecdsa|ed25519))$"
)
_ZIPS = (".zip", ".whl", ".egg", ".pyz", ".jar", ".docx", ".xlsx", ".pptx")
_TAPES = (".tar", ".tgz", ".tar.zst")
_DECOMPRESSORS: dict[str, Callable[..., Any]] = {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open}
_DAMAGED = (zipfile.BadZipFile, tarfile.TarError, zlib.error, lzma.LZMAError)
_UNREADABLE = (OSError, EOFError, RuntimeError, *_DAMAGED)
_PRIVATE_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY-----(\s|\\n)+[\w+/]{20}")
#: A dataset has too many of these to read them at every launch.
_MEDIA = {".jpg", ".jpeg", ".png", ".webp", ".gif", ".bmp", ".tif", ".tiff", ".wav", ".flac", ".mp3", ".ogg", ".mp4"}
_HUB_TOKEN = re.compile(rb"hf_(?!token\b)\w{8,}")
_LOGIN_IN_URL = re.compile(r"://([^\s/@:]*:([^\s/@]+)@|([^\s/@:]{20,})@)")
#: A value such as "postgres" or "50000" also occurs by chance, so it counts only beside its variable's name.
_COMMONPLACE = re.compile(r".{0,7}|[a-z]{8,10}|\d{8,11}")
_MIN_LENGTH = 4


def has_keys_name(name: str) -> bool:
    return _KEYS.fullmatch(name.lower()) is not None


def is_key(path: Path) -> bool:
    """Whether a file or folder is known as a key, by its usual name or its content."""
    if has_keys_name(path.name):
        return True
    if os.path.isdir(path):
        return os.path.exists(path / "server-url")  # A run directory has its host's password.
    with suppress(OSError):  # An unreadable file cannot travel either.
        if path.suffix.lower() in ("", ".json", ".txt") and path.is_file() and path.stat().st_size <= 1 << 14:
            return _PRIVATE_KEY.search(path.read_bytes()) is not None
    return False


def _parts_of(file: IO[bytes]) -> Iterator[bytes]:
    """Yield a file's content in overlapping parts."""
    part = b""
    while more := file.read(PART_BYTES):
        part = part[-OVERLAP_BYTES:] + more
        yield part


def _is_archive(name: str) -> bool:
    return name.lower().endswith((*_ZIPS, *_TAPES, *_DECOMPRESSORS))


def _rewindable(name: str, member: IO[bytes]) -> Iterator[tuple[str, IO[bytes]]]:
    """Yield a member, or a copy if it is an archive. Each step back would unpack the outer one from its start."""
    if not _is_archive(name):
        yield name, member
        return
    with SpooledTemporaryFile(64 * PART_BYTES) as copy:
        shutil.copyfileobj(member, copy)
        copy.seek(0)
        yield name, copy


def _members_of(name: str, file: IO[bytes]) -> Iterator[tuple[str, IO[bytes]]]:
    """Yield the files within an archive or a compressed file, each with its name. Media are left out."""
    name = name.lower()
    if name.endswith(_ZIPS):
        with zipfile.ZipFile(file) as archive:
            for entry in archive.infolist():
                if not entry.is_dir() and not _is_media(entry.filename):
                    with archive.open(entry) as member:
                        yield from _rewindable(entry.filename, member)
    elif name.endswith(_TAPES):
        with tarfile.open(fileobj=file) as tape:
            for record in tape:
                if record.isfile() and not _is_media(record.name) and (content := tape.extractfile(record)):
                    yield from _rewindable(record.name, content)
    else:
        stem, dot, suffix = name.rpartition(".")
        with _DECOMPRESSORS[dot + suffix](file) as member:
            yield stem, member


def _is_media(name: str) -> bool:
    return os.path.splitext(name)[1].lower() in _MEDIA


@dataclass
class WithheldSecrets:
    """The secrets of this machine that a launch does not pass on, each with a name that may be shown."""

    _passed: Collection[str] = ()  # the values that travel anyway
    _values: dict[bytes, str] = field(default_factory=dict)
    _assignments: dict[re.Pattern[bytes], str] = field(default_factory=dict)
    _files: dict[tuple[int, int], str] = field(default_factory=dict)  # by their device and inode

    @classmethod
    def of_this_machine(cls, start: Path, assigned: Mapping[str, str], passed: Collection[str]) -> WithheldSecrets:
        """`assigned` has the variables that the command sets for itself, and `passed` the values that travel."""
        secrets = cls(passed)
        for name, value in os.environ.items():
            if value not in passed:
                secrets._add_variable(start, name, value)
        for environment in (os.environ, {**os.environ, **assigned}, {}):
            for file, name, value in variables.stored_logins(start, environment):
                if value not in passed:
                    secrets._add_value(name, value)
                    secrets._add_file(name, file)
        return secrets

    def describe(self) -> str:
        """Return a text that changes with the secrets. It contains them, so only a digest of it may be stored."""
        patterns = sorted(assignment.pattern for assignment in self._assignments)
        return ascii([sorted(self._passed), sorted(self._values), patterns, sorted(self._files)])

    @property
    def has_values(self) -> bool:
        """Whether there is anything to seek within files."""
        return bool(self._values or self._assignments)

    def stored_in(self, path: Path, status: os.stat_result) -> str:
        """Name the secret whose own file this is, or return ""."""
        name = self._files.get((status.st_dev, status.st_ino), "")
        if name:
            return name
        # The script itself may set HF_HOME.
        if path.name in variables.HUB_TOKEN_FILES and status.st_size <= PART_BYTES:
            tokens = _HUB_TOKEN.findall(path.read_bytes())
            if any(token.decode() not in self._passed for token in tokens):
                return "HF_TOKEN"
        return ""

    def in_stream(self, file: IO[bytes]) -> str:
        """Name a secret that an open file holds, or return ""."""
        parts = _parts_of(file) if self.has_values else ()
        return next(filter(None, map(self.in_data, parts)), "")

    def in_data(self, data: bytes) -> str:
        """Name a secret that these bytes contain, or return ""."""
        data = data.translate(None, b"\0")  # This also reveals a value in UTF-16.
        for value, name in self._values.items():
            if value in data:
                return name
        for assignment, name in self._assignments.items():
            if assignment.search(data):
                return name
        return ""

    def _add_variable(self, start: Path, name: str, value: str) -> None:
        for login, password, token in _LOGIN_IN_URL.findall(value):
            self._values[os.fsencode(f"://{login}")] = name
            self._add_value(name, password or token)
        if not variables.has_secret_name(name, value) or name == "HF_TOKEN_PATH":
            return
        if os.path.exists(start / value):  # as in GOOGLE_APPLICATION_CREDENTIALS, where only the file is secret
            self._add_file(name, start / value)
        else:
            self._add_value(name, value.strip())

    def _add_value(self, name: str, value: str) -> None:
        if value in self._passed or len(value) < _MIN_LENGTH:
            return
        if _COMMONPLACE.fullmatch(value):
            pattern = rf"{re.escape(name)}\W{{1,8}}{re.escape(value)}(?!\w)"
            self._assignments[re.compile(os.fsencode(pattern))] = name
        else:
            self._values[os.fsencode(value)] = name

    def _add_file(self, name: str, file: Path) -> None:
        status = file.stat()
        self._files[status.st_dev, status.st_ino] = name


class SecretSearch:
    """Finds the files with a key or a withheld secret.

    Reading a dataset's labels at every launch would take long. The user's state folder therefore has a digest of each
    large folder or file that was clean, which covers the times of change and the secrets that were sought.
    """

    def __init__(self, root: Path, secrets: WithheldSecrets | None) -> None:
        """Without `secrets`, nothing leaves this machine, so no archive is unpacked."""
        self._unpacks = secrets is not None
        self._secrets = secrets or WithheldSecrets()
        self._record = hashlib.sha256(os.fsencode(root)).hexdigest()[:32]
        self._earlier: set[str] | None = None
        self._clean: set[str] = set()

    def in_folder(self, folder: Path, files: Mapping[str, os.stat_result]) -> dict[str, str]:
        """Return the secret files by their names, each with its variable, or with "" for a key."""
        large = {name: status for name, status in files.items() if status.st_size > PART_BYTES}
        small = {name: status for name, status in files.items() if name not in large}
        found = self._in_group(folder, small, is_remembered=len(small) >= MIN_REMEMBERED_FILES)
        for name, status in large.items():  # An edit of the script beside it must not make it be read again.
            found |= self._in_group(folder, {name: status}, is_remembered=True)
        return found

    def _in_group(self, folder: Path, files: Mapping[str, os.stat_result], *, is_remembered: bool) -> dict[str, str]:
        digest = ""
        if is_remembered:
            searched = [VERSION, self._unpacks and self._secrets.describe(), folder, "/".join(files)]
            changed_ns = array("q", [status.st_ctime_ns for status in files.values()])
            digest = hashlib.sha256(ascii(searched).encode() + changed_ns.tobytes()).hexdigest()
        found = {} if digest and digest in self._read_earlier() else self._search(folder, files)
        if digest and not found:
            self._clean.add(digest)
        return found

    def remember(self) -> None:
        """Store which folders had no secret, for the project's next launch."""
        if self._clean and self._clean != self._earlier:
            with suppress(UsageError, OSError):
                (user_state.folder("searched") / self._record).write_text("\n".join(self._clean))

    def _read_earlier(self) -> set[str]:
        if self._earlier is None:
            self._earlier = set()
            with suppress(UsageError, OSError, ValueError):
                self._earlier = set((user_state.folder("searched") / self._record).read_text().split())
        return self._earlier

    def _search(self, folder: Path, files: Mapping[str, os.stat_result]) -> dict[str, str]:
        found = {}
        for name, status in files.items():
            path = folder / name
            if is_key(path):
                found[name] = ""
            elif variable := self._secrets.stored_in(path, status):
                found[name] = variable
            elif (self._unpacks and _is_archive(name)) or (self._secrets.has_values and not _is_media(name)):
                if status.st_size > ANNOUNCED_BYTES:
                    size = size_text(status.st_size)
                    log.info("searching %s (%s) for secrets, once. --send with its name skips that", path, size)
                with path.open("rb") as file:
                    if (within := self._within(name, file)) is not None:
                        found[name] = within
        return found

    def _within(self, name: str, file: IO[bytes], depth: int = 0) -> str | None:
        """Name a secret within a file or its members. A key gives "", and a clean file None."""
        if _is_archive(name) and depth < MAX_NESTING:
            try:
                return self._among_members(name, file, depth)
            except _UNREADABLE:  # It is encrypted, cut short, or no archive at all, as `model.pth.tar` often is.
                file.seek(0)
        return self._secrets.in_stream(file) or None

    def _among_members(self, archive: str, file: IO[bytes], depth: int) -> str | None:
        for name, member in _members_of(archive, file):
            found = "" if _ARCHIVED_KEYS.search(name.lower()) else self._within(name, member, depth + 1)
            if found is not None:
                return found
        return None
