"""Recognizes the files that hold a secret: keys, and any small file with a value that the launch does not pass on."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from anabranch.launch.ssh.plan import variables

MAX_SEARCHED_BYTES = 1 << 20

_KEYS = re.compile(
    r"\.env(rc|\..*)?|.*\.(env|pem|key|p12|pfx|ppk)|id_(rsa|dsa|ecdsa|ed25519).*|credentials(.*\.json)?|kaggle\.json"
    r"|\.(ssh|aws|azure|gnupg|kube|docker|netrc|pypirc|npmrc|git-credentials|anabranch-url)"
    r"|secrets\.(json|toml|ya?ml)"
)
_PRIVATE_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY-----(\s|\\n)+[\w+/]{20}")
#: A dataset has too many of these to read them at every launch.
_MEDIA = {".jpg", ".jpeg", ".png", ".webp", ".gif", ".bmp", ".tif", ".tiff", ".wav", ".flac", ".mp3", ".ogg", ".mp4"}
_HUB_TOKEN = re.compile(rb"hf_(?!token\b)\w{8,}")
_LOGIN_IN_URL = re.compile(r"://([^\s/@:]*:([^\s/@]+)@|([^\s/@:]{20,})@)")
#: A value such as "postgres" or "50000" also occurs by chance, so it counts only beside its variable's name.
_COMMONPLACE = re.compile(r".{0,7}|[a-z]{8,10}|\d{8,11}")
_MIN_LENGTH = 4


def is_key(path: Path) -> bool:
    """Whether a file or folder is known as a key, by its usual name or its content."""
    if _KEYS.fullmatch(path.name.lower()):
        return True
    if path.is_dir():
        return os.path.exists(path / "server-url")  # A run directory has its host's password.
    if not path.is_file() or path.suffix.lower() not in ("", ".json", ".txt") or path.stat().st_size > 1 << 14:
        return False
    return _PRIVATE_KEY.search(path.read_bytes()) is not None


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

    def in_file(self, path: Path, status: os.stat_result) -> str:
        """Name a secret that the file holds, or return ""."""
        name = self._files.get((status.st_dev, status.st_ino), "")
        if name or status.st_size > MAX_SEARCHED_BYTES or path.suffix.lower() in _MEDIA:
            return name
        if path.name in variables.HUB_TOKEN_FILES:  # The script itself may set HF_HOME.
            tokens = _HUB_TOKEN.findall(path.read_bytes())
            if any(token.decode() not in self._passed for token in tokens):
                return "HF_TOKEN"
        if not (self._values or self._assignments):
            return ""
        return self.in_data(path.read_bytes())

    def in_data(self, data: bytes) -> str:
        """Name a secret that these bytes contain, or return ""."""
        data = data.replace(b"\0", b"")  # This also reveals a value in UTF-16.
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
