"""The command that makes an unchanged training program a worker."""

from __future__ import annotations

import os
import secrets
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any

import typer

from anabranch._util.loops import run_async
from anabranch._util.system.processes import exit_like
from anabranch.cli import estimate, fleet, script_python, start_up, windows_limits
from anabranch.cli.approval import Approval
from anabranch.cli.common import app, folder_of, running_url
from anabranch.cli.help_text import GroupedCommand
from anabranch.cli.saved_options import with_saved_options
from anabranch.cli.workers import Duty, Label, MaxDownload, MaxUpload, Name, OffloadBase, Spot, WarmStart
from anabranch.errors import UsageError
from anabranch.queue.client.url import URL_VARIABLE

Words = Annotated[
    list[str],
    typer.Argument(help="The run (default: ANABRANCH_URL), then the program.", metavar="[URL|DIR] -- COMMAND..."),
]
Estimate = Annotated[
    bool,
    typer.Option(
        "--estimate",
        help="Run the program briefly, here or on the machines of --on, and say how much faster more GPUs would be.",
    ),
]
OwnData = Annotated[
    bool, typer.Option("--own-data", help="Train on this machine's dataset although it is not the first worker's.")
]
Loss = Annotated[
    str,
    typer.Option(
        "--loss",
        help="Allow slicing an unchanged loop's batches, if its loss is a mean or a sum of independent examples.",
        metavar="mean|sum",
    ),
]
Again = Annotated[
    bool, typer.Option("--again", help="Train anew, even if a finished or interrupted job has trained the same.")
]
Job = Annotated[
    int | None,
    typer.Option(
        "--job", help="Give the program's first training this job, even if the script differs from it.", min=1
    ),
]
Ignore = Annotated[
    list[str] | None,
    typer.Option(
        "--ignore",
        help="An argument, variable, setting or module that may differ from the job's, or with --on a path that may "
        "differ on the machines. Repeat it for several.",
        metavar="NAME",
    ),
]
Group = Annotated[
    str | None,
    typer.Option(
        "--group",
        help="A name for the launches that belong together. A Slurm array or one srun has its own.",
        metavar="NAME",
    ),
]
DryRun = Annotated[
    bool,
    typer.Option(
        "--dry-run",
        help="Run the program up to its training, and print what it would send. Needs no run. With --on or "
        "saved machines, list the files that would travel instead.",
    ),
]
WaitS = Annotated[
    float,
    typer.Option(
        "--wait-s",
        help="Seconds to wait for the host, before the program starts and before it trains. With --on, also for a "
        "lost machine, which gets 12 hours by default.",
        min=0.0,
    ),
]
OwnFolder = Annotated[
    str,
    typer.Option(
        "--own-folder", help="This worker's alone. A file there tells of a job that was left unfinished.", hidden=True
    ),
]
FirstFolder = Annotated[
    str,
    typer.Option("--first-folder", help="The own folder of the worker that writes the user's files.", hidden=True),
]
Alike = Annotated[
    bool, typer.Option("--alike", help="All workers of the run have the same files and packages.", hidden=True)
]
OnlyGpu = Annotated[
    str, typer.Option("--only-gpu", help="The GPU to which this worker must keep under --per-gpu.", hidden=True)
]
OwnGpu = Annotated[
    str, typer.Option("--own-gpu", help="The one GPU that the launcher has chosen for this worker.", hidden=True)
]
Starting = Annotated[
    int, typer.Option("--starting", help="The number of workers that the launcher is starting.", hidden=True)
]
Placeholders = Annotated[
    bool, typer.Option("--placeholders", help="Some of the project's files were not uploaded.", hidden=True)
]
WriterBefore = Annotated[
    list[str] | None,
    typer.Option("--writer-before", help="The own folder of an earlier worker of this machine.", hidden=True),
]

_ARGUMENTS = "anabranch.arguments"  # in the context's `meta`
_EXAMPLES = {
    "anabranch launch --estimate -- python train.py": "Will more GPUs pay?",
    "anabranch launch --on a,b -- python train.py": "Train on two SSH machines.",
    "anabranch launch --per-gpu -- python train.py": "Train on this PC's GPUs.",
}


