"""The command that tries Anabranch on this machine's GPU."""

from __future__ import annotations

import logging
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import typer

from anabranch.cli import logs, script_python, windows_limits
from anabranch.cli.common import app, is_debugging
from anabranch.cli.fleet import as_arguments
from anabranch.cli.workers import Device
from anabranch.errors import UsageError

On = Annotated[
    list[str] | None,
    typer.Option(help="Check these SSH machines instead, with the packages that a launch installs.", metavar="A,B,…"),
]
Python = Annotated[str, typer.Option(help="With --on: the machines' own Python.", metavar="PATH", show_default=False)]
Quick = Annotated[bool, typer.Option("--quick", help="Use a toy model, as on a CPU, and the fewest steps.")]
Only = Annotated[
    list[str] | None,
    typer.Option(
        help="Run this check: trainer, share, turns, slices, worker, stall, codecs, two_workers or island. "
        "Repeatable. Default: the first four.",
        metavar="NAME",
    ),
]
# Only scripts/gpu_check.sh passes these two.
ReportPath = Annotated[Path | None, typer.Option(hidden=True, help="Write the results to this JSON file.")]
RequireGpu = Annotated[bool, typer.Option("--require-gpu", hidden=True, help="Fail instead of using the CPU.")]


@app.command("gpu-check")
def gpu_check(
    on: On = None,
    python: Python = "",
    device: Device = "auto",
    quick: Quick = False,
    only: Only = None,
    report: ReportPath = None,
    require_gpu: RequireGpu = False,
) -> None:
    """Try a GPU: launch four small scripts on it, and compare each with itself alone."""
    if on:
        windows_limits.refuse("--on needs Linux or macOS")
        from anabranch.commands.gpu_check.machines import check_on

        options = as_arguments(
            {"--device": device, "--quick": quick, "--report": report, "--require-gpu": require_gpu}
        )
        raise typer.Exit(0 if check_on(on, python, [*options, *(f"--only={name}" for name in only or [])]) else 1)
    if python:
        raise UsageError("--python needs --on. On this machine, activate that Python's environment instead")
    script_python.continue_with_torch()
    from anabranch.commands.gpu_check.check import check

    with _hosting():
        passed = check(device, only or [], typer.echo, quick=quick, report_path=report, require_gpu=require_gpu)
    if not passed:
        raise typer.Exit(1)


@contextmanager
def _hosting() -> Iterator[None]:
    """Keep the log of the checks' runs out of the results, and delete their files after SIGTERM too."""
    level = logs.log.level
    handler = signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    logs.log.setLevel(level if is_debugging() else logging.WARNING)
    try:
        yield
    finally:
        logs.log.setLevel(level)
        signal.signal(signal.SIGTERM, handler)
