"""The options that `up` remembers, each in a file of the run directory that is named after its flag."""

from __future__ import annotations

import logging
from pathlib import Path

from anabranch._util.values import folder
from anabranch.commands.run_directory import LOOPBACK, RunDirectory
from anabranch.errors import ServerError
from anabranch.orchestrator.options import LeadOptions
from anabranch.queue.server.embedded import free_port

log = logging.getLogger("anabranch.run")

_FOLDER = "options"  # `checkpoints` and `payloads` are taken in the run directory itself


def recall(directory: Path, flag: str, given: str | None, default: str = "") -> str:
    """Return the given value, or else the previous one, or else the default."""
    if given is not None:
        return given
    file = directory / _FOLDER / flag
    return file.read_text("utf-8-sig", "replace").strip() if file.exists() else default


def recall_page_host(directory: Path, given: str | None) -> str:
    """Like `recall`, but use loopback if this machine no longer has the previous address."""
    if given is not None:
        return given
    host = recall(directory, "page-host", None) or LOOPBACK
    try:
        free_port(host)
    except ServerError as error:
        log.warning("%s: the status page is local until `up` is given the current address (--page-host)", error)
        return LOOPBACK
    return host


def remember(path: Path, options: LeadOptions) -> None:
    """Store the options of a start that has succeeded."""
    assert options.page is not None
    checkpoints = options.checkpoints or ""
    if checkpoints and "://" not in checkpoints:  # The next start may be in another folder.
        checkpoints = str(folder(checkpoints).absolute())
    directory = RunDirectory(path / _FOLDER)
    directory.write("checkpoints", checkpoints)
    directory.write("payloads", options.payloads)
    directory.write("page-host", options.page.host)
    directory.write("public-url", options.page.public_url)
