"""The command line. Only this package configures logging and fault injection; `signals` installs handlers."""

from __future__ import annotations

import io
import os
import sys

from anabranch._util.loops import fill_standard_descriptors, leaf
from anabranch.cli import (
    access,
    attach,
    gpu_check,
    launch,
    logs,
    models,
    operators,
    runs,
    studies,
    workers,
)
from anabranch.cli.common import app, is_debugging

__all__ = [
    "access",
    "app",
    "attach",
    "gpu_check",
    "launch",
    "main",
    "models",
    "operators",
    "runs",
    "studies",
    "workers",
]


def main() -> None:
    """Run the CLI. Errors that the user can fix are printed as one line on standard error."""
    _have_standard_streams()
    try:
        app()
    except KeyboardInterrupt:
        sys.exit(130)
    except (Exception, BaseExceptionGroup) as error:
        from anabranch.cli.errors import one_line

        if is_debugging() or (message := one_line(leaf(error))) is None:
            raise
        from anabranch.queue.client.url import without_passwords

        _fail(without_passwords(message))


def _have_standard_streams() -> None:
    """Replace streams that are None because their descriptor was closed at startup."""
    fill_standard_descriptors()
    sys.stdout = sys.stdout or os.fdopen(os.open(os.devnull, os.O_WRONLY), "w")
    sys.stderr = sys.stderr or os.fdopen(os.open(os.devnull, os.O_WRONLY), "w")
    if isinstance(sys.stdout, io.TextIOWrapper):  # print ? for characters that the terminal cannot encode
        sys.stdout.reconfigure(errors="replace")


def _fail(text: str) -> None:
    logs.log_fatal(text)
    os._exit(2)  # a background thread must not hold up the exit
