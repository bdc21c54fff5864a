"""A launch's summary: how it has ended, its figures, its machines and its files.

The launcher shows it on the host's page before it ends the host, and stores it for `anabranch report`.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Iterable
from typing import Any, Literal

from pydantic import BaseModel, ValidationError

from anabranch._util.values import list_some
from anabranch.errors import AnabranchError, UsageError
from anabranch.hook.machine_paths import is_weights
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.launch.ssh.host.host_process import import_operate
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchRecord
from anabranch.launch.ssh.workers.worker import RemoteWorker, WorkerState
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.host import FILES_LISTED, FetchedFile, LaunchEnding, LaunchOutcome, ScriptCurves

log = logging.getLogger("anabranch.launch")

FILE = "summary.json"
ANSWER_S = 5.0  # for the host's figures, without which a launch ends just as well


class LaunchSummary(BaseModel):
    """The content of `summary.json`. It is stored, so its fields keep their names."""

    format: Literal[1] = 1
    ending: LaunchEnding
    machines: list[dict[str, Any]] = []  # as the page shows them
    script_curves: ScriptCurves = ScriptCurves()
    run: dict[str, Any] | None = None  # the host's account (`admin/account.py`), if it has given one


def outcome_of(
    record: LaunchRecord, workers: Iterable[RemoteWorker], *, was_stopped: bool, is_complete: bool
) -> tuple[LaunchOutcome, str]:
    """Say how the launch has ended. The sentence goes to the host, so it quotes nothing from the script."""
    if record.state == "finished" and is_complete:
        return "finished", "the launch is finished"
    if record.state == "finished":
        return "failed", "the job is finished, but some of its results are missing"
    if was_stopped:
        return "interrupted", "the launch was interrupted"
    if record.missing_inputs:
        return "failed", "the launch has stopped, because the script lacks something that it has on your machine"
    failed = [f"{one.name} (exit status {one.status})" for one in workers if one.state == WorkerState.FAILED]
    if failed:
        when = " after its training" if record.is_trained else ""
        return "failed", f"the script has failed{when} on {list_some(failed)}"
    if record.is_trained:
        return "failed", "the job is finished, but its files could not be fetched"
    return "failed", "no machine could finish the job"


def ending_of(folder: LaunchFolder, outcome: LaunchOutcome, says: str) -> LaunchEnding:
    """Add the files that the launch has put into the project, the weights first."""
    sizes = {name: (folder.root / name).lstat().st_size for name in folder.untouched(folder.delivered())}
    names = sorted(sizes, key=lambda name: (not is_weights(name), name.count("/"), name))
    files = [FetchedFile(name=name, size_bytes=sizes[name]) for name in names[:FILES_LISTED]]
    return LaunchEnding(outcome=outcome, says=says, files=files, omitted_files=len(names) - len(files))


async def read_figures(url: RunUrl) -> dict[str, Any] | None:
    """Return the host's account of the job, or None if it does not answer."""
    operate = await import_operate()
    from anabranch.admin.account import read_account

    try:
        async with asyncio.timeout(ANSWER_S):
            return await read_account(url)
    except (AnabranchError, *operate.STALL) as error:
        log.debug("the launch's summary lacks the host's figures: %s", error)
        return None


def store(folder: LaunchFolder, summary: LaunchSummary) -> bool:
    """Write the summary, and return whether that has succeeded. A full disk must not hide the launch's result."""
    try:
        RunDirectory(folder.path).write(FILE, json.dumps(summary.model_dump()))
    except UsageError as error:
        log.debug("the launch's summary is not stored: %s", error)
        return False
    return True


def read(folder: LaunchFolder) -> LaunchSummary | None:
    """Return the summary of a launch that has ended, or None. Raises `UsageError` if it is damaged."""
    path = folder.path / FILE
    if not path.exists() or folder.is_running(folder.record()):
        return None
    try:
        return LaunchSummary.model_validate(json.loads(path.read_bytes()))
    except (OSError, ValueError) as error:
        reason = error.errors()[0]["msg"] if isinstance(error, ValidationError) else error
        raise UsageError(f"{path} cannot be read ({reason}). It is damaged, or a later release wrote it") from None
