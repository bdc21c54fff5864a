"""Runs the user's command for the end of a launch, such as one that stops a rented machine."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from shlex import quote

from anabranch.errors import ConnectionLost, MachineFailed
from anabranch.launch.ssh.machines.machine_setup import MachineSetup

LIMIT_S = 120.0


async def run(command: str, sites: Iterable[MachineSetup], status: int) -> bool:
    """Return whether it has run everywhere. `status` is the launcher's. The launching machine is left out."""
    remote = [site for site in sites if not site.machine.is_local]
    for site in remote:  # One machine may be the way to another, so all connections are made first.
        if not site.machine.is_connected:
            site.forgive()
            site.waits_for_return = False
    problems = await asyncio.gather(*map(_connect, remote))
    outcomes = await asyncio.gather(*(_run_on(*one, command, status) for one in zip(remote, problems, strict=True)))
    return all(outcomes)


async def _connect(site: MachineSetup) -> str:
    try:
        if not site.machine.is_connected:
            await site.ready(installs=False)
    except MachineFailed as error:
        if not site.machine.is_connected:
            return str(error)
    return ""


async def _run_on(site: MachineSetup, problem: str, command: str, status: int) -> bool:
    # The command outlives the connection, which it may well end itself.
    script = f"cd; trap '' HUP PIPE; LAUNCH_STATUS={status} $(command -v bash || echo sh) -c {quote(command)} >&2"
    outcome = "has run"
    try:
        if not problem:
            async with asyncio.timeout(LIMIT_S):
                await site.machine.run(script, b"")
    except ConnectionLost:
        outcome = "has begun, and the connection has ended"
    except MachineFailed as error:
        problem = str(error)
    except TimeoutError:
        problem = f"it still runs after {LIMIT_S:g} s"
    if problem:
        site.say(f"the command of --at-end has failed, so the machine may still be running: {problem}")
    else:
        site.say(f"the command of --at-end {outcome}")
    return not problem
