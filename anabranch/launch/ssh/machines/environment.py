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
import re
import sys
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from importlib import metadata
from pathlib import Path
from shlex import quote
from typing import Any

from anabranch.errors import ConnectionLost, MachineFailed
from anabranch.launch.ssh.display.activity import MachineActivity
from anabranch.launch.ssh.machines.login import expanded
from anabranch.launch.ssh.machines.machine import Machine, last_line, output_of
from anabranch.launch.ssh.machines.probe import MachineFacts
from anabranch.launch.ssh.plan.local_environment import PROBE, PythonEnvironment
from anabranch.launch.ssh.plan.packages import OLDEST_PYTHON, Packages
from anabranch.launch.ssh.plan.project import some
from anabranch.launch.ssh.remote import gpu_probe, install

OTHER_WAYS = "--setup COMMAND can install what uv cannot, and --conda or --python names the machine's own environment"

_HAS_HEADERS = 'import os, sysconfig; exit(not os.path.exists(sysconfig.get_path("include") + "/Python.h"))'


@dataclass(frozen=True)
class Installation:
    python: str
    paths: tuple[str, ...] = ()  # with Anabranch, and the packages that the environment lacks for it
    uv: str = ""  # that has built the environment, unless it is the user's
    left_out: tuple[str, ...] = ()  # packages that could not be installed
    replaced: tuple[str, ...] = ()  # packages of which Anabranch needs other versions
    is_as_asked: bool = True  # It has no other versions than those that the launcher has asked for.

    def command(self, module: str) -> str:
        """Return the start of a shell command that runs a module of Anabranch."""
        if self.paths:
            paths = f"PYTHONPATH={quote(':'.join(self.paths))}${{PYTHONPATH:+:$PYTHONPATH}} "
        else:
            paths = ""
        return f"{paths}exec {quote(self.python)} -P -m {module}"


def _digest(*parts: object) -> str:
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:16]


