"""A launcher tells a hung program from a slow one."""

import subprocess
import sys

import pytest

from anabranch.launch.local.presence import IDLE_S, CpuActivity, program_cpu_s


@pytest.mark.parametrize(("share", "idle"), [(0.001, True), (0.1, False), (None, False)])
def test_a_program_is_idle_after_minutes_without_processor_time(share, idle):
    now = 0.0
    activity = CpuActivity(lambda: None if share is None else share * now, now)
    seen = [activity.is_idle(now := float(second)) for second in range(0, int(2 * IDLE_S), 2)]
    assert (any(seen[: int(IDLE_S / 2)]), seen[-1]) == (False, idle)


@pytest.mark.processes
def test_the_time_of_a_program_below_a_shell_counts():
    work = "import sys, time\nwhile time.process_time() < 0.3: pass\nprint(flush=True); sys.stdin.read()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(["sh", "-c", '"$0" -c "$1"; true', sys.executable, work], **pipes) as shell:
        shell.stdout.readline()
        assert program_cpu_s(shell.pid) > 0.25
