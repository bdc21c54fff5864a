"""The command that makes an unchanged training program a worker."""

from __future__ import annotations

import os
import secrets
from pathlib import Path
from typing import Annotated, Any

import typer

from anabranch._util.loops import run_async
from anabranch.cli import fleet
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
OwnData = Annotated[
    bool, typer.Option("--own-data", help="Train on this machine's dataset although it is not the first worker's.")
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
        help="An argument, variable, setting or module that may differ from the job's. Repeat it for several.",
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
    typer.Option("--dry-run", help="Run the program up to its training, and print what it would send. Needs no run."),
]
WaitS = Annotated[
    float,
    typer.Option(
        "--wait-s", help="Seconds to wait for the host, before the program starts and before it trains.", min=0.0
    ),
]
OwnFolder = Annotated[
    str,
    typer.Option(
        "--own-folder", help="This worker's alone. A file there tells of a job that was left unfinished.", hidden=True
    ),
]
Alike = Annotated[
    bool, typer.Option("--alike", help="All workers of the run have the same files and packages.", hidden=True)
]
OwnGpu = Annotated[
    str, typer.Option("--own-gpu", help="The one GPU that the launcher has chosen for this worker.", hidden=True)
]
Placeholders = Annotated[
    bool, typer.Option("--placeholders", help="Some of the project's files were not uploaded.", hidden=True)
]
WriterBefore = Annotated[
    list[str] | None,
    typer.Option("--writer-before", help="The own folder of an earlier worker of this machine.", hidden=True),
]


class _EndsAtTheProgram(GroupedCommand):
    """Leaves everything after the program's name to the program, also without `--`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        with_value = {name for one in self.get_params(ctx) if not getattr(one, "is_flag", True) for name in one.opts}
        at = 0
        run_named = False
        while at < len(args) and args[at] != "--":
            if args[at].startswith("-"):
                at += 2 if args[at] in with_value else 1
            elif not run_named and _names_a_run(args[at]):
                at = at + 1
                run_named = True
            else:
                args = [*args[:at], "--", *args[at:]]
        return super().parse_args(ctx, args)


@app.command(cls=_EndsAtTheProgram)
def launch(
    context: typer.Context,
    words: Words,
    on: fleet.On = None,
    per_gpu: fleet.PerGpu = False,
    per_machine: fleet.PerMachine = False,
    python: fleet.Python = "",
    conda: fleet.Conda = "",
    packages: fleet.Packages = "",
    extra: fleet.Extra = None,
    dependency_group: fleet.DependencyGroup = None,
    setup: fleet.Setup = "",
    env: fleet.Env = None,
    send_logins: fleet.SendLogins = False,
    send: fleet.Send = None,
    fresh: fleet.Fresh = False,
    remote_dir: fleet.RemoteDir = "",
    host_on: fleet.HostOn = "",
    detach: fleet.Detach = False,
    at_end: fleet.AtEnd = "",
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
    alike: Alike = False,
    own_gpu: OwnGpu = "",
    placeholders: Placeholders = False,
    writer_before: WriterBefore = None,
) -> None:
    """Run an unchanged Trainer, TRL or Lightning program on several machines, or as one worker of a run.

    With --on, it copies the current folder to the machines, installs the packages, trains there, and brings back the
    files that the program writes. It starts its own host unless a run is given. The options for several machines may
    also be kept in anabranch.toml, or under [tool.anabranch] in pyproject.toml.
    """
    if _names_a_run(words[0]):
        where, command = (words[0], words[1:])
    else:
        where, command = (os.environ.get(URL_VARIABLE, ""), words)
    if not command:
        raise UsageError("no program was given: write it after --, as in `anabranch launch -- python train.py`")
    if not 0 < duty <= 1:
        raise UsageError(f"--duty {duty}: expected a fraction above 0 and at most 1")
    if again and job:
        raise UsageError(f"--again starts a new job, and --job {job} chooses an existing one: pass only one of them")
    machines = fleet.MachineOptions.given(context.params)
    if not (own_folder or dry_run or name or group) and (machines.on or machines.per_gpu or not where):
        machines = with_saved_options(machines, Path.cwd(), has_run=bool(where))
    if machines != fleet.MachineOptions():
        alone = {"--name": name, "--group": group, "--dry-run": dry_run}
        passed = {
            "--label": label,
            "--duty": duty != 1 and duty,
            "--job": job,
            "--spot": spot,
            "--own-data": own_data,
        }
        passed |= {"--warm-start": warm_start, "--offload-base": offload_base, "--wait-s": str(wait_s)}
        passed |= {"--max-upload": max_upload, "--max-download": max_download}
        raise typer.Exit(fleet.launch(machines, where, command, alone, passed, ignore or [], again=again))
    from anabranch.launch.local import launch as program
    from anabranch.launch.local.presence import present
    from anabranch.launch.local.seeds import draw_for, scheduler_group
    from anabranch.queue.protocol.host import Notice
    from anabranch.workers.member.registration import Identity, default_name, name_for
    from anabranch.workers.spot import watch

    if dry_run:
        program.exit_like(program.launch("", command, own_data=own_data, ignore=ignore or [], dry_run=True))
    url = running_url(where).limited(max_upload, max_download)
    is_named = bool(name or url.invitation)
    shown_as = name_for(url, name) if is_named else default_name(digits=4)
    Identity(shown_as, label)  # A bad name is refused before the program loads its model.
    if spot is not None:
        watch(spot, program.leave)
    notice = run_async(program.await_run(url, wait_s))
    launch_id = secrets.token_hex(8)
    draws = notice or Notice(first_job=0, salt=url.run)
    group = group or scheduler_group(os.environ)
    draw = draw_for(command, draws, again=again, job=job or 0, ignore=ignore or [], name=shown_as, group=group)
    options = {"own_data": own_data, "warm_start": warm_start, "offload_base": offload_base, "wait_s": wait_s}
    for_host: dict[str, Any] = {
        "again": again,
        "id": launch_id,
        "first_job": notice and notice.first_job,
        "group": group,
        "draw": draw.seed,
        "draw_group": draw.group,
        "prefix": "" if is_named else shown_as,
    }
    for_host |= {"job": job or 0, "ignore": ignore or [], "own_folder": own_folder, "are_alike": alike}
    for_host |= {"own_gpu": own_gpu, "has_placeholders": placeholders, "writers_before": writer_before or []}
    with present(url, shown_as, label, launch_id):
        status = program.launch(str(url), command, name=name, label=label, duty=duty, **options, **for_host)
    program.exit_like(status)


def _names_a_run(word: str) -> bool:
    return "://" in word or (bool(word) and (folder := folder_of(word)) is not None and (folder / "url").is_file())
