"""What reaches a worker that has missed steps, where the generated loops do not show it."""

import copy
import re
import runpy
import time
import zlib
from contextlib import suppress
from pathlib import Path

import pytest
import torch
from torch.optim import lr_scheduler

import anabranch
from anabranch.errors import UsageError
from anabranch.queue.protocol.messages import pack
from tests.support.training.scripted_run import FINAL, LeftError, parts, train
from tests.support.wait import wait_until_sync
from tests.support.zygote import ROOT

UNDECLARED_LOOP = """\
job, best = anabranch.share(model, optimizer, loader, epochs=5), float("inf")
for epoch in job.epochs():
    if epoch == 2:
        optimizer.param_groups[0]["lr"] /= 10
    for batch in job.batches():
        train(model, optimizer, batch)
    loss = job.agree(evaluate(model))
    job.report(loss)
    if loss < best:
        best, kept = loss, copy.deepcopy(model.state_dict())
model.load_state_dict(kept)
"""


def epoch_of(job, model, optimizer):
    for batch in job.batches():
        train(model, optimizer, batch)


def first_half(scripted, script, *arguments, then="killed"):
    run = scripted(range(9), then=then)
    with suppress(LeftError):
        script(*arguments)
    return run.facts


def test_a_late_worker_gets_a_lowered_rate_and_best_weights_that_are_not_declared(scripted):
    def script():
        torch.manual_seed(0)
        names = dict(zip(("model", "optimizer", "loader"), parts(), strict=True))
        names |= {"anabranch": anabranch, "copy": copy, "train": train, "evaluate": lambda _: abs(names["epoch"] - 1)}
        eval(compile(UNDECLARED_LOOP, "loop.py", "exec"), names)
        return names["optimizer"].param_groups[0]["lr"], names["model"].weight.item()

    alone, first = script(), scripted(range(13), then="preempted")
    with suppress(LeftError):
        script()
    scripted(range(13, 20), first.facts)
    assert script() == alone


def test_the_late_worker_in_the_manual_has_the_declared_state(scripted):
    code = re.findall(r"```python\n(.*?)```", (ROOT / "docs/guides/training-loop.md").read_text(), re.DOTALL)[1]

    def script():
        names = dict(zip(("model", "optimizer", "loader"), parts(), strict=True))
        names |= {"anabranch": anabranch, "train": train, "evaluate": lambda _: abs(names["epoch"] - 1)}
        eval(compile(code, "training-loop.md", "exec"), names)
        return names["best"].state_dict()

    scripted(range(9, 20), first_half(scripted, script))
    assert script() == {"loss": 0, "epoch": 1}


class Shards(torch.utils.data.Dataset):
    number, cache = -1, None

    def __getitem__(self, number):
        if number != self.number:
            self.number, self.cache = number, torch.full((2,), number)
        return self.cache[0].item()


def test_a_joiner_keeps_what_belongs_to_its_machine(scripted):
    def script(device):
        model, optimizer, loader = parts()
        job, shards = anabranch.share(model, optimizer, loader, epochs=4), Shards()
        started, path, batches, total = 0.0, "own/file", [], torch.tensor(0.0)
        for epoch in job.epochs():
            epoch_of(job, model, optimizer)
            total += shards[1]
            if epoch == 0:
                started, path, batches = time.monotonic() - 1e-7, "another/file", [1, 2, 3]
        return device, started, path, batches, total

    scripted(range(9, 16), first_half(scripted, script, 0))
    assert script(1) == (1, 0.0, "own/file", [], 4)


def after_a_record(scripted, own, keys, action, value, old=None):
    """Return a joiner's variable, after it has replayed a record with this change below it."""
    run, (model, optimizer, loader) = scripted(range(4, 8)), parts()
    changes = [[["local", "own", *keys], action, value, old], [["local", "phase"], "set", "tuning", None]]
    run.propose("passed epoch 0", [[], {}, zlib.compress(pack({"values": changes}))])
    del keys, action, value, old, changes  # The search would find these too.
    job, phase = anabranch.share(model, optimizer, loader, epochs=2), "warm"
    for _ in job.epochs():
        epoch_of(job, model, optimizer)
    assert phase == "tuning", "the record was replayed"
    return own


