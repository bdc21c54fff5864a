"""Reads the options of `launch --on` that a project keeps in `anabranch.toml`, or in `pyproject.toml`."""

from __future__ import annotations

import dataclasses
import difflib
from pathlib import Path
from typing import Any

import typer

from anabranch._util.toml_files import TomlFile
from anabranch.cli.fleet import EXCLUSIVE, MachineOptions
from anabranch.errors import UsageError

OWN_FILE = "anabranch.toml"
_IN_PYPROJECT = ("tool", "anabranch")
_EXPECTED = {list: "a list of strings", str: "a string", bool: "true or false"}
_OF_OWN_HOST = ("host_on",)


def with_saved_options(given: MachineOptions, root: Path, *, has_run: bool) -> MachineOptions:
    """An option on the command line replaces the saved one, and those that would contradict it."""
    found = _find(root)
    if found is None:
        return given
    file, prefix, table = found
    saved = {_name(file, prefix, key): _value(file, prefix, key, value) for key, value in table.items()}
    overruled = {name for name, value in vars(given).items() if value}
    for group in EXCLUSIVE:
        if any(getattr(given, name) for name in group[:2]):
            overruled.update(group)
        elif getattr(given, group[-1]):
            overruled.update(group[:2])
    if has_run:
        overruled.update(_OF_OWN_HOST)
    taken = {name: value for name, value in saved.items() if value and name not in overruled}
    options = dataclasses.replace(given, **taken)
    if not (options.on or options.per_gpu):
        return given
    if taken:
        keys = ", ".join(name.replace("_", "-") for name in taken)
        typer.echo(f"anabranch: taking {keys} from {file.name}", err=True)
    return options


def _find(root: Path) -> tuple[TomlFile, tuple[str, ...], dict[str, Any]] | None:
    """Return the file, the keys that lead to the table, and that table."""
    found: list[tuple[TomlFile, tuple[str, ...], Any]] = []
    if (root / OWN_FILE).is_file():
        file = _read(root / OWN_FILE)
        found.append((file, (), file.data))
    pyproject = root / "pyproject.toml"
    if pyproject.is_file() and b"tool.anabranch" in pyproject.read_bytes().replace(b"\0", b""):
        file = _read(pyproject)
        if "anabranch" in file.data.get("tool", {}):
            found.append((file, _IN_PYPROJECT, file.data["tool"]["anabranch"]))
    if len(found) > 1:
        raise UsageError(
            f"both {OWN_FILE} and [tool.anabranch] in pyproject.toml have options: keep them in one place"
        )
    if found and not isinstance(found[0][2], dict):
        raise UsageError(f"{found[0][0].place(_IN_PYPROJECT)}: expected a table, [tool.anabranch]")
    if not found:
        return None
    return found[0]


def _read(path: Path) -> TomlFile:
    return dataclasses.replace(TomlFile.read(path, "the file"), name=path.name)


def _name(file: TomlFile, prefix: tuple[str, ...], key: str) -> str:
    name = key.replace("-", "_")
    if name not in vars(MachineOptions()):
        known = [item.replace("_", "-") for item in vars(MachineOptions())]
        close = difflib.get_close_matches(key, known, 1)
        if close:
            remedy = f"did you mean {close[0]}?"
        else:
            remedy = f"the options are {', '.join(known)}"
        raise UsageError(f"{file.place([*prefix, key])}: {key} is not an option for several machines; {remedy}")
    return name


def _value(file: TomlFile, prefix: tuple[str, ...], key: str, value: object) -> Any:
    kind = type(getattr(MachineOptions(), key.replace("-", "_")))
    if kind is list and isinstance(value, str):
        value = [value]
    if type(value) is not kind or (isinstance(value, list) and not all(isinstance(item, str) for item in value)):
        raise UsageError(
            f"{file.place([*prefix, key])}: {key} is a {type(value).__name__}; expected {_EXPECTED[kind]}"
        )
    return value
