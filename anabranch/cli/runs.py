"""Commands that start or resume a run."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import re
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from anabranch._util.loops import run_async
from anabranch._util.system.signals import set_on_signals
from anabranch._util.values import folder
from anabranch.cli import common, logs, start_up
from anabranch.cli.errors import require
from anabranch.cli.lead_flags import OMITTED, LeadFlags, PagePort, leads
from anabranch.cli.script_python import continue_with_torch
from anabranch.errors import AnabranchError, ServerError
from anabranch.host.allocator import keep_freed_memory
from anabranch.launch.ssh.remote import log_only
from anabranch.queue.client.url import URL_VARIABLE, RunUrl
from anabranch.spec import ID_PATTERN, JOB
from anabranch.terminal.console import plain_console

if TYPE_CHECKING:
    from anabranch.host.scheduler.host import Host
    from anabranch.host.up import Up
    from anabranch.orchestrator.options import LeadOptions
    from anabranch.spec import RunSpec

PrintConfig = Annotated[bool, typer.Option("--print-config", help="Print the effective settings as TOML and exit.")]
Directory = Annotated[Path, typer.Option("--dir", help="Run directory (mode 0700).")]
RunName = Annotated[
    str | None,
    typer.Option(help="Run name. Default: the existing run in --dir, the name in run.toml, or the folder's name."),
]
Address = Annotated[
    str | None,
    typer.Option(
        help="Address that the server listens on (initially 127.0.0.1). Remote workers need a non-loopback "
        "address. Remembered across restarts."
    ),
]
Port = Annotated[int | None, typer.Option(help="Server port. Remembered across restarts.", min=1, max=65535)]
Tls = Annotated[
    bool | None,
    typer.Option(
        "--tls/--no-tls", help="Encrypt connections. Default: on for a new --dir if --host is not loopback."
    ),
]
WriteBudget = Annotated[
    float | None,
    typer.Option(
        help="Disk writes in GB per day (300 for a new --dir). Above it, a power failure costs the work since "
        "the last checkpoint. 0 writes every merge to disk. Remembered across restarts.",
        min=0.0,
    ),
]
PublicUrl = Annotated[
    str | None,
    typer.Option(
        help="Address at which a reverse proxy or HTTP tunnel publishes the page's port, or tcp://HOST:PORT if "
        "that is mapped to --port. Workers then join through it. Remembered across restarts; none turns it off.",
        metavar="https://…",
    ),
]
ShareData = Annotated[
    bool, typer.Option("--share-data", help="Let members download the run's dataset, as `anabranch share` does.")
]
Stay = Annotated[
    bool, typer.Option("--stay", help="Keep running after a job: for the next jobs, the page and `export`.")
]
LingerS = Annotated[
    float,
    typer.Option(
        "--linger-s", help="Seconds to wait after a job for launched programs that may train again.", min=0.0
    ),
]


@common.app.command()
def demo(
    minutes: Annotated[float, typer.Option(help="Training time in minutes.", min=0.02)] = 2.0,
    workers: Annotated[
        int, typer.Option(help="Number of workers. Their duty cycles alternate: 1, 1/2, 1/4.", min=1, max=64)
    ] = 3,
    port: PagePort = 0,
    directory: Annotated[Path | None, typer.Option("--dir", help="Run directory. Default: runs/demo-<time>.")] = None,
    text: Annotated[Path | None, typer.Option(help="Folder of training text. Default: Python's own sources.")] = None,
    adapter: Annotated[
        bool, typer.Option("--adapter", help="Fine-tune a language model with LoRA; show answers before and after.")
    ] = False,
    model: Annotated[
        str | None,
        typer.Option(help="Model to fine-tune: a folder, or owner/name on huggingface.co.", metavar="MODEL"),
    ] = None,
    as_json: common.AsJson = False,
) -> None:
    """Watch unequal workers train a small model on this machine."""
    continue_with_torch()
    if model is not None or adapter:
        from anabranch.commands.demo.adapter import MODEL, fetch

        require("peft")
        if model is not None and folder(model).is_dir():
            model = str(folder(model))
        else:
            model = model or MODEL
        for line in fetch(model):
            typer.echo(line, err=as_json)
    from anabranch.commands.demo.display import DemoDisplay, print_summary
    from anabranch.commands.demo.run import Demo, DemoOptions

    logging.getLogger("anabranch").setLevel(logging.WARNING)
    where = directory or Path("runs") / time.strftime("demo-%Y%m%d-%H%M%S")
    options = DemoOptions(where, minutes, workers, port, text, model)
    console = plain_console(stderr=as_json)
    ending = asyncio.Event()

    async def run() -> dict[str, Any]:
        with DemoDisplay(console) as show, set_on_signals(ending):
            return await Demo(options, show, ending).run()

    summary = run_async(run())
    print_summary(console, summary, str(where))
    if as_json:
        typer.echo(json.dumps(summary))
    if ending.is_set() or summary["ended"]:
        raise typer.Exit(130 if ending.is_set() else 1)


_job_option = partial(typer.Option, rich_help_panel="Training job")

Model = Annotated[str | None, _job_option(help="Language model to fine-tune: a folder, or owner/name on the hub.")]
Data = Annotated[str | None, _job_option(help="Training data: a file, a folder, or owner/name on the hub.")]
Lora = Annotated[int | None, _job_option(help="Train LoRA adapters of this rank.", metavar="RANK", min=1)]
Epochs = Annotated[int | None, _job_option(help="Stop after this many epochs. Default with --model: 3.", min=1)]
LearningRate = Annotated[float | None, _job_option(help="Peak learning rate. Default with --lora: 2e-4.")]
Patience = Annotated[
    int | None, _job_option(help="Stop after this many evaluations without a lower held-out loss.", min=1)
]
Prompt = Annotated[str | None, _job_option(help="Show the model's answer to this text on the status page.")]


@common.app.command()
@leads(**OMITTED)
def up(
    flags: LeadFlags,
    directory: Directory = common.RUN_DIR,
    name: RunName = None,
    spec: common.SpecPath = None,
    overrides: common.Overrides = None,
    host: Address = None,
    port: Port = None,
    tls: Tls = None,
    public_url: PublicUrl = None,
    share_data: ShareData = False,
    stay: Stay = False,
    linger_s: LingerS = 1800.0,
    write_budget_gb: WriteBudget = None,
    verbose: Annotated[bool, typer.Option("--verbose", help="Also log internal events, tokens and rounds.")] = False,
    print_config: PrintConfig = False,
    model: Model = None,
    data: Data = None,
    lora: Lora = None,
    epochs: Epochs = None,
    learning_rate: LearningRate = None,
    patience: Patience = None,
    prompt: Prompt = None,
) -> None:
    """Start or resume a run: embedded server, synchronizer and status page.

    The run directory remembers the options, except --init, --stay, --linger-s and --verbose. `none` resets
    --alert-url, --sink and --page-name.
    """
    start_up.load("anabranch.host.up", "anabranch.host.scheduler.host")
    from anabranch.host.run_setup.definition import named, run_in, warn_ignored
    from anabranch.host.run_setup.job_options import JobOptions, changes
    from anabranch.host.run_setup.remembered import Remembered
    from anabranch.host.run_setup.run_directory import has_begun

    job = JobOptions(model, data, lora, epochs, learning_rate, patience, prompt)
    typed = job.typed(spec, overrides or ())
    settings = job.settings(spec, overrides or (), new=not has_begun(directory), before=Remembered(directory).job())
    run = name or run_in(directory)
    if run is not None:
        settings = named(settings, run, "" if name else f"as stored in {directory}; use --name to start another run")
    elif "name" not in settings.model_fields_set and re.fullmatch(ID_PATTERN, directory.name):
        settings = named(settings, directory.name, "")
    if print_config:
        typer.echo(settings.to_toml(), nl=False)
        return
    logs.about(run=settings.name)
    if not verbose:
        logs.speak_plainly()
    resumes_unchanged = has_begun(directory) and spec is None and not overrides and job == JobOptions()
    if resumes_unchanged:
        warn_ignored(settings.name)
    implied = JOB.intersection(settings.explicit()).difference(typed.explicit())  # ignored without a warning
    applied = frozenset({*changes(directory, typed), *implied})
    options = replace(flags.options_of_up(directory, public_url), write_budget_gb=write_budget_gb, applied=applied)
    keep_freed_memory()
    arguments = _UpArguments(
        directory=directory,
        settings=None if resumes_unchanged else settings,
        typed=typed,
        name=settings.name,
        options=options,
        address=(host, port, tls),
        share_data=share_data,
        stay=stay,
        linger_s=linger_s,
    )
    run_async(_keep_up(arguments))


@dataclass(frozen=True)
class _UpArguments:
    """The arguments of `up`."""

    directory: Path
    settings: RunSpec | None  # None: those of the existing run
    typed: RunSpec  # without the values that job options imply
    name: str
    options: LeadOptions
    address: tuple[str | None, int | None, bool | None]  # host, port and TLS
    share_data: bool
    stay: bool
    linger_s: float


async def _keep_up(arguments: _UpArguments) -> None:
    """Run until a signal arrives or the run stops, and the model is on disk. Raises `ServerError` if the embedded
    server exits."""
    from anabranch.host.run_setup.job_options import store_result
    from anabranch.host.scheduler.host import Host
    from anabranch.host.services.local_socket import answering
    from anabranch.host.services.safekeeping import Safekeeping
    from anabranch.host.up import bring_up

    ending = asyncio.Event()
    printed = dict[int, list[str]]()
    host = Host(arguments.directory, stays=arguments.stay, linger_s=arguments.linger_s)
    with set_on_signals(ending):
        async with bring_up(
            arguments.directory,
            arguments.settings,
            arguments.name,
            arguments.options,
            *arguments.address,
            prepare=host.prepare,
        ) as running:
            safekeeping = Safekeeping(arguments.directory, running)
            async with answering(arguments.directory, safekeeping.move):
                try:
                    async with host.serving(
                        running.synchronizer, partial(_print_closing, running, host, printed)
                    ) as hosting:
                        await _lead(arguments, running, ending, host.done, hosting)
                finally:
                    await safekeeping.finish(arguments.options.drain_s, ending)
            _print_closing(running, host, printed)
            store_result(arguments.directory, running.synchronizer)


def _print_closing(running: Up, host: Host, printed: dict[int, list[str]]) -> None:
    """Say how to get the model of a job that has ended, unless the same lines are already `printed` for it."""
    from anabranch.host.run_setup.job_options import closing_lines

    synchronizer = running.synchronizer
    if not synchronizer.stopped.is_set():
        return
    lines = list(closing_lines(synchronizer))
    if lines != printed.get(host.job):
        printed[host.job] = lines
        for line in lines:
            typer.echo(log_only.enclose(line))


async def _lead(
    arguments: _UpArguments, running: Up, ending: asyncio.Event, done: asyncio.Event, hosting: asyncio.Task[None]
) -> None:
    """Print the addresses once the run exists, and wait for a signal, the host's `done`, or a failure."""
    from anabranch.host.run_setup.job_options import applying
    from anabranch.host.run_setup.remembered import Remembered
    from anabranch.host.up import members_left, run_stored

    synchronizer = running.synchronizer
    tasks = (running.task, running.supervisor, hosting)
    # Print the join command only after the run exists on the server.
    await _first_of(ending, synchronizer.known, *tasks)
    await run_stored(running, ending)
    if arguments.share_data:
        await _share(running, ending)
    _print_addresses(arguments.directory, arguments.options, running, script=await _awaits_script(arguments, running))
    await _first_of(ending, synchronizer.loaded, *tasks)
    if synchronizer.loaded.is_set():  # Options that prevent a start are not kept.
        Remembered(arguments.directory).store_flags(arguments.options)
    async with applying(
        arguments.directory, synchronizer, running.url, arguments.typed if arguments.settings else None
    ):
        await _first_of(ending, done, *tasks)
    if done.is_set():
        await members_left(synchronizer)
    if hosting.done():
        hosting.result()
    if running.supervisor.done() and not ending.is_set():
        running.supervisor.result()
        raise ServerError(f"the embedded server exited unexpectedly; its log:\n{running.server.log_tail()}")


