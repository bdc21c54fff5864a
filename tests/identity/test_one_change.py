"""One thing changes in a script. It gets a new job if that alters the model trained alone, and otherwise joins.

The slow tests try each change on one front end. `pytest -m "slow or soak"` tries it on all three.
"""

import json
import os
import random
import shutil
import subprocess
import sys
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

import pytest
import torch

from anabranch.frontends import ATTACH
from anabranch.hook.options import LaunchOptions
from anabranch.host.scheduler.assignment import HostSituation, decide
from anabranch.host.scheduler.records import JobRecord
from anabranch.queue.protocol.host import AssignmentRequest, Outline
from tests.support.zygote import ForkedTrainer

pytestmark = pytest.mark.timeout(600)

draws = random.Random(0)
ROWS = [",".join(f"{draws.gauss():.5f}" for _ in range(5)) for _ in range(96)]
SETTINGS = {"loss": {"weight": 0.5}, "late_from": 10, "comment": "first", "cache": "/scratch/first"}


def size():
    return f"{draws.uniform(0.1, 0.4):.3f}"


@dataclass
class Change:
    arguments: str = ""
    environment: dict = field(default_factory=dict)
    edit: tuple = ()  # a file, its old text and its new text
    move: tuple = ()


row = draws.choice(ROWS)
ALTERING = {
    **{
        f"--{name}": Change(f"--{name} {size()}")
        for name in ("rate", "penalty", "late-penalty", "dropout", "noise", "eps", "decay")
    },
    **{words: Change(words) for words in ("--batch 16", "--epochs 3", "--init 1", "--activation ReLU")},
    "a late choice that also names the output": Change("--late-loss abs --out abs"),
    "a variable": Change(environment={"LABEL_SHIFT": size()}),
    "a variable that is read late": Change(environment={"LATE_BONUS": size()}),
    "a nested setting": Change(edit=("settings.json", "0.5", size())),
    "another settings file": Change(
        "--settings b.json", edit=("settings.json", "10", "15"), move=("settings.json", "b.json")
    ),
    "the script": Change(edit=("train.py", "loss + WEIGHT", "loss - WEIGHT")),
    "a module": Change(edit=("objective.py", "outputs - labels", "outputs + labels")),
    "a module that is imported late": Change(edit=("late.py", ".mean()", ".sum()")),
    "one label": Change(edit=("data/rows.csv", row, f"{row.rpartition(',')[0]},3{size()}")),
    "two rows swapped": Change(edit=("data/rows.csv", f"{ROWS[39]}\n{ROWS[40]}", f"{ROWS[40]}\n{ROWS[39]}")),
}
#: The script's objects do not show these, so they may also be a machine's own.
HIDDEN = {
    "a setting of a library": Change("--digits 1"),
    "a file that is read late": Change(edit=("late.dat", "0.2", "0.9")),
}
HARMLESS = {
    "nothing but the folder": Change(),
    **{
        words: Change(words)
        for words in ("--out elsewhere", "--tag second", "--readers 1", "--rate=1e-2", "--device cpu:0")
    },
    "a smaller micro-batch": Change("--batch 4 --accumulation 2"),
    "precision": Change("--bf16"),
    "the data's path": Change("--data disk/rows.csv", move=("data", "disk")),
    "a variable that is only printed": Change(environment={"RUN_NOTES": "second try", "UNREAD": "1"}),
    "a comment and a path in the settings": Change(edit=("settings.json", "first", "second")),
    "a comment in a module": Change(edit=("objective.py", "    return", "    # the usual one\n\n    return")),
    "a path in the script": Change(edit=("train.py", "/scratch/first", "/mnt/second")),
}


