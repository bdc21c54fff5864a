"""Finds out which packages the machines need, and packs Anabranch itself for them."""

from __future__ import annotations

import hashlib
import io
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tomllib
from collections.abc import Iterator
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import InvalidVersion
from pydantic import BaseModel

import anabranch
from anabranch.commands.fleet.project import some
from anabranch.errors import UsageError

INSTALLED = "installed"
#: Describes an environment. It reads the names of the metadata folders, which takes a twentieth of parsing them.
PROBE = r"""
import json, os, platform, sys
found = {}
for entry in filter(os.path.isdir, sys.path):
    for folder in sorted(os.listdir(entry)):
        if folder.endswith((".dist-info", ".egg-info")):
            name, version = (folder.rpartition(".")[0].split("-") + [""])[:2]
            origin = os.path.join(entry, folder, "direct_url.json")
            found.setdefault(name, [version, json.load(open(origin)) if os.path.exists(origin) else {}])
markers = {"sys_platform": sys.platform, "platform_machine": platform.machine()}
print("\n" + json.dumps(dict(python=sys.executable, version=sys.version_info[:2], prefix=sys.prefix, path=sys.path,
                             packages=found, markers=markers)))
"""

_PYTHON = re.compile(r"python[\d.]*")
_LAUNCHERS = ("pathspec", "uv")  # Only the launching machine needs them.
# These belong to an operating system, an installer or a build of torch, whose own requirements then choose them.
_NOT_PORTABLE = re.compile(
    r"anabranch|pip|uv|pathspec|(pyobjc|mlx|conda|anaconda|libmamba|mkl|nvidia|cuda)[\w-]*|pywin32|menuinst|triton"
    r"|python-apt|dbus-python|pygobject"
)
_INCLUDED = re.compile(r"(-r|--requirement|-c|--constraint)[ =]*(\S+)")
_LOCAL = re.compile(
    r"(-e\s*|--editable[ =]*|\S+\s*@\s*)?([.~/]|file:)|-e\s*[\w/]+$|(-f|--find-links)[ =]*[.\w][^:]*$"
)


class Environment(BaseModel):
    """The output of `PROBE`."""

    python: str
    version: tuple[int, int]
    prefix: str
    path: list[str]
    packages: dict[str, tuple[str, dict[str, Any]]]  # the version and the `direct_url.json` of each
    markers: dict[str, str]

    def lacks(self, requirements: list[str]) -> bool:
        versions = {canonicalize_name(name): version for name, (version, _) in self.packages.items()}
        for one in map(Requirement, requirements):
            if one.marker is None or one.marker.evaluate(self.markers):
                with suppress(KeyError, InvalidVersion):
                    if one.specifier.contains(versions[canonicalize_name(one.name)], prereleases=True):
                        continue
                return True
        return False


class Packages(BaseModel):
    """What the machines install, unless the user names their environment."""

    source: str = ""  # for messages
    files: dict[str, str] = {}  # that uv reads
    version: str = ""  # of Python
    local_python: str = ""  # that would run the script alone
    paths: list[str] = []  # the project's folders from which that Python imports
    own: list[str] = []  # the requirements of Anabranch

    @property
    def is_exact(self) -> bool:
        """Whether all machines get the same versions, whenever they install them."""
        return bool(self.files) and "requirements.txt" not in self.files


def scripts_python(program: str) -> str:
    found = Path(shutil.which(program) or program).absolute()
    if _PYTHON.fullmatch(found.name) and found.exists():
        return str(found)
    is_environments = any(
        (found.parents[1] / mark).exists() for mark in ("pyvenv.cfg", "conda-meta") if found.parent.name
    )
    return str(found.with_name("python")) if is_environments else shutil.which("python") or sys.executable


def portable_program(program: str, python: str) -> str:
    """A program of the local environment, such as `.venv/bin/trl`, is found on each machine by its name."""
    if _PYTHON.fullmatch(name := Path(program).name):
        return "python"
    return name if Path(program).absolute().parent == Path(python).parent else program


