"""Lists what a script was given: its arguments, the environment variables that it names, and its settings files."""

from __future__ import annotations

import json
import os
import re
import sys
import tomllib
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from anabranch._util.text import unicode_encoding
from anabranch.hook.marks import is_placeholder
from anabranch.hook.options import files_seen, launched
from anabranch.hook.startup.sitecustomize import SETTINGS
from anabranch.inspection.machine import HARDWARE, PATH, is_local, names_the_machine, portable, short_digest
from anabranch.inspection.source_code import is_project
from anabranch.queue.protocol.host import Input, Role

MAX_FILES = 32
SAMPLED_PARTS = 16
PART_BYTES = 4096
MIN_DATA_BYTES = 1 << 14
MAX_KEYS = 200  # A file with more holds data, and is compared as a whole.
TRAINER_STATE = "trainer_state.json"  # It holds no settings, and differs between the checkpoints of one job.

_NUMBER = re.compile(r"[-+]?(\d+\.?\d*|\.\d+)(e[-+]?\d+)?", re.IGNORECASE)
_SHOWN = re.compile(r"-?\d{1,3}(\.\d+)?(e[-+]\d+)?|True|False")
_ASSIGNMENT = re.compile(r"([-+~]*[A-Za-z_][\w./-]*)=(.*)", re.DOTALL)
_WORD = re.compile(r"[A-Za-z][\w-]*")


def inputs_of(words: Sequence[str], texts: Collection[str], local: Mapping[str, Any]) -> dict[str, Input]:
    """`texts` are the project's string constants. `local` has this machine's settings, such as its micro-batch."""
    found = {}
    for name, value in arguments(words).items():
        role: Role = "word" if name.isdecimal() and _WORD.fullmatch(value) else "value"
        found[f"argument {name}"] = _input(name, value, local, role)
    for name in sorted(set(os.environ).intersection(texts)):  # A text need not be a valid name.
        if not name.startswith("ANABRANCH_"):
            role = "machine" if names_the_machine(name) else "value"
            found[f"the environment variable {name}"] = _input(name, os.environ[name], local, role)
    for file, settings in _settings_files():
        for name, value in settings.items():
            found[f"{name} in {file}"] = _input(name, value, local, "value", file)
    return found


def arguments(words: Sequence[str]) -> dict[str, str]:
    """Map options to their values, whatever their order and spelling. Positional arguments are numbered from 1."""
    found: dict[str, list[str]] = {}
    option = ""
    position = 0
    for word in words:
        awaits_value = bool(option) and not found[option] and not word.startswith("-")
        assignment = _ASSIGNMENT.fullmatch(word)
        if assignment and not awaits_value:
            found.setdefault(assignment[1], []).append(assignment[2])
            option = ""
        elif word.startswith("-") and not _NUMBER.fullmatch(word):
            option = word
            found.setdefault(option, [])
        elif option and not (found[option] and is_local(option)):  # An excused option must not hide what follows.
            found[option].append(word)
        else:
            position += 1
            found[str(position)] = [word]
    return {name: " ".join(values) or "True" for name, values in found.items()}


def _input(name: str, value: str, local: Mapping[str, Any], role: Role, file: str = "") -> Input:
    """Describe one input by its digest and role. Only a small number or a truth value is shown as it is."""
    is_float = _NUMBER.fullmatch(value) and not value.isdecimal()
    text = portable(float(value) if is_float else value)
    if text == PATH:
        role = "path"
        text = value
    elif is_local(name) or text == HARDWARE or _is_name_of_this_worker(value):
        role = "machine"
    sets = [setting for setting, its in local.items() if str(its) == value]
    shown = text if _SHOWN.fullmatch(text) else ""
    content = "" if is_local(name) else _content(value)
    return Input(
        name=name[-100:], content=content, digest=short_digest(text), shown=shown, role=role, sets=sets, file=file
    )


def _is_name_of_this_worker(value: str) -> bool:
    launch = launched()
    return launch is not None and value == launch.name


def _content(path: str) -> str:
    """Sample a file such as a checkpoint, whose weights may look like another random initialization."""
    return "" if path.lower().endswith((*SETTINGS, ".log")) else _sampled(path)


def data_files() -> dict[str, str]:
    """Sample the large files that the script has read so far, by their names. Smaller ones may be settings."""
    sizes = {}
    for path in list(files_seen().data):
        with suppress(OSError):
            sizes[path] = os.stat(path).st_size if os.path.lexists(path) and not path.endswith(".log") else 0
    paths = sorted((path for path, size in sizes.items() if size >= MIN_DATA_BYTES), key=sizes.__getitem__)
    found: dict[str, str] = {}
    for path in paths[-MAX_FILES:]:
        name = os.path.basename(path)
        found[name] = short_digest(f"{found.get(name, '')} {sizes[path]} {_sampled(path)}")
    return found


def _sampled(path: str) -> str:
    with suppress(OSError, ValueError):
        if not os.path.lexists(path):  # Any other test would count as the script's own search (`hook/lookups.py`).
            return ""
        if os.path.isfile(path) and not is_placeholder(path):
            with open(path, "rb") as file:
                size = os.path.getsize(path)
                parts = []
                for start in range(0, size, max(PART_BYTES, size // SAMPLED_PARTS)):
                    file.seek(start)
                    parts.append(file.read(PART_BYTES))
            return short_digest(b"".join(parts))
    return ""


def _settings_files() -> Iterator[tuple[str, dict[str, str]]]:
    """A file that an argument names is known by that argument, so that `a.yaml` is compared with `b.yaml`."""
    by_argument = {os.path.abspath(value): name for name, value in arguments(sys.argv[1:]).items()}
    read = [(path, content) for path, content in list(files_seen().read.items()) if is_project(path)]
    read = [(path, content) for path, content in read if Path(path).name != TRAINER_STATE]
    names: list[str] = []
    for path, content in read[:MAX_FILES]:
        if path in by_argument:
            name = f"the file of argument {by_argument[path]}"
        else:
            name = Path(path).name
        names.append(name)
        if names.count(name) > 1:
            name += f" ({names.count(name)})"
        yield name[-100:], _settings(Path(path).suffix, content)


def _settings(suffix: str, content: bytes) -> dict[str, str]:
    """Return a settings file's values by their dotted keys, or else one digest of its content."""
    yaml = getattr(sys.modules.get("yaml"), "safe_load", None)  # A script that reads YAML has imported it.
    parse: Any = {".json": json.loads, ".toml": tomllib.loads, ".yaml": yaml, ".yml": yaml}.get(suffix.lower())
    if parse is not None and content.count(b"\n") <= 10 * MAX_KEYS:
        with suppress(Exception):  # The script has its own parser, which may accept more.
            parsed = parse(content.decode(unicode_encoding(content)))
            flat = dict(_flattened(parsed)) if isinstance(parsed, dict) else {}
            if 0 < len(flat) <= MAX_KEYS:
                return flat
    return {"the content": f"#{short_digest(b' '.join(content.splitlines()))}"}


def _flattened(table: Mapping[Any, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    for key, value in table.items():
        if isinstance(value, Mapping) and 0 < len(value) <= MAX_KEYS:
            yield from _flattened(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", str(value)
