"""Installs packages with uv, into the environment that runs this program or beside it.

It works in the current folder, which has `request.json`. The usual case is one
command. Only if that fails are the packages that have wheels found and installed first, and the others tried one by
one. The launcher then compares the environment with its own, and reports what differs.
"""

from __future__ import annotations

import itertools
import json
import os
import re
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from anabranch.launch.ssh.remote import foreign_output, gpu_probe, pip_settings, torch_builds

#: Packages such as flash-attn import these in `setup.py`, without declaring them.
BUILD_TOOLS = ("setuptools", "wheel", "packaging", "psutil", "ninja")
_NAME = re.compile(r"([A-Za-z0-9][\w.-]*)\s*(?:$|[\[<>=!~;@( ])")
_NEVER = "python_version < '0'"  # An override with this marker removes a package from the resolution.
_LIST = """
import importlib.metadata, json
print(json.dumps([(one.name or "", one.version or "") for one in importlib.metadata.distributions()]))
"""
# uv compiles all modules in parallel. With few cores, Python is sooner done with only those that the script imports.
_COMPILE = ["--compile-bytecode"] if (os.cpu_count() or 1) >= 8 else []
_MAIN_INDEX = ("-i", "--index-url")


class UvFailed(Exception):
    """The installation cannot go on. The message has uv's errors."""


def name_of(line: str) -> str:
    """Return the normalized name of a requirement, or "" for a bare URL."""
    found = _NAME.match(line)
    if not found:
        return ""
    return re.sub(r"[-_.]+", "-", found[1]).lower()


def nearby(line: str) -> str:
    """Relax a pin to its minor version, because a nightly or a patched build is on no index."""
    found = re.fullmatch(r"([\w.-]+)\s*==\s*(\d+\.\d+)\S*", line)
    if found:
        return f"{found[1]}=={found[2]}.*"
    return line


def _installed() -> dict[str, str]:
    """Return the versions by name. Only a new process reads the .pth files that have been installed."""
    listed = subprocess.check_output([sys.executable, "-I", "-c", _LIST])
    return {name_of(name): version.partition("+")[0] for name, version in json.loads(listed)}


class Uv:
    """Runs the package installer uv with the indexes that have been chosen so far."""

    def __init__(self, program: str) -> None:
        self.errors = ""  # of the last command
        self.index_options: list[str] = []  # lines of a requirements file
        self.torch_options: list[str] = []
        self._program = program
        self._numbers = itertools.count()

    def run(self, *words: str, shows: bool = True, **variables: str) -> bool:
        """Return whether it has succeeded. The launcher displays the errors while they arrive."""
        environment = os.environ | variables
        if any(line.startswith(_MAIN_INDEX) for line in self.index_options):  # In pip, the file's index wins.
            environment = environment | {"UV_DEFAULT_INDEX": self._main_index()}
        lines = []
        with subprocess.Popen(
            [self._program, "--color=never", *words],
            env=environment,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
        ) as process:
            for line in process.stderr or ():
                lines.append(line)
                if shows:
                    sys.stderr.write(line)
        self.errors = "".join(lines)
        if process.returncode and shows:
            with open("install.log", "a", encoding="utf-8") as log:
                log.write(self.errors)
        if foreign_output.is_uv_out_of_space(self.errors):
            raise UvFailed(self.errors)
        return process.returncode == 0

    def _main_index(self) -> str:
        lines = [line for line in self.index_options if line.startswith(_MAIN_INDEX)]
        return os.path.expandvars(re.sub(r"^(-i|--index-url)[ =]*", "", lines[-1]).strip("\"'"))

    def file(self, lines: Sequence[str]) -> str:
        """Write a requirements file, and return its name."""
        name = f"{next(self._numbers)}.txt"
        Path(name).write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
        return name

    def pip(self, action: str, lines: Sequence[str], *words: str, shows: bool = True, **variables: str) -> bool:
        """Run `uv pip`.

        pip takes the best version from all indexes, whereas uv would stop at the first one that has the name.
        """
        requirements = [self.file([*self.index_options, *lines])]
        if action == "install":
            requirements.insert(0, "-r")
        options = ["--python", sys.executable, "--index-strategy", "unsafe-best-match", *self.torch_options]
        return self.run("pip", action, *options, *requirements, *words, shows=shows, **variables)

    def has_wheels(self, lines: Sequence[str]) -> bool:
        """Whether all of these packages can be installed without building them."""
        return self.pip("install", lines, "--dry-run", "--no-deps", "--only-binary", ":all:", shows=False)