def describe(python: str) -> Environment:
    try:
        said = subprocess.run([python, "-c", PROBE], capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        raise UsageError(f"{python} cannot list its packages ({type(error).__name__}): check that it runs") from None
    return Environment.model_validate(json.loads(said.splitlines()[-1]))


def choose(root: Path, here: Environment, wanted: str, *, installs: bool) -> Packages:
    """`wanted` is a requirements file, `INSTALLED`, or "" for the project's usual files."""
    packages = Packages(local_python=here.python, version="{}.{}".format(*max(here.version, (3, 11))))
    own = map(Requirement, metadata.requires("anabranch") or ())
    packages.own = [str(one) for one in own if "extra" not in str(one.marker) and one.name not in _LAUNCHERS]
    packages.paths = _import_paths(root, here)
    if not installs:
        return packages
    pins, local = _pins(root, here)
    file = root / (wanted or "requirements.txt")
    if not wanted and (root / "uv.lock").is_file() and _is_portable(root / "uv.lock"):
        packages.source, packages.files = (
            "uv.lock",
            {name: _text(root / name) for name in ("uv.lock", "pyproject.toml")},
        )
    elif wanted != INSTALLED and (wanted or file.is_file()) and (files := _requirements(file, is_named=bool(wanted))):
        packages.source, packages.files = wanted or file.name, files | {"pins.txt": pins}
    elif local:
        raise UsageError(
            f"the machines cannot install {some(local)}, which {here.python} has from a local folder. List their "
            "packages in a file for --packages, or name their own environment with --python"
        )
    elif not re.search("^torch[ =]", pins, re.MULTILINE):
        raise UsageError(
            f"{here.python} has no torch, and {root} has no uv.lock or requirements.txt that the machines can use. "
            "List their packages in a file for --packages, or name their own environment with --python"
        )
    else:
        packages.source, packages.files = here.prefix, {"pins.txt": pins}
    return packages


def _folder_of(origin: dict[str, Any]) -> Path | None:
    return Path(unquote(urlsplit(origin["url"]).path)) if "dir_info" in origin else None


def _import_paths(root: Path, here: Environment) -> list[str]:
    installed = [_folder_of(origin) for _, origin in here.packages.values()]
    folders = [Path(entry).absolute() for entry in here.path if entry]
    folders += [one / "src" if (one / "src").is_dir() else one for one in installed if one is not None]
    ours = (one for one in folders if one.is_relative_to(root) and not one.is_relative_to(here.prefix))
    return list(dict.fromkeys(str(one.relative_to(root)) for one in ours))


def _pins(root: Path, here: Environment) -> tuple[str, list[str]]:
    """Return the installed versions as requirements, and the packages that exist only in a folder of this machine."""
    pins, local = [], []
    for name, (version, origin) in sorted((canonicalize_name(name), one) for name, one in here.packages.items()):
        folder = _folder_of(origin)
        if _NOT_PORTABLE.fullmatch(name) or not version or (folder is not None and folder.is_relative_to(root)):
            continue
        if folder is not None and folder.exists():  # conda records the folders in which it has built its packages.
            local.append(str(name))
        elif vcs := origin.get("vcs_info"):
            within = f"#subdirectory={origin['subdirectory']}" if "subdirectory" in origin else ""
            pins.append(f"{name} @ {vcs['vcs']}+{origin['url']}@{vcs['commit_id']}{within}\n")
        elif origin.get("url", "").startswith("http"):
            pins.append(f"{name} @ {origin['url']}\n")
        else:
            pins.append(f"{name}=={version.partition('+')[0]}\n")  # `+cpu` names a build for this machine.
    return "".join(pins), local


def _text(file: Path) -> str:
    try:
        data = file.read_bytes()
        text = data.decode(json.detect_encoding(data))  # PowerShell writes the output of `pip freeze` as UTF-16.
    except (OSError, UnicodeError) as error:
        raise UsageError(f"{file} cannot be read ({error}): choose another file with --packages") from None
    if "\0" in text:
        raise UsageError(f"{file} is not a text file: choose another file with --packages")
    return text


def _is_portable(lock: Path) -> bool:
    try:
        sources = [one.get("source", {}) for one in tomllib.loads(_text(lock)).get("package", ())]
    except (tomllib.TOMLDecodeError, AttributeError) as error:
        raise UsageError(f"{lock} is not a lock file ({error}): `uv lock` writes it again") from None
    return all(source.get(kind, ".") == "." for source in sources for kind in ("editable", "directory", "path"))


def _requirements(file: Path, *, is_named: bool) -> dict[str, str]:
    """A cached environment would keep a local package's old code, so a file that names one is not used."""
    lines = list(_lines(file, "requirements.txt", ()))
    if local := next((line for _, line in lines if _LOCAL.match(line)), ""):
        if is_named:
            raise UsageError(f"{file}: the machines cannot install the local path in {local!r}; remove that line")
        return {}
    return {to: "".join(f"{line}\n" for its, line in lines if its == to) for to in ("requirements.txt", "limits.txt")}


def _lines(file: Path, kind: str, above: tuple[Path, ...]) -> Iterator[tuple[str, str]]:
    for line in map(str.strip, _text(file).splitlines()):
        if (included := _INCLUDED.match(line)) is None or "://" in line:
            yield kind, line
        elif (other := (file.parent / included[2]).resolve()) not in above:
            yield from _lines(other, "limits.txt" if "c" in included[1] else kind, (*above, other))


def pack_anabranch(to: Path) -> str:
    """Write this release as an archive, and return a digest of its files."""
    package, digest = Path(anabranch.__file__).parent, hashlib.sha256()
    with tarfile.open(to, "w", format=tarfile.USTAR_FORMAT) as archive:
        for folder, folders, files in os.walk(package):
            folders[:] = sorted(set(folders) - {"__pycache__"})
            for path in (Path(folder, name) for name in sorted(files)):
                entry, data = tarfile.TarInfo(str(path.relative_to(package.parent))), path.read_bytes()
                entry.size = len(data)
                archive.addfile(entry, io.BytesIO(data))
                digest.update(b"%s %d %s" % (entry.name.encode(), entry.size, data))
    return digest.hexdigest()[:16]
