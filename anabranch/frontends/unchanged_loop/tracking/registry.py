"""Knows the script's modules and optimizers from their construction, and finds the model that they train."""

from __future__ import annotations

import gc
from contextlib import ExitStack
from typing import NamedTuple
from weakref import WeakValueDictionary

import torch
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from anabranch.frontends.unchanged_loop.patches.construction import watch_instances, watch_modules


class Trained(NamedTuple):
    """The model that a script trains, with its optimizers.

    Attributes:
        model: The outermost module with the optimizers' parameters, or a list of them if there are several.
        roots: Those outermost modules.
        holders: The roots, and any part of them that has all parameters of an optimizer, as within a wrapper.
        parts: All modules that have any of those parameters.
        has_plateau_scheduler: Whether the script has made a `ReduceLROnPlateau`.
    """

    model: torch.nn.Module
    optimizers: list[torch.optim.Optimizer]
    roots: list[torch.nn.Module]
    holders: list[torch.nn.Module]
    parts: list[torch.nn.Module]
    has_plateau_scheduler: bool = False


def parameters_of(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


class Registry:
    """Records a script's modules, optimizers and schedulers as they are built, to find the model that it trains.

    It keeps nothing alive, and adds nothing to the objects, which the script may copy or pickle.
    """

    def __init__(self, stack: ExitStack) -> None:
        self._modules: WeakValueDictionary[int, torch.nn.Module] = WeakValueDictionary()
        self._optimizers: WeakValueDictionary[int, torch.optim.Optimizer] = WeakValueDictionary()
        self._plateau_optimizers: WeakValueDictionary[int, torch.optim.Optimizer] = WeakValueDictionary()
        self._schedulers: WeakValueDictionary[int, LRScheduler] = WeakValueDictionary()
        watch_modules(self._note_module, stack)
        watch_instances(torch.optim.Optimizer, self._note_optimizer, stack)
        watch_instances(LRScheduler, self._note_scheduler, stack)
        watch_instances(ReduceLROnPlateau, self._note_plateau_scheduler, stack)

    def _note_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizers[id(optimizer)] = optimizer

    def _note_scheduler(self, scheduler: LRScheduler) -> None:
        self._schedulers[id(scheduler)] = scheduler

    def _note_plateau_scheduler(self, scheduler: ReduceLROnPlateau) -> None:
        self._plateau_optimizers[id(scheduler.optimizer)] = scheduler.optimizer

    def _note_module(self, module: torch.nn.Module, *_: object) -> None:
        if not torch.compiler.is_compiling():
            self._modules[id(module)] = module

    def modules(self) -> list[torch.nn.Module]:
        return list(self._modules.values())

    def schedulers_of(self, optimizers: list[torch.optim.Optimizer]) -> list[LRScheduler]:
        found = []
        for scheduler in list(self._schedulers.values()):
            optimizer = vars(scheduler).get("optimizer")
            wrapped = getattr(optimizer, "__dict__", {}).get("optimizer")  # as by Accelerate
            if any(one is optimizer or one is wrapped for one in optimizers):
                found.append(scheduler)
        return found

    @property
    def has_optimizers(self) -> bool:
        return len(self._optimizers) > 0

    def is_for_a_model(self, optimizer: torch.optim.Optimizer) -> bool:
        """Other optimizers change plain tensors, such as the inputs in an adversarial attack."""
        return any(isinstance(parameter, torch.nn.Parameter) for parameter in parameters_of(optimizer))

    def find(self, stepping: torch.optim.Optimizer) -> Trained:
        """All optimizers that exist belong to the training, since a GAN's second one has not stepped yet."""
        if len(self._optimizers) > 1:  # Machines would free an old one at different times, if it is in a cycle.
            gc.collect()
        optimizers = [optimizer for optimizer in self._optimizers.values() if self.is_for_a_model(optimizer)]
        if not any(optimizer is stepping for optimizer in optimizers):
            optimizers.append(stepping)
        groups = [set(map(id, parameters_of(optimizer))) for optimizer in optimizers]
        optimized = set().union(*groups)
        owners = []
        for module in self.modules():
            held = optimized.intersection(map(id, module.parameters()))
            if held:
                owners.append((module, held))
        roots = _outermost(owners)
        holders = [module for module, held in owners if any(group <= held for group in groups)]
        parts = [module for module, _ in owners]
        model = self._as_one(roots, optimizers)
        return Trained(model, optimizers, roots, [*roots, *holders], parts, len(self._plateau_optimizers) > 0)

    def _as_one(self, roots: list[torch.nn.Module], optimizers: list[torch.optim.Optimizer]) -> torch.nn.Module:
        if len(roots) == 1:
            return roots[0]
        model: torch.nn.Module = torch.nn.ModuleList(roots)
        if not roots:
            model = torch.nn.ParameterList([parameter for one in optimizers for parameter in parameters_of(one)])
        self._modules.pop(id(model), None)
        return model


def _outermost(owners: list[tuple[torch.nn.Module, set[int]]]) -> list[torch.nn.Module]:
    """Choose modules that are part of no other, in the order of their construction, until all parameters have one."""
    inner = {id(child) for module, _ in owners for child in module.children()}
    outer = [(module, held) for module, held in owners if id(module) not in inner]
    chosen = set()
    covered: set[int] = set()
    for module, held in sorted(outer, key=lambda owner: -len(owner[1])):
        if not held <= covered:
            chosen.add(id(module))
            covered |= held
    return [module for module, _ in outer if id(module) in chosen]
