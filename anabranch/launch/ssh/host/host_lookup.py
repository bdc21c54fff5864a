"""Finds the host of a project's launch, for commands such as `status`, `set` and `export`."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from anabranch.errors import UsageError
from anabranch.launch.ssh.display.status_page import URL_FILE
from anabranch.launch.ssh.launch_folder import ESTIMATE, LaunchFolder, LaunchRecord
from anabranch.queue.client.url import RunUrl

_RUN_DIRECTORY = Path("host", "run")  # of a host that runs on this machine
_COPY = Path("host", "copy")  # of a remote host's latest checkpoint (`host_copy.py`)


def newest_launch(folder: Path) -> str:
    """Return the folder of the project's newest launch, or "". One whose launcher is running comes first."""
    launches = [one for one in LaunchFolder.all_around(folder) if one.path.name != ESTIMATE]
    if not launches:
        return ""
    for launch_folder in launches:
        if launch_folder.has_launcher():
            return str(launch_folder)
    return str(launches[0])


def host_of(folder: Path, *, accepts_copy: bool = False) -> str:
    """Return the run directory of a launch's host if that is on this machine, and otherwise its URL.

    With `accepts_copy`, the result may be the last checkpoints of a host that has ended on another machine.
    Raises `UsageError` with the remedy if the host cannot be reached.
    """
    launch_folder = LaunchFolder(folder.absolute())
    has_launcher = launch_folder.has_launcher()
    announced = None
    if has_launcher:  # A launcher that was killed has left its file behind.
        announced = _url_in(folder / URL_FILE)
    elif accepts_copy and (folder / _COPY).is_dir():
        record = launch_folder.record()
        if not any(holding.kind == "host" for holding in record.holdings):
            return str(folder / _COPY)
    local = _url_in(folder / _RUN_DIRECTORY / "url")
    # The directory may be that of an earlier attempt, before the host moved. Each host has its own certificate.
    if local is not None and (announced is None or announced.cert == local.cert):
        return str(folder / _RUN_DIRECTORY)
    if announced is not None:
        return str(announced)
    record = launch_folder.record()
    if record.url and (record.state == "collecting" or launch_folder.is_running(record)):
        return record.url
    if has_launcher:
        raise UsageError(f"the host of the launch {folder} is not running at the moment; try again shortly")
    raise UsageError(f"the launch {folder} {_why_unreachable(record, folder)}")


def why_machine_must_stay(folder: Path, worker: str) -> str:
    """Explain why ending a worker of one of the project's launches does not free its machine, or return ""."""
    for launch_folder in LaunchFolder.all_around(folder):
        with suppress(UsageError):  # A later release has written it.
            record = launch_folder.record()
            for machine, workers in record.workers.items():
                if worker in workers and launch_folder.is_running(record):
                    reason = "runs the job's host" if machine == record.host_on else "has the script's files"
                    return (
                        f"{machine} still {reason}, so do not switch it off. "
                        f"`anabranch attach --remove {machine}` frees it"
                    )
    return ""


def _url_in(file: Path) -> RunUrl | None:
    with suppress(FileNotFoundError):
        return RunUrl.parse(file.read_text(encoding="utf-8").strip())
    return None


def _why_unreachable(record: LaunchRecord, folder: Path) -> str:
    """Complete the sentence "the launch N …" with the reason why it has no host to reach, and the remedy."""
    if record.state == "finished":
        if record.url:
            return "is finished, and the script's files are in the project. To reach its host, give the run's URL"
        return "is finished, and its host is gone. The script's files are in the project"
    if record.state == "collecting":
        return "has finished its job, but its files are still on the machines: `anabranch attach` fetches them"
    if record.is_detached:
        return "is detached: run `anabranch attach` in another terminal, which connects this machine to its host"
    if record.url:
        return "is not running. To reach its host, give the run's URL"
    why = "is not running, and its host was on another machine. Repeat its command to continue the job"
    if record.holds_its_place:
        why += ", or fetch its model with `anabranch attach`"
    if (folder / _COPY).is_dir():
        return f"{why}, or export its last copied checkpoint: `anabranch export {folder / _COPY} weights`"
    return why
