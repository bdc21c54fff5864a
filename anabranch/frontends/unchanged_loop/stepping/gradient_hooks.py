"""Follows optimizers that step in the parameters' gradient hooks, to free each gradient early."""

from __future__ import annotations

import torch

from anabranch.frontends.unchanged_loop.evidence.obstacles import Evidence, Obstacle
from anabranch.frontends.unchanged_loop.patches.eager import is_in_backward
from anabranch.frontends.unchanged_loop.states import Shortcuts
from anabranch.frontends.unchanged_loop.tracking.graphs import leaves_of
from anabranch.frontends.unchanged_loop.tracking.registry import parameters_of


class GradientHooks:
    """Follows optimizers that step inside the parameters' gradient hooks, during the backward pass.

    Call `note_step` for a step while the hooks `are_running`, and `end_pass` after each backward pass.
    """

    def __init__(self, evidence: Evidence, parameters: list[torch.Tensor]) -> None:
        self._evidence = evidence
        self._parameters = parameters
        self._stepping: dict[int, torch.Tensor] = {}  # the parameters that have had such a step
        self._has_stepped = False  # in the current pass
        self._is_calling = False

    @property
    def are_running(self) -> bool:
        return self._is_calling or is_in_backward()

    def note_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Note an optimizer's step within a backward pass, and the parameters that it updates."""
        self._has_stepped = True
        reached = [parameter for parameter in parameters_of(optimizer) if parameter.grad is not None]
        self._stepping.update({id(parameter): parameter for parameter in reached})
        if not any(parameter._post_accumulate_grad_hooks for parameter in reached):  # No other hook can be called.
            self._evidence.refuse(Obstacle.OWN_UPDATES, "a hook within autograd's graph")

    def call_bypassed(self, roots: list[torch.Tensor]) -> None:
        """Let the script attempt the steps that a repetition's pass has not reached, and advance their schedules."""
        if not self._stepping:
            return
        reached = set(map(id, leaves_of(roots)))
        bypassed = [one for key, one in self._stepping.items() if key not in reached and one.requires_grad]
        self._is_calling = True
        try:
            for parameter in bypassed:
                _call_hooks(parameter)
        finally:
            self._is_calling = False

    def end_pass(self) -> bool:
        """Return whether it has made a step. A hook that frees a gradient without one has applied it by itself."""
        has_stepped = self._has_stepped
        self._has_stepped = False
        if not self._stepping and self._evidence.shortcuts is Shortcuts.UNPROVEN:
            hooked = [one for one in self._parameters if one.requires_grad and one._post_accumulate_grad_hooks]
            if hooked and all(parameter.grad is None for parameter in hooked):
                self._evidence.refuse(Obstacle.OWN_UPDATES, "a gradient hook")
        return has_stepped


@torch.no_grad()
def _call_hooks(parameter: torch.Tensor) -> None:
    if parameter.grad is None:
        parameter.grad = torch.zeros_like(parameter)
    for hook in list((parameter._post_accumulate_grad_hooks or {}).values()):
        hook(parameter)
