"""Asks for the user's approval of the saved options and the proposed paths, and keeps it.

A project's file may have come with a clone, so the approval lies outside the project. It holds for one folder. That
of the options holds only for the values that the user has seen together, and that of a path for the same machines.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import sys
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from anabranch._util.values import list_some
from anabranch.errors import UsageError
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.launch.ssh import user_state

if TYPE_CHECKING:
    from anabranch.launch.ssh.launch_folder import LaunchFolder
    from anabranch.launch.ssh.packaging.named_paths import Inputs, NamedPath

#: A password with any other character could be a command for the shell, and must stay visible.
_PLAIN_PASSWORD = re.compile(r"(://[\w.%+-]*:)[\w.%+~-]+(?=@)", re.ASCII)
_PADDING = re.compile(r" {9,}")  # It could push the start of a command off the screen.


def visible(value: object) -> str:
    """Write a value on one line of printable ASCII, so that no part of it can hide another."""
    text = _PLAIN_PASSWORD.sub(r"\1***", json.dumps(value))
    return _PADDING.sub(lambda found: f"<{len(found[0])} spaces>", text)


class Approval:
    """Collects what a launch needs approved, so that the user is asked once. `is_trusted` stands for --trust."""

    def __init__(self, *, is_trusted: bool, is_dry_run: bool = False) -> None:
        self._is_trusted = is_trusted
        self.is_dry_run = is_dry_run
        self._options_problem = ""
        self._records: dict[str, dict[str, str]] = {}  # to be stored with the approval, by their names

    def add_options(self, file: Path, values: Mapping[str, object]) -> None:
        """Add saved options, which the caller has shown."""
        name = f"{_digest(os.fsdecode(file.parent.resolve()))}.json"
        digests = {key: _digest(value) for key, value in values.items()}
        approved = _read(name) if values else {}
        pending = [key for key, digest in digests.items() if approved.get(key) != digest]
        if pending:
            self._options_problem = f"you have not approved this value of {', '.join(pending)} in {file}"
            # The earlier approval ends, or logins that were approved for one machine could later go to another.
            self._records[name] = digests

    def settle(self, root: Path, machines: Collection[str], inputs: Inputs) -> None:
        """Ask if anything is new, and leave only the approved paths and variables of `inputs` to travel.

        Raises `UsageError` for saved options that are not approved. The launch can go on without a path, because the
        machines may have it, or the script may not need it.
        """
        from anabranch.launch.ssh.inputs import preview
        from anabranch.launch.ssh.phrases import printable

        if inputs.cut_short:
            typer.echo(
                f"anabranch: the search for paths has not read all of {printable(list_some(inputs.cut_short))}. "
                "If the rest names further folders, add them with --send",
                err=True,
            )
        name = _paths_record(root)
        approved = _read(name) if inputs.pending or inputs.variables else {}
        wanted: dict[str, str] = {}

        def is_known(*subject: object) -> bool:
            digests = [_digest([*subject, machine]) for machine in machines]
            wanted.update(dict.fromkeys(digests, "approved"))
            return all(digest in approved for digest in digests)

        for named in inputs.pending:
            named.is_approved = is_known(*_subject_of(named))
        variables = [one for one in inputs.variables if not is_known(one, os.environ[one])]
        if inputs.pending or variables:
            typer.echo("\n".join(preview.proposal_lines(root, machines, inputs.pending, variables)), err=True)
            self._records[name] = approved | wanted
        if self.is_dry_run or not self._records:
            inputs.approve()
        elif self._is_trusted or self._ask():
            self._store()
            inputs.approve()
        else:
            inputs.variables = [one for one in inputs.variables if one not in variables]
            typer.echo(
                "anabranch: these stay here, and the launch stops if the script misses one. --trust approves them",
                err=True,
            )

    def settle_added(self, launch_folder: LaunchFolder, addresses: Collection[str]) -> None:
        """Ask before further machines get what the user has allowed only for those of a running launch.

        Raises `UsageError` without an approval, because every worker of a job needs the same inputs.
        """
        from anabranch.launch.ssh.connection.address import LOCAL
        from anabranch.launch.ssh.phrases import printable

        machines = sorted(set(addresses) - {LOCAL, *launch_folder.record().machines.values()})
        name = _paths_record(launch_folder.root)
        approved = _read(name)
        lines = []
        wanted = {}
        for description, subject in _private_inputs(launch_folder).items():
            digests = {_digest([*subject, machine]): "approved" for machine in machines}
            if digests.keys() - approved.keys():
                lines.append(f"  {printable(description)}")
                wanted.update(digests)
        if not wanted:
            return
        listed = ", ".join(machines)
        typer.echo("\n".join([f"anabranch: besides the project, {listed} would get:", *lines]), err=True)
        if not (self._is_trusted or self._ask()):
            raise UsageError(f"that is not approved for {listed}, so no machine was added. --trust approves it")
        self._records[name] = approved | wanted
        self._store()

    def _store(self) -> None:
        for record, digests in self._records.items():
            RunDirectory(user_state.folder("approvals")).write(record, json.dumps(digests))

    def _ask(self) -> bool:
        """Ask in the terminal, and return the answer. Raises `UsageError` if saved options remain unapproved."""
        problem = self._options_problem
        if not problem:
            return _has_terminal() and typer.confirm(
                "Allow that, now and in later launches?", default=False, err=True
            )
        remedy = "An option on the command line replaces the saved one, also with an empty value"
        if not _has_terminal():
            raise UsageError(f"{problem}. Check the values above, and add --trust once to approve them. {remedy}")
        typer.echo(
            f"anabranch: {problem}. Such options choose the machines, run commands and send secrets.", err=True
        )
        if not typer.confirm("Use the values above, now and until they change?", default=False, err=True):
            raise UsageError(f"the saved options are not approved, so nothing has started. {remedy}")
        return True


def _private_inputs(launch_folder: LaunchFolder) -> dict[str, list[object]]:
    """Return what a launch sends only with the user's consent. Each description maps to what is approved."""
    from anabranch.launch.ssh.connection.address import LOCAL

    record = launch_folder.record()
    project = launch_folder.project()
    subjects = {named.path: _subject_of(named) for named in project.inputs.paths if named.is_approved}
    for path in (*record.sent_paths, *project.outside):
        subjects.setdefault(path, [path, os.path.realpath(path), "--send"])
    for name, value in record.variables.items():
        if value is None:
            subjects[f"the secret {name}"] = [name, None]
        elif name in project.inputs.variables:
            subjects[f"the variable {name}={value}"] = [name, value]
    if set(record.machines.values()) == {LOCAL}:
        unsearched = "any secrets within its files, for which a launch on this machine alone does not search"
        subjects[unsearched] = [record.id]
    return subjects


def _subject_of(named: NamedPath) -> list[object]:
    return [named.path, os.path.realpath(named.path), named.is_output]


def _paths_record(root: Path) -> str:
    return f"{_digest(os.fsdecode(root.resolve()))}.paths.json"


def _has_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()


def _read(record: str) -> dict[str, str]:
    """A missing or damaged record approves nothing."""
    with suppress(UsageError, OSError, ValueError, TypeError):
        return dict(json.loads((user_state.folder("approvals") / record).read_bytes()))
    return {}


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()
