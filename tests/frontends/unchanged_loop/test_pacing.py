"""A worker waits for slower ones, but not for one that waits for it in turn."""

from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

from anabranch.engines import step_clock
from anabranch.engines.time_account import TimeAccount
from anabranch.frontends.unchanged_loop.evidence.obstacles import Obstacle
from anabranch.frontends.unchanged_loop.link import LoopStatus, RunLink
from anabranch.frontends.unchanged_loop.membership import course, pauses
from anabranch.frontends.unchanged_loop.membership.course import Course
from anabranch.frontends.unchanged_loop.membership.pacing import Pacing
from anabranch.frontends.unchanged_loop.membership.speed import BatchTimes
from anabranch.frontends.unchanged_loop.membership.step_timing import StepTiming

SKIPS = {course._SKIPS_FACT: True}
ENDED = {course._end_fact(2): 0}


@pytest.mark.parametrize(("facts", "waits"), [({}, True), (SKIPS, True), (ENDED, True), (SKIPS | ENDED, False)])
def test_a_script_that_has_skipped_more_batches_may_pass_the_end_of_another(facts, waits):
    """Both have made 120 steps when the other is at batch 126, and this one at 135."""
    awaited = []
    link = SimpleNamespace(status=LoopStatus(part=32, others={2: 126}, position=126), wait=awaited.append)
    steps = SimpleNamespace(strides=SimpleNamespace(accumulation=1))
    pacing = Pacing(link, SimpleNamespace(batch=32), steps, None, None, [])
    pacing.speed.batch_s = 1.0
    ends = Course(link, SimpleNamespace(known=facts.get), None, is_first_job=True)
    pacing.await_others(134, ends.awaits_our_end, rehearses=False)
    assert bool(awaited) == waits


@pytest.mark.parametrize(
    ("has_outage", "position", "waits"), [(False, 500, False), (True, 110, False), (True, 500, True)]
)
def test_a_single_worker_does_not_train_far_into_an_outage(has_outage, position, waits):
    awaited = []
    status = LoopStatus(part=32, position=100)
    link = SimpleNamespace(status=status, wait=awaited.append, has_outage=has_outage, has_weights=True)
    Pacing(link, SimpleNamespace(batch=32), None, None, None, []).await_others(position, None, rehearses=False)
    assert bool(awaited) == waits


def test_a_late_worker_does_not_start_an_old_job_again():
    known = {}
    facts = SimpleNamespace(known=known.get, propose=known.setdefault, agree=known.setdefault)
    parts = (SimpleNamespace(status=LoopStatus()), facts, SimpleNamespace(skipped=0))
    first = Course(*parts, is_first_job=True)
    first.note_save()
    first.after_step()
    assert not Course(*parts, is_first_job=True).ask_to_start_again(Obstacle.OTHER_COURSE)


@pytest.mark.parametrize(("has_outage", "counted_s"), [(False, 50), (True, 0)])
def test_a_long_outage_does_not_count_as_slow_training(monkeypatch, has_outage, counted_s):
    ticks = []
    monkeypatch.setattr(f"{RunLink.__module__}.clocks", SimpleNamespace(monotonic=lambda: 10 * len(ticks)))
    controls = Mock(stopped=lambda: None)
    controls.client.is_host_lost = False
    controls.client.connection.outages = has_outage
    link = RunLink(controls)
    assert link.wait(lambda: ticks.append(None) or len(ticks) == 5)
    assert link.clock() == counted_s


def test_catching_up_does_not_count_as_fast_training():
    now = 0
    account = TimeAccount(0, lambda: now)
    now = 5
    account.note_step(1000, is_catching_up=True)
    account.note_step(1001, is_catching_up=False)
    now = 15
    account.note_step(1010, is_catching_up=True)
    assert account.times(1010).batches == account.times(1010).elapsed_s == 10


