"""Decides whether a command continues an earlier launch of its project, must stop, or gets a new folder.

A new launch cleans its folders on the machines. It therefore never gets those in which the record of an earlier
launch lists anything, unless the user has given that job up with --again.
"""

from __future__ import annotations

import filecmp
import hashlib
import re
import secrets
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from anabranch._util.values import list_some
from anabranch.errors import UsageError
from anabranch.hook.file_layout import is_within
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.launch.ssh import holdings, ownership
from anabranch.launch.ssh.launch_folder import ESTIMATE, LaunchFolder, LaunchRecord
from anabranch.launch.ssh.packaging import project, returned

#: An interrupted launch is continued only if these fields are the same. The values name them for the user.
_DEFINING = {
    "options": "the workers' options",
    "python": "--python",
    "conda": "--conda",
    "setup": "--setup",
    "remote_dir": "--remote-dir",
    "url": "the run",
}

LINKS_VALID_S = 24 * 3600.0  # After this time, the links are measured again.

_Launches = list[tuple[LaunchFolder, LaunchRecord]]


def choose_folder(
    root: Path, record: LaunchRecord, files: project.Project, notify: Callable[[str], None]
) -> tuple[LaunchFolder, bool]:
    """Return the launch's folder, locked, and whether it is new. The record gets its identity on the machines.

    Raises `UsageError` if starting anew would discard work, or would ignore files that are still on a machine.
    """
    if record.is_estimate:
        return _create_for_estimate(root, record), True
    earlier = [(launch_folder, launch_folder.record()) for launch_folder in LaunchFolder.all_in(root)]
    unsettled = _unsettled(earlier)
    for launch_folder, before in unsettled:
        if _continues(record, files, launch_folder, before):
            if launch_folder.has_moved_host() and record.host_on != before.host_on:
                notify(f"the job's host has moved to {before.host_on or 'this machine'}, where it continues")
                record.host_on = before.host_on
            _inherit(record, before)
            others = [launch for launch in earlier if launch[0] is not launch_folder]
            if record.place in _taken_places(others):  # A later launch has got it, after this one's files were here.
                record.place = _free_place(root, others)
            notify(f"continuing the interrupted launch in {launch_folder}. --again starts anew")
            ownership.register(launch_folder, record)
            return launch_folder, False
    affected = []
    for launch_folder, before in unsettled:
        is_overlooked = before.holds_its_place and not before.is_passed_over
        if is_overlooked or _is_same(record, before) or launch_folder is earlier[0][0]:
            affected.append((launch_folder, before))
    if not record.again:
        for launch_folder, before in affected:
            _refuse_to_discard(record, files, launch_folder, before)
    for launch_folder, before in reversed(affected):
        notify(_leave(record, files, launch_folder, before))
        if before.can_continue and not (record.again and before.is_given_up):
            record.spared_launch = before.id
    launch_folder = _create(root, record, earlier)
    ownership.register(launch_folder, record)
    return launch_folder, True


def _unsettled(earlier: _Launches) -> _Launches:
    """Return the user's ended launches that can be continued, or whose files are still on the machines."""
    found = []
    for launch_folder, before in earlier:
        if before.is_given_up or not (before.can_continue or before.holds_its_place):
            continue
        if ownership.is_own(launch_folder, before) and not launch_folder.is_running(before):
            found.append((launch_folder, before))
    return found


def _is_same(record: LaunchRecord, before: LaunchRecord) -> bool:
    return record.command == before.command and record.subfolder == before.subfolder


def _continues(
    record: LaunchRecord, files: project.Project, launch_folder: LaunchFolder, before: LaunchRecord
) -> bool:
    """Whether the new command continues the interrupted launch, whose folder is then locked."""
    if record.again or not (before.can_continue and _is_same(record, before)):
        return False
    return not _changes(record, files, launch_folder, before) and launch_folder.lock()


def _changes(
    record: LaunchRecord, files: project.Project, launch_folder: LaunchFolder, before: LaunchRecord
) -> list[str]:
    """Name what keeps the same command from continuing the earlier launch."""
    changes = [shown for name, shown in _DEFINING.items() if getattr(record, name) != getattr(before, name)]
    if not record.chooses_host and record.host_on != before.host_on and not launch_folder.has_moved_host():
        changes.append("--host-on")
    if before.are_packages_comparable and record.packages.files != before.packages.files:
        changes.append("the packages")
    now = _without_secrets(record.variables)
    then = _without_secrets(before.variables)
    changes += [
        f"the variable {name}" for name in sorted(now.keys() | then.keys()) if now.get(name) != then.get(name)
    ]
    return changes + _changed_files(files, launch_folder, before)


def _changed_files(files: project.Project, launch_folder: LaunchFolder, before: LaunchRecord) -> list[str]:
    """Name the files that are new, gone or edited. Outputs and an undone edit do not count."""
    sent = launch_folder.project()
    now = files.defining_files()
    then = sent.defining_files()
    fetched = returned.read(launch_folder.root)
    outputs = [*files.earlier_outputs, *sent.earlier_outputs]
    changed = []
    for name in sorted(now.keys() | then.keys()):
        if now.get(name) == then.get(name) or is_within(name, outputs):
            continue
        is_fetched = name in now and fetched.get(name) == now[name]
        # A machine that joins later needs the earlier content, which only the launch's folder can have.
        is_needed = name in then and name not in sent.copied
        is_withheld = name in sent.placeholders and not before.sends_outputs
        if is_withheld or (launch_folder.path / "replaced" / sent.nested(name)).exists():
            is_needed = False
        if is_fetched and not is_needed:
            continue
        if not (name in now and name in sent.copied and _equals_copy(launch_folder, name)):
            changed.append(name)
    return changed


