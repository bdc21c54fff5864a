"""Runs the user's command for the end of a launch, such as one that stops a rented machine.

The command may destroy a machine with its disk. It therefore runs only on a machine that this launch has used, that
holds nothing which the user lacks, and on which nothing else is at work.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from shlex import quote

from anabranch.errors import ConnectionLost, MachineFailed
from anabranch.launch.ssh import ownership
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchRecord
from anabranch.launch.ssh.machines import occupation
from anabranch.launch.ssh.machines.machine import Machine

TIMEOUT_S = 120.0

_Launches = list[tuple[LaunchFolder, LaunchRecord]]


async def run(launch: LaunchContext, machines: Iterable[Machine], status: int) -> bool:
    """Run the command once on each machine that can be given up. `status` becomes its LAUNCH_STATUS.

    Returns False if a machine keeps running because of this launch's files, or because the command has failed.
    """
    record = launch.record
    is_complete = True
    due = []
    for machine in machines:
        if machine.shell.is_local or machine.address in record.ended:
            continue
        if any(holding.address == machine.address for holding in record.holdings):
            _spare(machine, "the machine has files that are not here")
            is_complete = False
        elif machine.name in record.workers or machine.name == record.host_on:
            due.append(machine)
        else:
            _spare(machine, "this launch has not used the machine")
    # One machine may be the way to another, so all of them are asked before the command runs on any.
    others = ownership.other_launches(launch.folder)
    verdicts = await asyncio.gather(*(_is_free(launch, machine, others) for machine in due))
    free = [machine for machine, is_free in zip(due, verdicts, strict=True) if is_free]
    outcomes = await asyncio.gather(*(_run_on(launch, machine, status) for machine in free))
    return is_complete and None not in verdicts and all(outcomes)


def _spare(machine: Machine, reason: str) -> None:
    machine.notify(f"the command of --at-end has not run, because {reason}")


def _report_failure(machine: Machine, problem: object) -> None:
    machine.notify(f"the command of --at-end has failed, so the machine may still be running: {problem}")


async def _is_free(launch: LaunchContext, machine: Machine, others: _Launches) -> bool | None:
    """Whether nobody else needs the machine. Returns None if it does not answer."""
    machine.needs_room = False
    if not machine.shell.is_connected:
        machine.reset_failure()
        machine.waits_for_return = False
    try:
        if not machine.shell.is_connected:
            await machine.ensure_ready(installs=False)
        reason = await _other_use(launch, machine, others)
    except MachineFailed as error:
        _report_failure(machine, error)
        return None
    if reason:
        _spare(machine, reason)
    return not reason


async def _other_use(launch: LaunchContext, machine: Machine, others: _Launches) -> str:
    """Say who else needs the machine, or return ""."""
    held = {}
    for other_folder, other in others:
        if machine.address in other.machines.values() and other_folder.is_running(other):
            return f"the launch {other_folder.path} uses the machine"
        for holding in other.holdings:
            held[holding.location(other.place_on_machines)] = other_folder
    # The machine is asked, because it may have several names, and a name may since have gone to another machine.
    found = await occupation.read(machine, list(held))
    if found.existing_paths:
        other_folder = held[found.existing_paths[0]]
        return (
            f"the machine has files of the launch {other_folder.path} that are not here. `anabranch attach "
            f"{other_folder.path.name}` in that project fetches them, and deleting that folder gives them up"
        )
    if found.has_other_launch:
        return "another launch runs there"
    if found.busy_gpus:
        return f"another program uses GPU {found.busy_gpus[0]}"
    return ""


async def _run_on(launch: LaunchContext, machine: Machine, status: int) -> bool:
    """Run the command on one machine, and return whether it has succeeded. A lost connection counts as success."""
    command = quote(launch.record.at_end)
    # The command outlives the connection, which it may well end itself.
    script = f"cd; trap '' HUP PIPE; LAUNCH_STATUS={status} $(command -v bash || echo sh) -c {command} >&2"
    outcome = "has run"
    try:
        async with asyncio.timeout(TIMEOUT_S):
            await machine.shell.run(script, b"")
    except ConnectionLost:
        outcome = "has begun, and the connection has ended"
    except MachineFailed as error:
        _report_failure(machine, error)
        return False
    except TimeoutError:
        _report_failure(machine, f"it still runs after {TIMEOUT_S:g} s")
        return False
    machine.notify(f"the command of --at-end {outcome}")
    launch.record.ended.append(machine.address)
    launch.store_record()
    return True