def test_an_evaluation_and_a_save_at_one_position_are_one_pause_once_they_have_ended():
    now = 0
    account = TimeAccount(0, lambda: now)
    for position, seconds in [(10, 3), (10, 1), (20, 6)]:
        account.begin_wait()
        now += 50
        account.end_wait(position, 50, is_training=True)
        now += seconds
        if position == 10:
            account.end_pause()
    account.note_saving(2)
    assert (account.times(20).pauses, account.times(20).evaluation_s) == (1, 4)
    account.end_pause()
    account.end_pause()
    assert (account.times(20).pauses, account.times(20).evaluation_s) == (1, 4)
    times = account.times(21)
    assert (times.pauses, times.evaluation_s, times.script_s, times.saved_s) == (2, 6, 10, 2)
    assert not {"pauses", "evaluation_s", "saved_s"} & account.times(21, schema=15).model_dump().keys()


@pytest.mark.parametrize(("part", "position", "waits"), [(32, 150, False), (32, 160, True), (0, 110, True)])
def test_a_training_worker_may_lead_during_a_slower_evaluation(part, position, waits):
    awaited = []
    status = LoopStatus(part=part, others={2: 100}, position=100, extra_lead=50)
    steps = SimpleNamespace(strides=SimpleNamespace(accumulation=1))
    pacing = Pacing(SimpleNamespace(status=status, wait=awaited.append), Mock(batch=32), steps, None, None, [])
    pacing.speed.batch_s = 1.0
    pacing.await_others(position, lambda _: False, rehearses=False)
    assert bool(awaited) == waits


def pauses_with(monkeypatch, status, held):
    monkeypatch.setattr(pauses, "versions", lambda _: held)
    link = Mock(status=status, clock=lambda: 0, pauses_without_merge=False, has_unmerged_work=False)
    link.configure_mock(is_host_lost=False, is_drained=False)
    controls = MagicMock()
    controls.weight_checks.script_has_replaced_weights.return_value = False
    return link, pauses.Pauses(controls, link, Mock(), Mock(), Mock(), swaps_weights=False)


def test_an_overtaken_worker_keeps_the_versions_of_its_pause(monkeypatch):
    status = LoopStatus(part=32, others={2: 100}, position=100, versions=(7,), extra_lead=50)
    link, worker = pauses_with(monkeypatch, status, [7])
    worker.begin(100, exact=False)
    worker.end()
    link.wait.reset_mock()
    link.status = status._replace(others={2: 130}, versions=(9,))
    worker.begin(100, exact=True)
    assert worker.is_merged
    link.wait.assert_not_called()


@pytest.mark.parametrize(("held", "is_missed"), [(7, False), (8, True)])
def test_a_spare_with_later_versions_has_missed_the_pause(monkeypatch, held, is_missed):
    _, spare = pauses_with(monkeypatch, LoopStatus(position=100, versions=(7,), extra_lead=50), [held])
    spare.begin(100, exact=True)
    assert spare.is_missed == is_missed


def test_the_repetitions_of_an_accumulated_step_do_not_count_as_time_alone(monkeypatch):
    now = 0
    monkeypatch.setattr(step_clock, "clocks", SimpleNamespace(monotonic=lambda: now))
    speed = BatchTimes(32)
    timing = StepTiming(speed, [])
    for _ in range(8):
        timing.begin(is_compared=False, may_mix=True)
        for is_own in (False, True, False, False):
            now += 10 if is_own else 2
            timing.end_pass(is_own=is_own)
        now += 4
        timing.end(32, 1, 4)
    assert (speed.batch_s, speed.repeat_s) == (11, 3)


@pytest.mark.parametrize(("passes_s", "batch_s"), [([40, 6, 7], 6), ([40], 0), ([0.1, 0.1], 0)])
def test_several_long_batches_give_a_speed_after_one_step_even_if_one_compiles(monkeypatch, passes_s, batch_s):
    now = 0
    monkeypatch.setattr(step_clock, "clocks", SimpleNamespace(monotonic=lambda: now))
    speed = BatchTimes(32)
    timing = StepTiming(speed, [])
    timing.begin(is_compared=False, may_mix=True)
    for seconds in passes_s:
        now += seconds
        timing.end_pass(is_own=True)
    timing.end(32, len(passes_s), 8)
    assert speed.batch_s == batch_s
