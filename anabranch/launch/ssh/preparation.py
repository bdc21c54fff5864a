"""Turns the user's command into a launch's folder, or finds the interrupted launch that it continues."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import islice
from pathlib import Path

from anabranch._util.system import locks
from anabranch._util.values import list_some
from anabranch.errors import UsageError
from anabranch.hook.file_layout import is_within
from anabranch.hook.file_stamps import files_in, stamp
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.launch.ssh import release, succession
from anabranch.launch.ssh.connection.address import LOCAL, Address
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchRecord
from anabranch.launch.ssh.packaging import (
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
from anabranch.launch.ssh.packaging.local_environment import PythonEnvironment
from anabranch.launch.ssh.packaging.named_paths import Inputs, belongs_to_machine
from anabranch.launch.ssh.packaging.project_folders import ProjectFolders
from anabranch.launch.ssh.packaging.secret_files import WithheldSecrets
from anabranch.launch.ssh.phrases import option

MAX_NAMED_PATHS = 20  # in a remedy. --trust approves any number.


def machines_in(texts: Iterable[str], known: Mapping[str, str] | None = None) -> dict[str, str]:
    """Parse comma-separated addresses, and return them with the `known` ones, each under a distinct name."""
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
    if any(launch_folder.record().state in ("training", "collecting") for launch_folder in newest):
        return ProjectFolders(start)
    return project_folders.around(start)


def begin(
    root: Path,
    record: LaunchRecord,
    notify: Callable[[str], None],
    *,
    sent: Sequence[str] = (),
    package_options: packages.PackageOptions | None = None,
    ignored: Collection[str] = (),
    sends_logins: bool = False,
    inputs: Inputs | None = None,
) -> LaunchFolder:
    """Complete the record, store it in a launch's folder, and return that folder, locked.

    This chooses the variables, the packages and the files, and tells the user what stays behind. It contacts no
    machine. `sent` and `ignored` are the values of --send and --ignore. Paths are relative to the record's subfolder.
    """
    folders = ProjectFolders(root, record.subfolder)
    assigned, secrets = _choose_variables(folders, record, sends_logins=sends_logins)
    is_remote = secrets is not None
    local_env = local_environment.find(folders, record.command, assigned)
    record.command[0] = local_environment.portable_program(record.command[0], local_env.python)
    installs = is_remote and not (record.python or record.conda)
    package_options = package_options or packages.PackageOptions()
    record.packages = packages.choose(
        root, local_env, package_options, notify, installs=installs, subfolder=record.subfolder
    )
    if secrets is not None:
        _check_lists(record.packages, secrets)
    files = _choose_files(folders, record, assigned, sent, secrets, inputs)
    record.sent_paths = [str(folders.absolute(path)) for path in sent]
    decided = {*record.variables, *record.settings, *ignored}
    record.unsent_variables = [key for key in variables.scripts_own(os.environ) if is_remote and key not in decided]
    record.packages.floors = versions.floors_for(_trainers(folders, record, files), record.setup)
    _check_versions(record, local_env, installs=installs, is_asked_for=package_options.file == packages.INSTALLED)
    with locks.held(RunDirectory(root / project.OURS).path / "lock"):  # Two launches must not choose one place.
        launch_folder, is_new = succession.choose_folder(root, record, files, notify)
        if is_new:
            _fill(launch_folder, record, files, local_env, sent, ignored)
        record.release = release.pack(launch_folder.archive)  # It may be newer than the interrupted launch's.
        launch_folder.remove("requests")
        (launch_folder.path / "began").write_text(record.id)
        record.began_ns = stamp((launch_folder.path / "began").stat())[-1]
        launch_folder.store(record)
    for line in files.summary():
        notify(line)
    if is_remote:
        for line in _notes(launch_folder, record, files):
            notify(line)
    return launch_folder


def preview(
    root: Path, record: LaunchRecord, *, sent: Sequence[str], sends_logins: bool, inputs: Inputs
) -> project.Project:
    """Choose the variables and files as `begin` does, but run and store nothing."""
    folders = ProjectFolders(root, record.subfolder)
    assigned, secrets = _choose_variables(folders, record, sends_logins=sends_logins)
    return _choose_files(folders, record, assigned, sent, secrets, inputs)


def choose_only_packages(start: Path, record: LaunchRecord, notify: Callable[[str], None]) -> None:
    """Choose the packages as `begin` does by default, for a command of our own that needs no file of the project."""
    folders = project_folders.around(start)
    local_env = local_environment.find(folders, record.command, {})
    installs = set(record.machines.values()) != {LOCAL} and not record.python
    record.packages = packages.choose(
        folders.root, local_env, packages.PackageOptions(), notify, installs=installs, subfolder=folders.subfolder
    )
    _check_lists(record.packages, WithheldSecrets.of_this_machine(start, {}, set()))
    record.packages.floors = versions.floors_for((), "")
    _check_versions(record, local_env, installs=installs, is_asked_for=False)


def _choose_variables(
    folders: ProjectFolders, record: LaunchRecord, *, sends_logins: bool
) -> tuple[dict[str, str], WithheldSecrets | None]:
    """Return the variables that the command sets for itself, and the secrets that must stay here."""
    if record.subfolder:  # The shell may have reached it by a link, and `$PWD` then does not begin with the project.
        names = command.names_of(folders.start)
        record.command = [command.mapped(word, names, str(folders.start)) for word in record.command]
    assigned, record.command = command.split_variables(record.command)
    record.variables |= variables.assigned(assigned)
    if set(record.machines.values()) == {LOCAL}:  # On this machine, the script has all of them anyway.
        return assigned, None
    _add_services(folders.start, record, sends_logins=sends_logins)
    return assigned, WithheldSecrets.of_this_machine(folders.start, assigned, _passed_values(record))


def _choose_files(
    folders: ProjectFolders,
    record: LaunchRecord,
    assigned: Mapping[str, str],
    sent: Sequence[str],
    secrets: WithheldSecrets | None,
    inputs: Inputs | None,
) -> project.Project:
    words = [*record.command, *(f"--{name}={value}" for name, value in _paths(assigned))]
    return file_choice.choose(folders.root, words, sent, subfolder=record.subfolder, secrets=secrets, inputs=inputs)


def _paths(assigned: Mapping[str, str]) -> list[tuple[str, str]]:
    """A variable such as DATA=rows.csv names a file as an argument does. A search path or a cache does not."""
    return [(name, value) for name, value in assigned.items() if not re.search("PATH$|HOME$|CACHE|TMP", name)]


def _trainers(folders: ProjectFolders, record: LaunchRecord, files: project.Project) -> set[str]:
    if any(option.startswith("--loss=") for option in record.options):  # The script has a loop of its own.
        return set()
    text = local_environment.wrapper_text(folders.start, record.command)
    text = command.mapped(text, files.root_names, os.path.relpath(folders.root, folders.start))
    import_folders = [folders.root / path for path in (".", *record.packages.paths)]
    unread = {*files.links, *files.placeholders}
    settings = [
        folders.root / name for name in files.files if name.endswith((".yaml", ".yml")) and name not in unread
    ]
    return used_trainers.find(text, folders.start, import_folders, settings)


def _check_versions(
    record: LaunchRecord, local_env: PythonEnvironment, *, installs: bool, is_asked_for: bool
) -> None:
    """A machine checks an environment that the user names. `is_asked_for` is `--packages installed`."""
    trains_here = LOCAL in record.machines.values()
    if trains_here or record.packages.follows_local:
        allows_newer_python = is_asked_for and not trains_here
        versions.check_environment(local_env, record.packages.floors, allows_newer_python=allows_newer_python)
    if installs and not record.packages.follows_local:
        versions.check_lists(record.packages)


def _passed_values(record: LaunchRecord) -> set[str]:
    values = {variables.value_of(name) if stored is None else stored for name, stored in record.variables.items()}
    return {value for value in (*values, *record.settings.values()) if value}


def _check_lists(chosen: packages.Packages, secrets: WithheldSecrets) -> None:
    """The lists of packages travel apart from the project's files, and cannot be left out."""
    variable = secrets.in_data(os.fsencode("\n".join(chosen.files.values())))
    if variable:
        raise UsageError(
            f"the list of the packages of {chosen.source} contains the secret {variable}, which would reach the "
            f"machines. Pass it on with --env {variable}, or choose another list with --packages"
        )


