"""Decides whether a worker without a mount namespace reaches the user's paths soundly, before its script starts.

The launcher can replace a path in the command, the variables and the settings, but not in the code. Such a path
needs its link (`remote/links.py`): an input must lead to the user's content, and an output to this worker's tree.
"""

from __future__ import annotations

import os
from collections.abc import Mapping

from anabranch.errors import MachineFailed
from anabranch.hook.file_layout import is_within
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.inputs import copies, settings_text
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.packaging.project import Project
from anabranch.launch.ssh.phrases import option
from anabranch.launch.ssh.remote import folder, links

_REASONS = {
    "borrowed": "another worker writes to {} there",
    "taken": "{} is a link of another launch there",
    "occupied": "it has its own {}",
    "unwritable": "{} cannot be created there",
    "shared": "it shares {} with this machine",
}


def outputs_of(project: Project) -> list[str]:
    """Return the paths outside the project to which the script is known to write."""
    named = [named.path for named in project.inputs.paths if named.is_output]
    return [path for path in (*named, *project.outputs) if is_within(path, project.outside)]


async def run(launch: LaunchContext, machine: Machine, place: str, states: Mapping[str, list[str]]) -> None:
    """Raises `MachineFailed` with a remedy. `states` has each path there with the user's path and a `LinkState`."""
    project = launch.project
    root = str(launch.folder.root)
    if root in states and states[root][1] != "own":
        _check_project(launch, _REASONS[states[root][1]].format(root))
    states = {path: pair for path, pair in states.items() if pair[0] in project.outside}
    # On a shared disk, such a link would take the place to which the results must come.
    shared = [path for path, (there, _) in states.items() if links.owner_of(there)]
    if shared:
        await machine.call_remote("withdraw", folder.__name__, place=place, paths=shared)
    for path, (there, state) in states.items():
        if (state == "own" and path not in shared) or there in project.inputs.contents:
            continue
        is_alone = sum(other == there for other, _ in states.values()) == 1
        naming = _Naming(launch, there, is_by_home=None if is_alone else path != there)
        reason = _REASONS["shared" if path in shared else state].format(path)
        if any(is_within(fixed, outputs_of(project)) for fixed in naming.fixed_paths()):
            raise _refusal(f"{reason}, so the script's results would not come back", there)
        if state == "taken" and naming.may_be_fixed():
            raise _refusal(f"{reason}, so the script would not read your files", there)
        if state == "occupied" and naming.may_be_fixed():
            difference = await copies.difference_at(machine, there, path, project.inputs.accepted)
            if difference:
                raise _refusal(f"the script would read its own {path}, which {difference}", there)


def _check_project(launch: LaunchContext, reason: str) -> None:
    """A script that misses an input fails at once, but one that cannot save does so only after its training."""
    root = str(launch.folder.root)
    for path in _Naming(launch, root, is_by_home=False).fixed_paths():
        if not os.path.exists(path) or launch.project.is_output(path.removeprefix(f"{root}/")):
            raise MachineFailed(
                f"it allows no mount namespace, and {reason}, but the code names {path}. Make that path relative, or "
                "name it in the command or a settings file instead"
            )


def _refusal(problem: str, path: str) -> MachineFailed:
    return MachineFailed(
        f"it allows no mount namespace, and {problem}. Name that path in the command or a settings file instead of "
        f"the code, or use one within the project. `{option('--ignore', [path])}` lets the script use the machine's"
    )


class _Naming:
    """Finds out whether a path is hard-coded in the script. `is_by_home` chooses among its spellings."""

    def __init__(self, launch: LaunchContext, path: str, *, is_by_home: bool | None) -> None:
        inputs = launch.project.inputs
        self._path = path
        self._project = launch.project
        self._all = {text: meant for text, meant in inputs.spellings.items() if is_within(meant, [path])}
        self._texts = [text for text in self._all if is_by_home in (None, not text.startswith("/"))]
        self._code = "\n".join(text for _, text in launch.project.texts(launch.folder.code_copy, ".py"))
        settings = map(settings_text.read, inputs.settings)
        replaceable = [*launch.record.command, *launch.variables().values(), *settings]
        self._replaceable = "\n".join(replaceable)

    def fixed_paths(self) -> list[str]:
        """Return the paths at or below this one that only the code names."""
        return [self._all[text] for text in self._texts if text in self._code and text not in self._replaceable]

    def may_be_fixed(self) -> bool:
        """Whether the script may read it by a path that is not replaced. One of --send may be computed."""
        if not self._all:
            return not any(is_within(named.path, [self._path]) for named in self._project.inputs.paths)
        outputs = outputs_of(self._project)
        return any(text in self._code and not is_within(self._all[text], outputs) for text in self._texts)
