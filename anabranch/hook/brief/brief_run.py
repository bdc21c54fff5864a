"""How the processes of a brief run talk to `commands/estimate/`: through a temporary folder."""

from __future__ import annotations

import io
import json
import os
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

VARIABLE = "ANABRANCH_BRIEF_RUN"
KILL_S = 10.0  # for the launcher to kill a script that has asked for that


@dataclass(frozen=True)
class BriefRun:
    """The settings of the short trial run in which `launch --estimate` measures a script."""

    folder: str
    url: str  # of its own host
    owner: int  # the process that measures it
    writable: list[str]  # the folders that the script may really change
    project: str = ""  # if the script runs in the user's own, which may lie in one of those

    def as_variables(self) -> dict[str, str]:
        return {VARIABLE: json.dumps(asdict(self))}

    def notes(self) -> dict[str, Any]:
        """Return the latest value of everything that the script has given to `note`."""
        file = Path(self.folder, "notes")
        *lines, _unfinished = (file.read_bytes() if file.exists() else b"").split(b"\n")
        return {name: value for line in lines for name, value in json.loads(line).items()}

    def end(self) -> None:
        """Let the launcher kill all of the program's processes. On a milder signal, a script may upload its model."""
        Path(self.folder, "over").touch()

    @property
    def is_over(self) -> bool:
        return os.path.lexists(Path(self.folder, "over"))


def current() -> BriefRun | None:
    text = os.environ.get(VARIABLE)
    return BriefRun(**json.loads(text)) if text else None


def own_url() -> str:
    """Return the URL that replaces any which the script names, or "" outside a brief run."""
    run = current()
    return "" if run is None else run.url


def note(**fields: object) -> None:
    """Record fields of `ScriptNotes`, which no host learns. Outside a brief run, this does nothing."""
    run = current()
    if run is not None:
        with io.FileIO(Path(run.folder, "notes"), "a") as file:
            file.write(json.dumps(fields).encode() + b"\n")


def halt(**fields: object) -> None:
    """Like `note`, but a brief run ends here, so that nothing takes its model for a trained one."""
    run = current()
    if run is not None:
        note(**fields)
        run.end()
        time.sleep(KILL_S)
        os._exit(2)