async def _share(running: Up, ending: asyncio.Event) -> None:
    from anabranch.admin.dataset_upload import share

    await _first_of(ending, running.synchronizer.loaded, running.task, running.supervisor)
    core = running.synchronizer.core
    if core is not None:
        for line in await share(running.url, task=core.state.spec.task):
            logging.getLogger("anabranch.run").info("%s", line)


async def _awaits_script(arguments: _UpArguments, running: Up) -> bool:
    """Whether no task was chosen, now or at an earlier start."""
    from anabranch.admin.operate import has_task
    from anabranch.host.run_setup.remembered import Remembered

    remembered = Remembered(arguments.directory)
    before = remembered.awaits_script()
    script = before
    if arguments.settings is not None and any(key.startswith("task.") for key in arguments.settings.explicit()):
        script = False
    with suppress(AnabranchError):  # Without a server or disk space, the next start decides again.
        if script is None:
            script = not await has_task(running.url)
        if script != before:
            remembered.store_awaits_script(script)
    return bool(script)


def _print_addresses(directory: Path, options: LeadOptions, running: Up, *, script: bool) -> None:
    from anabranch.host.services.publishing import is_mapped_port, public_page

    typer.echo(log_only.enclose(f"run directory: {directory}\nstatus page:   {running.page}"))
    typer.echo(log_only.enclose(f"join with:     {common.join_line(common.joining_url(directory), script=script)}"))
    if options.page is not None and options.page.public_url and not is_mapped_port(options.page.public_url):
        typer.echo(f"public page:   {public_page(options.page.public_url, running.page)}")


