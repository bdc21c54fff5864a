"""Decides which packages the machines install.

The command works in the user's environment, so the machines follow that environment if it has everything that the
project's files list. Otherwise it may be unrelated, such as one that has only Anabranch. The machines then install
what the files list, and prefer the local versions.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

from packaging.requirements import InvalidRequirement, Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name
from pydantic import BaseModel

from anabranch._util.values import list_some
from anabranch._version import OLDEST_PYTHON
from anabranch.errors import UsageError
from anabranch.launch.ssh import release
from anabranch.launch.ssh.packaging import requirements
from anabranch.launch.ssh.packaging.local_environment import PythonEnvironment
from anabranch.launch.ssh.packaging.project_folders import ProjectFolders
from anabranch.launch.ssh.packaging.requirements import Requirements, table_of, text_of
from anabranch.launch.ssh.packaging.uv_lock import UvLock
from anabranch.launch.ssh.remote.install import name_of
from anabranch.launch.ssh.remote.torch_builds import build_of

INSTALLED = "installed"
USABLE_PYTHONS = ">={}.{}".format(*OLDEST_PYTHON)

# These belong to an operating system, an installer or a build of torch, whose own requirements then choose them.
_NOT_PORTABLE = re.compile(
    r"anabranch|pip|uv|(pyobjc|mlx|conda|anaconda|mkl)(-.*)?|libmambapy|pywin32|menuinst|python-apt|dbus-python"
    r"|pygobject|(pytorch-)?triton(-rocm|-xpu)?|cuda-(bindings|pathfinder|toolkit)|nvidia-(cublas|cuda-(cupti|nvrtc"
    r"|runtime)|cudnn|cufft|cufile|curand|cusolver|cusparse|cusparselt|nccl|nvjitlink|nvshmem|nvtx)(-cu\d+)?"
)
_TORCH_FAMILY = ("torch", "torchvision", "torchaudio")  # A README often installs them before the requirements.
_REMEDY = "Activate the script's environment, list its packages in a file for --packages, or use --python or --conda"


class Distribution(BaseModel):
    """A Python package whose source code is in the user's project."""

    name: str
    version: str
    entry_points: dict[str, dict[str, str]] = {}  # by group and name


class Packages(BaseModel):
    """The Python packages that a launch installs on its machines, unless the user names their environment."""

    source: str = ""  # for messages
    #: `requirements.txt` has what to install, `pins.txt` the local versions, `limits.txt` constraints and
    #: `options.txt` indexes. With `uv.lock` and `pyproject.toml`, the lock is installed first.
    files: dict[str, str] = {}
    lock_options: list[str] = []  # that choose extras and groups
    follows_local: bool = False  # The pins hold even against the requirements of other packages.
    local_only: list[str] = []  # packages from local folders, which a published one must not replace
    expected: dict[str, str] = {}  # the local versions, or "" for a package that is only listed
    torch_build: str = ""  # the local one, which a machine tries first
    version: str = ""  # of Python, as uv is asked for it
    local_version: str = ""
    local_python: str = ""  # that would run the script alone
    paths: list[str] = []  # the project's folders from which that Python imports
    distributions: list[Distribution] = []
    own: list[str] = []  # the requirements of Anabranch
    floors: dict[str, tuple[int, int]] = {}  # the oldest usable releases of torch and of the script's trainer

    @property
    def is_exact(self) -> bool:
        """Whether all machines ask for the same versions, whenever they install them."""
        return self.follows_local or "uv.lock" in self.files


@dataclass(frozen=True)
class PackageOptions:
    """The user's options that choose the Python packages to install on the machines."""

    file: str = ""  # or `INSTALLED`, or "" for the project's usual files
    extras: Sequence[str] = ()
    groups: Sequence[str] = ()


def choose(
    root: Path,
    local_env: PythonEnvironment,
    package_options: PackageOptions,
    notify: Callable[[str], None],
    *,
    installs: bool,
    subfolder: str = "",
) -> Packages:
    """Describe the local environment, and with `installs` also decide what the machines install."""
    packages = Packages(local_python=local_env.python, own=release.requirements())
    packages.local_version = "{}.{}".format(*local_env.version)
    packages.version = "{}.{}".format(*max(local_env.version, OLDEST_PYTHON))
    packages.torch_build = build_of(local_env.versions().get("torch", ""), local_env.markers.get("sys_platform", ""))
    packages.paths = _import_paths(root, local_env)
    packages.distributions = _distributions(root, local_env)
    if installs:
        _Choice(ProjectFolders(root, subfolder), local_env, package_options, packages, notify).make()
    return packages


