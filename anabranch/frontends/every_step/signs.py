"""Notices that a script is about to evaluate or save its model."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from enum import Enum, auto
from functools import partial, wraps
from importlib import import_module
from typing import Any

import torch

from anabranch.frontends.every_step.registry import Trained
from anabranch.workers.common.patching import replace


class Sign(Enum):
    """What shows that the script is about to use its model for something else than a step."""

    OTHER_LOADER = auto()
    EVAL_MODE = auto()
    NO_GRAD = auto()  # Steps use it too, so it counts only after a pass over the training loader.
    INFERENCE = auto()  # A trained module is called without gradients. Only a worker that takes turns sees this.
    LOAD_STATE_DICT = auto()
    STATE_DICT = auto()
    SAVE = auto()


#: A sign that recurs within so many steps belongs to the steps, as `state_dict` does for a moving average.
HABIT_STEPS = dict.fromkeys(Sign, 1) | {Sign.STATE_DICT: 16, Sign.SAVE: 0}
SAVING_SIGNS = frozenset({Sign.STATE_DICT, Sign.SAVE})


def watch_signs(trained: Trained, on_sign: Callable[[Sign], None], stack: ExitStack) -> None:
    """Hooks on the modules themselves would be copied and pickled with them, so their class is wrapped instead."""
    holders = set(map(id, trained.holders))
    parts = set(map(id, trained.parts))
    train = torch.nn.Module.train
    save = torch.save

    def watch_method(name: str, sign: Sign) -> None:
        method = getattr(torch.nn.Module, name)

        @wraps(method)
        def watching(module: torch.nn.Module, *args: Any, **named: Any) -> Any:
            # `state_dict` passes the keyword `prefix` when it calls itself for the children.
            if not torch.compiler.is_compiling() and not named.get("prefix") and id(module) in parts:
                on_sign(sign)
            return method(module, *args, **named)

        replace(stack, torch.nn.Module, name, watching)

    def watch_mode(mode: Any) -> None:
        enter = mode.__enter__

        @wraps(enter)
        def watching(context: object) -> None:
            if not torch.compiler.is_compiling():
                on_sign(Sign.NO_GRAD)
            enter(context)

        replace(stack, mode, "__enter__", watching)

    @wraps(train)
    def watching_train(module: torch.nn.Module, mode: bool = True) -> torch.nn.Module:
        if not mode and not torch.compiler.is_compiling() and id(module) in holders:
            on_sign(Sign.EVAL_MODE)
        return train(module, mode)

    @wraps(save)
    def watching_save(*args: Any, **named: Any) -> None:
        on_sign(Sign.SAVE)
        save(*args, **named)

    watch_mode(torch.no_grad)
    watch_mode(torch.inference_mode)
    watch_method("state_dict", Sign.STATE_DICT)
    watch_method("load_state_dict", Sign.LOAD_STATE_DICT)
    replace(stack, torch.nn.Module, "train", watching_train)
    replace(stack, torch, "save", watching_save)
    _watch_safetensors(on_sign, stack)


def _watch_safetensors(on_sign: Callable[[Sign], None], stack: ExitStack) -> None:
    """Wrap the function with which saving begins, since a script may have imported `save_file` by name already."""

    def flattening(flatten: Callable[..., Any], *args: Any, **named: Any) -> Any:
        on_sign(Sign.SAVE)
        return flatten(*args, **named)

    try:
        module = import_module("safetensors.torch")
    except ImportError:
        return
    for name in ("_flatten", "_flatten_as_ptr"):  # The name depends on the version.
        if hasattr(module, name):
            replace(stack, module, name, partial(flattening, getattr(module, name)))


class Habits:
    """Tells the signs that interrupt the training from those that every step has."""

    def __init__(self) -> None:
        self._last: dict[Sign, tuple[int, bool]] = {}  # the step of each sign, and whether it counted then
        self._saved_at: int | None = None  # the last step at which the script has saved after reading its state dict

    def counts(self, sign: Sign, step: int) -> bool:
        if sign is Sign.SAVE and self._last.get(Sign.STATE_DICT, (None,))[0] == step:
            self._saved_at = step
        earlier, counted = self._last.get(sign, (None, False))
        if step == earlier:
            return counted
        habit_steps = HABIT_STEPS[sign]
        if sign is Sign.STATE_DICT and earlier in (None, self._saved_at):  # Nothing suggests a moving average.
            habit_steps = 1
        counted = step - (earlier or 0) > habit_steps
        self._last[sign] = (step, counted)
        return counted


class Rhythm:
    """Predicts the next pause from the last two, as for a script that evaluates after each epoch."""

    def __init__(self, start: int) -> None:
        self._last = start
        self._next: int | None = None

    def note_pause(self, position: int) -> None:
        if position != self._last:
            self._next = position + (position - self._last)
            self._last = position

    def expects_pause(self, position: int) -> bool:
        return position == self._next
