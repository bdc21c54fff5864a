"""Commands that begin a run, or go on with one."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import re
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from anabranch._util.loops import run_async
from anabranch._util.values import folder
from anabranch.cli import logs
from anabranch.cli.common import HOME, AsJson, Overrides, SpecPath, Url, app, join_line, run_url, stored_url
from anabranch.cli.errors import require
from anabranch.cli.lead_flags import LeadFlags, PagePort, leads
from anabranch.commands.output.terminal import plain_console
from anabranch.commands.signals import set_on_signals
from anabranch.errors import ServerError
from anabranch.orchestrator.options import MEMORY
from anabranch.queue.client.url import URL_VARIABLE, RunUrl
from anabranch.spec import ID_PATTERN

if TYPE_CHECKING:
    from anabranch.orchestrator.options import LeadOptions
    from anabranch.spec import RunSpec

PrintConfig = Annotated[bool, typer.Option("--print-config", help="print the settings in force as TOML and exit")]
Directory = Annotated[Path, typer.Option("--dir", help="run directory (mode 0700)")]


@app.command()
def demo(
    minutes: Annotated[float, typer.Option(help="minutes of training", min=0.02)] = 2.0,
    workers: Annotated[
        int, typer.Option(help="worker processes, of duty cycle 1, 1/2, 1/4 in turn", min=1, max=64)
    ] = 3,
    port: PagePort = 0,
    directory: Annotated[
        Path | None, typer.Option("--dir", help="run directory; by default runs/demo-<time>")
    ] = None,
    text: Annotated[Path | None, typer.Option(help="train on this folder instead of Python's own sources")] = None,
    adapter: Annotated[
        bool, typer.Option("--adapter", help="fine-tune a language model with LoRA, and ask it before and after")
    ] = False,
    model: Annotated[
        str | None, typer.Option(help="which one: a folder, or owner/name on huggingface.co", metavar="MODEL")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Train a small language model with three unequal workers on this machine, for two minutes."""
    require("torch")  # for the workers: by then everything else would run
    if model is not None or adapter:
        from anabranch.commands.demo.adapter import MODEL, fetch

        require("peft")
        model = str(folder(model)) if model is not None and folder(model).is_dir() else model or MODEL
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


@app.command()
@leads(payloads=MEMORY)
def up(
    flags: LeadFlags,
    directory: Directory = HOME,
    name: Annotated[
        str | None,
        typer.Option(help="the run's name; by default that of the run in --dir, else run.toml's, else the folder's"),
    ] = None,
    spec: SpecPath = None,
    overrides: Overrides = None,
    host: Annotated[
        str | None,
        typer.Option(
            help="address the server listens on, 127.0.0.1 at first; not loopback: joinable from elsewhere; kept for "
            "the next time"
        ),
    ] = None,
    port: Annotated[
        int | None, typer.Option(help="port of the server; kept for the next time", min=1, max=65535)
    ] = None,
    tls: Annotated[
        bool | None,
        typer.Option(
            "--tls/--no-tls",
            help="encrypt what members send and receive; by default in a new --dir if --host is not loopback",
        ),
    ] = None,
    print_config: PrintConfig = False,
) -> None:
    """Start (or continue) a run here: embedded server, synchronizer and status page."""
    from anabranch.commands.definition import named, run_in, say_overruled
    from anabranch.commands.run_directory import has_begun

    settings = _settings(spec, overrides)
    if (run := name or run_in(directory)) is not None:
        settings = named(settings, run, "" if name else f"as it began in {directory}; --name begins another one")
    elif "name" not in settings.model_fields_set and re.fullmatch(ID_PATTERN, directory.name):
        settings = named(settings, directory.name, "")
    if print_config:
        typer.echo(settings.to_toml(), nl=False)
        return
    logs.about(run=settings.name)
    goes_on = has_begun(directory) and spec is None and not overrides
    if goes_on:
        say_overruled(settings.name)
    run_async(_keep_up(directory, None if goes_on else settings, settings.name, flags.options(), host, port, tls))


