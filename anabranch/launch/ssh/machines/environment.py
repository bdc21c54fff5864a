"""Gives a machine a Python environment with the script's packages and this release of Anabranch.

Everything is built under a temporary name and then linked, so machines may share a home folder, and an interrupted
installation is never used. An environment that the user has named is never changed.
"""

from __future__ import annotations

import asyncio
import gzip
import hashlib
import json
import os
import platform
import sys
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from importlib import metadata
from pathlib import Path
from shlex import join, quote
from typing import Any

from anabranch._util.values import list_some
from anabranch._version import OLDEST_PYTHON
from anabranch.errors import ConnectionLost, MachineFailed
from anabranch.launch.local.gpus import variables_for
from anabranch.launch.ssh.connection.shell import MachineShell
from anabranch.launch.ssh.connection.subprocesses import last_line, output_of
from anabranch.launch.ssh.display.activity import MachineActivity
from anabranch.launch.ssh.machines.login import expanded
from anabranch.launch.ssh.machines.probe import MachineInfo
from anabranch.launch.ssh.packaging.local_environment import PROBE, PythonEnvironment
from anabranch.launch.ssh.packaging.packages import USABLE_PYTHONS, Packages
from anabranch.launch.ssh.packaging.versions import problem_of
from anabranch.launch.ssh.release import module_arguments
from anabranch.launch.ssh.remote import foreign_output, gpu_probe, install, torch_builds

OTHER_WAYS = "--setup COMMAND can install what uv cannot, and --conda or --python names the machine's own environment"

_ROCM_PREFIXES = ("HSA_", "HIP_", "ROCR_")  # Many Radeon GPUs work only with HSA_OVERRIDE_GFX_VERSION.
_HAS_HEADERS = 'import os, sysconfig; exit(not os.path.exists(sysconfig.get_path("include") + "/Python.h"))'


@dataclass(frozen=True)
class Installation:
    """The Python with which a machine runs the script and Anabranch's own programs."""

    python: str
    paths: tuple[str, ...] = ()  # with Anabranch, and the packages that the environment lacks for it
    uv: str = ""  # that has built the environment, unless it is the user's
    left_out: tuple[str, ...] = ()  # packages that could not be installed
    replaced: tuple[str, ...] = ()  # packages of which Anabranch needs other versions
    is_as_asked: bool = True  # It has no other versions than those that the launcher has asked for.
    packages_digest: str = ""  # changes with the packages of the environment

    def command(self, module: str) -> str:
        """Return the start of a shell command that runs a module of Anabranch."""
        if self.paths:
            paths = f"PYTHONPATH={quote(':'.join(self.paths))}${{PYTHONPATH:+:$PYTHONPATH}} "
        else:
            paths = ""
        return f"{paths}exec {quote(self.python)} {join(module_arguments(module))}"


def _digest(*parts: object) -> str:
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:16]


def additions_name(environment: PythonEnvironment, requirements: list[str], system: str) -> str:
    """Name the folder with the packages that an environment lacks for Anabranch. `system` is that of `uname -sm`."""
    return f"additions-{_digest(environment.prefix, environment.packages, requirements, system, 3)}"


def replacement_notice(replaced: list[str]) -> str:
    return f"Anabranch cannot use {list_some(replaced)}, so a launched script gets other versions of them too"


def _own_packages_digest() -> str:
    """The name of a package's metadata folder includes its version."""
    return _digest(sorted(str(folder) for path in sys.path for folder in Path(path).glob("*.dist-info")))