def check_local_only(packages: Packages, local_env: PythonEnvironment, is_imported: Callable[[str], bool]) -> None:
    """Stop if the project imports a package that exists only in another folder of this machine."""
    for written_name in local_env.packages:
        name = canonicalize_name(written_name)
        if name in packages.local_only and any(map(is_imported, _modules_of(local_env, written_name))):
            raise UsageError(
                f"the machines cannot install {name}, which the project imports from "
                f"{local_env.source_folder(written_name)}. Launch from a folder that contains it, list its published "
                "version in a file for --packages, or name the machines' own environment with --python"
            )


class _Choice:
    """Chooses the packages to install from one source: a lock file, requirements, or the local versions."""

    def __init__(
        self,
        folders: ProjectFolders,
        local_env: PythonEnvironment,
        package_options: PackageOptions,
        packages: Packages,
        notify: Callable[[str], None],
    ) -> None:
        self._root = folders.root
        self._start = folders.start
        self._folder = _folder_with_lists(folders, package_options.file)
        self._local_env = local_env
        self._options = package_options
        self._packages = packages
        self._notify = notify
        self._versions = local_env.versions()
        self._pins, packages.local_only = _pins(folders.root, local_env)
        self._pyproject = self._folder / "pyproject.toml"

    def make(self) -> None:
        """Fill in the packages from `uv.lock`, a requirements file, `pyproject.toml` or the local environment."""
        named = self._options.file
        lock = None
        if Path(named).name in ("", "uv.lock") and (self._folder / "uv.lock").is_file():
            lock = UvLock(self._folder / "uv.lock")
        usual = self._folder / "requirements.txt"
        if lock is not None and lock.is_portable and (named or lock.has_torch):
            self._from_lock(lock)
        elif named not in ("", INSTALLED):
            self._from_named_file(self._start / named)
        elif self._options.extras or self._options.groups:
            self._from_list(self._of_pyproject(self._pyproject), self._pyproject.name)
        elif usual.is_file():
            self._from_usual_file(usual)
        elif "torch" in self._pins or not table_of(self._pyproject).get("project", {}).get("dependencies"):
            self._from_local(Requirements(options=requirements.indexes_in(table_of(self._pyproject))))
        else:
            self._from_list(self._of_pyproject(self._pyproject), self._pyproject.name)

    def _from_named_file(self, file: Path) -> None:
        if file.suffix in (".yml", ".yaml", ".lock"):
            raise UsageError(
                f"--packages {self._options.file}: expected a requirements file or pyproject.toml. Activate the "
                "environment that it describes and leave the option out, or name the machines' own with --conda"
            )
        if file.suffix == ".toml":
            listed = self._of_pyproject(file)
        else:
            listed = requirements.read(file)
        self._packages.local_only = []
        self._from_list(self._without_local(listed, file), self._options.file)

    def _from_usual_file(self, file: Path) -> None:
        listed = requirements.read(file)
        has_torch = "torch" in self._pins
        if self._options.file == INSTALLED or (has_torch and (listed.local or self._has_all(listed))):
            self._from_local(listed)
        else:
            self._from_list(self._without_local(listed, file), file.name)

    def _has_all(self, listed: Requirements) -> bool:
        """Whether the local environment has every listed package, in whatever version."""
        for line in listed.packages:
            name = name_of(line)
            if not name:  # The pin of a repository has its commit instead of its branch.
                address = re.split(r"\.git\b|@(?=[^/]*$)|#", line)[0]
                if not any(address in pin for pin in self._pins.values()):
                    return False
            elif name not in self._versions and self._applies(line):
                return False
        return True

    def _applies(self, line: str) -> bool:
        with suppress(InvalidRequirement):
            marker = Requirement(line.partition(" --")[0]).marker
            return marker is None or marker.evaluate(self._local_env.markers)
        return True

    def _without_local(self, listed: Requirements, file: Path) -> Requirements:
        """The project stands for its dependencies. A cached environment would keep another folder's old code."""
        for line in listed.local:
            extras = requirements.extras_of_the_project(line)
            if extras is None or "dependencies" not in table_of(self._pyproject).get("project", {}):
                raise UsageError(
                    f"{file}: the machines cannot install the local path in {line!r}. Remove that line, or launch "
                    "from an environment in which the script runs"
                )
            listed.packages += self._of_pyproject(self._pyproject, extras).packages
        return listed

    def _of_pyproject(self, file: Path, extras: Sequence[str] = ()) -> Requirements:
        if not file.is_file():
            raise UsageError(f"{file} does not exist, but --packages, --extra or --dependency-group needs it")
        self._declare_project()
        return requirements.of_pyproject(file, [*extras, *self._options.extras], self._options.groups)

    def _declare_project(self) -> None:
        """Install the project as `uv sync` or `pip install -e .` would, unless the local environment shows how."""
        table = table_of(self._pyproject)
        project = table.get("project", {})
        if "build-system" in table and "name" in project and not self._packages.distributions:
            entry_points = {"console_scripts": project.get("scripts", {}), **project.get("entry-points", {})}
            version = project.get("version", "0")
            self._packages.distributions = [
                Distribution(name=project["name"], version=version, entry_points=entry_points)
            ]
            code = self._folder / "src" if (self._folder / "src").is_dir() else self._folder
            self._packages.paths.append(os.path.relpath(code, self._root))

    def _from_local(self, listed: Requirements) -> None:
        """Ask for the locally installed versions, and for the `listed` packages that only other platforms need."""
        if "torch" not in self._pins:
            raise UsageError(f"{self._local_env.python} has no torch, and the project lists no packages. {_REMEDY}")
        # The file may list packages for other platforms only, such as bitsandbytes for Linux.
        for_others = [line for line in listed.packages if not self._applies(line)]
        for_others = [line for line in for_others if name_of(line) not in self._pins]
        overruled = [line for line in listed.packages if self._is_overruled(line)]
        if overruled:
            self._notify(
                f"the machines get your installed versions, although requirements.txt asks for "
                f"{list_some(overruled)}. --packages requirements.txt follows the file"
            )
        self._packages.follows_local = True
        self._store(self._local_env.prefix, Requirements([*self._pins.values(), *for_others], options=listed.options))

    def _is_overruled(self, line: str) -> bool:
        """Whether the local version of a package differs from the listed one."""
        with suppress(InvalidRequirement):
            return name_of(line) in self._pins and self._local_env.lacks([line.partition(" --")[0]])
        return False

    def _from_list(self, listed: Requirements, source: str) -> None:
        names = set(map(name_of, listed.packages))
        listed.packages = [line for line in listed.packages if name_of(line) not in self._packages.local_only]
        if "torch" not in names:  # It stays without a version, since another package may need a particular one.
            listed.packages += [name for name in _TORCH_FAMILY if name in self._pins and name not in names]
        self._store(source, listed)
        for line in filter(self._applies, listed.packages):
            self._packages.expected.setdefault(name_of(line), "")
        self._packages.expected.pop("", None)

    def _from_lock(self, lock: UvLock) -> None:
        packages = self._packages
        extras = lock.check("--extra", self._options.extras, lock.extras)
        groups = lock.check("--dependency-group", self._options.groups, lock.groups)
        packages.follows_local = (
            "torch" in self._pins and lock.is_installed_in(self._local_env) and not self._options.file
        )
        if packages.follows_local:
            extras = lock.installed(lock.extras, self._local_env, extras)
            groups = lock.installed(lock.groups, self._local_env, groups)
            packages.lock_options.append("--no-default-groups")
        else:
            self._check_torch(lock, extras, groups)
            self._declare_project()
            if packages.version not in SpecifierSet(lock.requires_python):
                packages.version = f"{lock.requires_python},{USABLE_PYTHONS}"
        packages.lock_options += [f"--extra={name}" for name in extras] + [f"--group={name}" for name in groups]
        wanted = list(self._pins.values()) if packages.follows_local else []
        self._store("uv.lock", Requirements(wanted, options=requirements.indexes_in(table_of(self._pyproject))))
        packages.files |= {name: text_of(self._folder / name) for name in ("uv.lock", "pyproject.toml")}

    def _check_torch(self, lock: UvLock, extras: list[str], groups: list[str]) -> None:
        default_groups = table_of(self._pyproject).get("tool", {}).get("uv", {}).get("default-groups", ["dev"])
        if default_groups == "all":
            default_groups = list(lock.groups)
        if lock.includes_torch(extras, [*groups, *default_groups]):
            return
        options = [f"--extra {name}" for name in lock.extras if lock.includes_torch([name], [])]
        options += [f"--dependency-group {name}" for name in lock.groups if lock.includes_torch([], [name])]
        if options:
            raise UsageError(f"uv.lock installs torch only on request: add {' or '.join(options)}")

    def _store(self, source: str, listed: Requirements) -> None:
        lists = {
            "requirements.txt": listed.packages,
            "pins.txt": list(self._pins.values()),
            "limits.txt": listed.limits,
            "options.txt": listed.options,
        }
        self._packages.source = source
        self._packages.files = {name: "".join(f"{line}\n" for line in lines) for name, lines in lists.items()}
        self._packages.expected = {name: self._versions[name] for name in self._pins}


