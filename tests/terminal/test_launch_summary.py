"""The launcher's terminal and `anabranch status` describe a launch in the same words."""

import io

import pytest

from anabranch.launch.ssh.display.screen import Screen
from anabranch.orchestrator.core.status.view import time_shares
from anabranch.orchestrator.reporting.history import RunHistory
from anabranch.queue.protocol.host import LaunchHeading, MachineState
from anabranch.terminal.console import plain_console
from anabranch.terminal.status_screen import launch_screen, print_launch
from anabranch.terminal.wording import progress_line

HEADING = LaunchHeading(project="[red]digits", host_on="gpu1")
MACHINES = [
    MachineState(name="gpu1", state="training", share=0.9),
    MachineState(name="[b]2", state="waiting", detail="as a spare", seconds=30, share=0.1),
]
JOB = {
    "step": 700,
    "expected_steps": 2800,
    "spares": ["[b]2"],
    "speedup": 1.04,
    "is_measured": True,
    "time_shares": time_shares({"waiting": 1.0, "training": 3.0, "end": 1e-6, "unexplained": -0.5}),
}
STATUS = {
    "phase": "training",
    "findings": [],
    "job": JOB,
    "tokens": 0,
    "heldout": [],
    "live": 2,
    "progress": None,
    "settings": {"inner_steps": 8},
    "pace": {"left_s": 300},
    "members": [],
    "host": {"launch": HEADING.model_dump(), "fleet": [machine.shown() for machine in MACHINES]},
}


def as_launcher(console):
    screen = Screen()
    screen.machines(MACHINES, HEADING)
    screen.progress(STATUS)
    screen.end_progress()
    console.print(screen._display())


def as_status(console):
    print_launch(console, STATUS)


def as_watch(console):
    console.print(launch_screen(STATUS, 120, 24))


def test_a_job_in_lockstep_has_no_sync_interval():
    line = progress_line(STATUS | {"job": STATUS["job"] | {"lockstep": True}})
    assert "2 workers (1 spare), in lockstep, about 5 min left" in line


@pytest.mark.parametrize("show", [as_launcher, as_status, as_watch])
def test_each_display_has_the_same_lines(show):
    out = io.StringIO()
    show(plain_console(file=out, width=120))
    for line in (
        "[red]digits, with its host on gpu1",
        "gpu1  training, 90% of the examples",
        "[b]2  waiting as a spare, for 30 s, 10% of the examples",
        "batch 700 of about 2,800 (25%), 2 workers (1 spare), sync interval 8, about 5 min left",
        "measured speed-up 1.0×; time: training 75%, waiting for merges 25%",
    ):
        assert out.getvalue().count(line) == 1


def test_a_log_does_not_join_new_progress_with_earlier_states_of_the_machines(capsys):
    screen = Screen()
    screen.machines([MachineState(name="gpu1", state="starting", detail="the script")])
    screen.progress(STATUS)
    screen.machines(MACHINES)
    [line] = capsys.readouterr().err.splitlines()
    assert "batch 700" in line
    assert "waiting as a spare" in line
    assert "starting" not in line


def test_a_loops_remaining_time_follows_its_revealed_end():
    rounds = dict.fromkeys(["all arrived", "grace expired", "abandoned"], 0)
    shown = STATUS | {"rounds": rounds, "data": None, "participating": 1, "goodput": None, "memory": 0}
    shown |= {"trained": 0, "logged": {}}
    history = RunHistory()
    left = []
    for second, end in enumerate([None, None, 100, 400, None], 1):
        history.take(shown | {"job": {"step": 10 * second, "expected_steps": end}}, second)
        left.append(history.pace()["left_s"])
    assert left == [None, None, 7, 36, None]
