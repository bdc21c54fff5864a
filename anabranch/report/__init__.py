"""A self-contained HTML report on one or more runs."""

from __future__ import annotations

import base64
import json
import re
import shlex
from dataclasses import replace
from importlib import resources
from pathlib import Path
from typing import Any

from anabranch._util.loops import run_async
from anabranch.admin.account import account_of, read_account
from anabranch.checkpoints.reading import read_checkpoint
from anabranch.errors import CheckpointError, UsageError
from anabranch.host.scheduler import records
from anabranch.host.scheduler.records import JobRecord
from anabranch.launch.ssh import summary
from anabranch.launch.ssh.launch_folder import LaunchFolder
from anabranch.orchestrator.core.status.view import ledger_rows, view
from anabranch.orchestrator.core.stored_state import saved_at
from anabranch.orchestrator.reporting.event_log import events_in
from anabranch.orchestrator.storage.loading import state_of
from anabranch.orchestrator.web.answers import to_json
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.messages import unpack
from anabranch.spec import parse_stored

STORM = ("calm", "storm")  # the two runs of `anabranch chaos`
_HERE = resources.files("anabranch.report")
_STATIC = resources.files("anabranch.orchestrator.web") / "static"
_SHARED = (
    "axes.js",
    "charts.js",
    "dom.js",
    "ending.js",
    "format.js",
    "script_curves.js",
    "views.js",
)  # shared with the status page
_IMPORT = re.compile(r'from "\./(\w+\.js)"')


def collect(run: str) -> list[dict[str, Any]]:
    """Collect report data from a live run's URL, a run directory, or the folder of `anabranch chaos`."""
    if "://" in run:
        url = RunUrl.parse(run)
        return [{"title": url.run, **run_async(read_account(url))}]
    folder = Path(run)
    if all((folder / part / "run").is_dir() for part in STORM):
        return [{"title": part, **_recorded(folder / part / "run")} for part in STORM]
    title = folder.name or run
    if folder.parent.name == records.JOBS:
        title = f"{folder.absolute().parents[1].name}, job {folder.name}"
    return [{"title": title, **_recorded(folder)}]


def of_launch(folder: Path) -> dict[str, Any] | None:
    """Return the report data of a `launch --on` that has ended, or None if it has no summary."""
    launch_folder = LaunchFolder(folder.absolute())
    stored = summary.read(launch_folder)
    if stored is None:
        return None
    title = f"{launch_folder.root.name}, launch {folder.name}"
    return {"title": title, **(stored.run or {}), "launch": stored.model_dump(exclude={"run"})}


def _recorded(folder: Path) -> dict[str, Any]:
    events = events_in(folder) if folder.is_dir() else ()
    try:
        checkpoint = read_checkpoint(folder, keeps="state")
    except CheckpointError as error:
        raise UsageError(f"{error}; `anabranch checkpoint` writes one for a live run") from None
    spec = parse_stored(checkpoint.manifest["spec"])
    copies = [checkpoint]
    job, place = _job_in(folder)
    if job is not None and (place / records.STATE).is_file() and (stored := (place / records.STATE).read_bytes()):
        copies.append(replace(checkpoint, state=stored))
    # The host stores a job's state after its last evaluation, but a job may have been resumed since.
    newest = max(reversed(copies), key=lambda copy: state_of(copy, spec)[1].training_s)
    state, history = state_of(newest, spec)
    shown = view(state, saved_at(unpack(newest.state)["core"]))
    shown["ledger"] = ledger_rows(shown)
    described = None if job is None else job.shown(shlex.quote(str(folder)), current=True)
    return account_of(shown, history, events, described)


def _job_in(folder: Path) -> tuple[JobRecord | None, Path]:
    """Return the job of a run directory or of its `jobs/N`, and that job's folder."""
    if folder.parent.name == records.JOBS:
        jobs = [job for job in records.read_all(folder.parents[1]) if str(job.number) == folder.name]
        return (jobs[0] if jobs else None), folder
    jobs = records.read_all(folder)
    if not jobs or jobs[-1].closed:
        return None, folder
    return jobs[-1], records.folder_of(folder, jobs[-1].number)


def render(runs: list[dict[str, Any]]) -> str:
    """The file. Names and reasons of members stay data in it, never markup."""
    original = [run["title"] for run in runs]
    same = [original[:at].count(title) for at, title in enumerate(original)]
    titles = [f"{title} ({before + 1})" if before else title for title, before in zip(original, same, strict=True)]
    entries = [{**run, "title": title} for run, title in zip(runs, titles, strict=True)]
    data = to_json({"runs": entries}).replace("<", "\\u003c")
    modules = {name: _module((_STATIC / name).read_text("utf-8")) for name in _SHARED}
    parts = {
        "title": "anabranch report",
        "style": (_STATIC / "page.css").read_text("utf-8"),
        "modules": json.dumps({"imports": modules}),
        "data": data,
        "script": _bare((_HERE / "report.js").read_text("utf-8")),
    }
    page = (_HERE / "report.html").read_text("utf-8")
    return re.sub(r"\{\{(\w+)\}\}", lambda found: parts[found[1]], page)


def _module(source: str) -> str:
    """A script as an address that an import map can name: a single file has no others beside it."""
    return "data:text/javascript;base64," + base64.b64encode(_bare(source).encode()).decode()


def _bare(source: str) -> str:
    return _IMPORT.sub(r'from "\1"', source)
