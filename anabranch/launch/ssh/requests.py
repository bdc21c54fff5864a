"""What `anabranch attach` asks of a launcher, and the files by which it reaches one in another terminal.

The folder `requests/` has `ID.txt` until the launcher takes it. `ID.answers` then gets a line for each answer.
"""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from anabranch.errors import UsageError
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.launch.ssh.launch_folder import LaunchFolder

STOP = "stop"
ADD = "add"
REMOVE = "remove"
REMOVE_WITH_DATA = "remove-with-data"

TAKE_S = 10.0  # for a running launcher to take a request
_POLL_INTERVAL_S = 0.05
_FOLDER = "requests"
_ANSWERS = ".answers"


class AttachAnswer(NamedTuple):
    """One line of a launcher's reply to `anabranch attach`."""

    text: str
    status: int | None  # The last answer has the command's exit status.


@dataclass(frozen=True)
class AttachRequest:
    """A request to stop the job, or to add or remove machines."""

    action: str
    machines: tuple[str, ...] = ()
    answers: Path | None = None  # unless the launcher's own command has asked

    @property
    def is_removal(self) -> bool:
        return self.action in (REMOVE, REMOVE_WITH_DATA)

    def answer(self, text: str, status: int | None = None) -> None:
        """Send a line to the terminal that has asked. With a `status`, that command ends."""
        if self.answers is not None:
            with suppress(OSError), self.answers.open("a", encoding="ascii") as file:  # The launcher shows it too.
                file.write(json.dumps(AttachAnswer(text, status)) + "\n")


def send(launch_folder: LaunchFolder, request: AttachRequest) -> Path:
    """Wait until the running launcher has taken a request, and return the file for `read_answers`."""
    folder = RunDirectory(launch_folder.path / _FOLDER)
    file = folder.path / f"{secrets.token_hex(8)}.txt"
    folder.write(file.name, f"{request.action} {','.join(request.machines)}")
    give_up_at = time.monotonic() + TAKE_S
    while file.exists():
        if time.monotonic() > give_up_at:
            file.unlink(missing_ok=True)
            raise UsageError(f"the launcher of {launch_folder} does not answer: look at its terminal")
        time.sleep(_POLL_INTERVAL_S)
    return file.with_suffix(_ANSWERS)


def take(launch_folder: LaunchFolder) -> Iterator[AttachRequest]:
    """Yield the waiting requests. Each is deleted once the caller asks for the next."""
    for file in sorted((launch_folder.path / _FOLDER).glob("*.txt")):
        with suppress(FileNotFoundError):
            action, _, machines = file.read_text().strip().partition(" ")
            yield AttachRequest(action, tuple(machines.split(",")), file.with_suffix(_ANSWERS))
            file.unlink()


def read_answers(launch_folder: LaunchFolder, file: Path) -> Iterator[AttachAnswer]:
    """Yield the answers as they come, until the launcher has ended."""
    count = 0
    has_launcher = True
    while has_launcher:
        time.sleep(_POLL_INTERVAL_S)
        has_launcher = launch_folder.has_launcher()
        with suppress(FileNotFoundError):
            *lines, _ = file.read_text(encoding="ascii").split("\n")
            for line in lines[count:]:
                yield AttachAnswer(*json.loads(line))
            count = len(lines)
