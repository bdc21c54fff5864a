"""Decides how much of an accelerator's memory the synchronization may use.

A launched script was sized for its device without Anabranch. Its base weights therefore begin in host memory, and
move to the device only once its steps have shown that there is ample room. Any worker gives way after a failed
allocation. Every place gives the same bits.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable

import torch

from anabranch.workers.model.devices import is_out_of_memory, memory_of
from anabranch.workers.model.tensors import local

log = logging.getLogger("anabranch.worker")


FIRST_STEPS = 3  # The optimizer's state exists only after the first step, so the peak comes later.
REVIEW_S = 1.0
# Later batches may be longer. The smaller of these margins must stay free:
# The free margin is the smaller of a share of the device's memory, and a multiple of what synchronization needs.
MARGIN_SHARE = 0.25
MARGIN_TIMES = 8


class BasePlacement:
    """Decides whether a worker's copy of the global weights is in GPU or host memory, in the training thread only.

    Attributes:
        is_resident: Whether base weights and unmerged updates belong on the device.
        has_scratch: Whether the device has room to compute a chunk.
        batch_share: The share of the script's micro-batch that the largest one so far has had.
    """

    def __init__(
        self,
        parameters: Iterable[torch.Tensor],
        bytes_each: int,
        release: Callable[[], object],
        *,
        offload: bool,
        cautious: bool,
    ) -> None:
        """A resident store needs `bytes_each` per parameter at its peak, and `release` moves its base to the host."""
        self._parameters = list(parameters)
        self._bytes_each = bytes_each
        self._release = release
        self.is_resident = not (offload or cautious)
        self.has_scratch = True
        self.batch_share = 1.0
        self._reviews = cautious and not offload
        self._gives_way = True
        self._fits: bool | None = None
        self._steps = 0
        self._review_at = 0.0
        self._peaks: Counter[torch.device] = Counter()  # Scripts reset the device's own record.

    def _needs(self) -> Counter[torch.device]:
        needs: Counter[torch.device] = Counter()
        for parameter in self._parameters:
            if not parameter.is_cpu:
                needs[parameter.device] += self._bytes_each * local(parameter).numel()
        return needs

    def insist(self) -> None:
        """Use the device whatever happens, in order to test it."""
        self.is_resident = True
        self._gives_way = False

    def stepped(self) -> None:
        """Call this after each training step. It does not wait for the device."""
        self._steps += 1
        if not self._reviews or self._steps < FIRST_STEPS or time.monotonic() < self._review_at:
            return
        self._review_at = time.monotonic() + REVIEW_S
        needs = self._needs()
        problem = next(filter(None, (self._shortage(device, need) for device, need in needs.items())), "")
        if not needs:
            self._reviews = False
        elif not problem:
            if not self._fits:
                log.info("the base weights move to the device, where they take up to %.3g MB", needs.total() / 1e6)
            self._fits = True
            self.is_resident = True
        elif self._fits is not False:
            self._reviews = not self._fits  # A base that had to leave does not return.
            self._fits = False
            self._to_host(problem)

    def _shortage(self, device: torch.device, need: int) -> str:
        """Return why the device cannot spare `need` bytes beside the training, or "" if it can."""
        memory = memory_of(device)
        if memory is None:
            return f"{device} does not report its free memory"
        peak = max(self._peaks[device], memory.peak)
        self._peaks[device] = peak
        # A worker gets whole micro-batches when the others leave.
        expected = memory.allocated + (peak - memory.allocated) / self.batch_share
        margin = min(MARGIN_SHARE * memory.usable, MARGIN_TIMES * need)
        if memory.usable - expected >= (margin / 2 if self._fits else margin + need):
            return ""
        return f"training may need {min(1, expected / memory.usable):.0%} of the memory of {device}"

    def vacate(self) -> None:
        """Leave the device until after the next step, because an evaluation may need more memory than training."""
        if self._reviews and self.is_resident:
            self.is_resident = False
            self._review_at = 0.0
            self._release()

    def give_way(self) -> bool:
        """Leave the device for good, after a failed allocation. Returns whether that has freed anything."""
        frees = self.is_resident and bool(self._needs())
        if frees:
            self._reviews = False
            self._to_host("the device ran out of memory")
        return frees

    def _to_host(self, why: str) -> None:
        self.is_resident = False
        self._release()
        log.warning("%s, so Anabranch keeps its base weights in host memory, and synchronizes more slowly", why)

    def attempt[T](self, work: Callable[[], T]) -> T:
        """Repeat `work` with less of the device until it fits. It must change nothing before its last allocation."""
        while True:
            try:
                return work()
            except RuntimeError as error:
                if not (is_out_of_memory(error) and self.has_scratch and self._gives_way and self._needs()):
                    raise
            if not self.give_way():  # Outside the handler, the traceback no longer holds the failed work's tensors.
                self.has_scratch = False
                self._reviews = False
                log.warning("the device has no memory to spare, so Anabranch computes its updates on the host")
