"""What the launcher is doing with a machine, for the terminal and the status page."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field

from anabranch._util.loops import end_tasks
from anabranch._util.values import size_text
from anabranch.errors import MachineFailed
from anabranch.queue.protocol.host import MachineStage

MEASURE_INTERVAL_S = 3.0
MAX_NOTE_LENGTH = 60


@dataclass
class MachineTask:
    """One thing that the launcher does with a machine, such as an installation."""

    stage: MachineStage
    subject: str
    note: str = ""  # the latest sign of progress
    began: float = field(default_factory=time.monotonic)

    @property
    def detail(self) -> str:
        if self.note:
            return f"{self.subject} ({self.note})"
        return self.subject


class MachineActivity:
    """The tasks of one machine. They may overlap, and the latest is the one that is shown."""

    def __init__(self, hide_secrets: Callable[[str], str] = str) -> None:
        self._hide_secrets = hide_secrets
        self._tasks: list[MachineTask] = []

    @property
    def current(self) -> MachineTask | None:
        if not self._tasks:
            return None
        return self._tasks[-1]

    @contextmanager
    def doing(self, stage: MachineStage, subject: str = "") -> Iterator[MachineTask]:
        """Show a task during the block."""
        task = MachineTask(stage, subject)
        self._tasks.append(task)
        try:
            yield task
        finally:
            self._tasks.remove(task)

    def note(self, line: str) -> None:
        """Show a line of an installer's output beside the current task."""
        if self.current is not None and line.strip():
            text = " ".join(self._hide_secrets(line).split())
            self.current.note = "".join(filter(str.isprintable, text))[:MAX_NOTE_LENGTH]

    @asynccontextmanager
    async def transferring(
        self, stage: MachineStage, subject: str, size: int, arrived_bytes: Callable[[], Awaitable[int]]
    ) -> AsyncIterator[None]:
        """Show a transfer of `size` bytes during the block. `arrived_bytes` is called only if the transfer lasts."""

        async def measure() -> None:
            while True:
                await asyncio.sleep(MEASURE_INTERVAL_S)
                with suppress(MachineFailed, OSError, ValueError):
                    arrived = min(size, max(0, await arrived_bytes()))
                    task.note = f"{size_text(arrived)} of {size_text(size)}"

        with self.doing(stage, subject) as task:
            task.note = size_text(size)
            measuring = asyncio.create_task(measure(), name="measure a transfer")
            try:
                yield
            finally:
                await end_tasks(measuring)
