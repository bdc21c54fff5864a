"""The options that `anabranch launch` passes to its program through the environment."""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from anabranch.queue.client.url import URL_VARIABLE

VARIABLE = "ANABRANCH_LAUNCH"
STARTUP = Path(__file__).parent / "startup"


@dataclass(frozen=True)
class LaunchOptions:
    started: str  # the file that a trainer creates when it starts
    name: str | None = None
    label: str = ""
    duty: float = 1.0
    own_data: bool = False
    warm_start: bool = False
    offload_base: bool = False

    def environment(self, url: str) -> dict[str, str]:
        paths = [str(STARTUP), *filter(None, [os.environ.get("PYTHONPATH")])]
        ours = {URL_VARIABLE: url, VARIABLE: json.dumps(asdict(self)), "PYTHONPATH": os.pathsep.join(paths)}
        return {**os.environ, **ours}


def launched() -> LaunchOptions | None:
    text = os.environ.get(VARIABLE)
    return LaunchOptions(**json.loads(text)) if text else None


def with_launch_options(**arguments: Any) -> dict[str, Any]:
    """Return the arguments, each replaced by the option of its name if that was passed to `anabranch launch`."""
    defaults = asdict(LaunchOptions(""))
    passed = {key: value for key, value in asdict(launched() or LaunchOptions("")).items() if value != defaults[key]}
    return {key: passed.get(key, value) for key, value in arguments.items()}


def note_start() -> None:
    """Tell `anabranch launch`, if it started this program, that the program trains in the run."""
    if (options := launched()) is not None and (started := Path(options.started)).parent.is_dir():
        started.touch()
