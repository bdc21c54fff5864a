"""Which job a script belongs to."""

import pytest
import torch
from torch.utils.data import DataLoader, Subset

from anabranch.commands.host.assignment import Situation, decide
from anabranch.commands.host.matching import differences
from anabranch.commands.host.records import JobRecord
from anabranch.queue.protocol.host import VISIT_BYTES, Request, Visit
from anabranch.workers.job.admission import Script
from anabranch.workers.job.outline import outline_of, portable

ROWS = [(torch.full((3,), float(number)), number) for number in range(200)]
RUNNING, FINISHED = Situation("running", busy=True, has_trained=True), Situation("finished", has_trained=True)


def network(seed=0, width=32):
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(3, width), torch.nn.LayerNorm(width), torch.nn.Linear(width, 2))


def outline(model=None, rows=ROWS, batch=8, steps=100, rate=0.01, after=0, **script):
    model = model or network()
    optimizer = torch.optim.AdamW(model.parameters(), rate)
    return outline_of(Script(DataLoader(rows, batch), steps, **script), model, [optimizer], after)


def kinds(ours, theirs=None):
    return [one.kind for one in differences(ours, theirs or outline(), 1)]


def fine_tuned(by=0.02):
    model = network()
    with torch.no_grad():
        model[0].weight.mul_(1 + by * torch.randn_like(model[0].weight))
    return model


def job(number, *outlines, state="finished"):
    return JobRecord(number=number, state=state, outlines=list(outlines))


def ask(ours, jobs, now, **request):
    decision = decide(Request(outline=ours, member="a", **request), jobs, now)
    return decision.action, decision.job


@pytest.mark.parametrize(
    ("changed", "said"),
    [
        ({"rate": 0.02}, "learning rate is 0.02 here and 0.01 in job 1"),
        ({"steps": 101}, "the length is 101 steps here and 100 in job 1"),
        ({"batch": 16, "steps": 50}, "the batch is 16 here and 8 in job 1"),
        ({"seed": 7}, "seed is 7 here and 0 in job 1"),
        ({"rows": ROWS[:100]}, "the dataset is 100 examples here and 200 examples in job 1"),
        ({"rows": [*ROWS[:30], *ROWS[30:50][::-1], *ROWS[50:]]}, "the dataset is another one than that of job 1"),
        ({"model": network(width=16)}, "the model has other tensors: 130 trained parameters here and 258 in job 1"),
        ({"model": fine_tuned()}, "the initial weights are not those of job 1, as in 0.weight"),
        ({"after": 1}, "it is the script's next stage after job 1"),
    ],
)
def test_a_difference_starts_the_next_job_and_is_named(changed, said):
    decision = decide(Request(outline=outline(**changed), member="a"), [job(1, outline())], FINISHED)
    assert (decision.action, decision.says) == ("next", said)


def test_another_split_is_another_dataset():
    one, other = (outline(rows=Subset(ROWS, [n for n in range(200) if n != left])) for left in (40, 41))
    assert kinds(one, other) == ["refused"]


def test_the_rates_and_decays_of_parameter_groups_count():
    def grouped(**second):
        model = network()
        groups = [{"params": model[0].parameters(), "lr": 0.001}, {"params": model[2].parameters(), **second}]
        return outline_of(Script(DataLoader(ROWS, 8), 100), model, [torch.optim.SGD(groups, 0.1)], 0)

    assert [one.text for one in differences(grouped(lr=0.2, weight_decay=0.5), grouped(), 1)] == [
        "weight decay is 0.5 here and 0 in job 1",
        "learning rate per group is 0.001, 0.2 here and 0.001, 0.1 in job 1",
    ]


def test_the_options_of_a_loss_count_and_those_of_a_machine_do_not():
    options = {"beta": 0.1, "loss_type": "sigmoid", "dataset_num_proc": 8, "data_dir": "x", "where": "/mnt/a"}
    assert portable(options) == {"beta": "0.1", "loss_type": "sigmoid"}
    assert kinds(outline(options={"beta": "0.5"}), outline(options={"beta": "0.1"})) == ["experiment"]


def test_no_unseeded_initialization_is_taken_for_another_model():
    first = outline()
    assert [seed for seed in range(1, 300) if kinds(outline(network(seed)), first)] == []


