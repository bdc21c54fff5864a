"""Keeps the host's event log and journal, which the launcher deletes at the end, and reads the workers' health."""

from __future__ import annotations

import json
import os
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from anabranch._util.recordings import segments
from anabranch.orchestrator.core.port import Core, Decisions
from anabranch.orchestrator.core.rounds import eligibility
from anabranch.orchestrator.replay import journal
from anabranch.orchestrator.replay.decisions import replay_decisions
from anabranch.orchestrator.reporting import event_log
from benchmarks.full_size.results import Row
from benchmarks.full_size.script.reports import Reader

LAPTOP = "laptop"
_WORKER_FOLDERS = "home/.anabranch/projects/*/"


def run_directory(folder: Path, machine: str) -> Path:
    """Return that of the host on this machine. `folder` has the project and the machines' folders."""
    if machine == LAPTOP:
        return folder / "project/.anabranch/1/host/run"
    [run] = folder.glob(f"{machine}/{_WORKER_FOLDERS}**/run-*")
    return run


def keep_host_files(run: Path, kept: Path) -> None:
    """Make hard links, which follow all later writes."""
    for file in (*run.glob(event_log.FILE_NAME), *segments(run / journal.FOLDER)):
        link = kept / file.relative_to(run)
        link.parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError, FileNotFoundError):
            os.link(file, link)


def exit_status(folder: Path, machine: str) -> int | None:
    """Return what the keeper of a machine's worker has stored about its last start."""
    for file in folder.glob(f"{machine}/{_WORKER_FOLDERS}**/{machine}/state.json"):
        return json.loads(file.read_text()).get("end", {}).get("status")
    return None


class _Observer:
    """Looks at the host's state during a replay of its journal, because the event log has these only as sentences."""

    def __init__(self) -> None:
        self.hung: set[str] = set()
        self.speedup: float | None = None  # the last that the host has reported
        self.digests: set[bytes] = set()  # of all versions

    def __call__(self, core: Core, what: object, now: float) -> None:
        if not isinstance(what, Decisions):
            return
        state = core.state
        self.digests.update(fragment.digest for fragment in state.fragments)
        if state.job is None or state.job.stage != "training":
            return
        self.speedup = state.plan.measured_speedup or self.speedup
        longest_s = eligibility.longest_step_s(state, now)
        for number, member in state.members.items():
            stall = state.slicing.stalls.get(number)
            is_overdue = stall is not None and stall.is_overdue
            if is_overdue or eligibility.condition(member, state, now, longest_s) == "stuck":
                self.hung.add(member.name)


def _whole_downloads(reader: Reader, digests: set[str]) -> int:
    """A worker has joined once it follows the differences, and at the latest when it has evaluated or saved."""
    downloads = reader.events("download")
    differences = [event for event in downloads if event["codec"] == "int4"]
    signs = [*differences, *reader.events("evaluating"), *reader.events("saved")]
    joined_at = min((event["at"] for event in signs), default=0.0)
    return sum(event["at"] > joined_at and event["digest"] in digests for event in downloads)


def health(kept: Path, readers: Mapping[str, Reader]) -> Row:
    events = list(event_log.events_in(kept))
    if not any(event["kind"] == "joined" for event in events):
        raise RuntimeError("the host's event log shows no worker, so their health is unknown")
    observer = _Observer()
    replayed = replay_decisions(segments(kept / journal.FOLDER), watch=observer)
    digests = {digest.hex() for digest in observer.digests}
    return {
        "reported": observer.speedup,
        "hung": sorted(observer.hung),
        "push_mode": sorted({event["name"] for event in events if event["kind"] == "distant"}),
        "whole_downloads": {name: _whole_downloads(reader, digests) for name, reader in readers.items()},
        "replay_difference": replayed.difference,  # The replay ends there, and misses what follows.
        "events": dict(Counter(event["kind"] for event in events)),
    }
