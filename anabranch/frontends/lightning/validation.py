"""Feeds Lightning's validation loop with what `validation_step` has logged on all workers together.

A batch's result is the list of its calls of `self.log` and of the module's torchmetrics. The loop gets placeholders
instead of batches, and repeats these calls in their order. The metrics change only then.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from importlib import import_module
from inspect import signature
from typing import Any

import torch
from torch.utils._pytree import tree_map_only

from anabranch.engines.job_worker.evaluation.costs import MAX_RESULT_BYTES
from anabranch.engines.job_worker.evaluation.dataset import CannotDivide, Unevaluated
from anabranch.engines.job_worker.evaluation.division import EvaluationDivider
from anabranch.identity.disclosure.predictions import on_device, tensor_bytes
from anabranch.trials.reachable import IfNamed
from anabranch.workers.common.library_types import is_a
from anabranch.workers.common.patching import replace, wrap

_BATCH_HOOKS = ("on_validation_batch_start", "on_validation_batch_end")
_PACKAGES = ("pytorch_lightning.", "lightning.pytorch.")
_METRIC = "torchmetrics.metric.Metric"
_COLLECTION = "torchmetrics.collections.MetricCollection"


def divide_validation(trainer: Any, divider: EvaluationDivider, stack: ExitStack) -> None:
    """Apply the `divider` to the validation that runs before `stack` closes."""
    loop = trainer.fit_loop.epoch_loop.val_loop
    package = type(trainer.fit_loop).__module__.partition(".loops")[0]
    hooks = (
        getattr(owner, name) for owner in (trainer.lightning_module, *trainer.callbacks) for name in _BATCH_HOOKS
    )
    loop.setup_data()
    if loop.skip or not loop._is_sequential or loop.restarting:
        return
    if "dataloader_iter" in signature(trainer.lightning_module.validation_step).parameters:
        return
    if not all(str(getattr(hook, "__module__", "")).startswith(_PACKAGES) for hook in hooks):
        return  # The script's own hooks expect every batch.
    loaders = list(loop._combined_loader.flattened)
    for index, limit in enumerate(loop.max_batches):
        step = _Step(trainer, index, package, loaders)
        found = divider.results(loaders[index], step, None if limit == float("inf") else int(limit))
        if found is not None:
            loaders[index] = _Placeholder(step, *found)
    wrap(stack, loop, "reset", partial(_reset, loop, type(loop._combined_loader)(loaders, "sequential")))
    wrap(stack, loop, "_evaluation_step", partial(_evaluation_step, trainer))


class _Placeholder:
    """A stand-in for a validation loader and its batches, whose results the workers compute together."""

    def __init__(self, step: _Step, count: int, results: Iterator[Any]) -> None:
        self.step = step
        self._count = count
        self.results = results

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[_Placeholder]:
        return iter([self] * self._count)

    def __reduce__(self) -> tuple[Any, ...]:
        """The trainer keeps it after the validation, and a loader may pickle that trainer."""
        return list, ()


def _reset(loop: Any, loaders: Any, original: Callable[[], None]) -> None:
    """Only the loop's fetcher gets the placeholders. The script may read `trainer.val_dataloaders`."""
    with ExitStack() as stack:
        replace(stack, loop, "_combined_loader", loaders)
        original()


def _evaluation_step(trainer: Any, original: Callable[..., None], batch: Any, *more: Any) -> None:
    if not isinstance(batch, _Placeholder):
        original(batch, *more)
        return
    result = next(batch.results)
    if isinstance(result, Unevaluated):
        original(result.batch, *more)
        return
    with ExitStack() as stack:
        replace(stack, trainer.lightning_module, "_on_before_batch_transfer", lambda batch, **_: batch)
        replace(stack, trainer.strategy, "batch_to_device", lambda batch, **_: batch)
        replace(stack, trainer.strategy, "validation_step", lambda *_: batch.step.repeat(result))
        original(batch, *more)


