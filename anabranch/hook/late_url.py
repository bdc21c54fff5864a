"""Gives a worker of `launch --on` its run's URL after its start, so that it loads Anabranch while the host starts.

The URL has a password, so its file is private.
"""

from __future__ import annotations

import time
from pathlib import Path
from shlex import quote

from anabranch.hook import host_move

_FILE = "host-url"  # in the worker's own folder
_POLL_INTERVAL_S = 0.01


def clear(own_folder: str) -> None:
    """Delete any URL that was meant for an earlier worker. The keeper does that before each start."""
    Path(own_folder, _FILE).unlink(missing_ok=True)
    host_move.clear(own_folder)


def sending_script(own_folder: str, url: str) -> str:
    """Return the shell script that delivers the URL. `printf` is built in, so no process list shows it."""
    return f"umask 077; cd {quote(own_folder)} && printf %s {quote(url)} >{_FILE}.new && mv {_FILE}.new {_FILE}"


def receive(own_folder: str) -> str:
    """Wait for the URL. If the launcher gives up instead, the keeper ends this process."""
    file = Path(own_folder, _FILE)
    while not file.exists():
        time.sleep(_POLL_INTERVAL_S)
    url = file.read_text()
    file.unlink()
    return url
