"""A trainer's worker accounts for its time as an unchanged loop does."""

from types import SimpleNamespace

from anabranch.engines import step_clock
from anabranch.engines.job_times import JobTimes


def test_all_between_two_steps_is_one_pause():
    now, step = 0, 0
    times = JobTimes(lambda: step, 50, lambda: now)
    now, step = 100, 10
    times.end_step(1)
    now, step = 140, 50
    with times.waiting():
        now += 3
    for is_paused in (True, True, False, False):
        times.set_paused(is_paused=is_paused)
        now += 2
        step += 1
    times.note_saving(5)
    now += 500
    times.note_outage(500)
    times.end_step(1)
    assert times.report().model_dump() == {
        "batches": 44,
        "elapsed_s": 51,
        "script_s": 6,
        "wait_s": 3,
        "pause_batches": 40,
        "saved_s": 5,
        "pauses": 1,
        "evaluation_s": 11,
    }


def test_joining_counts_as_elapsed_but_compiling_does_not():
    now = 10
    times = JobTimes(lambda: 0, 0, lambda: now)
    times.joining_since = 3
    for seconds in (60, 2, 2):
        times.begin_step()
        now += seconds
        times.end_step(2)
    assert times.report().elapsed_s == 7 + 4


def test_a_steps_time_leaves_out_its_exchange(monkeypatch):
    now = 0
    monkeypatch.setattr(step_clock, "time", SimpleNamespace(monotonic=lambda: now))
    clock = step_clock.StepClock([])
    clock.begin(is_compared=False)
    now = 5
    clock.end(8, excluded_s=1)
    assert list(clock.read()) == [(8, 4)]


def test_only_a_long_marked_step_has_paused():
    now = 0
    times = JobTimes(lambda: int(now), 0, lambda: now)
    for seconds in (9, 1.5, 8, 1):
        times.mark_step()
        now += seconds
        times.end_step(1)
    assert (times.report().pauses, times.report().script_s) == (1, 7)
