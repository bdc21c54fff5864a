"""Examines a script before it gets its first repetition, and again from time to time.

Every worker trains a job's first batches, and watches what the script keeps of them and what its modules change.
A script may begin such habits later, so a few batches are watched again in each epoch. One that keeps tensors of its
batches is traced throughout, since it may train on them at any time.
"""

from __future__ import annotations

import gc
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch

from anabranch.frontends.unchanged_loop.evidence.effects import OperationEffects, following
from anabranch.frontends.unchanged_loop.evidence.module_checks import ModuleChecks
from anabranch.frontends.unchanged_loop.evidence.obstacles import Evidence, Obstacle
from anabranch.frontends.unchanged_loop.evidence.origins import (
    NO_SOURCES,
    Origins,
    Period,
    SourceKind,
    TensorSource,
    ended,
    kinds_of,
)
from anabranch.frontends.unchanged_loop.evidence.output_reads import OutputReads
from anabranch.frontends.unchanged_loop.evidence.tracing import Tracer
from anabranch.frontends.unchanged_loop.patches.backward import BackwardPass
from anabranch.frontends.unchanged_loop.patches.module_calls import Interceptor
from anabranch.frontends.unchanged_loop.patches.operations import observe_operations, unobserved
from anabranch.frontends.unchanged_loop.states import Shortcuts, TrackedBatch
from anabranch.frontends.unchanged_loop.structures import is_dense, tensors_in
from anabranch.frontends.unchanged_loop.tracking.graphs import leaves_of
from anabranch.workers.common.notes import show

WINDOW_BATCHES = 5  # A window of watched batches has at least so many,
WINDOW_STEPS = 2  # and so many steps.
STORED_BATCHES = 4  # A script that holds the inputs of so many batches stores them.
KEPT_AGE = 2  # The script's variables may still hold a tensor for so many batches.
MIN_INTERVAL = 48  # A new pass begins a window after so many batches. The second pass always does.
MAX_INTERVAL = 256  # After so many, one begins anywhere.
MAX_RECEIVED = 64  # The script may read so many batches ahead, from all of its loaders.


