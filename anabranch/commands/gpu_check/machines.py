"""`gpu-check --on`: gives each machine the environment that a launch would, and runs the check in it.

None of the project's files travel.
"""

from __future__ import annotations

import asyncio
import secrets
import shlex
import tempfile
from collections.abc import Sequence
from pathlib import Path

from anabranch.errors import MachineFailed
from anabranch.launch.ssh import preparation, release, user_state
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.display.screen import Screen
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchRecord
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.machines.remote_process import RemoteProcess, StartRequest
from anabranch.launch.ssh.packaging.project import Project
from anabranch.launch.ssh.workers.worker_command import LEAVE_S


def check_on(addresses: Sequence[str], python: str, options: Sequence[str]) -> bool:
    """Return whether the check has passed everywhere. `options` are those of each machine's `gpu-check`."""
    screen = Screen()
    record = LaunchRecord(command=["python"], machines=preparation.machines_in(addresses), python=python, wait_s=0.0)
    record.id = secrets.token_hex(8)
    preparation.choose_only_packages(Path.cwd(), record, screen.notify)
    with tempfile.TemporaryDirectory(prefix="anabranch-", dir="/tmp") as sockets:  # A socket's path must be short.
        folder = LaunchFolder(user_state.folder("gpu-check"))
        folder.remove("logs")
        folder.archive = Path(sockets, folder.archive.name)
        record.release = release.pack(folder.archive)
        return asyncio.run(_check_all(LaunchContext(folder, record, Project(), screen, Path(sockets)), options))


async def _check_all(launch: LaunchContext, options: Sequence[str]) -> bool:
    machines = [Machine(launch, name, address) for name, address in launch.record.machines.items()]
    return all(await asyncio.gather(*(_check(launch, machine, options) for machine in machines)))


async def _check(launch: LaunchContext, machine: Machine, options: Sequence[str]) -> bool:
    """Prepare one machine and run `gpu-check` there. Return whether that has passed."""

    def show(line: str) -> None:
        if line:
            launch.screen.output(f"{machine.name}: {line}")

    try:
        await machine.ensure_ready()
        await machine.check_gpu()
        if machine.gpu_problem and "--device=cpu" not in options:  # The check would pass on the CPU.
            raise MachineFailed(machine.gpu_problem)
        script = f"{machine.installation.command('anabranch')} gpu-check {shlex.join(options)}"
        start = StartRequest(script, {"PYTHONUNBUFFERED": "1"}, LEAVE_S, LEAVE_S)
        folder = f"{machine.info.folder}/gpu-check/{machine.name}"
        return (await RemoteProcess(launch, machine, machine.name, show).run(folder, start)).status == 0
    except MachineFailed as error:
        show(f"FAILED: {error}")
        return False
    finally:
        await machine.close()
