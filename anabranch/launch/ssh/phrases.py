"""Small pieces of the launcher's messages."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Sequence


def counted(number: int, noun: str) -> str:
    """Return a text such as "1 file" or "1,200 files"."""
    ending = "" if number == 1 else "s"
    return f"{number:,} {noun}{ending}"


def time_limit(seconds: float) -> str:
    """Return a text such as "40 s" or "12 h"."""
    if seconds >= 3600:
        return f"{seconds / 3600:.3g} h"
    return f"{seconds:g} s"


def list_some(names: Sequence[str], limit: int = 5) -> str:
    """Return a text such as "a, b and 3 more"."""
    text = ", ".join(names[:limit])
    if len(names) > limit:
        text += f" and {len(names) - limit:,} more"
    return text


def option(flag: str, values: Iterable[str]) -> str:
    """Return a text such as "--send a --send 'b c'", which the user can paste into a shell."""
    return " ".join(f"{flag} {shlex.quote(value)}" for value in values)


def printable(text: str) -> str:
    """Escape the characters by which a file's name could hide other text in a terminal."""
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)
