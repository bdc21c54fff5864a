"""Commands that inspect and control a run."""

from __future__ import annotations

import json
import sys
import time
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from anabranch._util.loops import run_async
from anabranch.cli import common
from anabranch.errors import UsageError
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.actions import ACTIONS, Action
from anabranch.terminal.console import plain_console, print_line

if TYPE_CHECKING:
    from anabranch.commands.doctor import Check

WATCH_S = 1.0  # the leader stores a status at this interval

Wait = Annotated[bool, typer.Option("--wait/--no-wait", help="Wait for the command to finish and print its result.")]


# --- inspection ---------------------------------------------------------------------------------------------


@common.app.command()
def status(
    url: common.UrlOrLaunch = "",
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Refresh until Ctrl-C.")] = False,
    details: Annotated[bool, typer.Option("--details", help="Show a launch's workers, rounds and ledger.")] = False,
    as_json: common.AsJson = False,
) -> None:
    """Show the progress, machines and problems of a launch or a run.

    With --watch --json, print one object per second.
    """
    from anabranch.admin.operate import status as read_status
    from anabranch.orchestrator.core.status.findings import addressed
    from anabranch.terminal.status_screen import print_launch, print_status

    try:
        where = common.running_url(url)
        typed = common.typed_address(url)
    except common.JobFinished as finished:
        if as_json:
            raise
        typer.echo(str(finished).replace("; ", "\n"))
        return
    if watch:
        _watch(where, typed, as_json=as_json, details=details)
    shown = addressed(run_async(read_status(where)), typed)
    if as_json:
        typer.echo(json.dumps(shown))
    elif ("host" in shown or common.is_launch(url)) and not details:
        print_launch(plain_console(), shown)
    else:
        print_status(plain_console(), shown)
    if shown["findings"] and shown["findings"][0]["kind"] == "no run":
        raise typer.Exit(2)


def _watch(url: RunUrl, typed: str, *, as_json: bool, details: bool) -> None:
    """Refresh until Ctrl-C. Without a terminal, print one line per second and each new finding."""
    from rich.live import Live

    from anabranch.admin.operate import status as read_status
    from anabranch.errors import ServerError
    from anabranch.orchestrator.core.status import findings
    from anabranch.terminal.status_screen import launch_screen, status_screen
    from anabranch.terminal.wording import sentence, summary_line

    console = plain_console()
    shown = dict[str, Any]()
    printed = list[str]()
    draws = console.is_terminal and not as_json
    try:
        with Live(console=console, auto_refresh=False, screen=True) if draws else nullcontext() as live:
            while True:
                try:
                    shown = run_async(read_status(url))
                except ServerError as error:
                    if not shown:
                        raise
                    shown.pop("members", None)
                    shown.pop("host", None)
                    shown["findings"] = []
                    findings.first(shown, findings.server(str(error)))
                shown = findings.addressed(shown, typed)
                if as_json:
                    typer.echo(json.dumps(shown))
                elif live is None:
                    now = [sentence(finding) for finding in shown["findings"]]
                    for line in (summary_line(shown), *(f"! {finding}" for finding in now if finding not in printed)):
                        typer.echo(f"{time.strftime('%H:%M:%S')}  {line}")
                    printed = now
                else:
                    draw = launch_screen if "host" in shown and not details else status_screen
                    live.update(draw(shown, console.width, console.height), refresh=True)
                time.sleep(WATCH_S)
    except KeyboardInterrupt:
        raise typer.Exit from None


@common.app.command()
def workers(url: common.UrlOrLaunch = "", as_json: common.AsJson = False) -> None:
    """List current and departed members, those with findings first."""
    from anabranch.admin.operate import status as read_status
    from anabranch.orchestrator.core.status.view import needs_attention
    from anabranch.terminal.status_screen import gone_lines
    from anabranch.terminal.tables import members_table

    shown = run_async(read_status(common.running_url(url)))
    members = sorted(shown.get("members", []), key=lambda member: (not needs_attention(member), member["name"]))
    if as_json:
        typer.echo(json.dumps({"members": members, "departed": shown.get("departed", [])}))
        return
    console = plain_console()
    console.print(members_table([member for member in members if not member["gone"]], console.width))
    for member in members:
        if member["complaint"]:
            print_line(console, f"! {member['complaint']}")
    if "members" in shown:
        for line in gone_lines(shown, most=len(members) + len(shown["departed"])):
            print_line(console, line)


@common.app.command()
def runs(url: common.UrlOrLaunch = "", as_json: common.AsJson = False) -> None:
    """List the runs on a server."""
    from anabranch.admin.operate import runs as read_runs
    from anabranch.terminal.tables import runs_table

    found = run_async(read_runs(common.running_url(url)))
    if as_json:
        typer.echo(json.dumps(found))
    elif found:
        plain_console().print(runs_table(found))
    else:
        typer.echo("no run on this server; start one with: anabranch synchronizer URL")


@common.app.command()
def doctor(
    url: common.UrlOrLaunch = "",
    parameters: Annotated[
        str | None, typer.Option(help="Model size, such as 125M or 7B. Default: the run's model.", metavar="N")
    ] = None,
    workers: Annotated[
        int | None, typer.Option(help="Planned worker count. Default: the current one.", min=1)
    ] = None,
    as_json: common.AsJson = False,
) -> None:
    """Check that the server, network and disk suit a run.

    Prints one line per check, and exits with status 1 if a check fails.
    """
    from anabranch.commands.doctor import examine, parse_count

    where = common.run_url(url)
    count = parse_count(parameters) if parameters is not None else None

    async def run() -> list[Check]:
        found = []
        async for finding in examine(where, common.folder_of(url), count, workers):
            found.append(finding)
            if not as_json:
                sign = {True: "ok  ", False: "FIX ", None: "    "}[finding.ok]
                remedy = f"; {finding.remedy}" if finding.remedy else ""
                typer.echo(f"{sign}{finding.what}: {finding.says}{remedy}")
        return found

    found = run_async(run())
    if as_json:
        typer.echo(json.dumps([finding._asdict() for finding in found]))
    if any(finding.ok is False for finding in found):
        raise typer.Exit(1)


