"""Chooses a new run's settings, and warns about settings that an existing run ignores."""

from __future__ import annotations

import logging
from pathlib import Path

from anabranch.admin.operate import operator
from anabranch.errors import AnabranchError, ServerError, UrlError
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.records import read_run
from anabranch.settings import from_environment
from anabranch.spec import RunSpec, parse_spec

log = logging.getLogger("anabranch")


def run_in(directory: Path) -> str | None:
    """Return the name of the run in this directory, if any."""
    try:
        return RunUrl.parse((directory / "url").read_text(encoding="utf-8")).run
    except OSError, UnicodeDecodeError, UrlError:
        return None


def named(settings: RunSpec, run: str, why: str) -> RunSpec:
    """Set the run's name. If `why` explains its source, warn when it overrides a name in the settings."""
    if why and "name" in settings.model_fields_set and settings.name not in (run, RunSpec().name):
        log.warning("name = %r in the settings is ignored: the run is called %r, %s", settings.name, run, why)
    return settings.model_copy(update={"name": parse_spec({"name": run}).name})


async def unless_begun(url: RunUrl, settings: RunSpec) -> RunSpec | None:
    """Return the settings for a new run, or None to use the stored ones."""
    if not from_environment():
        return None
    try:
        async with operator(url) as redis:
            exists = await read_run(redis, Keys(url.run)) is not None
    except ServerError:  # The synchronizer will wait for the server, and then compare the settings.
        exists = False
    except AnabranchError:  # The run is damaged, so it exists.
        exists = True
    if exists:
        warn_ignored(url.run)
        return None
    return settings


def warn_ignored(run: str) -> None:
    """Warn that an existing run ignores settings in environment variables."""
    names = [name for name, _, _ in from_environment()]
    if names:
        log.warning(
            "%s: ignored, because run %r exists and keeps its settings; change mutable ones with `anabranch set`",
            ", ".join(names),
            run,
        )
