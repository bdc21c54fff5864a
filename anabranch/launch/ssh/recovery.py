"""Fetches what a launch has left on its machines, after its launcher has ended without doing so.

That happens when a launcher is killed, gets a second Ctrl-C, cannot reach a machine, or has no room for the files.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from pathlib import Path

from anabranch._util.loops import end_tasks
from anabranch.errors import UsageError
from anabranch.launch.ssh import data_deletion, ending, ownership, release
from anabranch.launch.ssh.context import LaunchContext, opened
from anabranch.launch.ssh.display.screen import Screen
from anabranch.launch.ssh.launch_folder import LaunchFolder
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.outputs import swap
from anabranch.launch.ssh.outputs.retrieval import Retrieval
from anabranch.launch.ssh.workers.machine_states import MachineStates, keep_showing


async def attach(launch_folder: LaunchFolder, screen: Screen, *, stops: bool) -> int:
    """Fetch everything, end the launch as its launcher would have, and return the exit status.

    The caller holds the folder's lock. Unless the user `stops` the job, the status is 0 only for a finished one.
    """
    async with _reopened(launch_folder, screen) as (launch, machines):
        retrieval = Retrieval(launch, machines)
        await retrieval.run(outside=True)
        status = launch.record.exit_status
        if retrieval.is_incomplete or launch.record.holdings:
            status = status or ending.EXIT_ERROR
        elif status is None:
            status = 0 if stops else ending.EXIT_INTERRUPTED
        return await ending.finish(launch, machines.values(), status, was_stopped=False)


async def delete_data(launch_folder: LaunchFolder, screen: Screen, names: Collection[str]) -> int:
    """Delete the project's data from some machines of an ended launch, and return the exit status."""
    if not names:
        screen.notify(
            f"{launch_folder} has left no data on a machine. `attach N --delete-data` cleans another launch's"
        )
    async with _reopened(launch_folder, screen) as (launch, machines):
        deletions = [data_deletion.delete(launch, machines[name], screen.notify, is_running=False) for name in names]
        are_clean = await asyncio.gather(*deletions)
        if launch.record.state == "finished":
            launch_folder.remove("snapshot")
    return 0 if all(are_clean) else ending.EXIT_ERROR


async def before_next_launch(folder: Path, screen: Screen) -> None:
    """Fetch the checkpoints of the project's interrupted launches whose scripts can continue only from those.

    Alone, a script would find them in the project. `folder` is the one in which the next launch is typed.
    """
    for launch_folder in reversed(LaunchFolder.all_around(folder)):
        record = launch_folder.record()
        if swap.is_pending(launch_folder) and ownership.is_own(launch_folder, record) and launch_folder.lock():
            try:
                swap.finish(launch_folder)
            except OSError as error:
                raise UsageError(f"the files that {launch_folder} has fetched cannot be placed: {error}") from None
            finally:
                launch_folder.unlock()
        if not record.holds_its_place or record.is_passed_over or record.is_detached:
            continue
        if record.can_continue or record.is_trained:  # `succession.py` continues it, or stops and names it.
            continue
        if not ownership.is_own(launch_folder, record) or not launch_folder.lock():
            continue
        try:
            screen.notify(f"first fetching what the interrupted launch in {launch_folder} has left on its machines")
            async with _reopened(launch_folder, screen) as (launch, machines):
                await Retrieval(launch, machines).run(outside=False)
        finally:
            launch_folder.unlock()


@asynccontextmanager
async def _reopened(
    launch_folder: LaunchFolder, screen: Screen
) -> AsyncIterator[tuple[LaunchContext, dict[str, Machine]]]:
    """Yield the launch with its machines. None of its programs runs any more, so they may get this release."""
    with opened(launch_folder, screen) as launch:
        if launch.record.release != release.digest() or not launch_folder.archive.exists():
            launch_folder.archive.parent.mkdir(exist_ok=True)
            launch.record.release = release.pack(launch_folder.archive)
            launch.store_record()
        machines = {name: Machine(launch, name, address) for name, address in launch.record.machines.items()}
        states = MachineStates()
        for name in machines:
            states.set_idle(name, "checking", "its files")
        showing = keep_showing(screen, lambda: states.describe(machines.values(), [], {}))
        display = asyncio.create_task(showing, name="show the machines")
        try:
            yield launch, machines
        finally:
            await end_tasks(display)
            screen.end_progress()
            await asyncio.gather(*(machine.close() for machine in machines.values()))
