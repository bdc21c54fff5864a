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

from anabranch.cli import logs
from anabranch.cli.common import app, is_debugging
from anabranch.cli.workers import Device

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
    device: Device = "auto",
    quick: Quick = False,
    only: Only = None,
    report: ReportPath = None,
    require_gpu: RequireGpu = False,
) -> None:
    """Launch two small scripts on this machine's GPU, and compare each with itself alone."""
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
