"""The options of `launch --on`, and the start of such a launch."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from anabranch._util import system
from anabranch._util.loops import run_async
from anabranch.cli import estimate, script_python, start_up, windows_limits
from anabranch.cli.approval import Approval
from anabranch.cli.common import running_url
from anabranch.errors import UsageError

if TYPE_CHECKING:
    from anabranch.launch.ssh.launch_folder import LaunchRecord


def _option(*names: str, **more: Any) -> Any:
    return typer.Option(*names, rich_help_panel="Several machines", show_default=False, **more)


On = Annotated[
    list[str] | None,
    typer.Option(
        show_default=False,
        help="Train on these machines, over SSH. Each is [USER@]HOST[:PORT], a name from ~/.ssh/config, or local.",
        metavar="A,B,…",
    ),
]
PerGpu = Annotated[
    bool | None,
    typer.Option(
        "--per-gpu/--no-per-gpu",
        show_default=False,
        help="Start a worker on each free GPU, even for a script that would use several. Without --on, on this "
        "machine.",
    ),
]
PerMachine = Annotated[
    bool | None,
    _option(
        "--per-machine/--no-per-machine",
        help="Start one worker with all free GPUs of a machine, instead of one on each.",
    ),
]
Python = Annotated[
    str | None, _option(help="The machines' own Python, instead of building an environment.", metavar="PATH")
]
Conda = Annotated[
    str | None, _option(help="The machines' own conda environment, instead of building one.", metavar="NAME|PATH")
]
Packages = Annotated[
    str | None,
    _option(
        help="A requirements file, pyproject.toml or uv.lock for the machines, or `installed` for the versions on "
        "this one. Default: those versions, if they cover the project's uv.lock or requirements.txt, and else "
        "that file.",
        metavar="FILE",
    ),
]
Extra = Annotated[
    list[str] | None, _option(help="Also install this extra of the project. Repeatable.", metavar="NAME")
]
DependencyGroup = Annotated[
    list[str] | None, _option(help="Also install this dependency group of the project. Repeatable.", metavar="NAME")
]
Setup = Annotated[
    str | None,
    _option(help="A shell command that runs before each worker's script, in its folder.", metavar="COMMAND"),
]
AtEnd = Annotated[
    str | None, _option(help="A shell command that runs on each machine once the launch is over.", metavar="COMMAND")
]
SendLogins = Annotated[
    bool | None,
    _option("--send-logins/--no-send-logins", help="Pass on your logins for Hugging Face, W&B and other trackers."),
]
Fresh = Annotated[
    bool | None,
    _option(
        "--fresh/--no-fresh", help="Delete what earlier scripts have downloaded into the project on the machines."
    ),
]
Env = Annotated[list[str] | None, _option(help="An environment variable to pass on. Repeatable.", metavar="NAME")]
Send = Annotated[
    list[str] | None,
    _option(
        help="Also send this path, which may be ignored, a key or outside the project. Repeatable.", metavar="PATH"
    ),
]
ThisFolderOnly = Annotated[
    bool | None,
    _option(
        "--this-folder-only/--no-this-folder-only",
        help="Send only the current folder, not the rest of its repository.",
    ),
]
RemoteDir = Annotated[
    str | None,
    _option(help="The machines' folder for Anabranch and all caches. Default: ~/.anabranch.", metavar="PATH"),
]
HostOn = Annotated[
    str | None,
    _option(
        help="Run the host on this machine of --on, or here with `local`. Default: where the links are best.",
        metavar="MACHINE",
    ),
]
Detach = Annotated[
    bool | None,
    _option("--detach/--no-detach", help="Exit once the job trains, and leave it running. Needs --host-on or a run."),
]
Trust = Annotated[
    bool, _option("--trust", help="Approve the saved options, and the paths that the command and its settings name.")
]


@dataclass(frozen=True)
class MachineOptions:
    """The options for several machines, from the command line or from the project's settings."""

    on: list[str] = field(default_factory=list)
    per_gpu: bool = False
    per_machine: bool = False
    python: str = ""
    conda: str = ""
    packages: str = ""
    extra: list[str] = field(default_factory=list)
    dependency_group: list[str] = field(default_factory=list)
    setup: str = ""
    env: list[str] = field(default_factory=list)
    send_logins: bool = False
    send: list[str] = field(default_factory=list)
    this_folder_only: bool = False
    fresh: bool = False
    remote_dir: str = ""
    host_on: str = ""
    detach: bool = False
    at_end: str = ""


