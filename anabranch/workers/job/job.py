"""`anabranch.Job`: one training job that all workers divide. The trainer integrations are built on it."""

from __future__ import annotations

import logging
import math
import warnings
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from anabranch.errors import UsageError
from anabranch.queue.protocol.messages import Recipe
from anabranch.workers.arguments import real, whole
from anabranch.workers.controls import Controls
from anabranch.workers.job.link import JobLink
from anabranch.workers.job.notes import is_rank_0, rank_and_size, show
from anabranch.workers.job.order import BatchOrder, is_stream, plain_loader
from anabranch.workers.job.sources import DatasetSource, Plan, Source, StreamSource
from anabranch.workers.job.splitting import Splitting, choose, rate_factor
from anabranch.workers.launch.options import note_start, with_launch_options
from anabranch.workers.member.outgoing import finite
from anabranch.workers.participation import Participation

log = logging.getLogger("anabranch.worker")

T = TypeVar("T")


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
        UsageError: An argument is invalid, or the dataset differs from the job's.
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
        note_start()
        own_data = with_launch_options(own_data=own_data)["own_data"]
        self._session, self._scheduler = session, scheduler
        self._accumulation = whole("accumulation", accumulation)
        self.epoch_steps = _epoch_steps(loader, self._accumulation)
        self.total_steps = _total_steps(epochs, steps, self.epoch_steps)
        self.step, self.finished = min(whole("start", start, 0), self.total_steps), False
        self._source = _source_of(loader, whole("seed", seed, 0) % 2**31, session.data_seed if own_data else None)
        batch = self._source.micro * self._accumulation
        own = Recipe(
            steps=self.total_steps, batch=batch, epoch_steps=self.epoch_steps, start=self.step, seed=seed % 2**31
        )
        self._link: JobLink | None = None  # on rank 0
        self._plans: deque[Plan] = deque()
        self._size = batch  # items of the current step
        self._recipe, self._over = own, session.stopped is not None
        if not self._over:
            setting = self._lead(_micro_batch_setting)
            splitting = choose(self._source, batch, session._model, setting, divisible, whole_steps=whole_steps)
            self._recipe = self._lead(lambda controls: self._begin(controls, own, splitting, own_data))
        self._advance(*self._lead(self._progress))

    def _lead(self, work: Callable[[Controls], T]) -> T:
        return self._session._on_rank_0(work)

    def _begin(self, controls: Controls, own: Recipe, splitting: Splitting, own_data: bool) -> Recipe:
        source = self._source
        self._link = JobLink(controls, own, splitting.sizes(), source.size, source.fingerprint(), own_data=own_data)
        if (status := self._link.admission()) is None:
            return own
        recipe = status.recipe
        if status.stage == "training":
            show(splitting.describe(recipe, others=len(status.incarnations) - 1))
        if not math.isclose(own.steps * own.batch, recipe.steps * recipe.batch, rel_tol=0.05):
            log.warning(
                "the run's job has %d steps with a batch of %d, and this script asks for %d with %d: the run's job "
                "applies, and this script's schedule is stretched to it",
                recipe.steps, recipe.batch, own.steps, own.batch,
            )  # fmt: skip
        return recipe

    def _progress(self, controls: Controls) -> tuple[float, bool]:
        """Return the job's trained work, and whether the final model is loaded already."""
        if self._link is not None:
            return self._link.share.done, False
        status = controls.client.job
        return (status.done, True) if status is not None and controls.client.current is None else (0.0, False)

    def __iter__(self) -> Iterator[Any]:
        if self._accumulation > 1:
            raise UsageError(f"accumulation = {self._accumulation}: iterate over job.steps(), which yields lists")
        return (batches[0] for batches in self.steps())

    def steps(self) -> Iterator[list[Any]]:
        """Yield the micro-batches of each optimizer step until the job ends or the session is `stopped`.

        Their number varies with the fleet, so divide each loss by the length of the list.
        """
        with self._session.notice.heeded():
            while (batches := self._next()) is not None:
                with self._adjusted_rates():
                    yield batches

    def _next(self) -> list[Any] | None:
        """Wait for the next step's micro-batches. At the job's end, load the final model and return None."""
        if self._over:
            return None
        source, recipe = self._source, self._recipe
        turn = self._on_link(lambda link: link.turn(lambda items: source.plan(recipe, items.indices), source.ahead))
        if not turn.size:
            self._end()
            return None
        for plan in turn.plans:
            self._plans.append(plan)
            source.expect(plan)
        self._size = turn.size
        self._advance(turn.done, final=False)
        return source.load(self._plans.popleft())

    def _on_link(self, work: Callable[[JobLink], T]) -> T:
        def lead(_: Controls) -> T:
            assert self._link is not None
            return work(self._link)

        return self._lead(lead)

    def _end(self) -> None:
        self._over = True
        self._advance(*self._on_link(lambda link: (link.share.done, link.load_final())))

    def _advance(self, done: float, final: bool) -> None:
        """Follow the job's progress. The last step is reached only with the final model."""
        done += 0.5 * final  # as the run rounds
        reached = int(done / (self._recipe.steps * self._recipe.batch) * self.total_steps + 1e-3)
        step = max(self.step, min(reached, self.total_steps - (not final)))
        if final and not self.finished:
            show(f"the job is finished at step {step:,} of {self.total_steps:,}, and the model has its final weights")
        if self._scheduler is not None:
            with warnings.catch_warnings():  # A late joiner catches up before its optimizer's first step.
                warnings.filterwarnings("ignore", ".*lr_scheduler.step|.*optimizer.step")
                for _ in range(step - self.step):
                    self._scheduler.step()
        self.step, self.finished = step, final

    @contextmanager
    def _adjusted_rates(self) -> Iterator[None]:
        """Lower the rates for one step of a cold optimizer or a divided batch. The scheduler never sees that."""
        optimizer = getattr(self._session, "optimizer", None)
        factor = self._session.warmup_factor * rate_factor(optimizer, self._size, self._recipe.batch)
        groups = getattr(optimizer, "param_groups", []) if factor < 1 else []
        rates = [(group, group["lr"]) for group in groups if "lr" in group and group["lr"] is not None]
        for group, rate in rates:
            group["lr"] = rate * factor
        try:
            yield
        finally:
            for group, rate in rates:
                group["lr"] = rate

    # --- evaluation and the end ---------------------------------------------------------------------------

    @contextmanager
    def _paused(self) -> Iterator[None]:
        link = None if self._over else self._link
        if link is not None:
            link.pause(True)
        try:
            yield
        finally:
            if link is not None:
                link.pause(False)

    @contextmanager
    def evaluation(self, step: int) -> Iterator[Callable[..., None]]:
        """Evaluate for the whole job: `with job.evaluation(step) as report: report(loss)`.

        The worker first waits at most 10 s until its work is merged. The run then writes a checkpoint, and ranks it
        by the first result. `report` also takes a `score` that replaces the loss in that ranking; lower is better.

        Args:
            step: The step for which the evaluation was scheduled, which is the same on all workers.
        """
        point = round(whole("step", step, 0) * self._recipe.steps / self.total_steps)

        def report(loss: float, score: float | None = None) -> None:
            if self._link is not None:
                values = finite(float(loss)), None if score is None else finite(float(score))
                self._link.report("evaluated", step=point, loss=values[0], score=values[1])

        if not self._over:
            self._on_link(JobLink.await_merges)
        if self._link is not None:
            self._link.report("evaluating", step=point)
        with self._paused():
            yield report

    def stop(self, reason: str = "early stopping") -> None:
        """Stop the job for all workers, and load the final model. Call it between steps.

        Args:
            reason: The reason, shown in the event log.
        """
        if not self._over:
            self._on_link(lambda link: link.stop(reason))
            self._end()

    def load_best(self) -> bool:
        """Load the checkpoint with the best evaluation, which is the same on all workers. Call it after the loop.

        Returns:
            Whether it was loaded. Otherwise the reason is logged.
        """
        missing = "the job is not finished"
        if self.finished:
            missing = self._lead(lambda _: "the run has stopped" if self._link is None else self._link.load_best())
        if missing and is_rank_0():
            log.warning("the run's best checkpoint was not loaded (%s): use `anabranch export --best`", missing)
        elif not missing:
            show("the model has the weights of the run's best checkpoint")
        return not missing


