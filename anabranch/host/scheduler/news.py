"""Keeps the host's loop from repeating a message at every poll."""

from __future__ import annotations

import logging

log = logging.getLogger("anabranch.run")


class NewsLog:
    """Logs a message unless it is the same as the previous one."""

    def __init__(self) -> None:
        self._previous = ""

    def waiting(self, text: str) -> None:
        """Say what `up` is waiting for. A launcher does not show that, since it ends its host itself."""
        self._log(logging.INFO, text, log_only=True)

    def warning(self, text: str) -> None:
        self._log(logging.WARNING, text, log_only=False)

    def reset(self) -> None:
        """Let the next job have the same message again."""
        self._previous = ""

    def _log(self, level: int, text: str, *, log_only: bool) -> None:
        if text != self._previous:
            self._previous = text
            log.log(level, "%s", text, extra={"log_only": log_only})