class _Step:
    """Runs Lightning's `validation_step` on one batch, and records its logging calls to repeat them later."""

    def __init__(self, trainer: Any, index: int, package: str, loaders: list[Any]) -> None:
        self._trainer = trainer
        self._index = index
        self._module = trainer.lightning_module
        own_callbacks = [
            callback for callback in trainer.callbacks if not type(callback).__module__.startswith(_PACKAGES)
        ]
        self.holds = {
            "the module": self._module,
            "the data module": IfNamed("datamodule", trainer.datamodule),
            "the callbacks": IfNamed("callbacks", own_callbacks),
        }
        self.without = [getattr(loader, "dataset", None) for loader in (*loaders, trainer.train_dataloader)]
        self._batch_size = import_module(f"{package}.utilities.data").extract_batch_size
        self._metrics = {
            name: module for name, module in self._module.named_modules() if is_a(module, _METRIC, _COLLECTION)
        }
        self._is_within = False

    def __call__(self, number: int, batch: Any) -> list[Any]:
        trainer = self._trainer
        module = self._module
        index = self._index
        calls = list[Any]()
        loop = trainer.fit_loop.epoch_loop.val_loop
        batch = module._on_before_batch_transfer(trainer.precision_plugin.convert_input(batch), dataloader_idx=index)
        batch = trainer.strategy.batch_to_device(batch, dataloader_idx=index)
        named = loop._build_kwargs(batch, number, index if loop.num_dataloaders > 1 else None)
        with ExitStack() as stack:
            wrap(stack, module, "log", partial(self._log, calls, batch))
            for name, metric in self._metrics.items():
                for method in ("forward", "update", "compute", "reset"):
                    wrap(stack, metric, method, partial(self._call, calls, name, method))
            trainer.strategy.validation_step(*loop._build_step_args_from_hook_kwargs(named, "validation_step"))
        return calls

    def _log(self, calls: list[Any], batch: Any, original: Callable[..., None], *args: Any, **named: Any) -> None:
        given = dict(signature(original).bind(*args, **named).arguments)
        if is_a(given["value"], _METRIC):
            names = (name for name, module in self._module.named_modules() if module is given["value"])
            given["value"] = next(names, given["value"])
        elif given.get("batch_size") is None and given.get("on_epoch") is not False:
            with suppress(Exception):  # Lightning raises the same error later, if it needs the size.
                given["batch_size"] = self._batch_size(batch)
        calls.append(("", "log", (), _copied(given)))

    def _call(
        self, calls: list[Any], name: str, method: str, original: Callable[..., Any], *args: Any, **named: Any
    ) -> Any:
        """Record the call of a metric's method for `repeat`, without changing the metric's state."""
        if self._is_within:
            return original(*args, **named)
        if method in ("compute", "reset"):
            raise CannotDivide(f"validation_step calls {name}.{method}()")
        calls.append((name, method, *_copied((args, named))))
        if method == "update":
            return None
        self._is_within = True
        try:
            with _on_copied_states(self._metrics[name]):
                return original(*args, **named)  # `forward` returns the metric of this batch alone.
        finally:
            self._is_within = False

    def repeat(self, calls: list[Any]) -> None:
        """Make the recorded calls of `log` and of the metrics, as `validation_step` would have."""
        for name, method, args, named in calls:
            if method == "log":
                value = named["value"]
                self._module.log(
                    **named | {"value": self._module.get_submodule(value) if type(value) is str else value}
                )
            else:
                with self._trainer.precision_plugin.val_step_context():
                    getattr(self._metrics[name], method)(*args, **named)


def _copied(arguments: Any) -> Any:
    """The step may overwrite a tensor after the call. Tensors that are too large to send are not worth a copy."""
    if tensor_bytes(arguments) > MAX_RESULT_BYTES:
        return arguments
    return tree_map_only(torch.Tensor, lambda tensor: on_device(tensor, tensor.device), arguments)


@contextmanager
def _on_copied_states(metric: torch.nn.Module) -> Iterator[None]:
    """Let the block change only copies of the declared states, and restore all members' attributes afterwards."""
    members: list[Any] = [module for module in metric.modules() if is_a(module, _METRIC, _COLLECTION)]
    before = [dict(vars(member)) for member in members]
    for member in members:
        if is_a(member, _METRIC):
            for name, state in member.metric_state.items():
                if isinstance(state, torch.Tensor):
                    vars(member)[name] = state.clone()
                else:
                    vars(member)[name] = list(state)
    try:
        yield
    finally:
        for member, attributes in zip(members, before, strict=True):
            vars(member).clear()
            vars(member).update(attributes)
