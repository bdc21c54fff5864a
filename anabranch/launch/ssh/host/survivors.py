"""The scripts that keep running when the host moves. They are unchanged loops, which no checkpoint can continue.

`frontends/unchanged_loop/membership/moving.py` is the scripts' side.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, NamedTuple

from anabranch.errors import ConnectionLost, MachineFailed
from anabranch.launch.hook.host_move import Destination, WeightsReport
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.host.host_process import HostProcess
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.machines.remote_process import SETTLE_S
from anabranch.launch.ssh.remote import moving_scripts
from anabranch.queue.client.url import RunUrl


class Survivor(NamedTuple):
    machine: Machine
    name: str
    report: WeightsReport | None  # None between two jobs, and after the last


class Survivors:
    """`OwnHosting` calls `find`, then `hand_over` for the `donors` until one succeeds, and then `redirect`."""

    def __init__(self, launch: LaunchContext, url_for: Callable[[Machine], Awaitable[RunUrl]]) -> None:
        """`url_for` waits for the new host, and returns the URL at which a machine reaches it."""
        self._plan = launch.plan
        self._url_for = url_for
        self._all: list[Survivor] = []
        self._donor: Survivor | None = None  # whose weights the new host has

    async def find(self, machines: Iterable[Machine]) -> None:
        """Ask the scripts, which then stop training until they get the new host's URL."""
        surveys = [_survey(machine, list(self._plan.workers.get(machine.name, ()))) for machine in machines]
        self._all = [survivor for found in await asyncio.gather(*surveys) for survivor in found]

    def donors(self) -> list[Survivor]:
        """Return those from whose weights the job can continue, the best first."""
        in_a_job = [survivor for survivor in self._all if survivor.report is not None]
        return sorted(in_a_job, key=lambda survivor: survivor.report or (), reverse=True)

    async def hand_over(self, donor: Survivor, host: HostProcess) -> int | None:
        """Let a script give its job to an empty host. Return the job's batch, or None if that script has dropped out.

        There is no time limit, because the script first finishes any evaluation, and its link may be slow.
        """
        with suppress(MachineFailed):
            await self._direct(donor.machine, [donor.name], supplies_model=True)
            is_in_its_job = True
            while is_in_its_job:
                await asyncio.sleep(SETTLE_S)
                is_in_its_job = any(found.report for found in await _survey(donor.machine, [donor.name]))
                status = await host.status()
                if status.get("job"):
                    self._donor = donor
                    return int(status["job"]["step"])
        self._all.remove(donor)
        return None

    async def redirect(self, machine: Machine) -> None:
        """Send a machine's survivors to the new host, and end its other scripts, which their workers start again."""
        own = [survivor for survivor in self._all if survivor.machine is machine]
        followers = [survivor.name for survivor in own if survivor is not self._donor]
        while True:
            try:
                await machine.ensure_ready()
                if followers:
                    await self._direct(machine, followers, supplies_model=False)
                await _call(machine, "stop", spared=[survivor.name for survivor in own])
                return
            except ConnectionLost:
                await asyncio.sleep(SETTLE_S)
            except MachineFailed:
                if not followers:
                    return
                # They would wait for the URL forever. Their next start reports the reason.
                own = [survivor for survivor in own if survivor is self._donor]
                followers = []

    async def _direct(self, machine: Machine, workers: list[str], *, supplies_model: bool) -> None:
        destination = Destination(str(await self._url_for(machine)), supplies_model, len(self.donors()))
        await _call(machine, "direct", workers=workers, destination=destination)


async def _survey(machine: Machine, workers: list[str]) -> list[Survivor]:
    """A script does not outlive its machine's connection."""
    if machine.shell.is_connected:
        with suppress(MachineFailed):
            found = await _call(machine, "survey", workers=workers)
            return [Survivor(machine, name, fields and WeightsReport(*fields)) for name, fields in found.items()]
    return []


async def _call(machine: Machine, action: str, **arguments: Any) -> Any:
    return await machine.call_remote(action, moving_scripts.__name__, places=machine.worker_path(""), **arguments)
