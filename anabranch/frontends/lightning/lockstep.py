"""Gives Lightning's optimizer step the sum of all workers' gradients, in a job in lockstep.

Lightning runs each of this worker's pieces as one of its batches, with all hooks. The sum arrives within the last
backward pass, so `on_after_backward`, the gradient scaler and the clipping see what they see alone.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from itertools import islice
from typing import Any

import torch

from anabranch.engines.job_worker.lockstep import Backward, LockstepWorker
from anabranch.engines.lockstep.pieces import Piece
from anabranch.frontends.lightning.script import loss_of
from anabranch.identity.script import Script
from anabranch.queue.protocol.messages import LABEL_LIMIT, MAX_STEP_METRICS
from anabranch.workers.common.patching import wrap
from anabranch.workers.session.participation import Participation


def new_worker(trainer: Any, session: Participation, script: Script, stack: ExitStack) -> LockstepWorker:
    """Join the job, in lockstep if that is possible. A worker's schedulers follow the steps that it passes."""
    scaler = getattr(trainer.precision_plugin, "scaler", None)
    holders = [*trainer.optimizers, *([] if scaler is None else [scaler])]
    obstacle = "" if trainer.lightning_module.automatic_optimization else "steps its optimizers by itself"
    worker = LockstepWorker(session, script, stack, holders, obstacle=obstacle)
    worker.needs_a_batch = True
    return worker


class SummedSteps:
    """Weighs each piece's backward pass, and exchanges the gradient after the last one, until `stack` closes.

    `SharedEpochLoop` calls `begin` for a step, and then lets Lightning train each batch through `run`.
    """

    def __init__(self, trainer: Any, worker: LockstepWorker, stack: ExitStack) -> None:
        self._trainer = trainer
        self._worker = worker
        self._pieces: list[Piece] = []  # that Lightning has yet to train
        self._piece: Piece | None = None  # that it is training
        self._micro_batches = 1  # of the step alone
        self._losses: list[torch.Tensor] = []
        self._metrics: defaultdict[str, list[torch.Tensor]] = defaultdict(list)
        self._is_summed = False
        self._backward = trainer.precision_plugin.backward
        wrap(stack, trainer.precision_plugin, "backward", self._weighted_backward)
        wrap(stack, trainer.strategy, "training_step", self._training_step)

    def begin(self, micro_batches: int) -> list[Any]:
        """Return this worker's batches of a step that has so many alone."""
        self._pieces = self._worker.take_pieces()
        self._micro_batches = micro_batches
        self._losses = []
        self._metrics.clear()
        self._is_summed = False
        return [piece.batch for piece in self._pieces]

    def run(self, train: Callable[[], None]) -> None:
        """Let Lightning `train` the next of those batches."""
        self._piece = self._pieces.pop(0)
        try:
            train()
        finally:
            self._piece = None

    def _training_step(self, original: Callable[..., Any], *args: Any, **named: Any) -> Any:
        """Take note of a piece's loss and metrics. Without a loss, Lightning makes no backward pass."""
        piece = self._piece
        if piece is None:
            return original(*args, **named)
        if self._is_summed:
            self._worker.demand_local_steps("evaluates its loss several times in a step")
            return original(*args, **named)
        output = original(*args, **named)
        loss = output.get("loss") if isinstance(output, dict) else output
        for name, result in self._logged().items():
            self._metrics[name].append(result._forward_cache.detach() * (piece.weight / self._micro_batches))
        if loss is not None:
            self._losses.append(loss.detach().reshape(()) * (piece.weight / self._micro_batches))
        elif not self._pieces:
            self._exchange()
        return output

    def _logged(self) -> dict[str, Any]:
        """Return the results of the numbers that `training_step` logs as means for each step."""
        results = (
            (result.meta.name, result)
            for result in self._trainer._results.values()
            if result.meta.fx == "training_step" and result.meta.on_step and result.meta.is_mean_reduction
        )
        numbers = ((name, one) for name, one in results if one.is_tensor and len(name) <= LABEL_LIMIT)
        return dict(islice(numbers, MAX_STEP_METRICS))

    def _weighted_backward(self, original: Callable[..., None], loss: torch.Tensor, *args: Any, **named: Any) -> None:
        piece = self._piece
        if piece is None or self._is_summed:
            original(loss, *args, **named)
            return
        with self._worker.backward_pass(piece):
            original(loss if piece.weight == 1 else piece.weight * loss, *args, **named)
        if not self._pieces:
            self._exchange()

    def _exchange(self) -> None:
        self._is_summed = True
        metrics = {name: float(sum(terms)) for name, terms in self._metrics.items()}
        total = self._worker.sum_gradients(sum(self._losses), metrics, self._prepare)
        whole = {} if total is None else total.metrics
        for name, result in self._logged().items():
            if name in whole:
                result._forward_cache = torch.full_like(result._forward_cache, whole[name])

    def _prepare(self, _: list[Piece]) -> Backward:
        """Return the function that trains another piece, of which Lightning's hooks and loggers learn nothing."""
        trainer = self._trainer
        scaler = getattr(trainer.precision_plugin, "scaler", None)

        def backward(piece: Piece) -> torch.Tensor:
            loss = loss_of(trainer, piece.batch, trainer.fit_loop.epoch_loop.batch_idx)
            if loss is None:
                return torch.zeros(())
            term = loss / trainer.accumulate_grad_batches
            self._backward(term if scaler is None else scaler.scale(term), trainer.lightning_module, None)
            return loss.detach().reshape(()) / self._micro_batches  # type: ignore[no-any-return]

        return backward
