"""Deletes a project's files and data from a machine, for `anabranch attach --delete-data`.

Results that were not fetched stay, and so does whatever a running launch uses. `remote/deletion.py` does the work.
"""

from __future__ import annotations

from collections.abc import Callable

from anabranch._util.values import count_text, list_some
from anabranch.errors import MachineFailed
from anabranch.launch.ssh import ownership
from anabranch.launch.ssh.connection.address import LOCAL
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.remote import deletion


async def delete(launch: LaunchContext, machine: Machine, notify: Callable[[str], None], *, is_running: bool) -> bool:
    """Return whether nothing of the project is left there. If the launch `is_running`, the machine has left it."""
    project = launch.record.place.partition("/")[0]
    machine.needs_room = False
    machine.waits_for_return = False
    machine.reset_failure()
    try:
        await machine.ensure_ready()
        request = {
            "folder": machine.info.folder,
            "project": project,
            "spared": _spared(launch, is_running=is_running),
        }
        left = await machine.call_remote("delete", deletion.__name__, **request)
    except MachineFailed as error:
        notify(f"{machine.name}: your data could not be deleted, because {error}. Repeat this command later")
        return False
    if left["folders"]:
        notify(
            f"{machine.name}: your data stays in {list_some(left['folders'], 3)}, which a running launch uses, or "
            "which has results that are not here. `anabranch attach` fetches those; then repeat this command"
        )
    elif left["shared_files"]:
        notify(
            f"{machine.name}: it keeps {count_text(left['shared_files'], 'file')} that another project has sent too. "
            "--delete-data in that project deletes them"
        )
    else:
        launch.record.cleaned.append(machine.name)
        launch.store_record()
        notify(f"{machine.name}: the project and its data are deleted from {machine.info.folder}")
    return not (left["folders"] or left["shared_files"])


def _spared(launch: LaunchContext, *, is_running: bool) -> list[str]:
    """Return folders below `projects`. Those of all machines count, because machines may share a disk."""
    record = launch.record
    others = ownership.other_launches(launch.folder)
    spared = [other.place for folder, other in others if folder.is_running(other)]
    for one in (record, *(other for _, other in others)):
        spared += [f"{one.place}/{holding.folder}" for holding in one.holdings if holding.is_in_launch_place]
    if is_running:  # A worker that is still getting its files has no holding yet.
        spared += [f"{record.place}/{worker}" for workers in record.workers.values() for worker in workers]
    return spared


def mention(launch: LaunchContext) -> None:
    """Say at the end of a launch which machines still have the user's data."""
    record = launch.record
    names = [name for name in record.machines_with_data if record.machines[name] not in (LOCAL, *record.ended)]
    if names:
        launch.screen.notify(
            f"the project and its data remain on {list_some(names)} for the next launch. "
            "`anabranch attach --delete-data` deletes them"
        )
