"""Reads user-written TOML files, with errors that name the file and the fault."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from anabranch._util.text import unicode_encoding
from anabranch.errors import SpecError


@dataclass(frozen=True)
class TomlFile:
    """A parsed file. `name` is the option and path to show in messages."""

    name: str
    data: dict[str, Any]

    @classmethod
    def read(cls, path: Path, option: str) -> TomlFile:
        """Parse a file, accepting a byte order mark and CRLF. Raises `SpecError`."""
        name = f"{option} {path}"
        try:
            raw = path.read_bytes()
        except OSError as error:
            raise SpecError(f"{name}: cannot be read: {error.strerror}") from None
        encoding = unicode_encoding(raw).upper()
        if not encoding.startswith("UTF-8"):  # TOML allows no other, so other tools would refuse the file too.
            raise SpecError(
                f"{name}: not valid TOML: its encoding is {encoding}, as PowerShell's > writes it; save it as UTF-8"
            )
        try:
            text = raw.decode("utf-8-sig")
            return cls(name, tomllib.loads(text))
        except UnicodeDecodeError as error:
            line = raw.count(b"\n", 0, error.start) + 1
            raise SpecError(
                f"{name}, line {line}: not valid TOML: byte 0x{raw[error.start]:02x} is not UTF-8; save it as UTF-8"
            ) from None
        except (ValueError, RecursionError) as error:  # invalid TOML, or a number with thousands of digits
            raise SpecError(f"{name}: not valid TOML: {error}{_quoted(text, str(error))}") from None

    def place(self, key: Sequence[str | int]) -> str:
        """Return where a key was set, as `spec.explain` asks. That is the file, since the parser keeps no lines."""
        return self.name


def _quoted(text: str, message: str) -> str:
    """Quote the offending line in ASCII, which reveals lookalike spaces."""
    found = re.search(r"at line (\d+)", message)
    if not found:
        return ""
    return f": {text.splitlines()[int(found[1]) - 1]!a:.80}"
