"""Describes a Python environment, and finds the one in which the user's command would run on this machine."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import InvalidVersion
from pydantic import BaseModel

from anabranch._util.system import IS_WINDOWS, processes
from anabranch.errors import UsageError
from anabranch.hook.file_stamps import is_environment
from anabranch.launch.ssh.packaging.project_folders import ProjectFolders
from anabranch.launch.ssh.remote import runners

#: Describes an environment. It reads the names of the metadata folders, which takes a twentieth of parsing them.
PROBE = r"""
import json, os, platform, sys, sysconfig
found, folders = {}, {}
for entry in filter(os.path.isdir, sys.path):
    for folder in sorted(os.listdir(entry)):
        if folder.endswith((".dist-info", ".egg-info")):
            name, version = (folder.rpartition(".")[0].split("-") + [""])[:2]
            origin = os.path.join(entry, folder, "direct_url.json")
            found.setdefault(name, [version, json.load(open(origin)) if os.path.exists(origin) else {}])
            folders.setdefault(name, os.path.join(entry, folder))
markers = {"sys_platform": sys.platform, "platform_machine": platform.machine(), "platform_system": platform.system(),
           "python_version": "%d.%d" % sys.version_info[:2], "python_full_version": "%d.%d.%d" % sys.version_info[:3]}
has_headers = os.path.exists(os.path.join(sysconfig.get_path("include"), "Python.h"))
print("\n" + json.dumps(dict(python=sys.executable, version=sys.version_info[:2], prefix=sys.prefix, path=sys.path,
                             packages=found, metadata_folders=folders, markers=markers, has_headers=has_headers)))
"""

_PYTHON = re.compile(r"python[\d.]*|(?i:(python[\d.]*|py)\.exe)")
_INTERPRETER = "Scripts/python.exe" if IS_WINDOWS else "bin/python"  # within a virtual environment
_USUAL_ENVIRONMENTS = (".venv", "venv", "env", ".env")
_ACTIVATES = re.compile(r"(?:conda|mamba|source)\s+activate\s+([\w./-]+)")
_SOURCES = re.compile(r"((?:~|\$\{?\w+\}?|\b[A-Za-z]:)?[\w./-]*)/(?:bin|[Ss]cripts)/(?:activate|python)")
_RUNS = re.compile(rf"\b(?:{'|'.join(runners.TOOLS)})\s+run\b[^\n;&|$]*")
_WRAPPER_BYTES = 1 << 18


class PythonEnvironment(BaseModel):
    """A Python environment's interpreter and installed packages, as the script `PROBE` reports them."""

    python: str
    version: tuple[int, int]
    prefix: str
    path: list[str]
    packages: dict[str, tuple[str, dict[str, Any]]]  # the version and the `direct_url.json` of each
    metadata_folders: dict[str, str] = {}
    markers: dict[str, str]
    has_headers: bool = True

    def versions(self) -> dict[str, str]:
        """Return the version of each package, by its normalized name."""
        versions: dict[str, str] = {}
        for name, (version, _) in self.packages.items():  # Of two spellings, the first on the path is imported.
            versions.setdefault(canonicalize_name(name), version)
        return versions

    def lacks(self, requirements: list[str]) -> bool:
        """Whether any of the requirements applies here and is not met."""
        versions = self.versions()
        for requirement in map(Requirement, requirements):
            if requirement.marker is None or requirement.marker.evaluate(self.markers):
                with suppress(KeyError, InvalidVersion):
                    if requirement.specifier.contains(
                        versions[canonicalize_name(requirement.name)], prereleases=True
                    ):
                        continue
                return True
        return False

    def source_folder(self, name: str) -> Path | None:
        """Return the folder from which a package was installed, if that still exists."""
        version, origin = self.packages[name]
        if "dir_info" in origin:
            folder = Path(unquote(urlsplit(origin["url"]).path))
            return folder.resolve() if folder.exists() else None  # conda records the folders of its own builds.
        if not version and name in self.metadata_folders:  # `setup.py develop` leaves its metadata with the code.
            folder = Path(self.metadata_folders[name]).resolve().parent
            if folder.name.endswith("-packages"):
                return None
            return folder
        return None


def find(folders: ProjectFolders, command: Sequence[str], variables: Mapping[str, str]) -> PythonEnvironment:
    """Describe the environment in which the command would run.

    `variables` are those that the command sets for itself, such as PYTHONPATH.
    """
    run = runners.split(list(command))
    if run is not None and shutil.which(run.tool[0]):
        return describe(_python_of_tool(run), variables)
    program = command[0] if run is None else run.program[0]
    own_python = _python_beside(program)
    if own_python and run is None:
        return describe([own_python], variables)
    for words in _named_by_wrapper(folders, command):
        with suppress(UsageError):
            found = describe(words, variables)
            if "torch" in found.versions():
                return found
    return describe([shutil.which("python") or shutil.which("python3") or sys.executable], variables)


