"""The command that tries `launch` on this machine's GPU."""

from __future__ import annotations

from typing import Annotated

import typer

from anabranch.cli.common import app
from anabranch.cli.workers import Device

Quick = Annotated[bool, typer.Option("--quick", help="Use a toy model, as on a CPU, and the fewest steps.")]
Only = Annotated[str | None, typer.Option(help="Check one script: trainer or share.")]


@app.command("gpu-check")
def gpu_check(device: Device = "auto", quick: Quick = False, only: Only = None) -> None:
    """Launch two small scripts on this machine's GPU, and compare each with itself alone."""
    from anabranch.commands.gpu_check.check import check

    if not check(device, only, typer.echo, quick=quick):
        raise typer.Exit(1)
