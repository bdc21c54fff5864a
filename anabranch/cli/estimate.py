"""The three forms of `launch --estimate`: on this machine, on those of --on, and as one of those.

Such a machine lacks the launcher's packages, so each form imports its own modules.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from anabranch._util.loops import run_async
from anabranch.cli import logs
from anabranch.cli.common import is_debugging
from anabranch.cli.script_python import notify
from anabranch.errors import UsageError

if TYPE_CHECKING:
    from anabranch.commands.estimate.profile import ScriptProfile
    from anabranch.launch.ssh.display.screen import Screen
    from anabranch.launch.ssh.launch_folder import LaunchFolder


def here(options: list[str], command: list[str]) -> None:
    """`options` are those of the worker."""
    from anabranch.commands.estimate import report

    _choose_gpu(command)
    measured = _measure([*options, "--", *command], command)
    typer.echo(f"\n{report.for_equal_gpus(measured, _project_bytes(command))}")


def as_machine(arguments: list[str], command: list[str], own_folder: str) -> None:
    """`arguments` are all that this `anabranch launch` has got."""
    from anabranch.commands.estimate import profile

    arguments.remove("--estimate")
    Path(own_folder, profile.FILE).write_text(_measure(arguments, command, own_folder).model_dump_json())


def on_machines(launch_folder: LaunchFolder, screen: Screen) -> int:
    """Return the exit status."""
    from anabranch.commands.estimate import report
    from anabranch.commands.estimate.machines import MachineSurvey
    from anabranch.launch.ssh.context import opened
    from anabranch.launch.ssh.ending import EXIT_INTERRUPTED

    with opened(launch_folder, screen) as launch:
        machines = asyncio.run(MachineSurvey(launch).run())
    if not machines:
        return EXIT_INTERRUPTED
    typer.echo(f"\n{report.for_machines(machines, launch.project.sent_bytes)}")
    return 0


def _measure(arguments: list[str], command: list[str], own_folder: str = "") -> ScriptProfile:
    from anabranch.commands.estimate import protection
    from anabranch.commands.estimate.measuring import BriefMeasurement
    from anabranch.commands.estimate.observer import MEASURING_S

    protection.check(command, notify, has_copy=bool(own_folder))
    notify(f"the script now trains for up to {MEASURING_S:.0f} s, and is then ended. What it writes is discarded")
    if not is_debugging():
        logs.log.setLevel(logging.ERROR)  # The host's advice concerns a run that the user does not have.
    result = run_async(BriefMeasurement(arguments, notify, own_folder).run())
    if isinstance(result, int):
        raise typer.Exit(result)
    return result


def _choose_gpu(command: list[str]) -> None:
    """A launch gives each worker one GPU, whereas a trainer would use all that it sees."""
    from anabranch.launch.local import per_gpu
    from anabranch.launch.ssh.packaging.command import starts_its_own_ranks

    if "CUDA_VISIBLE_DEVICES" in os.environ or starts_its_own_ranks(command) or not shutil.which("nvidia-smi"):
        return
    for gpu in per_gpu.free_gpus(notify)[:1]:
        notify(f"measuring on GPU {gpu}. CUDA_VISIBLE_DEVICES chooses others")
        os.environ.update(per_gpu.variables_for(gpu))


def _project_bytes(command: list[str]) -> int | None:
    from anabranch.launch.ssh import preparation
    from anabranch.launch.ssh.packaging import file_choice

    with suppress(UsageError):  # A folder such as the home is no project.
        folders = preparation.locate(Path.cwd(), is_only_this_folder=False)
        return file_choice.choose(folders.root, command, subfolder=folders.subfolder).sent_bytes
    return None
