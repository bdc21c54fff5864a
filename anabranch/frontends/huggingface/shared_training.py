"""Runs the `train` of a Hugging Face `Trainer` as a worker of the run's job."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from anabranch.errors import UsageError
from anabranch.frontends.huggingface.checkpoints import resuming, save_in_turn
from anabranch.frontends.huggingface.lockstep import LockstepLoop, new_worker
from anabranch.frontends.huggingface.script import script_of
from anabranch.frontends.huggingface.shared_loop import Emit, SharedLoop
from anabranch.frontends.huggingface.trl_generation import check_trainer
from anabranch.frontends.trainers.callback_base import CallbackBase
from anabranch.frontends.trainers.supported import check_library, refuse_deepspeed
from anabranch.identity.script import Script
from anabranch.workers.common.patching import replace, wrap, wrap_class
from anabranch.workers.session.generators import training_draws


def install() -> None:
    """Let every Trainer that has a callback with `share_job` share the job. Other Trainers are unaffected."""
    from transformers.trainer import Trainer

    wrap_class(Trainer, "train", share_training)


def share_training(train: partial[Any], trainer: Any) -> Any:
    """Call the trainer's `train`, within the job if a callback asks for that."""
    import transformers

    callback = _sharing_callback(trainer)
    if callback is None or callback.loop is not None:  # Both `launch` and the script may have asked.
        return train()
    check_library("transformers", transformers.__version__, trainer)
    _check_arguments(trainer.args)
    check_trainer(trainer)
    save_in_turn(trainer)
    with callback, ExitStack() as stack:
        loading = stack.enter_context(ExitStack())
        train = resuming(train, trainer, loading)
        replace(stack, callback, "loop", _EventRouter(trainer, callback, stack, loading.close))
        return train()


class _EventRouter:
    """Intercepts the Trainer's events during one call of `train`.

    At `on_train_begin`, the callback joins the run, and the router then starts a `SharedLoop`, which gets all further
    events until the training ends. With `auto_find_batch_size`, the Trainer may begin several times.
    """

    def __init__(self, trainer: Any, callback: Any, stack: ExitStack, on_loaded: Callable[[], None]) -> None:
        """`on_loaded` is called once the Trainer has read its checkpoint."""
        self._trainer = trainer
        self._callback = callback
        self._on_loaded = on_loaded
        self._training = stack.enter_context(ExitStack())  # It holds the hooks of the current `SharedLoop`.
        self._loop: SharedLoop | None = None
        self._original_call_event = trainer.callback_handler.call_event
        wrap(stack, trainer.callback_handler, "call_event", self._call_event)

    def script(self) -> Script:
        """Describe the training, for the callback that joins."""
        return script_of(self._trainer, self._callback.own_data)

    def _call_event(self, original: Callable[..., Any], event: str, *args: Any, **named: Any) -> Any:
        emit = partial(original, event, *args, **named)
        if event == "on_train_begin":
            return self._on_train_begin(emit)
        if self._loop is None:
            return emit()
        return self._loop.handle(event, emit, named)

    def _on_train_begin(self, emit: Emit) -> Any:
        callback = self._callback
        stack = self._training
        stack.close()
        self._on_loaded()
        control = emit()
        script = self.script()
        stack.enter_context(callback.session.notice.watching())
        stack.enter_context(training_draws(callback.session.data_seed, reseed=callback.reseed))
        worker = new_worker(self._trainer, callback.session, script, stack)
        kind = LockstepLoop if worker.is_lockstep else SharedLoop
        loop = kind(self._trainer, callback, worker, self._original_call_event, stack)
        replace(stack, self, "_loop", loop)
        loop.leave_if_necessary()
        return control


def _sharing_callback(trainer: Any) -> CallbackBase | None:
    for callback in trainer.callback_handler.callbacks:
        if isinstance(callback, CallbackBase) and callback.share_job:
            return callback
    return None


def _check_arguments(args: Any) -> None:
    refuse_deepspeed(args)  # before it takes minutes to start
    parallel = getattr(args, "parallelism_config", None)
    for name in ("tp_size", "cp_size", "sp_size"):
        size = getattr(parallel, name, None) or 1
        if size > 1:
            raise UsageError(
                f"parallelism_config.{name} = {size}: a shared job gives every rank other examples, so it must be 1"
            )
