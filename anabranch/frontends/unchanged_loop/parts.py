"""Builds the parts that follow and change a script's batches and steps."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import NamedTuple

import torch

from anabranch.engines.optimizer import warm_start
from anabranch.frontends.unchanged_loop.catching_up import CatchUp
from anabranch.frontends.unchanged_loop.evidence.examination import Examination
from anabranch.frontends.unchanged_loop.evidence.obstacles import Evidence, obstacle_of_earlier_start
from anabranch.frontends.unchanged_loop.evidence.optimizer_checks import OptimizerChecks
from anabranch.frontends.unchanged_loop.guards import Guards
from anabranch.frontends.unchanged_loop.membership.admission import Admitted
from anabranch.frontends.unchanged_loop.membership.lockstep import LoopLockstep
from anabranch.frontends.unchanged_loop.patches.memory_errors import MemoryErrors
from anabranch.frontends.unchanged_loop.repetition.draws import RandomStates
from anabranch.frontends.unchanged_loop.repetition.repeater import Repeater
from anabranch.frontends.unchanged_loop.slicing.choice import SliceChoice
from anabranch.frontends.unchanged_loop.slicing.slice_check import SliceCheck, SliceObstacle
from anabranch.frontends.unchanged_loop.stepping.accounts import StepAccounts
from anabranch.frontends.unchanged_loop.stepping.gradient_hooks import GradientHooks
from anabranch.frontends.unchanged_loop.stepping.passes import BackwardPasses
from anabranch.frontends.unchanged_loop.stepping.steps import ScaledSteps
from anabranch.frontends.unchanged_loop.tracking.batches import BatchTracker
from anabranch.frontends.unchanged_loop.tracking.modes import ScriptMode
from anabranch.frontends.unchanged_loop.tracking.registry import Trained, parameters_of
from anabranch.frontends.unchanged_loop.turns.running_statistics import RunningStatistics
from anabranch.frontends.unchanged_loop.turns.skipped_turns import SkippedTurns
from anabranch.frontends.unchanged_loop.turns.turn_taking import TurnTaking


class LoopSetup(NamedTuple):
    """The model, optimizers and other parts of a script's training loop, as found at its first step.

    Attributes:
        loss: "mean" or "sum" if its batches may be sliced, and otherwise "".
        is_known_tool: Whether that comes from `tools.py`, and not from the user.
        accumulated_passes: The independent backward passes of that step, or 0.
        is_first_job: Whether the script has had no other.
        modules: Returns all modules of the script.
        schedulers: Returns those of the trained optimizers.
    """

    trained: Trained
    batches: BatchTracker
    catch_up: CatchUp
    loss: str
    is_known_tool: bool
    accumulated_passes: int
    is_first_job: bool
    modules: Callable[[], list[torch.nn.Module]]
    schedulers: Callable[[], list[torch.optim.lr_scheduler.LRScheduler]]


class LoopParts:
    """Builds and holds the components that `LoopWorker` drives and `LoopMember` reads, until `stack` closes."""

    def __init__(self, admitted: Admitted, loop: LoopSetup, on_inference: Callable[[], None]) -> None:
        """`on_inference` is called before a trained module runs without gradients."""
        assert admitted.controls.store is not None
        self.store = admitted.controls.store
        self.stack = ExitStack()
        self.evidence = Evidence()
        self._has_whole_steps = admitted.has_whole_steps
        self._batches = loop.batches
        self.mode = ScriptMode(loop.trained.roots, loop.batches)
        self._attach_to_steps(admitted, loop)
        self._prepare_turns(admitted, loop, on_inference)
        self._prepare_slices(admitted, loop)
        if (obstacle := obstacle_of_earlier_start()) is not None:
            self.evidence.refuse(obstacle)
        self.share_draws(0)

    @property
    def has_common_batches(self) -> bool:
        """Whether the script of every worker gets each whole batch, with the same random numbers."""
        return self._has_whole_steps and self.lockstep.is_active

    def share_draws(self, unused_batches: int) -> None:
        """With common batches, give all workers the same random numbers for the script's next one."""
        if self.has_common_batches:
            self.draws.share((self._batches.position, unused_batches))

    def _attach_to_steps(self, admitted: Admitted, loop: LoopSetup) -> None:
        optimizers = loop.trained.optimizers
        optimized = [one for optimizer in optimizers for one in parameters_of(optimizer)]
        self.optimizers = ScaledSteps(
            optimizers,
            admitted.responses,
            self.store.parameters,
            self.stack,
            scales_clipping=admitted.scales_clipping,
        )
        warm_start.attach(admitted.controls, self.optimizers.scalers, self.optimizers.strides.scalings)
        self.draws = RandomStates(admitted.seed, admitted.session.data_seed, self.stack, self.store.accelerators)
        self.examination = Examination(self.evidence, optimized, admitted.limits.batch, self.stack)
        self.optimizer_checks = OptimizerChecks(self.evidence)
        self.gradient_hooks = GradientHooks(self.evidence, optimized)
        self.accounts = StepAccounts(optimized, self.evidence)
        self.passes = BackwardPasses(optimizers, self.optimizers, self.examination, loop.loss)
        self.lockstep = LoopLockstep(
            admitted, loop.batches, self.optimizers, self.passes, self.draws, loop.loss, self.stack
        )

    def _prepare_turns(self, admitted: Admitted, loop: LoopSetup, on_inference: Callable[[], None]) -> None:
        trained = set(map(id, loop.trained.parts))
        self.repeater = Repeater(
            self.draws, self.examination, trained, self.mode.may_train_now, on_inference, self.stack
        )
        if self.lockstep.calls is not None:
            self.repeater.divide = self.lockstep.calls.divide
        statistics = RunningStatistics(loop.trained.model)
        self.stack.callback(statistics.restore)
        self.turns = TurnTaking(
            admitted.link,
            loop.batches,
            self.mode,
            self.repeater,
            self.examination,
            statistics,
            self.accounts,
            SkippedTurns(admitted.link, admitted.facts, loop.batches, MemoryErrors(self.stack)),
            self.lockstep.dealer,
            accumulated_passes=loop.accumulated_passes,
            resumed_steps=admitted.resumed_steps,
        )

    def _prepare_slices(self, admitted: Admitted, loop: LoopSetup) -> None:
        loss = loop.loss if admitted.limits.least < admitted.limits.batch else ""
        self.guards = Guards(admitted.facts, loop.batches, loss)
        check = SliceCheck(admitted.facts, loop.trained.model, loss, is_known_tool=loop.is_known_tool)
        self.slices = SliceChoice(admitted.limits, check, loop.batches, self.examination)
        self.lockstep.votes_for_slices = self.slices.votes_for_slices
        self.watches_saves = bool(loss) and not loop.is_known_tool  # These tools choose by their validations.
        if loop.trained.has_plateau_scheduler and not loop.is_known_tool:
            check.refuse(SliceObstacle.PLATEAU_SCHEDULER)
