"""Decides what each machine gets of the launch's files, and describes that for `remote/folder.py`."""

from __future__ import annotations

import json
import os
import re
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from anabranch.hook.file_layout import is_within
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.inputs import copies, link_check
from anabranch.launch.ssh.inputs.distribution import DataDistribution
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.remote import manifest

SMALL_DATA_BYTES = 1 << 16  # Such a list is sent without asking whether the machine has it.

#: Compiled code changes these in place, which would change them for all workers that share one copy.
_DATABASES = (".db", ".sqlite", ".sqlite3", ".duckdb", "lock.mdb", ".log")
_SHELL = re.compile(r"(.*\.)?(ba|z|da)?sh|make")
_SHELL_TARGET = re.compile(r"""(?:>|\btee\s+(?:-a\s)?|\bof=)\s*["']?([^\s"';|&<>)]+)""")


@dataclass(frozen=True)
class Manifest:
    """The list of files that one machine's workers need, in the two parts of `remote/manifest.py`."""

    fields: dict[str, Any]
    data: str
    sendable: set[str]  # the files that the machine may ask for

    @property
    def small_data(self) -> str:
        return self.data if len(self.data) <= SMALL_DATA_BYTES else ""


class Supply:
    """Decides which of a launch's files each machine gets, and builds its manifest."""

    def __init__(self, launch: LaunchContext) -> None:
        self.distribution = DataDistribution(launch)
        self._launch = launch
        self._own_copies: dict[tuple[str, int], copies.OwnCopies] = {}  # by the machine and its connection
        self._parts: dict[tuple[str, ...], tuple[set[str], dict[str, list[int]], str]] = {}  # by what is left out

    async def manifest_for(self, machine: Machine) -> Manifest:
        """Raises `MachineFailed` if the machine has data of its own that it must not use."""
        record = self._launch.record
        project = self._launch.project
        root = str(self._launch.folder.root)
        home = str(Path.home())
        key = (machine.name, machine.connection_count)
        if key not in self._own_copies:
            self._own_copies[key] = await copies.find(self._launch, machine)
        own = self._own_copies[key]
        left_out = tuple(f"{path}/" for path in own.paths if path in project.outside)
        names, unshared, data = self._split(left_out)
        on_demand = set() if record.sends_outputs else set(project.placeholders).difference(*record.sent_outputs)
        placeholders = names & {*on_demand, *project.name_only}
        outside = [path for path in project.outside if path not in own.paths]
        by_full_path = {named.path for named in project.inputs.paths if named.spelling in ("absolute", "relative")}
        folders = [name for name in project.folders if not f"{name}/".startswith(left_out)]
        fields = project.model_dump(include={"links", "outputs", "unsent", "name_only", "names_its_root"}) | {
            "launch": record.id,
            "root": root,
            "home": home,
            "unshared": unshared,
            "data_digest": manifest.digest_of(data),
            "folders": folders,
            "whole_folders": project.whole_among(folders),
            "placeholders": sorted(placeholders),
            "outside": outside,
            "by_home": [path for path in outside if is_within(path, [home]) and path not in by_full_path],
            "may_stay_links": self._plain_inputs(outside),
            "compared": own.paths_there,
            "expected": [*project.required, *project.linked],
            "outside_outputs": project.outside_outputs_from_top(),
            "needed": [
                path for path in project.inputs.mentioned if path[0] == "/" and not is_within(path, [root, *outside])
            ],
            "settings": sorted(names.intersection(path.removeprefix(f"{root}/") for path in project.inputs.settings)),
            "spellings": {
                text: path
                for text, path in project.inputs.spellings.items()
                if is_within(path, [root, *outside]) or path in project.inputs.bases
            },
            "former_trees": project.inputs.former_trees,
            "bases": project.inputs.bases,
            "variables": record.unsent_variables,
            "keeps_downloads": record.keeps_downloads,
            "origin": self._origin,
        }
        return Manifest(fields, data, names.difference(placeholders, project.links))

    @cached_property
    def _origin(self) -> str:
        """A digest of all that the script may compute a cache from."""
        record = self._launch.record
        project = self._launch.project
        files = {name: stamp for name, stamp in project.defining_files().items() if not project.is_output(name)}
        given = [record.command, record.subfolder, record.variables, record.setup, record.packages.files]
        return manifest.digest_of(json.dumps([files, given], sort_keys=True))

    def stale(self, doubtful: dict[str, list[str]]) -> list[str]:
        """Choose among the folders of an earlier launch with another origin those that the script must make again.

        It would do so here, unless this machine has all of their files too.
        """
        root = self._launch.folder.root
        return [top for top, names in doubtful.items() if not all(os.path.lexists(root / name) for name in names)]

    @cached_property
    def _shell_code(self) -> str:
        """The commands that may use the files without Python's wrappers."""
        record = self._launch.record
        programs = {os.path.basename(word) for word in record.command}
        if not record.setup and not any(_SHELL.fullmatch(program) for program in programs):
            return ""
        wrappers = self._launch.project.texts(self._launch.folder.code_copy, ".sh", ".bash", "Makefile")
        return "\n".join([record.setup, *record.command, *(text for _, text in wrappers)])

    def _plain_inputs(self, outside: list[str]) -> list[str]:
        """Return the paths for which a link will do. `find` follows none, and a script may replace an output."""
        outputs = link_check.outputs_of(self._launch.project)
        inputs = [
            path for path in outside if os.path.exists(path) and not any(is_within(one, [path]) for one in outputs)
        ]
        return [] if self._shell_code else inputs

    def _split(self, left_out: tuple[str, ...]) -> tuple[set[str], dict[str, list[int]], str]:
        """Return all names, the files of which each worker gets its own copy, and the packed rest."""
        project = self._launch.project
        if left_out not in self._parts:
            outputs = tuple(f"{name}/" for name in project.outputs)
            own = {*project.copied, *project.placeholders}
            targets = tuple(f"/{os.path.basename(path)}" for path in _SHELL_TARGET.findall(self._shell_code))
            unshared: dict[str, list[int]] = {}
            data: dict[str, list[int]] = {}
            for name, stamp in project.files.items():
                if not f"{name}/".startswith(left_out):
                    is_unshared = name in own or name.startswith(outputs) or f"/{name}".endswith(_DATABASES + targets)
                    (unshared if is_unshared else data)[name] = stamp
            self._parts[left_out] = ({*unshared, *data}, unshared, manifest.pack(data))
        return self._parts[left_out]