# --- control ------------------------------------------------------------------------------------------------


def _command_of(action: Action) -> None:
    """Register a command for an action without arguments."""

    @common.app.command(action, help=ACTIONS[action].help)
    def send(url: common.UrlOrLaunch = "", wait: Wait = True) -> None:
        _command(url, action, wait=wait)


def _command_to_member(action: Action) -> None:
    @common.app.command(action, help=ACTIONS[action].help)
    def send(words: common.UrlAndName, wait: Wait = True) -> None:
        url, name = common.where_and_what(words, "a member's name")
        _command(url, action, wait=wait, key=name)
        if action in ("drain", "drop"):
            _warn_of_launch(name)


def _warn_of_launch(worker: str) -> None:
    from anabranch.launch.ssh.host.host_lookup import why_machine_must_stay

    warning = why_machine_must_stay(Path.cwd(), worker)
    if warning:
        typer.echo(f"anabranch: {warning}", err=True)


def checkpoint(
    url: common.UrlOrLaunch = "",
    wait: Wait = True,
    to: Annotated[
        str | None,
        typer.Option(help="New folder or fsspec URL for this and all later checkpoints. Needs the DIR of `up`."),
    ] = None,
) -> None:
    if to is None:
        _command(url, "checkpoint", wait=wait)
        return
    from anabranch.host.run_setup.remembered import absolute
    from anabranch.host.services.local_socket import ask

    folder = common.folder_of(url)
    if folder is None or not to or not wait:
        raise UsageError("--to needs a location and the run directory of `up` on this machine, and always waits")
    typer.echo(f"checkpoint: {run_async(ask(folder, absolute(to)))}")


for _action, _kind in ACTIONS.items():
    if _action == "checkpoint":
        common.app.command(help=_kind.help)(checkpoint)
    elif _kind.takes != "setting":
        {"nothing": _command_of, "member": _command_to_member}[_kind.takes](_action)


@common.app.command(name="set", help=ACTIONS["set"].help)
def set_(
    words: Annotated[
        list[str],
        typer.Argument(
            help="The run (default: as for `status`) and a setting, such as rounds.quorum=2.",
            metavar="[URL|DIR] KEY=VALUE",
        ),
    ],
    wait: Wait = True,
) -> None:
    from anabranch.settings import parse_value
    from anabranch.spec import check_mutable

    url, setting = common.where_and_what(words, "one section.key=value")
    key, separator, text = setting.partition("=")
    if not separator or "://" in key:
        raise UsageError(f"{setting!r}: expected section.key=value, for example rounds.quorum=2")
    key = key.strip()
    value = parse_value(text.strip())
    check_mutable(key, value)
    _command(url, "set", wait=wait, key=key, value=value)


@common.app.command()
def restore(
    where: Annotated[
        str, typer.Argument(help="Checkpoint or run directory (its newest), as a path or URL.", metavar="CHECKPOINT")
    ],
    url: common.Url = "",
    force: Annotated[bool, typer.Option(help="Overwrite the run's model if the server already has one.")] = False,
) -> None:
    """Restore a run on its server from a checkpoint.

    Afterwards, continue the run with `synchronizer` or `up`.
    """
    from anabranch.host.run_setup.remembered import Remembered
    from anabranch.host.run_setup.run_directory import has_begun
    from anabranch.host.up import at_rest
    from anabranch.orchestrator.storage.restore import restore as put
    from anabranch.terminal.console import busy

    there = common.run_url(url)
    folder = common.folder_of(url)

    async def run() -> str:
        if folder is None or not has_begun(folder):
            return await put(there, where, force=force)
        async with at_rest(folder, there.run) as own:  # the embedded server is not running without `up`
            restored = await put(own, where, force=force)
        Remembered(folder).store_result([])
        return restored

    with busy(f"reading {where}, checking it, uploading it"):
        printed = run_async(run())
    typer.echo(printed)


@common.app.command()
def remove(
    url: common.Url = "",
    payloads: Annotated[
        str, typer.Option(help="Separate payload server, if the run's record does not name it.", metavar="SERVER")
    ] = "",
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
) -> None:
    """Delete a finished run from its server.

    Checkpoints are kept, so `restore` can bring the run back.
    """
    from anabranch.admin.operate import remove as take_away

    def agree(what: str) -> None:
        if not yes and not sys.stdin.isatty():
            raise UsageError(f"{what}. Cannot ask for confirmation without a terminal: pass --yes")
        typer.echo(what)
        if not yes and not typer.confirm("remove it?"):
            raise UsageError("nothing was removed")

    typer.echo(run_async(take_away(common.running_url(url), agree, payloads)))


def _command(url: str, action: Action, *, wait: bool, **details: Any) -> None:
    from anabranch.admin.operate import command, obeyed

    parsed = common.running_url(url)
    if wait:
        run_async(obeyed(parsed, action, typer.echo, **details))
    else:
        run_async(command(parsed, action, **details))
        typer.echo(f"{action}: sent to run {parsed.run}")
