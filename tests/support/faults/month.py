"""A month in the life of a run, played in minutes: what happens to runs that last, one day after the other.

Server, synchronizer and page are processes of their own, started as people start them; workers are whole clients in
this one. Every day guests join and leave (some without a word) and connections break. Besides, one day has a pause
that is longer than what a worker may hold of the shared data, the next one a worker that goes away and comes back
while the quorum is two, the third a server that is started again. Synchronizers end in order or are killed, workers
diverge. After each of these the run has to merge again, and after a day that is like the one before it nothing may
have grown that the work does not need.
"""

from __future__ import annotations

import asyncio
import os
import random
import signal
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np
from redis.exceptions import RedisError

from anabranch.admin.operate import status
from anabranch.queue.client.connection import connect
from anabranch.queue.client.streams import send_command
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.server.embedded import EmbeddedServer
from anabranch.workers.member.synthetic import NumpyStore, Pace, SharedItems, SyntheticWorker, decay
from tests.support.faults.growth import Meter, descriptors, folder_bytes, resident_bytes
from tests.support.faults.results import progress
from tests.support.wait import wait_until

RESIDENTS = ("anna", "bert")
GUESTS = 6  # a day
CUTS = 24  # times a day that every connection breaks
STILL_S = 60.0  # longer the run may not merge nothing while somebody could train
STEP_S = 0.004
DATA = SharedItems(items=16 * 512, batch=16, took=lambda epoch, indices: None)  # a step is a range

#: What a figure may grow by from the second third of the month to the last, and why that is no leak.
ALLOWED: dict[str, float] = {
    "resident_bytes": 6e6,
    "python_blocks": 6000,
    "descriptors": 12,
    "tasks": 12,
    "stream_entries": 120,
    "blob_keys": 60,
    "other_keys": 12,
    "state_fields": 12,
    "ledger_fields": 60,
    "server_bytes": 3e6,
    "synchronizer_bytes": 8e6,
    "synchronizer_descriptors": 6,
}
#: What the work needs: these have limits of their own, which a month in minutes does not reach.
NEEDED = {"folder_bytes": "tape, journal and checkpoints", "written_bytes": "the server's append-only file"}

SETTINGS = {
    "task.name": "synthetic",
    "task.options": "{tensors=8,size=4096}",
    "rounds.quorum": "2",
    "rounds.deadline_min_s": "3",
    "workers.heartbeat_s": "0.5",
    "limits.superseded_ttl_s": "1",
    "limits.blob_ttl_s": "10",
    "limits.broadcast_length": "200",
    "limits.tape_length": "200",
    "checkpoint.every_s": "5",
    "checkpoint.keep": "2",
}