class _EndsAtTheProgram(GroupedCommand):
    """Leaves everything after the program's name to the program, also without `--`."""

    def format_help_text(self, ctx: Any, formatter: Any) -> None:
        with formatter.section("Examples"):
            for example, purpose in _EXAMPLES.items():
                formatter.write(f"  {example:<47} # {purpose}\n")
        super().format_help_text(ctx, formatter)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        takes_value = set()
        for parameter in self.get_params(ctx):
            if not getattr(parameter, "is_flag", True):
                takes_value.update(parameter.opts)
        index = 0
        has_run = False
        while index < len(args) and args[index] != "--":
            if args[index].startswith("-"):
                index += 2 if args[index] in takes_value else 1
            elif not has_run and _names_a_run(args[index]):
                index += 1
                has_run = True
            else:  # The program begins here.
                args = [*args[:index], "--", *args[index:]]
        ctx.meta[_ARGUMENTS] = list(args)
        return super().parse_args(ctx, args)


@dataclass(frozen=True)
class _WorkerOptions:
    """The options of `launch` that concern a worker, and not the choice of machines."""

    name: Name
    label: Label
    duty: Duty
    loss: Loss
    own_data: OwnData
    again: Again
    job: Job
    ignore: list[str]
    group: Group
    dry_run: DryRun
    is_estimate: Estimate
    warm_start: WarmStart
    wait_s: WaitS
    is_wait_given: bool
    offload_base: OffloadBase
    max_upload: MaxUpload
    max_download: MaxDownload
    spot: Spot

    # Only `launch --on` and `--per-gpu` pass these, to their workers.
    own_folder: OwnFolder
    first_folder: FirstFolder
    alike: Alike
    own_gpu: OwnGpu
    only_gpu: OnlyGpu
    starting: Starting
    placeholders: Placeholders
    writers_before: list[str]


@app.command(cls=_EndsAtTheProgram)
def launch(
    context: typer.Context,
    words: Words,
    on: fleet.On = None,
    per_gpu: fleet.PerGpu = None,
    is_estimate: Estimate = False,
    per_machine: fleet.PerMachine = None,
    python: fleet.Python = None,
    conda: fleet.Conda = None,
    packages: fleet.Packages = None,
    extra: fleet.Extra = None,
    dependency_group: fleet.DependencyGroup = None,
    setup: fleet.Setup = None,
    env: fleet.Env = None,
    send_logins: fleet.SendLogins = None,
    send: fleet.Send = None,
    this_folder_only: fleet.ThisFolderOnly = None,
    fresh: fleet.Fresh = None,
    remote_dir: fleet.RemoteDir = None,
    host_on: fleet.HostOn = None,
    detach: fleet.Detach = None,
    at_end: fleet.AtEnd = None,
    trust: fleet.Trust = False,
    loss: Loss = "",
    name: Name = None,
    label: Label = "",
    duty: Duty = 1.0,
    own_data: OwnData = False,
    again: Again = False,
    job: Job = None,
    ignore: Ignore = None,
    group: Group = None,
    dry_run: DryRun = False,
    warm_start: WarmStart = False,
    wait_s: WaitS = 300.0,
    offload_base: OffloadBase = False,
    max_upload: MaxUpload = None,
    max_download: MaxDownload = None,
    spot: Spot = None,
    own_folder: OwnFolder = "",
    first_folder: FirstFolder = "",
    alike: Alike = False,
    own_gpu: OwnGpu = "",
    only_gpu: OnlyGpu = "",
    starting: Starting = 0,
    placeholders: Placeholders = False,
    writer_before: WriterBefore = None,
) -> None:
    """Run an unchanged training program on several machines, or as one worker of a run.

    With --on, it copies the current folder or its repository to the machines, installs the packages, trains there,
    and brings back the files that the program writes. It starts its own host unless a run is given. The options for
    several machines may also be kept in anabranch.toml, or under [tool.anabranch] in pyproject.toml. Saved machines,
    commands and secrets need your approval. An option on the command line replaces the saved one, even if empty.
    """
    worker = _WorkerOptions(
        name=name,
        label=label,
        duty=duty,
        loss=loss,
        own_data=own_data,
        again=again,
        job=job,
        ignore=ignore or [],
        group=group,
        dry_run=dry_run,
        is_estimate=is_estimate,
        warm_start=warm_start,
        wait_s=wait_s,
        is_wait_given=_is_given(context, "wait_s"),
        offload_base=offload_base,
        max_upload=max_upload,
        max_download=max_download,
        spot=spot,
        own_folder=own_folder,
        first_folder=first_folder,
        alike=alike,
        own_gpu=own_gpu,
        only_gpu=only_gpu,
        starting=starting,
        placeholders=placeholders,
        writers_before=writer_before or [],
    )
    where, command = _split_run_and_command(words)
    _check(worker)
    typed = fleet.typed_options(context.params)
    machines = fleet.MachineOptions(**typed)
    is_single_worker = bool(own_folder or name or group)
    consent = Approval(is_trusted=trust, is_dry_run=dry_run)
    if not is_single_worker and (machines.on or machines.per_gpu or not where):
        completed = with_saved_options(typed, Path.cwd(), consent, has_run=bool(where))
        machines = completed if completed.on or not dry_run else machines
    if is_estimate and own_folder:
        estimate.as_machine(context.meta[_ARGUMENTS], command, own_folder)
    elif is_estimate:
        _estimate(where, command, worker, machines, consent)
    elif machines == fleet.MachineOptions():
        _launch_one_worker(where, command, worker)
    else:
        raise typer.Exit(_launch_on_machines(where, command, worker, machines, consent))


