"""Turns the user's command into a launch's folder, or finds the interrupted launch that it continues."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path

from anabranch._util.system import locks
from anabranch._util.values import list_some
from anabranch.errors import UsageError
from anabranch.hook.file_stamps import stamp
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.launch.ssh import release, succession
from anabranch.launch.ssh.connection.address import LOCAL, Address
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchPlan
from anabranch.launch.ssh.phrases import option
from anabranch.launch.ssh.plan import (
    command,
    file_choice,
    local_environment,
    packages,
    project,
    project_folders,
    repository,
    used_trainers,
    variables,
    versions,
)
from anabranch.launch.ssh.plan.local_environment import PythonEnvironment
from anabranch.launch.ssh.plan.named_paths import Inputs
from anabranch.launch.ssh.plan.project_folders import ProjectFolders
from anabranch.launch.ssh.plan.secret_files import WithheldSecrets


def machines_in(texts: Iterable[str], known: Mapping[str, str] | None = None) -> dict[str, str]:
    machines = dict(known or {})
    for listed in texts:
        for entry in listed.split(","):
            address = entry.strip()
            host = Address.parse(address).host
            if address in machines.values():
                raise UsageError(f"{address} is named twice: --per-gpu starts several workers on one machine")
            machines[_free_name(host, machines)] = address
    return machines


def _free_name(host: str, taken: Collection[str]) -> str:
    """Name a machine after its host, without the domain. Workers and folders get that name."""
    is_ip_address = host[0].isdecimal()
    stem = host if is_ip_address else host.partition(".")[0]
    stem = re.sub(r"[^A-Za-z0-9_.-]", "-", stem)[:40].lstrip("-") or "host"
    name = stem
    number = 1
    while name in taken:
        number += 1
        name = f"{stem}-{number}"
    return name


def locate(start: Path, *, is_only_this_folder: bool) -> ProjectFolders:
    """Return the project of a command. A folder with an unfinished job of its own stays one, to continue that."""
    if is_only_this_folder:
        return ProjectFolders(start)
    newest = LaunchFolder.all_in(start)[:1]
    if any(launch_folder.plan().state in ("training", "collecting") for launch_folder in newest):
        return ProjectFolders(start)
    return project_folders.around(start)


def begin(
    root: Path,
    plan: LaunchPlan,
    notify: Callable[[str], None],
    *,
    sent: Sequence[str] = (),
    package_options: packages.PackageOptions | None = None,
    ignored: Collection[str] = (),
    sends_logins: bool = False,
    inputs: Inputs | None = None,
) -> LaunchFolder:
    """Complete the plan, store it in a launch's folder, and return that folder, locked.

    This chooses the variables, the packages and the files, and tells the user what stays behind. It contacts no
    machine. `sent` and `ignored` are the values of --send and --ignore. Paths are relative to the plan's subfolder.
    """
    folders = ProjectFolders(root, plan.subfolder)
    assigned, secrets = _choose_variables(folders, plan, sends_logins=sends_logins)
    is_remote = secrets is not None
    local_env = local_environment.find(folders, plan.command, assigned)
    plan.command[0] = local_environment.portable_program(plan.command[0], local_env.python)
    installs = is_remote and not (plan.python or plan.conda)
    package_options = package_options or packages.PackageOptions()
    plan.packages = packages.choose(
        root, local_env, package_options, notify, installs=installs, subfolder=plan.subfolder
    )
    if secrets is not None:
        _check_lists(plan.packages, secrets)
    files = _choose_files(folders, plan, assigned, sent, secrets, inputs)
    plan.sent_paths = [str(folders.absolute(path)) for path in sent]
    decided = {*plan.variables, *plan.settings, *ignored}
    plan.unsent_variables = [name for name in variables.scripts_own(os.environ) if is_remote and name not in decided]
    plan.packages.floors = versions.floors_for(_trainers(folders, plan, files), plan.setup)
    _check_versions(plan, local_env, installs=installs, is_asked_for=package_options.file == packages.INSTALLED)
    with locks.held(RunDirectory(root / project.OURS).path / "lock"):  # Two launches must not choose one place.
        launch_folder, is_new = succession.choose_folder(root, plan, files, notify)
        if is_new:
            _fill(launch_folder, plan, files, local_env, sent, ignored)
        plan.release = release.pack(launch_folder.archive)  # It may be newer than the interrupted launch's.
        launch_folder.remove("requests")
        (launch_folder.path / "began").write_text(plan.id)
        plan.began_ns = stamp((launch_folder.path / "began").stat())[-1]
        launch_folder.store(plan)
    for line in files.summary():
        notify(line)
    if is_remote:
        for line in _notes(launch_folder, plan, files):
            notify(line)
    return launch_folder


def preview(
    root: Path, plan: LaunchPlan, *, sent: Sequence[str], sends_logins: bool, inputs: Inputs
) -> project.Project:
    """Choose the variables and files as `begin` does, but run and store nothing."""
    folders = ProjectFolders(root, plan.subfolder)
    assigned, secrets = _choose_variables(folders, plan, sends_logins=sends_logins)
    return _choose_files(folders, plan, assigned, sent, secrets, inputs)


def choose_only_packages(start: Path, plan: LaunchPlan, notify: Callable[[str], None]) -> None:
    """Choose the packages as `begin` does by default, for a command of our own that needs no file of the project."""
    folders = project_folders.around(start)
    local_env = local_environment.find(folders, plan.command, {})
    installs = set(plan.machines.values()) != {LOCAL} and not plan.python
    plan.packages = packages.choose(
        folders.root, local_env, packages.PackageOptions(), notify, installs=installs, subfolder=folders.subfolder
    )
    _check_lists(plan.packages, WithheldSecrets.of_this_machine(start, {}, set()))
    plan.packages.floors = versions.floors_for((), "")
    _check_versions(plan, local_env, installs=installs, is_asked_for=False)


def _choose_variables(
    folders: ProjectFolders, plan: LaunchPlan, *, sends_logins: bool
) -> tuple[dict[str, str], WithheldSecrets | None]:
    """Return the variables that the command sets for itself, and the secrets that must stay here."""
    if plan.subfolder:  # The shell may have reached it by a link, and `$PWD` then does not begin with the project.
        names = command.names_of(folders.start)
        plan.command = [command.mapped(word, names, str(folders.start)) for word in plan.command]
    assigned, plan.command = command.split_variables(plan.command)
    plan.variables |= variables.assigned(assigned)
    if set(plan.machines.values()) == {LOCAL}:  # On this machine, the script has all of them anyway.
        return assigned, None
    _add_services(folders.start, plan, sends_logins=sends_logins)
    return assigned, WithheldSecrets.of_this_machine(folders.start, assigned, _passed_values(plan))


def _choose_files(
    folders: ProjectFolders,
    plan: LaunchPlan,
    assigned: Mapping[str, str],
    sent: Sequence[str],
    secrets: WithheldSecrets | None,
    inputs: Inputs | None,
) -> project.Project:
    words = [*plan.command, *(f"--{name}={value}" for name, value in _paths(assigned))]
    return file_choice.choose(folders.root, words, sent, subfolder=plan.subfolder, secrets=secrets, inputs=inputs)


def _paths(assigned: Mapping[str, str]) -> list[tuple[str, str]]:
    """A variable such as DATA=rows.csv names a file as an argument does. A search path or a cache does not."""
    return [(name, value) for name, value in assigned.items() if not re.search("PATH$|HOME$|CACHE|TMP", name)]


def _trainers(folders: ProjectFolders, plan: LaunchPlan, files: project.Project) -> set[str]:
    if any(option.startswith("--loss=") for option in plan.options):  # The script has a loop of its own.
        return set()
    text = local_environment.wrapper_text(folders.start, plan.command)
    text = command.mapped(text, files.root_names, os.path.relpath(folders.root, folders.start))
    import_folders = [folders.root / path for path in (".", *plan.packages.paths)]
    unread = {*files.links, *files.placeholders}
    settings = [
        folders.root / name for name in files.files if name.endswith((".yaml", ".yml")) and name not in unread
    ]
    return used_trainers.find(text, folders.start, import_folders, settings)


def _check_versions(plan: LaunchPlan, local_env: PythonEnvironment, *, installs: bool, is_asked_for: bool) -> None:
    """A machine checks an environment that the user names. `is_asked_for` is `--packages installed`."""
    trains_here = LOCAL in plan.machines.values()
    if trains_here or plan.packages.follows_local:
        allows_newer_python = is_asked_for and not trains_here
        versions.check_environment(local_env, plan.packages.floors, allows_newer_python=allows_newer_python)
    if installs and not plan.packages.follows_local:
        versions.check_lists(plan.packages)


def _passed_values(plan: LaunchPlan) -> set[str]:
    values = {variables.value_of(name) if stored is None else stored for name, stored in plan.variables.items()}
    return {value for value in (*values, *plan.settings.values()) if value}


def _check_lists(chosen: packages.Packages, secrets: WithheldSecrets) -> None:
    """The lists of packages travel apart from the project's files, and cannot be left out."""
    variable = secrets.in_data(os.fsencode("\n".join(chosen.files.values())))
    if variable:
        raise UsageError(
            f"the list of the packages of {chosen.source} contains the secret {variable}, which would reach the "
            f"machines. Pass it on with --env {variable}, or choose another list with --packages"
        )


