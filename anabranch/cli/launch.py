"""The command that makes an unchanged training program a worker."""

from __future__ import annotations

import os
from typing import Annotated

import typer

from anabranch.cli.common import app, folder_of, running_url
from anabranch.cli.workers import Duty, Label, Name, OffloadBase, WarmStart
from anabranch.errors import UsageError
from anabranch.queue.client.url import URL_VARIABLE

Words = Annotated[
    list[str],
    typer.Argument(help="The run (default: ANABRANCH_URL), then the program.", metavar="[URL|DIR] -- COMMAND..."),
]
OwnData = Annotated[
    bool, typer.Option("--own-data", help="Train on this machine's dataset although it is not the first worker's.")
]


@app.command()
def launch(
    words: Words,
    name: Name = None,
    label: Label = "",
    duty: Duty = 1.0,
    own_data: OwnData = False,
    warm_start: WarmStart = False,
    offload_base: OffloadBase = False,
) -> None:
    """Run an unchanged Trainer, TRL or Lightning program as a worker that shares the run's job."""
    from anabranch.commands import launch as program
    from anabranch.workers.member.registration import Identity, name_for

    where, command = (words[0], words[1:]) if _names_a_run(words[0]) else (os.environ.get(URL_VARIABLE, ""), words)
    if not command:
        raise UsageError("no program was given: write it after --, as in `anabranch launch -- python train.py`")
    if not 0 < duty <= 1:
        raise UsageError(f"--duty {duty}: expected a fraction above 0 and at most 1")
    url = running_url(where)
    Identity(name_for(url, name), label)  # A bad name is refused before the program loads its model.
    options = {"own_data": own_data, "warm_start": warm_start, "offload_base": offload_base}
    program.exit_like(program.launch(str(url), command, name=name, label=label, duty=duty, **options))


def _names_a_run(word: str) -> bool:
    return "://" in word or (bool(word) and (folder := folder_of(word)) is not None and (folder / "url").is_file())
