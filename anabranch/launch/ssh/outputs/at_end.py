"""Runs the user's command for the end of a launch, such as one that stops a rented machine."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from shlex import quote

from anabranch._util import compat
from anabranch.errors import ConnectionLost, MachineFailed
from anabranch.launch.ssh.machines.machine import Machine

TIMEOUT_S = 120.0


async def run(command: str, machines: Iterable[Machine], status: int) -> bool:
    """Run the command on all machines but the launching one, and return whether it has run everywhere.

    `status` is the launcher's, which the command gets as LAUNCH_STATUS.
    """
    remote = [machine for machine in machines if not machine.shell.is_local]
    for machine in remote:  # One machine may be the way to another, so all connections are made first.
        if not machine.shell.is_connected:
            machine.reset_failure()
            machine.waits_for_return = False
    problems = await asyncio.gather(*map(_connect, remote))
    runs = [_run_on(machine, problem, command, status) for machine, problem in zip(remote, problems, strict=True)]
    return all(await asyncio.gather(*runs))


async def _connect(machine: Machine) -> str:
    """Return the reason why the machine cannot be reached, or ""."""
    try:
        if not machine.shell.is_connected:
            await machine.ensure_ready(installs=False)
    except MachineFailed as error:
        if not machine.shell.is_connected:
            return str(error)
    return ""


async def _run_on(machine: Machine, problem: str, command: str, status: int) -> bool:
    # The command outlives the connection, which it may well end itself.
    script = f"cd; trap '' HUP PIPE; LAUNCH_STATUS={status} $(command -v bash || echo sh) -c {quote(command)} >&2"
    outcome = "has run"
    try:
        if not problem:
            async with compat.timeout(TIMEOUT_S):
                await machine.shell.run(script, b"")
    except ConnectionLost:
        outcome = "has begun, and the connection has ended"
    except MachineFailed as error:
        problem = str(error)
    except TimeoutError:
        problem = f"it still runs after {TIMEOUT_S:g} s"
    if problem:
        machine.notify(f"the command of --at-end has failed, so the machine may still be running: {problem}")
    else:
        machine.notify(f"the command of --at-end {outcome}")
    return not problem