async def _keep_up(
    directory: Path,
    settings: RunSpec | None,
    name: str,
    options: LeadOptions,
    host: str | None,
    port: int | None,
    tls: bool | None,
) -> None:
    """Until a signal or a stop of the run; `ServerError` if the embedded server ends by itself."""
    from anabranch.commands.up import bring_up, members_left

    ending = asyncio.Event()
    with set_on_signals(ending):
        async with bring_up(directory, settings, name, options, host, port, tls) as running:
            dead = asyncio.create_task(running.server.wait_dead(), name="cli: watch the server")
            try:
                # Who types the next command at once must not hear that there is no such run.
                await _first_of(ending, running.synchronizer.known, running.task, dead)
                typer.echo(f"run directory: {directory}\nstatus page:   {running.page}")
                typer.echo(f"join with:     {join_line(stored_url(directory))}")
                await _first_of(ending, running.synchronizer.stopped, running.task, dead)
                if running.synchronizer.stopped.is_set():
                    await members_left(running.synchronizer)
                if dead.done():
                    log_tail = running.server.log_tail()
                    raise ServerError(f"the embedded server ended by itself; its log says:\n{log_tail}")
            finally:
                dead.cancel()


@app.command(name="url")
def url_(
    where: Annotated[
        str,
        typer.Argument(
            help=f"a run directory, or a URL; by default {URL_VARIABLE}, or {HOME}",
            metavar="[URL|DIR]",
            show_default=False,
        ),
    ] = "",
    directory: Annotated[Path | None, typer.Option("--dir", help="the same as a run directory")] = None,
    bare: Annotated[bool, typer.Option("--bare", help="the URL alone, for scripts")] = False,
) -> None:
    """How others join a run: the line that `up` printed when it began."""
    if not where and directory is not None:
        url = stored_url(directory)
    else:
        url = str(run_url(where or os.environ.get(URL_VARIABLE, "")))
    typer.echo(url if bare else join_line(url))


@app.command()
@leads(page_port=8765)
def orchestrator(
    flags: LeadFlags,
    url: Url = "",
    spec: SpecPath = None,
    overrides: Overrides = None,
    directory: Annotated[Path | None, typer.Option("--dir", help="folder for tape, journal and checkpoints")] = None,
    page: Annotated[bool, typer.Option(help="serve the status page")] = True,
    print_config: PrintConfig = False,
) -> None:
    """Run the synchronizer (and its status page) against a Redis or Valkey server of yours."""
    where = run_url(url) if url or not print_config else RunUrl("", "run")
    from anabranch.commands.definition import named, unless_begun

    settings = named(_settings(spec, overrides), where.run, "as the URL says (?run=NAME)")
    if print_config:
        typer.echo(settings.to_toml(), nl=False)
        return
    from anabranch.commands.run_directory import RunDirectory
    from anabranch.commands.up import lead

    options = flags.options(page=page)

    async def run() -> None:
        ending = asyncio.Event()
        folder = RunDirectory(directory) if directory is not None else None
        if folder is not None:
            folder.write("url", str(where))  # so that the folder stands for the run in other commands
        given = settings if spec is not None or overrides else await unless_begun(where, settings)
        with set_on_signals(ending):
            async with lead(where, given, folder, options) as led:
                if led.page:
                    typer.echo(f"status page: {led.page}")
                await _first_of(ending, led.synchronizer.stopped, led.task)

    run_async(run())


@app.command()
def merger(
    url: Url = "",
    name: Annotated[str | None, typer.Option(help="what the leader's log calls it; made up by default")] = None,
) -> None:
    """Merge for whoever leads the run, beside others: for models that one machine cannot hold."""
    from anabranch.orchestrator.model.remote.process import MergerProcess

    where = run_url(url)

    async def run() -> None:
        ending = asyncio.Event()
        with set_on_signals(ending):
            await MergerProcess(where, name).run(ending)

    run_async(run())


def _settings(spec: Path | None, overrides: list[str] | None) -> RunSpec:
    from anabranch.settings import load_spec

    return load_spec(spec, overrides=overrides or ())


async def _first_of(ending: asyncio.Event, other: asyncio.Event, *works: asyncio.Future[Any]) -> None:
    """Until a signal, the other event, or the end of one of `works`."""
    waits = [asyncio.create_task(event.wait(), name="cli: wait") for event in (ending, other)]
    try:
        await asyncio.wait([*works, *waits], return_when=asyncio.FIRST_COMPLETED)
    finally:
        for wait in waits:
            wait.cancel()
        await asyncio.gather(*waits, return_exceptions=True)