def _add_services(start: Path, plan: LaunchPlan, *, sends_logins: bool) -> None:
    """Pass on the settings of Hugging Face and the trackers, and their logins only on request."""
    plan.settings = {
        name: value for name, value in variables.service_settings(start).items() if name not in plan.variables
    }
    logins = [name for name in variables.service_logins() if name not in plan.variables]
    if sends_logins:
        plan.variables |= dict.fromkeys(logins)
    else:
        plan.withheld_logins = logins


def _notes(launch_folder: LaunchFolder, plan: LaunchPlan, files: project.Project) -> list[str]:
    """Say what the script has here but not on the machines."""
    notes = []
    if plan.settings:
        notes.append(f"passing on {list_some(sorted(plan.settings), 8)}")
    if plan.withheld_logins:
        notes.append(f"your logins stay here ({list_some(plan.withheld_logins)}). --send-logins passes them on")
    if plan.packages.local_only:
        notes.append(f"left out because only this machine has them: {list_some(plan.packages.local_only)}")
    start = launch_folder.root / plan.subfolder
    wrapper = local_environment.wrapper_text(start, plan.command)
    environments = local_environment.environments_in(start, wrapper)
    outside = [folder for folder in environments if not folder.is_relative_to(launch_folder.root)]
    if outside:
        notes.append(
            f"the command uses the environment {outside[0]}, which the machines may lack. There, plain `python` has "
            "its packages, so activate it only if it exists"
        )
    configuration = variables.hub_folder(os.environ) / "accelerate" / "default_config.yaml"
    if re.search("accelerate[ -]launch", wrapper) and "config_file" not in wrapper and configuration.exists():
        notes.append(f"{configuration} stays here. If you need it, copy it into the project, and pass --config_file")
    if files.outside_outputs and not plan.at_end:  # That option brings a copy of them back.
        notes.append(
            f"what the script writes to {list_some(files.outside_outputs)} stays on the machines. Only files in "
            "the project and in approved paths come back"
        )
    return notes


