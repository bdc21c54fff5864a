"""A worker's conversation with the run about its job. It runs in the training thread of rank 0."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch

from anabranch.engines.attachments import outlasting_outages
from anabranch.engines.brief_parts import BriefParts
from anabranch.engines.job_times import JobTimes
from anabranch.engines.merge_wait import MergeWait, ResultUse
from anabranch.engines.optimizer.scale_invariance import ScaleInvariance
from anabranch.engines.optimizer.scaling import Factors, Scaling, exchange_tuned_rates, noise_of
from anabranch.engines.optimizer.stride_evidence import StrideEvidence
from anabranch.engines.recipe_check import RecipeCheck
from anabranch.engines.spares import SpareNotice, adopt_missed_versions
from anabranch.engines.step_clock import StepClock
from anabranch.errors import AnabranchError, ServerError
from anabranch.hook.brief import brief_run
from anabranch.hook.options import launched
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.messages import Capacity, JobRecipe, JobStatus
from anabranch.workers.member.heartbeat import Vitals
from anabranch.workers.member.steps.chooser import StepChooser
from anabranch.workers.member.steps.data_ranges import DataFeed, Items, JobRequest
from anabranch.workers.member.steps.step_sizes import StepSizes
from anabranch.workers.member.versions.final_model import publish_fragments
from anabranch.workers.session.controls import Controls

POLL_S = 0.02
RESULT_TIMEOUT_S = 1800.0  # to wait for the final or the best model, and to download it
RETRY_S = 1.0
ASK_AGAIN_S = 10.0  # A new leader has forgotten a request for the best model.


@dataclass(frozen=True)
class Turn:
    """A worker's assignment for its next step, which all ranks need: the examples and the step's factors."""

    reserved: list[Items]  # of newly reserved steps
    size: int  # items of the step that begins; 0 if the worker's training is over
    done: float  # the job's trained work, in items
    held: list[tuple[int, int]]  # on request: the ranges of positions that are leased and not yet reserved
    boost: float = 1.0  # the factor on the step's learning rate
    factors: Sequence[Factors] = ()  # for each optimizer
    position: int = 0  # of the step's first item


class HostClient:
    """A worker's client for its job, which gets each step's examples from the host and reports the progress.

    `Admission` creates it and calls `await_admission`. The `JobWorker` then calls `next_turn` before each step. Once
    a turn is empty and the job `is_complete`, `load` or `load_best` brings the result.
    """

    def __init__(
        self, controls: Controls, recipe: JobRecipe, sizes: StepSizes, items: int, fingerprint: str, *, own_data: bool
    ) -> None:
        incarnation = controls.client.current
        assert incarnation is not None
        self._controls = controls
        options = launched()
        self._expected_workers = options.starting if options else 0
        self.times = JobTimes(self._job_step, recipe.epoch_steps)
        request = JobRequest(recipe, self._with_times(sizes.capacity), own_data)
        feed = DataFeed(items, fingerprint, incarnation.record.spec.seed, incarnation.ledger, self._wake, request)
        self._brief_parts = BriefParts() if brief_run.current() else None
        self.chooser = StepChooser(feed, sizes, self._to_follow, lambda: controls.client.incarnation)
        self.between_steps: list[Callable[[], None]] = []  # They are called before each step, and while it waits.
        self.scalings: list[Scaling] = []  # for each optimizer, if the job's updates are averaged
        self.invariances: list[ScaleInvariance] = []
        self.stride_evidence: StrideEvidence | None = None
        self._recipe_check: RecipeCheck | None = None
        self._reserved: deque[Items] = deque()
        self._current: Items | None = None
        self._spares = SpareNotice()
        self._merge_wait = MergeWait(controls)
        self.placement = controls.store.placement if controls.store is not None else None
        self._clock = StepClock(controls.store.accelerators if controls.store is not None else ())
        controls.background.call_soon(partial(controls.client.feed, feed))

    @property
    def _vitals(self) -> Vitals:
        return self._controls.client.vitals

    def _wake(self) -> None:
        self._controls.client.range_requests.wake_through(self._controls.background.call_soon)

    def _to_follow(self) -> JobStatus | None:
        status = self._controls.client.job
        return status if self._brief_parts is None else self._brief_parts.imagine(status)

    def await_admission(self) -> JobStatus | None:
        """Wait for a part of the batch, or return None if the worker must stop. Raises `DatasetMismatch`."""
        while not self.chooser.is_admitted:
            self.chooser.feed.next(0, POLL_S)
            if self._controls.client.is_host_lost or not self._wait(idle=False):
                return None
        return self.chooser.status

    def enter_again(self, start: int, workers: int) -> JobStatus | None:
        """Like `await_admission`, on a new host. If that has no job yet, it begins at the step `start`."""
        client = self._controls.client
        chooser = self.chooser
        feed = chooser.feed
        if client.current is None or client.is_host_lost:
            return None
        assert feed.job is not None
        self._expected_workers = workers
        self._reserved = deque(replace(items, reserved=()) for items in self._reserved)  # Their leases are gone.
        self._spares = SpareNotice()
        self.times.begin_again()
        chooser.forget_job()
        recipe = feed.job.recipe.model_copy(update={"start": min(start, feed.job.recipe.steps - 1)})
        feed.job = replace(feed.job, recipe=recipe, capacity=self._with_times(chooser.sizes.capacity))
        feed.restart(client.current.ledger)
        self._controls.background.call_soon(partial(client.feed, feed))
        return self.await_admission()

    def check_recipe(self, model: torch.nn.Module, optimizers: Sequence[Any]) -> None:
        """Tell the host from now on if the script needs its own steps."""
        self._recipe_check = RecipeCheck(self._controls, model, optimizers)

    def observe_batches(self, batches: Sequence[Any]) -> None:
        """Call this with the batches that the worker is about to train."""
        if self._recipe_check is not None:
            for batch in batches:
                self._recipe_check.observe(batch)

    def take_discarded_load(self) -> bool:
        """Whether weights that the script had loaded were discarded since the last call."""
        return self._controls.weight_checks.take_discarded_load()

    def keep_local_steps(self, reason: str) -> None:
        """Ask for those from now on, so that no new or restored host begins lockstep again."""
        feed = self.chooser.feed
        assert feed.job is not None
        recipe = feed.job.recipe.model_copy(update={"lockstep": False, "method_reason": reason})
        feed.job = replace(feed.job, recipe=recipe)

    def ask_again(self, fingerprint: str) -> None:
        """Ask for admission with another fingerprint, after a refusal."""
        feed = self.chooser.feed
        feed.fingerprint = fingerprint
        feed.take([])
        feed.on_low()

    def next_turn(self, ahead: int = 0, *, timed: bool = True, with_held: bool = False) -> Turn:
        """End the previous step, which says nothing about the speed unless it was `timed`, and wait for the next."""
        chooser = self.chooser
        reserved = []
        if not timed:
            self._clock.discard()
        self._end_step()
        while not self._controls.stopped():
            for duty in self.between_steps:
                duty()
            began = time.monotonic()
            incarnation = self._controls.client.current
            if incarnation and incarnation.has_model:  # A head start has its own spares.
                self._spares.update(chooser.status, incarnation.number)
            if not chooser.is_training:
                self._reserved.clear()
            reserved += self._reserve(ahead + 1)
            if self._reserved and not (adopt_missed_versions(self._controls, idle=False) and self._has_weights):
                time.sleep(POLL_S)
            elif self._reserved and chooser.is_training:  # The job may have ended during that download.
                position = int(self._reserved[0].indices[0])
                size, boost = self._begin_step()
                factors = [scaling.next(size, *chooser.stride) for scaling in self.scalings]
                held = chooser.feed.held if with_held else []
                return Turn(reserved, size, chooser.done, held, boost, factors, position)
            if self.is_trained or not self._wait(idle=chooser.idle):
                break
            if self._controls.client.connection.outages:
                self.times.note_outage(time.monotonic() - began)
        if self.is_trained:
            self._end_rest()
        return Turn([], 0, chooser.done, [])

    def _end_rest(self) -> None:
        """A spare's script now passes through the steps that it has missed, where it may average or save."""
        has_weights = adopt_missed_versions(self._controls, idle=True, within_s=RESULT_TIMEOUT_S)
        if not has_weights and self.is_complete:  # The run may have stopped meanwhile.
            self.load()

    def _reserve(self, steps: int) -> list[Items]:
        """Reserve up to so many steps, and return the new ones. It waits briefly only if none is reserved."""
        new = []
        while len(self._reserved) < steps:
            timeout_s = 0 if self._reserved else POLL_S
            items = self.chooser.reserve(timeout_s)
            if not items:
                break
            self._reserved.append(items)
            new.append(items)
        return new

    @property
    def _has_weights(self) -> bool:
        """A worker that joins again may get examples before the run's weights, which would overwrite its steps."""
        return self.chooser.feed.ledger.has_all_bases()

    def _begin_step(self) -> tuple[int, float]:
        items = self._reserved.popleft()
        self._current = items
        self._vitals.idle = False
        self._vitals.waiting_for_data = False
        boost = self.chooser.begin(items)
        self.times.begin_step()
        self._controls.timer.exchanged_s = 0.0
        self._clock.begin(is_compared=self.chooser.sizes.is_comparing)
        return items.indices.size, boost

    def _end_step(self) -> None:
        if self._current is not None:
            # The host measures the exchange separately, and compares the rest with the script alone.
            self._clock.end(self._current.indices.size, self._controls.timer.exchanged_s)
            for size, seconds in self._clock.read():
                self.chooser.sizes.record(size, seconds)
                if self._brief_parts is not None:
                    self._brief_parts.record(size, seconds)
            self.chooser.end(self._current, None)
            items_per_s = self.chooser.sizes.items_per_s
            self.times.end_step(items_per_s and self._current.indices.size / items_per_s)
            self.chooser.sizes.noise = noise_of(self.scalings)
            capacity = exchange_tuned_rates(self.scalings, self.chooser.status, self.chooser.sizes.capacity)
            capacity = self._with_times(self._with_stride_evidence(capacity))
            capacity = self._with_invariance(capacity)
            self.chooser.takes_long_strides = capacity.rate_headroom > 0
            self._report(capacity)
            self._current = None

    @property
    def whole_step_s(self) -> float:
        """This worker's time for one of the script's steps, or 0 if that is unknown."""
        speed = self.chooser.sizes.capacity.alone_per_s
        return self.chooser.status.recipe.batch / speed if speed and self.chooser.status else 0.0

    def _job_step(self) -> int:
        status = self.chooser.status
        return 0 if status is None else int(self.chooser.done / status.recipe.batch)

    def report_speeds(self, items_per_s: float, alone_per_s: float) -> None:
        """Report the speeds that a worker has measured in lockstep, as in `Capacity`."""
        speeds = {"items_per_s": items_per_s, "alone_per_s": alone_per_s}
        self._report(self._with_times(self.chooser.sizes.capacity.model_copy(update=speeds)))

    def _report(self, capacity: Capacity) -> None:
        findings: dict[str, Any] = {"expected_workers": self._expected_workers}
        if (check := self._recipe_check) is not None:
            findings |= {"against_local_steps": check.doubt(), "pretraining": check.pretraining.finding}
        self._vitals.capacity = capacity.model_copy(update=findings)

    def _with_times(self, capacity: Capacity) -> Capacity:
        return capacity.model_copy(update={"times": self.times.report()})

    def _with_invariance(self, capacity: Capacity) -> Capacity:
        """Report that normalizations keep this worker's SGD stable, if that holds for all of its optimizers."""
        if self.invariances and all(one.holds for one in self.invariances):
            return capacity.model_copy(update={"scale_invariant": True})
        return capacity

    def _with_stride_evidence(self, capacity: Capacity) -> Capacity:
        evidence = self.stride_evidence
        incarnation = self._controls.client.current
        status = self.chooser.status
        if evidence is None or not evidence.may_skip_steps or status is None or status.setbacks:
            return capacity
        if incarnation is None or incarnation.settings.job.exact_epochs:  # The host would not limit the stride.
            return capacity
        return evidence.add_to(capacity)

    def _wait(self, *, idle: bool) -> bool:
        self._controls.background.check()
        self.chooser.feed.pass_over()
        return not self._controls.stopped() and self._controls.await_data(idle)

    @property
    def is_trained(self) -> bool:
        status = self.chooser.status
        return status is not None and status.stage == "trained"

    # --- evaluation and the end ---------------------------------------------------------------------------

    @property
    def _has_head_start(self) -> bool:
        incarnation = self._controls.client.current
        return incarnation is not None and not incarnation.has_model

    def await_model(self) -> None:
        """End a head start. Its steps may still be discarded, so no checkpoint or evaluation may depend on them."""
        while self._has_head_start and not self._controls.stopped():
            self._controls.background.check()
            self._controls.await_data(False)
            time.sleep(POLL_S)
        self._vitals.waiting_for_data = False

    def await_merges(self, use: ResultUse = ResultUse.UNKNOWN, saving_s: float = 0.0) -> bool:
        """Wait until the local model is the global one, so that its loss describes the run's checkpoint.

        Returns whether it is.
        """
        self.await_model()
        if not adopt_missed_versions(self._controls, idle=True):
            return False
        with self.times.waiting():
            return self._merge_wait.wait(use, saving_s)

    def set_paused(self, paused: bool) -> None:
        """Keep an evaluation or a save out of the speed, and tell the run that this worker is not stuck."""
        self.await_model()
        self.times.set_paused(is_paused=paused)
        self._vitals.evaluating = paused
        self._clock.discard()
        if paused and self.placement is not None:
            self.placement.vacate()
        self._controls.timer.restart_step()
        self._controls.background.call_soon(self._controls.client.progressed)

    def report(self, what: str, **fields: Any) -> None:
        client = self._controls.client
        incarnation = client.current
        if incarnation is not None and client.stopped is None:
            message = messages.JobReport.model_validate({"incarnation": incarnation.number, "what": what, **fields})
            self._controls.background.call_soon(partial(incarnation.send_result, message))

    def stop(self, reason: str) -> None:
        """Stop the job for all workers, and wait until their last updates are merged."""
        self._current = None
        ask_at = 0.0
        self._reserved.clear()
        while not self.is_trained and self._wait(idle=True):
            if self.chooser.is_training and time.monotonic() >= ask_at:
                self.report("stop", reason=reason[: messages.REASON_LIMIT // 2])
                ask_at = time.monotonic() + ASK_AGAIN_S
            time.sleep(POLL_S)

    @property
    def incarnation(self) -> int:
        return self._controls.client.incarnation

    @property
    def is_drained(self) -> bool:
        return self._controls.client.is_drained

    @property
    def is_complete(self) -> bool:
        """Whether the job's final model is ready, and this worker has not been asked to leave."""
        return self.is_trained and self._controls.stopped() in (None, self._controls.client.stopped)

    def load(self, published: Any = None) -> None:
        """Load the final model, or the one of a `published` reference. Waits for a host that is restarting."""
        claim = messages.Claim.model_validate(published) if published else None
        deadline = time.monotonic() + outlasting_outages(RESULT_TIMEOUT_S)
        while True:
            try:
                return self._controls.load_final(deadline - time.monotonic(), claim)
            except ServerError:
                if self._controls.stopped() or time.monotonic() + RETRY_S > deadline:
                    raise
                time.sleep(RETRY_S)

    @property
    def can_publish(self) -> bool:
        return self._controls.store is not None and self._controls.store.is_whole

    def publish(self) -> dict[str, Any]:
        """Upload the local weights, and return a reference for `load`."""
        store = self._controls.store
        layout = self._controls.layout
        connection = self._controls.client.connection
        assert store is not None
        assert layout is not None
        weights = (store.initial(fragment.index) for fragment in layout.fragments)
        return publish_fragments(connection, weights, 2 * RESULT_TIMEOUT_S).model_dump()

    def load_best(self) -> str:
        """Load the run's best checkpoint. Returns "", or why that is not possible."""
        deadline = time.monotonic() + outlasting_outages(RESULT_TIMEOUT_S)
        ask_at = 0.0
        while (status := self.chooser.status) is None or not (status.best or status.no_best):
            stopped = self._controls.stopped()
            if stopped or time.monotonic() > deadline:
                return stopped or "the run does not answer"
            if time.monotonic() >= ask_at:
                self.report("best")
                ask_at = time.monotonic() + ASK_AGAIN_S
            self._controls.background.check()
            time.sleep(POLL_S)
        if status.best is not None:
            try:
                self.load(status.best)
            except AnabranchError as error:
                return str(error)
        return status.no_best
