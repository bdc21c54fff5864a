"""The channel by which a launch's own host says which parts of its output the launcher should not show.

The launcher has a progress bar and hides the run's URL, so much of what `anabranch up` prints would mislead its user.

1. The launcher sets `VARIABLE` for the host.
2. The host encloses such text between two control bytes, with `enclose`.
3. The keeper removes those bytes, with a `Separator`. It writes the log, and beside it a copy in which the enclosed
   text is blanked. Both files have the same offsets.
4. The launcher stores the first, and shows the second.

Whatever is not enclosed is shown, including tracebacks and the errors of other programs.
"""

from __future__ import annotations

import os
import re

VARIABLE = "ANABRANCH_FOR_LAUNCHER"
BLANK = b"\0"

_BEGIN = b"\x02"
_END = b"\x03"
_DELIMITERS = re.compile(b"(%s|%s)" % (_BEGIN, _END))


def enclose(text: str) -> str:
    """Mark text that belongs only in the log. A host that no launcher has started prints it unchanged."""
    if text and VARIABLE in os.environ:
        return f"{_BEGIN.decode()}{text}{_END.decode()}"
    return text


class Separator:
    """Splits a host's streamed output into text for the user and text that is only for the log."""

    def __init__(self) -> None:
        self._is_enclosed = False

    def separate(self, data: bytes) -> tuple[bytes, bytes]:
        """Return the piece as it is logged, and equally many bytes in which the enclosed ones are `BLANK`."""
        logged = bytearray()
        shown = bytearray()
        for part in _DELIMITERS.split(data):
            if part in (_BEGIN, _END):
                self._is_enclosed = part == _BEGIN
            else:
                logged += part
                shown += BLANK * len(part) if self._is_enclosed else part
        return bytes(logged), bytes(shown)