class Tools:
    script = "/own/eval.py"

    def __init__(self):
        self.folder = "/own"

    def __eq__(self, other):
        return vars(self) == vars(other)


COMMAND = ["python", "/own/eval.py"]
SHARED = {"folder": "/own"}
FORGED = {
    "a path for a word": ("own", [], "set", "a b/c"),
    "a word for a path": ("own/folder", [], "set", "elsewhere"),
    "nothing for a path object": (Path("own"), [], "set", None),
    "a word for a path in bytes": (b"/own", [], "set", "elsewhere"),
    "a list for a command": (COMMAND, [], "set", ["list", "other"]),
    "a tuple for a command": (tuple(COMMAND), [], "set", ["tuple", "other"]),
    "a word for a command": (COMMAND, [], "set", "other"),
    "nothing for a command": (COMMAND, [], "set", None),
    "a further argument": (COMMAND, [], "append", "other", 2),
    "a further command": ([COMMAND], [], "append", ["list", "other"], 1),
    "the program of a command": (["python", Path("eval.py")], [0], "set", "other"),
    "a command of words": (["sh", "evaluate"], [], "replace", ["list", "other"], ["list", "sh", "evaluate"]),
    "a word for a list of words": (["missing_program", "evaluate"], [], "set", "other"),
    "a path in a new list": (None, [], "set", ["list", "/other"]),
    "a dictionary with a command": ({"run": COMMAND}, [], "set", ["dict", "run", ["list", "other"]]),
    "a number for a dictionary": ({"run": {"in": "/own"}}, [], "set", 1),
    "a command in a dictionary": ({"run": COMMAND}, ["run"], "set", ["list", "other"]),
    "a path in a large dictionary": (dict.fromkeys(range(300), "/own"), [7], "set", "elsewhere"),
    "a path under a second name": ({"a": SHARED, "b": SHARED}, ["b", "folder"], "set", "elsewhere"),
    "a path as a new key": ({}, ["/other"], "set", 1),
    "a path as a key of a new dictionary": (None, [], "set", ["dict", "../other", 1]),
    "a path of an object": (Tools(), ["folder"], "set", "elsewhere"),
    "a path of a class": (Tools(), ["script"], "set", "elsewhere"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FORGED)
def test_a_record_cannot_set_a_path_or_a_command(scripted, name):
    own, *change = FORGED[name]
    assert after_a_record(scripted, copy.deepcopy(own), *change) == own


@pytest.mark.parametrize(
    ("own", "change", "expected"),
    [
        ({"folder": "/own", "stage": "warm"}, (["stage"], "set", "cool"), {"folder": "/own", "stage": "cool"}),
        (["warm"], ([], "append", "cool", 1), ["warm", "cool"]),
        ({}, (["val/loss"], "set", 0.5), {"val/loss": 0.5}),
        ((1, 2), ([], "set", None), None),
    ],
)
def test_a_record_still_sets_the_values_beside_a_path(scripted, own, change, expected):
    assert after_a_record(scripted, copy.deepcopy(own), *change) == expected


@pytest.mark.parametrize(("name", "is_created"), [("best", True), ("unknown", False), ("min", False)])
def test_a_record_creates_only_the_variables_that_the_loop_assigns(scripted, tmp_path, name, is_created):
    (script := tmp_path / "train.py").write_text(
        "job = anabranch.share(model, optimizer, loader, epochs=2)\n"
        "for epoch in job.epochs():\n"
        "    epoch_of(job, model, optimizer)\n"
        "    if epoch == 0:\n"
        "        best = min(1, unknown)\n"
    )
    run, names = scripted(range(4, 8)), dict(zip(("model", "optimizer", "loader"), parts(), strict=True))
    run.propose("passed epoch 0", [[], {}, zlib.compress(pack({"values": [[["global", name], "set", 1, None]]}))])
    assert (name in runpy.run_path(script, names | {"anabranch": anabranch, "epoch_of": epoch_of})) == is_created


def test_a_record_of_an_earlier_release_is_replayed(scripted):
    run, (model, optimizer, loader), state = scripted(range(4, 8)), parts(), {}
    run.facts.values |= {
        "passed epoch 0": pack([[[0, [], {}]], {"best": 2}]),
        "schedulers that count steps": pack([False]),
    }
    scheduler = lr_scheduler.ExponentialLR(optimizer, 0.5)
    job = anabranch.share(model, optimizer, loader, epochs=2, scheduler=scheduler, state=state)
    for epoch in job.epochs():
        assert (epoch, state, scheduler.get_last_lr()) == (1, {"best": 2}, [0.5])
        epoch_of(job, model, optimizer)


def test_a_worker_without_the_checkpoint_gets_the_plateau_from_which_the_job_was_resumed(scripted):
    def rates(resumed):
        model, optimizer, loader = parts()
        plateau, scores = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=1), [1, 2, 2, 2, 2, 2]
        for score in scores[:resumed]:
            plateau.step(score)
        job = anabranch.share(model, optimizer, loader, epochs=6, scheduler=plateau, start_epoch=resumed)
        seen = []
        for epoch in job.epochs():
            epoch_of(job, model, optimizer)
            seen.append((epoch, job.step, optimizer.param_groups[0]["lr"]))
            plateau.step(scores[epoch])
        return seen

    assert (alone := rates(4)) == rates(0)[4:] == [(4, 20, 0.5), (5, 24, 0.25)]
    first = scripted(range(16, 24), start=16)
    assert rates(4) == alone
    scripted(range(16, 24), first.facts, start=16)
    assert rates(0) == alone


