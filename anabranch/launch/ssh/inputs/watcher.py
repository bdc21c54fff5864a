"""Applies `check.py` to one worker, while its script runs and when it has ended.

| the script | what happens |
| --- | --- |
| has read an earlier output that may travel, and has not trained without it | It starts again with that file. |
| has failed before its training | Its worker drops out with the remedy, and the others go on. |
| has trained without an input | The whole launch stops, because the model already has that work. |
"""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import suppress

from anabranch.errors import MachineFailed
from anabranch.hook import marks
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.inputs import check, remedy
from anabranch.launch.ssh.inputs.check import Findings
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.machines.remote_process import ProcessExit
from anabranch.launch.ssh.packaging.project import MAX_COPIED_FILE_BYTES

MIN_INTERVAL_S = 2.0
MAX_INTERVAL_S = 15.0
DATA_INTERVAL_S = 120.0  # between two looks at all data files
MAX_PARTIAL_UPLOADS = 2  # A script that asks for earlier outputs once more gets all of them.
SAME_SAVE_NS = 60 * 10**9  # Large files of one folder that are so close in time belong to one checkpoint.


class InputWatcher:
    """Checks that a remote worker's script finds the same input files as on the user's machine.

    `RemoteWorker` calls `begin_start`, runs `watch` beside the script, and then awaits `check_exit`.
    """

    def __init__(self, launch: LaunchContext, machine: Machine, worker: str) -> None:
        self.has_joined = False  # and all that the script has sought until then is checked
        self.marks: list[str] = []  # at the latest look
        self.needs_outputs = False
        self.problem = ""  # that may explain why the script has failed
        self._launch = launch
        self._machine = machine
        self._worker = worker
        self._offset = 0

    def begin_start(self) -> None:
        """The machine may have come back with an empty disk, and so with a new log."""
        self.has_joined = False
        self.marks = []
        self.needs_outputs = False
        self._offset = 0

    async def watch(self) -> None:
        """Run until cancelled. Most scripts seek their files early, so the looks become rarer."""
        joined_at = time.monotonic()
        data_due_at = 0.0
        while True:
            await asyncio.sleep(min(max(MIN_INTERVAL_S, (time.monotonic() - joined_at) / 4), MAX_INTERVAL_S))
            if not self.has_joined:
                joined_at = time.monotonic()
            if self._launch.record.state == "starting" and not self._launch.record.url:  # No script trains yet.
                continue
            with suppress(MachineFailed):  # `check_exit` must succeed in any case.
                checks_data = time.monotonic() >= data_due_at
                findings = await check.look(
                    self._launch, self._machine, self._worker, self._offset, checks_data=checks_data
                )
                if checks_data and findings.has_joined:
                    data_due_at = time.monotonic() + DATA_INTERVAL_S
                if findings.has_joined and marks.NEEDS_OUTPUTS not in findings.marks:
                    self._judge(findings)

    async def check_exit(self, end: ProcessExit) -> None:
        """Check an ended script's inputs, and decide whether it must start again with earlier outputs."""
        findings = await check.look(self._launch, self._machine, self._worker, self._offset)
        has_failed = bool(end.status) and not end.was_stopped
        may_travel = set(findings.placeholders).isdisjoint(self._launch.project.name_only)
        is_unharmed = marks.NEEDS_OUTPUTS in end.marks or (has_failed and marks.JOINED not in end.marks)
        self.needs_outputs = (
            may_travel and is_unharmed and bool(findings.placeholders or marks.NEEDS_OUTPUTS in end.marks)
        )
        if self.needs_outputs:
            self._add_outputs(findings.placeholders)
        elif findings.has_joined:
            self._judge(findings)
        elif has_failed and not findings.is_as_alone:
            self.problem = remedy.describe(self._launch, self._worker, findings)

    def _judge(self, findings: Findings) -> None:
        record = self._launch.record
        if not findings.is_as_alone and not record.missing_inputs:
            record.missing_inputs = remedy.describe(self._launch, self._worker, findings)
            self._launch.store_record()
        self._offset = findings.offset
        self.marks = findings.marks
        self.has_joined = True

    def _add_outputs(self, read: list[str]) -> None:
        """Send what the script has read with the rest of its checkpoint, since a folder may hold many others."""
        record = self._launch.record
        files = self._launch.project.files
        if read and not set(read).difference(*record.sent_outputs):  # Another worker has asked for the same.
            return
        added = []
        for name in self._launch.project.placeholders:
            near = [one for one in read if name.startswith(os.path.join(os.path.dirname(one), ""))]
            is_same_save = any(abs(files[name][1] - files[one][1]) <= SAME_SAVE_NS for one in near)
            if is_same_save or files[name][0] <= MAX_COPIED_FILE_BYTES:
                added.append(name)
        record.sends_outputs = not read or len(record.sent_outputs) >= MAX_PARTIAL_UPLOADS
        record.sent_outputs.append(added)
        self._launch.store_record()
