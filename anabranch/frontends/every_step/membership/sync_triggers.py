"""Notices that a script is about to evaluate or save its model."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from enum import Enum, auto
from functools import partial, wraps
from importlib import import_module
from typing import Any, Protocol

import torch

from anabranch.frontends.every_step.tracking.registry import Trained
from anabranch.workers.common.patching import replace


class SyncTrigger(Enum):
    """What shows that the script is about to use its model for something else than a step."""

    OTHER_LOADER = auto()
    EVAL_MODE = auto()
    NO_GRAD = auto()  # Steps use it too, so it counts only after a pass over the training loader.
    INFERENCE = auto()  # A trained module is called without gradients. Only a worker that takes turns sees this.
    LOAD_STATE_DICT = auto()
    STATE_DICT = auto()
    SAVE = auto()


#: A trigger that recurs within so many steps belongs to the steps, as `state_dict` does for a moving average.
RECURRENCE_STEPS = dict.fromkeys(SyncTrigger, 1) | {SyncTrigger.STATE_DICT: 16, SyncTrigger.SAVE: 0}
EVALUATING = frozenset({SyncTrigger.OTHER_LOADER, SyncTrigger.EVAL_MODE, SyncTrigger.NO_GRAD, SyncTrigger.INFERENCE})
#: No optimizer does any of these within its step.
OUTSIDE_STEPS = frozenset({SyncTrigger.EVAL_MODE, SyncTrigger.STATE_DICT, SyncTrigger.SAVE})


class TriggerObserver(Protocol):
    def on_trigger(self, trigger: SyncTrigger) -> None: ...

    def on_train_mode(self) -> None: ...

    def before_save(self, file: Any) -> None:
        """`file` is a path or a buffer, or None if it is not known."""


def watch_triggers(trained: Trained, observer: TriggerObserver, stack: ExitStack) -> None:
    """Report to the observer until `stack` closes.

    Hooks on the modules themselves would be copied and pickled with them, so their class is wrapped instead.
    """
    holders = set(map(id, trained.holders))
    parts = set(map(id, trained.parts))
    train = torch.nn.Module.train
    save = torch.save

    def watch_method(name: str, trigger: SyncTrigger) -> None:
        method = getattr(torch.nn.Module, name)

        @wraps(method)
        def watching(module: torch.nn.Module, *args: Any, **named: Any) -> Any:
            # `state_dict` passes the keyword `prefix` when it calls itself for the children.
            if not torch.compiler.is_compiling() and not named.get("prefix") and id(module) in parts:
                observer.on_trigger(trigger)
            return method(module, *args, **named)

        replace(stack, torch.nn.Module, name, watching)

    def watch_mode(mode: Any) -> None:
        enter = mode.__enter__

        @wraps(enter)
        def watching(context: object) -> None:
            if not torch.compiler.is_compiling():
                observer.on_trigger(SyncTrigger.NO_GRAD)
            enter(context)

        replace(stack, mode, "__enter__", watching)

    @wraps(train)
    def watching_train(module: torch.nn.Module, mode: bool = True) -> torch.nn.Module:
        if not torch.compiler.is_compiling() and id(module) in holders:
            if mode:
                observer.on_train_mode()
            else:
                observer.on_trigger(SyncTrigger.EVAL_MODE)
        return train(module, mode)

    @wraps(save)
    def watching_save(*args: Any, **named: Any) -> None:
        observer.before_save(args[1] if len(args) > 1 else named.get("f"))
        save(*args, **named)

    watch_mode(torch.no_grad)
    watch_mode(torch.inference_mode)
    watch_method("state_dict", SyncTrigger.STATE_DICT)
    watch_method("load_state_dict", SyncTrigger.LOAD_STATE_DICT)
    replace(stack, torch.nn.Module, "train", watching_train)
    replace(stack, torch, "save", watching_save)
    _watch_safetensors(observer, stack)


def _watch_safetensors(observer: TriggerObserver, stack: ExitStack) -> None:
    """Wrap the functions that `save_file` calls, since a script may have imported `save_file` by name already."""

    def flattening(flatten: Callable[..., Any], *args: Any, **named: Any) -> Any:
        observer.before_save(None)
        return flatten(*args, **named)

    def writing(write: Callable[..., Any], *args: Any, **named: Any) -> Any:
        observer.before_save(args[1] if len(args) > 1 else named.get("filename"))
        return write(*args, **named)

    try:
        module = import_module("safetensors.torch")
    except ImportError:
        return
    for name in ("_flatten", "_flatten_as_ptr"):  # The name depends on the version.
        if hasattr(module, name):
            replace(stack, module, name, partial(flattening, getattr(module, name)))
    if hasattr(module, "serialize_file"):
        replace(stack, module, "serialize_file", partial(writing, module.serialize_file))


class TriggerFilter:
    """Tells the triggers that interrupt the training from those that every step has."""

    def __init__(self) -> None:
        self._last: dict[SyncTrigger, tuple[int, bool]] = {}  # the step of each trigger, and whether it counted then
        self._saved_at: int | None = None  # the last step at which the script has saved after reading its state dict

    def counts(self, trigger: SyncTrigger, step: int) -> bool:
        if trigger is SyncTrigger.SAVE and self._last.get(SyncTrigger.STATE_DICT, (None,))[0] == step:
            self._saved_at = step
        earlier, counted = self._last.get(trigger, (None, False))
        if step == earlier:
            return counted
        recurrence_steps = RECURRENCE_STEPS[trigger]
        may_be_an_average = earlier not in (None, self._saved_at)
        if trigger is SyncTrigger.STATE_DICT and not may_be_an_average:
            recurrence_steps = 1
        counted = step - (earlier or 0) > recurrence_steps
        self._last[trigger] = (step, counted)
        return counted


class SyncPredictor:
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
