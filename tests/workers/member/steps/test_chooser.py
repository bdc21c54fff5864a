"""The progress that a worker counts, whenever the run's announcements arrive."""

from types import SimpleNamespace

import numpy as np
from hypothesis import example, given
from hypothesis import strategies as st

from anabranch.queue.protocol.messages import JobRecipe, JobStatus
from anabranch.workers.member.steps.chooser import StepChooser
from anabranch.workers.member.steps.data_ranges import Items
from anabranch.workers.member.steps.step_sizes import StepSizes
from anabranch.workers.member.updates.ledger import Ledger

BATCH, OURS, OTHER = 4, 1, 2


class Worker:
    def __init__(self, *others):
        self.announce(0, *others)
        feed = SimpleNamespace(deliver=lambda items: None, ledger=Ledger(1))
        self.chooser = StepChooser(feed, StepSizes(BATCH, BATCH, BATCH, BATCH), lambda: self.status, lambda: OURS)
        assert self.chooser.is_admitted

    def announce(self, steps, *others):
        live = [OURS, *others]
        self.status = JobStatus(
            recipe=JobRecipe(steps=1000, batch=BATCH),
            done=float(steps * BATCH),
            incarnations=live,
            batches=[BATCH] * len(live),
            gains=[float(len(live))] * len(live),
        )

    def begin(self):
        """Return the step at which this one begins, as `HostClient.next_turn` does."""
        self.chooser.begin(Items(0, np.arange(BATCH)))
        return self.step

    def end(self, seconds=1.0):
        self.chooser.end(Items(0, np.arange(BATCH)), seconds)

    def train(self, steps):
        for _ in range(steps):
            self.begin()
            self.end()

    @property
    def step(self):
        return self.chooser.done / BATCH


# For each step: its duration (None for skipped positions), and by how many steps an announcement during it trails.
@given(st.lists(st.tuples(st.none() | st.floats(0.001, 10), st.none() | st.integers(0, 40)), max_size=60))
@example([(0.05, None)] * 30 + [(None, None)] * 6 + [(0.05, None)] * 4 + [(0.05, 10), (0.05, None)])
def test_a_lone_worker_counts_exactly_its_own_steps_however_late_the_announcements_are(steps):
    worker, announced = Worker(), 0
    for number, (seconds, late) in enumerate(steps):
        assert worker.begin() == number
        if late is not None:
            worker.announce(announced := max(announced, number + 1 - late))
        assert worker.step == number
        worker.end(seconds)
        assert worker.step == number + 1


def test_a_lone_worker_waits_at_its_step_while_it_redoes_work_that_was_taken_back():
    worker = Worker()
    worker.announce(50)
    worker.train(1)
    reached = worker.step
    worker.announce(30)
    worker.train(10)
    assert worker.step == reached


def test_work_that_is_taken_back_as_the_last_other_worker_dies_is_not_counted_either():
    worker = Worker(OTHER)
    worker.announce(50, OTHER)
    worker.train(10)
    assert worker.step > 55
    reached = worker.step
    worker.announce(51)
    worker.train(2)
    assert worker.step == reached
