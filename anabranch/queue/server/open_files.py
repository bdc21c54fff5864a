"""The limit of open files in processes that hold many connections. Shells and systemd set a soft limit of 1,024."""

from __future__ import annotations

import asyncio
import errno
import os
import sys
from contextlib import ExitStack, suppress

LOOK_S = 1.0
_WANTED = (1 << 20, 1 << 16, 10_240)  # macOS reports no hard limit, but refuses values above its own
_SPARE = 16  # about one worker's connections


def raise_limit() -> None:
    """Raise this process's soft limit as far as the system allows."""
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in _WANTED:
        if hard == resource.RLIM_INFINITY:
            limit = wanted
        else:
            limit = min(wanted, hard)
        if soft == resource.RLIM_INFINITY or limit <= soft:
            return
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
            return


async def report_shortage() -> None:
    """Print a line for the parent when descriptors run out, and an empty one when they no longer do. The event loop
    drops connections silently in that case."""
    import resource

    was_short = False
    while True:
        short = _is_short()
        if short != was_short:
            limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
            message = (
                f"has reached its limit of {limit:,} open files, so further workers cannot connect; raise the hard "
                "limit (ulimit -Hn, or LimitNOFILE= for systemd) and restart `up`"
            )
            sys.stdout.write(f"{message if short else ''}\n")
            sys.stdout.flush()
            was_short = short
        await asyncio.sleep(LOOK_S)


def _is_short() -> bool:
    with ExitStack() as stack:
        try:
            for _ in range(_SPARE):
                stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        except OSError as error:
            return error.errno == errno.EMFILE
    return False
