"""Which job a script belongs to."""

import pytest
import torch

from anabranch.engines.history import JobHistory
from anabranch.host.scheduler import assignment
from anabranch.host.scheduler.assignment import Comparisons, HostSituation, decide
from anabranch.host.scheduler.records import JobRecord
from anabranch.identity.disclosure.outlines import sealed
from anabranch.queue.protocol.host import VISIT_BYTES, AssignmentRequest, Visit
from tests.identity.outlines import ROWS, changed, fine_tuned, network, outline, unsealed, usual_outline

IDLE = HostSituation("running", has_trained=True)
RUNNING, FINISHED = HostSituation("running", busy=True, has_trained=True), HostSituation("finished", has_trained=True)


def job(number, *outlines, state="finished", **more):
    return JobRecord(number=number, state=state, outlines=list(outlines), **more)


def ask(ours, jobs, now, **request):
    decision = decide(AssignmentRequest(outline=ours, member="a", **request), jobs, now)
    return decision.action, decision.job


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"rate": 0.02}, "learning rate is 0.02 here and 0.01 in job 1"),
        ({"steps": 101}, "the length is 101 steps here and 100 in job 1"),
        ({"batch": 16, "steps": 50}, "the batch is 16 here and 8 in job 1"),
        ({"seed": 7}, "seed is 7 here and 0 in job 1"),
        ({"rows": ROWS[:100]}, "the dataset is 100 examples here and 200 examples in job 1"),
        (
            {"rows": [*ROWS[:30], *ROWS[30:50][::-1], *ROWS[50:]]},
            "the dataset has the same rows in another order than in job 1",
        ),
        ({"rows": [*ROWS[:199], ROWS[0]]}, "the dataset has other values than that of job 1"),
        ({"model": network(width=16)}, "the model has other tensors: 130 trained parameters here and 258 in job 1"),
        ({"model": fine_tuned()}, "the initial weights are not those of job 1, as in 0.weight"),
        ({"after": 1}, "it is the script's next stage after job 1"),
    ],
)
def test_a_difference_starts_the_next_job_and_is_named(change, said):
    decision = decide(AssignmentRequest(outline=outline(**change), member="a"), [job(1, usual_outline())], FINISHED)
    assert (decision.action, decision.says) == ("next", said)


def test_a_running_job_is_not_joined_with_another_length_or_batch():
    jobs = [job(1, usual_outline(), state="training")]
    assert ask(outline(steps=200), jobs, RUNNING) == ask(outline(batch=4), jobs, RUNNING) == ("refuse", 0)
    assert ask(outline(batch=4, accumulation=2), jobs, RUNNING) == ("join", 1)


def test_another_experiment_is_refused_or_waits_while_a_job_runs():
    jobs, other = [job(1, usual_outline(), state="training")], outline(rate=0.02, words="--lr 0.02")
    assert ask(other, jobs, RUNNING)[0] == "refuse"
    assert ask(other, jobs, HostSituation("running", busy=True, has_trained=True, stays=True))[0] == "wait"
    assert ask(other, jobs, RUNNING, allows_differences=True) == ("join", 1)
    assert ask(other, jobs, HostSituation("finished", busy=True))[0] == "wait", "its workers still load the result"
    assert ask(other, jobs, HostSituation("unused"))[0] == "next", "the first script failed before its first step"


STAYING = HostSituation("running", busy=True, has_trained=True, stays=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "remedy"),
    [
        ({"rows": ROWS[::-1]}, "same rows in another order than in job 1. Sort the list of files"),
        ({"rows": [(x, 199 - label) for x, label in ROWS]}, "Workers need the same data in the same order"),
        ({"model": fine_tuned()}, "Workers need the same model"),
    ],
)
def test_the_same_command_with_other_data_or_weights_stops_at_once_and_others_queue(change, remedy):
    def decision(words="--x 1", **request):
        ours, theirs = outline(words=words, environment={"NODE": "b"}, **change), outline(words="--x 1")
        return decide(
            AssignmentRequest(outline=ours, member="b", **request), [job(1, theirs, state="training")], STAYING
        )

    assert (decision().action, remedy in decision().says) == ("refuse", True)
    queued = decision("--x 2"), decision(again=True), decision(joined=[1])
    assert [one.action for one in queued] == ["wait"] * 3
    assert not [one for one in (decision(), *queued) if "--job" in one.says]