@common.app.command(name="url")
def url_(
    where: Annotated[
        str,
        typer.Argument(
            help=f"Run directory or URL. Default: {URL_VARIABLE}, or {common.RUN_DIR}.",
            metavar="[URL|DIR]",
            show_default=False,
        ),
    ] = "",
    directory: Annotated[Path | None, typer.Option("--dir", help="Alternative to the DIR argument.")] = None,
    bare: Annotated[bool, typer.Option("--bare", help="Print only the URL, for scripts.")] = False,
) -> None:
    """Print the command that joins a run."""
    from anabranch.admin.operate import has_task
    from anabranch.host.run_setup.remembered import Remembered

    if where or directory is None:
        where = where or os.environ.get(URL_VARIABLE, "")
        directory = common.folder_of(where)
    if directory is not None:
        url = common.joining_url(directory)
    else:
        url = str(common.run_url(where))
    if directory is not None:
        script = Remembered(directory).awaits_script()
    else:
        script = None
    if script is None and not bare:
        with suppress(AnabranchError):  # Without a server, the line is the one for a task.
            script = not run_async(has_task(RunUrl.parse(url)))
    typer.echo(url if bare else common.join_line(url, script=bool(script)))


@common.app.command()
@leads(page_port=8765)
def synchronizer(
    flags: LeadFlags,
    url: common.Url = "",
    spec: common.SpecPath = None,
    overrides: common.Overrides = None,
    directory: Annotated[
        Path | None, typer.Option("--dir", help="Folder for event log, journal and checkpoints.")
    ] = None,
    page: Annotated[bool, typer.Option(help="Serve the status page.")] = True,
    print_config: PrintConfig = False,
) -> None:
    """Run the synchronizer on your own Redis or Valkey server."""
    if url or not print_config:
        where = common.run_url(url)
    else:
        where = RunUrl("", "run")
    from anabranch.host.run_setup.definition import named, unless_begun

    settings = named(_settings(spec, overrides), where.run, "as given in the URL (?run=NAME)")
    if print_config:
        typer.echo(settings.to_toml(), nl=False)
        return
    from anabranch.host.run_setup.remembered import Remembered
    from anabranch.host.run_setup.run_directory import RunDirectory
    from anabranch.host.services.safekeeping import check_final_checkpoint
    from anabranch.host.up import lead

    options = flags.options(page=page)

    async def run() -> None:
        ending = asyncio.Event()
        folder = RunDirectory(directory) if directory is not None else None
        if folder is not None:
            folder.write("url", str(where))  # lets other commands accept the folder instead of the URL
        definition = settings if spec is not None or overrides else await unless_begun(where, settings)
        with set_on_signals(ending):
            async with lead(where, definition, folder, options) as led:
                if led.page:
                    typer.echo(f"status page: {led.page}")
                await _first_of(ending, led.synchronizer.loaded, led.task)
                if folder is not None and led.synchronizer.loaded.is_set():
                    Remembered(folder.path).store_checkpoints(options.checkpoints or "")
                await _first_of(ending, led.synchronizer.stopped, led.task)
            check_final_checkpoint(led.synchronizer)

    keep_freed_memory()
    run_async(run())


@common.app.command()
def merger(
    url: common.Url = "",
    name: Annotated[str | None, typer.Option(help="Name in the synchronizer's log. Default: generated.")] = None,
) -> None:
    """Merge a share of the fragments for the synchronizer.

    Run several mergers for a model that does not fit on one machine.
    """
    from anabranch.orchestrator.model.remote.process import MergerProcess

    where = common.run_url(url)

    async def run() -> None:
        ending = asyncio.Event()
        with set_on_signals(ending):
            await MergerProcess(where, name).run(ending)

    keep_freed_memory()
    run_async(run())


def _settings(spec: Path | None, overrides: list[str] | None) -> RunSpec:
    from anabranch.settings import load_spec

    return load_spec(spec, overrides=overrides or ())


async def _first_of(ending: asyncio.Event, other: asyncio.Event, *tasks: asyncio.Future[Any]) -> None:
    """Wait until either event is set or one of `tasks` finishes."""
    waits = [asyncio.create_task(event.wait(), name="cli: wait") for event in (ending, other)]
    try:
        await asyncio.wait([*tasks, *waits], return_when=asyncio.FIRST_COMPLETED)
    finally:
        for wait in waits:
            wait.cancel()
        await asyncio.gather(*waits, return_exceptions=True)
