"""The scripts that keep running when the host moves, which are unchanged loops and trainers.

`engines/move_listener.py` is the scripts' side.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from anabranch.errors import MachineFailed
from anabranch.hook.host_move import Destination, Question, WeightsReport
from anabranch.launch.ssh.host.host_process import HostProcess
from anabranch.launch.ssh.host.hosting import Route
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.machines.remote_process import SETTLE_S
from anabranch.launch.ssh.remote import moving_scripts


class Survivor(NamedTuple):
    """A worker whose script keeps running while the host moves to another machine."""

    machine: Machine
    name: str
    report: WeightsReport | None  # None between two jobs, and after the last


async def find(workers: Mapping[Machine, list[str]], question: Question) -> list[Survivor]:
    """Ask the scripts, which then stop training until they get the new host's URL. The best weights come first."""

    async def ask(machine: Machine) -> list[Survivor]:
        with suppress(MachineFailed):
            return await machine.persist(lambda: _survey(machine, workers[machine], question))
        return []

    found = [survivor for answers in await asyncio.gather(*map(ask, workers)) for survivor in answers]
    return sorted(found, key=lambda survivor: survivor.report or (), reverse=True)


async def hand_over(
    donor: Survivor, host: HostProcess, route_of: Callable[[Machine], Awaitable[Route]]
) -> int | None:
    """Let a script give its job to an empty host. Return its batch or step, or None if that script has dropped out.

    There is no time limit, because the script first finishes any evaluation, and its link may be slow.
    """
    machine = donor.machine

    async def attempt() -> int | None:
        connection = 0
        is_in_its_job = True
        while is_in_its_job:
            await machine.ensure_ready()
            if connection != machine.connection_count:  # Each connection needs its own tunnel.
                connection = machine.connection_count
                await _direct(machine, donor.name, await route_of(machine), supplies_model=True)
            await asyncio.sleep(SETTLE_S)
            is_in_its_job = any(found.report for found in await _survey(machine, [donor.name], Question(host.number)))
            status = await host.status()
            if status.get("job"):
                return int(status["job"]["step"])
        return None

    with suppress(MachineFailed):
        return await machine.persist(attempt)
    return None


async def redirect(machine: Machine, worker: str, route: Route) -> bool:
    """Send a script to a host that has its job. Return False if it cannot follow, and must be started again."""
    if not await _survey(machine, [worker], Question(route.host_number)):
        return False
    await _direct(machine, worker, route, supplies_model=False)
    return True


async def _direct(machine: Machine, worker: str, route: Route, *, supplies_model: bool) -> None:
    url = await route.url_for(machine, worker, may_have_relay=True)
    destination = Destination(str(url), supplies_model, route.moving_workers, route.host_number, route.is_restored)
    await call(machine, "direct", worker=worker, destination=destination)


async def _survey(machine: Machine, workers: list[str], question: Question) -> list[Survivor]:
    found = await call(machine, "survey", workers=workers, question=question)
    return [Survivor(machine, name, fields and WeightsReport(*fields)) for name, fields in found.items()]


async def call(machine: Machine, action: str, **arguments: Any) -> Any:
    """Call a function of `remote/moving_scripts.py` on a machine."""
    return await machine.call_remote(action, moving_scripts.__name__, places=machine.worker_path(""), **arguments)
