"""A trainer's parts grow where small ones waste time, and where the gradients and the job's length allow it."""

from itertools import groupby

import pytest

from anabranch.orchestrator.core.job import progress
from anabranch.orchestrator.planning.planner import Planner
from anabranch.queue.protocol.messages import Capacity, JobRecipe, RangeRequest
from anabranch.spec import parse_spec
from anabranch.workers.member.steps.chooser import StepChooser
from anabranch.workers.member.steps.step_sizes import StepSizes
from tests.support.core.bench import Bench

BATCH = 32


class Job:
    """`fixed` is the share of a whole step's time that a smaller batch does not save."""

    def __init__(self, workers=4, fixed=0.2, noise=300, steps=20_000, headroom=1.0, **settings):
        bench = Bench(parse_spec(settings), sizes=[1000] * 8)
        self.state = bench.state
        self.fixed = fixed
        self.noise = noise
        self.headroom = headroom
        self.least = 1
        self._engine = bench.engine
        self._planner = Planner()
        self._now = bench.now
        recipe = JobRecipe(steps=steps, batch=BATCH, averaged=True, response="normalized")
        fields = {"items": 1000, "fingerprint": "a" * 16, "wanted": 1, "after": 0, "recipe": recipe}
        for name in "abcdefgh"[:workers]:
            capacity = Capacity(least=1, most=BATCH, grain=1)
            bench.say(name, RangeRequest(incarnation=bench.worker(name).incarnation, capacity=capacity, **fields))

    def review(self):
        self._now += 1
        self.state.ready = set(self.state.members)
        self._engine.feed(self._planner.plan(self.state, self._now))

    def train(self, steps=400):
        """Return the workers' parts, and their stride."""
        job = self.state.job
        for _ in range(steps // 4):
            for number, part in job.batches.items():
                speed = part / (self.fixed + (1 - self.fixed) * part / BATCH)
                self.state.members[number].capacity = Capacity(
                    least=self.least,
                    most=BATCH,
                    grain=1,
                    items_per_s=speed,
                    alone_per_s=BATCH,
                    noise=self.noise * BATCH,
                    rate_headroom=self.headroom,
                )
            job.settled += 4 * BATCH
            self.review()
        [part] = set(job.batches.values())
        return part, round(job.discount * sum(job.batches.values()) / BATCH, 1)


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "expected"), [(2, (32, 2)), (3, (32, 3)), (4, (32, 4)), (8, (16, 4))])
def test_the_parts_grow_up_to_a_stride_of_four(workers, expected):
    assert Job(workers).train() == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    "case",
    [
        {"fixed": 0.02},
        {"noise": 1},
        {"steps": 600, "job": {"min_inner_steps": 8}},
        {"headroom": 0.0},
        {"job": {"exact_epochs": True}},
        {"rounds": {"inner_steps": 8}},
    ],
    ids=str,
)
def test_the_parts_stay_small(case):
    assert Job(**case).train() == (8, 1)


def test_the_stride_of_larger_parts_is_earned():
    part, stride = Job().train(140)
    assert part == 32
    assert 1 < stride < 1.7


def test_the_parts_shrink_when_the_noise_falls_and_grow_when_the_rate_does():
    job = Job()
    job.train()
    job.noise = 2
    assert job.train() == (8, 1)
    job.headroom = 2.0
    assert job.train()[0] == 32


def test_the_parts_shrink_at_once_when_the_script_shows_that_it_counts_on_every_step():
    job = Job(fixed=0.8)
    assert job.train()[0] == BATCH
    job.headroom = 0.0
    assert job.train(4) == (8, 1)


def test_a_setback_ends_them():
    job = Job()
    job.train()
    job.state.job.stability.stride.set_back()
    assert job.train() == (8, 1)


def test_larger_parts_lower_the_sync_interval_at_once():
    job = Job(2)
    job.state.averages.sync_s = 4.8  # The host needs 24 s for the model.
    assert (job.train(100)[0], job.state.inner_steps) == (16, 40)
    assert (job.train(60)[0], job.state.inner_steps) == (32, 24)


def with_whole_batches(workers=4, inner_steps=8, **case):
    job = Job(workers, rounds={"inner_steps": inner_steps}, job={"spares": False}, **case)
    job.least = BATCH
    return job


@pytest.mark.parametrize(("inner_steps", "stride"), [(4, 4), (8, 3.2), (16, 2)])
def test_drift_limits_the_stride_of_a_batch_that_cannot_be_divided(inner_steps, stride):
    assert with_whole_batches(4, inner_steps, steps=2400).train() == (BATCH, stride)


def test_frequent_merges_give_no_stride_above_four():
    assert with_whole_batches(8, 4, noise=3000).train() == (BATCH, 4)


def test_one_worker_without_long_strides_sets_the_stride_of_all():
    job = with_whole_batches()
    job.train()
    member = job.state.members[1]
    member.capacity = member.capacity.model_copy(update={"rate_headroom": 0.0, "noise": 1.0 * BATCH})
    job.review()
    assert 4 * job.state.job.discount == 1.6


def test_parts_that_keep_shrinking_grow_ever_more_rarely():
    job = Job(2)
    parts = []
    for _ in range(200):
        part, _ = job.train(8)
        parts.append(part)
        job.noise = 1 if part == BATCH else 300
    lengths = [len(list(run)) for part, run in groupby(parts) if part < BATCH]
    assert 3 < len(lengths) < 10
    assert lengths[-2] > 4 * lengths[1]


@pytest.mark.parametrize(("takes_long_strides", "stride"), [(True, 3.96), (False, 2.6)])
def test_a_worker_makes_the_stride_that_the_host_counts(takes_long_strides, stride):
    job = Job()
    job.train()
    status = progress.status(job.state, job.state.job)
    chooser = StepChooser(None, StepSizes(1, BATCH, 1, BATCH), lambda: status, lambda: 1)
    chooser.takes_long_strides = takes_long_strides
    assert chooser.is_admitted
    assert chooser._next_stride(BATCH)[0] == pytest.approx(stride)
