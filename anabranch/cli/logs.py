"""Logging to standard error, as text or JSON lines.

Besides `FIELDS`, a log call may pass these in `extra`. They take effect after `speak_plainly`.

- `plain`: a text that replaces the message, or "" to leave the record out.
- `log_only`: whether a launcher that has started this host leaves the line out (`launch/ssh/remote/log_only.py`).
- `advice`: the end of the line, which a launcher leaves out because it follows that advice itself.
"""

from __future__ import annotations

import json
import logging
import sys
from typing import Literal

from anabranch.launch.ssh.remote import log_only

Format = Literal["text", "json"]

#: Structured fields that log calls can pass in `extra`.
FIELDS = ("event", "epoch", "round", "fragment", "version", "member")

TALKATIVE = ("httpx", "httpx2", "gguf")  # these log every request or file

_TIME = "%Y-%m-%d %H:%M:%S"

log = logging.getLogger("anabranch")

_about: dict[str, str] = {}  # added to every JSON line


def begin(form: Format, *, debug: bool) -> None:
    """Configure logging. `debug` enables debug messages and tracebacks."""
    handler = logging.StreamHandler(sys.stderr)
    if debug:
        text = "%(asctime)s %(levelname)-7s %(name)s %(message)s"
    else:
        text = log_only.enclose("%(asctime)s ") + "%(message)s"
    handler.setFormatter(_JsonLines() if form == "json" else logging.Formatter(text, _TIME))
    handler.name = "text" if form == "text" and not debug else None
    logging.basicConfig(level=logging.DEBUG if debug else logging.INFO, handlers=[handler])
    if not debug:
        for library in TALKATIVE:
            logging.getLogger(library).setLevel(logging.WARNING)
    if form == "json":
        sys.excepthook = lambda kind, error, trace: log.critical("%s", error, exc_info=(kind, error, trace))


def speak_plainly() -> None:
    """Show a record's `plain` text instead of its message, or nothing if it is empty. JSON and --debug keep all."""
    last: dict[str, str | None] = {}

    def is_news(record: logging.LogRecord) -> bool:
        plain = getattr(record, "plain", None)
        event = getattr(record, "event", "")
        is_repeated = event in ("checkpoint", "job") and last.get(event) == plain
        last[event] = plain or last.get(event)
        return plain != "" and not is_repeated

    for handler in logging.getLogger().handlers:
        if handler.name == "text":
            handler.addFilter(is_news)
            handler.setFormatter(_PlainLogFormatter("%(asctime)s", _TIME))


def log_fatal(text: str) -> None:
    """Print the error that terminates the process."""
    if any(isinstance(handler.formatter, _JsonLines) for handler in logging.getLogger().handlers):
        log.error("%s", text)
    else:
        sys.stderr.write(f"anabranch: {text}\n")
        sys.stderr.flush()


def about(**fields: str) -> None:
    """Add fields such as `run` and `member` to all later JSON lines."""
    _about.update(fields)


class _PlainLogFormatter(logging.Formatter):
    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        text = getattr(record, "plain", record.message)
        advice = getattr(record, "advice", "")
        if getattr(record, "log_only", False):
            return log_only.enclose(f"{record.asctime} {text}{advice}")
        return log_only.enclose(f"{record.asctime} ") + text + log_only.enclose(advice)


class _JsonLines(logging.Formatter):
    """Formats logs as JSON: `time` (Unix seconds), `level`, `logger`, `message`, context and any `traceback`."""

    def format(self, record: logging.LogRecord) -> str:
        fields = {key: getattr(record, key) for key in FIELDS if hasattr(record, key)}
        line = {
            "time": round(record.created, 3),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
            **_about,
            **fields,
        }
        if record.exc_info:
            line["traceback"] = self.formatException(record.exc_info)
        return json.dumps(line, default=str, ensure_ascii=False)