class Examination:
    """Examines whether a script may skip other workers' batches. Its methods stand in the order of their calls.

    Attributes:
        is_complete: Whether the first batches have been watched.
        passes_gradients_on: Whether a backward pass starts from the gradients of an earlier one.
        keeps_outputs: Whether the script holds on to tensors that it has computed from earlier batches' outputs.
    """

    def __init__(self, evidence: Evidence, parameters: list[torch.Tensor], batch_size: int, stack: ExitStack) -> None:
        self.evidence = evidence
        self.is_complete = False
        self.passes_gradients_on = False
        self.keeps_outputs = False
        self.modules = ModuleChecks(evidence)
        self.output_reads = OutputReads()
        self._parameters = parameters
        self._origins = Origins(batch_size)
        self._tracer = Tracer(self._origins, evidence)
        self._batches = 0
        self._steps = 0
        self._passes = 0
        self._window: tuple[int, int] | None = (0, 0)  # the batch and the step at which it has begun
        self._last_window = 0
        self._keeps_tensors = False
        self._upcoming: list[tuple[TrackedBatch, Period]] = []  # The script has got these, and not begun them.
        self._gradients = Period()
        self._exported_inputs: set[Period] = set()
        self._noting: set[Interceptor] = set()  # These modules have left tensors behind.
        self._followers: tuple[Callable[[OperationEffects], None], ...] = ()
        self._has_shown_pool = False
        self._tracer.note_weights(parameters)
        self._is_open = True
        stack.callback(self._close)

    @property
    def is_tracing(self) -> bool:
        return self._window is not None or (self._keeps_tensors and self.evidence.obstacle is None)

    @property
    def is_in_window(self) -> bool:
        return self._window is not None

    @property
    def forwarded(self) -> list[TrackedBatch]:
        """The received batches whose data has reached a call that needs a gradient since `begin_batch`, oldest first.

        It is empty if that is unknown. Of batches that share their memory, only the last one can be seen.
        """
        return [batch for batch, period in self._upcoming if period in self._tracer.forwarded]

    def share_operations(self, *followers: Callable[[OperationEffects], None]) -> None:
        """These get the script's operations from now on, also while it is not traced."""
        self._followers = followers
        self._observe()

    def _observe(self) -> None:
        own = [self._tracer.follow, self.output_reads.follow] if self.is_tracing else []
        followers = [*own, *self._followers]
        self._tracer.may_wait = self.is_in_window
        observe_operations(following(self.evidence, *followers) if followers and self._is_open else None)

    def _close(self) -> None:
        self._is_open = False
        self._observe()

    # --- batches ------------------------------------------------------------------------------------------

    def extend(self) -> None:
        """Begin the first window again, unless it is complete."""
        if not self.is_complete:
            self._window = (self._batches, self._steps)

    def begin_pass(self) -> None:
        self._passes += 1
        self._open_window(0 if self._passes == 1 else MIN_INTERVAL)

    def _open_window(self, interval: int) -> None:
        is_due = self._window is None and self._batches - self._last_window >= interval
        if is_due and self.evidence.repetitions and self.evidence.obstacle is None:
            self._window = (self._batches, self._steps)
            self.modules.open_window()
            self._exported_inputs.clear()
            self._tracer.note_weights(self._parameters)

    def receive(self, batch: TrackedBatch, data: Any) -> None:
        """The script gets this data from a loader whose batches may be replaced."""
        if not self.is_tracing:
            return
        period = Period()
        self._upcoming = [*self._upcoming[-MAX_RECEIVED:], (batch, period)]
        with self.evidence.guarding("examining a batch"):
            tensors = sorted(tensors_in(data), key=lambda tensor: -tensor.numel())
            for tensor in reversed(tensors):
                kind = SourceKind.INPUTS if tensor is tensors[0] else SourceKind.LABELS
                if _are_indices(tensor, batch.indices):
                    kind = SourceKind.INDICES
                self._origins.set(tensor, frozenset([TensorSource(kind, period)]))
        self._observe()

    def begin_batch(self, batch: TrackedBatch) -> None:
        period = next((period for upcoming, period in self._upcoming if upcoming is batch), None)
        self._batches += 1
        self._tracer.period.end = self._batches
        self._tracer.has_marked_data = period is not None
        with self.evidence.guarding("examining a batch"), unobserved():
            self._tracer.begin_batch(period or Period())
        self._open_window(MAX_INTERVAL)
        self._observe()

    # --- calls of modules ---------------------------------------------------------------------------------

    def after_call(
        self,
        token: Interceptor | None,
        inputs: list[torch.Tensor],
        outputs: list[torch.Tensor],
        nodes: range,
        *,
        is_checkpointed: bool = False,
    ) -> None:
        if self.is_tracing:
            self.output_reads.note_use(inputs)
            self._tracer.on_call(token, inputs, outputs, nodes, is_checkpointed=is_checkpointed)

    def note_left(self, token: Interceptor, tensors: list[torch.Tensor]) -> None:
        """The script can reach these tensors of a call, although they are not its outputs."""
        if self.is_tracing and tensors:
            self._noting.add(token)
            self._tracer.on_notes(tensors)

    # --- backward passes and steps ------------------------------------------------------------------------

    def before_backward(self, backward: BackwardPass) -> None:
        if self.is_tracing:
            with self.evidence.guarding("examining a loss"):
                self._examine_loss(backward)

    def _examine_loss(self, backward: BackwardPass) -> None:
        self._tracer.settle([*backward.roots, *tensors_in(backward.gradients)])
        given = NO_SOURCES.union(*map(self._origins.of, tensors_in(backward.gradients)))
        self.passes_gradients_on |= SourceKind.GRADIENTS in kinds_of(given)
        sources = given.union(*map(self._origins.of, backward.roots))
        if SourceKind.NOTES in kinds_of(sources):
            for token in self._noting:
                token.has_side_effects = True
        if ended(sources):
            self._note_carried(kinds_of(ended(sources)), is_paired=SourceKind.PAIRING in kinds_of(sources))

    def _note_carried(self, kinds: set[SourceKind], *, is_paired: bool) -> None:
        """The loss depends on tensors of an earlier batch."""
        evidence = self.evidence
        is_data = not kinds & {SourceKind.OUTPUTS, SourceKind.NOTES, SourceKind.GRADIENTS}
        if is_data and not evidence.repetitions:
            self._note_stored_batches()
        elif not evidence.repetitions:
            evidence.refuse(Obstacle.CARRIED_STATE)
        elif is_paired:
            evidence.refuse(Obstacle.CARRIED_STATE)
            evidence.harm = Obstacle.CARRIED_STATE
        elif not self._has_shown_pool:
            self._has_shown_pool = True
            show(
                "the script trains on samples from its earlier batches, as from a GAN's pool of pictures. On each "
                "worker, they come only from that worker's batches, and some occur twice"
            )

    def _note_stored_batches(self) -> None:
        self.evidence.stores_batches = True
        self._origins.forget({SourceKind.INPUTS, SourceKind.LABELS, SourceKind.INDICES, SourceKind.PAIRING})

    def after_backward(self, backward: BackwardPass) -> None:
        """Mark the gradients as such, so that the trace shows what the script computes from them."""
        if self._gradients.end is not None:
            self._gradients = Period()
        if self._window is None:
            return
        sources = frozenset([TensorSource(SourceKind.GRADIENTS, self._gradients)])
        others = leaves_of(backward.roots) if self.evidence.shortcuts is Shortcuts.UNPROVEN else []
        for leaf in [*self._parameters, *others]:
            if leaf.grad is not None:
                self._origins.set(leaf.grad, sources)

    def end_step(self) -> None:
        self._steps += 1
        self._gradients.end = self._batches

    def end_batch(self) -> None:
        """Allow repetitions once the first window has enough batches, and close a window that is complete."""
        self._tracer.has_marked_data = False
        self.modules.end_batch()
        if self._window is None:
            return
        exported = self._tracer.exported
        self._exported_inputs |= {source.period for source in exported if source.kind is SourceKind.INPUTS}
        first_batch, first_step = self._window
        if self._batches - first_batch < WINDOW_BATCHES:
            return
        if not self.is_complete:
            self.is_complete = True
            if self._stores_inputs():
                self._note_stored_batches()
            self.evidence.allow()
        if self._steps - first_step >= WINDOW_STEPS:
            self._close_window()

    def _stores_inputs(self) -> bool:
        def stored_batches() -> int:
            periods = {source.period for source in self._origins.alive() if source.kind is SourceKind.INPUTS}
            periods |= self._exported_inputs
            return sum(period.end is not None or period is self._tracer.period for period in periods)

        if stored_batches() >= STORED_BATCHES:
            gc.collect()  # A batch may be part of a cycle of references.
        return stored_batches() >= STORED_BATCHES

    def _close_window(self) -> None:
        self._origins.forget({SourceKind.GRADIENTS})
        kept = [one for one in ended(self._origins.alive()) if (one.period.end or 0) <= self._batches - KEPT_AGE]
        self.keeps_outputs |= SourceKind.OUTPUTS in kinds_of(kept)
        self._keeps_tensors |= self._tracer.exports_outputs or bool(kept)
        if not self._keeps_tensors:
            self._origins.forget(set(SourceKind))
            self._tracer.raw_memory.forget()
        self._window = None
        self._last_window = self._batches


def _are_indices(tensor: torch.Tensor, indices: Any) -> bool:
    """A single label may equal its example's number by chance."""
    if not isinstance(indices, list) or len(indices) < 2 or not is_dense(tensor) or not tensor.is_cpu:
        return False
    return tensor.numel() == len(indices) and tensor.flatten().tolist() == indices
