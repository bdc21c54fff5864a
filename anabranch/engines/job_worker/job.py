"""`anabranch.Job`: a custom loop's share of one job that all workers divide."""

from __future__ import annotations

import logging
import math
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from anabranch.engines.job_worker.worker import JobWorker
from anabranch.errors import UsageError
from anabranch.hook.options import launched, with_launch_options
from anabranch.identity.script import Script
from anabranch.inspection.captured_values import project_code
from anabranch.workers.common.arguments import real, whole
from anabranch.workers.common.notes import is_rank_0, show
from anabranch.workers.sampling.order import plain_loader
from anabranch.workers.session.participation import Participation

log = logging.getLogger("anabranch.worker")


class Job:
    """A training loop's share of one job, so that more workers finish it sooner.

    The first worker's arguments define the job. The run deals out positions in the loader's own order and divides
    the batch by speed. Iterate over the job instead of over epochs, and call `session.step` after each optimizer
    step. When the loop ends, every worker's model holds the same final weights. Under torchrun, all ranks use it
    together.

    Args:
        session: The result of `join`, which needs the optimizer.
        loader: The training `DataLoader`, as on one machine.
        epochs: The job's length in passes over the loader.
        steps: Its length in optimizer steps, instead of `epochs`. A stream needs this.
        scheduler: A learning-rate scheduler that counts optimizer steps. The job steps it, so the loop must not.
        accumulation: Micro-batches per optimizer step. Above 1, iterate over `steps()`.
        divisible: Whether the loss is a mean over independent examples, so that a micro-batch may be divided.
            In-batch negatives are not. A function is called only if the answer is needed.
        whole_steps: Never divide the micro-batches of an optimizer step, as when they share generations.
        own_data: Train on this machine's dataset although it is not the first worker's.
        seed: The seed of the data order.
        start: The step at which a new job begins, after a checkpoint was loaded. The scheduler is at this step.

    Attributes:
        step: How many of this script's optimizer steps the whole job has done. It may skip or repeat a number.
        total_steps: The job's length in those steps.
        finished: Whether the job is over and the model holds its final weights.

    Raises:
        UsageError: An argument is invalid, the dataset differs from the job's, or the session has had a job.
    """

    def __init__(
        self,
        session: Participation,
        loader: Any,
        *,
        epochs: float | None = None,
        steps: int | None = None,
        scheduler: Any = None,
        accumulation: int = 1,
        divisible: bool | Callable[[], bool] = False,
        whole_steps: bool = False,
        own_data: bool = False,
        seed: int = 0,
        start: int = 0,
    ) -> None:
        self._session = session
        self._scheduler = scheduler
        self._accumulation = whole("accumulation", accumulation)
        own_data = with_launch_options(own_data=own_data)["own_data"]
        seed = whole("seed", seed, 0) % 2**31
        script = Script(loader, 0, self._accumulation, divisible, whole_steps, own_data, seed)
        self.epoch_steps = script.epoch_steps
        self.total_steps = total_steps(epochs, steps, self.epoch_steps)
        self.step = min(whole("start", start, 0), self.total_steps)
        self.finished = False
        plain_loader(loader)
        if session._has_job:
            raise UsageError("the session has had a job, and a run has only one: train each stage in its own run")
        self._hooks = ExitStack()
        holds = {"the loop": project_code()}
        script = replace(script, steps=self.total_steps, start=self.step, holds=holds)
        self._worker = JobWorker(session, script, self._hooks, "uses anabranch.Job")
        session._has_job = True
        if self._worker.complete:
            self._worker.finish()
        self._follow()

    def __iter__(self) -> Iterator[Any]:
        if self._accumulation > 1:
            raise UsageError(f"accumulation = {self._accumulation}: iterate over job.steps(), which yields lists")
        return (batches[0] for batches in self.steps())

    def steps(self) -> Iterator[list[Any]]:
        """Yield the micro-batches of each optimizer step until the job ends or the session is `stopped`.

        Their number varies with the fleet, so divide each loss by the length of the list.
        """
        worker = self._worker
        with self._session.notice.heeded():
            while worker.reserve():
                self._follow()
                yield worker.take()
                worker.compare_rates(self.step)
        self._end()

    def _end(self) -> None:
        self._hooks.close()
        if self._worker.complete:
            self._worker.finish()
        elif launched() is not None:  # The script does not expect to go on with a partial model.
            self._worker.leave()
        self._follow()

    def _follow(self) -> None:
        """Follow the job's progress. The last step is reached only with the final model."""
        step = max(self.step, self._worker.step)
        final = self._worker.finished
        if final and not self.finished:
            self._worker.announce_end(step)
        if self._scheduler is not None:
            with warnings.catch_warnings():  # A late joiner catches up before its optimizer's first step.
                warnings.filterwarnings("ignore", ".*lr_scheduler.step|.*optimizer.step")
                for _ in range(step - self.step):
                    self._scheduler.step()
        self.step = step
        self.finished = final

    # --- evaluation and the end ---------------------------------------------------------------------------

    @contextmanager
    def evaluation(self, step: int) -> Iterator[Callable[..., None]]:
        """Evaluate for the whole job: `with job.evaluation(step) as report: report(loss)`.

        The worker first waits at most 10 s until its work is merged. The run then writes a checkpoint, and ranks it
        by the first result. `report` also takes a `score` that replaces the loss in that ranking; lower is better.

        Args:
            step: The step for which the evaluation was scheduled, which is the same on all workers.
        """
        self._worker.evaluation.begin(whole("step", step, 0))
        with self._worker.paused():
            yield partial(self._worker.evaluation.report, step)

    def stop(self, reason: str = "early stopping") -> None:
        """Stop the job for all workers, and load the final model. Call it between steps.

        Args:
            reason: The reason, shown in the event log.
        """
        if not self.finished:
            self._worker.stop(self.step, reason)
            self._end()

    def load_best(self) -> bool:
        """Load the checkpoint with the best evaluation, which is the same on all workers. Call it after the loop.

        Returns:
            Whether it was loaded. Otherwise the reason is logged.
        """
        missing = self._worker.result.load_best()
        if missing and is_rank_0():
            log.warning("the run's best checkpoint was not loaded (%s): use `anabranch export --best`", missing)
        elif not missing:
            show("the model has the weights of the run's best checkpoint")
        return not missing


def total_steps(epochs: float | None, steps: int | None, epoch_steps: int) -> int:
    if (epochs is None) == (steps is None):
        raise UsageError(f"epochs = {epochs}, steps = {steps}: give exactly one of them as the job's length")
    if steps is not None:
        return whole("steps", steps, most=2**31)
    if not epoch_steps:
        raise UsageError(f"epochs = {epochs}: the loader has no length, so give the job's length in steps")
    return math.ceil(real("epochs", epochs or 0, above=0) * epoch_steps)