def _equals_copy(launch_folder: LaunchFolder, name: str) -> bool:
    try:
        return filecmp.cmp(
            launch_folder.root / name, launch_folder.code_copy / project.Project.nested(name), shallow=False
        )
    except OSError:
        return False


def _without_secrets(values: Mapping[str, str | None]) -> dict[str, str]:
    return {name: value for name, value in values.items() if value is not None}


def _refuse_to_discard(
    record: LaunchRecord, files: project.Project, launch_folder: LaunchFolder, before: LaunchRecord
) -> None:
    """Raise `UsageError` if the new launch needs --again. A script that has failed may be corrected without it."""
    is_worth_continuing = before.is_trained or not before.has_script_failed
    if before.can_continue and _is_same(record, before) and is_worth_continuing:
        changes = list_some(_changes(record, files, launch_folder, before))
        if before.is_trained:
            loss = "to train anew. `anabranch export` writes the weights that it has trained"
        else:
            loss = "to give up its work and start anew"
        raise UsageError(
            f"the interrupted launch in {launch_folder} cannot be continued, because this has changed: {changes}. "
            f"Undo that to continue it, or add --again {loss}"
        )
    if before.holds_its_place:
        raise UsageError(
            f"the launch in {launch_folder} was interrupted, and {_held(before)}. `anabranch attach "
            f"{launch_folder.path.name}` fetches that, and --again starts this launch without it"
        )


def _leave(record: LaunchRecord, files: project.Project, launch_folder: LaunchFolder, before: LaunchRecord) -> str:
    """Record that the new launch does not continue an earlier one, and return what the user should know about it."""
    is_same = _is_same(record, before)
    is_discarded = is_same and record.again and before.can_continue and not before.is_trained
    if is_discarded:
        message = f"--again gives up the interrupted job in {launch_folder}"
        before.holdings = [holding for holding in before.holdings if not holding.is_in_launch_place]
    elif before.holds_its_place:
        message = (
            f"of the interrupted launch in {launch_folder}, {_held(before)}. That stays there until `anabranch "
            f"attach {launch_folder.path.name}` fetches it"
        )
    elif not is_same:
        message = f"the command has changed, so this job starts anew. The interrupted one stays in {launch_folder}"
    else:
        reason = list_some(_changes(record, files, launch_folder, before) or ["--again"])
        message = f"this job starts anew, because of {reason}. The earlier one's checkpoint stays in {launch_folder}"
    before.is_given_up = is_same
    before.is_passed_over = before.holds_its_place
    launch_folder.store(before)
    return message


def _held(before: LaunchRecord) -> str:
    in_place = [holding for holding in before.holdings if holding.is_in_launch_place]
    return holdings.summary(in_place, before.place_on_machines)


def _inherit(record: LaunchRecord, before: LaunchRecord) -> None:
    """Take over what identifies an interrupted launch on the machines, and how far it had come."""
    record.id = before.id
    record.key = before.key
    record.place = before.place
    record.state = before.state
    record.sends_outputs = before.sends_outputs
    record.sent_outputs = before.sent_outputs
    record.trees = before.trees
    record.is_trained = before.is_trained
    record.holdings = before.holdings
    record.host_number = before.host_number
    record.last_host_number = before.last_host_number
    if record.chooses_host:
        record.host_on = before.host_on


def _create(root: Path, record: LaunchRecord, earlier: _Launches) -> LaunchFolder:
    """Make the folder of a new launch, and choose its identity and its folder on the machines."""
    record.place = _free_place(root, earlier)
    record.id = secrets.token_hex(8)
    record.key = secrets.token_urlsafe(24)
    if earlier:
        _prefer_recent_host(record, earlier[0][1])
    return LaunchFolder.create(root)


def _create_for_estimate(root: Path, record: LaunchRecord) -> LaunchFolder:
    """An estimate neither continues a launch nor gives one up, and shares only the machines' stores with them."""
    record.place = f"{_project_on_machines(root)}/{ESTIMATE}"
    record.id = secrets.token_hex(8)
    record.key = secrets.token_urlsafe(24)
    launch_folder = LaunchFolder.create_for_estimate(root)
    ownership.register(launch_folder, record)
    return launch_folder


def _prefer_recent_host(record: LaunchRecord, before: LaunchRecord) -> None:
    """Spare the launch the measurement of its links, if the previous one has finished with its host on a machine.

    That choice rests on the links between the machines, so it stays good when a laptop moves to another network.
    """
    is_recent = 0 <= time.time() - before.links_measured_at < LINKS_VALID_S
    if record.chooses_host and is_recent and before.state == "finished" and before.machines == record.machines:
        record.preferred_host = before.host_on
        record.links_measured_at = before.links_measured_at


def _project_on_machines(root: Path) -> str:
    # A copy of the project, with this folder in it, must not get the original's folders on the machines.
    salt = RunDirectory(root / project.OURS).secret("salt")
    digest = hashlib.sha256(ascii([salt, root]).encode()).hexdigest()[:8]
    return f"{re.sub(r'[^A-Za-z0-9_-]+', '-', root.name)[:30]}-{digest}"


def _free_place(root: Path, earlier: _Launches) -> str:
    stem = _project_on_machines(root)
    taken = _taken_places(earlier)
    number = 1
    while f"{stem}/{number}" in taken:
        number += 1
    return f"{stem}/{number}"


def _taken_places(earlier: _Launches) -> set[str]:
    return {before.place for folder, before in earlier if before.holds_its_place or folder.is_running(before)}
