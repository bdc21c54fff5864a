"""A draw serves the machines of one launch, and no later experiment."""

import pytest

from anabranch.host.scheduler.records import JobRecord
from anabranch.host.scheduler.seeds import Draws, repeated_draw
from anabranch.queue.protocol.host import AssignmentRequest, Outline


def outline(draw, **more):
    return Outline(steps=1, batch=1, draw=draw, **more)


def job(number, draw, state="training", **more):
    return JobRecord(number=number, state=state, outlines=[outline(draw)], **more)


def spent(draws, jobs, present=""):
    return draws.notice(jobs, set(present), "", has_workers=False).spent_draws


@pytest.mark.parametrize(
    ("jobs", "expected"),
    [
        ([job(1, 5)], []),
        ([job(1, 5, "stopped")], []),
        ([job(1, 5, "finished")], [5]),
        ([job(1, 5, "finished"), job(2, 5)], []),
        ([job(1, 5, closed=True, interrupted=True), job(2, 6, "finished")], [6]),
        ([job(1, 5, "stopped", closed=True), job(2, 6)], [5]),
    ],
)
def test_a_draw_is_kept_while_its_latest_job_can_go_on(jobs, expected):
    assert spent(Draws(), jobs) == expected


def test_a_draw_is_kept_between_two_stages_until_a_program_ends():
    draws = Draws()
    for launch in "abc":
        draws.note_join(5, 1, launch)
    assert spent(draws, [job(1, 5)], present="ab") == [], "c was preempted"
    assert spent(draws, [job(1, 5, "finished")], present="ab") == []
    assert spent(draws, [job(1, 5, "finished")], present="b") == [5]


def test_a_draw_that_has_only_fetched_a_result_is_spent_too():
    draws = Draws()
    draws.note_join(6, 1, "a")
    assert sorted(spent(draws, [job(1, 5, "finished")])) == [5, 6]


def test_another_experiment_with_the_same_draw_is_warned():
    def warning(its_outline, **more):
        return repeated_draw(AssignmentRequest(outline=its_outline, member="a", **more), [job(1, 5), job(2, 6)])

    assert "job 1" in warning(outline(5))
    assert warning(outline(7)) == warning(outline(5), joined=[1]) == warning(outline(5, own_data=True)) == ""
