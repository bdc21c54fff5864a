"""Small pieces of the launcher's messages."""

from __future__ import annotations

import shlex
from collections.abc import Iterable


def option(flag: str, values: Iterable[str]) -> str:
    """Return a text such as "--send a --send 'b c'", which the user can paste into a shell."""
    return " ".join(f"{flag} {shlex.quote(value)}" for value in values)


def printable(text: str) -> str:
    """Escape the characters by which a file's name could hide other text in a terminal."""
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)