def describe(python: Sequence[str], variables: Mapping[str, str]) -> PythonEnvironment:
    """Run `PROBE`. `python` is a command that starts an interpreter."""
    try:
        done = subprocess.run(
            [*python, "-c", PROBE], capture_output=True, stdin=subprocess.DEVNULL, env={**os.environ, **variables}
        )
        reason = " ".join(done.stderr.decode(errors="replace").split())[-300:]
    except OSError as error:
        reason = error.strerror or ""
    else:
        for line in reversed(done.stdout.splitlines()):
            with suppress(ValueError):
                return PythonEnvironment.model_validate(json.loads(line))
    raise UsageError(f"`{shlex.join(python)}` cannot list its packages ({reason}): check that it runs here")


def portable_program(program: str, python: str) -> str:
    """A program of the local environment, such as `.venv/bin/trl`, is found on each machine by its name."""
    name = Path(program).name
    if _PYTHON.fullmatch(name):
        return "python"
    if name in runners.TOOLS or Path(program).absolute().parent == Path(python).parent:
        return name
    return program


def wrapper_text(start: Path, command: Sequence[str]) -> str:
    """Return the command, followed by the shell scripts or the Makefile that it runs."""
    names = [word for word in command if word.endswith((".sh", ".bash", ".zsh", ".slurm", ".bat", ".cmd", ".ps1"))]
    if Path(command[0]).name == "make":
        names += ["Makefile", "makefile"]
    elif "/" in command[0]:
        names.append(command[0])
    texts = [" ".join(command)]
    for name in dict.fromkeys(names):
        with suppress(OSError, ValueError), (start / name).open(encoding="utf-8") as file:
            texts.append(re.sub(r"(?m)^\s*#.*", "", file.read(_WRAPPER_BYTES)))
    return "\n".join(texts)


def environments_in(start: Path, text: str) -> list[Path]:
    """Return the existing environments that a wrapper names. Its own variables are taken to mean `start`."""
    folders = []
    if IS_WINDOWS:
        text = text.replace("%~dp0", "./").replace("\\", "/")
    for written in _SOURCES.findall(text):
        path = re.sub(r"^\$\{?\w+\}?", ".", re.sub(r"^\$\{?HOME\b\}?", "~", written))
        folders.append(Path(os.path.normpath(start / os.path.expanduser(path))))
    return [folder for folder in dict.fromkeys(folders) if is_environment(folder)]


def _python_beside(program: str) -> str:
    """Return the interpreter if the program is one, or belongs to an environment. Otherwise return ""."""
    found = Path(shutil.which(processes.find_program(program)) or program).absolute()
    if _PYTHON.fullmatch(found.name) and found.exists():
        return str(found)
    if found.parent.name and is_environment(found.parents[1]):
        # An environment of conda on Windows has the interpreter above its other programs.
        for python in (found.with_name("python"), found.with_name("python.exe"), found.parents[1] / "python.exe"):
            if python.exists():
                return str(python)
    return ""


def _python_of_tool(run: runners.ToolRun) -> list[str]:
    """Ask the tool itself. A script with inline dependencies gets an environment of its own from uv."""
    if run.option("--env-file"):
        raise UsageError("the file of --env-file stays on this machine: export its variables, and pass them by --env")
    if run.program[0] == "python" and len(run.program) > 1:
        script = run.program[1]
    else:
        script = ""
    with suppress(OSError, subprocess.CalledProcessError):
        if Path(run.tool[0]).name == "uv" and b"# /// script" in Path(script).read_bytes():
            subprocess.run([run.tool[0], "sync", "--quiet", "--script", script], check=True)
            return [subprocess.check_output([run.tool[0], "python", "find", "--script", script], text=True).strip()]
    return [*run.tool, "python"]


def _named_by_wrapper(folders: ProjectFolders, command: Sequence[str]) -> list[list[str]]:
    """Return commands for the interpreters that a wrapper may activate, the most likely first."""
    text = wrapper_text(folders.start, command)
    candidates = []
    for folder in environments_in(folders.start, text):
        candidates.append([str(folder / _INTERPRETER)])
    for line in _RUNS.findall(text):
        run = runners.split([*line.split(), "python"])
        if run is not None and not run.option("--env-file"):
            candidates.append([*run.tool, "python"])
    for name in _ACTIVATES.findall(text):
        for tool in filter(None, [os.environ.get("CONDA_EXE"), os.environ.get("MAMBA_EXE"), *runners.CONDAS]):
            candidates.append([tool, "run", "-p" if "/" in name else "-n", name, "python"])
    if not (os.environ.get("VIRTUAL_ENV") or os.environ.get("CONDA_PREFIX")):
        for folder in folders.upward:
            candidates += [[str(folder / name / _INTERPRETER)] for name in _USUAL_ENVIRONMENTS if name in text]
    distinct = dict.fromkeys(tuple(words) for words in candidates)
    return [list(words) for words in distinct if shutil.which(words[0])]
