"""Loops that a job cannot follow stop with a remedy, instead of training another model."""

import ast
from pathlib import Path

import pytest
import torch
from torch.optim import lr_scheduler

import anabranch
from anabranch.errors import UsageError
from anabranch.frontends.share_loop.guards import own_counts
from tests.support.training.scripted_run import parts, train


def draws_with_its_own_generator(model, optimizer, _):
    generator = torch.Generator()
    anabranch.share(model, optimizer, lambda: torch.rand(1, generator=generator), steps=8)


def accumulates_by_its_own_index(model, optimizer, loader):
    job = anabranch.share(model, optimizer, loader, epochs=2, accumulation=2)
    for _ in job.epochs():
        list(enumerate(job.batches()))


def accumulates_without_saying_so(model, optimizer, loader):
    job = anabranch.share(model, optimizer, loader, epochs=2)
    for _ in job.epochs():
        for batch in job.batches():
            model(batch).sum().backward()


def steps_at_the_first_micro_batch(model, optimizer, loader):
    job = anabranch.share(model, optimizer, loader, epochs=2, accumulation=2)
    for _ in job.epochs():
        for _, batch in job.batches(numbered=True):
            train(model, optimizer, batch)


def reads_ahead(model, optimizer, loader):
    job = anabranch.share(model, optimizer, loader, epochs=2)
    for _ in job.epochs():
        for batch in list(job.batches()):
            train(model, optimizer, batch)


def steps_another_optimizer(model, optimizer, loader):
    job, other = anabranch.share(model, optimizer, loader, epochs=2), torch.optim.SGD(model.parameters())
    for _ in job.epochs():
        for batch in job.batches():
            train(model, other, batch)


def steps_its_scheduler_now_and_then(model, optimizer, loader):
    scheduler = lr_scheduler.StepLR(optimizer, 1)
    job = anabranch.share(model, optimizer, loader, steps=8, scheduler=scheduler)
    for step in job.steps():
        train(model, optimizer, *job.batches())
        if step % 3 == 2:
            scheduler.step()


def has_plateaus_without_an_interval(model, optimizer, loader):
    scheduler = lr_scheduler.ReduceLROnPlateau(optimizer)
    job = anabranch.share(model, optimizer, loader, steps=8, scheduler=scheduler)
    for _ in job.steps():
        train(model, optimizer, *job.batches())
        scheduler.step(1.0)


def cuts_its_epochs_short(model, optimizer, loader):
    job = anabranch.share(model, optimizer, loader, epochs=2)
    for _ in job.epochs():
        for batch in job.batches():
            train(model, optimizer, batch)
            break


def counts_its_own_steps(model, optimizer, loader):
    job, steps = anabranch.share(model, optimizer, loader, epochs=2), 0
    for _ in job.epochs():
        for batch in job.batches():
            train(model, optimizer, batch)
            if (steps := steps + 1) == job.total_steps:
                break


@pytest.mark.parametrize(
    ("script", "remedy"),
    [
        (draws_with_its_own_generator, "draw with torch.randint"),
        (accumulates_by_its_own_index, "numbered=True"),
        (accumulates_without_saying_so, "step 0 has ended without an optimizer step.*accumulation="),
        (steps_at_the_first_micro_batch, "before the step's last micro-batch"),
        (reads_ahead, "do not read job.batches.. ahead"),
        (steps_another_optimizer, "the optimizer that the loop steps"),
        (steps_its_scheduler_now_and_then, "called 1 times in step 2.*SequentialLR"),
        (has_plateaus_without_an_interval, "every="),
        (cuts_its_epochs_short, "shorten the loader"),
        (counts_its_own_steps, "replace the script's step counter by job.step"),
    ],
)
def test_the_script_stops_without_ending_the_job(scripted, script, remedy):
    run = scripted(sorted([*range(8)] * 2))
    with pytest.raises(UsageError, match=remedy):
        script(*parts())
    assert run.stopped_at is None
    assert "done" not in run.closed


@pytest.mark.parametrize(
    ("advanced", "counters", "last"),
    [
        (lambda beta, _: beta + 0.01, ["`beta`"], 0.58),
        (lambda beta, _: beta * 0.9, ["`beta`"], 0.5 * 0.9**8),
        (lambda _, step: 0.5 + 0.01 * step, [], 0.57),
        (lambda beta, step: beta + 1 / (3 + step**3), [], None),
    ],
    ids=["a ramp", "a decay", "by the job's step", "a sum of losses"],
)
def test_a_value_that_follows_the_workers_own_passes_leaves_the_job_to_one(scripted, advanced, counters, last):
    run = scripted(range(8), company=False)
    model, optimizer, loader = parts()
    job = anabranch.share(model, optimizer, loader, steps=8)
    beta = 0.5
    for step in job.steps():
        beta = advanced(beta, step)
        train(model, optimizer, *job.batches())
    assert run.counters == counters
    assert last is None or beta == pytest.approx(last), "the rehearsal has left no trace"


@pytest.mark.parametrize(
    ("code", "counters"),
    [
        ("weight = min(1, passes / 1000); loss = error + weight * penalty; loss.backward()", ["`passes`"]),
        ("if passes > 500:\n    loss += penalty\nscaler.scale(loss).backward()", ["`passes`"]),
        ("if passes % 10 == 0:\n    loss += penalty\nloss.backward(); speed = passes / seconds", []),
    ],
)
def test_a_whole_number_counts_only_if_the_loss_is_computed_from_it(scripted, monkeypatch, code, counters):
    monkeypatch.setattr(own_counts, "trees_with", lambda _: [ast.parse(f"passes += 1\n{code}")])
    run = scripted(range(8), company=False)
    model, optimizer, loader = parts()
    job = anabranch.share(model, optimizer, loader, steps=8)
    passes = 0
    for _ in job.steps():
        passes += 1
        train(model, optimizer, *job.batches())
    assert (run.counters, passes) == (counters, 8)


def test_a_logged_rate_is_no_count_of_the_workers_own(scripted):
    run = scripted(range(8))
    model, optimizer, loader = parts()
    scheduler = lr_scheduler.LambdaLR(optimizer, lambda step: (step + 1) / 100)
    job = anabranch.share(model, optimizer, loader, steps=8, scheduler=scheduler)
    for _ in job.steps():
        rate = scheduler.get_last_lr()[0]
        train(model, optimizer, *job.batches())
        scheduler.step()
    assert (run.counters, rate) == ([], pytest.approx(0.08))


def test_every_front_end_uses_only_the_public_members_of_its_worker():
    package = Path(anabranch.__file__).parent
    files = [*package.glob("frontends/**/*.py"), package / "engines/job_worker/job.py"]
    members = {
        (path.name, node.attr)
        for path in files
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute) and ast.unparse(node.value).endswith(("worker", "job"))
    }
    assert {"shared_training.py", "launched.py", "job.py"} <= {name for name, _ in members}
    assert [member for member in members if member[1].startswith("_")] == []
