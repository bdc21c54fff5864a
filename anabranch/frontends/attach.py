"""Gives the trainers of a launched program the callback that shares the job.

This module is imported while the trainer's library still is, so it imports the callbacks only when training begins.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from importlib import import_module
from types import ModuleType, TracebackType
from typing import Any

from anabranch.errors import AnabranchError
from anabranch.frontends.huggingface.own_seed import note_seed
from anabranch.hook import guards, other_front_ends
from anabranch.hook.options import launched, note_start
from anabranch.hook.startup.sitecustomize import TRAINERS
from anabranch.workers.common.patching import replace, wrap_class

UNCHANGED_LOOPS = "anabranch.frontends.unchanged_loop.hooks"


def attach(module: ModuleType) -> None:
    """The start-up hook calls this once it has imported a library's `Trainer`, or torch."""
    options = launched()
    if options is None:
        return
    _shorten_tracebacks()
    if module.__name__ not in TRAINERS:
        if options.loss or not other_front_ends.is_used_by_project():
            import_module(UNCHANGED_LOOPS).install()
    elif module.__name__.startswith("transformers"):
        wrap_class(module.Trainer, "__init__", note_seed)
        wrap_class(module.Trainer, "train", _train)
    else:
        wrap_class(module.Trainer, "fit", _fit)


@cache
def _shorten_tracebacks() -> None:
    """Show Anabranch's own errors in one line. They name a remedy, which the trainer's frames would bury."""
    usual = sys.excepthook

    def show(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if isinstance(error, AnabranchError):
            sys.stderr.write("".join(traceback.format_exception_only(error)))
        else:
            usual(kind, error, trace)

    sys.excepthook = show


def _train(train: partial[Any], trainer: Any) -> Any:
    from anabranch.frontends.huggingface.shared_training import share_training

    options = launched()
    if options is not None and options.own_gpu:
        guards.check_device_map(options.own_folder, getattr(trainer.model, "hf_device_map", None) or {})
    with _callback_in(trainer.callback_handler, "huggingface"):
        return share_training(train, trainer)


def _fit(fit: Callable[[], Any], trainer: Any) -> Any:
    with _callback_in(trainer, "lightning") as callback, callback:
        return fit()


@contextmanager
def _callback_in(owner: Any, integration: str) -> Iterator[Any]:
    """Keep the callback among `owner.callbacks` only during the block, since libraries pickle their trainers.

    One that the script has already keeps its arguments, so that the worker joins once.
    """
    from anabranch.frontends.trainers.callback_base import CallbackBase

    if UNCHANGED_LOOPS in sys.modules:
        sys.modules[UNCHANGED_LOOPS].hand_over()
    note_start()
    callback = next((callback for callback in owner.callbacks if isinstance(callback, CallbackBase)), None)
    with ExitStack() as stack:
        if callback is None:
            callback = import_module(f"anabranch.frontends.{integration}.callback").AnabranchCallback(None)
            owner.callbacks.insert(0, callback)
            stack.callback(_remove_callback, callback, owner, owner.callbacks)
        replace(stack, callback, "url", None)
        replace(stack, callback, "share_job", True)
        yield callback


def _remove_callback(callback: Any, owner: Any, first_list: list[Any]) -> None:
    """The trainer may have made a new list by now, while the script still holds the first one."""
    for callbacks in (first_list, owner.callbacks):
        callbacks[:] = [other for other in callbacks if other is not callback]