@dataclass
class Installer:
    machine: Machine
    survey: MachineFacts
    packages: Packages
    variables: Callable[[], Mapping[str, str]]  # that uv gets too, such as a proxy or an index
    say: Callable[[str], None]
    store_log: Callable[[str], Path]
    activity: MachineActivity = field(default_factory=MachineActivity)
    has_setup: bool = False  # The user's command may install what uv cannot.
    _anabranch: str = ""  # the folder with this release

    async def install(self, python: str, release: str, archive: Path) -> Installation:
        """`python` is the user's, or "" to build one. `archive` has the `release` of Anabranch."""
        if self.machine.is_local and python == sys.executable:
            return Installation(python)
        unpack = "tar -xzof -"
        self._anabranch = await self._made(
            f"anabranch-{release}", unpack, lambda: gzip.compress(archive.read_bytes(), 6)
        )
        if python:
            found = await self._describe(expanded(python) if "/" in python else quote(python), python)
            return await self._with_additions(found)
        folder = await self._built()
        found = await self._describe(f'"$(cd -P {quote(folder)} && pwd)/env/bin/python"', "")
        left_out, changed = self._report(found, folder)
        installation = await self._with_additions(found)
        return replace(installation, uv=await self._uv(), left_out=left_out, is_as_asked=not (left_out or changed))

    async def gpu_problem(self, installation: Installation) -> str:
        """Say why torch cannot use the machine's free NVIDIA GPUs, or return "". A success is remembered."""
        gpus = self.survey.free_gpus
        if not gpus:
            return ""
        torch = f"{os.path.dirname(installation.python)} {installation.paths[1:]}"
        name = f"gpu-works-{_digest(torch, self.survey.driver, self.survey.addresses, gpus)}"
        if installation.uv and name in self.survey.installed:  # The user's own environment may have changed.
            return ""
        choice = f"export CUDA_VISIBLE_DEVICES={quote(gpus[0])} CUDA_DEVICE_ORDER=PCI_BUS_ID\n"
        try:
            said = json.loads(last_line(await self.machine.run(choice + installation.command(gpu_probe.__name__))))
        except ConnectionLost:
            raise
        except MachineFailed as error:  # A broken driver can crash the process.
            said = {"build": "as installed", "problem": str(error)}
        if said["problem"]:
            return f"torch {said['build']} cannot use its GPU with driver {self.survey.driver} ({said['problem']})"
        if installation.uv:
            await self._made(name, ":")
        return ""

    async def _describe(self, python: str, typed: str) -> PythonEnvironment:
        try:
            found = PythonEnvironment.model_validate_json(
                last_line(await self.machine.run(f"{python} -c {quote(PROBE)}"))
            )
        except ConnectionLost:
            raise
        except (MachineFailed, ValueError):
            remedy = "check --python" if typed else "delete that environment"
            raise MachineFailed(f"{typed or python} is not a Python that runs there: {remedy}") from None
        if found.version < OLDEST_PYTHON:
            raise MachineFailed("{} is Python {}.{}, and Anabranch needs 3.11".format(found.python, *found.version))
        return found

    def _report(self, found: PythonEnvironment, folder: str) -> tuple[tuple[str, ...], list[str]]:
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
        if changed:
            self.say(f"it has other versions than you: {some(changed, 12)}")
        if missing and not self.has_setup:
            self.say(
                f"it goes on without {some(missing, 12)}, which could not be installed ({folder}/install.log; delete "
                f"that folder to try again). If the script needs any of them, {OTHER_WAYS}"
            )
        if self.survey.gpus and not found.has_headers:
            self.say("its Python has no headers, which torch.compile and Triton need: install python3-dev there")
        return tuple(missing), changed

    async def _made(self, name: str, script: str, data: Callable[[], bytes] | None = None) -> str:
        """Return the folder `name`, which `script` fills if it does not exist."""
        if name not in self.survey.installed:
            await self.machine.run(
                f"""set -e; cd {quote(self.survey.folder)}/installed; new=$(mktemp -d "$PWD/{name}.XXXXXX")
                trap 'rm -rf "$new"' EXIT; trap exit HUP INT TERM PIPE; cd "$new"
                {script}
                cd ..; [ -e {name} ] && exit
                rm -f {name}; ln -sn "$new" {name} && trap - EXIT || [ -e {name} ]""",
                None if data is None else await asyncio.to_thread(data),
                self.activity.note,
            )
            self.survey.installed.add(name)
        return f"{self.survey.folder}/installed/{name}"

    async def _uv(self) -> str:
        name = f"uv-{(version := metadata.version('uv'))}-{_digest(self.survey.system)[:6]}"
        if name in self.survey.installed:
            program = b""
        else:
            program = await _uv_for(self.survey.system, version)
        return await self._made(name, "gzip -d >uv; chmod +x uv", lambda: gzip.compress(program, 1)) + "/uv"

    async def _with_uv(self, name: str, what: str, request: Mapping[str, Any], python: str, before: str = "") -> str:
        """Run `remote/install.py` with `python`, a word for the shell that the script `before` may create."""
        if name in self.survey.installed:
            return f"{self.survey.folder}/installed/{name}"
        self.say(f"installing {what}")
        with self.activity.doing("installing", what):
            uv = await self._uv()
            lines = [f"export {key}={quote(value)}" for key, value in self._variables_for_uv().items()]
            lines += [f"printf %s {quote(json.dumps({**request, 'uv': uv}))} >request.json", f"uv={quote(uv)}"]
            lines += ['mkdir tmp; export TMPDIR="$PWD/tmp"', before]  # /tmp may be too small to build a package.
            lines += [f"PYTHONPATH={quote(self._anabranch)} {python} -P -m {install.__name__}"]
            lines += ["rm -rf ./*.txt request.json lock tmp build-tools"]  # They may have an index's password.
            try:
                return await self._made(name, "\n".join(lines))
            except MachineFailed as error:
                if isinstance(error, ConnectionLost) or not error.details:
                    raise
                log = self.store_log(error.details)
                failure = f"installing {what} has failed: {_reason(error)}. {log} has the details"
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

    async def _built(self) -> str:
        packages = self.packages
        request = packages.model_dump(include={"files", "lock_options", "follows_local", "local_only"})
        request["has_driver"] = bool(self.survey.driver)
        request["tolerates_failures"] = packages.follows_local or self.has_setup
        name = f"environment-{_digest(request, packages.version, self.survey.system, self.survey.driver)}"
        create = '"$uv" venv --quiet --no-project --clear env --python'
        before = f"{create} {quote(packages.version)} || {create} '>=3.11'"
        if self.survey.driver:  # Triton compiles against the headers, which a system's Python often lacks.
            before += f"""
                env/bin/python -c {quote(_HAS_HEADERS)} || {create} {quote(packages.version)} --managed-python || :"""
        return await self._with_uv(name, f"the packages of {packages.source}", request, "env/bin/python", before)

    async def _with_additions(self, found: PythonEnvironment) -> Installation:
        """Install beside an environment what uv would add to it for Anabranch."""
        if not found.lacks(self.packages.own):
            return Installation(found.python, (self._anabranch,))
        name = f"additions-{_digest(found.prefix, found.packages, self.packages.own, self.survey.system, 2)}"
        request = {"beside": self.packages.own}
        folder = await self._with_uv(name, "the packages that Anabranch needs", request, quote(found.python))
        listed = await self.machine.run(f"sed 's/^/@/' {quote(folder)}/replaced")  # A login may print something too.
        replaced = [one.strip() for one in listed.split("@")[1:]]
        if replaced:
            self.say(f"Anabranch cannot use {some(replaced)}, so a launched script gets other versions of them too")
        return Installation(found.python, (self._anabranch, f"{folder}/site-packages"), replaced=tuple(replaced))


def _reason(error: MachineFailed) -> str:
    """Shorten the output for people. uv prints one error for each attempt, with its causes on the following lines."""
    *before, last = re.split(r"^\s*(?:error:|×)", error.details, flags=re.MULTILINE)
    if not before or error.is_disk_full:
        return str(error).rstrip(".")
    return " ".join(re.sub("[├╰─▶│]", "", re.split("hint:|warning:", last)[0]).split())[:400].rstrip(".")


async def _uv_for(system: str, version: str) -> bytes:
    """Return the program for a machine's `uname -sm`. It comes from here, so the machine needs no installer."""
    from uv import find_uv_bin

    if system == f"{platform.system()} {platform.machine()}":
        return await asyncio.to_thread(Path(find_uv_bin()).read_bytes)
    kind, _, processor = system.replace("arm64", "aarch64").partition(" ")
    target = f"{processor}-{'apple-darwin' if kind == 'Darwin' else 'unknown-linux-musl'}"
    with tempfile.TemporaryDirectory() as folder:
        options = ["--python", sys.executable, "--python-platform", target, "--target", folder, "--only-binary", "uv"]
        status, _, errors = await output_of(find_uv_bin(), "pip", "install", *options, f"uv=={version}")
        if status:
            raise MachineFailed(f"uv cannot be downloaded for {system} ({last_line(errors)}): use --python")
        return await asyncio.to_thread(Path(folder, "bin", "uv").read_bytes)