def test_a_machine_that_has_skipped_the_first_fold_joins_the_second():
    jobs = [job(1, outline(rows=ROWS[:100])), job(2, outline(rows=ROWS[100:], after=1), state="training")]
    assert ask(outline(rows=ROWS[100:]), jobs, STAYING) == ask(outline(network(1), ROWS[100:]), jobs, STAYING)
    assert ask(outline(rows=ROWS[100:]), jobs, STAYING) == ("join", 2)
    assert ask(outline(rows=ROWS[100:], holds={"a callback": {"weight": 1}}), jobs, STAYING)[0] == "wait"


def test_the_workers_of_one_group_are_told_apart_only_on_evidence():
    def task(number, group="an array", **more):
        return changed(outline(environment={"TASK": number}, group=group, **more), unchecked=["the whole stream"])

    running, finished = [job(1, task("0"), state="training")], [job(1, task("0"))]
    assert ask(task("1"), running, STAYING) == ask(task("1"), finished, FINISHED, first_job=2) == ("join", 1)
    assert ask(task("1", "another"), running, STAYING)[0] == "wait"
    assert ask(task("1", model=network(1)), running, STAYING)[0] == "wait", "the variable has seeded the weights"
    assert ask(task("1", words="--repeat 2"), finished, FINISHED, first_job=2)[0] == "next"


@pytest.mark.parametrize(("seeds_its_model", "action"), [(False, "join"), (True, "wait")])
def test_an_argument_that_has_seeded_the_model_divides_a_group(seeds_its_model, action):
    first, second = (
        outline(network(n), words=f"--run {n}", group="an array", draw=n, seeds_its_model=seeds_its_model)
        for n in (1, 2)
    )
    assert ask(second, [job(1, first, state="training")], STAYING)[0] == action


def test_a_waiting_script_is_compared_with_each_job_once(monkeypatch):
    compared, compare = [], assignment.differences
    monkeypatch.setattr(assignment, "differences", lambda *both: compared.append(both[2]) or compare(*both))
    jobs, request = (
        [job(1, usual_outline()), job(2, outline(steps=7))],
        AssignmentRequest(outline=outline(rate=0.5), member="a"),
    )
    comparisons = Comparisons(request)
    for _ in range(3):
        decide(request, jobs, STAYING, comparisons)
    assert compared == ["job 1", "job 2"]


def test_what_could_not_be_compared_is_a_difference_only_for_a_job_that_had_finished():
    sampled = changed(usual_outline(), unchecked=["every example"])
    assert (
        ask(sampled, [job(1, sampled)], FINISHED, first_job=1) == ask(sampled, [job(1, sampled)], IDLE) == ("join", 1)
    )
    assert ask(sampled, [job(1, sampled)], FINISHED, first_job=2) == ("next", 0)


def test_a_job_without_workers_gives_way_and_is_continued_once():
    first, other = usual_outline(), outline(rate=0.02)
    assert ask(other, [job(1, first)], IDLE) == ask(first, [job(1, first)], IDLE, again=True) == ("next", 0)
    jobs = [job(1, first, state="stopped", interrupted=True), job(2, other)]
    assert ask(first, jobs, FINISHED) == ask(first, jobs, IDLE) == ("next", 1)
    assert ask(first, jobs, RUNNING)[0] == "wait"
    assert ask(first, jobs, FINISHED, again=True) == ("next", 0)
    assert ask(first, [*jobs, job(3, first, continues=1)], RUNNING, first_job=1) == ("join", 3)


@pytest.mark.parametrize(
    ("takes_over", "has_past", "action"), [(True, True, "join"), (True, False, "next"), (False, True, "next")]
)
def test_a_loop_takes_over_only_a_job_whose_past_the_host_has(takes_over, has_past, action):
    jobs = [job(1, usual_outline(), state="training")]
    left = HostSituation("running", has_trained=True, has_past=has_past)
    assert ask(usual_outline(), jobs, left, again=True, takes_over=takes_over)[0] == action


def test_a_launch_that_repeats_a_training_takes_the_fleets_jobs_in_order_and_none_twice():
    jobs = [job(1, usual_outline()), job(2, changed(usual_outline(), follows=1))]
    answers = [
        ask(usual_outline(), jobs, FINISHED, first_job=2, again=True, finished=had) for had in ([], [1], [1, 2])
    ]
    assert answers == [("join", 1), ("join", 2), ("next", 0)]