@pytest.mark.parametrize(
    ("arguments", "remedy"),
    [({"start": 1}, "only one of them"), ({"data": iter([])}, "as start="), ({"start_epoch": -1}, "start_epoch")],
)
def test_an_epoch_to_resume_from_is_checked(arguments, remedy):
    model, optimizer, loader = parts()
    with pytest.raises(UsageError, match=remedy):
        anabranch.share(model, optimizer, **{"data": loader, "steps": 8, "start_epoch": 1} | arguments)


def test_the_run_knows_a_checkpoint_before_the_script_can_die_after_saving_it(scripted, tmp_path):
    run, (model, optimizer, loader) = scripted(range(12)), parts(batches=12)
    job = anabranch.share(model, optimizer, loader, epochs=1, every=5)
    for _ in job.epochs():
        for batch in job.batches():
            train(model, optimizer, batch)
            if job.step == 3:
                torch.save({}, tmp_path / "checkpoint")
            assert run.known(f"checkpoint at {job.step}") or job.step not in (3, 5, 10, 12)
    assert not run.known("checkpoint at 8")


@pytest.mark.parametrize("folder", ["shared", "empty", "outdated"])
def test_a_joiner_loads_the_best_file_only_if_it_is_the_jobs(scripted, tmp_path, folder):
    def script(path):
        model, optimizer, loader = parts()
        job = anabranch.share(model, optimizer, loader, epochs=4)
        for epoch in job.epochs():
            epoch_of(job, model, optimizer)
            if epoch < 2:
                torch.save(epoch, path)
        return torch.load(path)

    first, own = (tmp_path / f"output {name}" / "best.pt" for name in ("shared", folder))
    for path in {first, own}:
        path.parent.mkdir()
    scripted(range(9, 16), first_half(scripted, script, first))
    if folder == "outdated":
        torch.save(0, own)
    if folder == "shared":
        assert script(own) == 1
    else:
        with pytest.raises(UsageError, match=r"test_state.py:\d+ loads .* other workers saved best.pt"):
            script(own)


def keeps_its_first_epoch():
    torch.manual_seed(0)
    model, optimizer, loader = parts()
    job, kept = anabranch.share(model, optimizer, loader, epochs=4), copy.deepcopy(model.state_dict())
    for epoch in job.epochs():
        epoch_of(job, model, optimizer)
        if epoch == 0:
            kept = copy.deepcopy(model.state_dict())
        if epoch == 3:
            model.load_state_dict(kept)
    return model.weight.item()


