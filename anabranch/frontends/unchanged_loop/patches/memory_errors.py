"""Counts the times that a GPU has run out of memory. A script may catch that error anywhere, and skip its batch."""

from __future__ import annotations

from contextlib import ExitStack

import torch

from anabranch.workers.common.patching import replace


class MemoryErrors:
    """Counts the GPU's out-of-memory errors, which a script may catch, until `stack` closes."""

    def __init__(self, stack: ExitStack) -> None:
        self._count = 0
        construct = torch.cuda.OutOfMemoryError.__init__

        def counting(error: torch.cuda.OutOfMemoryError, *args: object) -> None:
            self._count += 1
            construct(error, *args)

        replace(stack, torch.cuda.OutOfMemoryError, "__init__", counting)

    def take(self) -> int:
        """Return their number since the last call."""
        count = self._count
        self._count = 0
        return count
