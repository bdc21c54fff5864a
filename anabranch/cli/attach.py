"""The command that returns to a launch of `launch --on`."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from anabranch._util import compat
from anabranch.cli.common import app
from anabranch.cli.fleet import hide_outages
from anabranch.errors import UsageError

if TYPE_CHECKING:
    from anabranch.launch.ssh.launch_folder import LaunchFolder

ANSWER_S = 10.0  # for a running launcher to take a request


@app.command()
def attach(
    number: Annotated[
        int | None, typer.Argument(help="The launch's folder in .anabranch. Default: the newest that is not over.")
    ] = None,
    add: Annotated[str, typer.Option(help="Add these machines to the job.", metavar="A,B,…")] = "",
    stop: Annotated[bool, typer.Option("--stop", help="Stop the job. The same launch command continues it.")] = False,
) -> None:
    """Return to a job of `launch --on` from its project folder: show it, and fetch its files when it ends."""
    from anabranch.launch.ssh import controller, release
    from anabranch.launch.ssh.display.screen import Screen
    from anabranch.launch.ssh.plan import planning

    if add and stop:
        raise UsageError("--add and --stop cannot be combined: choose one")
    if add:
        planning.machines_in([add])  # A bad address is refused here, and not by the running launcher.
    launch_folder = _active_launch(number)
    if launch_folder.plan().release != release.digest() and launch_folder.archive.exists():
        options = ["--stop"] if stop else [f"--add={add}"]
        release.hand_over(launch_folder.archive, ["attach", launch_folder.path.name, *options])
    if stop:
        request = controller.STOP
    elif add:
        request = f"{controller.ADD} {add}"
    else:
        request = ""
    if launch_folder.lock():
        hide_outages()
        raise typer.Exit(compat.run(controller.run(launch_folder, Screen(), attaches=True, request=request)))
    if not request:
        raise UsageError(
            f"another terminal shows {launch_folder}. `anabranch attach --add` and --stop work from here too"
        )
    _send_request(launch_folder, request)
    if stop:
        while launch_folder.has_launcher():
            time.sleep(0.1)
        typer.echo(f"the launcher of {launch_folder} has ended")
    else:
        typer.echo(f"the launcher of {launch_folder} now checks {add}")


def _active_launch(number: int | None) -> LaunchFolder:
    """Return the launch with this number, or else the newest, among those that are not over."""
    from anabranch.launch.ssh.launch_folder import LaunchFolder

    for launch_folder in LaunchFolder.all_in(Path.cwd()):
        is_meant = number is None or launch_folder.path.name == str(number)
        if is_meant and launch_folder.is_active(launch_folder.plan()):
            return launch_folder
    which = "no launch" if number is None else f"no launch {number}"
    raise UsageError(f"{Path.cwd()} has {which} that is running or has files to fetch: start one with `launch --on`")


def _send_request(launch_folder: LaunchFolder, request: str) -> None:
    """Leave a request for the running launcher, and wait until it has taken it."""
    file = launch_folder.ask(request)
    give_up_at = time.monotonic() + ANSWER_S
    while file.exists():
        if time.monotonic() > give_up_at:
            file.unlink(missing_ok=True)
            raise UsageError(f"the launcher of {launch_folder} does not answer: look at its terminal")
        time.sleep(0.05)
