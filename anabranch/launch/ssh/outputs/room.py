"""The error for a launching machine whose disk is too small for what it fetches."""

from __future__ import annotations

from anabranch._util.values import size_text


class NoRoomHere(OSError):
    """This is an `OSError`, because its handlers also handle a disk that fills while it is written."""

    def __init__(self, needed_bytes: float, free_bytes: float) -> None:
        super().__init__(f"it needs {size_text(needed_bytes)}, and this disk has {size_text(free_bytes)} free")
