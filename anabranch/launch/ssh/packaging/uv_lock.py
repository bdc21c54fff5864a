"""Reads a `uv.lock`, and finds the extras and groups with which the user has installed it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from packaging.markers import Marker
from packaging.utils import canonicalize_name

from anabranch.errors import UsageError
from anabranch.launch.ssh.packaging.local_environment import PythonEnvironment
from anabranch.launch.ssh.packaging.requirements import table_of

_Dependency = Mapping[str, Any]


class UvLock:
    """A project's `uv.lock`."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._table = table_of(file)
        self._packages: list[dict[str, Any]] = self._table.get("package", [])
        if not isinstance(self._packages, list) or not all(isinstance(package, dict) for package in self._packages):
            raise UsageError(f"{file} is not a lock file: `uv lock` writes it again")
        projects = [package for package in self._packages if "." in package.get("source", {}).values()]
        self._project = projects[0] if projects else {}
        self.extras: dict[str, list[_Dependency]] = self._project.get("optional-dependencies", {})
        self.groups: dict[str, list[_Dependency]] = self._project.get("dev-dependencies", {})
        self.requires_python: str = self._table.get("requires-python", "")

    @property
    def is_portable(self) -> bool:
        """Whether it needs no folder but the project itself."""
        sources = [package.get("source", {}) for package in self._packages]
        return all(source.get(kind, ".") == "." for source in sources for kind in ("editable", "directory", "path"))

    @property
    def has_torch(self) -> bool:
        """A lock without torch describes only the project's tools or tests."""
        return any(package.get("name") == "torch" for package in self._packages)

    def is_installed_in(self, local_env: PythonEnvironment) -> bool:
        """Whether the environment has the project's direct dependencies."""
        return _are_installed(self._project.get("dependencies", ()), local_env)

    def check(self, option: str, names: Sequence[str], available: Mapping[str, Any]) -> list[str]:
        """Return the normalized names of extras or groups. Raises `UsageError` for one that the lock lacks."""
        for name in names:
            if canonicalize_name(name) not in available:
                choices = ", ".join(available) or "none"
                raise UsageError(f"{option} {name}: {self._file} has no such list. It has {choices}")
        return [canonicalize_name(name) for name in names]

    def installed(
        self, lists: Mapping[str, list[_Dependency]], local_env: PythonEnvironment, chosen: list[str]
    ) -> list[str]:
        """Add to the `chosen` extras or groups those that are installed here, and conflict with none before them."""
        names = list(chosen)
        # On a Mac, the extras for the CPU and for CUDA may have the same torch.
        for name in sorted(lists, key=lambda name: "cpu" in name):
            if name in names or not _applicable(lists[name], local_env) or self._conflicts(name, names):
                continue
            if _are_installed(lists[name], local_env) and _have_their_builds(lists[name], local_env):
                names.append(name)
        return names

    def _conflicts(self, name: str, others: Sequence[str]) -> bool:
        for conflict in self._table.get("conflicts", ()):
            names = {entry.get("extra") or entry.get("group") for entry in conflict}
            if name in names and not names.isdisjoint(others):
                return True
        return False

    def includes_torch(self, extras: Iterable[str], groups: Iterable[str]) -> bool:
        """Whether installing these extras and groups brings torch along."""
        waiting = list(self._project.get("dependencies", ()))
        for name in extras:
            waiting += self.extras.get(name, [])
        for name in groups:
            waiting += self.groups.get(name, [])
        seen = set()
        for dependency in waiting:
            key = (dependency["name"], *dependency.get("extra", ()))
            if key in seen:
                continue
            seen.add(key)
            for package in self._packages:
                if package.get("name") != dependency["name"]:
                    continue
                waiting += package.get("dependencies", [])
                for extra in dependency.get("extra", ()):
                    waiting += package.get("optional-dependencies", {}).get(extra, [])
        return any(key[0] == "torch" for key in seen)


def _applicable(dependencies: Iterable[_Dependency], local_env: PythonEnvironment) -> list[_Dependency]:
    found = []
    for dependency in dependencies:
        with suppress(ValueError):  # uv's own markers for conflicts are not standard.
            if "marker" in dependency and not Marker(dependency["marker"]).evaluate(local_env.markers):
                continue
        found.append(dependency)
    return found


def _are_installed(dependencies: Iterable[_Dependency], local_env: PythonEnvironment) -> bool:
    versions = local_env.versions()
    return all(dependency["name"] in versions for dependency in _applicable(dependencies, local_env))


def _have_their_builds(dependencies: Iterable[_Dependency], local_env: PythonEnvironment) -> bool:
    """A dependency has a version only if the lock has several, such as 2.9.0+cpu and 2.9.0+cu128."""
    versions = local_env.versions()
    applicable = _applicable(dependencies, local_env)
    matching = {
        dependency["name"]
        for dependency in applicable
        if dependency.get("version") in (None, versions[dependency["name"]])
    }
    return matching == {dependency["name"] for dependency in applicable}
