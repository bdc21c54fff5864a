"""The step boundary: the only moment at which a session reads or writes the weights of a model in training."""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial

from anabranch.errors import UsageError
from anabranch.queue.protocol.messages import Claim, JobStatus
from anabranch.workers.data.trace import TrainingTrace
from anabranch.workers.member.incarnation import Incarnation
from anabranch.workers.member.updates.outgoing import DeclinedCall, Outgoing
from anabranch.workers.session.arrival import Arrival
from anabranch.workers.session.local_model import LocalModel
from anabranch.workers.session.membership import Membership
from anabranch.workers.session.weight_checks import WeightChecks

log = logging.getLogger("anabranch.worker")

MAX_DIVERGENCES = 5  # A worker gives up if its weights become non-finite so often
WITHIN_STEPS = 1000  # within so many of the job's steps.


class Recovery:
    """Decides whether a worker whose training has diverged goes back to the last merged weights or gives up."""

    def __init__(self) -> None:
        self._setbacks: int | None = None
        self._diverged_at: deque[float] = deque(maxlen=MAX_DIVERGENCES)

    def must_go_back(self, job: JobStatus) -> bool:
        """Whether the host has newly found the training unstable, so that all unmerged work must be dropped."""
        is_new = self._setbacks is not None and job.setbacks > self._setbacks
        self._setbacks = job.setbacks
        if is_new:
            log.warning("the training became unstable with long steps: continuing from the last merged weights")
        return is_new

    def count_divergence(self, job: JobStatus) -> None:
        """Raise `UsageError` if replacing the non-finite weights evidently does not help."""
        self._diverged_at.append(job.done / job.recipe.batch)
        if len(self._diverged_at) == MAX_DIVERGENCES and self._diverged_at[-1] - self._diverged_at[0] < WITHIN_STEPS:
            raise UsageError(
                f"the training has diverged: this worker's weights became NaN or infinite {MAX_DIVERGENCES} times. "
                "Lower the learning rate, or check the data. To train on regardless, set job.stop_on_divergence=false"
            )


class ModelStage(Enum):
    """Whether a worker's model is ahead of the run's initial one, follows the global model, or is final."""

    AHEAD = auto()  # It trains in a head start, and has not been compared with the run's model, which is on its way.
    FOLLOWING = auto()  # It adopts the run's versions, and contributes to them.
    FINAL = auto()  # It holds a job's result or a state in lockstep, which no version replaces and no update reports.


@dataclass(eq=False, repr=False)
class StepBoundary:
    """Synchronizes a model between two steps: applies the versions and answers the calls queued in the `Learner`.

    The training thread calls `run` after each step, and repeatedly while it joins, idles or waits for data. It calls
    `joined` once the run has admitted it. After `load_final`, `run` does nothing.
    """

    membership: Membership
    local: LocalModel
    arrival: Arrival
    weight_checks: WeightChecks
    trace: TrainingTrace | None
    is_warming_up: Callable[[], bool]  # whether a peer's optimizer state would still help
    on_warm_start: Callable[[], None]  # called when that state was loaded
    stage: ModelStage = field(default=ModelStage.FOLLOWING, init=False)
    _traced: Incarnation | None = field(default=None, init=False)  # the last incarnation in the trace
    _recovery: Recovery = field(default_factory=Recovery, init=False)
    _is_held: bool = field(default=False, init=False)

    @contextmanager
    def held(self) -> Iterator[None]:
        """Leave the weights alone during this block, because the script may hold a graph that depends on them."""
        self._is_held = True
        try:
            yield
        finally:
            self._is_held = False

    def joined(self, *, is_ahead: bool) -> None:
        if self.stage is not ModelStage.FINAL:
            self.stage = ModelStage.AHEAD if is_ahead else ModelStage.FOLLOWING

    def follow_versions(self, follows: bool) -> None:
        """Stop or resume the adoption of versions, for a job in lockstep. Resuming goes back to the adopted ones."""
        self.stage = ModelStage.FOLLOWING if follows else ModelStage.FINAL
        store = self.local.store
        if follows and store is not None and self.local.layout is not None:
            for fragment in self.local.layout.fragments:
                store.reset(fragment.index)
            self.weight_checks.begin()

    def run(self, step_s: float = 0.0) -> list[int]:
        """Return the fragments that have new weights. The next boundary is expected in `step_s`."""
        local = self.local
        if self._is_held:
            if local.store is not None:
                local.store.forget_checks()
            return []
        client = self.membership.client
        background = self.membership.background
        incarnation = client.current
        if incarnation is None or self.stage is ModelStage.FINAL:
            return []
        if self.stage is ModelStage.AHEAD and incarnation.has_model:
            self.stage = ModelStage.FOLLOWING
            self.arrival.compare_with_initial_model(time.sleep)
        if local.exchange_state(incarnation.warm_start, background, warming_up=self.is_warming_up()):
            self.on_warm_start()
            local.companion.took_over()
        if self.trace is not None and incarnation is not self._traced:
            self.trace.note("life", incarnation.number)
            incarnation.learner.note = self.trace.note
            self._traced = incarnation

        def send(item: Outgoing | DeclinedCall) -> None:
            background.call_soon(partial(incarnation.outbox.submit, item))

        adopted = self._exchange(incarnation, send, step_s)

        if local.store is not None:
            local.store.forget_checks()
        local.companion.adopted(adopted)
        if adopted:
            self.membership.report_soon()
            self.weight_checks.after_adoption()
        if incarnation.learner.non_finite:
            incarnation.learner.non_finite = False
            local.reset_non_finite()
        return adopted

    def _exchange(
        self, incarnation: Incarnation, send: Callable[[Outgoing | DeclinedCall], None], step_s: float
    ) -> list[int]:
        """Run the learner's boundary. In a script's job, also act on explosions."""
        client = self.membership.client
        learner = incarnation.learner
        job = client.job
        if job is None or not job.recipe.is_of_a_script or self.local.store is None:
            return learner.boundary(client.vitals.loss, send, step_s)
        reset = []
        if self._recovery.must_go_back(job):
            with self.local.store.distrusted():
                reset = learner.recover()
        was_reset = learner.non_finite
        adopted = learner.boundary(client.vitals.loss, send, step_s)
        if learner.non_finite and not was_reset and incarnation.settings.job.stop_on_divergence:
            self._recovery.count_divergence(job)
        return [*reset, *adopted]

    def load_final(self, within_s: float, published: Claim | None = None) -> None:
        """Load a job's result: the exact global model, or a `published` checkpoint."""
        self.stage = ModelStage.FINAL
        client = self.membership.client
        self.local.load(client.connection, within_s, client.current, published=published)
