"""Recognizes an old typer beside a new click. typer's requirements allow that pair, but it does not work."""

from __future__ import annotations

from importlib import metadata

import typer
from packaging.version import Version

from anabranch.errors import UsageError

_BREAKING_CLICK = Version("8.2")
READS_FLAGS = Version("0.14")  # the first typer that reads flags correctly with that click
SHOWS_USAGE = Version("0.16")  # the first that can also print help and usage errors


def require_typer(needed: Version) -> None:
    """Raise `UsageError` if the installed click needs at least this typer, and the installed one is older."""
    if Version(typer.__version__) >= needed:
        return
    click_version = metadata.version("click")
    if Version(click_version) >= _BREAKING_CLICK:
        raise UsageError(
            f"typer {typer.__version__} does not work with click {click_version}: run `pip install 'click<8.2'` or "
            f"`pip install 'typer>={SHOWS_USAGE}'`"
        )