def _is_given(context: typer.Context, parameter: str) -> bool:
    source = context.get_parameter_source(parameter)
    return source is not None and source.name != "DEFAULT"


def _split_run_and_command(words: list[str]) -> tuple[str, list[str]]:
    """Return the run's URL or directory, which may be "", and the program with its arguments."""
    if _names_a_run(words[0]):
        where = words[0]
        command = words[1:]
    else:
        where = os.environ.get(URL_VARIABLE, "")
        command = words
    if not command:
        raise UsageError("no program was given: write it after --, as in `anabranch launch -- python train.py`")
    return where, command


def _names_a_run(word: str) -> bool:
    if "://" in word:
        return True
    folder = folder_of(word) if word else None
    return folder is not None and (folder / "url").is_file()


def _check(worker: _WorkerOptions) -> None:
    """Refuse invalid values and contradicting options."""
    if not 0 < worker.duty <= 1:
        raise UsageError(f"--duty {worker.duty}: expected a fraction above 0 and at most 1")
    if worker.loss not in ("", "mean", "sum"):
        raise UsageError(f"--loss {worker.loss}: expected mean or sum, for how the loss combines a batch's examples")
    if worker.loss and worker.own_data:
        raise UsageError(
            "--loss divides batches that all machines have, and --own-data says that they have different ones: "
            "sites with their own data need `anabranch.share` (docs/guides/training-loop.md)"
        )
    if worker.is_estimate and worker.dry_run:
        raise UsageError("--estimate trains briefly, and --dry-run does not train: pass only one of them")
    if worker.again and worker.job:
        raise UsageError(
            f"--again starts a new job, and --job {worker.job} chooses an existing one: pass only one of them"
        )


def _estimate(
    where: str, command: list[str], worker: _WorkerOptions, machines: fleet.MachineOptions, consent: Approval
) -> None:
    """The user may add --estimate to any launch, so what concerns only a real job is named and left out."""
    windows_limits.refuse("--estimate starts a host, which Windows cannot do")
    unused = {
        "the run's URL": where,
        "--at-end": machines.at_end,
        "--detach": machines.detach,
        "--job": worker.job,
        "--spot": worker.spot,
        "--duty": worker.duty != 1,
        "--warm-start": worker.warm_start,
        "--max-upload": worker.max_upload,
        "--max-download": worker.max_download,
    }
    if any(unused.values()):
        script_python.notify(f"the estimate does not use {', '.join(name for name in unused if unused[name])}")
    machines = replace(machines, at_end="", detach=False)
    options = {"--loss": worker.loss, "--own-data": worker.own_data, "--offload-base": worker.offload_base}
    if machines == fleet.MachineOptions():
        estimate.here(fleet.as_arguments(options), command)
        return
    options |= {"--estimate": True, "--job": None, "--wait-s": str(worker.wait_s)}
    status = fleet.launch(
        machines, "", command, {}, options, worker.ignore, consent, again=False, limits_waiting=True
    )
    raise typer.Exit(status)