@pytest.mark.parametrize("precision", [torch.bfloat16, torch.float16])
def test_weights_that_are_loaded_in_half_precision_are_the_same(precision):
    assert kinds(outline(network().to(precision))) == []


@pytest.mark.parametrize("steps", [100, 50], ids=["max_steps", "epochs"])
def test_another_number_of_gpus_is_no_difference(steps):
    assert kinds(outline(batch=16, steps=steps, devices=2)) == []


def test_a_checkpoint_has_other_weights_and_still_belongs_to_its_job():
    assert kinds(outline(fine_tuned(), start=40)) == []


def test_a_running_job_is_followed_with_another_length_or_batch():
    jobs = [job(1, outline(), state="training")]
    assert ask(outline(steps=200), jobs, RUNNING) == ask(outline(batch=4), jobs, RUNNING) == ("join", 1)


def test_another_experiment_is_refused_or_waits_while_a_job_runs():
    jobs, other = [job(1, outline(), state="training")], outline(rate=0.02)
    assert ask(other, jobs, RUNNING)[0] == "refuse"
    assert ask(other, jobs, Situation("running", busy=True, has_trained=True, stays=True))[0] == "wait"
    assert ask(other, jobs, RUNNING, allows_differences=True) == ("join", 1)
    assert ask(other, jobs, Situation("finished", busy=True))[0] == "wait", "its workers still load the result"
    assert ask(other, jobs, Situation("unused"))[0] == "next", "the first script failed before its first step"


def test_a_machine_with_a_smaller_batch_that_was_launched_in_time_gets_the_result():
    jobs, small = [job(1, outline())], outline(batch=4, steps=200)
    assert ask(small, jobs, FINISHED, first_job=1) == ("join", 1)
    assert ask(small, jobs, FINISHED, first_job=2)[0] == "next"


def test_again_trains_once_more_however_many_machines_pass_it():
    jobs = [job(1, outline())]
    assert ask(outline(), jobs, FINISHED, first_job=2) == ("join", 1)
    assert ask(outline(), jobs, FINISHED, first_job=2, again=True)[0] == "next"
    assert ask(outline(), [*jobs, job(2, outline())], FINISHED, first_job=2, again=True) == ("join", 2)


def test_a_restart_with_again_passes_through_the_stages_of_the_running_job():
    jobs = [
        job(1, outline()),
        job(2, outline(after=1)),
        job(3, outline()),
        job(4, outline(after=3), state="training"),
    ]
    assert ask(outline(), jobs, RUNNING, first_job=4, again=True) == ("join", 3)
    assert ask(outline(after=3), jobs, RUNNING, first_job=4, again=True) == ("join", 4)


def test_a_lagging_machine_of_a_sweep_gets_the_job_that_it_asks_for():
    jobs = [job(1, outline()), job(2, outline(steps=200), state="training")]
    assert ask(outline(), jobs, RUNNING, first_job=1) == ("join", 1)


def test_a_stopped_job_is_not_a_result():
    jobs = [job(1, outline(), state="stopped"), job(2, outline(rate=0.02))]
    assert ask(outline(), jobs, FINISHED)[0] == "next"


def test_a_finished_job_of_an_earlier_release_is_told_by_its_length():
    now = Situation("finished", has_trained=True, steps=100, items=800)
    assert ask(outline(), [job(1)], now) == ("join", 1)
    assert ask(outline(steps=200), [job(1)], now)[0] == ask(outline(), [job(1)], now, again=True)[0] == "next"


def test_a_script_with_other_arguments_is_told_that_they_were_not_compared(monkeypatch):
    jobs = [job(1, outline())]
    monkeypatch.setattr("sys.argv", ["train.py", "--token", "secret"])
    request = Request(outline=outline(), member="a")
    assert "although the script's arguments differ" in decide(request, jobs, FINISHED).says
    assert "secret" not in request.model_dump_json()


def test_the_outline_of_a_deep_model_fits_into_a_visit():
    model = torch.nn.Sequential(*(torch.nn.Linear(8, 8).requires_grad_(bool(n % 2)) for n in range(2000)))
    visit = Visit(request=Request(outline=outline(model), member="a"))
    assert len(visit.model_dump_json()) < VISIT_BYTES / 8
