"""The command line. Logging and fault arming belong here and nowhere else, signal handlers in `signals`."""

from __future__ import annotations

import io
import os
import sys

from anabranch.cli import runs, workers, operators, access, models, studies  # isort: skip  # as `--help` lists them
from anabranch._util.loops import fill_standard_descriptors, leaf
from anabranch.cli import logs
from anabranch.cli.common import app, is_debugging

__all__ = ["access", "app", "main", "models", "operators", "runs", "studies", "workers"]


def main() -> None:
    """The entry point: what a person can mend is one line on standard error."""
    _have_standard_streams()
    try:
        app()
    except KeyboardInterrupt:
        sys.exit(130)
    except (Exception, BaseExceptionGroup) as error:
        from anabranch.cli.errors import one_line

        if is_debugging() or (said := one_line(leaf(error))) is None:
            raise
        from anabranch.queue.client.url import without_passwords

        _fail(without_passwords(said))


def _have_standard_streams() -> None:
    """Python has none where the descriptor was closed when it began, and whoever writes there would fail."""
    fill_standard_descriptors()
    sys.stdout = sys.stdout or os.fdopen(os.open(os.devnull, os.O_WRONLY), "w")
    sys.stderr = sys.stderr or os.fdopen(os.open(os.devnull, os.O_WRONLY), "w")
    if isinstance(sys.stdout, io.TextIOWrapper):  # a Latin-1 terminal gets a ? for what it has no character for
        sys.stdout.reconfigure(errors="replace")


def _fail(text: str) -> None:
    logs.say_why_it_ends(text)
    os._exit(2)  # a background thread must not hold up the exit
