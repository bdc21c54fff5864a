"""Compares the steps that the script makes for each parameter with those that this worker's steps stand for.

A factor on the gradient makes up for the other workers' batches within a step. It cannot make up for a whole step,
because Adam cancels it. With an accumulation, a worker can fall short in two ways:

- Its batches are spread unevenly over the steps. It then owes steps, and repays them with a longer stride.
- The batches of a step reach different parameters, as with a head for each task. No stride can correct that.

In the second case, or if the debt keeps growing, the workers take whole steps in turn. Each step is then the script's
own, and counts once in the merge. They also do so if a part of a step would give its examples other weights.
"""

from __future__ import annotations

from collections import defaultdict

import numpy as np
import torch

from anabranch.engines.facts import JobFacts
from anabranch.frontends.unchanged_loop.evidence.obstacles import Evidence, Obstacle
from anabranch.workers.common.notes import show

REPAYMENT = 1.25  # the factor on the stride while a worker owes steps
MAX_DEBT = 3.0  # in its own steps
MAX_MISSED_SHARE = 0.2  # A parameter may miss this share of the batches, as with layers that are dropped at random,
MAX_MISSED_BATCHES = 2.0  # and so many more.
DECIDING_BATCHES = 16
MEMORY = 0.98  # by which the counts of batches fade with each one
_FACT = "whole steps in turn"
_UNEVEN = "some parameters would get too few steps, as when each task has its own head"


class StepAccounts:
    """Compares the script's optimizer steps with those that this worker's steps stand for, to find a shortfall.

    A *turn* is what is dealt as one: a batch, or a whole step.

    Attributes:
        needs_whole_steps: Whether the batches of a step must stay together.
    """

    def __init__(self, parameters: list[torch.Tensor], evidence: Evidence) -> None:
        self.needs_whole_steps = False
        self._parameters = parameters
        self._evidence = evidence
        self._debts: dict[int, float] = defaultdict(float)  # by the optimizer's id
        self._is_uneven = False
        self._gradients: list[tuple[int, int] | None] = []  # before the current backward pass
        self._is_reached = np.zeros(len(parameters), dtype=bool)  # by the current batch
        self._reached = np.zeros(len(parameters))
        self._batches = 0.0
        self._most_missed = 0.0

    # --- the parameters that a batch reaches --------------------------------------------------------------

    @property
    def is_undecided(self) -> bool:
        """Whether the first batches have reached different parameters, and more must show if that is chance."""
        return self._batches < DECIDING_BATCHES and self._most_missed > 0

    def before_backward(self, *, is_first: bool) -> None:
        """Call this before each real pass of a step that the workers divide. The pass `is_first` of its batch."""
        if is_first and self._is_reached.any():
            self._count_batch()
        self._gradients = self._gradient_versions()

    def after_backward(self) -> None:
        """Note which parameters this backward pass has reached."""
        if self._gradients:
            pairs = zip(self._gradients, self._gradient_versions(), strict=True)
            self._is_reached |= np.array([before != now for before, now in pairs])
            self._gradients = []

    def _gradient_versions(self) -> list[tuple[int, int] | None]:
        gradients = (parameter.grad for parameter in self._parameters)
        return [None if gradient is None else (id(gradient), gradient._version) for gradient in gradients]

    def _count_batch(self) -> None:
        self._batches = MEMORY * self._batches + 1
        self._reached = MEMORY * self._reached + self._is_reached
        self._is_reached[:] = False
        self._most_missed = self._batches - float(self._reached[self._reached > 0].min())
        self._is_uneven |= self._most_missed > MAX_MISSED_SHARE * self._batches + MAX_MISSED_BATCHES

    # --- the steps of each optimizer ----------------------------------------------------------------------

    def note_step(self, optimizer: torch.optim.Optimizer, share: float, turns: int, own_turns: int) -> float:
        """Count a step of the script in which this worker has trained `own_turns`. Return the factor on its stride.

        With a share of 1/2 and two turns in a step, it should make every step, and owes each one that it misses.
        With a share of 1/4, each of its turns should be a step of its own, so it owes one if a step has two of them.
        """
        debt = self._debts[id(optimizer)]
        if share * turns >= 1:
            debt += not own_turns
        else:
            debt += max(0, own_turns - 1)
        factor = 1.0
        if own_turns and debt > 0 and turns > 1:
            factor = REPAYMENT
            debt -= REPAYMENT - 1
        self._debts[id(optimizer)] = debt
        if debt > MAX_DEBT and self.needs_whole_steps:
            self._evidence.refuse(Obstacle.UNEVEN_STEPS)
        self._is_uneven |= debt > MAX_DEBT
        return factor

    def exchange(self, facts: JobFacts, reason: str) -> None:
        """Change to whole steps if the accounts, the caller's `reason` or another worker ask for that.

        All workers must deal alike, or some batches would have two workers and others none.
        """
        if self._is_uneven:
            reason = reason or _UNEVEN
        if self.needs_whole_steps or not (reason or facts.known(_FACT)):
            return
        facts.agree(_FACT, True)
        self.needs_whole_steps = True
        self._debts.clear()
        reason = reason or "another worker has found that parts of a step would change the result"
        show(f"the workers now take whole steps in turn, because {reason}")