def _fill(
    launch_folder: LaunchFolder,
    plan: LaunchPlan,
    files: project.Project,
    local_env: PythonEnvironment,
    sent: Sequence[str],
    ignored: Collection[str],
) -> None:
    """Take the snapshot and check it. A launch that is refused leaves no folder."""

    def is_imported(module: str) -> bool:
        statement = re.compile(rf"^(import|from) {re.escape(module)}\b", re.MULTILINE)
        return any(statement.search(text) for _, text in files.texts(launch_folder.snapshot, ".py"))

    try:
        launch_folder.snapshot.mkdir(parents=True)
        files.take_snapshot(launch_folder.root, launch_folder.snapshot)
        if set(plan.machines.values()) != {LOCAL}:
            texts = files.texts(launch_folder.snapshot, ".py", ".sh", ".yaml", ".yml", ".toml", ".json", "Makefile")
            files.names_its_root = any(name in text for _, text in texts for name in files.root_names)
            decided = {*plan.variables, *plan.settings, *plan.withheld_logins, *ignored}
            _check_variables(files.variables_read(launch_folder.snapshot, os.environ), decided)
            if not plan.setup:
                packages.check_local_only(plan.packages, local_env, is_imported)
        folders = ProjectFolders(launch_folder.root, plan.subfolder)
        has_history = folders.root / repository.FOLDER in map(folders.absolute, sent)
        files.add_repository(launch_folder.root, launch_folder.snapshot, has_history=has_history)
        launch_folder.store(files)
    except BaseException:
        launch_folder.unlock()
        launch_folder.remove(".")
        raise


def _check_variables(read: Mapping[str, str], decided: Collection[str]) -> None:
    """Without a variable, the script would use its default, and train another model without an error."""
    undecided = sorted(read.keys() - set(decided))
    if undecided:
        first = undecided[0]
        others = ""
        if len(undecided) > 1:
            others = f" The same holds for {list_some(undecided[1:])}."
        raise UsageError(
            f"{read[first]} reads the variable {first}, which is set here but would not be on the machines.{others} "
            f"Pass it on with {option('--env', undecided)}, or leave it out with {option('--ignore', undecided)}"
        )
