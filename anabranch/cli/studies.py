"""Commands that simulate a fleet or analyze a recorded run."""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from anabranch._util.loops import run_async
from anabranch._util.recordings import ReplayResult
from anabranch.cli.common import (
    AsJson,
    Overrides,
    SpecPath,
    UrlOrLaunch,
    app,
    folder_of,
    is_launch,
    located,
    running_url,
)
from anabranch.cli.reading import Commands
from anabranch.errors import UsageError
from anabranch.terminal.console import plain_console


@app.command()
def simulate(
    table: Annotated[
        Literal["published", "bandwidth", "heterogeneous", "scavenging"] | None,
        typer.Option(help="Compare a table from the paper with the simulator's results."),
    ] = None,
    workers: Annotated[
        Path | None, typer.Option(help="Simulate one day on the machines in this file.", metavar="FLEET.TOML")
    ] = None,
    chips: Annotated[int | None, typer.Option(help="Compare setups for this many identical chips.", min=1)] = None,
    mtbf_hours: Annotated[float, typer.Option(help="Mean time between failures of one chip.", min=1e-3)] = 8760.0,
    slice_chips: Annotated[int, typer.Option(help="Number of chips that fail together.", min=1)] = 8,
    parameters: Annotated[float, typer.Option(help="Model size, for --chips.", min=1)] = 1e9,
    step_s: Annotated[float, typer.Option(help="Step time in seconds, for --chips.", min=1e-3)] = 5.0,
    link: Annotated[str, typer.Option(help="Bandwidth between sites, for --chips.")] = "10Gbit",
    spec: SpecPath = None,
    overrides: Overrides = None,
    sweeps: Annotated[
        list[str] | None,
        typer.Option(
            "--sweep", help="With --workers: values to compare. At most two sweeps.", metavar="KEY=VALUE,VALUE"
        ),
    ] = None,
    seed: Annotated[int, typer.Option(help="Random seed.", min=0)] = 0,
    as_json: AsJson = False,
) -> None:
    """Simulate the goodput, throughput and bandwidth of independent workers.

    This does not say how much sooner a launched script ends. `anabranch launch --estimate` does.
    """
    from anabranch.commands import simulate
    from anabranch.settings import load_spec
    from anabranch.simulate.estimate import Fleet

    if sum(choice is not None for choice in (table, workers, chips)) != 1:
        raise UsageError("specify what to simulate: --workers FLEET.TOML, --chips N, or --table published")
    if table is not None:
        find, show = simulate.TABLES[table]
        result = find(seed)
        shown = show(result)
    elif workers is not None and sweeps:
        settings = load_spec(spec, overrides=overrides or ())
        result, shown = simulate.sweep(workers, settings, sweeps, seed, lambda text: typer.echo(text, err=True))
    elif workers is not None:
        result, shown = simulate.day(workers, load_spec(spec, overrides=overrides or ()), seed)
    else:
        fleet = Fleet(chips or 1, mtbf_hours, slice_chips, parameters, step_s, simulate.link_gbit(link))
        result, shown = simulate.chips(fleet, seed)
    if as_json:
        typer.echo(json.dumps(result))
    else:
        shown.print(plain_console())
        typer.echo("These figures describe independent workers, and not how much sooner one script ends.", err=True)
        typer.echo("For that, run: anabranch launch --estimate -- python train.py", err=True)


