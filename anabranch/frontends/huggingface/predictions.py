"""Feeds the `Trainer`'s evaluation loop with predictions that all workers have computed together."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from inspect import signature
from typing import Any
from weakref import WeakKeyDictionary

import torch

from anabranch.engines.job_worker.evaluation.dataset import Unevaluated
from anabranch.engines.job_worker.evaluation.division import EvaluationDivider
from anabranch.workers.common.library_types import is_a
from anabranch.workers.common.patching import replace, wrap_class

_LOGS = ("_metrics", "_stored_metrics")  # in which TRL's trainers list a value of each batch, by mode and name

_dividers: WeakKeyDictionary[Any, EvaluationDivider] = WeakKeyDictionary()


def divide_predictions(trainer: Any, divider: EvaluationDivider, stack: ExitStack) -> None:
    """Until `stack` closes, the evaluations for which the `divider` is prepared use it."""
    from transformers.trainer import Trainer

    wrap_class(Trainer, "evaluation_loop", _evaluation_loop)  # A subclass's own loop is divided if it calls this one.
    _dividers[trainer] = divider
    stack.callback(_dividers.pop, trainer)


def _evaluation_loop(loop: partial[Any], trainer: Any) -> Any:
    """Run the Trainer's evaluation loop on the workers' shared predictions, or unchanged if there are none."""
    args = trainer.args
    divider = _dividers.get(trainer)
    if divider is None or "inputs" in args.include_for_metrics:
        return loop()
    call = signature(loop.func).bind(*loop.args, **loop.keywords)
    loader = call.arguments["dataloader"]
    loss_only = call.arguments.get("prediction_loss_only")
    if loss_only is None:
        loss_only = args.prediction_loss_only
    if not is_a(loader, "accelerate.data_loader.DataLoaderShard"):
        return loop()
    step = _Step(trainer, loader, call.arguments.get("ignore_keys"), loss_only=loss_only)
    found = divider.results(loader.base_dataloader, step)
    if found is None:
        return loop()
    call.arguments["dataloader"] = _Results(trainer, loader, step, *found)
    with ExitStack() as stack:
        replace(stack, trainer, "prediction_step", partial(_precomputed_step, trainer))
        replace(stack, trainer, "preprocess_logits_for_metrics", None)
        return loop.func(*call.args, **call.kwargs)


class _Step:
    """Computes the predictions for one evaluation batch, as the Trainer's own loop would."""

    def __init__(self, trainer: Any, loader: Any, ignore_keys: Any, *, loss_only: bool) -> None:
        self._trainer = trainer
        self._device = loader.device
        self._predict = trainer.prediction_step
        self._preprocess = trainer.preprocess_logits_for_metrics
        self._loss_only = loss_only
        self._ignore_keys = ignore_keys
        self.holds = {"the trainer": [trainer, self._predict, self._preprocess]}
        self.without = [trainer.callback_handler, trainer.train_dataset, trainer.eval_dataset, loader.dataset]

    def __call__(self, number: int, batch: Any) -> Any:
        trainer = self._trainer
        utils = import_module("accelerate.utils")
        if self._device is not None:
            batch = utils.send_to_device(batch, self._device)
        size = import_module("transformers.trainer_pt_utils").find_batch_size(batch)
        logs: dict[str, Any] = {name: defaultdict(partial(defaultdict, list)) for name in _logs_of(trainer)}
        with ExitStack() as stack:
            for name, empty in logs.items():
                replace(stack, trainer, name, empty)
            model = trainer._wrap_model(trainer.model, training=False)
            losses, logits, labels = self._predict(model, batch, self._loss_only, ignore_keys=self._ignore_keys)
        if logits is not None and self._preprocess is not None:
            logits = self._preprocess(logits, labels)
        logged = [(at, mode, *item) for at, log in logs.items() for mode in log for item in log[mode].items()]
        return size, (losses, logits, labels), logged


def _logs_of(trainer: Any) -> list[str]:
    is_of_trl = any(kind.__module__.startswith("trl.") for kind in type(trainer).__mro__)
    return [name for name in _LOGS if is_of_trl and isinstance(getattr(trainer, name, None), dict)]


class _Batch(dict[str, Any]):
    """A placeholder for an evaluation batch, which has that batch's size and its precomputed result."""

    def __init__(self, size: int | None, predicted: Any, logged: list[Any]) -> None:
        super().__init__({} if size is None else {"rows": torch.empty(size, 0)})
        self.predicted = predicted
        self.logged = logged


class _Results:
    """A stand-in for the evaluation loader that yields results, so the other workers' examples are not loaded."""

    def __init__(self, trainer: Any, loader: Any, step: _Step, count: int, results: Iterator[Any]) -> None:
        self._trainer = trainer
        self._loader = loader
        self._count = count
        self._results = results
        self._step = step
        self.dataset = loader.dataset

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[_Batch]:
        """Accelerate asks its loader whether a batch is the last one, whose padded losses it then shortens."""
        loader = self._loader
        self._trainer.callback_handler.eval_dataloader = loader
        loader.begin()
        try:
            for number in range(self._count):
                loader.end_of_dataloader = number + 1 == self._count
                yield self._next_batch(number)
        finally:
            loader.end()

    def _next_batch(self, number: int) -> _Batch:
        result = next(self._results)
        if isinstance(result, Unevaluated):
            result = self._step(number, result.batch)
        return _Batch(*result)


def _precomputed_step(trainer: Any, _model: Any, batch: _Batch, *_: Any, **__: Any) -> Any:
    """The loop frees a batch's logits before the next batch, but it keeps the batch itself until then."""
    for log, mode, name, values in batch.logged:
        getattr(trainer, log)[mode][name].extend(values)
    predicted = batch.predicted
    batch.predicted = None
    return predicted
