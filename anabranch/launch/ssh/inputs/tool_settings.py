"""Knows where a tool keeps the user's settings that decide where its data is, since no command names that file."""

from __future__ import annotations

import json
import os
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from anabranch.launch.ssh.inputs import settings_text
from anabranch.launch.ssh.packaging import variables

_ULTRALYTICS = re.compile(r"^(\S*/)?yolo\s|^\s*(from|import) ultralytics\b", re.MULTILINE)


@dataclass(frozen=True)
class ToolSettings:
    """A training tool's per-user settings file, which says where its datasets and outputs are."""

    path: str  # at which the tool looks for it on Linux
    content: str  # without the user's logins
    base: str  # the folder to which the paths of its datasets are relative
    output: str


def of_command(text: str) -> ToolSettings | None:
    """`text` has the command and the scripts that it names."""
    if not _ULTRALYTICS.search(text):
        return None
    usual = Path.home() / ".config"
    chosen = [os.environ.get("YOLO_CONFIG_DIR"), os.environ.get("XDG_CONFIG_HOME")]
    for folder in (*filter(None, chosen), usual, Path.home() / "Library" / "Application Support"):
        with suppress(ValueError, TypeError, KeyError, RecursionError):
            settings = dict(json.loads(settings_text.read(f"{folder}/Ultralytics/settings.json")))
            for key, value in settings.items():
                if isinstance(value, str) and variables.has_secret_name(key, value):
                    settings[key] = ""
            return ToolSettings(
                path=f"{usual}/Ultralytics/settings.json",
                content=json.dumps(settings, indent=2),
                base=os.fspath(settings["datasets_dir"]),
                output=os.fspath(settings["runs_dir"]),
            )
    return None
