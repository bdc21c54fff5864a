"""The Typer application, shared options, and resolution of run URLs and directories."""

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

RUN_DIR = Path("runs/run")  # the default run directory of `up`
_PLACEHOLDER = "URL"  # in advice whose author does not know how the user names the run

app = Commands(
    cls=Group,
    name="anabranch",
    help="Add machines to a PyTorch script, over any network.\n\n"
    "Start here: `anabranch launch --on gpu1,gpu2 -- python train.py`\n\n"
    "Without a script, try `anabranch demo`. A launch needs only the first group of commands.",
    epilog="Exit status: 0 success (including Ctrl-C for commands that run until stopped, such as `worker`), 1 a "
    "check failed (such as `replay` or `doctor`), 2 error (explained in one line), 130 interrupted by Ctrl-C.",
    no_args_is_help=True,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
)
Url = Annotated[
    str,
    typer.Argument(
        envvar="ANABRANCH_URL",
        help=f"Run URL (redis[s]://[user:password@]host[:port]/DB?run=NAME) or run directory. Default: {RUN_DIR}.",
        metavar="[URL|DIR]",
        show_default=False,
    ),
]


def or_default(text: str) -> str:
    """Return the run that a command inspects or controls. Commands that join or start a run have no such default.

    If none is named, it is that of ANABRANCH_URL, or `RUN_DIR` (as ""), or else the project's newest launch.
    """
    if text == _PLACEHOLDER and not Path(text).exists():
        text = ""
    return text or os.environ.get(URL_VARIABLE) or default_folder()


def default_folder() -> str:
    """Return the folder of the project's newest launch, or "" if there is none or `RUN_DIR` exists."""
    here = Path.cwd()
    if RUN_DIR.is_dir() or not any(os.path.isdir(folder / ".anabranch") for folder in (here, *here.parents)):
        return ""
    from anabranch.launch.ssh.host.host_lookup import newest_launch

    return newest_launch(here)


DEFAULT_RUN = f"Default: {RUN_DIR}, or else the newest `launch --on` in this folder."
UrlOrLaunch = Annotated[
    str,
    typer.Argument(
        envvar="ANABRANCH_URL",
        help=f"Run URL (redis[s]://[user:password@]host[:port]/DB?run=NAME) or run directory. {DEFAULT_RUN}",
        metavar="[URL|DIR]",
        show_default=False,
        callback=or_default,
    ),
]
UrlAndName = Annotated[
    list[str],
    typer.Argument(help="The run (default: as for `status`) and a member's name.", metavar="[URL|DIR] NAME"),
]
SpecPath = Annotated[
    Path | None, typer.Option("--spec", help="Settings file (run.toml). `up --print-config` prints one.")
]
Overrides = Annotated[
    list[str] | None,
    typer.Option("--set", help="Override a setting: section.key=value. Repeatable.", metavar="KEY=VALUE"),
]
AsJson = Annotated[bool, typer.Option("--json", help="Print JSON.")]


class JobFinished(UsageError):
    """A run directory's server is not running, because its job is finished."""


def run_url(text: str) -> RunUrl:
    """Resolve a URL or run directory ("" means `RUN_DIR`), and tag later log lines with the run name."""
    text = located(text)
    folder = folder_of(text)
    if folder is None and text and not re.search("[:@?]", text):
        raise UsageError(f"{text}: no such folder, and not a run URL (redis://host:port/0?run=NAME)")
    url = RunUrl.parse(stored_url(folder) if folder is not None else text)
    logs.about(run=url.run)
    return url


def running_url(text: str) -> RunUrl:
    """Like `run_url`, but raise `UsageError` if the directory's embedded server is not running."""
    url = run_url(text)
    folder = folder_of(text)
    if folder is None or not (folder / "data").is_dir() or (listens := _listens(url)):
        return url
    beside = _server_url(folder)
    if beside is not None and _listens(beside):
        return beside  # the TLS proxy is down, or this machine's address has changed
    if listens is False:
        from anabranch.host.run_setup.remembered import Remembered

        when = time.strftime("%Y-%m-%d %H:%M", time.localtime(max(item.stat().st_mtime for item in folder.iterdir())))
        if folder == RUN_DIR:
            again = "anabranch up"
        else:
            again = f"anabranch up --dir {shlex.quote(str(folder))}"
        result = Remembered(folder).result()
        if result:
            raise JobFinished("; ".join([f"run {url.run!r} has finished its job", *result, f"`{again}` serves it"]))
        if is_launch(text):
            raise UsageError(f"the launch {text} stopped at {when}; repeat its command to continue the job")
        raise UsageError(f"run {url.run!r} stopped at {when}; `{again}` continues it")
    return url


