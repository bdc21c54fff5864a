"""Messages that the user of a script must see, even if the script has not configured logging."""

from __future__ import annotations

import logging
import sys
from contextlib import nullcontext

import torch

log = logging.getLogger("anabranch.worker")


def rank_and_size() -> tuple[int, int]:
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
    elif sys.stderr is not None:
        # A progress bar leaves its line open, so it must be cleared first and drawn again afterwards.
        bars = getattr(sys.modules.get("tqdm.std"), "tqdm", None)
        with nullcontext() if bars is None else bars.external_write_mode(file=sys.stderr):
            sys.stderr.write(f"anabranch: {message}\n")
