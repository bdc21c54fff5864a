"""Keeps a script's schedulers at the job's step, although the script calls them only in its own steps and epochs.

| the script's call | in a job |
| --- | --- |
| `step()` within every step | made for skipped steps too, and ignored in repeated ones |
| `step(position)` within a step | passed on, because it names its position itself |
| any call between epochs, and a plateau's | gets the first worker's arguments, and is repeated if it was skipped |

A torch scheduler that `share` was not given, such as a warm-up that the first epoch creates, is found among the
script's variables. It is kept at the job's step within an epoch, and `state/values.py` carries it over skipped ones.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial, wraps
from typing import Any

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from anabranch.engines.job_worker.worker import JobWorker
from anabranch.errors import UsageError
from anabranch.frontends.share_loop.decisions import SharedDecisions
from anabranch.frontends.share_loop.guards.settings import SettingsGuard
from anabranch.frontends.share_loop.share_setup import ShareSetup
from anabranch.frontends.share_loop.state.variables import Found
from anabranch.frontends.share_loop.step import LoopStep
from anabranch.workers.common.notes import rank_and_size
from anabranch.workers.common.patching import replace
from anabranch.workers.model.optimizer_copies import inner

PER_STEP = "schedulers that count steps"


@dataclass
class _TrackedRateScheduler:
    """One of the script's schedulers, without Accelerate's wrapper, and the count of its calls."""

    plain: Any
    calls_per_step: int  # calls per step: Accelerate makes one for each rank
    is_prepared: bool
    start: int
    per_step: bool | None = None  # None until a step has shown it
    calls: int = 0  # in the current step
    made: int = 0  # calls for all steps since `start`

    @classmethod
    def of(cls, scheduler: Any, start: int) -> _TrackedRateScheduler:
        if not callable(getattr(scheduler, "step", None)):
            raise UsageError(f"scheduler: {type(scheduler).__name__} has no method step, so omit the argument")
        if not hasattr(scheduler, "step_with_optimizer"):
            return cls(scheduler, 1, is_prepared=False, start=start)
        for_each_rank = scheduler.step_with_optimizer and not scheduler.split_batches
        calls_per_step = rank_and_size()[1] if for_each_rank else 1
        return cls(scheduler.scheduler, calls_per_step, is_prepared=True, start=start)

    @property
    def is_plateau(self) -> bool:
        """Whether it decides on a metric. The plateau schedulers of other libraries wrap torch's."""
        parts = (self.plain, *getattr(self.plain, "__dict__", {}).values())
        return any(isinstance(part, ReduceLROnPlateau) for part in parts) or hasattr(self.plain, "patience")

    @property
    def is_exhausted(self) -> bool:
        """Accelerate stops calling `OneCycleLR` at its end."""
        limit = getattr(self.plain, "total_steps", None)
        return self.is_prepared and limit is not None and self.plain._step_count > limit