def tried(front_end, change, folder):
    """The script's outline, and the weights that it trains alone."""
    shutil.copytree(Path(__file__).parent / "project", folder, ignore=shutil.ignore_patterns("__pycache__"))
    (folder / "data").mkdir()
    (folder / "data/rows.csv").write_text("\n".join(ROWS))
    (folder / "late.dat").write_text("0.1 " * 100 + "0.2")
    (folder / "settings.json").write_text(json.dumps(SETTINGS))
    if change.edit:
        file, old, new = change.edit
        text = (folder / file).read_text()
        assert old in text
        (folder / file).write_text(text.replace(old, new))
    if change.move:
        (folder / change.move[0]).rename(folder / change.move[1])
    words = [str(folder / "train.py"), front_end, "--batch", "8", "--accumulation", "1"]
    words = words[: 2 if "--batch" in change.arguments else None] + change.arguments.split()
    launch = LaunchOptions(str(folder / "started"), integration=ATTACH).environment("redis://127.0.0.1/0?run=unused")
    for before, environment in (([], os.environ), (["-m", f"{__package__}.asking"], launch)):
        with (folder / "log").open("w") as log:
            process = ForkedTrainer(
                [sys.executable, *before, *words],
                env=environment | change.environment,
                cwd=folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        assert process.wait(300) == 0, (folder / "log").read_text()
        if not before:  # The script names this file, so it would count as an input.
            (folder / "weights.pt").rename(folder / "alone.pt")
    return Outline.model_validate_json((folder / "outline.json").read_text()), torch.load(folder / "alone.pt")


@pytest.fixture(scope="module")
def unchanged(tmp_path_factory):
    return cache(lambda front_end: tried(front_end, Change(), tmp_path_factory.mktemp("first") / "project"))


def on_front_ends(changes):
    cases = [
        pytest.param(front_end, name, marks=[pytest.mark.soak] * (number % 3 != place))
        for number, name in enumerate(changes)
        for place, front_end in enumerate(["trainer", "lightning", "loop"])
    ]
    return pytest.mark.parametrize(("front_end", "name"), cases)


def decisions(ours, theirs):
    """Beside a running, an interrupted and a finished job."""
    jobs, request = [JobRecord(number=1, outlines=[theirs])], AssignmentRequest(outline=ours, member="a")
    states = ("running", True), ("running", False), ("finished", False)
    return [decide(request, jobs, HostSituation(phase, busy, has_trained=True, stays=True)) for phase, busy in states]


@pytest.mark.processes
@on_front_ends(ALTERING)
def test_a_change_that_alters_the_model_gives_a_new_job(unchanged, front_end, name, tmp_path):
    (first, before), (outline, weights) = unchanged(front_end), tried(front_end, ALTERING[name], tmp_path / "project")
    assert (weights - before).abs().max() > 1e-4
    # The same command with other rows was meant to be a worker of the running job.
    at_once = "refuse" if ALTERING[name].edit[:1] == ("data/rows.csv",) else "wait"
    assert [(one.action, one.job) for one in decisions(outline, first)] == [(at_once, 0), ("next", 0), ("next", 0)]


@pytest.mark.processes
@on_front_ends(HIDDEN)
def test_a_change_that_may_alter_the_model_trains_a_finished_job_again(unchanged, front_end, name, tmp_path):
    (first, before), (outline, weights) = unchanged(front_end), tried(front_end, HIDDEN[name], tmp_path / "project")
    assert (weights - before).abs().max() > 1e-4
    assert decisions(outline, first)[-1].action == "next"


@pytest.mark.processes
@on_front_ends(HARMLESS)
def test_a_harmless_change_joins(unchanged, front_end, name, tmp_path):
    (first, before), (outline, weights) = unchanged(front_end), tried(front_end, HARMLESS[name], tmp_path / "project")
    assert (weights - before).abs().max() < (0.05 if name == "precision" else 1e-4)
    assert (bool(outline.losses), outline.unchecked) == (front_end != "loop", [])
    assert outline.seeds_its_model == (front_end == "trainer"), "the others report that seed as a setting"
    found = decisions(outline, first)
    # Only the weights show that these are harmless, so a finished job is trained again.
    after_the_end = "next" if name in ("a smaller micro-batch", "--rate=1e-2", "--readers 1") else "join"
    assert [one.action for one in found] == ["join", "join", after_the_end], found[-1].says
