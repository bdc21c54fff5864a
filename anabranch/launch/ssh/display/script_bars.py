"""Follows the progress bars in a script's output. Only they know the length of an unchanged loop."""

from __future__ import annotations

import re

from anabranch.launch.ssh.remote import foreign_output

MAX_BARS = 3  # that are nested
MAX_DRAWING_BYTES = 4096
_UP = "\x1b[A"
_CONTROLS = re.compile(r"\x1b\[[\d;?]*[A-Za-z]?|[\x00-\x1f]")


class ScriptBars:
    """Parses the progress bars in a script's output.

    A bar is drawn after a carriage return. A nested one then moves the cursor up, once for each level.
    """

    def __init__(self) -> None:
        self._bars: dict[int, str] = {}  # by level
        self._rest = b""  # the last drawing or line, which may be incomplete

    def take(self, data: bytes) -> list[str]:
        """Return the unfinished bars after this piece of output, the outermost first."""
        *complete, rest = re.split(rb"(?=\r)|(?<=\n)", self._rest + data)
        self._rest = rest[:MAX_DRAWING_BYTES]
        for piece in complete:
            self._bars |= _drawn(piece[:MAX_DRAWING_BYTES])
        bars = self._bars | _drawn(self._rest)
        return [bars[level] for level in range(MAX_BARS) if bars.get(level)]


def _drawn(piece: bytes) -> dict[int, str]:
    """Return the bar that a piece draws, by its level. It is "" if the piece erases or finishes one."""
    if not piece.startswith(b"\r") or not piece.strip(b"\r\n"):
        return {}
    text = piece.decode(errors="replace")
    visible = _CONTROLS.sub("", text)
    return {text.count(_UP): foreign_output.running_bar(visible, ends_line=text.endswith("\n"))}