class Schedules:
    """Keeps a script's learning-rate schedulers at the job's step, by intercepting `step` until `stack` closes.

    The loop calls `catch_up` before the script passes a point, and `begin` and `check` around each step.
    """

    def __init__(
        self,
        setup: ShareSetup,
        worker: JobWorker,
        decisions: SharedDecisions,
        settings: SettingsGuard,
        stack: ExitStack,
    ) -> None:
        self._given = [_TrackedRateScheduler.of(scheduler, setup.start) for scheduler in setup.schedulers]
        self._schedulers = list(self._given)  # followed by those that were found
        self._worker = worker
        self._decisions = decisions
        self._settings = settings
        self._stack = stack
        self._patched: set[type] = set()
        self._in_step: list[Any] = []  # the calls to repeat
        self._in_epoch: list[Any] = []
        self._is_calling = False
        self.step: LoopStep | None = None  # the one whose body is running
        self._patch()

    def find(self, found: Found, start: int) -> None:
        """Follow the script's other schedulers from this step on, until `end_epoch`."""
        ours = self._worker.optimizer_step.optimizers
        others = dict[int, Any]()
        given = {id(value) for path, value in found.items() if path[0] == "scheduler"}
        for path, value in found.items():
            if issubclass(type(value), LRScheduler) and id(value) not in given:
                is_prepared = "step_with_optimizer" in getattr(found.get(path[:-1]), "__dict__", ())
                if inner(vars(value).get("optimizer", value)) in ours and (is_prepared or id(value) not in others):
                    others[id(value)] = found[path[:-1]] if is_prepared else value
        self._schedulers = self._given + [_TrackedRateScheduler.of(scheduler, start) for scheduler in others.values()]
        self._patch()

    def end_epoch(self) -> None:
        for scheduler in self._schedulers[len(self._given) :]:
            scheduler.per_step = False

    def restart_at(self, step: int) -> None:
        """The schedulers get the state that they have at this step."""
        for scheduler in self._given:
            scheduler.start = step

    def _patch(self) -> None:
        """Patch the classes, because a scheduler's own attributes end up in the script's checkpoints."""
        for kind in {type(scheduler.plain) for scheduler in self._schedulers} - self._patched:
            self._patched.add(kind)
            replace(self._stack, kind, "step", self._intercepting(kind.step))

    def _intercepting(self, original: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(original)
        def step(plain: Any, *args: Any, **named: Any) -> Any:
            number = next((n for n, scheduler in enumerate(self._schedulers) if scheduler.plain is plain), None)
            if number is None or self._is_calling:
                return original(plain, *args, **named)
            return self._called(number, args, named)

        return step

    def _called(self, number: int, args: Sequence[Any], named: dict[str, Any]) -> Any:
        """Handle the script's call of a scheduler's `step`.

        Outside ordinary steps, the workers agree on its arguments, and it is recorded for those that skip this point.
        """
        scheduler = self._schedulers[number]
        step = self.step
        if step is not None and not scheduler.is_plateau:
            if args or named:
                return self._call(scheduler, args, named)
            scheduler.calls += 1
            if step.advances:
                scheduler.made += 1
            with self._settings.excused():
                if not step.advances:
                    return None
                return self._call(scheduler, args, named)
        if step is not None and not step.is_marked:
            raise UsageError(
                f"{type(scheduler.plain).__name__} is called in step {step.number:,}, which other workers may skip: "
                "call it between epochs, or pass the interval of the evaluations to share as every="
            )
        if step is not None and not step.advances:
            return None
        if args or named:
            args, named = self._decisions.agree(f"scheduler {number}", [args, named])
        if number < len(self._given):
            recorded = self._in_epoch if step is None else self._in_step
            recorded.append([number, args, named])
        return self._call(scheduler, args, named)

    def _call(self, scheduler: _TrackedRateScheduler, args: Sequence[Any], named: dict[str, Any]) -> Any:
        self._is_calling = True
        try:
            with warnings.catch_warnings():  # A late joiner catches up before its optimizer's first step.
                warnings.filterwarnings("ignore", ".*lr_scheduler.step|.*optimizer.step")
                return scheduler.plain.step(*args, **named)
        finally:
            self._is_calling = False

    # --- steps --------------------------------------------------------------------------------------------

    @property
    def are_known(self) -> bool:
        """Whether some worker has seen a step, and so which schedulers count steps."""
        if self._given and self._given[0].per_step is None:
            per_step = self._worker.known(PER_STEP)
            if per_step is not None:
                self._learn(per_step)
        return all(scheduler.per_step is not None for scheduler in self._schedulers)

    def _learn(self, per_step: list[bool]) -> None:
        if len(per_step) != len(self._given):
            raise UsageError("this script has another number of schedulers than the job's: start the same script")
        for scheduler, counts in zip(self._given, per_step, strict=True):
            scheduler.per_step = counts

    @property
    def count_steps(self) -> bool:
        return any(scheduler.per_step for scheduler in self._schedulers)

    def begin(self, step: LoopStep, stack: ExitStack) -> None:
        for scheduler in self._schedulers:
            scheduler.calls = 0
        self.step = step
        stack.callback(partial(setattr, self, "step", None))

    def check(self, step: LoopStep) -> None:
        """Call this after a step in which no optimizer was skipped."""
        if self._given and self._given[0].per_step is None:
            self._learn(self._worker.agree(PER_STEP, [scheduler.calls > 0 for scheduler in self._given]))
        for scheduler in self._schedulers:
            if scheduler.per_step is None:
                scheduler.per_step = scheduler.calls > 0
            expected_calls = scheduler.calls_per_step if scheduler.per_step else 0
            if scheduler.calls != expected_calls and not scheduler.is_exhausted:
                raise UsageError(
                    f"{type(scheduler.plain).__name__}.step() was called {scheduler.calls} times in step "
                    f"{step.number:,}, but a job can follow only one call in every optimizer step, or calls between "
                    "epochs. Combine schedulers with SequentialLR, or set the rate from job.step"
                )

    def catch_up(self, step: int) -> None:
        """Make the calls of the steps that this worker has not trained, until `step` steps are done."""
        counting = [scheduler for scheduler in self._schedulers if scheduler.per_step]
        # Schedulers of one optimizer build on each other's rates, so they take turns as they do in the script.
        while behind := [
            scheduler
            for scheduler in counting
            if scheduler.made < (step - scheduler.start) * scheduler.calls_per_step
        ]:
            for scheduler in behind:
                scheduler.made += 1
                if not scheduler.is_exhausted:
                    self._call(scheduler, (), {})

    # --- calls that are repeated --------------------------------------------------------------------------

    def take_calls_of_step(self) -> list[Any]:
        calls = self._in_step
        self._in_step = []
        return calls

    def take_calls_of_epoch(self) -> list[Any]:
        """Return the calls outside steps. A worker that joins within the epoch makes these itself."""
        calls = self._in_epoch
        self._in_epoch = []
        return calls

    def repeat_calls(self, recorded: list[Any]) -> None:
        for number, args, named in recorded:
            self._call(self._schedulers[number], args, named)