def _server_url(folder: Path) -> RunUrl | None:
    """Return the local URL of the embedded server behind the TLS proxy, if there is one."""
    path = folder / "server-url"
    if not path.exists():
        return None
    return RunUrl.parse(path.read_text(encoding="utf-8"))


def _listens(url: RunUrl) -> bool | None:
    """Whether a server is listening, or None if the host is unreachable."""
    parts = urlsplit(url.server)
    try:
        with socket.create_connection((parts.hostname or "", parts.port or 0), timeout=1.0):
            return True
    except ConnectionRefusedError:
        return False
    except OSError:
        return None


def typed_address(text: str) -> str:
    """Format the run argument for suggested commands: "" for the default run, `URL` if it has a password."""
    if not text or text == os.environ.get(URL_VARIABLE):
        return ""
    if "://" in text:
        return RunUrl.parse(text).pasteable
    return shlex.quote(text)


def is_launch(text: str) -> bool:
    """Whether the text names the folder of a `launch --on`, `.anabranch/N`."""
    return "://" not in text and _is_launch_folder(values.folder(values.unquoted(text)))


def _is_launch_folder(folder: Path) -> bool:
    return folder.parent.name == ".anabranch" and (folder / "launch.json").is_file()


def located(text: str, *, accepts_copy: bool = False) -> str:
    """Replace a launch's folder with its host's run directory or URL, also in the path of an earlier job.

    A command that reads only checkpoints `accepts_copy` of them, which remains of a host on another machine.
    """
    if "://" in text:
        return text
    folder = values.folder(values.unquoted(text))
    is_job = folder.parent.name == "jobs" and _is_launch_folder(folder.parents[1])
    if not (is_job or _is_launch_folder(folder)):
        return text
    from anabranch.launch.ssh.host.host_lookup import host_of

    if not is_job:
        return host_of(folder, accepts_copy=accepts_copy)
    host = host_of(folder.parents[1], accepts_copy=accepts_copy)
    if "://" in host:
        raise UsageError(
            f"{text}: the host is on another machine, from which only the current job can be read. The files that "
            "the script has saved come back when it ends"
        )
    return str(Path(host, "jobs", folder.name))


def folder_of(text: str) -> Path | None:
    """Return the named run directory (`RUN_DIR` for ""), or None for a URL or a missing folder."""
    text = located(text)
    if "://" in text:
        return None
    folder = values.folder(values.unquoted(text) or RUN_DIR)
    return folder if folder.is_dir() else None


def stored_url(folder: Path) -> str:
    """Read the join URL that `up` wrote to this folder."""
    try:
        return (folder / "url").read_text(encoding="utf-8").strip()
    except OSError:
        raise UsageError(f"{folder}: not a run directory (create one with `anabranch up --dir`)") from None


def joining_url(folder: Path) -> str:
    """Read the URL for other machines, which is the tunnel's if the run is published."""
    published = folder / "tunnel-url"
    if published.exists():
        return published.read_text(encoding="utf-8").strip()
    return stored_url(folder)


def join_line(url: str, *, script: bool) -> str:
    """Format the join command. A run without a task waits for the user's `script`."""
    return f"{URL_VARIABLE}={shlex.quote(url)} anabranch {'launch -- python train.py' if script else 'worker'}"


def where_and_what(words: list[str], what: str) -> tuple[str, str]:
    """Split `[URL] VALUE`. The parser does not support an optional argument before a required one."""
    *where, last = words
    if len(where) > 1:
        raise UsageError(f"{' '.join(map(repr, words))}: expected a URL and {what}")
    return or_default(where[0] if where else ""), last


def _version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"anabranch {VERSION}")
        raise typer.Exit


@app.callback()
def _options(
    version: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="Print the version and exit.")
    ] = False,
    debug: Annotated[bool, typer.Option("--debug", "-v", help="Show debug logs and tracebacks.")] = False,
    log_format: Annotated[logs.Format, typer.Option(help="Log format. json writes one object per line.")] = "text",
) -> None:
    from anabranch._util.faults import arm_from_environment

    logs.begin(log_format, debug=debug)
    arm_from_environment()


def is_debugging() -> bool:
    return logging.getLogger().isEnabledFor(logging.DEBUG)
