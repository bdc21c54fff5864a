"""Shows the saved options that decide what runs or what leaves, and keeps the user's approval of them.

A project's file may have come with a clone, so the approval lies outside the project. It holds for one folder, and
only for the values that the user has seen together.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import typer

from anabranch.errors import UsageError
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.launch.ssh import user_state

#: A password with any other character could be a command for the shell, and must stay visible.
_PLAIN_PASSWORD = re.compile(r"(://[\w.%+-]*:)[\w.%+~-]+(?=@)", re.ASCII)
_PADDING = re.compile(r" {9,}")  # It could push the start of a command off the screen.


def visible(value: object) -> str:
    """Write a value on one line of printable ASCII, so that no part of it can hide another."""
    text = _PLAIN_PASSWORD.sub(r"\1***", json.dumps(value))
    return _PADDING.sub(lambda found: f"<{len(found[0])} spaces>", text)


def require(file: Path, values: Mapping[str, object], *, is_trusted: bool) -> None:
    """Return once these values of the file are approved. Raises `UsageError` otherwise.

    The caller has shown them. `is_trusted` stands for --trust.
    """
    if not values:
        return
    approvals = RunDirectory(user_state.folder("approvals"))
    name = f"{_digest(os.fsdecode(file.parent.resolve()))}.json"
    digests = {key: _digest(value) for key, value in values.items()}
    approved = _read(approvals.path / name)
    pending = [key for key, digest in digests.items() if approved.get(key) != digest]
    if not pending:
        return
    if not is_trusted:
        _ask(file, pending)
    # The earlier approval ends, or logins that were approved for one machine could later go to another.
    approvals.write(name, json.dumps(digests))


def _ask(file: Path, pending: list[str]) -> None:
    problem = f"you have not approved this value of {', '.join(pending)} in {file}"
    remedy = "An option on the command line replaces the saved one, also with an empty value"
    if not _has_terminal():
        raise UsageError(f"{problem}. Check the values above, and add --trust once to approve them. {remedy}")
    typer.echo(f"anabranch: {problem}. Such options choose the machines, run commands and send secrets.", err=True)
    if not typer.confirm("Use the values above, now and until they change?", default=False, err=True):
        raise UsageError(f"the saved options are not approved, so nothing has started. {remedy}")


def _has_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()


def _read(record: Path) -> dict[str, str]:
    """A missing or damaged record approves nothing."""
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads(record.read_bytes()))
    return {}


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()
