"""Limits how often a session waits for its accelerator, because each wait empties the device's queue."""

from __future__ import annotations

import time
from dataclasses import dataclass, field

import torch

from anabranch.workers.member.learner import Learner
from anabranch.workers.model.torch_store import TorchStore

LOSS_EVERY_S = 0.5  # between two reads of the loss
CHECK_EVERY_S = 0.5  # between two checks that the weights are finite. The run refuses an update that is not.

Loss = torch.Tensor | float | None


@dataclass(eq=False, repr=False)
class DeviceReads:
    """Reads the loss from the GPU and checks that the weights are finite, with at most one wait per step.

    `Session.step` calls `wait` before it reads the clock, because the wait is training time. It passes the result to
    `read_loss`.
    """

    waits_every_step: bool  # A worker that idles between its steps needs the duration of each.
    checks_every_version: bool  # A training trace needs that.
    _loss_read_at: float = field(default=0.0, init=False)
    _checked_at: float = field(default=0.0, init=False)

    @property
    def wants_loss(self) -> bool:
        return time.monotonic() - self._loss_read_at >= LOSS_EVERY_S

    def wait(self, store: TorchStore, learner: Learner, loss: Loss) -> Loss:
        """Wait for the accelerator if this step needs its results. Return the loss, unless reading it would wait."""
        if isinstance(loss, torch.Tensor) and self.wants_loss:
            due_loss = loss
        else:
            due_loss = None
        was_checked = time.monotonic() - self._checked_at < CHECK_EVERY_S and not self.checks_every_version
        assumes_finite = was_checked and store.can_adopt_unchecked
        must_wait = self.waits_every_step or due_loss is not None or (learner.has_versions and not assumes_finite)
        if not must_wait:
            store.assumes_finite = assumes_finite
            if isinstance(loss, torch.Tensor):
                return None
            return loss
        if not store.accelerators:
            return loss
        awaited = learner.awaited()
        loss_on_host = store.wait(awaited, due_loss)
        if store.known_finite.issuperset(awaited):
            self._checked_at = time.monotonic()
        else:
            self._checked_at = 0.0
        if isinstance(loss, torch.Tensor):
            return loss_on_host
        return loss

    def read_loss(self, loss: Loss, now: float) -> float | None:
        """Return the loss as a number if a read is due."""
        if loss is None or not self.wants_loss:
            return None
        self._loss_read_at = now
        if isinstance(loss, (int, float)):
            return float(loss)
        return float(loss.detach())
