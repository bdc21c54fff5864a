"""The list of what the machines hold that the user lacks. It is a part of the launch's stored record.

An entry is stored before the program that may create the thing starts. It is removed only when the thing is on the
launching machine, when the job's results have replaced it, or when the machine has answered that it is gone. A killed
launcher therefore leaves too many entries, and never too few.

| who | what it does while an entry exists |
| --- | --- |
| `succession.py` | gives no other launch that folder on the machines, and stops a launch that would start over |
| `outputs/at_end.py` | does not run the command on that machine |
| `outputs/retrieval.py` | fetches the thing, and removes the entry |
| `ending.py` | names it, and does not exit with 0, unless the user has chosen a place outside the project for it |
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Literal

from pydantic import BaseModel

from anabranch._util.values import list_some

HOST_FOLDER = "the-host"

HoldingKind = Literal["files", "host", "outside"]


def host_folder(number: int) -> str:
    """Each host of a launch has its own folder, because it may move between machines that share a disk."""
    return f"{HOST_FOLDER}-{number}" if number else HOST_FOLDER


class MachineHolding(BaseModel):
    """A record of results on a remote machine that are not fetched yet. It is stored, so fields keep their names.

    - `files` are whatever a worker's script writes: its outputs and its checkpoints.
    - `host` is the host's model.
    - `outside` are the files outside the project that remain once the worker's other files are here.
    """

    kind: HoldingKind
    machine: str  # its name
    address: str
    folder: str  # the name of the worker's or the host's own folder
    paths: list[str] = []  # the absolute paths of the files outside the project
    is_in_tree: bool = False  # Some of them lie in the worker's own folder all the same (`remote/view.py`).

    @property
    def is_in_launch_place(self) -> bool:
        """Whether it lies in the machine's folder for the launch, which a later launch would clean."""
        return self.kind != "outside" or self.is_in_tree

    def location(self, launch_place: str) -> str:
        """Return a path on the machine that exists while the thing does. `launch_place` is the launch's folder."""
        if self.kind == "outside":
            return self.paths[0]
        return f"{launch_place}/{self.folder}"

    def describe(self, launch_place: str) -> str:
        """Say what it is, and where it lies on its machine."""
        if self.kind == "files":
            return f"the files that the script has written (in {self.location(launch_place)}/project)"
        if self.kind == "host":
            return f"the host's model (in {self.location(launch_place)})"
        folders = sorted({os.path.dirname(path) for path in self.paths})
        return f"files outside the project (in {list_some(folders, 3)})"


def summary(holdings: Iterable[MachineHolding], launch_place: str) -> str:
    """Return a sentence that names each machine with what it holds."""
    by_machine: dict[str, list[str]] = {}
    for holding in holdings:
        by_machine.setdefault(holding.machine, []).append(holding.describe(launch_place))
    return "; ".join(f"{machine} still has {list_some(things, 3)}" for machine, things in by_machine.items())