def typed_options(parameters: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of `MachineOptions` that the command line has given. An empty value counts as given."""
    typed: dict[str, Any] = {}
    for option in fields(MachineOptions):
        value = parameters[option.name]
        if isinstance(value, list | tuple):
            if value:
                typed[option.name] = [entry for entry in value if entry]
        elif value is not None:
            typed[option.name] = value
    return typed


#: Of each group, only one option may be given.
EXCLUSIVE = (
    ("per_gpu", "per_machine"),
    ("python", "conda", "packages"),
    ("python", "conda", "extra"),
    ("python", "conda", "dependency_group"),
)


def flag(name: str) -> str:
    """Return the option that belongs to a field of `MachineOptions`."""
    return f"--{name.replace('_', '-')}"


def launch(
    options: MachineOptions,
    where: str,
    command: list[str],
    for_one_worker: Mapping[str, object],
    for_each_worker: Mapping[str, object],
    ignore: list[str],
    consent: Approval,
    *,
    again: bool,
    limits_waiting: bool,
) -> int:
    """Prepare a launch on several machines, run it, and return its exit status.

    `for_one_worker` has the options that suit only a single worker, and `for_each_worker` those that are passed on.
    A user who gives --wait-s `limits_waiting` for a lost machine too.
    """
    _check(options, where, for_one_worker, for_each_worker)
    passed_on = as_arguments(for_each_worker) + [f"--ignore={name}" for name in ignore]
    wait_s = float(str(for_each_worker["--wait-s"]))
    if system.IS_WINDOWS:
        return _launch_on_this_pc(where, command, passed_on + as_arguments({"--again": again}), wait_s)
    start_up.load("anabranch.launch.ssh.controller")
    from anabranch.launch.ssh import controller, preparation, recovery
    from anabranch.launch.ssh.display.screen import Screen
    from anabranch.launch.ssh.inputs import preview, proposal
    from anabranch.launch.ssh.packaging import variables
    from anabranch.launch.ssh.packaging.packages import PackageOptions

    start_up.collect_rarely()
    record = _record_from(options, command, has_run=bool(where))
    record.options = passed_on
    record.again = again
    if limits_waiting:
        record.wait_s = wait_s
    folders = preparation.locate(Path.cwd(), is_only_this_folder=options.this_folder_only)
    record.subfolder = folders.subfolder
    screen = Screen()
    if not (consent.is_dry_run or record.is_estimate):
        if where:
            record.url = _checked_url(where, wait_s, several=len(record.machines) > 1 or record.per_gpu)
        hide_outages()
        asyncio.run(recovery.before_next_launch(Path.cwd(), screen))
    machines = list(record.machines.values())
    has_own_data = bool(for_each_worker["--own-data"])
    inputs = proposal.propose(
        folders, command, machines, sent=options.send, passed=options.env, ignored=ignore, has_own_data=has_own_data
    )
    consent.settle(folders.root, machines, inputs)
    record.variables |= variables.named(inputs.variables)
    if consent.is_dry_run:
        files = preparation.preview(
            folders.root, record, sent=options.send, sends_logins=options.send_logins, inputs=inputs
        )
        typer.echo("\n".join(preview.lines(record, files)))
        return 0
    launch_folder = preparation.begin(
        folders.root,
        record,
        screen.notify,
        sent=options.send,
        package_options=PackageOptions(options.packages, options.extra, options.dependency_group),
        ignored=ignore,
        sends_logins=options.send_logins,
        inputs=inputs,
    )
    if record.is_estimate:
        return estimate.on_machines(launch_folder, screen)
    return asyncio.run(controller.run(launch_folder, screen))


def _launch_on_this_pc(where: str, command: list[str], options: list[str], wait_s: float) -> int:
    from anabranch.launch.local import per_gpu
    from anabranch.launch.ssh.release import module_arguments
    from anabranch.workers.member.registration import default_name

    free = per_gpu.free_gpus(script_python.notify)
    script_python.prepare(command)  # The workers then find the layer complete.
    url = _checked_url(where, wait_s, several=len(free) > 1)
    launcher = [*module_arguments("anabranch"), "launch", *options]
    return per_gpu.launch(url, launcher, command, default_name(digits=4), free, script_python.notify)


def _record_from(options: MachineOptions, command: list[str], *, has_run: bool) -> LaunchRecord:
    from anabranch.launch.ssh import preparation
    from anabranch.launch.ssh.connection.address import LOCAL
    from anabranch.launch.ssh.launch_folder import DEFAULT_REMOTE_DIR, LaunchRecord
    from anabranch.launch.ssh.packaging import variables

    record = LaunchRecord(command=command)
    record.machines = preparation.machines_in(options.on or [LOCAL])
    record.variables = variables.named(options.env)
    record.per_gpu = options.per_gpu
    record.per_machine = options.per_machine
    record.python = options.python
    record.conda = options.conda
    record.setup = options.setup
    record.at_end = options.at_end
    record.is_detached = options.detach
    record.keeps_downloads = not options.fresh
    record.remote_dir = options.remote_dir or DEFAULT_REMOTE_DIR
    record.host_on = _machine_for_host(options.host_on, record.machines)
    record.chooses_host = not (options.host_on or has_run)
    return record


def _machine_for_host(host_on: str, machines: Mapping[str, str]) -> str:
    """Return the name of the machine that --host-on means, or "" for the launching machine."""
    from anabranch.launch.ssh.connection.address import LOCAL

    for name, address in machines.items():
        if host_on in (name, address):
            return name
    if host_on not in ("", LOCAL):
        raise UsageError(f"--host-on {host_on}: expected one of the machines, {', '.join(machines)}, or local")
    return ""


def as_arguments(options: Mapping[str, object]) -> list[str]:
    arguments = []
    for name, value in options.items():
        if value is True:
            arguments.append(name)
        elif value:
            arguments.append(f"{name}={value}")
    return arguments


def hide_outages() -> None:
    """The launcher reports a lost host itself, so its status polls need not."""
    logging.getLogger("anabranch.server").setLevel(logging.WARNING)


def _check(
    options: MachineOptions, where: str, for_one_worker: Mapping[str, object], for_each_worker: Mapping[str, object]
) -> None:
    for name, value in vars(options).items():
        if value and name not in ("per_gpu", "this_folder_only", "fresh"):  # Windows copies and keeps nothing.
            windows_limits.refuse(f"{flag(name)} needs Linux or macOS")
    if not where:
        windows_limits.refuse("without a run's URL, --per-gpu starts a host, which Windows cannot do")
    if not (options.on or options.per_gpu):
        given = [name for name, value in vars(options).items() if value]
        raise UsageError(f"{flag(given[0])} needs --on, which names the machines")
    for name, value in for_one_worker.items():
        if value:
            raise UsageError(f"{name} is for a single worker: leave it out with --on and --per-gpu")
    for group in EXCLUSIVE:
        flags = [flag(name) for name in group if getattr(options, name)]
        if len(flags) > 1:
            raise UsageError(f"{' and '.join(flags)} contradict each other: pass only one of them")
    if options.packages == "installed" and (options.extra or options.dependency_group):
        raise UsageError("`--packages installed` takes no extras or groups: install them here instead")
    if where and options.host_on:
        raise UsageError("--host-on starts a host, but a run is given too: leave out one, or unset ANABRANCH_URL")
    is_host_in_launcher = options.host_on in ("", "local") and options.host_on not in _addresses(options)
    if options.detach and not where and is_host_in_launcher:
        raise UsageError("--detach needs a host that stays when this machine sleeps: choose one with --host-on")
    if for_each_worker["--job"] and not where:
        raise UsageError("--job chooses among the jobs of a run: give that run, or leave --job out")


def _addresses(options: MachineOptions) -> list[str]:
    return [name.strip() for listed in options.on for name in listed.split(",") if name.strip()]


def _checked_url(where: str, wait_s: float, *, several: bool) -> str:
    from anabranch.launch.local.launch import await_run

    url = running_url(where)
    if url.invitation is not None and several:
        raise UsageError("this URL is an invitation, which admits one worker: give the run's own URL")
    run_async(await_run(url, wait_s))
    return str(url)