def _micro_batch_setting(controls: Controls) -> str:
    incarnation = controls.client.current
    return "auto" if incarnation is None else incarnation.settings.job.micro_batch


def _epoch_steps(loader: Any, accumulation: int) -> int:
    try:
        return max(1, -(-len(loader) // accumulation))
    except TypeError:  # a stream
        return 0


def _total_steps(epochs: float | None, steps: int | None, epoch_steps: int) -> int:
    if (epochs is None) == (steps is None):
        raise UsageError(f"epochs = {epochs}, steps = {steps}: give exactly one of them as the job's length")
    if steps is not None:
        return whole("steps", steps, most=2**31)
    if not epoch_steps:
        raise UsageError(f"epochs = {epochs}: the loader has no length, so give the job's length in steps")
    return math.ceil(real("epochs", epochs or 0, above=0) * epoch_steps)


def _source_of(loader: Any, seed: int, own_seed: int | None) -> Source:
    plain, (rank, ranks) = plain_loader(loader), rank_and_size()
    if is_stream(plain):
        return StreamSource(loader, (plain.batch_size or 1) * ranks, own=own_seed is not None)
    order = BatchOrder(plain, ranks)
    order.check(seed, at_least=(len(loader) - 1) * ranks * order.micro + 1)
    return DatasetSource(plain, order, rank, ranks, own_seed)
