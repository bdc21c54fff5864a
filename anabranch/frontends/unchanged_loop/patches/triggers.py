"""Notices that a script is about to evaluate or save its model."""

from __future__ import annotations

import io
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from enum import Enum, auto
from functools import partial, wraps
from importlib import import_module
from typing import Any, Protocol

import torch
from torch.nn.parameter import is_lazy
from torch.utils._pytree import tree_leaves

from anabranch.frontends.unchanged_loop.patches.operations import is_in_script, unobserved
from anabranch.queue.past.store import make_room
from anabranch.workers.common.patching import replace

SAVE_MARGIN = 1.05  # A file has more than its tensors.


class SyncTrigger(Enum):
    """The signs that a script is about to evaluate, save or load its model instead of training it."""

    OTHER_LOADER = auto()
    EVAL_MODE = auto()
    NO_GRAD = auto()  # Steps use it too, so it counts only after a pass over the training loader.
    INFERENCE = auto()  # A trained module is called without gradients.
    LOAD_STATE_DICT = auto()
    STATE_DICT = auto()
    SAVE = auto()
    EXPORT = auto()  # A parameter, or a copy of it, becomes an array or a list.


class TriggerObserver(Protocol):
    """Is told when a script is about to evaluate or save its model, or trains again."""

    def on_trigger(self, trigger: SyncTrigger) -> None: ...

    def on_train_mode(self) -> None: ...

    def before_save(self, file: Any) -> None:
        """`file` is a path or a buffer, or None if it is not known."""


def watch_triggers(holders: set[int], parts: set[int], observer: TriggerObserver, stack: ExitStack) -> None:
    """Report to the observer until `stack` closes. `holders` and `parts` have the ids of those in `Trained`.

    Hooks on the modules themselves would be copied and pickled with them, so their class is wrapped instead.
    """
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
        file = args[1] if len(args) > 1 else named.get("f")
        observer.before_save(file)
        if not isinstance(file, io.BytesIO):
            _make_room_for(args[0] if args else named.get("obj"))
        save(*args, **named)

    watch_mode(torch.no_grad)
    watch_mode(torch.inference_mode)
    watch_method("state_dict", SyncTrigger.STATE_DICT)
    watch_method("load_state_dict", SyncTrigger.LOAD_STATE_DICT)
    replace(stack, torch.nn.Module, "train", watching_train)
    replace(stack, torch, "save", watching_save)
    _watch_safetensors(observer, stack)


def watch_exports(parameters: Iterable[torch.Tensor], observer: TriggerObserver, stack: ExitStack) -> None:
    """Report `weight.detach().cpu().numpy()` until `stack` closes. That copy then gets the weights of the pause."""
    by_shape = defaultdict[torch.Size, list[torch.Tensor]](list)
    for parameter in parameters:
        if not is_lazy(parameter) and parameter.ndim:  # A single number is only logged.
            by_shape[parameter.shape].append(parameter)
    thread = threading.current_thread()

    def before_export(tensor: torch.Tensor) -> None:
        for parameter in by_shape[tensor.shape] if tensor.is_floating_point() else ():
            if torch.equal(tensor, parameter.detach().to(tensor)):
                observer.on_trigger(SyncTrigger.EXPORT)
                merged = parameter.detach().to(tensor)
                if not torch.equal(tensor, merged):
                    with torch.inference_mode(tensor.is_inference()):
                        tensor.copy_(merged)
                return

    def watch_method(name: str) -> None:
        method = getattr(torch.Tensor, name)

        @wraps(method)
        def watching(tensor: torch.Tensor, *args: Any, **named: Any) -> Any:
            is_scripts = not torch.compiler.is_compiling() and threading.current_thread() is thread and is_in_script()
            if is_scripts and tensor.layout is torch.strided and tensor.shape in by_shape:
                with unobserved():
                    before_export(tensor.detach())
            return method(tensor, *args, **named)

        replace(stack, torch.Tensor, name, watching)

    watch_method("numpy")
    watch_method("tolist")


def _make_room_for(saved: Any) -> None:
    """The weights that are kept for late workers must not make a save fail."""
    size = 0
    for leaf in tree_leaves(saved):
        tensors = [*leaf.parameters(), *leaf.buffers()] if isinstance(leaf, torch.nn.Module) else [leaf]
        size += sum(one.numel() * one.element_size() for one in tensors if isinstance(one, torch.Tensor))
    make_room(round(SAVE_MARGIN * size))


def _watch_safetensors(observer: TriggerObserver, stack: ExitStack) -> None:
    """Wrap the functions that `save_file` calls, since a script may have imported `save_file` by name already."""

    def flattening(flatten: Callable[..., Any], *args: Any, **named: Any) -> Any:
        observer.before_save(None)
        _make_room_for(args[:1])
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
