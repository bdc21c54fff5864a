"""Turns the user's command into a launch's record, or finds the interrupted launch that it continues."""

from __future__ import annotations

import hashlib
import itertools
import os
import re
import secrets
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path

from anabranch._util import locks
from anabranch.errors import UsageError
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.launch.hook.file_stamps import stamp
from anabranch.launch.ssh import release
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchPlan
from anabranch.launch.ssh.machines.machine import LOCAL, Address
from anabranch.launch.ssh.plan import command, git_files, local_environment, packages, project, variables
from anabranch.launch.ssh.plan.local_environment import PythonEnvironment

#: An interrupted launch is continued only if these are the same.
_DEFINING = ("command", "options", "python", "conda", "setup", "remote_dir")


def machines_in(texts: Iterable[str], known: Mapping[str, str] | None = None) -> dict[str, str]:
    """Name the machines of comma-separated lists, after those that are `known`."""
    machines = dict(known or {})
    for text in (one.strip() for listed in texts for one in listed.split(",")):
        host = Address.parse(text).host
        if text in machines.values():
            raise UsageError(f"{text} is named twice: --per-gpu starts several workers on one machine")
        stem = (
            re.sub(r"[^A-Za-z0-9_.-]", "-", host if host[0].isdecimal() else host.partition(".")[0])[:40].lstrip("-")
            or "host"
        )
        names = (f"{stem}-{number}" if number > 1 else stem for number in itertools.count(1))
        machines[next(name for name in names if name not in machines)] = text
    return machines


def begin(
    root: Path,
    plan: LaunchPlan,
    say: Callable[[str], None],
    *,
    sent: Sequence[str] = (),
    wishes: packages.Wishes | None = None,
    ignored: Collection[str] = (),
    sends_logins: bool = False,
) -> LaunchFolder:
    """Return the record, locked."""
    assigned, plan.command = command.split_variables(plan.command)
    plan.variables |= variables.assigned(assigned)
    is_remote = set(plan.machines.values()) != {LOCAL}
    if is_remote:
        _add_services(root, plan, sends_logins=sends_logins)
    here = local_environment.find(root, plan.command, assigned)
    plan.command[0] = local_environment.portable_program(plan.command[0], here.python)
    installs = is_remote and not (plan.python or plan.conda)
    plan.packages = packages.choose(root, here, wishes or packages.Wishes(), say, installs=installs)
    files = project.choose(root, [*plan.command, *(f"{name}={value}" for name, value in _paths(assigned))], sent)
    with locks.held(RunDirectory(root / project.OURS).path / "lock"):  # Two launches must not choose one place.
        earlier = [(record, record.plan()) for record in LaunchFolder.all_in(root)]
        if earlier and _continues(plan, files, *earlier[0]):
            record, before = earlier[0]
            for name in ("id", "key", "place", "state", "sends_outputs"):
                setattr(plan, name, getattr(before, name))
            if plan.chooses_host:
                plan.host_on = before.host_on
            say(f"continuing the interrupted launch in {record}. --again starts anew")
        else:
            record = _create(root, plan, earlier)
            _fill(record, plan, files, here, sent, ignored)
        plan.release = release.pack(record.archive)  # It may be newer than the interrupted launch's.
        record.remove("requests")
        (record.path / "began").write_text(plan.id)
        plan.began_ns = stamp((record.path / "began").stat())[-1]
        record.store(plan)
    for line in files.summary():
        say(line)
    if is_remote:
        for line in _notes(record, plan):
            say(line)
    return record


def _paths(assigned: Mapping[str, str]) -> list[tuple[str, str]]:
    """A variable such as DATA=rows.csv names a file as an argument does. A search path or a cache does not."""
    return [(name, value) for name, value in assigned.items() if not re.search("PATH$|HOME$|CACHE|TMP", name)]


def _add_services(root: Path, plan: LaunchPlan, *, sends_logins: bool) -> None:
    plan.settings = {
        name: value for name, value in variables.service_settings(root).items() if name not in plan.variables
    }
    logins = [name for name in variables.service_logins() if name not in plan.variables]
    if sends_logins:
        plan.variables |= dict.fromkeys(logins)
    else:
        plan.withheld_logins = logins