@app.command()
def chaos(
    workers: Annotated[int, typer.Option(help="Worker count. Speeds alternate: 1, 1/2, 1/4.", min=1, max=256)] = 8,
    minutes: Annotated[
        float, typer.Option(help="Duration of each run: one without faults, one with.", min=0.1)
    ] = 3.0,
    faults_per_hour: Annotated[float, typer.Option(help="Average fault rate of the whole fleet.", min=0.0)] = 125.0,
    faults: Annotated[
        str,
        typer.Option(
            help="Comma-separated subset of "
            "kill,stop,partition,slow,nan,kill-synchronizer,stall-synchronizer,restart-server.",
            metavar="KINDS",
        ),
    ] = "kill,stop",
    seed: Annotated[int, typer.Option(help="Seed of the fault schedule.", min=0)] = 0,
    directory: Annotated[
        Path | None, typer.Option("--dir", help="Folder for process and event logs. Default: runs/chaos-<time>.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Inject faults into a local run and measure their cost."""
    from anabranch.chaos.faults import parse_kinds
    from anabranch.chaos.report import chaos, describe
    from anabranch.chaos.storm import StormOptions

    logging.getLogger("anabranch").setLevel(logging.WARNING)
    where = directory or Path("runs") / time.strftime("chaos-%Y%m%d-%H%M%S")
    options = StormOptions(where, workers, minutes, faults_per_hour, parse_kinds(faults), seed)
    found = run_async(chaos(options, lambda text: typer.echo(text, err=True)))
    typer.echo(json.dumps(found) if as_json else describe(found))


@app.command()
def calibrate(
    runs: Annotated[list[Path], typer.Argument(help="Run directories.", metavar="RUN…")],
    out: Annotated[Path, typer.Option(help="Settings file to write, for --spec.", metavar="FILE")] = Path(
        "policy.toml"
    ),
    as_json: AsJson = False,
) -> None:
    """Tune the serving policy from recorded runs.

    The policy decides when workers synchronize on machines that also serve inference requests.
    """
    from anabranch.commands import simulate

    result, shown = simulate.calibrated(runs)
    lines = [f"{key} = {json.dumps(value)}" for key, value in result["settings"].items()]
    out.write_text("\n".join(["[serving]", *lines, ""]), encoding="utf-8")
    if as_json:
        typer.echo(json.dumps(result))
    else:
        shown.print(plain_console())
        typer.echo(f"written to {out}")


@app.command()
def hours(
    run: Annotated[Path, typer.Argument(help="Run directory.", metavar="RUN")],
    out: Annotated[Path, typer.Option(help="Output file: .csv or .parquet.", metavar="FILE")] = Path("hours.csv"),
    price_per_hour: Annotated[float, typer.Option(help="Hourly price of one machine.", min=0)] = 0.0,
) -> None:
    """Export hourly cost, requests, latency and syncs of serving workers."""
    from anabranch._util.recordings import segments
    from anabranch.orchestrator.replay.journal import FOLDER
    from anabranch.simulate.loads import by_hour, read_loads
    from anabranch.terminal.spreadsheets import write_rows

    rows = by_hour(read_loads(segments(run / FOLDER)), price_per_hour)
    write_rows(out, rows)
    typer.echo(f"{len(rows)} rows written to {out}")


@app.command()
def events(
    where: UrlOrLaunch = "",
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Print new events until Ctrl-C.")] = False,
    every: Annotated[bool, typer.Option("--all", help="Include the routine events of every round.")] = False,
    out: Annotated[
        Path | None, typer.Option(help="Write all events to a .jsonl, .csv or .parquet file.", metavar="FILE")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Print the run's event log.

    The server has the recent events. A run directory has a longer history.
    """
    from anabranch.admin.operate import event_log as read_event_log
    from anabranch.orchestrator.reporting.event_log import ROUTINE, events_in, parts
    from anabranch.terminal.spreadsheets import write_events

    def show(event: dict[str, Any]) -> None:
        if as_json:
            typer.echo(json.dumps(event))
        elif every or event["kind"] not in ROUTINE:
            at = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(event.get("time", 0)))
            typer.echo(f"{at}  {event['kind']:<14} {event['reason']}")

    async def read(take: Callable[[dict[str, Any]], object]) -> None:
        async for event in read_event_log(running_url(where), follow=follow):
            take(event)

    folder = folder_of(where)
    if out is not None and follow:
        raise UsageError("--out and --follow cannot be combined; use --follow --json > FILE")
    collected: list[dict[str, Any]] = []
    take = show if out is None else collected.append
    if folder is not None and parts(folder) and not follow:
        for event in events_in(folder):
            take(event)
    else:
        try:
            run_async(read(take))
        except KeyboardInterrupt:
            raise typer.Exit from None
    if out is not None:
        write_events(out, collected)
        typer.echo(f"{len(collected):,} events written to {out}")


@app.command()
def report(
    runs: Annotated[
        list[str], typer.Argument(help="Launches, run directories, URLs, or a folder of `chaos`.", metavar="RUN…")
    ],
    out: Annotated[Path, typer.Option(help="Output file.", metavar="FILE")] = Path("report.html"),
) -> None:
    """Write a self-contained HTML report on one or more runs, or launches such as .anabranch/1."""
    from anabranch.report import collect, of_launch, render
    from anabranch.terminal.console import busy

    sections = []
    with busy(f"reading {', '.join(runs)}"):
        for run in runs:
            ended = of_launch(Path(run)) if is_launch(run) else None
            sections += [ended] if ended else collect(located(run, accepts_copy=True))
        out.write_text(render(sections), encoding="utf-8")
    typer.echo(f"written to {out}")


replay = Commands(help="Replay a recorded run.", no_args_is_help=True)
app.add_typer(replay, name="replay")

Lists = Annotated[
    bool, typer.Option("--list", help="Only print what was recorded, as JSON lines. This works for every release.")
]


@replay.command()
def decisions(
    run: Annotated[Path, typer.Argument(help="Run directory.", metavar="RUN")],
    lists: Lists = False,
    as_json: AsJson = False,
) -> None:
    """Replay the journal and verify every decision. This needs the release that wrote it."""
    from anabranch._util.recordings import segments
    from anabranch.orchestrator.replay.decisions import Replayed, replay_decisions
    from anabranch.orchestrator.replay.journal import FOLDER, recorded

    def progress(path: Path, done: Replayed) -> None:
        if not as_json:
            typer.echo(f"{path.name}: {done.events:,} events, {done.decisions:,} decisions so far")

    paths = segments(run / FOLDER)
    if lists and paths:  # Without any, the replay says what is missing.
        _print_recorded(entry for path in paths for entry in recorded(path))
    else:
        _print_comparison(replay_decisions(paths, progress), as_json=as_json)


@replay.command()
def what_if(
    run: Annotated[Path, typer.Argument(help="Run directory.", metavar="RUN")],
    overrides: Overrides = None,
    seed: Annotated[int, typer.Option(help="Random seed.", min=0)] = 0,
    as_json: AsJson = False,
) -> None:
    """Simulate a recorded run with other settings and compare the results."""
    from anabranch._util.recordings import segments
    from anabranch.commands import simulate
    from anabranch.orchestrator.replay.journal import FOLDER

    result, shown = simulate.what_if(segments(run / FOLDER), overrides or (), seed)
    if as_json:
        typer.echo(json.dumps(result))
    else:
        shown.print(plain_console())


@replay.command()
def train(
    run: Annotated[Path, typer.Argument(help="Run directory.", metavar="RUN")],
    traces: Annotated[
        Path | None,
        typer.Option(
            "--diaries", help="Training traces from `worker --diary`. Default: RUN/diaries.", metavar="FOLDER"
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Retrain all workers on this CPU and verify their contributions bit for bit."""
    from anabranch.frontends.task_runner.retrain import Retrained, retrain
    from anabranch.orchestrator.replay.archive import Index, replay_merges

    def progress(name: str, done: Retrained) -> None:
        if not as_json:
            typer.echo(f"{name}: {done.steps:,} steps, {done.contributions:,} contributions so far")

    index = Index()
    merged = replay_merges(run, index=index)
    if merged.difference is not None:
        raise UsageError(f"the run's merges could not be reproduced: {merged.difference}")
    folder = traces or run / "diaries"
    done = retrain(folder, index.worker_weights, index.sent, progress, copies_buffers=index.copies_buffers)
    _print_comparison(done, as_json=as_json)


@replay.command()
def merges(
    run: Annotated[Path, typer.Argument(help="Run directory.", metavar="RUN")],
    lists: Lists = False,
    as_json: AsJson = False,
) -> None:
    """Recompute the merges kept by --archive-mb bit for bit. This needs the release that wrote them."""
    from anabranch.orchestrator.replay.archive import Remerged, recorded, replay_merges

    def progress(path: Path, done: Remerged) -> None:
        if not as_json:
            typer.echo(f"{path.name}: {done.merges:,} merges so far")

    if lists:
        _print_recorded(recorded(run))
    else:
        _print_comparison(replay_merges(run, progress), as_json=as_json)


def _print_recorded(entries: Iterable[dict[str, Any]]) -> None:
    for entry in entries:
        typer.echo(json.dumps(entry, default=bytes.hex))


def _print_comparison(done: ReplayResult, *, as_json: bool) -> None:
    """Print the result, and exit with status 1 if the replay differs."""
    typer.echo(json.dumps(vars(done)) if as_json else done.summary)
    if done.difference is not None:
        raise typer.Exit(1)