def _folder_with_lists(folders: ProjectFolders, named: str) -> Path:
    """Return the nearest folder that lists packages. A `pyproject.toml` may have only the settings of tools."""
    if Path(named).name == "uv.lock":
        return folders.absolute(named).parent
    for folder in folders.upward[:-1]:
        has_list = (folder / "uv.lock").is_file() or (folder / "requirements.txt").is_file()
        if has_list or table_of(folder / "pyproject.toml").keys() & {"project", "dependency-groups", "build-system"}:
            return folder
    return folders.root


def _pins(root: Path, local_env: PythonEnvironment) -> tuple[dict[str, str], list[str]]:
    """Return the installed versions as requirements, and the packages that exist only in a folder of this machine."""
    pins: dict[str, str] = {}
    local_only: list[str] = []
    for written_name in sorted(local_env.packages, key=canonicalize_name):
        name = canonicalize_name(written_name)
        version, origin = local_env.packages[written_name]
        folder = local_env.source_folder(written_name)
        if _NOT_PORTABLE.fullmatch(name) or (folder is not None and folder.is_relative_to(root)):
            continue
        if folder is not None:
            local_only.append(name)
        elif origin.get("vcs_info"):
            vcs = origin["vcs_info"]
            if "subdirectory" in origin:
                within = f"#subdirectory={origin['subdirectory']}"
            else:
                within = ""
            pins[name] = f"{name} @ {vcs['vcs']}+{origin['url']}@{vcs['commit_id']}{within}"
        elif origin.get("url", "").startswith("http"):
            pins[name] = f"{name} @ {origin['url']}"
        elif version:
            pins[name] = f"{name}=={version.partition('+')[0]}"  # A machine may need another build.
    return pins, local_only


