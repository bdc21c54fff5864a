"""Finds the user's own folder for what a project must not be able to bring along, such as an approval."""

from __future__ import annotations

import os
from pathlib import Path

from anabranch.errors import UsageError


def folder(name: str) -> Path:
    """Create and return a private subfolder of `$XDG_STATE_HOME/anabranch`, or of `~/.local/state/anabranch`."""
    state = Path(os.environ.get("XDG_STATE_HOME", ""))
    if not state.is_absolute():  # A relative path would lead into the project.
        state = Path.home() / ".local" / "state"
    path = state / "anabranch" / name
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise UsageError(
            f"{path} cannot be created ({error.strerror}): set XDG_STATE_HOME to a writable folder of your own"
        ) from None
    return path
