"""What all parts of a launcher share."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from anabranch._util.values import list_some
from anabranch.errors import MachineFailed, UsageError
from anabranch.launch.ssh.background_transfers import MergeWaits
from anabranch.launch.ssh.connection.shell import MachineShell
from anabranch.launch.ssh.display.screen import Screen
from anabranch.launch.ssh.holdings import HoldingKind, MachineHolding
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchRecord, LaunchStage
from anabranch.launch.ssh.packaging import variables
from anabranch.launch.ssh.packaging.project import Project

MIN_SECRET_LENGTH = 8  # Hiding a shorter value would garble the output.

_PASSWORD_IN_URL = r"(?<=://)[^\s/@:]*:[^\s/@]+(?=@)"


@dataclass
class LaunchContext:
    """The state that all parts of a running launcher share. Whoever changes the `record` calls `store_record`."""

    folder: LaunchFolder
    record: LaunchRecord
    project: Project
    screen: Screen
    sockets: Path  # a private folder with a short path
    merge_waits: MergeWaits = field(default_factory=MergeWaits)
    shells: list[MachineShell] = field(default_factory=list)  # of all machines
    _has_warned: bool = False  # that the record cannot be stored

    @property
    def is_online(self) -> bool:
        """Whether any other machine is connected. Otherwise, the trouble is probably the launching machine's own."""
        return any(shell.is_connected and not shell.is_local for shell in self.shells)

    def store_record(self) -> None:
        """Write the record, so that `anabranch attach` or the same command can continue from here.

        A full disk must not end the job. The record that then stays there lists more holdings, and never fewer.
        """
        try:
            self.folder.store(self.record)
        except UsageError as error:
            if not self._has_warned:
                self.screen.notify(str(error))
            self._has_warned = True

    def enter(self, stage: LaunchStage) -> None:
        """Record how far the launch has come."""
        if self.record.state != stage:
            self.record.state = stage
            self.store_record()

    def note_progress(self, status: Mapping[str, Any]) -> None:
        """Record what the host's status says about the job, which a later launch needs if this launcher is killed."""
        self.merge_waits.update(status)
        record = self.record
        progress = status.get("progress")
        job = status.get("job") or {}
        if not (progress or job.get("step")) or record.state not in ("starting", "training"):
            return
        before = (record.state, record.is_unchanged_loop, record.is_trained)
        record.state = "training"
        record.is_unchanged_loop = (
            record.is_unchanged_loop or progress is None
        )  # Only an unchanged loop has steps but no length.
        record.is_trained = (progress or 0) >= 1
        if before != (record.state, record.is_unchanged_loop, record.is_trained):
            self.store_record()

    def hold(self, holding: MachineHolding) -> None:
        """Add to the list of holdings. This must precede the start of the program that creates the thing."""
        if holding not in self.record.holdings and not self.record.is_estimate:  # Its files are of no use.
            holdings = [*self.record.holdings, holding]
            try:
                self.folder.store(self.record.model_copy(update={"holdings": holdings}))
            except UsageError as error:
                raise MachineFailed(str(error)) from None
            self.record.holdings = holdings

    def held(self, kind: HoldingKind) -> list[MachineHolding]:
        """Return what the machines still hold of one kind, according to the record."""
        return [holding for holding in self.record.holdings if holding.kind == kind]

    def settle(self, settled: Sequence[MachineHolding], remaining: Sequence[MachineHolding] = ()) -> None:
        """Remove entries from the holdings, and in the same write add those for what is `remaining` of them."""
        kept = [holding for holding in self.record.holdings if holding not in settled]
        self.record.holdings = kept + [holding for holding in remaining if holding not in kept]
        self.store_record()

    def variables(self) -> dict[str, str]:
        """Return the variables that the machines get. Secrets are not stored, so this process must have them."""
        values = {}
        unset = []
        for name, stored in self.record.variables.items():
            value = variables.value_of(name) if stored is None else stored
            if value is None:
                unset.append(name)
            else:
                values[name] = value
        if unset:
            raise MachineFailed(
                f"the launch passes on {list_some(unset)}: export that, and run `anabranch attach` again"
            )
        return values

    def secrets(self) -> str:
        """Return a pattern for the values of secret variables, and for the password in any URL."""
        values = [variables.value_of(name) or "" for name, value in self.record.variables.items() if value is None]
        values.append(self.record.key)
        patterns = [re.escape(value) for value in values if len(value) >= MIN_SECRET_LENGTH]
        return "|".join([*patterns, _PASSWORD_IN_URL])

    def hide_secrets(self, text: str) -> str:
        """Return the text with each secret replaced by asterisks."""
        return re.sub(self.secrets(), "***", text)


@contextmanager
def opened(launch_folder: LaunchFolder, screen: Screen) -> Iterator[LaunchContext]:
    """Yield the context of a stored launch. The caller holds the folder's lock."""
    with tempfile.TemporaryDirectory(prefix="anabranch-", dir="/tmp") as sockets:  # A socket's path must be short.
        yield LaunchContext(launch_folder, launch_folder.record(), launch_folder.project(), screen, Path(sockets))
