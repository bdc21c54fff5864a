"""Reads user-written TOML files, and finds a key's line for error messages."""

from __future__ import annotations

import codecs
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from anabranch._util.compat import tomllib
from anabranch.errors import SpecError

_MARKS = {codecs.BOM_UTF16_LE: "UTF-16", codecs.BOM_UTF16_BE: "UTF-16"}


@dataclass(frozen=True)
class TomlFile:
    """A parsed file. `name` is the option and path to show in messages."""

    name: str
    text: str
    data: dict[str, Any]

    @classmethod
    def read(cls, path: Path, option: str) -> TomlFile:
        """Parse a file, accepting a byte order mark and CRLF. Raises `SpecError`."""
        name = f"{option} {path}"
        try:
            raw = path.read_bytes()
        except OSError as error:
            raise SpecError(f"{name}: cannot be read: {error.strerror}") from None
        encoding = next((found for mark, found in _MARKS.items() if raw.startswith(mark)), None)
        if encoding:
            raise SpecError(
                f"{name}: not valid TOML: its encoding is {encoding}, as PowerShell's > writes it; save it as UTF-8"
            )
        try:
            text = raw.decode("utf-8-sig")
            return cls(name, text, tomllib.loads(text))
        except UnicodeDecodeError as error:
            line = raw.count(b"\n", 0, error.start) + 1
            raise SpecError(
                f"{name}, line {line}: not valid TOML: byte 0x{raw[error.start]:02x} is not UTF-8; save it as UTF-8"
            ) from None
        except (ValueError, RecursionError) as error:  # invalid TOML, or a number with thousands of digits
            raise SpecError(f"{name}: not valid TOML: {error}{_quoted(text, str(error))}") from None

    def place(self, key: Sequence[str | int]) -> str:
        """Return the file and line that define the key, or else its nearest parent."""
        lines = (self._line(key[:length]) for length in range(len(key), 0, -1))
        found = next((line for line in lines if line is not None), None)
        if found is None:
            return self.name
        return f"{self.name}, line {found}"

    def _line(self, key: Sequence[str | int]) -> int | None:
        """Find the key's line by parsing ever longer prefixes, with a dummy value on the last line."""
        names = [part for part in key if isinstance(part, str)]
        lines = self.text.splitlines()
        for number, line in enumerate(lines):
            if any(name in line for name in names):
                begun = re.sub(r"=.*", "= 0", line)
                if _leads_to("\n".join([*lines[:number], begun]), key):
                    return number + 1
        return None


def _quoted(text: str, message: str) -> str:
    """Quote the offending line in ASCII, which reveals lookalike spaces."""
    found = re.search(r"at line (\d+)", message)
    if not found:
        return ""
    return f": {text.splitlines()[int(found[1]) - 1]!a:.80}"


def _leads_to(text: str, key: Sequence[str | int]) -> bool:
    """Whether these lines give the key a value, or something that it would be in."""
    try:
        node: Any = tomllib.loads(text)
        for part in key:
            if node == 0:
                return True  # the dummy value replaced an inline table
            node = node[part]
    except (ValueError, RecursionError, LookupError, TypeError):
        return False
    return True
