"""Gives the `Trainer` of every worker the same result for each of the job's evaluations.

The events of an evaluation are held back until the run has chosen a result, and are then given to the callbacks with
that result. A worker that comes after the choice does not evaluate at all.

The workers divide an evaluation (`predictions.py`). If they cannot, and nothing depends on its result,
one of them makes it while the others train on. Those log the result when it arrives.
"""

from __future__ import annotations

import copy
import logging
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any, NamedTuple

from anabranch.engines.job_worker.metrics import shareable
from anabranch.engines.job_worker.worker import JobWorker
from anabranch.engines.merge_wait import ResultUse
from anabranch.frontends.huggingface.own_code import has_plain_methods, is_of_library
from anabranch.frontends.huggingface.predictions import divide_predictions
from anabranch.identity.disclosure.schema import is_needed_metric
from anabranch.workers.common.patching import replace, wrap

log = logging.getLogger("anabranch.worker")

Events = list[tuple[str, dict[str, Any]]]  # the events of one evaluation with their values, and last its result

_ARGUMENT = {"on_log": "logs", "on_evaluate": "metrics"}  # of the events that carry results
POLL_S = 0.05


class _DelegatedEvaluation(NamedTuple):
    """An evaluation that another worker runs while this one trains on, and whose result it announces later."""

    key: str
    evaluator: int
    step: int
    epoch: float | None


