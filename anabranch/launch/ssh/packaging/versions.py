"""Checks before any installation that the script would get a Python, torch and trainer that Anabranch can use."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress

from packaging.requirements import InvalidRequirement, Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name
from packaging.version import InvalidVersion, Version

from anabranch._version import OLDEST_PYTHON, OLDEST_TORCH
from anabranch.errors import UsageError
from anabranch.frontends.trainers.supported import SUPPORTED
from anabranch.launch.ssh.packaging.local_environment import PythonEnvironment
from anabranch.launch.ssh.packaging.packages import Packages

Floors = Mapping[str, tuple[int, int]]  # the oldest usable release of each package

#: Each release of these requires one release of torch.
_TIED_TO_TORCH = {"torchaudio": OLDEST_TORCH, "torchvision": (0, OLDEST_TORCH[1] + 15)}
_WHEEL = re.compile(r"([\w.]+)-(\d[\w.]*)[^/]*\.whl")


def floors_for(trainers: Collection[str], setup: str) -> dict[str, tuple[int, int]]:
    """Return the floors of torch and of these packages, apart from those that the setup command may replace."""
    floors = {"torch": OLDEST_TORCH}
    for name in sorted(trainers):
        floors[name] = SUPPORTED[name.removeprefix("pytorch-")].oldest
    installed_later = set(map(canonicalize_name, re.findall(r"[\w-]+", setup.partition("install")[2])))
    return {name: floor for name, floor in floors.items() if name not in installed_later}


def problem_of(environment: PythonEnvironment, floors: Floors) -> str:
    """Name a package of an environment that is too old, or return ""."""
    versions = environment.versions()
    for name, floor in floors.items():
        if _is_older(versions.get(name, ""), floor):
            return f"{environment.python} has {name} {versions[name]}, and {_need(name, floor)}"
    return ""


def check_environment(environment: PythonEnvironment, floors: Floors, *, allows_newer_python: bool) -> None:
    """Check the local environment, in which the script runs, or which the machines copy."""
    if environment.version < OLDEST_PYTHON and not allows_newer_python:
        raise UsageError(
            f"{environment.python} is Python {_text(environment.version)}, and {_need('Python', OLDEST_PYTHON)}. "
            "Create the script's environment with a newer Python. For other machines, `--packages installed` tries "
            f"your packages on Python {_text(OLDEST_PYTHON)}"
        )
    problem = problem_of(environment, floors)
    if problem:
        raise UsageError(
            f"{problem}. Upgrade it there. For other machines, you can also list newer versions in a file for "
            "--packages, or name their own environment with --python or --conda"
        )


def check_lists(packages: Packages) -> None:
    """Check what the machines would install from a lock or from requirements."""
    if "uv.lock" in packages.files:
        _check_lock(packages.files["uv.lock"], packages.floors)
        return
    floors = dict(packages.floors)
    if "torch" in floors:
        floors |= _TIED_TO_TORCH
    wanted = list(_requirements(packages.files["requirements.txt"], packages.version))
    limits = list(_requirements(packages.files["limits.txt"], packages.version))
    for name, floor in floors.items():
        if name in _TIED_TO_TORCH and name not in dict(wanted):
            continue
        allowed = SpecifierSet(
            ",".join(str(specifier) for its_name, specifier in wanted + limits if its_name == name)
        )
        remedy = f"Write {name}>={_text(floor)} there, or choose another file with --packages"
        if not _allows_from(allowed, floor):
            raise UsageError(f"{packages.source} asks for {name}{allowed}, and {_need(name, floor)}. {remedy}")
        local = packages.expected.get(name, "")
        if name not in _TIED_TO_TORCH and _is_older(local, floor) and allowed.contains(local, prereleases=True):
            raise UsageError(
                f"the machines would get your {name} {local}, which {packages.source} allows, and "
                f"{_need(name, floor)}. {remedy}"
            )


def _check_lock(text: str, floors: Floors) -> None:
    """A lock may have several versions, for different platforms. The machine checks the one that it gets."""
    lock = tomllib.loads(text)
    pythons = lock.get("requires-python", "")
    if not _allows_from(SpecifierSet(pythons), OLDEST_PYTHON):
        raise UsageError(
            f"uv.lock is for Python {pythons}, and {_need('Python', OLDEST_PYTHON)}. Change requires-python in "
            "pyproject.toml, and run `uv lock`"
        )
    for name, floor in floors.items():
        locked = [package.get("version", "") for package in lock.get("package", []) if package.get("name") == name]
        if locked and all(_is_older(version, floor) for version in locked):
            raise UsageError(
                f"uv.lock has {name} {', '.join(locked)}, and {_need(name, floor)}. Run "
                f"`uv add '{name}>={_text(floor)}'`, or choose another file with --packages"
            )


def _requirements(text: str, python: str) -> Iterator[tuple[str, SpecifierSet]]:
    """Yield the requirements that apply on Linux. The address of a wheel stands for its version."""
    markers = {"sys_platform": "linux", "platform_system": "Linux", "os_name": "posix", "platform_machine": "x86_64"}
    markers |= {"python_version": python, "python_full_version": f"{python}.0"}
    for line in text.splitlines():
        written = line.partition(" --")[0]
        wheel = _WHEEL.search(written)
        if wheel:
            written = f"{wheel[1]}=={wheel[2]}{''.join(written.partition(';')[1:])}"
        with suppress(InvalidRequirement):  # uv reports that line.
            requirement = Requirement(written)
            if requirement.marker is None or requirement.marker.evaluate(markers):
                yield canonicalize_name(requirement.name), requirement.specifier


def _allows_from(allowed: SpecifierSet, floor: tuple[int, int]) -> bool:
    """Whether any release from the floor on is allowed. If one is, so is one at or just above a bound."""
    candidates = [_text(floor), "9999"]
    for specifier in allowed:
        bound = specifier.version.removesuffix(".*")
        with suppress(InvalidVersion):
            candidates += [bound, f"{Version(bound).base_version}.0.1"]
    return any(not _is_older(one, floor) and allowed.contains(one, prereleases=True) for one in candidates)


def _is_older(version: str, floor: tuple[int, int]) -> bool:
    """An unknown version passes, and so does a preview of the floor, as in NVIDIA's containers."""
    with suppress(InvalidVersion):
        return (*Version(version).release, 0)[:2] < floor
    return False


def _need(name: str, floor: tuple[int, int]) -> str:
    if name in _TIED_TO_TORCH:
        return f"Anabranch needs torch {_text(OLDEST_TORCH)} or newer, which goes with {name} {_text(floor)}"
    return f"Anabranch needs {name} {_text(floor)} or newer"


def _text(version: tuple[int, int]) -> str:
    return "{}.{}".format(*version)