def _import_paths(root: Path, local_env: PythonEnvironment) -> list[str]:
    folders = [Path(entry).resolve() for entry in local_env.path if entry]
    for folder in filter(None, map(local_env.source_folder, local_env.packages)):
        src = folder / "src"
        has_src_layout = src.is_dir() and not (src / "__init__.py").exists()  # A package may be called `src` too.
        folders.append(src if has_src_layout else folder)
    prefix = Path(local_env.prefix).resolve()
    ours = (path for path in folders if path.is_relative_to(root) and not path.is_relative_to(prefix))
    return list(dict.fromkeys(str(path.relative_to(root)) for path in ours))


def _distributions(root: Path, local_env: PythonEnvironment) -> list[Distribution]:
    found = []
    for name, metadata_folder in local_env.metadata_folders.items():
        folder = local_env.source_folder(name)
        if folder is None or not folder.is_relative_to(root) or name == "anabranch":
            continue
        installed = metadata.PathDistribution(root / metadata_folder)
        distribution = Distribution(name=name, version=local_env.packages[name][0] or installed.version or "0")
        for entry in installed.entry_points:
            distribution.entry_points.setdefault(entry.group, {})[entry.name] = entry.value
        found.append(distribution)
    return found


def _modules_of(local_env: PythonEnvironment, name: str) -> list[str]:
    with suppress(OSError, KeyError):
        return [name, *Path(local_env.metadata_folders[name], "top_level.txt").read_text(encoding="utf-8").split()]
    return [name]
