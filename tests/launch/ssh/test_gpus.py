"""Which GPUs of a machine get workers, and what the user sees of each machine."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from rich.console import Console

from anabranch.hook import guards, marks
from anabranch.hook.options import LaunchOptions, note_start, writes_for_its_machine
from anabranch.launch.local.gpus import variables_for
from anabranch.launch.ssh.display import screen
from anabranch.launch.ssh.display.activity import MachineActivity
from anabranch.launch.ssh.launch_folder import LaunchRecord
from anabranch.launch.ssh.machines import probe
from anabranch.launch.ssh.workers import layout, machine_states
from anabranch.launch.ssh.workers.job_watcher import JobWatcher
from anabranch.launch.ssh.workers.worker_command import WorkerCommand

SAID = "@folder /h\n@system Linux x86_64\n@connection \n@addresses \n@free 1000000\n@visible {}\n{}"
#: A desktop, a filled GPU, a small job and a free GPU.
GPUS = """\
@gpu 0, 580.1, 1900, 24000, 7, GPU-aa-0
@gpu 1, 580.1, 23500, 24000, 0, GPU-bb-1
@gpu 2, 580.1, 900, 24000, 95, GPU-cc-2
@gpu 3, 580.1, [N/A], [N/A], [N/A], GPU-dd-3
"""

UNCHECKED = SimpleNamespace(marks=[])


def machine_with(visible="all", chosen=None, name="m"):
    found = probe.read(SAID.format(visible, GPUS), chosen)
    return SimpleNamespace(name=name, info=found, notify=lambda _: None, activity=MachineActivity())


@pytest.mark.parametrize(
    ("visible", "chosen", "options", "workers"),
    [
        ("all", None, {}, {"m.gpu0": "0", "m.gpu3": "3"}),
        ("all", None, {"per_machine": True}, {"m": "0,3"}),
        ("all", None, {"command": ["torchrun", "a.py"]}, {"m": "0,3"}),
        ("all", None, {"url": "redis://r~guest:p@h/0?run=r"}, {"m": "0,3"}),
        ("3,0", None, {"per_machine": True}, {"m": None}),
        ("GPU-bb,GPU-dd-3", None, {}, {"m": "GPU-dd-3"}),
        ("3", None, {}, {"m": None}),
        ("3", None, {"per_gpu": True}, {"m.gpu0": "3"}),
        ("0", "1,2", {}, {"m.gpu0": "1", "m.gpu1": "2"}),
        ("0", "1,4,2", {}, {"m": None}),
        ("0,-1,3", None, {}, {"m": None}),
    ],
)
def test_each_assigned_and_free_gpu_gets_a_worker(visible, chosen, options, workers):
    slots = layout.choose(LaunchRecord(**{"command": ["python"]} | options), machine_with(visible, chosen))
    assert {slot.name: slot.gpus for slot in slots} == workers
    assert [slot.is_tentative for slot in slots] == [len(slots) > 1] * len(slots)


@pytest.mark.parametrize(
    ("visible", "gpus"), [("", GPUS), ("-1", GPUS), ("NoDevFiles", GPUS), ("0", "@gpu NVIDIA-SMI has failed\n")]
)
def test_hidden_gpus_do_not_count(visible, gpus):
    assert not probe.read(SAID.format(visible, gpus)).has_gpu


def test_a_display_card_does_not_choose_the_build_of_torch():
    cards = "@gpu 0, 580.1, 100, 2048, 0, GPU-aa\n@gpu 1, 580.1, 0, 32000, 0, GPU-bb\n"
    assert probe.read(SAID.format("all", cards)).gpu_kinds == [["1"]]
    cards += "@gpu 2, 580.1, 0, 16000, 0, GPU-cc\n@gpu 3, 580.1, 0, 32000, 0, GPU-dd\n"
    assert probe.read(SAID.format("all", cards)).gpu_kinds == [["1", "3"], ["2"]]


@pytest.mark.parametrize(
    ("visible", "chosen", "is_by_bus"), [("all", None, True), ("0,3", None, False), ("all", "3", False)]
)
def test_the_users_indices_keep_their_meaning(visible, chosen, is_by_bus):
    are_users = machine_with(visible, chosen).info.are_gpus_named
    assert ("CUDA_DEVICE_ORDER" in variables_for("3", are_users=are_users)) is is_by_bus


@pytest.mark.parametrize(
    ("states", "work", "retries"),
    [
        (["failed", "needs_all_gpus"], {"a": 0}, True),
        (["failed", "running"], {}, False),
        (["failed", "failed"], {"a": 9}, False),
    ],
)
def test_a_machine_starts_again_as_one_worker_only_if_none_has_trained(states, work, retries):
    group = [
        SimpleNamespace(name=name, state=state, inputs=UNCHECKED, has_trained=False)
        for name, state in zip("ab", states, strict=True)
    ]
    assert layout.needs_all_gpus(group, work) == retries


@pytest.mark.parametrize(
    ("check", "halts"),
    [
        (lambda folder: guards.check_program(folder, "torchrun"), True),
        (lambda folder: guards.check_program(folder, "train.py"), False),
        (lambda folder: guards.check_visible_gpus(folder, "1"), True),
        (lambda folder: guards.check_visible_gpus(folder, "0"), False),
        (lambda folder: guards.check_device_map(folder, {"a": 0, "b": "cpu"}), True),
        (lambda folder: guards.check_device_map(folder, {"a": 0, "b": 0}), False),
    ],
)
def test_a_script_that_leaves_its_gpu_asks_for_all(tmp_path, monkeypatch, check, halts):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    monkeypatch.setattr(guards.os, "_exit", (exits := []).append)
    check(str(tmp_path))
    assert (bool(exits), marks.NEEDS_ALL_GPUS in marks.read(str(tmp_path))) == (halts, halts)


@pytest.mark.parametrize(("visible", "halts"), [("0", True), ("3", False)])
def test_under_per_gpu_a_script_may_not_take_the_gpu_of_another_worker(tmp_path, monkeypatch, visible, halts):
    plan = LaunchRecord(command=["accelerate", "launch", "a.py"], per_gpu=True)
    machine = machine_with()
    machine.worker_path = str
    _, slot = layout.choose(plan, machine)
    folder = SimpleNamespace(path="", has_placeholders=False)
    words = WorkerCommand(SimpleNamespace(record=plan), machine, slot, folder)._options(False)
    assert [word for word in words if "-gpu=" in word] == ["--only-gpu=3"]
    launch = LaunchOptions(str(tmp_path / "started"), own_folder=str(tmp_path), only_gpu="3")
    monkeypatch.setattr("anabranch.hook.options.launched", lambda: launch)
    monkeypatch.setattr("anabranch.hook.trainers.add_this_process", lambda _: None)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    monkeypatch.setattr(guards.os, "_exit", (exits := []).append)
    note_start()
    assert bool(exits) == halts


@pytest.mark.parametrize(("visible", "warnings"), [("all", 1), ("3", 0)])
def test_two_addresses_of_one_gpu_are_named(visible, warnings):
    machine = machine_with(visible)
    machine.notify = (said := []).append
    layout.warn_of_shared_gpus(machine, [machine, machine_with("0", name="alias")])
    assert ["the same GPU as alias" in line for line in said] == [True] * warnings


def test_the_next_worker_of_a_machine_writes_only_once_the_first_has_failed(tmp_path):
    for name in "ab":
        (tmp_path / name).mkdir()
    first = str(tmp_path / "a")
    second = LaunchOptions("", own_folder=str(tmp_path / "b"), writers_before=[first])
    for mark, writes in ((marks.RUNNING, False), (marks.TRAINED, False), (marks.JOINED, True)):
        marks.clear(first)
        marks.add(first, mark)
        assert writes_for_its_machine(second) == writes
        assert (marks.NOT_THE_WRITER in marks.read(second.own_folder)) != writes


@pytest.mark.parametrize("is_terminal", [False, True])
def test_a_machine_that_installs_is_shown_while_another_trains(monkeypatch, capsys, is_terminal):
    monkeypatch.setattr(screen, "SUMMARY_EVERY_S", 0.0)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(
        screen, "plain_console", lambda **_: Console(stderr=True, force_terminal=is_terminal, width=100)
    )
    machines = [machine_with(name=name) for name in ("fast", "slow", "gone")]
    workers = [SimpleNamespace(name="fast", machine=machines[0], state="running", inputs=UNCHECKED)]
    board = machine_states.MachineStates()
    board.set_idle("gone", "failed", "it is unreachable")
    shown = screen.Screen()
    with machines[1].activity.doing("installing", "the packages of [bold]uv.lock"):
        machines[1].activity.note("Downloading torch\x07")
        states = board.describe(machines, workers, {"fast": "live"})
        shown.machines(states)
    shown.end_progress()
    assert [one.state for one in states] == ["training", "installing", "failed"]
    said = capsys.readouterr().err
    assert "installing the packages of [bold]uv.lock (Downloading torch)" in said
    assert ("it is unreachable" in said) == is_terminal


@pytest.mark.parametrize(("is_trained", "stage"), [(False, "starting"), (True, "finished")])
def test_a_script_that_runs_on_after_the_job_is_not_shown_as_starting(is_trained, stage):
    machine = machine_with(name="gpu1")
    workers = [SimpleNamespace(name="gpu1", machine=machine, state="running", inputs=UNCHECKED)]
    [shown] = machine_states.MachineStates().describe([machine], workers, {}, is_trained=is_trained)
    assert shown.state == stage


@pytest.mark.parametrize(
    ("parameters", "step", "stage"), [(0, 0, "waiting"), (0, 5, "training"), (1000, 0, "training")]
)
def test_a_worker_is_shown_as_waiting_until_the_host_has_a_model_or_a_head_start_trains(parameters, step, stage):
    launch = SimpleNamespace(record=SimpleNamespace(url=""), note_progress=Mock(), screen=Mock())
    watcher = JobWatcher(launch, hosting=None)
    status = {"members": [{"name": "gpu1", "gone": ""}], "parameters": parameters, "job": {"step": step}}
    watcher._update(status, {"gpu1"})
    machine = machine_with(name="gpu1")
    workers = [SimpleNamespace(name="gpu1", machine=machine, state="running", inputs=UNCHECKED)]
    board = machine_states.MachineStates()
    [shown] = board.describe([machine], workers, watcher.activities, awaits_model=watcher.awaits_model)
    assert shown.state == stage


@pytest.mark.parametrize(
    ("activities", "words"),
    [
        (["spare"], "waiting as a spare"),
        (["resting spare"], "waiting as a spare, which rests to leave the links to the others"),
        (["stuck"], "waiting for its next step, which is overdue"),
        (["evaluating"], "training"),
        (["live", "spare"], "training on 1 of 2 GPUs"),
    ],
)
def test_a_machine_trains_only_if_the_host_says_so(activities, words):
    machine = machine_with(name="gpu1")
    members = [{"name": one, "gone": "", "activity": one} for one in activities]
    watcher = JobWatcher(SimpleNamespace(record=SimpleNamespace(url="")), hosting=None)
    watcher._update({"members": members}, set(activities))
    workers = [SimpleNamespace(name=one, machine=machine, state="running", inputs=UNCHECKED) for one in activities]
    shares = dict.fromkeys([*activities, "other"], 0.25)
    [state] = machine_states.MachineStates().describe([machine], workers, watcher.activities, shares=shares)
    assert (state.shown()["words"], state.share) == (words, len(activities) / 4)
