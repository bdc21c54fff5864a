"""The options of `launch --on`, and the command that returns to such a launch."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from anabranch._util.loops import run_async
from anabranch.cli.common import app, running_url
from anabranch.errors import UsageError

if TYPE_CHECKING:
    from anabranch.commands.fleet.record import Record

ANSWER_S = 10.0  # for a running launcher to take a request


def _option(*names: str, **more: Any) -> Any:
    return typer.Option(*names, rich_help_panel="Several machines", show_default=False, **more)


On = Annotated[
    list[str] | None,
    _option(
        help="Train on these machines, over SSH. Each is [USER@]HOST[:PORT], a name from ~/.ssh/config, or local.",
        metavar="A,B,…",
    ),
]
PerGpu = Annotated[bool, _option("--per-gpu", help="Start a worker on each GPU. Without --on, on this machine.")]
Python = Annotated[str, _option(help="The machines' own Python, instead of building an environment.", metavar="PATH")]
Packages = Annotated[
    str,
    _option(
        help="A requirements file for the machines, or `installed` for the versions on this one. Default: uv.lock, "
        "requirements.txt or else those versions.",
        metavar="FILE",
    ),
]
Env = Annotated[list[str] | None, _option(help="An environment variable to pass on. Repeatable.", metavar="NAME")]
Send = Annotated[
    list[str] | None,
    _option(help="Also send this ignored file or folder, key, or link's target. Repeatable.", metavar="PATH"),
]
RemoteDir = Annotated[str, _option(help="Anabranch's folder on the machines. Default: ~/.anabranch.", metavar="PATH")]
HostOn = Annotated[str, _option(help="Run the host on this one of the machines instead of here.", metavar="MACHINE")]
Detach = Annotated[
    bool, _option("--detach", help="Exit once the job trains, and leave it running. Needs --host-on or a run.")
]


@dataclass(frozen=True)
class Options:
    on: list[str] = field(default_factory=list)
    per_gpu: bool = False
    python: str = ""
    packages: str = ""
    env: list[str] = field(default_factory=list)
    send: list[str] = field(default_factory=list)
    remote_dir: str = ""
    host_on: str = ""
    detach: bool = False


def launch(
    options: Options,
    where: str,
    command: list[str],
    alone: Mapping[str, object],
    passed: Mapping[str, object],
    ignore: list[str],
    *,
    again: bool,
) -> int:
    """`alone` has the options that suit only a single worker, and `passed` those that each worker gets."""
    _check(options, where, alone, passed)
    from anabranch.commands.fleet import launcher, planning
    from anabranch.commands.fleet.machine import LOCAL
    from anabranch.commands.fleet.record import Plan
    from anabranch.commands.fleet.screen import Screen

    words = [name if value is True else f"{name}={value}" for name, value in passed.items() if value]
    plan = Plan(command=command, options=[*words, *(f"--ignore={name}" for name in ignore)], again=again)
    plan.machines, plan.variables = planning.machines_in(options.on or [LOCAL]), planning.variables_for(options.env)
    plan.python, plan.per_gpu, plan.is_detached = options.python, options.per_gpu, options.detach
    plan.remote_dir, plan.wait_s = options.remote_dir or plan.remote_dir, float(str(passed["--wait-s"]))
    plan.host_on = next((name for name, text in plan.machines.items() if options.host_on in (name, text)), "")
    plan.chooses_host = not (options.host_on or where)
    if options.host_on not in ("", LOCAL) and not plan.host_on:
        names = ", ".join(plan.machines)
        raise UsageError(f"--host-on {options.host_on}: expected one of the machines, {names}, or local")
    if where:
        plan.url = _checked_url(where, plan.wait_s, several=len(plan.machines) > 1 or plan.per_gpu)
    screen = Screen()
    record = planning.begin(Path.cwd(), plan, screen.say, sent=options.send, wanted=options.packages, ignored=ignore)
    return asyncio.run(launcher.run(record, screen))


def _check(options: Options, where: str, alone: Mapping[str, object], passed: Mapping[str, object]) -> None:
    if os.name != "posix":
        raise UsageError("--on needs Linux or macOS: run this command in WSL (`wsl --install`)")
    if not (options.on or options.per_gpu):
        given = next(name for name, value in vars(options).items() if value)
        raise UsageError(f"--{given.replace('_', '-')} needs --on, which names the machines")
    if name := next((name for name, value in alone.items() if value), ""):
        raise UsageError(f"{name} is for a single worker: leave it out with --on and --per-gpu")
    if options.python and options.packages:
        raise UsageError("--python uses an environment as it is, and --packages builds one: pass only one of them")
    if where and options.host_on:
        raise UsageError("--host-on starts a host, but a run is given too: leave out one, or unset ANABRANCH_URL")
    if options.detach and not (where or options.host_on):
        raise UsageError("--detach needs a host that stays when this machine sleeps: choose one with --host-on")
    if passed["--job"] and not where:
        raise UsageError("--job chooses among the jobs of a run: give that run, or leave --job out")


def _checked_url(where: str, wait_s: float, *, several: bool) -> str:
    from anabranch.commands.launcher.launch import await_run

    url = running_url(where)
    if url.invitation is not None and several:
        raise UsageError("this URL is an invitation, which admits one worker: give the run's own URL")
    run_async(await_run(url, wait_s))
    return str(url)


@app.command()
def attach(
    number: Annotated[
        int | None, typer.Argument(help="The launch's folder in .anabranch. Default: the newest that is not over.")
    ] = None,
    add: Annotated[str, typer.Option(help="Add these machines to the job.", metavar="A,B,…")] = "",
    stop: Annotated[bool, typer.Option("--stop", help="Stop the job. The same launch command continues it.")] = False,
) -> None:
    """Return to a job of `launch --on` from its project folder: show it, and fetch its files when it ends."""
    from anabranch.commands.fleet import launcher, planning
    from anabranch.commands.fleet.record import Record
    from anabranch.commands.fleet.screen import Screen

    if add and stop:
        raise UsageError("--add and --stop cannot be combined: choose one")
    if add:
        planning.machines_in([add])
    chosen = (one for one in Record.all_in(Path.cwd()) if number is None or one.path.name == str(number))
    if (record := next((one for one in chosen if one.is_active(one.plan())), None)) is None:
        which = "no launch" if number is None else f"no launch {number}"
        raise UsageError(
            f"{Path.cwd()} has {which} that is running or has files to fetch: start one with `launch --on`"
        )
    request = launcher.STOP if stop else add and f"{launcher.ADD} {add}"
    if record.lock():
        raise typer.Exit(asyncio.run(launcher.run(record, Screen(), attaches=True, request=request)))
    if not request:
        raise UsageError(f"another terminal shows {record}. `anabranch attach --add` and --stop work from here too")
    _ask(record, request)
    while stop and record.has_launcher():
        time.sleep(0.1)
    typer.echo(f"the launcher of {record} has ended" if stop else f"the launcher of {record} now checks {add}")


def _ask(record: Record, request: str) -> None:
    file, give_up_at = record.ask(request), time.monotonic() + ANSWER_S
    while file.exists():
        if time.monotonic() > give_up_at:
            file.unlink(missing_ok=True)
            raise UsageError(f"the launcher of {record} does not answer: look at its terminal")
        time.sleep(0.05)
