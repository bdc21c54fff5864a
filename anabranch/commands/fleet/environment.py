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
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from shlex import quote

from anabranch.commands.fleet.machine import Machine, last_line, output_of
from anabranch.commands.fleet.packages import PROBE, Environment, Packages
from anabranch.commands.fleet.project import some
from anabranch.commands.fleet.survey import Survey, expanded
from anabranch.errors import ConnectionLost, MachineFailed


@dataclass(frozen=True)
class Installation:
    python: str
    paths: tuple[str, ...] = ()  # with Anabranch, and the packages that the environment lacks for it
    programs: str = ""  # a folder with `python`, if the interpreter has another name

    def command(self, module: str) -> str:
        """Return the start of a shell command that runs a module of Anabranch."""
        paths = f"PYTHONPATH={quote(':'.join(self.paths))}${{PYTHONPATH:+:$PYTHONPATH}} " if self.paths else ""
        return f"{paths}exec {quote(self.python)} -P -m {module}"

    def activation(self) -> str:
        folders = ":".join(filter(None, [self.programs, os.path.dirname(self.python)]))
        return f'export PATH={quote(folders)}:"$PATH"'


def _digest(*parts: object) -> str:
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:16]


@dataclass
class Installer:
    machine: Machine
    survey: Survey
    packages: Packages
    variables: Callable[[], Mapping[str, str]]  # that uv gets too, such as a proxy or an index
    say: Callable[[str], None]
    store_log: Callable[[str], Path]

    async def install(self, python: str, release: str, archive: Path) -> Installation:
        """`python` is the user's, or "" to build one. `archive` has the `release` of Anabranch."""
        if self.machine.is_local and python == sys.executable:
            return Installation(python, programs=await self._programs(python))
        word = expanded(python) if "/" in python else quote(python)
        found = await self._describe(word if python else await self._built(), python)
        paths = [
            await self._made(f"anabranch-{release}", "tar -xzof -", lambda: gzip.compress(archive.read_bytes(), 6))
        ]
        if found.lacks(self.packages.own):
            paths.append(await self._additions(found))
        return Installation(found.python, tuple(paths), await self._programs(found.python))

    async def _describe(self, python: str, typed: str) -> Environment:
        try:
            found = Environment.model_validate_json(last_line(await self.machine.run(f"{python} -c {quote(PROBE)}")))
        except ConnectionLost:
            raise
        except (MachineFailed, ValueError):
            remedy = "check --python" if typed else "delete that environment"
            raise MachineFailed(f"{typed or python} is not a Python that runs there: {remedy}") from None
        if found.version < (3, 11):
            raise MachineFailed("{} is Python {}.{}, and Anabranch needs 3.11".format(found.python, *found.version))
        return found

    async def _programs(self, python: str) -> str:
        if os.path.basename(python) == "python":
            return ""
        script = f'#!/bin/sh\nexec {quote(python)} "$@"\n'
        return await self._made(f"python-{_digest(python)}", f"printf %s {quote(script)} >python; chmod +x python")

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
            )
            self.survey.installed.add(name)
        return f"{self.survey.folder}/installed/{name}"

    async def _uv(self) -> str:
        name = f"uv-{(version := metadata.version('uv'))}-{_digest(self.survey.system)[:6]}"
        program = b"" if name in self.survey.installed else await _uv_for(self.survey.system, version)
        return await self._made(name, "gzip -d >uv; chmod +x uv", lambda: gzip.compress(program, 1)) + "/uv"

    async def _with_uv(self, name: str, what: str, files: Mapping[str, str], script: str) -> str:
        if name in self.survey.installed:
            return f"{self.survey.folder}/installed/{name}"
        self.say(f"installing {what}")
        lines = [f"export {key}={quote(value)}" for key, value in {"UV_NO_WRAP": "1", **self.variables()}.items()]
        lines += [f"printf %s {quote(text)} >{file}" for file, text in files.items()]
        try:
            return await self._made(name, "\n".join([*lines, f"uv={quote(await self._uv())}", script, "rm -f *.txt"]))
        except MachineFailed as error:
            if isinstance(error, ConnectionLost) or not error.details:
                raise
            log = self.store_log(error.details)
            raise MachineFailed(f"installing {what} has failed: {_reason(error)}. {log} has the details") from None

    async def _built(self) -> str:
        """Return the interpreter's path for a shell. Each attempt but the last asks for more than is necessary."""
        packages, survey = self.packages, self.survey
        version = packages.version
        if "uv.lock" in packages.files:
            sync = 'UV_PROJECT_ENVIRONMENT="$PWD/env" "$uv" sync --frozen --no-install-workspace'
            script = f"{sync} --python {version} || {sync}"
        else:
            # Overrides reproduce the local versions even where one of them does not declare that it suits another.
            lists = ["-r pins.txt --override pins.txt"]
            if "requirements.txt" in packages.files:
                lists = [f"-r requirements.txt -c limits.txt{more}" for more in (" -c pins.txt", "")]
            builds = ["--torch-backend auto ", ""] if survey.driver else [""]  # The first suits the GPU's driver.
            attempts = (
                f'"$uv" pip install --python env --compile-bytecode {b}{one}' for one in lists for b in builds
            )
            script = f'"$uv" venv --no-project --python {version} env\n{" || ".join(attempts)}'
        name = f"environment-{_digest(packages.files, version, survey.system, survey.driver)}"
        folder = await self._with_uv(name, f"the packages of {packages.source}", packages.files, script)
        return f'"$(cd -P {quote(folder)} && pwd)/env/bin/python"'

    async def _additions(self, found: Environment) -> str:
        """Install beside an environment what uv would add to it."""
        name = f"additions-{_digest(found.prefix, found.packages, self.packages.own, self.survey.system)}"
        is_new, install = name not in self.survey.installed, f'"$uv" pip install --python {quote(found.python)}'
        script = f"""
            {install} --color never --dry-run --break-system-packages -r own.txt 2>plan || {{ cat plan >&2; exit 1; }}
            sed -n 's/^ + //p' plan >new.txt
            {install} --compile-bytecode --no-deps --target site-packages -r new.txt"""
        files = {"own.txt": "\n".join(self.packages.own)}
        folder = await self._with_uv(name, "the packages that Anabranch needs", files, script)
        if is_new and (older := re.findall(r"^ - (\S+)", await self.machine.run(f"cat {quote(folder)}/plan"), re.M)):
            self.say(f"Anabranch cannot use {some(older)}, so a launched script gets other versions of them too")
        return f"{folder}/site-packages"


def _reason(error: MachineFailed) -> str:
    """uv prints one error for each attempt, with its causes on the following lines."""
    *before, last = re.split(r"^\s*(?:error:|×)", error.details, flags=re.MULTILINE)
    if not before or "No space" in error.details:
        return str(error).rstrip(".")
    return " ".join(re.sub("[├╰─▶│]", "", last.partition("hint:")[0]).split())[:400].rstrip(".")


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