def _add_services(start: Path, record: LaunchRecord, *, sends_logins: bool) -> None:
    """Pass on the settings of Hugging Face and the trackers, and their logins only on request."""
    record.settings = {
        name: value for name, value in variables.service_settings(start).items() if name not in record.variables
    }
    logins = [name for name in variables.service_logins() if name not in record.variables]
    if sends_logins:
        record.variables |= dict.fromkeys(logins)
    else:
        record.withheld_logins = logins


def _notes(launch_folder: LaunchFolder, record: LaunchRecord, files: project.Project) -> list[str]:
    """Say what the script has here but not on the machines."""
    notes = []
    if record.settings:
        notes.append(f"passing on {list_some(sorted(record.settings), 8)}")
    if record.withheld_logins:
        notes.append(f"your logins stay here ({list_some(record.withheld_logins)}). --send-logins passes them on")
    if record.packages.local_only:
        notes.append(f"left out because only this machine has them: {list_some(record.packages.local_only)}")
    start = launch_folder.root / record.subfolder
    wrapper = local_environment.wrapper_text(start, record.command)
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
    if files.outside_outputs and not record.at_end:  # That option brings a copy of them back.
        notes.append(
            f"what the script writes to {list_some(files.outside_outputs)} stays on the machines. Only files in "
            "the project and in approved paths come back"
        )
    return notes


