"""Decides whether a command continues an earlier launch of its project, or gets a new folder."""

from __future__ import annotations

import hashlib
import re
import secrets
from collections.abc import Callable, Mapping
from pathlib import Path

from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchPlan
from anabranch.launch.ssh.plan import project

#: An interrupted launch is continued only if these are the same.
_DEFINING = ("command", "subfolder", "options", "python", "conda", "setup", "remote_dir")


def choose_folder(
    root: Path, plan: LaunchPlan, files: project.Project, notify: Callable[[str], None]
) -> tuple[LaunchFolder, bool]:
    """Return the launch's folder, locked, and whether it is new. The plan gets its identity on the machines."""
    earlier = [(launch_folder, launch_folder.plan()) for launch_folder in LaunchFolder.all_in(root)]
    if earlier and _continues(plan, files, *earlier[0]):
        launch_folder, before = earlier[0]
        _inherit(plan, before)
        notify(f"continuing the interrupted launch in {launch_folder}. --again starts anew")
        return launch_folder, False
    return _create(root, plan, earlier), True


def _continues(plan: LaunchPlan, files: project.Project, launch_folder: LaunchFolder, before: LaunchPlan) -> bool:
    """Whether the new command continues the interrupted launch, whose folder is then locked."""
    if plan.again or plan.url or before.url or before.state != "training":
        return False
    if any(getattr(plan, name) != getattr(before, name) for name in _DEFINING):
        return False
    if not plan.chooses_host and plan.host_on != before.host_on:
        return False
    # Format 1 listed the same packages in other files. The host still compares the scripts.
    if before.format > 1 and plan.packages.files != before.packages.files:
        return False
    if _without_secrets(plan.variables) != _without_secrets(before.variables):
        return False
    return (
        files.digest() == launch_folder.project().digest()
        and not launch_folder.is_active(before)
        and launch_folder.lock()
    )


def _inherit(plan: LaunchPlan, before: LaunchPlan) -> None:
    """Take over what identifies an interrupted launch on the machines, and how far it had come."""
    plan.id = before.id
    plan.key = before.key
    plan.place = before.place
    plan.state = before.state
    plan.sends_outputs = before.sends_outputs
    if plan.chooses_host:
        plan.host_on = before.host_on


def _without_secrets(values: Mapping[str, str | None]) -> dict[str, str]:
    return {name: value for name, value in values.items() if value is not None}


def _create(root: Path, plan: LaunchPlan, earlier: list[tuple[LaunchFolder, LaunchPlan]]) -> LaunchFolder:
    """Make the folder of a new launch, and choose its identity and its folder on the machines."""
    # A copy of the project, with this folder in it, must not get the original's folders on the machines.
    salt = RunDirectory(root / project.OURS).secret("salt")
    digest = hashlib.sha256(ascii([salt, root]).encode()).hexdigest()[:8]
    stem = f"{re.sub(r'[^A-Za-z0-9_-]+', '-', root.name)[:30]}-{digest}"
    taken = {before.place for launch_folder, before in earlier if launch_folder.is_active(before)}
    number = 1
    while f"{stem}/{number}" in taken:
        number += 1
    plan.place = f"{stem}/{number}"
    plan.id = secrets.token_hex(8)
    plan.key = secrets.token_urlsafe(24)
    return LaunchFolder.create(root)
