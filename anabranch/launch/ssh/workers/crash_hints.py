"""Advice for a script that has failed on a machine. Each hint needs an error that it could explain."""

from __future__ import annotations

from collections.abc import Iterator

from anabranch._util.values import list_some
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.machines.environment import OTHER_WAYS
from anabranch.launch.ssh.remote.foreign_output import Cause, likely_causes
from anabranch.launch.ssh.workers.worker import RemoteWorker


def hints_for(launch: LaunchContext, worker: RemoteWorker, error: list[str]) -> Iterator[str]:
    """`error` has the script's traceback, or else its last lines."""
    causes = likely_causes(error)
    if Cause.MEMORY in causes:
        yield (
            f"{worker.name} has too little memory for the script. Accumulate smaller micro-batches, or leave that "
            "machine out"
        )
    elif Cause.TERMINAL in causes:
        yield "the script has no terminal on a machine, so it can neither ask for input nor stop in a debugger"
    elif worker.inputs.problem:
        yield worker.inputs.problem
    elif not launch.plan.missing_inputs:
        if Cause.FILE in causes:
            yield from _about_files(launch, worker)
        if Cause.LOGIN in causes and launch.plan.withheld_logins:
            yield f"if the script needs your login ({list_some(launch.plan.withheld_logins)}), add --send-logins"
        if Cause.PACKAGE in causes:
            yield from _about_packages(launch, worker)


def _about_files(launch: LaunchContext, worker: RemoteWorker) -> Iterator[str]:
    project = launch.project
    left_out = [project.as_typed(path) for path in (*project.ignored, *project.keys)]
    left_out += [named.path for named in project.inputs.pending if not named.is_output]
    if left_out:  # Compiled code seeks its files unnoticed.
        yield f"if the script needs something that was not sent ({list_some(left_out)}), add --send PATH"
    if worker.has_placeholders:
        output = project.as_typed(project.placeholders[0])
        yield f"if it needs the earlier output {output}, add --send for that folder"


def _about_packages(launch: LaunchContext, worker: RemoteWorker) -> Iterator[str]:
    packages = launch.plan.packages
    installation = worker.machine.installation
    if installation.replaced:
        yield (
            f"the script got newer versions than {list_some(installation.replaced)}, because Anabranch needs them. "
            "If it fails for that reason, upgrade those packages and the ones that are built on them in your "
            "environment"
        )
    missing = [*installation.left_out, *packages.local_only]
    if missing:
        yield f"{worker.machine.name} lacks {list_some(missing)}. If the script needs that, {OTHER_WAYS}"
    elif packages.files and not packages.follows_local:
        yield (
            f"the machines have only the packages of {packages.source}. If the script needs more, "
            "`--packages installed` gives them all of yours"
        )