class Month:
    """One run, and who looks after it."""

    def __init__(self, server: EmbeddedServer, folder: Path, seed: int) -> None:
        self.server, self.folder = server, folder
        self.url = RunUrl.parse(f"{server.url}?run=month")
        self.redis = connect(self.url, name="month")
        self.meter = Meter(self.redis, Keys(self.url.run))
        self.happened: Counter[str] = Counter()
        self.longest_still = (0.0, "nothing")  # seconds without a merge, and after what
        self.workers: dict[str, SyntheticWorker] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._leaving: set[str] = set()
        self._diverge: set[str] = set()
        self._random = random.Random(seed)
        self._synchronizer: asyncio.subprocess.Process | None = None

    # --- who is there

    async def lead(self) -> None:
        """Start the synchronizer as people do."""
        settings = [word for item in SETTINGS.items() for word in ("--set", "=".join(item))]
        command = [
            sys.executable,
            "-m",
            "anabranch",
            "synchronizer",
            str(self.url),
            "--dir",
            str(self.folder / "run"),
        ]
        with (self.folder / "synchronizer.log").open("ab") as log:
            self._synchronizer = await asyncio.create_subprocess_exec(
                *command, "--page-port", "0", *settings, stdout=log, stderr=log, env={**os.environ, "NO_COLOR": "1"}
            )

    def come(self, name: str) -> None:
        self._leaving.discard(name)
        worker = self.workers[name] = SyntheticWorker(
            self.url, name, Pace(step_s=STEP_S), data=DATA, train=lambda store, step: self._train(name, store, step)
        )
        self._tasks[name] = asyncio.create_task(worker.run(lambda: name in self._leaving), name=name)

    def _train(self, name: str, store: NumpyStore, step: int) -> float | None:
        if name in self._diverge:
            self._diverge.discard(name)
            for theta in store.theta:
                theta[:] = np.nan
        return decay(store, step)

    async def go(self, name: str, *, farewell: bool = True) -> None:
        """A worker leaves, or is gone."""
        task = self._tasks.pop(name)
        if farewell:
            self._leaving.add(name)
            await task
        else:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        del self.workers[name]

    async def end(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)
        if self._synchronizer is not None and self._synchronizer.returncode is None:
            self._synchronizer.kill()
            await self._synchronizer.wait()
        await self.redis.aclose()

    # --- what is looked at

    @property
    def merged(self) -> int:
        """Tokens, as anybody here last heard."""
        return max((worker.client.tokens for worker in self.workers.values()), default=0)

    async def merges(self, after: str) -> None:
        """The run goes on. Whoever could train did not for so long."""
        for task in self._tasks.values():
            if task.done():
                task.result()
        before, began = self.merged, time.monotonic()
        try:
            await wait_until(lambda: self.merged > before, f"something is merged after {after}", STILL_S)
        except AssertionError as error:
            with suppress(Exception):
                error.add_note(f"status: {(await status(self.url))['findings']}")
            error.add_note((self.folder / "synchronizer.log").read_text()[-3000:])
            raise
        self.longest_still = max(self.longest_still, (time.monotonic() - began, after))

    async def condition(self, name: str, condition: str) -> None:
        """A resident is shown like this."""

        async def shown() -> bool:
            with suppress(RedisError, OSError):
                members = (await status(self.url)).get("members", [])
                return any(m["name"] == name and m["condition"] == condition for m in members)
            return False

        await wait_until(shown, f"{name} is shown as {condition!r}", 4 * STILL_S, 0.2)

    async def quiet(self) -> None:
        """At the end of a day nothing is wrong, and only residents are there."""

        async def well() -> bool:
            shown = await status(self.url)
            here = {member["name"] for member in shown["members"] if not member["gone"]}
            wrong = {finding["kind"] for finding in shown["findings"] if finding["tone"] == "bad"}
            return here == set(RESIDENTS) and wrong <= {"rounds too fast"}  # for this machine

        await wait_until(well, "the run is well, with its residents alone", STILL_S, 0.2)

    async def measure(self) -> None:
        pid = self._synchronizer.pid if self._synchronizer is not None else 0
        persistence: Any = await self.redis.info("persistence")
        await self.meter.take(
            synchronizer_bytes=resident_bytes(pid),
            synchronizer_descriptors=descriptors(pid),
            folder_bytes=folder_bytes(self.folder / "run"),
            written_bytes=persistence["aof_current_size"],
        )

    # --- what happens

    async def live(self, day: int) -> None:
        """One day."""
        await self.guests(day)
        await self.cuts()
        if day % 3 == 0:
            await self.long_pause()
        elif day % 3 == 1:
            await self.one_goes_and_comes()
        else:
            await self.server_again(killed=day % 2 == 0)
        if day % 2 == 0:
            await self.synchronizer_again(killed=day % 4 == 0)
        if day % 5 == 0:
            await self.divergence()
        await self.quiet()
        await self.measure()
        figures = self.meter.samples[-1]
        megabytes = ", ".join(f"{who} {figures[f'{who}_bytes'] / 1e6:.1f} MB" for who in ("server", "synchronizer"))
        progress(
            f"day {day + 1}: {self.merged:,} tokens merged, {megabytes}; {self.longest_still[0]:.1f} s without a "
            f"merge at most, after {self.longest_still[1]}"
        )

    async def guests(self, day: int) -> None:
        """Some with names of their own, some again and again, half of them without a farewell."""
        names = [f"guest-{day}-{number}" if number % 2 else f"regular-{number}" for number in range(GUESTS)]
        for number, name in enumerate(names):
            self.come(name)
            await wait_until(lambda name=name: self.workers[name].step > 3, f"{name} trains", 4 * STILL_S)
            await self.go(name, farewell=number % 4 < 2)
            self.happened["joined and left"] += 1
        await self.merges("guests")

    async def cuts(self) -> None:
        for _ in range(CUTS):
            with suppress(RedisError, OSError):
                await self.redis.client_kill_filter(_type="normal", skipme=True)
            self.happened["all connections cut"] += 1
            await asyncio.sleep(self._random.uniform(0.0, 0.1))  # at any moment of a round
        await self.merges("broken connections")

    async def long_pause(self) -> None:
        """Until nobody gets more data."""
        await send_command(self.redis, self.meter.keys, "pause")
        for name in RESIDENTS:
            await self.condition(name, "waits for a merge")
        await send_command(self.redis, self.meter.keys, "resume")
        self.happened["long pause"] += 1
        await self.merges("a long pause")

    async def one_goes_and_comes(self) -> None:
        """The other one alone is below the quorum, trains on and comes to hold all it may."""
        await self.go(RESIDENTS[1])
        await self.condition(RESIDENTS[0], "waits for a merge")
        self.come(RESIDENTS[1])
        self.happened["away below the quorum"] += 1
        await self.merges("one who came back")

    async def server_again(self, *, killed: bool) -> None:
        await asyncio.to_thread(self.server.kill if killed else self.server.stop)
        await asyncio.to_thread(self.server.start)
        self.happened["server killed" if killed else "server stopped"] += 1
        await self.merges("a server that was started again")

    async def synchronizer_again(self, *, killed: bool) -> None:
        assert self._synchronizer is not None
        self._synchronizer.send_signal(signal.SIGKILL if killed else signal.SIGTERM)
        await self._synchronizer.wait()
        await self.lead()
        self.happened["synchronizer killed" if killed else "synchronizer ended"] += 1
        await self.merges("a new synchronizer")

    async def divergence(self) -> None:
        self._diverge.add(RESIDENTS[0])
        await wait_until(lambda: not self._diverge, "a worker diverged")
        store: Callable[[], Any] = lambda: self.workers[RESIDENTS[0]].store  # noqa: E731
        await wait_until(lambda: all(np.isfinite(theta).all() for theta in store().theta), "it recovers", STILL_S)
        self.happened["diverged"] += 1
        await self.merges("training that diverged")


@asynccontextmanager
async def begun(server: EmbeddedServer, folder: Path, seed: int) -> AsyncIterator[Month]:
    """A run with its residents."""
    month = Month(server, folder, seed)
    try:
        await month.lead()
        for name in RESIDENTS:
            month.come(name)
        await wait_until(lambda: month.merged > 0, "the run begins")
        yield month
    finally:
        await month.end()


def table(month: Month) -> str:
    """What grew, and whether it may."""
    lines = [f"{'':26}{'days 11-20':>14}{'days 21-30':>14}{'may grow by':>14}"]
    for name, medians in month.meter.medians().items():
        earlier, later = medians["earlier"], medians["later"]
        most = f"{ALLOWED[name]:,.0f}" if name in ALLOWED else NEEDED[name]
        grew = name in ALLOWED and later - earlier > ALLOWED[name]
        lines.append(f"{name:26}{earlier:14,.0f}{later:14,.0f}  {most:>12}{'  GREW' if grew else ''}")
    lines.append(", ".join(f"{count} × {what}" for what, count in month.happened.items()))
    return "\n".join(lines)
