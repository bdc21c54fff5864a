"""A worker's share of the run's job: the items of its next step, and the progress of the whole job.

The run announces its progress twice a second at most. In between, the worker extrapolates from its own steps, and
during an outage it counts only those. A worker that trains alone counts exactly the recipe's steps, however late
the announcements are.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace

from anabranch.queue.protocol.messages import JOB_RESOLUTION, JobStatus
from anabranch.workers.member.steps.data_ranges import DataFeed, Items
from anabranch.workers.member.steps.step_sizes import StepSizes

LAG_S = 0.25  # by which an announcement may trail the training
UNCONFIRMED = 3  # such lags of the other workers' work count without an announcement
BOOST_POWER = 0.25  # measured on up to eight workers, as is the limit below
MAX_BOOST = 2.0
UNEVEN = 1.3  # by which rounded parts may lengthen a worker's stride
MAX_TRIAL_STRIDE = 2.0  # of a larger step in a trial of sizes, if the optimizer's steps are bounded
MAX_OWED = 8  # steps of the recipe that later strides make up for


class StepChooser:
    """Chooses the items of a worker's next step, and estimates the job's progress, in the training thread only."""

    def __init__(
        self, feed: DataFeed, sizes: StepSizes, status: Callable[[], JobStatus | None], incarnation: Callable[[], int]
    ) -> None:
        self.feed = feed
        self.sizes = sizes
        self._status = status
        self._incarnation = incarnation
        self.boosts = False  # whether the optimizer's steps will follow `boost`
        self.is_ragged: Callable[[int], bool] = lambda _: False  # whether the micro-batch at a position is short
        #: The steps of the recipe that the current step stands for, and the fleet's items in its time.
        self.stride: tuple[float, float | None] = (1.0, 1.0)
        self.takes_long_strides = False  # The host then limits them, and `stride` leaves the fleet's items out.
        self.forget_job()

    def forget_job(self) -> None:
        """Begin without any announcement, as on a new host."""
        self._owed = 0.0  # work that earlier steps have trained beyond their longest stride
        self._seen: JobStatus | None = None
        self._part: int | None = None
        self._gain = 1.0
        self._done = 0.0
        self._since = 0.0  # the fleet's estimated work since the last announcement
        self._step = 0.0  # and during this worker's last step
        self._own_since = 0.0  # this worker's own work since the last announcement
        self._certain = 0.0  # announced work plus this worker's own since then, which no delay puts in doubt

    @property
    def status(self) -> JobStatus | None:
        status = self._status()
        if status is not None and status is not self._seen:
            self._done = max(self._done, status.done if self._seen is None else 0.0)
            before_step = status.done - self._step
            if self._continues_alone(status):
                self._certain = max(self._certain, before_step)
            else:
                self._certain = before_step
            self._seen = status
            self._since = 0.0
            self._own_since = 0.0
            incarnation = self._incarnation()
            if incarnation in status.incarnations:
                place = status.incarnations.index(incarnation)
                self._part = status.batches[place]
                self._gain = status.gains[place]
                self.sizes.shapes.workers = len(status.incarnations)
        return self._seen

    def _continues_alone(self, status: JobStatus) -> bool:
        """Whether only this worker has trained since the last announcement, and no work was taken back."""
        seen = self._seen
        if seen is None or status.done < seen.done:
            return False
        return {*seen.incarnations, *status.incarnations} <= {self._incarnation()}

    @property
    def is_admitted(self) -> bool:
        """Whether the run has assigned this worker a part of the batch."""
        return self.status is not None and self._part is not None

    @property
    def has_other_workers(self) -> bool:
        """Whether the job has other workers, or had them when it ended."""
        status = self.status
        return status is not None and any(incarnation != self._incarnation() for incarnation in status.incarnations)

    @property
    def boost(self) -> float:
        """The factor on the learning rate of the next step. Updates are divided by it before they are sent.

        A radial merge lengthens the common part of M noisy updates up to √M times, which overshoots where the loss is
        curved. Larger local steps meet that curvature themselves. A job with averaged updates needs no boost.
        """
        if not self.boosts or not self.has_other_workers or (status := self.status) is None or self._part is None:
            return 1.0
        if status.recipe.averaged:
            return 1.0
        return float(min(MAX_BOOST, max(1.0, status.recipe.batch / self._part) ** BOOST_POWER))

    def _next_stride(self, items: int) -> tuple[float, float | None]:
        """A long stride would be unstable, so the steps after a large one, as in a trial of sizes, share its excess.

        A worker that always makes far fewer steps than the others cannot make up for them.
        """
        assert self._seen is not None
        batch = self._seen.recipe.batch
        fleet = [(gain, part) for gain, part in zip(self._seen.gains, self._seen.batches, strict=True) if gain]
        if len(fleet) < 2 or not self._gain:
            return min(1.0, items / batch), items
        discount = 1 / sum(1 / gain for gain, _ in fleet)
        oversize = min(gain * part for gain, part in fleet) / discount / batch
        work = self._gain * items
        longest = UNEVEN * math.sqrt(max(1.0, oversize)) * batch
        fastest_work = math.prod(min(fleet))  # The host limits the stride of that worker.
        is_long = self.takes_long_strides and fastest_work > UNEVEN * discount * batch
        if is_long:
            longest = UNEVEN * max(batch, fastest_work)
        # If the parts add up to the batch, no further examples would make up for a stride that the noise has cut.
        is_exact = self._seen.recipe.response == "normalized" and oversize <= UNEVEN
        if is_exact and self.sizes.is_comparing:
            longest = max(longest, min(work, MAX_TRIAL_STRIDE * batch))
        covered = min(work + self._owed, longest)
        self._owed = min(self._owed + work - covered, MAX_OWED * batch)
        if is_long or is_exact:
            return covered / batch, None
        return covered / batch, max(work, covered) / discount

    @property
    def is_training(self) -> bool:
        status = self.status
        return status is None or status.stage == "training"

    @property
    def idle(self) -> bool:
        return self.feed.idle or not self.is_training

    @property
    def done(self) -> float:
        """The job's trained work in items. It never falls, although the run takes back a dead worker's work."""
        status = self.status
        if status is not None:  # Announcements include the steps that are under way.
            self._done = max(self._done, status.done - (self._step if status.stage == "training" else 0.0))
        return self._done

    def reserve(self, timeout_s: float) -> Items | None:
        """Take the items of a later step, or None if there are none yet. Raises `DatasetMismatch`."""
        position = self.feed.next_position(timeout_s)
        if position is not None and self.is_admitted and self.is_training:
            size = self._size_at(position)
        else:
            size = 0
        items = self.feed.next(size, 0, reserve=True)
        return items and replace(items, shape=self.sizes.shapes.holding(items.indices.size))

    def _size_at(self, position: int) -> int:
        assert self._seen is not None
        recipe = self._seen.recipe
        micro = self.sizes.micro
        part = self._part or 0
        if not recipe.steps or recipe.batch % micro:  # The job's batches are not made of this worker's.
            return self.sizes.next(part)
        size = self.sizes.next(part, room := micro - position % micro)
        # An epoch's short last batch stays whole, because each of its pieces could be another shape.
        if size < room == micro and self.is_ragged(position):
            return micro
        return size

    def begin(self, items: Items) -> float:
        self._step = self._gain * items.indices.size
        self.stride = self._next_stride(items.indices.size)
        self.feed.deliver(items)
        self.feed.ledger.boost(boost := self.boost)
        return boost

    def end(self, items: Items, seconds: float | None) -> None:
        """Count a step. `seconds` is None for a step that says nothing about the worker's speed."""
        if seconds is not None:
            self.sizes.record(items.indices.size, seconds)
        status = self.status
        announced = status.done if status is not None else 0.0
        self._step = self._gain * items.indices.size
        self._since += self._step
        own = min(self._step, items.indices.size)
        self._own_since += own
        self._certain += own
        lag = LAG_S * self._gain * self.sizes.items_per_s
        # The others may have stalled. A slow worker must not then pass evaluations that nobody has trained for.
        credible = self._own_since + UNCONFIRMED * lag + _unannounced(status)
        ahead = min(self._since + max(self._step, lag), credible)
        self._done = max(self._done, self._certain, min(self._done + self._step, announced + ahead))


def _unannounced(status: JobStatus | None) -> float:
    """Return the work that the run may not announce yet: a step, and its resolution. A task's length is unknown."""
    if status is None or not status.recipe.steps:
        return math.inf
    return status.recipe.batch * (1 + status.recipe.steps / JOB_RESOLUTION)
