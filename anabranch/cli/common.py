"""What all commands share: the application, its options, and how a run is named."""

from __future__ import annotations

import logging
import os
import re
import shlex
import socket
import time
from pathlib import Path
from typing import Annotated
from urllib.parse import urlsplit

import typer

from anabranch._util import values
from anabranch._version import VERSION
from anabranch.cli import logs
from anabranch.cli.reading import Commands, Group
from anabranch.errors import UsageError
from anabranch.queue.client.url import URL_VARIABLE, RunUrl

HOME = Path("runs/run")  # where `up` keeps a run if nobody names another folder

app = Commands(
    cls=Group,
    name="anabranch",
    help="Train one model on machines that come and go. Start here: `anabranch demo`.",
    epilog="Exit status: 0 done (so is what goes on until Ctrl-C, as `worker`), 1 done and not as it should be (a "
    "replay that differs, a doctor's finding), 2 not done (one line says why), 130 cut short by Ctrl-C.",
    no_args_is_help=True,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
)
Url = Annotated[
    str,
    typer.Argument(
        envvar="ANABRANCH_URL",
        help=f"redis[s]://[user:password@]host[:port]/DB?run=NAME, or the run directory of `up`; by default {HOME}",
        metavar="[URL|DIR]",
        show_default=False,
    ),
]
SpecPath = Annotated[Path | None, typer.Option("--spec", help="run.toml; see --print-config for every setting")]
Overrides = Annotated[
    list[str] | None, typer.Option("--set", help="section.key=value, may be repeated", metavar="KEY=VALUE")
]
AsJson = Annotated[bool, typer.Option("--json", help="machine-readable output")]


def run_url(text: str) -> RunUrl:
    """The run that a URL names, or the one that `up` keeps in a folder; "": the one in `HOME`, if there is one.
    Every line that is logged from now on says which."""
    folder = folder_of(text)
    if folder is None and text and not re.search("[:@?]", text):
        raise UsageError(f"{text}: no such folder, and no URL of a run (redis://host:port/0?run=NAME)")
    url = RunUrl.parse(stored_url(folder) if folder is not None else text)
    logs.about(run=url.run)
    return url


def running_url(text: str) -> RunUrl:
    """`run_url` for who looks at a run or steers it. `UsageError` if `up` keeps it in a folder and does not run."""
    url, folder = run_url(text), folder_of(text)
    if folder is None or not (folder / "data").is_dir() or (listens := _listens(url)):
        return url
    if (beside := _server_url(folder)) is not None and _listens(beside):
        return beside  # what encrypts before the server is gone, or this machine has another address by now
    if listens is False:
        when = time.strftime("%Y-%m-%d %H:%M", time.localtime(max(item.stat().st_mtime for item in folder.iterdir())))
        again = "anabranch up" if folder == HOME else f"anabranch up --dir {shlex.quote(str(folder))}"
        raise UsageError(f"run {url.run!r} stopped at {when}; `{again}` continues it")
    return url


def _server_url(folder: Path) -> RunUrl | None:
    """The server of `up` itself, which listens on this machine only where members' connections are encrypted."""
    path = folder / "server-url"
    return RunUrl.parse(path.read_text(encoding="utf-8")) if path.exists() else None


def _listens(url: RunUrl) -> bool | None:
    """Whether there is a server; None: there may be one that we cannot reach."""
    parts = urlsplit(url.server)
    try:
        with socket.create_connection((parts.hostname or "", parts.port or 0), timeout=1.0):
            return True
    except ConnectionRefusedError:
        return False
    except OSError:
        return None


def typed_address(text: str) -> str:
    """What a person types for the run that an argument named, to put into advice: nothing where commands find it by
    themselves, and `URL` for a URL with a password."""
    if not text or text == os.environ.get(URL_VARIABLE):
        return ""
    return RunUrl.parse(text).pasteable if "://" in text else shlex.quote(text)


def folder_of(text: str) -> Path | None:
    """The run directory that an argument names (`HOME` if it is empty); None: it is a URL, or no folder is there."""
    if "://" in text:
        return None
    folder = values.folder(values.unquoted(text) or HOME)
    return folder if folder.is_dir() else None


def stored_url(folder: Path) -> str:
    """What others join the run in this folder with, as `up` wrote it; `UsageError` if there was none."""
    try:
        return (folder / "url").read_text(encoding="utf-8").strip()
    except OSError:
        raise UsageError(f"{folder}: no run was ever brought up there (`anabranch up --dir`)") from None


def join_line(url: str) -> str:
    return f"{URL_VARIABLE}={shlex.quote(url)} anabranch worker"


def where_and_what(words: list[str], what: str) -> tuple[str, str]:
    """Two arguments, the first of which may be in the environment: more than a parser knows."""
    *where, last = words
    if len(where) > 1:
        raise UsageError(f"{' '.join(map(repr, words))}: expected a URL and {what}")
    return where[0] if where else os.environ.get(URL_VARIABLE, ""), last


def _version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"anabranch {VERSION}")
        raise typer.Exit


@app.callback()
def _options(
    version: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="print the version")
    ] = False,
    debug: Annotated[
        bool, typer.Option("--debug", "-v", help="log everything, and errors with their traceback")
    ] = False,
    log_format: Annotated[logs.Format, typer.Option(help="json: an object a line, for log collectors")] = "text",
) -> None:
    from anabranch._util.faults import arm_from_environment

    logs.begin(log_format, debug=debug)
    arm_from_environment()


def is_debugging() -> bool:
    return logging.getLogger().isEnabledFor(logging.DEBUG)