class EnvironmentBuilder:
    """Installs a script's Python packages on a machine. `packages.py` explains the fields of the request."""

    def __init__(self, uv: Uv, request: dict[str, Any]) -> None:
        self._uv = uv
        self._request = request
        self._lists: dict[str, list[str]] = {name: text.splitlines() for name, text in request["files"].items()}

    def build(self) -> None:
        """Install the lock, if there is one, and then the listed packages. Raises `UvFailed`."""
        wanted = self._lists.get("requirements.txt", [])
        if "uv.lock" in self._request["files"]:
            wanted = self._use_lock(wanted)
        if wanted:
            wanted = self._choose_sources(wanted)
            if not self._install(wanted):
                self._install_in_stages(wanted)
        self._uv.index_options = []
        self._uv.pip("install", ["pip"], shows=False, UV_HTTP_RETRIES="0")  # for a wrapper or a setup command

    def _use_lock(self, pins: list[str]) -> list[str]:
        """Return what remains: packages that the user has added by hand, or everything if the lock's URLs fail."""
        Path("lock").mkdir()
        for name in ("uv.lock", "pyproject.toml"):
            Path("lock", name).write_text(self._request["files"][name], encoding="utf-8")
        options = ["--project", "lock", "--frozen", "--python", sys.executable, *self._request["lock_options"]]
        sync = ["sync", *options, "--no-install-workspace", *_COMPILE]
        if self._uv.run(*sync, UV_PROJECT_ENVIRONMENT=sys.prefix):
            return self._beyond_lock(pins)
        if pins:
            return pins
        export = ["--no-emit-workspace", "--no-hashes", "--no-annotate", "--no-header", "-o", "exported.txt"]
        if not self._uv.run("export", *options, *export):
            raise UvFailed(self._uv.errors)
        return Path("exported.txt").read_text(encoding="utf-8").splitlines()

    def _beyond_lock(self, pins: list[str]) -> list[str]:
        """A version that the lock has for another platform is not forced on this one."""
        packages = tomllib.loads(self._request["files"]["uv.lock"]).get("package", [])
        locked = {f"{one['name']}=={one['version'].partition('+')[0]}" for one in packages if "version" in one}
        installed = _installed()
        acceptable = locked | {f"{name}=={version}" for name, version in installed.items()}
        remaining = []
        for line in pins:
            if name_of(line) not in installed or ("==" in line and line not in acceptable):
                remaining.append(line)
        settled = installed.keys() - set(map(name_of, remaining))
        self._lists["pins.txt"] = [*remaining, *(f"{name}=={installed[name]}" for name in sorted(settled))]
        return remaining

    def _choose_sources(self, wanted: list[str]) -> list[str]:
        """Take the first indexes that have torch. pip also goes on without an extra index that it cannot reach."""
        named = self._lists.get("options.txt", [])
        torch = [line for line in wanted if name_of(line) == "torch" and "://" not in line]
        if not torch:
            self._uv.index_options = named
            if "torch" in map(name_of, wanted) or "uv.lock" in self._request["files"]:  # Its build is settled.
                self._uv.torch_options = torch_builds.uv_options(self._builds()[0])
            elif self._request["gpu_backend"]:  # Another package may bring it.
                self._choose_build(["torch"])
            return wanted
        choices: list[list[str]] = [named, []] if named else [[]]
        for lines in (torch, list(map(nearby, torch))):
            for index_options in choices:
                self._uv.index_options = index_options
                if self._choose_build(lines):
                    return self._with_torch(wanted, torch, lines)
        raise UvFailed(self._uv.errors)

    def _builds(self) -> list[str]:
        builds: list[str] = self._request["torch_builds"]
        if any("torch" in line for line in self._uv.index_options):  # The project names a build by its index.
            return list(dict.fromkeys([torch_builds.DEFAULT, *builds]))
        return builds

    def _choose_build(self, torch: list[str]) -> bool:
        """Take the first build that runs on all kinds of GPU, or else the best one. Return whether any exists."""
        failed: dict[str, list[bool]] = {}
        for build in self._builds():
            self._uv.torch_options = torch_builds.uv_options(build)
            if not self._uv.has_wheels(torch):
                continue
            if not self._request["gpu_backend"] or all(kinds := self._usable_kinds(torch)):
                return True
            sys.stderr.write(f"the build {build!r} of torch cannot use every GPU\n")
            failed[build] = kinds
        self._uv.torch_options = torch_builds.uv_options(max(failed, key=failed.__getitem__)) if failed else []
        return bool(failed)

    def _usable_kinds(self, torch: list[str]) -> list[bool]:
        """Say for each kind of GPU, from the largest, whether a build runs on one of them.

        The build is tried in a folder of its own, because the libraries of two CUDA releases overwrite each other. uv
        keeps the download for the real installation.
        """
        kinds = self._request["gpu_kinds"] or [[""]]
        with tempfile.TemporaryDirectory() as folder:
            if not self._install(torch, target=folder):
                return [False] * len(kinds)
            variables = os.environ | {"PYTHONPATH": folder}
            source = Path(gpu_probe.__file__).read_text(encoding="utf-8")
            command = [sys.executable, "-c", source, self._request["gpu_backend"], *itertools.chain(*kinds)]
            problems = json.loads(subprocess.check_output(command, env=variables).splitlines()[-1])["problems"]
        return [any(gpu not in problems for gpu in kind) for kind in kinds]

    def _with_torch(self, wanted: list[str], asked: list[str], available: list[str]) -> list[str]:
        replaced = dict(zip(asked, available, strict=True))
        self._lists["pins.txt"] = [replaced.get(line, line) for line in self._lists["pins.txt"]]
        return [replaced.get(line, line) for line in wanted]

    def _install(
        self, lines: list[str], *words: str, without: Sequence[str] = (), target: str = "", **variables: str
    ) -> bool:
        """`without` names the packages that must not come along as dependencies. A `target` is a temporary folder."""
        excluded = {*without, *self._request["local_only"]} - {"", *map(name_of, lines)}
        overrides = [f"{name}; {_NEVER}" for name in sorted(excluded)]
        pins = [line for line in self._lists["pins.txt"] if name_of(line) not in excluded]
        if self._request["follows_local"]:
            # Overrides reproduce the local versions even where one of them does not declare that it suits another.
            own = {name_of(line): line for line in lines}
            overrides += [own.get(name_of(line), line) for line in pins]
        options = list(words)
        for option, listed in (("--override", overrides), ("--constraint", self._lists["limits.txt"])):
            if listed:  # uv warns of an empty file.
                options += [option, self._uv.file(listed)]
        if not self._request["follows_local"]:
            # uv keeps the versions of an existing output file wherever the requirements allow them.
            resolved = self._uv.file([line for line in pins if "==" in line])
            if not self._uv.pip("compile", lines, *options, "--no-annotate", "-o", resolved, shows=True, **variables):
                return False
            options += ["-c", resolved]
        options += ["--target", target] if target else _COMPILE
        return self._uv.pip("install", lines, *options, shows=True, **variables)

    def _install_in_stages(self, wanted: list[str]) -> None:
        """Install a pinned torch first, then the packages that have wheels, and then build the others one by one."""
        torch = [line for line in wanted if name_of(line) == "torch"]
        if self._request["follows_local"] and torch and self._install(torch):  # What it brings needs no search.
            present = {f"{name}=={version}" for name, version in _installed().items()}
            wanted = [line for line in wanted if line not in present]
        others = self._without_wheels(wanted)
        with_wheels = [line for line in wanted if line not in others]
        pending = [name_of(line) for line in others]
        if with_wheels and not self._install(with_wheels, without=pending):
            raise UvFailed(self._uv.errors)
        # Without pins for everything, a later package must not replace the versions that the earlier ones need.
        beside = [] if self._request["follows_local"] else with_wheels
        for line in others:
            if self._build(line, beside, pending):
                pending.remove(name_of(line))
            elif not self._request["tolerates_failures"]:
                raise UvFailed(self._uv.errors)

    def _without_wheels(self, lines: list[str]) -> list[str]:
        if self._uv.has_wheels(lines):
            return []
        if len(lines) == 1:
            return lines
        middle = len(lines) // 2
        return self._without_wheels(lines[:middle]) + self._without_wheels(lines[middle:])

    def _build(self, line: str, beside: list[str], pending: list[str]) -> bool:
        """Try an ordinary build, then one that can import torch, and then a nearby version."""
        if self._install([*beside, line], without=pending):
            return True
        tools = Path("build-tools").absolute()
        if not tools.exists():
            tools.mkdir()
            self._uv.pip("install", BUILD_TOOLS, "--target", str(tools), shows=False)
        variables = {"PATH": f"{os.environ['PATH']}:{tools}/bin", "PYTHONPATH": str(tools)}
        if self._install([*beside, line], "--no-build-isolation", without=pending, **variables):
            return True
        return self._request["follows_local"] and self._install([nearby(line)], without=pending)


