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
from anabranch.commands.fleet import packages, project
from anabranch.commands.fleet.machine import LOCAL, Address
from anabranch.commands.fleet.record import Plan, Record
from anabranch.commands.fleet.remote.folder import stamp
from anabranch.commands.run_setup.run_directory import RunDirectory
from anabranch.errors import UsageError
from anabranch.queue.client.url import URL_VARIABLE
from anabranch.workers.launch.options import VARIABLE

_SECRET = re.compile("TOKEN(?!IZER|S)|SECRET|PASS(?!ES)|CREDENTIAL|AUTH(?!OR)|(^|_)KEY|APIKEY", re.IGNORECASE)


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


def variables_for(names: Iterable[str]) -> dict[str, str | None]:
    """Anabranch's own variables are always passed on. A secret is read anew by each launcher."""
    for name in names:
        if not re.fullmatch(r"[A-Za-z_]\w*", name, re.ASCII):
            shown = name.partition("=")[0]
            raise UsageError(f"--env {shown}: give only the name, as in `NAME=VALUE anabranch launch --env NAME`")
        if name not in os.environ:
            raise UsageError(f"--env {name}: that variable is not set here; export it first")
    ours = [name for name in os.environ if name.startswith("ANABRANCH_") and name not in (URL_VARIABLE, VARIABLE)]
    values = {name: os.environ[name] for name in (*names, *ours)}
    return {name: None if _SECRET.search(name) or "@" in value else value for name, value in values.items()}


def begin(
    root: Path, plan: Plan, say: Callable[[str], None], *, sent: Sequence[str], wanted: str, ignored: Collection[str]
) -> Record:
    """Return the record, locked. `wanted` is the value of --packages."""
    python = packages.scripts_python(plan.command[0])
    plan.command[0] = packages.portable_program(plan.command[0], python)
    installs = not plan.python and set(plan.machines.values()) != {LOCAL}
    plan.packages = packages.choose(root, packages.describe(python), wanted, installs=installs)
    files = project.choose(root, plan.command, sent)
    given = [plan.command, plan.variables, plan.python, plan.packages.files, plan.host_on, plan.remote_dir, plan.url]
    plan.digest = hashlib.sha256(ascii([files.digest(), plan.options, given]).encode()).hexdigest()
    with locks.held(RunDirectory(root / project.OURS).path / "lock"):  # Two launches must not choose one place.
        earlier = [(record, record.plan()) for record in Record.all_in(root)]
        if earlier and _continues(plan, *earlier[0]):
            record, before = earlier[0]
            for name in ("id", "key", "place", "state"):
                setattr(plan, name, getattr(before, name))
            if plan.chooses_host:
                plan.host_on = before.host_on
            say(f"continuing the interrupted launch in {record}. --again starts anew")
        else:
            record = _create(root, plan, files, earlier, ignored)
        plan.release = packages.pack_anabranch(record.archive)  # It may be newer than the interrupted launch's.
        record.remove("requests")
        (record.path / "began").write_text(plan.id)
        plan.began_ns = stamp((record.path / "began").stat())[-1]
        record.store(plan)
    for line in files.summary():
        say(line)
    return record


def _continues(plan: Plan, record: Record, before: Plan) -> bool:
    if plan.again or plan.url or before.digest != plan.digest or before.state != "training":
        return False
    return not record.is_active(before) and record.lock()


def _create(
    root: Path, plan: Plan, files: project.Project, earlier: list[tuple[Record, Plan]], ignored: Collection[str]
) -> Record:
    # A copy of the project, with this folder in it, must not get the original's folders on the machines.
    salt = RunDirectory(root / project.OURS).secret("salt")
    digest = hashlib.sha256(ascii([salt, root]).encode()).hexdigest()[:8]
    stem = f"{re.sub(r'[^A-Za-z0-9_-]+', '-', root.name)[:30]}-{digest}"
    taken = {before.place for record, before in earlier if record.is_active(before)}
    plan.place = next(place for number in itertools.count(1) if (place := f"{stem}/{number}") not in taken)
    plan.id, plan.key = secrets.token_hex(8), secrets.token_urlsafe(24)
    record = Record.create(root)
    try:
        record.snapshot.mkdir(parents=True)
        files.take_snapshot(root, record.snapshot)
        if set(plan.machines.values()) != {LOCAL}:
            _check_variables(files.variables_read(record.snapshot, os.environ), {*plan.variables, *ignored})
        record.store(files)
    except BaseException:
        record.unlock()
        record.remove(".")
        raise
    return record


def _check_variables(read: Mapping[str, str], decided: Collection[str]) -> None:
    """Without a variable, the script would use its default, and train another model without an error."""
    if undecided := sorted(read.keys() - set(decided)):
        first = undecided[0]
        others = f" The same holds for {project.some(undecided[1:])}." * (len(undecided) > 1)
        raise UsageError(
            f"{read[first]} reads the variable {first}, which is set here but would not be on the machines.{others} "
            f"Pass it on with --env {first}, or leave it out with --ignore {first}"
        )