def _notes(record: LaunchFolder, plan: LaunchPlan) -> list[str]:
    """Say what the script has here but not on the machines."""
    files = record.project()
    notes = []
    if plan.settings:
        notes.append(f"passing on {project.some(sorted(plan.settings), 8)}")
    if plan.withheld_logins:
        notes.append(f"your logins stay here ({project.some(plan.withheld_logins)}). --send-logins passes them on")
    if plan.packages.local_only:
        notes.append(f"left out because only this machine has them: {project.some(plan.packages.local_only)}")
    texts = files.texts(record.snapshot, ".py", ".sh", ".yaml", ".yml", ".toml", "Makefile")
    naming = [name for name, text in texts if command.mapped(text, files.root_names, "") != text]
    if naming:
        notes.append(
            f"the absolute path of the project in {project.some(naming, 3)} leads nowhere on the machines. If the "
            "script uses it, make it relative"
        )
    wrapper = local_environment.wrapper_text(record.root, plan.command)
    environments = local_environment.environments_in(record.root, wrapper)
    outside = [folder for folder in environments if not folder.is_relative_to(record.root)]
    if outside:
        notes.append(
            f"the command uses the environment {outside[0]}, which the machines may lack. There, plain `python` has "
            "its packages, so activate it only if it exists"
        )
    configuration = variables.hub_folder() / "accelerate" / "default_config.yaml"
    if re.search("accelerate[ -]launch", wrapper) and "config_file" not in wrapper and configuration.exists():
        notes.append(f"{configuration} stays here. If you need it, copy it into the project, and pass --config_file")
    if files.outside_outputs:
        notes.append(
            f"what the script writes to {project.some(files.outside_outputs)} stays on the machines. Only files in "
            "the project come back"
        )
    return notes


def _continues(plan: LaunchPlan, files: project.Project, record: LaunchFolder, before: LaunchPlan) -> bool:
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
    return files.digest() == record.project().digest() and not record.is_active(before) and record.lock()


def _without_secrets(values: Mapping[str, str | None]) -> dict[str, str]:
    return {name: value for name, value in values.items() if value is not None}


def _create(root: Path, plan: LaunchPlan, earlier: list[tuple[LaunchFolder, LaunchPlan]]) -> LaunchFolder:
    # A copy of the project, with this folder in it, must not get the original's folders on the machines.
    salt = RunDirectory(root / project.OURS).secret("salt")
    digest = hashlib.sha256(ascii([salt, root]).encode()).hexdigest()[:8]
    stem = f"{re.sub(r'[^A-Za-z0-9_-]+', '-', root.name)[:30]}-{digest}"
    taken = {before.place for record, before in earlier if record.is_active(before)}
    plan.place = next(place for number in itertools.count(1) if (place := f"{stem}/{number}") not in taken)
    plan.id, plan.key = secrets.token_hex(8), secrets.token_urlsafe(24)
    return LaunchFolder.create(root)


def _fill(
    record: LaunchFolder,
    plan: LaunchPlan,
    files: project.Project,
    here: PythonEnvironment,
    sent: Sequence[str],
    ignored: Collection[str],
) -> None:
    """Take the snapshot and check it. A launch that is refused leaves no folder."""

    def is_imported(module: str) -> bool:
        statement = re.compile(rf"^(import|from) {re.escape(module)}\b", re.MULTILINE)
        return any(statement.search(text) for _, text in files.texts(record.snapshot, ".py"))

    try:
        record.snapshot.mkdir(parents=True)
        files.take_snapshot(record.root, record.snapshot)
        if set(plan.machines.values()) != {LOCAL}:
            decided = {*plan.variables, *plan.settings, *plan.withheld_logins, *ignored}
            _check_variables(files.variables_read(record.snapshot, os.environ), decided)
            if not plan.setup:
                packages.check_local_only(plan.packages, here, is_imported)
        has_history = git_files.FOLDER in map(os.path.normpath, sent)
        files.add_repository(record.root, record.snapshot, has_history=has_history)
        record.store(files)
    except BaseException:
        record.unlock()
        record.remove(".")
        raise


def _check_variables(read: Mapping[str, str], decided: Collection[str]) -> None:
    """Without a variable, the script would use its default, and train another model without an error."""
    undecided = sorted(read.keys() - set(decided))
    if undecided:
        first = undecided[0]
        others = f" The same holds for {project.some(undecided[1:])}." * (len(undecided) > 1)
        raise UsageError(
            f"{read[first]} reads the variable {first}, which is set here but would not be on the machines.{others} "
            f"Pass it on with --env {first}, or leave it out with --ignore {first}"
        )
