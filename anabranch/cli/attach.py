"""The command that returns to a launch of `launch --on`."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from anabranch._version import VERSION
from anabranch.cli.approval import Approval
from anabranch.cli.common import app
from anabranch.cli.fleet import hide_outages
from anabranch.errors import UsageError

if TYPE_CHECKING:
    from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchRecord
    from anabranch.launch.ssh.requests import AttachRequest


@app.command()
def attach(
    number: Annotated[
        int | None, typer.Argument(help="The launch's folder in .anabranch. Default: the newest that is not over.")
    ] = None,
    add: Annotated[str, typer.Option(help="Add these machines to the job.", metavar="A,B,…")] = "",
    remove: Annotated[
        str,
        typer.Option(help="Take these machines out of the job, so that they can be switched off.", metavar="A,B,…"),
    ] = "",
    delete_data: Annotated[
        bool,
        typer.Option(
            "--delete-data",
            help="Delete the project and its data from the machines of --remove, or after the job from all.",
        ),
    ] = False,
    stop: Annotated[bool, typer.Option("--stop", help="Stop the job. The same launch command continues it.")] = False,
    trust: Annotated[
        bool,
        typer.Option("--trust", help="Approve what added machines get, or a launch folder that you have copied."),
    ] = False,
) -> None:
    """Return to a job of `launch --on` from its project folder: show it, and fetch its files when it ends.

    If the launch was interrupted, fetch the checkpoints that its machines still have.
    """
    from anabranch.launch.ssh import preparation, recovery, requests
    from anabranch.launch.ssh.display.screen import Screen

    options = {"--add": add, "--stop": stop, "--remove": remove, "--delete-data": delete_data and not remove}
    given = [name for name, value in options.items() if value]
    if len(given) > 1:
        raise UsageError(f"{' and '.join(given)} cannot be combined: choose one")
    added = tuple(preparation.machines_in([add]).values()) if add else ()
    launch_folder = _active_launch(number, accepts_ended=delete_data)
    record = launch_folder.record()
    _check_owner(launch_folder, record, is_trusted=trust)
    removed = _names_in(record, remove)
    if not launch_folder.is_running(record):
        if add:
            raise UsageError(f"{launch_folder} is not running: repeat its command, with {add} among the machines")
        if remove and not delete_data:
            raise UsageError(f"{launch_folder} is not running: `anabranch attach` fetches what its machines have")
        if launch_folder.lock():
            if delete_data:
                names = removed or record.machines_with_data
                raise typer.Exit(asyncio.run(recovery.delete_data(launch_folder, Screen(), names)))
            raise typer.Exit(asyncio.run(recovery.attach(launch_folder, Screen(), stops=stop)))
    _check_release(launch_folder, record)
    request = None
    if stop:
        request = requests.AttachRequest(requests.STOP)
    elif add:
        Approval(is_trusted=trust).settle_added(launch_folder, added)
        request = requests.AttachRequest(requests.ADD, added)
    elif remove:
        request = requests.AttachRequest(requests.REMOVE_WITH_DATA if delete_data else requests.REMOVE, removed)
    elif delete_data:
        raise UsageError(f"{launch_folder} is running and needs its data: add --remove MACHINE, or wait for its end")
    raise typer.Exit(_attach_to_running(launch_folder, request))


def _check_release(launch_folder: LaunchFolder, record: LaunchRecord) -> None:
    """Refuse a launch that another release is running, because a launcher must match the programs on its machines."""
    from anabranch.launch.ssh import release

    version = release.version_in(launch_folder.archive)
    if version != VERSION and record.release != release.digest():
        needed = f"Anabranch {version}" if version else "another release of Anabranch"
        raise UsageError(
            f"{needed} is running the launch in {launch_folder}, and this is {VERSION}: install that release to "
            "attach to it"
        )


def _attach_to_running(launch_folder: LaunchFolder, request: AttachRequest | None) -> int:
    """Become the launcher, or pass the request to the one that runs. Return the exit status."""
    from anabranch.launch.ssh import controller, requests
    from anabranch.launch.ssh.display.screen import Screen

    if launch_folder.lock():
        hide_outages()
        status = asyncio.run(controller.run(launch_folder, Screen(), attaches=True, request=request))
        if status == 0 and request is not None and request.is_removal and launch_folder.record().state == "finished":
            return _remove_after_end(launch_folder, request)
        return status
    if request is None:
        raise UsageError(
            f"another terminal shows {launch_folder}. `anabranch attach --add`, --remove and --stop work here too"
        )
    answers = requests.send(launch_folder, request)
    listed = ",".join(request.machines)
    if request.action == requests.ADD:
        typer.echo(f"the launcher of {launch_folder} now checks {listed}")
        return 0
    for answer in requests.read_answers(launch_folder, answers):
        if answer.status is not None:
            return answer.status
        typer.echo(answer.text)
    typer.echo(f"the launcher of {launch_folder} has ended")
    if request.is_removal:
        return _remove_after_end(launch_folder, request)
    return 0


def _remove_after_end(launch_folder: LaunchFolder, request: AttachRequest) -> int:
    """Complete a removal during which the launch has ended."""
    from anabranch.launch.ssh import recovery, requests
    from anabranch.launch.ssh.display.screen import Screen

    record = launch_folder.record()
    listed = ", ".join(request.machines)
    if launch_folder.is_running(record):
        raise UsageError(f"the removal of {listed} is not complete: repeat this command")
    if any(holding.machine in request.machines for holding in record.holdings):
        raise UsageError(f"{listed} still has files that are not here: `anabranch attach` fetches them")
    status = 0
    if request.action == requests.REMOVE_WITH_DATA:
        status = asyncio.run(recovery.delete_data(launch_folder, Screen(), request.machines))
    if not status:
        typer.echo(f"the job is over, and the files of {listed} are here. It may be switched off now")
    return status


def _names_in(record: LaunchRecord, listed: str) -> tuple[str, ...]:
    """Return the machines that the user means by their names or addresses."""
    known = {name: name for name in record.machines} | {address: name for name, address in record.machines.items()}
    words = [word.strip() for word in listed.split(",")] if listed else []
    for word in words:
        if word not in known:
            raise UsageError(f"--remove {word}: expected one of the launch's machines, {', '.join(record.machines)}")
    return tuple(dict.fromkeys(known[word] for word in words))


def _active_launch(number: int | None, *, accepts_ended: bool) -> LaunchFolder:
    """Return the launch with this number, or else the newest that is running, or else that has files to fetch."""
    from anabranch.launch.ssh.launch_folder import LaunchFolder

    with_files = []
    for launch_folder in LaunchFolder.all_around(Path.cwd()):
        if number is None or launch_folder.path.name == str(number):
            record = launch_folder.record()
            if launch_folder.is_running(record):
                return launch_folder
            if record.holdings or accepts_ended:
                with_files.append(launch_folder)
    if with_files:
        return with_files[0]
    which = "no launch" if number is None else f"no launch {number}"
    raise UsageError(f"{Path.cwd()} has {which} that is running or has files to fetch: start one with `launch --on`")


def _check_owner(launch_folder: LaunchFolder, record: LaunchRecord, *, is_trusted: bool) -> None:
    """A launch folder runs code here and commands on machines, so one that came with a clone must not be followed."""
    from anabranch.launch.ssh import ownership

    if is_trusted:
        ownership.register(launch_folder, record)
    elif not ownership.is_own(launch_folder, record):
        addresses = sorted({*record.machines.values(), *(holding.address for holding in record.holdings)})
        raise UsageError(
            f"your launcher has not made {launch_folder}, so nothing in it is run. It has code, and names the "
            f"machines {addresses!r}. If it came with a clone or a download, delete it. If it is a copy of your own "
            "launch, add --trust"
        )