@dataclass
class Installer:
    """Builds the Python environment on one machine. `Machine` calls `install` once for each connection."""

    shell: MachineShell
    info: MachineInfo
    packages: Packages
    variables: Callable[[], Mapping[str, str]]  # that uv gets too, such as a proxy or an index
    notify: Callable[[str], None]
    store_log: Callable[[str], Path]
    activity: MachineActivity = field(default_factory=MachineActivity)
    has_setup: bool = False  # The user's command may install what uv cannot.
    _anabranch: str = ""  # the folder with this release

    async def install(self, python: str, release: str, archive: Path) -> Installation:
        """Install whatever the machine lacks.

        `python` is the user's, or "" to build one. `archive` has the `release` of Anabranch.
        """
        if self.shell.is_local and python == sys.executable:
            return Installation(python, packages_digest=await asyncio.to_thread(_own_packages_digest))
        unpack = "tar -xzof -"
        self._anabranch = await self._ensure_folder(
            f"anabranch-{release}", unpack, lambda: gzip.compress(archive.read_bytes(), 6)
        )
        if python:
            shell_word = expanded(python) if "/" in python else quote(python)
            found = await self._describe(shell_word, python)
            return await self._with_additions(found)
        folder = await self._build_environment()
        found = await self._describe(f'"$(cd -P {quote(folder)} && pwd)/env/bin/python"', "")
        left_out, changed = self._report_differences(found, folder)
        installation = await self._with_additions(found)
        return replace(
            installation, uv=await self._ensure_uv(), left_out=left_out, is_as_asked=not (left_out or changed)
        )

    async def gpu_problems(self, installation: Installation) -> dict[str, str]:
        """Say for each free GPU that torch cannot use why that is so. A success on all of them is remembered.

        The one GPU of a machine without NVIDIA's has the name "".
        """
        gpus = self.info.free_gpus
        if not self._has_free_gpu:
            return {}
        torch = (os.path.dirname(installation.python), installation.paths[1:], installation.packages_digest)
        name = f"gpus-work-{_digest(torch, self.info.driver, self.info.addresses, gpus)}"
        if name in self.info.installed:  # The probe imports torch and starts CUDA, which takes seconds.
            return {}
        script = f"{self._gpu_choice()}{installation.command(gpu_probe.__name__)} {self.info.backend} {join(gpus)}"
        trial: gpu_probe.Trial = json.loads(last_line(await self.shell.run(script)))
        if not trial["problems"]:
            await self._ensure_folder(name, ":")
        driver = f" with driver {self.info.driver}" if self.info.driver else ""
        return {
            gpu: f"torch {trial['build']} cannot use {f'GPU {gpu}' if len(gpus) > 1 else 'its GPU'}{driver} ({why})"
            for gpu, why in trial["problems"].items()
        }

    @property
    def _has_free_gpu(self) -> bool:
        """Only NVIDIA's GPUs report their load."""
        if self.info.backend == "CUDA":
            return bool(self.info.free_gpus)
        return self.info.has_gpu

    def _gpu_choice(self) -> str:
        """Return shell commands after which a probe sees the GPUs as the workers will."""
        variables = {name: value for name, value in self.variables().items() if name.startswith(_ROCM_PREFIXES)}
        if self.info.free_gpus:
            variables = variables_for(",".join(self.info.free_gpus), are_users=self.info.are_gpus_named)
        return "".join(f"export {name}={quote(value)}\n" for name, value in variables.items())

    async def _describe(self, python: str, typed: str) -> PythonEnvironment:
        """Ask a Python for its packages. `python` is a word for the shell, and `typed` the user's name for it."""
        try:
            found = PythonEnvironment.model_validate_json(
                last_line(await self.shell.run(f"{python} -c {quote(PROBE)}"))
            )
        except ConnectionLost:
            raise
        except MachineFailed, ValueError:
            remedy = "check --python" if typed else "delete that environment"
            raise MachineFailed(f"{typed or python} is not a Python that runs there: {remedy}") from None
        if found.version < OLDEST_PYTHON:
            problem = "{} is Python {}.{}, and Anabranch needs {}.{}".format(
                found.python, *found.version, *OLDEST_PYTHON
            )
        else:
            problem = problem_of(found, self.packages.floors)
        if problem and typed:
            raise MachineFailed(f"{problem}. Upgrade that environment, or name another with --python or --conda")
        if problem:
            raise MachineFailed(f"{problem}. Ask for that version in {self.packages.source}, to see what prevents it")
        return found

    def _report_differences(self, found: PythonEnvironment, folder: str) -> tuple[tuple[str, ...], list[str]]:
        """Say at every launch how the environment differs from the local one. Returns the missing and the changed."""
        packages = self.packages
        versions = found.versions()
        asked_for = set(map(install.name_of, packages.files["requirements.txt"].splitlines()))
        missing = sorted((packages.expected.keys() & asked_for) - versions.keys())
        changed = []
        python = "{}.{}".format(*found.version)
        if python != packages.local_version:
            changed.append(f"Python {python} for {packages.local_version}")
        for name in sorted(packages.expected.keys() & versions.keys(), key=lambda name: (name != "torch", name)):
            local = packages.expected[name].partition("+")[0]
            if local and local != versions[name].partition("+")[0]:
                changed.append(f"{name} {versions[name]} for {local}")
        own_torch = packages.expected.get("torch", "")
        its_torch = versions.get("torch", "")
        if (
            self.info.has_gpu
            and own_torch
            and its_torch
            and own_torch.partition("+")[2] != its_torch.partition("+")[2]
        ):
            self.notify(f"it has another build of torch than you: {its_torch} for {own_torch}")
        if changed:
            self.notify(f"it has other versions than you: {list_some(changed, 12)}")
        if missing and not self.has_setup:
            self.notify(
                f"it goes on without {list_some(missing, 12)}, which could not be installed "
                f"({folder}/install.log; delete that folder to try again). If the script needs any of them, "
                f"{OTHER_WAYS}"
            )
        if self.info.gpus and not found.has_headers:
            self.notify("its Python has no headers, which torch.compile and Triton need: install python3-dev there")
        return tuple(missing), changed

    async def _ensure_folder(self, name: str, script: str, data: Callable[[], bytes] | None = None) -> str:
        """Return the folder `name`, which `script` fills if it does not exist."""
        if name not in self.info.installed:
            await self.shell.run(
                f"""set -e; cd {quote(self.info.folder)}/installed; new=$(mktemp -d "$PWD/{name}.XXXXXX")
                trap 'rm -rf "$new"' EXIT; trap exit HUP INT TERM PIPE; cd "$new"
                {script}
                cd ..; [ -e {name} ] && exit
                rm -f {name}; ln -sn "$new" {name} && trap - EXIT || [ -e {name} ]""",
                None if data is None else await asyncio.to_thread(data),
                self.activity.note,
            )
            self.info.installed.add(name)
        return f"{self.info.folder}/installed/{name}"

    async def _ensure_uv(self) -> str:
        version = metadata.version("uv")
        name = f"uv-{version}-{_digest(self.info.system)[:6]}"
        if name in self.info.installed:
            program = b""
        else:
            program = await _uv_for(self.info.system, version)
        return await self._ensure_folder(name, "gzip -d >uv; chmod +x uv", lambda: gzip.compress(program, 1)) + "/uv"

    async def _install_with_uv(
        self, name: str, what: str, request: Mapping[str, Any], python: str, before: str = ""
    ) -> str:
        """Run `remote/install.py` with `python`, a word for the shell that the script `before` may create."""
        if name in self.info.installed:
            return f"{self.info.folder}/installed/{name}"
        self.notify(f"installing {what}")
        with self.activity.doing("installing", what):
            uv = await self._ensure_uv()
            lines = [f"export {key}={quote(value)}" for key, value in self._variables_for_uv().items()]
            lines += [f"printf %s {quote(json.dumps({**request, 'uv': uv}))} >request.json", f"uv={quote(uv)}"]
            lines += ['mkdir tmp; export TMPDIR="$PWD/tmp"', before]  # /tmp may be too small to build a package.
            lines += [f"PYTHONPATH={quote(self._anabranch)} {python} {join(module_arguments(install.__name__))}"]
            lines += ["rm -rf ./*.txt request.json lock tmp build-tools"]  # They may have an index's password.
            try:
                return await self._ensure_folder(name, "\n".join(lines))
            except MachineFailed as error:
                if isinstance(error, ConnectionLost) or not error.details:
                    raise
                log = self.store_log(error.details)
                failure = f"installing {what} has failed: {_short_reason(error)}. {log} has the details"
                raise MachineFailed(f"{failure}. {self._remedy(error)}".rstrip(". ")) from None

    def _variables_for_uv(self) -> dict[str, str]:
        """The script's own search paths would be wrong here."""
        passed = {name: value for name, value in self.variables().items() if name not in ("PATH", "PYTHONPATH")}
        return {"UV_NO_WRAP": "1", **passed}

    def _remedy(self, error: MachineFailed) -> str:
        if error.is_disk_full:
            return ""
        mirror = "A mirror belongs in the machine's pip.conf, or in UV_DEFAULT_INDEX with --env"
        if self.packages.follows_local or not self.packages.files:
            return f"{mirror}. {OTHER_WAYS}"
        return f"{mirror}. `--packages installed` uses your local versions, {OTHER_WAYS}"

    async def _build_environment(self) -> str:
        packages = self.packages
        request = packages.model_dump(include={"files", "lock_options", "follows_local", "local_only"})
        builds = torch_builds.candidates(packages.torch_build, self.info.backend)
        request["torch_builds"] = builds
        request["gpu_backend"] = self.info.backend if self._has_free_gpu and len(builds) > 1 else None
        request["tolerates_failures"] = packages.follows_local or self.has_setup
        hardware = self.info.system, self.info.driver, self.info.gpu_models
        name = f"environment-{_digest(request, packages.version, hardware)}"
        request["gpu_kinds"] = self.info.gpu_kinds  # The environment stays valid when other GPUs are free.
        create = '"$uv" venv --quiet --no-project --clear env --python'
        before = f"{self._gpu_choice()}{create} {quote(packages.version)} || {create} {quote(USABLE_PYTHONS)}"
        if self.info.driver:  # Triton compiles against the headers, which a system's Python often lacks.
            before += f"""
                env/bin/python -c {quote(_HAS_HEADERS)} || {create} {quote(packages.version)} --managed-python || :"""
        return await self._install_with_uv(
            name, f"the packages of {packages.source}", request, "env/bin/python", before
        )

    async def _with_additions(self, found: PythonEnvironment) -> Installation:
        """Install beside an environment what uv would add to it for Anabranch."""
        installation = Installation(found.python, (self._anabranch,), packages_digest=_digest(found.packages))
        if not found.lacks(self.packages.own):
            return installation
        name = additions_name(found, self.packages.own, self.info.system)
        request = {"beside": self.packages.own, "present": found.versions()}
        folder = await self._install_with_uv(name, "the packages that Anabranch needs", request, quote(found.python))
        listed = await self.shell.run(f"sed 's/^/@/' {quote(folder)}/replaced")  # A login may print something too.
        replaced = [entry.strip() for entry in listed.split("@")[1:]]
        if replaced:
            self.notify(replacement_notice(replaced))
        return replace(installation, paths=(self._anabranch, f"{folder}/site-packages"), replaced=tuple(replaced))


def _short_reason(error: MachineFailed) -> str:
    """Return the one error in uv's output that the user needs to see."""
    reason = foreign_output.last_uv_error(error.details)
    if reason is None or error.is_disk_full:
        reason = str(error)
    return reason.rstrip(".")


async def _uv_for(system: str, version: str) -> bytes:
    """Return the program for a machine's `uname -sm`. It comes from here, so the machine needs no installer."""
    from uv import find_uv_bin

    if system == f"{platform.system()} {platform.machine()}":
        return await asyncio.to_thread(Path(find_uv_bin()).read_bytes)
    kind, _, processor = system.replace("arm64", "aarch64").partition(" ")
    target = f"{processor}-apple-darwin" if kind == "Darwin" else f"{processor}-unknown-linux-musl"
    with tempfile.TemporaryDirectory() as folder:
        options = ["--python", sys.executable, "--python-platform", target, "--target", folder, "--only-binary", "uv"]
        status, _, errors = await output_of(find_uv_bin(), "pip", "install", *options, f"uv=={version}")
        if status:
            raise MachineFailed(f"uv cannot be downloaded for {system} ({last_line(errors)}): use --python")
        return await asyncio.to_thread(Path(folder, "bin", "uv").read_bytes)
