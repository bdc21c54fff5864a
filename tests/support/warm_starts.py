"""Spares the imports of the Python programs that the product, torchrun or a shell starts.

`Forked` helps only where a test starts the process itself. Within `enabled`, every fresh Python below the test hands
its program to a zygote, and stays as a proxy (`proxy.py`): it passes signals on, and ends as the program does. A
trainer then starts in 0.1 s of a core instead of 8.

The program is not a descendant of whoever started it, and SIGSTOP does not reach it. So tests of process trees, of
freezing and of imports do not use this. Without the file that `install` writes, programs start as usual.
"""

from __future__ import annotations

import os
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

from tests.support import proxy, zygote

_FILE = Path(sysconfig.get_path("purelib"), "anabranch-warm-starts.pth")
_SOURCE = "PYTEST_PROXY"  # the path of `proxy.py`, since several checkouts may share an environment


def install() -> None:
    """Write the start-up file, but only into a virtual environment."""
    run = f"exec(__import__('pathlib').Path(os.environ[{_SOURCE!r}]).read_text(), {{'__name__': 'at start-up'}})"
    if sys.prefix != sys.base_prefix:
        _FILE.write_text(f"import os; {proxy.VARIABLE!r} in os.environ and {run}\n")


def start_up_file() -> str | None:
    return str(_FILE) if _FILE.exists() else None


@contextmanager
def enabled(modules: str = zygote.WITH_TRAINERS, path: str = str(zygote.ROOT)) -> Iterator[None]:
    """Let a zygote with this `PYTHONPATH`, which has imported the `modules`, run the programs."""
    address = zygote.address(modules, PYTHONPATH=path)
    with mock.patch.dict(os.environ, {proxy.VARIABLE: address, _SOURCE: proxy.__file__}):
        yield
