"""A self-contained HTML report on one or more runs."""

from __future__ import annotations

import base64
import json
import re
from collections import deque
from collections.abc import Iterable
from importlib import resources
from pathlib import Path
from typing import Any

from anabranch._util.loops import run_async
from anabranch.admin.operate import curves, happened, status
from anabranch.checkpoints.reading import read_checkpoint
from anabranch.errors import CheckpointError, UsageError
from anabranch.orchestrator.core.status.view import ledger_rows, view
from anabranch.orchestrator.core.stored_state import saved_at
from anabranch.orchestrator.reporting.event_log import ROUTINE, events_in
from anabranch.orchestrator.reporting.history import RUN, RunHistory
from anabranch.orchestrator.storage.loading import state_of
from anabranch.orchestrator.web.answers import to_json
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.messages import unpack
from anabranch.spec import parse_stored

EVENTS_SHOWN = 300  # per run, excluding routine events
STORM = ("calm", "storm")  # the two runs of `anabranch chaos`
_HERE = resources.files("anabranch.report")
_STATIC = resources.files("anabranch.orchestrator.web") / "static"
_SHARED = ("axes.js", "charts.js", "dom.js", "format.js", "views.js")  # shared with the status page
_IMPORT = re.compile(r'from "\./(\w+\.js)"')


def collect(run: str) -> list[dict[str, Any]]:
    """Collect report data from a live run's URL, a run directory, or the folder of `anabranch chaos`."""
    if "://" in run:
        url = RunUrl.parse(run)
        shown = run_async(status(url))
        if "members" not in shown:
            raise UsageError(f"{url.redacted}: {shown['phase']}")
        return [_section(url.run, shown, run_async(curves(url)), run_async(happened(url, EVENTS_SHOWN)))]
    folder = Path(run)
    if all((folder / part / "run").is_dir() for part in STORM):
        return [_recorded(folder / part / "run", part) for part in STORM]
    return [_recorded(folder, folder.name or run)]


def _recorded(folder: Path, title: str) -> dict[str, Any]:
    events = events_in(folder) if folder.is_dir() else ()
    try:
        checkpoint = read_checkpoint(folder, momenta=False)
    except CheckpointError as error:
        raise UsageError(f"{error}; `anabranch checkpoint` writes one for a live run") from None
    state, history = state_of(checkpoint, parse_stored(checkpoint.manifest["spec"]))
    shown = view(state, saved_at(unpack(checkpoint.state)["core"]))
    shown["ledger"] = ledger_rows(shown)
    return _section(title, shown, history, events)


def _section(
    title: str, shown: dict[str, Any], history: RunHistory, events: Iterable[dict[str, Any]]
) -> dict[str, Any]:
    rare = deque((event for event in events if event["kind"] not in ROUTINE), maxlen=EVENTS_SHOWN)
    entries = [{key: event.get(key) for key in ("time", "kind", "reason")} for event in rare]
    return {"title": title, "shown": shown, "curves": history.run.columns(RUN), "events": entries}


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