def _launch_on_machines(
    where: str, command: list[str], worker: _WorkerOptions, machines: fleet.MachineOptions, consent: Approval
) -> int:
    """Run `launch --on` (`launch/ssh/`), which starts `_launch_one_worker` on each machine. Return the status."""
    for_one_worker = {"--name": worker.name, "--group": worker.group, "--dry-run": worker.dry_run and not machines.on}
    for_each_worker = {
        "--loss": worker.loss,
        "--label": worker.label,
        "--duty": None if worker.duty == 1 else worker.duty,
        "--job": worker.job,
        "--spot": worker.spot,
        "--own-data": worker.own_data,
        "--warm-start": worker.warm_start,
        "--offload-base": worker.offload_base,
        "--wait-s": str(worker.wait_s),  # As a text, 0 is passed on too.
        "--max-upload": worker.max_upload,
        "--max-download": worker.max_download,
    }
    return fleet.launch(
        machines,
        where,
        command,
        for_one_worker,
        for_each_worker,
        worker.ignore,
        consent,
        again=worker.again,
        limits_waiting=worker.is_wait_given,
    )


def _launch_one_worker(where: str, command: list[str], worker: _WorkerOptions) -> None:
    """Run the program on this machine as one worker of a run (`launch/local/`), and exit as it does."""
    start_up.load("anabranch.launch.local.launch", "anabranch.launch.local.seeds")
    from anabranch.hook import late_url
    from anabranch.launch.local import launch as local
    from anabranch.launch.local.presence import present
    from anabranch.launch.local.seeds import draw_for, scheduler_group
    from anabranch.queue.protocol.host import Notice
    from anabranch.workers.member.registration import Identity, default_name, name_for
    from anabranch.workers.spot import watch

    if worker.first_folder or not worker.own_folder:
        _lend_anabranch(command)
    if worker.dry_run:
        options = {"loss": worker.loss, "own_data": worker.own_data, "ignore": worker.ignore}
        exit_like(local.launch("", command, dry_run=True, **options))
    if worker.own_folder and not where:
        where = late_url.receive(worker.own_folder)
    url = running_url(where).limited(worker.max_upload, worker.max_download)
    is_named = bool(worker.name or url.invitation)
    shown_name = name_for(url, worker.name) if is_named else default_name(digits=4)
    Identity(shown_name, worker.label)  # A bad name is refused before the program loads its model.
    if worker.spot is not None:
        watch(worker.spot, local.leave)
    notice = run_async(local.await_run(url, worker.wait_s))
    launch_id = secrets.token_hex(8)
    group = worker.group or scheduler_group(os.environ)
    draw = draw_for(
        command,
        notice or Notice(first_job=0, salt=url.run),
        again=worker.again,
        job=worker.job or 0,
        ignore=worker.ignore,
        name=shown_name,
        group=group,
    )
    with present(url, shown_name, worker.label, launch_id):
        status = local.launch(
            str(url),
            command,
            id=launch_id,
            first_job=None if notice is None else notice.first_job,
            group=group,
            draw=draw.seed,
            draw_group=draw.group,
            prefix="" if is_named else shown_name,
            **_passed_to_program(worker),
        )
    exit_like(status)


def _lend_anabranch(command: list[str]) -> None:
    paths = script_python.prepare(command)
    if paths:
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [*paths, os.environ.get("PYTHONPATH")]))


def _passed_to_program(worker: _WorkerOptions) -> dict[str, Any]:
    """Return the fields of `LaunchOptions` that come straight from the command line."""
    return {
        "name": worker.name,
        "label": worker.label,
        "duty": worker.duty,
        "loss": worker.loss,
        "own_data": worker.own_data,
        "warm_start": worker.warm_start,
        "offload_base": worker.offload_base,
        "wait_s": worker.wait_s,
        "again": worker.again,
        "job": worker.job or 0,
        "ignore": worker.ignore,
        "own_folder": worker.own_folder,
        "first_folder": worker.first_folder,
        "are_alike": worker.alike,
        "own_gpu": worker.own_gpu,
        "only_gpu": worker.only_gpu,
        "starting": worker.starting,
        "has_placeholders": worker.placeholders,
        "writers_before": worker.writers_before,
    }
