"""What a run that begins is defined by; and what has no say in one that exists is named, not dropped in silence."""

from __future__ import annotations

import logging
from pathlib import Path

from anabranch.commands.operate import operator
from anabranch.errors import AnabranchError, ServerError, UrlError
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.records import read_run
from anabranch.settings import from_environment
from anabranch.spec import RunSpec, parse_spec

log = logging.getLogger("anabranch")


def run_in(directory: Path) -> str | None:
    """What the run is called that `up` kept in the directory; None if there was none."""
    try:
        return RunUrl.parse((directory / "url").read_text(encoding="utf-8")).run
    except (OSError, UnicodeDecodeError, UrlError):
        return None


def named(settings: RunSpec, run: str, why: str) -> RunSpec:
    """The definition of the run that is called so. `why`: who says it, where that is to be told if the settings say
    something else."""
    if why and "name" in settings.model_fields_set and settings.name not in (run, RunSpec().name):
        log.warning("name = %r in the settings has no say: the run is called %r, %s", settings.name, run, why)
    return settings.model_copy(update={"name": parse_spec({"name": run}).name})


async def unless_begun(url: RunUrl, settings: RunSpec) -> RunSpec | None:
    """The definition for a run that may be new; None if it exists, which goes on as it is stored."""
    if not from_environment():
        return None
    try:
        async with operator(url) as redis:
            exists = await read_run(redis, Keys(url.run)) is not None
    except ServerError:  # whoever leads waits for it, and compares
        exists = False
    except AnabranchError:  # damaged: it is there
        exists = True
    if exists:
        say_overruled(url.run)
    return None if exists else settings


def say_overruled(run: str) -> None:
    """Of variables that are settings, where the run exists."""
    if names := [name for name, _, _ in from_environment()]:
        log.warning(
            "%s: no say in the run %r, which exists and keeps its definition; `anabranch set` changes what can be",
            ", ".join(names), run,
        )  # fmt: skip