def test_a_live_worker_answers_a_request_so_that_the_weights_outlive_it(scripted):
    alone, donor = keeps_its_first_epoch(), scripted(range(9), then="killed")
    donor.facts.append("request for tensors", [["local", "kept"], 4, 0, "another worker"])
    with suppress(LeftError):
        keeps_its_first_epoch()
    wait_until_sync(lambda: donor.facts.series("offer of tensors"), "the upload has ended")
    scripted(range(9, 16), donor.facts)
    assert keeps_its_first_epoch() == alone


def test_a_script_that_has_loaded_its_outdated_copy_ends_on_the_jobs(scripted):
    alone, first = keeps_its_first_epoch(), scripted(range(16))
    keeps_its_first_epoch()
    late = scripted(range(9, 16), first.facts)
    assert keeps_its_first_epoch() == alone
    assert [request[:2] for request in late.facts.series("request for tensors")] == [[["local", "kept"], 4]]


def test_weights_that_have_expired_stop_the_script_unless_differences_are_allowed(scripted, monkeypatch):
    facts = first_half(scripted, keeps_its_first_epoch, then="preempted")
    facts.blobs.clear()
    scripted(range(9, 16), facts)
    with pytest.raises(UsageError, match="`kept` was changed by step 4"):
        keeps_its_first_epoch()
    monkeypatch.setenv("ANABRANCH_SKIP_GUARDS", "1")
    run = scripted(range(9, 16), facts)
    keeps_its_first_epoch()
    assert run.closed == ["done"]


def test_a_worker_that_skips_the_end_of_a_warm_up_gets_the_full_rate(scripted):
    def last_rate():
        model, optimizer, loader = parts()
        job = anabranch.share(model, optimizer, loader, steps=12)
        for step in job.steps():
            if step < 5:
                optimizer.param_groups[0]["lr"] = (step + 1) / 5
            epoch_of(job, model, optimizer)
        return optimizer.param_groups[0]["lr"]

    scripted([0, 1, 8, 9, 10, 11], first_half(scripted, last_rate))
    assert last_rate() == 1


def test_gradients_that_are_cleared_at_a_steps_first_index_do_not_pile_up(scripted):
    run, (model, optimizer, loader) = scripted([(step, 1) for step in range(4)], final=None), parts(batches=12)
    job, before = anabranch.share(model, optimizer, loader, epochs=1, accumulation=3), model.bias.item()
    for _ in job.epochs():
        for index, batch in job.batches(numbered=True):
            if index % 3 == 0:
                optimizer.zero_grad()
            (model(batch).sum() / 3).backward()
            if index % 3 == 2:
                optimizer.step()
    assert (model.bias.item(), run.known("fewer micro-batches")) == (pytest.approx(before - 4), "fill")


def test_the_run_gets_each_steps_loss_without_its_scale_and_the_reported_evaluations(scripted):
    run, (model, optimizer, loader) = scripted([(0, 2), (1, 1), (2, 1)]), parts(batches=6)
    job, scaler = anabranch.share(model, optimizer, loader, epochs=1, accumulation=2), torch.amp.GradScaler("cpu")
    for _ in job.epochs():
        for index, batch in job.batches(numbered=True):
            output = model(batch).sum()
            scaler.scale((output - output.detach() + 3) / 2).backward()
            if index % 2:
                scaler.step(optimizer), scaler.update(), optimizer.zero_grad()
        job.report(torch.tensor(0.5), score=-1)
    assert (run.losses, run.reports) == ([3, 3, 3], [(3, 0.5, -1)])
    assert run.known("fewer micro-batches") == "scale"


def test_an_optimizer_that_lives_for_one_step_or_evaluation_is_no_fault(scripted):
    run, (model, optimizer, loader) = scripted(range(8)), parts()
    job = anabranch.share(model, optimizer, loader, epochs=2)
    for _ in job.epochs():
        for batch in job.batches():
            torch.optim.SGD([batch.clone().requires_grad_()]).step()
            train(model, optimizer, batch)
        probe = torch.nn.Linear(1, 3)
        train(probe, torch.optim.SGD(probe.parameters(), 1.0), batch)
    assert (run.closed, run.facts.blobs) == (["done"], {})


