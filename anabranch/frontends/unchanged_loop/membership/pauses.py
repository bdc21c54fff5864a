"""Gives the model the merged weights whenever the script evaluates or saves, since any such moment may be its last.

The worker waits until all others have reached the same position and their work is merged. That takes one ordinary
exchange, because its base is as precise as its parameters. Only a model that mixes bfloat16 with other types, or the
run of an earlier release, trains on rounded weights. Its worker then downloads the rest of their bits.

A worker that trains alone or in lockstep has the script's weights already. It waits for the host only at the end.
The job goes on without a drained worker, which therefore leaves before its script sees unmerged weights.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import NoReturn, Protocol

import torch
from torch.autograd.grad_mode import _unsafe_preserve_version_counter
from torch.nn.parameter import is_lazy

from anabranch.engines.host_client import RESULT_TIMEOUT_S
from anabranch.engines.meeting import versions
from anabranch.engines.time_account import TimeAccount
from anabranch.errors import AnabranchError
from anabranch.frontends.unchanged_loop.link import RunLink
from anabranch.workers.session.controls import Controls

log = logging.getLogger("anabranch.worker")

SILENCE_S = 300.0  # If a server that answers has no news for so long, the script continues with its own weights.
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}  # by their bytes


@contextmanager
def writing_weights(tensors: Iterable[torch.Tensor]) -> Iterator[None]:
    """The script may be in inference mode, or hold a graph whose backward pass would notice the new weights."""
    counted = tuple(tensor for tensor in tensors if not (is_lazy(tensor) or tensor.is_inference()))
    with torch.inference_mode(False), _unsafe_preserve_version_counter(counted):
        yield


@torch.no_grad()
def checksum_of(tensors: Iterable[torch.Tensor]) -> int:
    """Sum the bits as integers, which gives the same result on any device, and for the tensors in any order."""
    sums = []
    for tensor in tensors:
        integers = _INTEGERS[min(8, tensor.element_size())]
        sums.append(tensor.view(integers).sum(dtype=integers).long())
    if not sums:
        return 0
    return hash(tuple(sorted(torch.stack([one.to(sums[0].device) for one in sums]).tolist())))


class PausingReplica(Protocol):
    """The part of `LoopLockstep` that a pause needs."""

    @property
    def is_active(self) -> bool: ...
    @property
    def has_state(self) -> bool: ...
    def begin_pause(self) -> bool: ...
    def give_snapshot(self) -> None: ...


class Pauses:
    """Gives the model the merged weights whenever the script pauses its training to evaluate or save.

    Call `begin` at each trigger, and `end` before the next optimizer step.

    Attributes:
        is_paused: Whether a pause has begun, and not ended.
        is_merged: Whether the model has got the merged weights in this pause.
        is_retraced: Whether it has got earlier weights instead, because the job has passed this pause (`past/`).
        is_missed: Whether the model lacks the weights that the job had here.
        has_swapped: Whether the script has put other weights into the model in this pause.
        waited_s: The time that all pauses have taken from the script.
    """

    def __init__(
        self,
        controls: Controls,
        link: RunLink,
        account: TimeAccount,
        lockstep: PausingReplica,
        follow_host: Callable[[], bool],
        leave: Callable[[], NoReturn],
        *,
        swaps_weights: bool,
    ) -> None:
        """An optimizer that `swaps_weights` for an evaluation, as a schedule-free one does, rounds them.

        `follow_host` moves the worker if its host is lost, and returns whether it has done so.
        `leave` sends the last work of a drained worker, and ends its script.
        """
        assert controls.store is not None
        assert controls.layout is not None
        self.is_paused = False
        self.is_merged = False
        self.is_retraced = False
        self.is_missed = False
        self.has_swapped = False
        self.waited_s = 0.0
        self._controls = controls
        self._link = link
        self._account = account
        self._lockstep = lockstep
        self._follow_host = follow_host
        self._leave = leave
        self._swaps_weights = swaps_weights
        self._store = controls.store
        self._fragments = range(len(controls.layout.fragments))
        self._has_precise_base = controls.has_precise_base()
        self._is_exact = False
        self._written: list[int] = []  # the checksums of the weights that this pause has written
        self._unmerged: int | None = None  # that of the weights before
        self._last_merge: tuple[int, list[int]] | None = None  # its position and its versions

    def begin(self, position: int, *, exact: bool, is_last: bool = False) -> None:
        """Merge the workers' work into the model, unless the script has put other weights there, as an average."""
        began = self._link.clock()
        was_paused = self.is_paused
        self.is_paused = True
        self._account.begin_wait()
        if self._lockstep.is_active:
            self._begin_in_lockstep(is_new=not was_paused, is_last=is_last)
        if self._lockstep.is_active:
            self._link.set_evaluating(is_evaluating=True)
            self._account.end_wait(position, self._link.clock() - began, is_training=self._lockstep.has_state)
            return
        may_keep_own = not is_last and self._has_precise_base
        keeps_own = may_keep_own and self._link.pauses_without_merge
        # A worker that keeps its own weights comes here for each evaluated batch, and writes no tensor.
        written = () if keeps_own and not self.is_merged else self._store.tensors
        with writing_weights(written):
            checks = self._controls.weight_checks
            is_replaced = not (self.is_merged or keeps_own) and checks.script_has_replaced_weights()
            self.has_swapped |= is_replaced
            if not (self.is_merged or keeps_own or is_replaced):
                self._link.set_evaluating(is_evaluating=False)
                self._unmerged = self.checksum()
                if not is_last and self._has_versions_of_pause(position):
                    self._take_base(position)
                else:
                    self._merge(position, may_keep_own=may_keep_own)
                if not self.is_merged and self._follow_host():
                    began = self._link.clock()  # The move says nothing about the cost of a pause.
                    self._merge(position, may_keep_own=may_keep_own)
                # Nobody else would save the weights of the job's only worker.
                if self._link.is_drained and not self.is_merged and (is_last or not self._link.is_only_worker):
                    self._leave()
            self.is_missed = self.is_missed or (not self._is_exact and self._link.status.position > position)
            if self.is_merged:
                self._show_merged(exact=exact and not self.is_missed)
        self._link.set_evaluating(is_evaluating=True)
        waited_s = self._link.clock() - began
        self.waited_s += waited_s
        self._account.end_wait(position, waited_s, is_training=self._link.status.part > 0 and not keeps_own)

    @property
    def is_replica(self) -> bool:
        """Whether the job is in lockstep, and the model has the script's own weights without any merge."""
        return self._lockstep.has_state

    def _begin_in_lockstep(self, *, is_new: bool, is_last: bool) -> None:
        if is_new:
            with writing_weights(self._store.tensors):
                self.is_missed = not self._lockstep.begin_pause()
        if is_last:
            self._lockstep.give_snapshot()
            self._follow_host()

    def begin_retraced(self, position: int, *, is_missed: bool) -> None:
        """Call this instead of `begin`, or after it, once the model has the earlier weights."""
        self.is_paused = True
        self.is_retraced = True
        self.is_merged = False
        self.is_missed = is_missed
        self._account.end_wait(position, 0.0, is_training=False)
        self._link.set_evaluating(is_evaluating=True)

    def _show_merged(self, *, exact: bool) -> None:
        checksum = self.checksum()
        if checksum == self._unmerged and checksum not in self._written:  # The script has restored a backup.
            self._is_exact = False
            self.show_base()
        elif checksum not in self._written:
            self.has_swapped = True
            return
        if exact and not self._is_exact:
            self._is_exact = True
            if not self._has_precise_base:
                self._show_exact()

    def has_other_weights(self) -> bool:
        """Whether the script has replaced the merged weights, other than by a backup from just before the merge."""
        if not self.is_merged or self.checksum() in (self._unmerged, *self._written):
            return False
        return not self._swaps_weights or self._controls.weight_checks.script_has_replaced_weights()

    def end(self) -> None:
        """End the present pause, because the script trains again."""
        self._account.end_pause()
        if self.is_merged:
            with writing_weights(self._store.tensors):
                self.show_base()
        elif self.is_retraced:  # The job has gone on from here, so no write of the script was a load.
            self._controls.weight_checks.after_adoption()
        self.is_paused = False
        self.is_merged = False
        self.is_retraced = False
        self.has_swapped = False
        self.is_missed = False
        self._is_exact = False
        self._written.clear()
        self._link.set_evaluating(is_evaluating=False)

    def show_base(self) -> None:
        """Drop whatever sets this model apart from the global one. It must have no unmerged work."""
        for fragment in self._fragments:
            self._store.reset(fragment)
        self._controls.weight_checks.after_adoption()

    def _merge(self, position: int, *, may_keep_own: bool) -> None:
        link = self._link
        latest = link.status
        heard_at = time.monotonic()

        def is_silent() -> bool:
            nonlocal heard_at
            if link.is_resting or link.has_outage:  # A spare that rests gets no version while the others evaluate.
                heard_at = time.monotonic()
            return time.monotonic() - heard_at > SILENCE_S

        def is_merged_or_futile() -> bool:
            nonlocal latest, heard_at
            status = link.status
            if status is not latest:
                latest = status
                heard_at = time.monotonic()
            is_reached = status.merged >= position or status.position > position or status.lead_position is None
            if link.has_weights and (status.stage == "trained" or (is_reached and not link.has_unmerged_work)):
                return True
            return self._controls.client.paused or is_silent()

        def is_passed() -> bool:
            """A spare on a slow link would fall further behind if it waited for weights that no longer count."""
            return not link.status.part and link.status.position > position

        def is_cut_off() -> bool:
            return link.is_host_lost or link.is_drained

        def is_left_alone() -> bool:
            return may_keep_own and link.status.own_weights and link.pauses_without_merge

        link.wait(lambda: is_merged_or_futile() or is_left_alone())
        if is_left_alone() or is_cut_off():
            return
        if link.has_unmerged_work or not link.has_weights:
            log.warning("the run has not merged the last steps, so the script continues with its own weights")
            return
        link.wait(lambda: link.has_versions(latest.versions) or is_passed() or is_silent())
        if is_cut_off():
            return
        self.is_missed |= not link.status.part and not link.has_versions(latest.versions)
        if latest.extra_lead and not link.status.part:  # A faster worker's next steps may be merged already.
            self.is_missed |= versions(self._controls) != list(latest.versions)
        self._take_base(position)

    def _has_versions_of_pause(self, position: int) -> bool:
        """Whether it has got them before, as in a predicted pause. Newer ones have the steps of a worker ahead."""
        link = self._link
        status = link.status
        is_overtaken = status.extra_lead and status.part and max(status.others.values(), default=0) > position
        if not is_overtaken or link.has_unmerged_work or link.is_host_lost:
            return False
        return self._last_merge == (position, versions(self._controls))

    def _take_base(self, position: int) -> None:
        self._last_merge = (position, versions(self._controls))
        self.show_base()
        self.is_merged = True
        self._written.append(self.checksum())

    def _show_exact(self) -> None:
        try:
            self._controls.show_exact(RESULT_TIMEOUT_S)
        except AnabranchError as error:
            log.warning("the script gets the merged weights rounded to bfloat16, because %s", error)
            self.show_base()
        self._controls.weight_checks.after_adoption()
        self._written.append(self.checksum())

    def checksum(self) -> int:
        return checksum_of(self._store.parameters)
