"""What the launcher is doing with a machine, for the terminal and the status page."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field

from anabranch._util.loops import end_tasks
from anabranch._util.values import duration_text, rate_text, size_text
from anabranch.errors import MachineFailed
from anabranch.queue.protocol.host import MachineStage

MEASURE_INTERVAL_S = 1.0
RATE_MEASUREMENTS = 20  # over which a transfer's rate is taken
MIN_ESTIMATED_BYTES = 100e3  # Fewer say nothing about the rate.
MAX_NOTE_LENGTH = 60


def transfer_text(arrived: int, size: int, bytes_per_s: float) -> str:
    """Return a text such as "120 MB of 2 GB at 96 Mbit/s, 3 min left"."""
    text = f"{size_text(arrived)} of {size_text(size)}"
    if bytes_per_s <= 0 or arrived < MIN_ESTIMATED_BYTES:
        return text
    return f"{text} at {rate_text(bytes_per_s)}, {duration_text(max(1, round((size - arrived) / bytes_per_s)))} left"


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
    """What the launcher is doing with one machine, for display. Of overlapping tasks, the latest is shown."""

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
        self,
        stage: MachineStage,
        subject: str,
        size: int,
        arrived_bytes: Callable[[], Awaitable[int]],
        notify: Callable[[str], None] | None = None,
    ) -> AsyncIterator[None]:
        """Show a transfer of `size` bytes during the block. `arrived_bytes` is called only if the transfer lasts.

        `notify` gets the first estimate, for which a log would otherwise wait until its next summary.
        """

        async def measure() -> None:
            recent = deque([(task.began, 0)], maxlen=RATE_MEASUREMENTS)
            while True:
                await asyncio.sleep(MEASURE_INTERVAL_S)
                with suppress(MachineFailed, OSError, ValueError):
                    arrived = min(size, max(0, await arrived_bytes()))
                    since, earlier = recent[0]
                    task.note = transfer_text(arrived, size, (arrived - earlier) / (time.monotonic() - since))
                    if notify is not None and arrived >= MIN_ESTIMATED_BYTES > recent[-1][1]:
                        notify(task.note)
                    recent.append((time.monotonic(), arrived))

        with self.doing(stage, subject) as task:
            task.note = size_text(size)
            measuring = asyncio.create_task(measure(), name="measure a transfer")
            try:
                yield
            finally:
                await end_tasks(measuring)
