"""A worker waits for slower ones, but not for one that waits for it in turn."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from anabranch.frontends.unchanged_loop.evidence.obstacles import Obstacle
from anabranch.frontends.unchanged_loop.membership import course
from anabranch.frontends.unchanged_loop.membership.course import Course
from anabranch.frontends.unchanged_loop.membership.link import LoopStatus, RunLink
from anabranch.frontends.unchanged_loop.membership.pacing import Pacing
from anabranch.frontends.unchanged_loop.membership.time_account import TimeAccount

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
    times = account.times(21)
    assert (times.pauses, times.evaluation_s, times.script_s, times.saved_s) == (2, 6, 10, 2)
    assert not {"pauses", "evaluation_s", "saved_s"} & account.times(21, schema=15).model_dump().keys()
