"""Messages that the user of a script must see, even if the script has not configured logging."""

from __future__ import annotations

import logging
import sys
from contextlib import nullcontext, suppress
from typing import Any

import torch

log = logging.getLogger("anabranch.worker")


def rank_and_size() -> tuple[int, int]:
    """Return this process's rank and the number of ranks, which are 0 and 1 without a process group."""
    distributed = torch.distributed
    if distributed.is_available() and distributed.is_initialized():
        return distributed.get_rank(), distributed.get_world_size()
    return 0, 1


def is_rank_0() -> bool:
    return rank_and_size()[0] == 0


def show(message: str) -> None:
    """Show a message once per worker."""
    if not is_rank_0():
        return
    if log.isEnabledFor(logging.INFO) or logging.getLogger("anabranch").level or log.level:
        log.info("%s", message)
    else:
        _write(message)


def keep_warnings_apart() -> None:
    """Write warnings as `show` writes, unless the script has configured logging. Calling this twice is harmless."""
    log.addFilter(_is_for_handlers)


def _is_for_handlers(record: logging.LogRecord) -> bool:
    if log.hasHandlers() or record.exc_info or record.levelno < logging.WARNING:
        return True
    _write(record.getMessage().removeprefix("anabranch: "))
    return False


def _write(message: str) -> None:
    if sys.stderr is not None:
        # A progress bar leaves its line open, so it must be cleared first and drawn again afterwards.
        bars: Any = getattr(sys.modules.get("tqdm.std"), "tqdm", None)
        # Without a bar, tqdm would create its lock, after which `multiprocessing.set_start_method` fails.
        has_bar = bars is not None and bars._instances
        with suppress(OSError, ValueError), bars.external_write_mode(sys.stderr) if has_bar else nullcontext():
            sys.stderr.write(f"anabranch: {message}\n")