class Evaluations:
    """Gives all workers the same evaluation results, by patching the Trainer's `evaluate` until `stack` closes.

    `SharedLoop` passes every event to `defers`, and calls `announce_delegated` before each step and at the end.

    Attributes:
        has_trained: Whether this worker has trained since the last evaluation.
        has_missed_some: Whether the job has had evaluations that this script never sees.
    """

    def __init__(
        self,
        trainer: Any,
        worker: JobWorker,
        step: Callable[[], int],
        stop_if_asked: Callable[[Any], None],
        stack: ExitStack,
    ) -> None:
        self._trainer = trainer
        self._worker = worker
        self._step = step
        self._stop_if_asked = stop_if_asked
        self.has_trained = False
        self.has_missed_some = worker.first_step > worker.script.start
        self._events: Events | None = None  # while they are held back
        self._own: Events | None = None  # of this worker's last evaluation
        self._is_evaluating = False
        name = trainer.args.metric_for_best_model
        if name and not name.startswith("eval_"):
            name = f"eval_{name}"
        self._metric = name
        self._delegated: list[_DelegatedEvaluation] = []
        self._has_plain_methods = has_plain_methods(trainer)
        wrap(stack, trainer, "evaluate", self._evaluate)
        if worker.evaluation.divider is not None:
            divide_predictions(trainer, worker.evaluation.divider, stack)

    def defers(self, event: str, named: Mapping[str, Any]) -> bool:
        """Hold back a callback event of a running evaluation, and return whether it was one."""
        if self._events is None or event not in _ARGUMENT:
            return False
        self._events.append((event, named[_ARGUMENT[event]]))
        return True

    def _evaluate(self, original: Callable[..., Any], *args: Any, **named: Any) -> Any:
        if self._is_evaluating:  # one of several datasets, or a callback's own evaluation
            return original(*args, **named)
        self._is_evaluating = True
        try:
            with ExitStack() as stack:
                if args or named.keys() - {"ignore_keys"}:  # A callback evaluates other data for itself.
                    stack.enter_context(self._worker.paused())
                    return original(*args, **named)
                metrics = self._evaluate_for_the_job(lambda: original(**named), stack)
        finally:
            self._is_evaluating = False
        self._stop_if_asked(self._trainer.control)
        return metrics

    def _evaluate_for_the_job(self, evaluate: Callable[[], Any], stack: ExitStack) -> dict[str, Any]:
        """Return the job's metrics at this step, and evaluate only if they are still needed.

        The result is empty if the evaluation is left to another worker.
        """
        worker = self._worker
        step = self._step()
        control = self._trainer.control
        key = f"evaluation at {worker.to_job_step(step)}"
        own_data = worker.script.own_data
        # The Trainer ranks neither `eval_on_start`, nor a model that it does not save.
        is_ranked = control.should_evaluate and (control.should_save or self._saves_after_every_evaluation())
        results = worker.known(key)
        if results is None and self._delegate(key):
            return {}
        self.announce_delegated(waits=worker.finished)
        is_needed = results is None or (own_data and (self.has_trained or self._own is None))
        if is_needed:
            use = self._use_of_result(is_ranked=is_ranked)
            worker.evaluation.prepare(key, step, ranked=is_ranked, use=use, size=self._held_out_steps())
            if not own_data:  # Another worker may have finished meanwhile.
                results = worker.known(key)
                is_needed = results is None
        own = None
        if is_needed:
            stack.enter_context(worker.evaluation.running())
            own = self._measure(evaluate)
            results = self._agree_on_results(key, own)
        elif own_data and self._own is not None:  # The job's result lacks most metrics, which callbacks may read.
            own = [(event, mine | its) for (event, mine), (_, its) in zip(self._own, results, strict=False)]
        self.has_trained = False
        metrics = self._announce(results, own)
        if self._metric and self._metric not in results[-1][1] and self._metric in metrics:  # A callback added it.
            metrics |= worker.agree(f"{key}, by callbacks", shareable(self._needed(metrics), self._metric))
        if is_ranked:
            self._rank(step, metrics)
        return metrics

    def _held_out_steps(self) -> float:
        from transformers.trainer_utils import has_length

        trainer = self._trainer
        datasets = trainer.eval_dataset.values() if isinstance(trainer.eval_dataset, dict) else [trainer.eval_dataset]
        examples = sum(len(dataset) for dataset in datasets if has_length(dataset))
        return float(examples / (trainer.args.train_batch_size * trainer.args.gradient_accumulation_steps))

    def _use_of_result(self, *, is_ranked: bool) -> ResultUse:
        if self._metric and is_ranked:
            return ResultUse.BEST_MODEL
        return ResultUse.LOG if self._only_logs() else ResultUse.UNKNOWN

    def _delegate(self, key: str) -> bool:
        """Leave the evaluation to another worker, if nothing depends on its result. Returns whether one has it."""
        if not self._only_logs():
            return False
        evaluator = self._worker.evaluation.delegate(key)
        if evaluator is None:
            return False
        state = self._trainer.state
        self._trainer.control.should_evaluate = False
        self._delegated.append(_DelegatedEvaluation(key, evaluator, state.global_step, state.epoch))
        return True

    def _agree_on_results(self, key: str, own: Events) -> Any:
        """Offer this worker's results to the run, and return those that count for the job."""
        self._own = [(event, dict(values)) for event, values in own]
        offered = [(event, shareable(self._needed(values), self._metric, len(own))) for event, values in own]
        if self._worker.script.own_data and not self._metric:  # Nothing depends on them, so each site keeps its own.
            self._worker.propose(key, offered)
            return offered
        return self._worker.agree(key, offered, comparable_only=True)

    def _only_logs(self) -> bool:
        """Whether no decision and no code of the script can read an evaluation's result before the training ends."""
        trainer = self._trainer
        if self._metric or trainer.hp_search_backend is not None or not trainer.control.should_evaluate:
            return False
        callbacks = [type(callback) for callback in trainer.callback_handler.callbacks]
        return self._has_plain_methods and all(map(is_of_library, callbacks))

    def announce_delegated(self, *, waits: bool = False) -> None:
        """Give the callbacks the results that other workers have computed meanwhile, under their own steps."""
        while self._delegated:
            key, evaluator, step, epoch = self._delegated[0]
            may_come = self._worker.evaluation.may_deliver(evaluator, waits=waits)
            results = self._worker.known(key)
            if results is not None:
                with ExitStack() as stack:
                    replace(stack, self._trainer.state, "global_step", step)
                    replace(stack, self._trainer.state, "epoch", epoch)
                    replace(stack, self._trainer, "control", copy.copy(self._trainer.control))
                    self._announce(results, None)
            elif not may_come:
                log.warning("the log lacks the evaluation at step %d, because its worker has left or hangs", step)
            elif waits:
                time.sleep(POLL_S)
                continue
            else:
                return
            del self._delegated[0]

    def _needed(self, metrics: Mapping[str, Any]) -> dict[str, Any]:
        is_site = self._worker.script.own_data
        return {
            name: metric for name, metric in metrics.items() if not is_site or is_needed_metric(name, [self._metric])
        }

    def _saves_after_every_evaluation(self) -> bool:
        args = self._trainer.args
        state = self._trainer.state
        return (
            not args.load_best_model_at_end or args.save_strategy != "steps" or state.save_steps == state.eval_steps
        )

    def _measure(self, evaluate: Callable[[], Any]) -> Events:
        """Return the events that the callbacks have yet to get, and then the result."""
        history = self._trainer.state.log_history
        length = len(history)
        events = Events()
        self._events = events
        try:
            result = evaluate()
        finally:
            self._events = None
        del history[length:]
        return [*events, ("result", result or {})]

    def _announce(self, results: list[Any], own: Events | None) -> dict[str, Any]:
        """Pass an evaluation's events to the Trainer's callbacks, and return the metrics with their additions."""
        trainer = self._trainer
        handler = self._trainer.callback_handler
        state = self._trainer.state
        events = [(event, dict(values)) for event, values in results]
        if own is not None and [event for event, _ in own] == [event for event, _ in events]:
            events = self._with_own_values(events, own)
        metrics: dict[str, Any] = events.pop()[1]
        for event, values in events:
            if "epoch" in values:
                values["epoch"] = state.epoch
            if event == "on_log":
                state.log_history.append({**values, "step": state.global_step})
            before = dict(values)
            trainer.control = getattr(handler, event)(trainer.args, state, trainer.control, values)
            metrics |= {name: value for name, value in values.items() if before.get(name) is not value}
        return metrics

    def _with_own_values(self, events: Events, own: Events) -> Events:
        """Values that could not be shared stay, and so do the logs of a site's own held-out data."""
        combined = []
        for (event, own_values), (_, shared_values) in zip(own, events, strict=True):
            if event == "on_log" and self._worker.script.own_data:
                combined.append((event, own_values))
            else:
                combined.append((event, own_values | shared_values))
        return combined

    def _rank(self, step: int, metrics: Mapping[str, Any]) -> None:
        sign = -1 if self._trainer.args.greater_is_better else 1
        best = self._trainer.state.best_metric
        if self._metric in metrics:
            score = sign * metrics[self._metric]
        else:
            score = None
        if self._saves_after_every_evaluation() or score is None or best is None or score < sign * best:
            losses = (
                metrics[name] for name in ("eval_loss", self._metric) if name in metrics and name.endswith("loss")
            )
            self._worker.evaluation.report(step, next(losses, None), score)
