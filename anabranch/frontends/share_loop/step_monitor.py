"""Accompanies the script's own code through one step, checks that it makes that step, and counts it for the run."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from contextlib import ExitStack, nullcontext
from typing import Any

import torch

from anabranch.engines.job_worker.lockstep import LockstepWorker
from anabranch.errors import UsageError
from anabranch.frontends.share_loop.accumulation import AccelerateLoader, GradientWatch
from anabranch.frontends.share_loop.data import same_draws
from anabranch.frontends.share_loop.guards.optimizers import OptimizerGuard
from anabranch.frontends.share_loop.guards.settings import SettingsGuard
from anabranch.frontends.share_loop.guards.weights import WeightsGuard
from anabranch.frontends.share_loop.lockstep import LoopReplica
from anabranch.frontends.share_loop.normalization import NormalizationProbe
from anabranch.frontends.share_loop.samples import preserved
from anabranch.frontends.share_loop.schedules import Schedules
from anabranch.frontends.share_loop.share_setup import ShareSetup
from anabranch.frontends.share_loop.state.inventory import TensorInventory
from anabranch.frontends.share_loop.step import LoopStep
from anabranch.frontends.unchanged_loop.patches.backward import BackwardPass, watch_passes
from anabranch.frontends.unchanged_loop.stepping.gradient_edits import GradientEdits
from anabranch.frontends.unchanged_loop.stepping.summed_gradients import SummedGradients
from anabranch.workers.common.notes import rank_and_size
from anabranch.workers.session.participation import Participation

MAX_IDLE_STEPS = 20  # in a row without an optimizer step, after which the loop does not seem to train
_BY_THE_INDEX = (
    "pass the loop's number of micro-batches per step to share as accumulation=, take their indices from "
    "job.batches(numbered=True), and step when (index + 1) % accumulation == 0 or the epoch ends"
)


class StepMonitor:
    """Follows the script's own code through one step of a `share` loop, checks that step, and counts it.

    `LaunchedLoop` calls `begin`, lets the script iterate over `batches`, and calls `end` and `count`. In between, the
    script's `optimizer.step()` runs `_before_optimizer` and `_after_optimizer` for each optimizer, and
    `_after_optimizers` once.

    Attributes:
        weights: Notices weights that the script replaces.
        optimizers: Notices optimizers and parameters that the run does not know.
    """

    _step: LoopStep
    _gradients: GradientWatch
    _accelerate: AccelerateLoader

    def __init__(
        self,
        setup: ShareSetup,
        session: Participation,
        worker: LockstepWorker,
        schedules: Schedules,
        settings: SettingsGuard,
        inventory: TensorInventory,
        replica: LoopReplica | None,
        stepped: Callable[[LoopStep], None],
        stack: ExitStack,
    ) -> None:
        """`stepped` is called within the script's last `optimizer.step()` of a step."""
        self._setup = setup
        self._session = session
        self._worker = worker
        self._schedules = schedules
        self._settings = settings
        self._inventory = inventory
        self._replica = replica
        self._sum: SummedGradients | None = None  # of the current step, if that is in lockstep
        self._stepped = stepped
        self._optimizer_step = worker.optimizer_step
        self._optimizer_step.watch(stack, self._after_optimizers, self._before_optimizer, self._after_optimizer)
        self.weights = WeightsGuard(self._optimizer_step, stack)
        self._edits = GradientEdits(self._optimizer_step.optimizers, stack)
        self._normalization = NormalizationProbe(worker)
        self._losses = LossRecorder(self._normalization.note_pass, self._after_pass, stack)
        self.optimizers = OptimizerGuard(setup.model, worker, lambda: schedules.step, stack)
        self._step_hooks = stack.enter_context(ExitStack())
        self._batches: list[tuple[int, Any]] = []  # that the script has yet to take
        self._is_running = False
        self._is_uncounted = False
        self._has_shown_averages = False  # A rehearsal can protect only those that an ordinary step has changed.
        self._idle_steps = 0
        self._restore_buffers: Callable[[], None] = lambda: None

    def probes(self, step: LoopStep, size: int) -> Iterator[LoopStep]:
        """Yield the rehearsals that must precede a step that has `size` micro-batches alone."""
        is_ordinary = not step.is_marked or (self._setup.every or 0) <= 2
        if not step.is_rehearsal and step.micro_batches < size:
            # A rehearsal would repeat an evaluation, or drop the gradients that the last step has carried over.
            may_rehearse = is_ordinary and self._has_shown_averages and not self._idle_steps
            yield from self._normalization.probes(step, may_rehearse=may_rehearse)
        if is_ordinary:
            self._has_shown_averages = True

    def take_pieces(self, step: LoopStep, size: int) -> list[Any]:
        """Begin a step in lockstep that has `size` micro-batches alone, and return the batches for `begin`."""
        assert self._replica is not None

        def drop_step() -> None:
            step.advances = False
            self.freeze()

        return self._replica.begin_step(step, size, self._normalization.treatment, drop_step)

    def begin(self, step: LoopStep, batches: list[Any], indices: range, *, ends_epoch: bool) -> None:
        """Give these batches some of the `indices` that the step has alone: the last, and if possible the first."""
        optimizer_step = self._optimizer_step
        stack = self._step_hooks
        treatment = self._normalization.treatment
        is_local = not (step.is_rehearsal or step.is_summed)
        if treatment == "fill" and is_local:
            missing = len(indices) - len(batches)
            batches = batches + [copy.deepcopy(batches[number % len(batches)]) for number in range(missing)]
        numbers = list(indices[-len(batches) :])
        if len(batches) > 1:
            numbers[0] = indices[0]
        self._step = step
        self._batches = list(zip(numbers, batches, strict=True))
        self._batch_count = len(batches)
        self._is_short = len(indices) < self._setup.accumulation
        self._ends_loader = ends_epoch or len(batches) < self._setup.accumulation
        self._is_running = True
        self._is_uncounted = not step.is_rehearsal
        self.weights.note(thoroughly=step.is_marked)
        self._settings.begin(step)
        self._rates_at_start = optimizer_step.rates()
        self._has_set_rates = False
        self._gradients = GradientWatch(optimizer_step.parameters())
        self._accelerate = AccelerateLoader(self._setup.optimizers, stack)
        self._schedules.begin(step, stack)
        self._sum = None
        if step.is_rehearsal:
            optimizer_step.begin()
            self.freeze()
        elif step.is_summed:
            self._follow_sum()
        elif self._worker.batch_share < 1:
            self._edits.begin_step()
        if treatment == "scale" and is_local:
            factor = len(indices) / len(batches)
        else:
            factor = 1.0
        optimizer_step.scale_backward(step.probe_factor or factor)
        self._losses.begin(len(batches), factor)
        if step.is_marked or step.is_rehearsal:
            self._worker.discard_step_time()

    def _follow_sum(self) -> None:
        assert self._replica is not None
        self._sum = self._replica.gradients
        self._step_hooks.callback(self._sum.close)
        if any(piece.is_divided for piece in self._worker.pieces):  # A parameter's hooks then see only a part.
            self._edits.begin_step()

    def _after_pass(self) -> None:
        if self._sum is None:  # Otherwise the script edits the whole step's gradients, as it does alone.
            self._edits.mark()

    def batches(self) -> Iterator[tuple[int, Any]]:
        """Yield the step's micro-batches with their indices."""
        while self._batches:
            self._accelerate.end_of_dataloader = self._ends_loader and len(self._batches) == 1
            if self._sum is not None:
                self._sum.begin_batch()
            with same_draws(0) if self._step.probe_factor else nullcontext():
                yield self._batches.pop(0)

    def freeze(self) -> None:
        """Keep the model and its averages as they are now, whatever the rest of this step does."""
        self._optimizer_step.make_no_op()
        self._restore_buffers = preserved(self._setup.model.buffers())
        self._step_hooks.callback(self._restore_buffers)
        self._step_hooks.callback(self._inventory.preserved())
        if self._worker.is_lockstep:
            self._step_hooks.callback(self._worker.scalers.preserved())

    def _before_optimizer(self, optimizer: Any) -> None:
        """Check that the script steps its optimizer at the right moment, and measure the gradient of a probe."""
        if not self._is_running:
            raise UsageError(
                "the optimizer steps outside the job's batches: call share just before the loop, make every step "
                "inside it, and do not read job.batches() ahead"
            )
        draws_itself = self._setup.draws and self._setup.accumulation == 1
        if self._batches and not draws_itself:
            raise UsageError(f"the optimizer steps before the step's last micro-batch: {_BY_THE_INDEX}")
        if self._sum is not None:
            self._sum.before_optimizer()
        self._settings.collect()
        self._edits.before_step(optimizer, self._batch_count)
        if not self._optimizer_step.made and not self._worker.finished:
            self.weights.check_in_step(self._step.number)
        if self._step.probe_factor:
            self._normalization.measure(self._step, optimizer, has_set_rates=self._settings.has_set_anew)

    def _after_optimizer(self) -> None:
        if self._sum is not None:
            self._sum.after_optimizer()
        self._settings.after_optimizer()
        self.weights.note(thoroughly=self._step.is_marked, has_stepped=True)

    def _after_optimizers(self) -> None:
        if self._is_running:
            rates = zip(self._optimizer_step.rates(), self._rates_at_start, strict=False)
            self._has_set_rates = any(now is not before for now, before in rates)
            if self._optimizer_step.is_no_op:
                self._restore_buffers()
            self._stepped(self._step)

    def close(self) -> None:
        """Remove what this step has installed. It involves no other rank."""
        self._is_running = False
        self._optimizer_step.end()
        self._step_hooks.close()

    def end(self) -> None:
        """Check what the script has done to its schedulers, settings and weights in this step."""
        self.close()
        self._edits.end_step()
        if self._edits.reason:
            self._worker.keep_steps_whole(self._edits.reason)
        optimizer_step = self._optimizer_step
        step = self._step
        if optimizer_step.tried:
            self._idle_steps = 0
            if optimizer_step.made == optimizer_step.tried and step.number < self._setup.steps - 1:
                self._schedules.check(step)
            has_changed_parameters = self._settings.end(step)
            if has_changed_parameters:
                self.optimizers.parameters.check()
        else:
            self._idle_steps += 1
            self._check_idle_step()
        if not self._worker.finished:
            self.weights.end_step(step.number, is_marked=step.is_marked)
        if self._sum is not None:
            self._sum.end()

    def _check_idle_step(self) -> None:
        # Many loops let an epoch's last few micro-batches join the next step. No scheduler must count them as one.
        carries_over = self._is_short and not self._schedules.count_steps
        if self._gradients.have_grown() and not carries_over:
            raise UsageError(f"step {self._step.number:,} has ended without an optimizer step: {_BY_THE_INDEX}")
        if self._idle_steps >= min(MAX_IDLE_STEPS, self._setup.steps):
            raise UsageError(
                f"the optimizer has made none of the last {self._idle_steps} steps. Pass share the optimizer that "
                "the loop steps, without a wrapper such as Lookahead. To resume, pass start= and skip no batches"
            )

    def count(self) -> None:
        """Report the step to the run, once. Global updates may change the weights here."""
        if not self._is_uncounted:
            return
        self._is_uncounted = False
        step = self._step
        has_stepped = bool(self._optimizer_step.made)
        # A script that sets its rate for the next step has an old one after this worker has skipped some.
        if has_stepped and step.advances and (step.follows or self._has_set_rates):
            self._worker.compare_rates(step.number)
        if step.is_summed:  # The run has counted it with its sum.
            return
        if has_stepped:
            self._session.step(max(1, self._worker.step_items // rank_and_size()[1]), self._losses.total())
        else:
            self._session.skip()


class LossRecorder:
    """Reads the training loss from the backward passes. Call `begin` before each step, and `total` after it."""

    def __init__(
        self, before_pass: Callable[[BackwardPass], None], after_pass: Callable[[], None], stack: ExitStack
    ) -> None:
        self._before_pass = before_pass
        self._after_pass = after_pass
        self._losses: list[torch.Tensor] = []
        self._expected = 0
        self._factor = 1.0
        watch_passes(self, stack)

    def before_backward(self, backward: BackwardPass) -> float:
        self._before_pass(backward)
        if len(self._losses) < self._expected and len(backward.roots) == 1 and type(backward.loss) is torch.Tensor:
            self._losses.append(backward.loss)
        return 1.0

    def after_backward(self, backward: BackwardPass) -> None:
        self._after_pass()

    def begin(self, micro_batches: int, factor: float) -> None:
        """Further backward passes, such as the second one of SAM, are ignored."""
        self._losses = []
        self._expected = micro_batches
        self._factor = factor

    def total(self) -> torch.Tensor | None:
        """Return the step's loss, without waiting for its device."""
        losses = self._losses
        if not losses:
            return None
        if len(losses) == 1 and self._factor == 1:
            return losses[0]
        return torch.stack([loss.to(losses[0]).view(()) for loss in losses]).sum() * self._factor