def _fill(
    launch_folder: LaunchFolder,
    record: LaunchRecord,
    files: project.Project,
    local_env: PythonEnvironment,
    sent: Sequence[str],
    ignored: Collection[str],
) -> None:
    """Copy the code and check it. A launch that is refused leaves no folder."""

    def is_imported(module: str) -> bool:
        statement = re.compile(rf"^(import|from) {re.escape(module)}\b", re.MULTILINE)
        return any(statement.search(text) for _, text in files.texts(launch_folder.code_copy, ".py"))

    try:
        launch_folder.code_copy.mkdir(parents=True)
        files.copy_code(launch_folder.root, launch_folder.code_copy)
        if set(record.machines.values()) != {LOCAL}:
            texts = files.texts(launch_folder.code_copy, ".py", ".sh", ".yaml", ".yml", ".toml", ".json", "Makefile")
            files.names_its_root = any(name in text for _, text in texts for name in files.root_names)
            decided = {*record.variables, *record.settings, *record.withheld_logins, *ignored}
            _check_variables(files.variables_read(launch_folder.code_copy, os.environ), decided)
            _check_shell_paths(launch_folder.root, record, files)
            if not record.setup:
                packages.check_local_only(record.packages, local_env, is_imported)
        folders = ProjectFolders(launch_folder.root, record.subfolder)
        has_history = folders.root / repository.FOLDER in map(folders.absolute, sent)
        files.add_repository(launch_folder.root, launch_folder.code_copy, has_history=has_history)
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


def _check_shell_paths(root: Path, record: LaunchRecord, files: project.Project) -> None:
    """A shell goes on without a file that it looks for, and nothing on the machines would notice.

    So does compiled code such as Polars or DuckDB, if it finds at least one file for a wildcard.
    """
    sought = dict(files.inputs.of_shell)
    for matches in files.inputs.of_wildcards.values():
        if any(path.removeprefix(f"{root}/") in files.files for path in matches):
            sought = matches | sought
    left_out = [str(root / name) for name in files.ignored]
    left_out += [named.path for named in files.inputs.pending if not Path(named.path).is_relative_to(root)]
    excused = [*files.inputs.accepted, *(str(root / name) for name in files.outputs)]
    keys = {str(root / name) for name in files.keys}

    def is_lacking(path: str) -> bool:
        if is_within(path, excused) or belongs_to_machine(path, root):
            return False
        if path in keys:
            return variables.has_unpassed_settings(path, record.variables)
        name = path.removeprefix(f"{root}/")
        has_content = os.path.isfile(path) or any(files_in(path))
        return name not in files.files and has_content and is_within(path, left_out)

    lacking = list(islice(filter(is_lacking, sought), MAX_NAMED_PATHS))
    if lacking:
        typed = [files.as_typed(path.removeprefix(f"{root}/")) for path in lacking]
        raise UsageError(
            f"{sought[lacking[0]]} looks for {list_some(typed)}, which the machines would lack, so it "
            f"could train something else than here. Add `{option('--send', typed)}`, or accept the difference with "
            f"`{option('--ignore', typed)}`"
        )
