"""Feeds Lightning's validation loop with what `validation_step` has logged on all workers together.

A batch's result is the list of its calls of `self.log` and of the module's torchmetrics. The loop gets placeholders
instead of batches, and repeats these calls in their order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from importlib import import_module
from inspect import signature
from itertools import chain
from typing import Any

import torch
from torch.utils._pytree import tree_map_only

from anabranch.workers.common.library_types import is_a
from anabranch.workers.common.patching import replace, wrap
from anabranch.workers.job.evaluation.division import Division

_BATCH_HOOKS = ("on_validation_batch_start", "on_validation_batch_end")
_PACKAGES = ("pytorch_lightning.", "lightning.pytorch.")
_METRIC, _COLLECTION = "torchmetrics.metric.Metric", "torchmetrics.collections.MetricCollection"


def divide_validation(trainer: Any, division: Division, stack: ExitStack) -> None:
    """Apply the `division` to the validation that runs before `stack` closes."""
    loop, package = trainer.fit_loop.epoch_loop.val_loop, type(trainer.fit_loop).__module__.partition(".loops")[0]
    hooks = (getattr(one, name) for one in (trainer.lightning_module, *trainer.callbacks) for name in _BATCH_HOOKS)
    loop.setup_data()
    if loop.skip or not loop._is_sequential or loop.restarting:
        return
    if "dataloader_iter" in signature(trainer.lightning_module.validation_step).parameters:
        return
    if not all(str(getattr(hook, "__module__", "")).startswith(_PACKAGES) for hook in hooks):
        return  # The script's own hooks expect every batch.
    loaders = list(loop._combined_loader.flattened)
    for index, limit in enumerate(loop.max_batches):
        step = _Step(trainer, index, package)
        if (
            found := division.results(loaders[index], step, None if limit == float("inf") else int(limit))
        ) is not None:
            loaders[index] = _Placeholder(step, *found)
    wrap(stack, loop, "reset", partial(_reset, loop, type(loop._combined_loader)(loaders, "sequential")))
    wrap(stack, loop, "_evaluation_step", partial(_evaluation_step, trainer))


class _Placeholder:
    """Stands for a loader, and for each of its batches."""

    def __init__(self, step: _Step, count: int, results: Iterator[Any]) -> None:
        self.step, self._count, self.results = step, count, results

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[_Placeholder]:
        return iter([self] * self._count)


def _reset(loop: Any, loaders: Any, original: Callable[[], None]) -> None:
    """Only the loop's fetcher gets the placeholders. The script may read `trainer.val_dataloaders`."""
    with ExitStack() as stack:
        replace(stack, loop, "_combined_loader", loaders)
        original()


def _evaluation_step(trainer: Any, original: Callable[..., None], batch: Any, *more: Any) -> None:
    with ExitStack() as stack:
        if isinstance(batch, _Placeholder):
            calls = next(batch.results)
            replace(stack, trainer.lightning_module, "_on_before_batch_transfer", lambda one, **_: one)
            replace(stack, trainer.strategy, "batch_to_device", lambda one, **_: one)
            replace(stack, trainer.strategy, "validation_step", lambda *_: batch.step.repeat(calls))
        original(batch, *more)


class _Step:
    """The metrics are updated as usual, and are rewound if the calls of all batches follow."""

    def __init__(self, trainer: Any, index: int, package: str) -> None:
        self._trainer, self._index, self._module = trainer, index, trainer.lightning_module
        self.holds = [self._module]
        self._batch_size = import_module(f"{package}.utilities.data").extract_batch_size
        self._metrics = dict(_outermost_metrics(self._module))
        self.without = [one for metric in self._metrics.values() for one in metric.modules()]
        self.obstacle = ""
        self._before: dict[str, list[tuple[Any, dict[str, Any]]]] = {}  # the states within each metric in use
        self._is_rewound = self._is_within = False

    def __call__(self, number: int, batch: Any) -> list[Any]:
        trainer, module, index, calls = self._trainer, self._module, self._index, list[Any]()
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
            names = (name for name, one in self._module.named_modules() if one is given["value"])
            given["value"] = next(names, given["value"])
        elif given.get("batch_size") is None and given.get("on_epoch") is not False:
            with suppress(Exception):  # Lightning raises the same error later, if it needs the size.
                given["batch_size"] = self._batch_size(batch)
        calls.append(("", "log", (), given))

    def _call(
        self, calls: list[Any], name: str, method: str, original: Callable[..., Any], *args: Any, **named: Any
    ) -> Any:
        if self._is_within:
            return original(*args, **named)
        if method in ("compute", "reset"):
            self.obstacle = f"validation_step calls {name}.{method}()"
        if name not in self._before:
            parts = (one for one in self._metrics[name].modules() if is_a(one, _METRIC))
            self._before[name] = [(one, _state_of(one)) for one in parts]
        calls.append((name, method, args, named))
        self._is_within = True
        try:
            return original(*args, **named)
        finally:
            self._is_within = False

    def rewind(self) -> None:
        self._is_rewound = True
        for metric, state in chain.from_iterable(self._before.values()):
            for name, value in state.items():
                setattr(metric, name, value)

    def repeat(self, calls: list[Any]) -> None:
        for name, method, args, named in calls:
            if method == "log":
                value = named["value"]
                self._module.log(
                    **named | {"value": self._module.get_submodule(value) if type(value) is str else value}
                )
            elif self._is_rewound:
                with self._trainer.precision_plugin.val_step_context():
                    getattr(self._metrics[name], method)(*args, **named)


def _state_of(metric: Any) -> dict[str, Any]:
    with torch.inference_mode(False):  # The training may update this metric too.
        state: dict[str, Any] = tree_map_only(torch.Tensor, torch.clone, metric.metric_state)
    return state | {"_update_count": metric.update_count}


def _outermost_metrics(module: torch.nn.Module, prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, child in module.named_children():
        if is_a(child, _METRIC, _COLLECTION):
            yield prefix + name, child
        else:
            yield from _outermost_metrics(child, f"{prefix}{name}.")
