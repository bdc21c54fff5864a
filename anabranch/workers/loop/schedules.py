"""Keeps a script's schedulers at the job's step, although the script calls them only in its own steps and epochs.

| the script's call | in a job |
| --- | --- |
| `step()` within every step | made for skipped steps too, and ignored in repeated ones |
| `step(position)` within a step | passed on, because it names its position itself |
| any call between epochs, and a plateau's | gets the first worker's arguments, and is replayed if it was skipped |
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial, wraps
from typing import Any

from anabranch.errors import UsageError
from anabranch.workers.integrations.patching import replace
from anabranch.workers.job.notes import rank_and_size
from anabranch.workers.job.share import Share
from anabranch.workers.loop.decisions import Decisions
from anabranch.workers.loop.step import Step

PER_STEP = "schedulers that count steps"


@dataclass
class _Scheduler:
    plain: Any
    unit: int  # calls per step: Accelerate makes one for each rank
    is_prepared: bool
    calls: int = 0  # in the current step
    made: int = 0  # calls for all steps since the start

    @classmethod
    def of(cls, scheduler: Any) -> _Scheduler:
        if not callable(getattr(scheduler, "step", None)):
            raise UsageError(f"scheduler: {type(scheduler).__name__} has no method step, so omit the argument")
        if not hasattr(scheduler, "step_with_optimizer"):
            return cls(scheduler, 1, is_prepared=False)
        for_each_rank = scheduler.step_with_optimizer and not scheduler.split_batches
        return cls(scheduler.scheduler, rank_and_size()[1] if for_each_rank else 1, is_prepared=True)

    @property
    def is_plateau(self) -> bool:
        return any("Plateau" in kind.__name__ for kind in type(self.plain).__mro__)

    @property
    def is_exhausted(self) -> bool:
        """Accelerate stops calling `OneCycleLR` at its end."""
        limit = getattr(self.plain, "total_steps", None)
        return self.is_prepared and limit is not None and self.plain._step_count > limit


class Schedules:
    def __init__(
        self, schedulers: Sequence[Any], start: int, share: Share, decisions: Decisions, stack: ExitStack
    ) -> None:
        self._schedulers = [_Scheduler.of(one) for one in schedulers]
        self._start, self._share, self._decisions = start, share, decisions
        self._per_step: list[bool] | None = None if schedulers else []
        self._in_step: list[Any] = []  # the calls to replay
        self._in_epoch: list[Any] = []
        self._is_calling = False
        self.step: Step | None = None  # the one whose body is running
        # The classes are patched, because a scheduler's own attributes end up in the script's checkpoints.
        for kind in {type(one.plain) for one in self._schedulers}:
            replace(stack, kind, "step", self._intercepting(kind.step))

    def _intercepting(self, original: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(original)
        def step(plain: Any, *args: Any, **named: Any) -> Any:
            number = next((n for n, one in enumerate(self._schedulers) if one.plain is plain), None)
            if number is None or self._is_calling:
                return original(plain, *args, **named)
            return self._called(number, args, named)

        return step

    def _called(self, number: int, args: Sequence[Any], named: dict[str, Any]) -> Any:
        scheduler, step = self._schedulers[number], self.step
        if step is not None and not scheduler.is_plateau:
            if args or named:
                return self._call(scheduler, args, named)
            scheduler.calls += 1
            scheduler.made += step.advances
            return self._call(scheduler, args, named) if step.advances else None
        if step is not None and not step.is_marked:
            raise UsageError(
                f"{type(scheduler.plain).__name__} is called in step {step.number:,}, which other workers may skip: "
                "call it between epochs, or pass the interval of the evaluations to share as every="
            )
        if step is not None and not step.advances:
            return None
        if args or named:
            args, named = self._decisions.agree(f"scheduler {number}", [args, named])
        (self._in_epoch if step is None else self._in_step).append([number, args, named])
        return self._call(scheduler, args, named)

    def _call(self, scheduler: _Scheduler, args: Sequence[Any], named: dict[str, Any]) -> Any:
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
        if self._per_step is None:
            self._per_step = self._share.known(PER_STEP)
        return self._per_step is not None

    @property
    def count_steps(self) -> bool:
        return any(self._per_step or ())

    def begin(self, step: Step, stack: ExitStack) -> None:
        for scheduler in self._schedulers:
            scheduler.calls = 0
        self.step = step
        stack.callback(partial(setattr, self, "step", None))

    def check(self, step: Step) -> None:
        """Call this after a step in which no optimizer was skipped."""
        if self._per_step is None:
            self._per_step = self._share.agree(PER_STEP, [one.calls > 0 for one in self._schedulers])
        if len(self._per_step or ()) != len(self._schedulers):
            raise UsageError("this script has another number of schedulers than the job's: start the same script")
        for scheduler, per_step in zip(self._schedulers, self._per_step or (), strict=True):
            if scheduler.calls != scheduler.unit * per_step and not scheduler.is_exhausted:
                raise UsageError(
                    f"{type(scheduler.plain).__name__}.step() was called {scheduler.calls} times in step "
                    f"{step.number:,}, but a job can follow only one call in every optimizer step, or calls between "
                    "epochs. Combine schedulers with SequentialLR, or set the rate from job.step"
                )

    def catch_up(self, step: int) -> None:
        """Make the calls of the steps that this worker has not trained, until `step` steps are done."""
        counting = [one for one, per_step in zip(self._schedulers, self._per_step or (), strict=False) if per_step]
        # Schedulers of one optimizer build on each other's rates, so they take turns as they do in the script.
        while behind := [one for one in counting if one.made < (step - self._start) * one.unit]:
            for scheduler in behind:
                scheduler.made += 1
                if not scheduler.is_exhausted:
                    self._call(scheduler, (), {})

    # --- calls that are replayed --------------------------------------------------------------------------

    def take_calls_of_step(self) -> list[Any]:
        calls, self._in_step = self._in_step, []
        return calls

    def take_calls_of_epoch(self) -> list[Any]:
        """Return the calls outside steps. A worker that joins within the epoch makes these itself."""
        calls, self._in_epoch = self._in_epoch, []
        return calls

    def replay(self, recorded: list[Any]) -> None:
        for number, args, named in recorded:
            self._call(self._schedulers[number], args, named)