def add_beside(uv: Uv, requirements: list[str], present: dict[str, str]) -> None:
    """Install into `site-packages` what the environment lacks, and list the packages that this hides in `replaced`.

    `present` has the environment's versions. uv would upgrade one to suit the newest release of a missing package,
    and does not see those of a user's or a base environment. Each is therefore held wherever a solution remains.
    """
    new = _additions(uv, requirements, [], present)
    if new is None:
        raise UvFailed(uv.errors)
    held: list[str] = []
    tried: set[str] = set()
    while True:
        replaced = [name for name in map(name_of, new) if name in present]
        untried = [name for name in replaced if name not in tried and present[name]]
        if not untried:
            break
        name = "numpy" if "numpy" in untried else untried[0]  # Compiled packages depend on its version.
        tried.add(name)
        pin = f"{name}=={present[name].partition('+')[0]}"
        with_pin = _additions(uv, requirements, [*held, pin], present)
        if with_pin is not None:
            held.append(pin)
            new = with_pin
    Path("replaced").write_text("\n".join(f"{name}=={present[name]}" for name in replaced))
    Path("site-packages").mkdir()
    if new and not uv.pip("install", new, *_COMPILE, "--no-deps", "--target", "site-packages"):
        raise UvFailed(uv.errors)


def _additions(uv: Uv, requirements: list[str], held: list[str], present: dict[str, str]) -> list[str] | None:
    """Return what uv would install, or None if there is no solution. No old release is built for a pin's sake."""
    options = ["--dry-run", "--break-system-packages"]
    if held:
        options += ["--constraint", uv.file(held), "--only-binary", ":all:"]
    if not uv.pip("install", requirements, *options, shows=False):
        return None
    unchanged = {f"{name}=={version.partition('+')[0]}" for name, version in present.items()}
    return [line for line in foreign_output.uv_changes(uv.errors)[1] if line not in unchanged]


def main() -> None:
    """Carry out `request.json`, and exit with uv's errors if that fails."""
    request = json.loads(Path("request.json").read_bytes())
    os.environ.update(pip_settings.for_uv(os.environ))
    uv = Uv(request["uv"])
    try:
        if "beside" in request:
            add_beside(uv, request["beside"], request["present"])
        else:
            EnvironmentBuilder(uv, request).build()
    except UvFailed as failure:
        sys.exit(str(failure))


if __name__ == "__main__":
    main()
