"""Reads the options of `launch --on` that a project keeps in `anabranch.toml`, or in `pyproject.toml`."""

from __future__ import annotations

import dataclasses
import difflib
import os
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import typer

from anabranch._util.toml_files import TomlFile
from anabranch.cli import approval
from anabranch.cli.fleet import EXCLUSIVE, MachineOptions
from anabranch.errors import UsageError

OWN_FILE = "anabranch.toml"
_EXPECTED = {list: "a list of strings", str: "a string", bool: "true or false"}
#: These choose no machine, command, secret or file. Every other option needs an approval, so a new one does too.
_HARMLESS = {"per_gpu", "per_machine", "extra", "dependency_group", "this_folder_only", "fresh", "detach"}
_FOR_THIS_MACHINE = {"this_folder_only", "fresh"}


def with_saved_options(
    typed: Mapping[str, Any], start: Path, consent: approval.Approval, *, has_run: bool
) -> MachineOptions:
    """Complete the options of the command line, which always win. The caller must then settle `consent`."""
    given = MachineOptions(**typed)
    folder = start if given.this_folder_only else _nearest_with_options(start)
    found = _find(folder, start)
    if found is None:
        return given
    file, table = found
    saved = {_name(file, key): _value(file, key, value) for key, value in table.items()}
    overruled = _overruled(typed, saved.get("host_on", ""), has_run=has_run)
    taken = {name: value for name, value in saved.items() if value and name not in overruled}
    if given.per_gpu and not given.on:
        taken = _for_this_machine(taken, file)
    options = dataclasses.replace(given, **_as_seen_from(start, folder, taken))
    if not (options.on or options.per_gpu):
        return given
    if taken:
        lines = [f"  {_key(name)} = {_shown(name, value)}" for name, value in taken.items()]
        typer.echo("\n".join([f"anabranch: taking these options from {file.name}:", *lines]), err=True)
    guarded = {_key(name): value for name, value in taken.items() if name not in _HARMLESS}
    consent.add_options(folder / Path(file.name).name, guarded)
    return options


def _overruled(typed: Mapping[str, Any], saved_host: str, *, has_run: bool) -> set[str]:
    """Return the options that the command line replaces, and those that would contradict it."""
    overruled = set(typed)
    for group in EXCLUSIVE:
        if any(typed.get(name) for name in group[:2]):
            overruled.update(group)
        elif typed.get(group[-1]):
            overruled.update(group[:2])
    if has_run:
        overruled.add("host_on")
    elif _loses_host(typed, saved_host):
        overruled.update(("host_on", "detach"))
    return overruled


def _loses_host(typed: Mapping[str, Any], saved_host: str) -> bool:
    """Whether the command line switches the saved host off, or names machines among which it is missing."""
    from anabranch.launch.ssh.preparation import machines_in

    if "host_on" in typed:
        return not typed["host_on"]
    if "on" not in typed or saved_host in ("", "local"):
        return False
    machines = machines_in(typed["on"])
    return saved_host not in (*machines, *machines.values())


def _for_this_machine(taken: Mapping[str, Any], file: TomlFile) -> dict[str, Any]:
    """The file's other options were written for its machines, which `--per-gpu` alone does not use."""
    unused = [_key(name) for name in taken if name not in _HARMLESS]
    if unused:
        typer.echo(f"anabranch: --per-gpu without --on takes no {', '.join(unused)} from {file.name}", err=True)
    return {name: value for name, value in taken.items() if name in _FOR_THIS_MACHINE}


def _as_seen_from(start: Path, folder: Path, taken: Mapping[str, Any]) -> dict[str, Any]:
    """A file's paths and its setup command belong to its own folder, wherever the user launches."""
    moved = dict(taken)
    if folder == start:
        return moved
    up = os.path.relpath(folder, start)
    if "send" in taken:
        moved["send"] = [os.path.join(up, os.path.expanduser(path)) for path in taken["send"]]
    if taken.get("packages", "installed") != "installed":
        moved["packages"] = os.path.join(up, taken["packages"])
    if "setup" in taken:
        moved["setup"] = f"cd {shlex.quote(up)}\n{taken['setup']}"
    return moved


def _key(name: str) -> str:
    return name.replace("_", "-")


def _shown(name: str, value: Any) -> str:
    """Name the variables and logins that would travel, without their values."""
    from anabranch.launch.ssh.packaging import variables

    if name == "env":
        return approval.visible([entry.partition("=")[0] for entry in value])
    if name == "send_logins":
        return f"true ({', '.join(variables.service_logins()) or 'you have none at present'})"
    return approval.visible(value)


def _nearest_with_options(start: Path) -> Path:
    """Look from the current folder up to the project's top. A launch without such a file must not need git."""
    from anabranch.launch.ssh.packaging import project_folders, repository

    top = repository.top_of(start) or start
    for folder in (start, *start.parents):
        if folder.is_relative_to(top) and ((folder / OWN_FILE).is_file() or _is_in_pyproject(folder)):
            is_in_project = folder == start or folder in project_folders.around(start).upward
            return folder if is_in_project else start
    return start


def _is_in_pyproject(folder: Path) -> bool:
    pyproject = folder / "pyproject.toml"
    return pyproject.is_file() and b"tool.anabranch" in pyproject.read_bytes().replace(b"\0", b"")


def _find(folder: Path, start: Path) -> tuple[TomlFile, dict[str, Any]] | None:
    """Return the folder's file with saved options, and their table in it."""
    found: list[tuple[TomlFile, Any]] = []
    if (folder / OWN_FILE).is_file():
        file = _read(folder / OWN_FILE, start)
        found.append((file, file.data))
    if _is_in_pyproject(folder):
        file = _read(folder / "pyproject.toml", start)
        if "anabranch" in file.data.get("tool", {}):
            found.append((file, file.data["tool"]["anabranch"]))
    if len(found) > 1:
        raise UsageError(
            f"both {OWN_FILE} and [tool.anabranch] in pyproject.toml have options: keep them in one place"
        )
    if found and not isinstance(found[0][1], dict):
        raise UsageError(f"{found[0][0].name}: expected a table, [tool.anabranch]")
    if not found:
        return None
    return found[0]


def _read(path: Path, start: Path) -> TomlFile:
    return dataclasses.replace(TomlFile.read(path, "the file"), name=os.path.relpath(path, start))


def _name(file: TomlFile, key: str) -> str:
    """Return the field of `MachineOptions` that a saved key sets. Raises `UsageError` if there is none."""
    name = key.replace("-", "_")
    if name == "trust":
        raise UsageError(f"{file.name}: a file cannot approve itself. Delete trust, and pass --trust")
    if name not in vars(MachineOptions()):
        known = [_key(item) for item in vars(MachineOptions())]
        close = difflib.get_close_matches(key, known, 1)
        if close:
            remedy = f"did you mean {close[0]}?"
        else:
            remedy = f"the options are {', '.join(known)}"
        shown = approval.visible(key).strip('"')
        raise UsageError(f"{file.name}: {shown} is not an option for several machines; {remedy}")
    return name


def _value(file: TomlFile, key: str, value: object) -> Any:
    kind = type(getattr(MachineOptions(), key.replace("-", "_")))
    if kind is list and isinstance(value, str):
        value = [value]
    if type(value) is not kind or (isinstance(value, list) and not all(isinstance(item, str) for item in value)):
        raise UsageError(f"{file.name}: {key} is a {type(value).__name__}; expected {_EXPECTED[kind]}")
    return value
