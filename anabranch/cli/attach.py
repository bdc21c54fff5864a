"""The command that returns to a launch of `launch --on`."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from anabranch._util import compat
from anabranch.cli.approval import Approval
from anabranch.cli.common import app
from anabranch.cli.fleet import hide_outages
from anabranch.errors import UsageError

if TYPE_CHECKING:
    from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchPlan

ANSWER_S = 10.0  # for a running launcher to take a request


@app.command()
def attach(
    number: Annotated[
        int | None, typer.Argument(help="The launch's folder in .anabranch. Default: the newest that is not over.")
    ] = None,
    add: Annotated[str, typer.Option(help="Add these machines to the job.", metavar="A,B,…")] = "",
    stop: Annotated[bool, typer.Option("--stop", help="Stop the job. The same launch command continues it.")] = False,
    trust: Annotated[
        bool,
        typer.Option("--trust", help="Approve what added machines get, or a launch folder that you have copied."),
    ] = False,
) -> None:
    """Return to a job of `launch --on` from its project folder: show it, and fetch its files when it ends.

    If the launch was interrupted, fetch the checkpoints that its machines still have.
    """
    from anabranch.launch.ssh import controller, recovery, release
    from anabranch.launch.ssh.display.screen import Screen
    from anabranch.launch.ssh.plan import planning

    if add and stop:
        raise UsageError("--add and --stop cannot be combined: choose one")
    if add:
        planning.machines_in([add])  # A bad address is refused here, and not by the running launcher.
    launch_folder = _active_launch(number)
    plan = launch_folder.plan()
    _check_owner(launch_folder, plan, is_trusted=trust)
    if not launch_folder.is_running(plan) and not add and launch_folder.lock():
        raise typer.Exit(compat.run(recovery.attach(launch_folder, Screen(), stops=stop)))
    if not launch_folder.is_running(plan) and add:
        raise UsageError(f"{launch_folder} is not running: repeat its command, with {add} among the machines")
    if add:
        Approval(is_trusted=trust).settle_added(launch_folder, planning.machines_in([add]).values())
    if plan.release != release.digest() and launch_folder.archive.exists():
        options = ["--stop"] if stop else [f"--add={add}"]
        release.hand_over(launch_folder.archive, plan.release, ["attach", launch_folder.path.name, *options])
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
    """Return the launch with this number, or else the newest that is running, or else that has files to fetch."""
    from anabranch.launch.ssh.launch_folder import LaunchFolder

    with_files = []
    for launch_folder in LaunchFolder.all_around(Path.cwd()):
        if number is None or launch_folder.path.name == str(number):
            plan = launch_folder.plan()
            if launch_folder.is_running(plan):
                return launch_folder
            if plan.holdings:
                with_files.append(launch_folder)
    if with_files:
        return with_files[0]
    which = "no launch" if number is None else f"no launch {number}"
    raise UsageError(f"{Path.cwd()} has {which} that is running or has files to fetch: start one with `launch --on`")


def _check_owner(launch_folder: LaunchFolder, plan: LaunchPlan, *, is_trusted: bool) -> None:
    """A launch folder runs code here and commands on machines, so one that came with a clone must not be followed."""
    from anabranch.launch.ssh import ownership

    if is_trusted:
        ownership.register(launch_folder, plan)
    elif not ownership.is_own(launch_folder, plan):
        addresses = sorted({*plan.machines.values(), *(holding.address for holding in plan.holdings)})
        raise UsageError(
            f"your launcher has not made {launch_folder}, so nothing in it is run. It has code, and names the "
            f"machines {addresses!r}. If it came with a clone or a download, delete it. If it is a copy of your own "
            "launch, add --trust"
        )


def _send_request(launch_folder: LaunchFolder, request: str) -> None:
    """Leave a request for the running launcher, and wait until it has taken it."""
    file = launch_folder.ask(request)
    give_up_at = time.monotonic() + ANSWER_S
    while file.exists():
        if time.monotonic() > give_up_at:
            file.unlink(missing_ok=True)
            raise UsageError(f"the launcher of {launch_folder} does not answer: look at its terminal")
        time.sleep(0.05)