def test_the_user_can_choose_a_job_and_that_does_not_mislead_later_scripts():
    other = outline(rate=0.02)
    jobs = [job(1, usual_outline(), changed(other, forced=True))]
    assert [ask(other, jobs, FINISHED, job=number) for number in (0, 1, 2)] == [
        ("next", 0),
        ("join", 1),
        ("refuse", 0),
    ]


def test_one_command_that_draws_other_settings_on_each_machine_is_told_to_seed_them():
    jobs, now = [job(1, usual_outline())], HostSituation("running", busy=True, stays=True)
    assert "seed the search" in decide(AssignmentRequest(outline=outline(rate=0.02), member="a"), jobs, now).says
    assert ask(outline(rate=0.02), jobs, now, joined=[1])[0] == "wait", "it has pruned that trial before the others"


def test_the_trial_after_a_pruned_one_never_continues_it():
    pruned, following = (outline(after=1, holds={"a callback": {"weight": weight}}) for weight in (1, 2))
    history, jobs = JobHistory(), [job(1, usual_outline()), job(2, pruned)]
    history.note_join(2, pruned)
    assert ask(following, jobs, IDLE, left=history.left_for(following)) == ("next", 0)
    assert ask(pruned, jobs, IDLE, left=history.left_for(pruned)) == ("join", 2), "a notebook runs its cells again"


def test_a_job_of_release_0_7_is_handed_out_only_to_a_script_with_nothing_that_it_did_not_record():
    plain = unsealed()
    older = changed(plain, revision=0, code={}, held={}, data={"content": plain.data["content"]}, sketches={})
    jobs, with_more = [job(1, sealed(older))], outline(environment={"PENALTY": "1"})
    assert ask(usual_outline(), jobs, FINISHED) == ask(with_more, jobs, IDLE) == ("join", 1)
    assert ask(with_more, jobs, FINISHED) == ask(outline(words="--x"), jobs, FINISHED) == ("next", 0)
    assert ask(outline(rows=ROWS[::-1]), jobs, IDLE) == ("next", 0)


def test_again_trains_once_more_however_many_machines_pass_it():
    jobs = [job(1, usual_outline())]
    assert ask(usual_outline(), jobs, FINISHED, first_job=2) == ("join", 1)
    assert ask(usual_outline(), jobs, FINISHED, first_job=2, again=True)[0] == "next"
    assert ask(usual_outline(), [*jobs, job(2, usual_outline())], FINISHED, first_job=2, again=True) == ("join", 2)


def test_a_restart_with_again_passes_through_the_stages_of_the_running_job():
    jobs = [
        job(1, usual_outline()),
        job(2, outline(after=1)),
        job(3, usual_outline()),
        job(4, outline(after=3), state="training"),
    ]
    assert ask(usual_outline(), jobs, RUNNING, first_job=4, again=True) == ("join", 3)
    assert ask(outline(after=3), jobs, RUNNING, first_job=4, again=True) == ("join", 4)


def test_a_lagging_machine_of_a_sweep_gets_the_job_that_it_asks_for():
    jobs = [job(1, usual_outline()), job(2, outline(steps=200), state="training")]
    assert ask(usual_outline(), jobs, RUNNING, first_job=1) == ("join", 1)


def test_a_stopped_job_is_not_a_result():
    jobs = [job(1, usual_outline(), state="stopped"), job(2, outline(rate=0.02))]
    assert ask(usual_outline(), jobs, FINISHED)[0] == "next"


def test_a_finished_job_of_an_earlier_release_is_told_by_its_length():
    now = HostSituation("finished", has_trained=True, steps=100, items=800)
    assert ask(usual_outline(), [job(1)], now) == ("join", 1)
    assert ask(outline(steps=200), [job(1)], now)[0] == ask(usual_outline(), [job(1)], now, again=True)[0] == "next"


@pytest.mark.slow
def test_the_outline_of_a_deep_model_fits_into_a_visit():
    model = torch.nn.Sequential(*(torch.nn.Linear(8, 8).requires_grad_(bool(n % 2)) for n in range(2000)))
    visit = Visit(request=AssignmentRequest(outline=outline(model), member="a"))
    assert len(visit.model_dump_json()) < VISIT_BYTES / 32
