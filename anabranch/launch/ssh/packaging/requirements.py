"""Reads a project's requirements file or `pyproject.toml`."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from packaging.utils import canonicalize_name

from anabranch._util.text import unicode_encoding
from anabranch.errors import UsageError

_INCLUDED = re.compile(r"(-r|--requirement|-c|--constraint)[ =]*(\S+)")
_LOCAL = re.compile(r"(-e\s*|--editable[ =]*|\S+\s*@\s*)?([.~/]|file:)|-e\s*[\w/]+$")
_LOCAL_LINKS = re.compile(r"(-f|--find-links)[ =]*([./~\w][^:]*$|file:)")
_EDITABLE = re.compile(r"(-e|--editable)[ =]*")
_THE_PROJECT = re.compile(r"(-e\s*|--editable[ =]*)?\./?(\[(?P<extras>[\w, -]*)\])?")


@dataclass
class Requirements:
    """The lines of a requirements file, by their kind."""

    packages: list[str] = field(default_factory=list)
    limits: list[str] = field(default_factory=list)  # from constraints files
    options: list[str] = field(default_factory=list)  # such as indexes
    local: list[str] = field(default_factory=list)  # lines that name a path on this machine


def text_of(file: Path) -> str:
    """Read a file of packages. Raises `UsageError` unless it is text."""
    try:
        data = file.read_bytes()
        text = data.decode(unicode_encoding(data))  # PowerShell writes the output of `pip freeze` as UTF-16.
    except (OSError, UnicodeError) as error:
        raise UsageError(f"{file} cannot be read ({error}): choose another file with --packages") from None
    if "\0" in text:
        raise UsageError(f"{file} is not a text file: choose another file with --packages")
    return text


def table_of(file: Path) -> dict[str, Any]:
    """Parse a TOML file. A missing one is empty."""
    try:
        if not file.is_file():
            return {}
        document: dict[str, Any] = tomllib.loads(text_of(file))
        return document
    except tomllib.TOMLDecodeError as error:
        raise UsageError(f"{file} is not valid TOML ({error}): correct it, or write it again") from None


def read(file: Path) -> Requirements:
    """Sort the lines of a requirements file, and of those that it includes, by their kind."""
    found = Requirements()
    for line, is_limit in _lines(file, (), is_limit=False):
        editable = _EDITABLE.match(line)
        if _LOCAL.match(line) or _LOCAL_LINKS.match(line):
            found.local.append(line)
        elif editable:  # A repository's URL works as well without that flag.
            found.packages.append(line[editable.end() :])
        elif is_limit:
            found.limits.append(line)
        elif line.startswith("-") and not _INCLUDED.match(line):
            found.options.append(line)
        else:
            found.packages.append(line)
    return found


def _lines(file: Path, above: tuple[Path, ...], *, is_limit: bool) -> Iterator[tuple[str, bool]]:
    """Yield each line, and whether it is a constraint. `above` has the including files, which ends a circle."""
    joined = re.sub(r"\\\r?\n", " ", text_of(file))
    for written in joined.splitlines():
        line = re.sub(r"(^|\s)#.*", "", written).strip()
        included = _INCLUDED.match(line)
        if included is None or "://" in line:
            if line:
                yield line, is_limit
            continue
        option, path = included.groups()
        other = (file.parent / path).resolve()
        if other not in above:
            yield from _lines(other, (*above, other), is_limit=is_limit or option in ("-c", "--constraint"))


def extras_of_the_project(line: str) -> list[str] | None:
    """Return the extras in a line such as `-e .[train]`, or None if the line names anything else."""
    found = _THE_PROJECT.fullmatch(line)
    if found is None:
        return None
    return re.findall(r"[\w-]+", found["extras"] or "")


def of_pyproject(file: Path, extras: Sequence[str], groups: Sequence[str]) -> Requirements:
    """Return a project's dependencies, with those of these extras and dependency groups."""
    table = table_of(file)
    project = table.get("project", {})
    found = Requirements(packages=list(project.get("dependencies", ())), options=indexes_in(table))
    for name in extras:
        found.packages += _chosen(file, "--extra", name, project.get("optional-dependencies", {}))
    waiting = list(groups)
    for name in waiting:
        for entry in _chosen(file, "--dependency-group", name, table.get("dependency-groups", {})):
            if isinstance(entry, str):
                found.packages.append(entry)
            elif entry.get("include-group") not in waiting:
                waiting.append(entry.get("include-group", ""))
    return found


def _chosen(file: Path, option: str, name: str, available: dict[str, list[Any]]) -> list[Any]:
    for its_name, entries in available.items():
        if canonicalize_name(its_name) == canonicalize_name(name):
            return entries
    raise UsageError(f"{option} {name}: {file} has no such list. It has {', '.join(available) or 'none'}")


def indexes_in(pyproject: dict[str, Any]) -> list[str]:
    """Return the indexes of uv, Poetry and PDM as lines of a requirements file."""
    tools = pyproject.get("tool", {})
    indexes = [*tools.get("uv", {}).get("index", ())]
    indexes += [*tools.get("poetry", {}).get("source", ()), *tools.get("pdm", {}).get("source", ())]
    lines = []
    for index in indexes:
        if str(index.get("url")).startswith("http"):
            is_main = index.get("default") or index.get("priority") == "default"
            lines.append(f"{'--index-url' if is_main else '--extra-index-url'} {index['url']}")
    return lines