def test_a_loop_without_epochs_or_an_interval_hands_over_its_variables_too(scripted):
    def temperature():
        model, optimizer, loader = parts()
        job, value = anabranch.share(model, optimizer, loader, steps=12), 1.0
        for _ in job.steps():
            epoch_of(job, model, optimizer)
            value *= 0.5
        return value

    scripted(range(8, 12), first_half(scripted, temperature), company=False)
    assert temperature() == 0.5**12


def test_a_counter_that_was_handed_over_does_not_end_the_job_early(scripted):
    def script():
        model, optimizer, loader = parts()
        job, steps = anabranch.share(model, optimizer, loader, epochs=4), 0
        for _ in job.epochs():
            for batch in job.batches():
                train(model, optimizer, batch)
                if (steps := steps + 1) == 16:
                    break

    scripted(sorted([*range(8, 16)] * 2), first_half(scripted, script))
    with pytest.raises(UsageError, match="replace the script's step counter"):
        script()


def test_lookahead_is_not_mistaken_for_replaced_weights(scripted):
    run, (model, optimizer, loader) = scripted(range(12)), parts()
    slow = [torch.nn.init.constant_(one, 100).detach().clone() for one in model.parameters()]
    job = anabranch.share(model, optimizer, loader, steps=12)
    for step in job.steps():
        epoch_of(job, model, optimizer)
        for own, fast in zip(slow, model.parameters(), strict=True) if step % 5 == 4 else ():
            fast.data.copy_(own.lerp_(fast.data, 0.5))
    assert run.closed == ["done"]


def test_a_joiner_trains_nothing_and_overwrites_no_file_in_an_epoch_that_it_only_passes(scripted, tmp_path):
    def script(name):
        model, optimizer, loader = parts()
        job, criterion = anabranch.share(model, optimizer, loader, epochs=3), None
        for epoch in job.epochs():
            before = model.bias.item()
            epoch_of(job, model, optimizer)
            if epoch == 1:
                assert (model.bias.item() == before) == (name == "joiner")
                criterion = torch.nn.L1Loss()
                torch.save(name, tmp_path / "1.pt")
        return criterion

    scripted(range(8, 12), first_half(scripted, script, "first"))
    assert script("joiner") is not None
    assert torch.load(tmp_path / "1.pt") == "first"


def test_an_error_in_a_rehearsal_leaves_the_run(scripted):
    run, (model, optimizer, loader) = scripted([]), parts()
    run.has_trained = True
    job = anabranch.share(model, optimizer, loader, steps=4, ema=copy.deepcopy(model))
    with suppress(KeyError):
        for _ in job.steps():
            raise KeyError
    assert run.closed == ["without a contribution"]


def test_the_average_of_a_job_that_release_0_7_finished_is_served(scripted):
    run, (model, optimizer, loader) = scripted([]), parts()
    run.facts.values["average 0"] = pack([0.25, {"n_averaged": 8}])
    run.load_published = lambda value: torch.nn.init.constant_(model.weight, value)
    average = torch.optim.swa_utils.AveragedModel(model)
    job = anabranch.share(model, optimizer, loader, epochs=2, ema=average)
    for _ in job.epochs():
        for batch in job.batches():
            train(model, optimizer, batch)
            average.update_parameters(model)
    assert (average.module.weight.item(), average.n_averaged.item(), model.weight.item()) == (0.25, 8, FINAL)


@pytest.mark.parametrize(("every", "counts_itself", "warnings"), [(5, False, 0), (5, True, 1), (None, False, 1)])
def test_a_checkpoint_in_a_step_that_may_be_skipped_gets_one_warning(
    scripted, tmp_path, caplog, every, counts_itself, warnings
):
    scripted([0, *range(3, 20)])
    model, optimizer, loader = parts()
    job, steps = anabranch.share(model, optimizer, loader, epochs=5, every=every), 0
    for _ in job.epochs():
        for batch in job.batches():
            train(model, optimizer, batch)
            steps = steps + 1 if counts_itself else job.step
            if steps % 5 == 0:
                torch.save(model.state_dict(), tmp_path / f"{steps}.pt")
        torch.save(model.state_dict(), tmp_path / "epoch.pt")
    assert len(re.findall(r"test_state.py:\d+ saves .* pass every=N", caplog.text)) == warnings
