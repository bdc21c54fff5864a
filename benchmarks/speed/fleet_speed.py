"""Measures the synchronizer's CPU time per contribution, event loop lag and journal cost as the fleet grows.

Synthetic workers in one process send 16 KB fragments, at the same total rate for every fleet size.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from anabranch._util.loops import run_async
from anabranch._util.recordings import segments
from anabranch.orchestrator.core.events import Offer
from anabranch.orchestrator.model.global_model import GlobalModel
from anabranch.orchestrator.replay import journal
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.queue.client.url import RunUrl
from anabranch.queue.server.embedded import EmbeddedServer, ServerOptions
from anabranch.spec import RunSpec, parse_spec
from anabranch.workers.member.synthetic import Pace, SyntheticWorker
from benchmarks.common import live
from benchmarks.common.rows import Row, ratio

FRAGMENTS = 8
STEPS_PER_S = 128.0  # of everybody together; with each step a fragment is due
JOIN_S = 120.0  # for hundreds
LOOK_S = 0.005  # between two looks at how late the loop is


def rows(quick: bool) -> Iterator[Row]:
    counts, seconds = ((2, 4), 2.0) if quick else ((8, 64, 512), 20.0)
    first = measure(counts[0], seconds)["per_contribution_ms"]
    for members in counts[1:]:
        here = measure(members, seconds)
        cost = here["per_contribution_ms"]
        measured = f"{cost:.2f} ms, {first:.2f} with {counts[0]}; {here['contributions_per_s']:.0f} contributions/s"
        yield ratio(
            f"CPU per contribution, {members} members", cost / first, f"{counts[0]} members", measured, most=1.3
        )
        late = round(here["late_p99_ms"], 1)
        yield Row(f"event loop lag, {members} members, p99", late, "ms", 20.0, "most")
    share, written = here["journal_share"], here["journal_bytes_per_s"]
    yield ratio(
        f"journal, {members} members", share, "the synchronizer's CPU", f"{written / 1e3:.0f} KB/s", most=0.05
    )


def spec_for(members: int, size: int = 4096) -> RunSpec:
    """`size`: parameters of each fragment."""
    return parse_spec(
        {
            "name": "run",
            "rounds": {"fragments": FRAGMENTS, "inner_steps": FRAGMENTS, "quorum": max(1, members // 2)},
            "workers": {"codec": "fp32", "heartbeat_s": max(1.0, members / 100)},
            "limits": {"max_members": members},
            "task": {"name": "synthetic", "options": {"tensors": FRAGMENTS, "size": size}},
        }
    )


def measure(members: int, seconds: float) -> dict[str, Any]:
    """Server, fleet and synchronizer, each a process."""
    with tempfile.TemporaryDirectory() as folder:
        server = EmbeddedServer(ServerOptions(Path(folder) / "server"))
        server.start()
        common = [f"{server.url}?run=run", str(members)]
        out = Path(folder) / "found"
        fleet = live.start(["benchmarks.speed.fleet_speed", "fleet", *common], log := Path(folder) / "log")
        term = live.start(["benchmarks.speed.fleet_speed", "lead", *common, str(seconds), str(out)], log)
        try:
            live.until(lambda: out.exists() or term.poll() is not None, f"{members} members are measured", 2 * JOIN_S)
            if not out.exists():
                raise RuntimeError(log.read_text())
            found: dict[str, Any] = json.loads(out.read_text())
            return found
        finally:
            live.end([fleet, term])
            server.stop()


class Spent:
    """CPU seconds of this thread inside the functions that were wrapped, nested calls counted once; and how many
    contributions were fetched."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self.contributions = 0
        self._depth = 0
        for name in ("event_frame", "taken_frame", "stored_frame"):
            self.wrap(journal, name)
        for name in ("add", "flush", "begin"):
            self.wrap(journal.Journal, name)
        fetch = GlobalModel.fetch

        def counted(global_model: GlobalModel, offer: Offer) -> Any:
            self.contributions += 1
            return fetch(global_model, offer)

        GlobalModel.fetch = counted  # type: ignore[method-assign, assignment]

    def wrap(self, owner: Any, name: str) -> None:
        inner = getattr(owner, name)

        def timed(*arguments: Any, **options: Any) -> Any:
            self._depth += 1
            begun = time.thread_time()
            try:
                return inner(*arguments, **options)
            finally:
                self._depth -= 1
                if not self._depth:
                    self.seconds += time.thread_time() - begun

        setattr(owner, name, timed)


async def lead(url: RunUrl, members: int, seconds: float, out: Path) -> None:
    """Lead; once everybody takes part, measure for so long and write it down."""
    spent = Spent()
    directory = out.parent / "run"
    directory.mkdir()
    synchronizer = Synchronizer(url, spec_for(members), directory=directory)
    task = asyncio.create_task(synchronizer.run(), name="synchronizer")
    deadline = time.monotonic() + JOIN_S
    while not _all_there(synchronizer, members):
        if time.monotonic() > deadline or task.done():
            raise RuntimeError(f"not all of {members} members are there after {JOIN_S:.0f} s")
        await asyncio.sleep(0.1)
    before, late = _figures(spent, directory), []
    until = time.monotonic() + seconds
    while (began := time.monotonic()) < until:
        await asyncio.sleep(LOOK_S)
        late.append(time.monotonic() - began - LOOK_S)
    after = _figures(spent, directory)
    cpu_s, journal_s, contributions, written = (b - a for a, b in zip(before, after, strict=True))
    found = {
        "per_contribution_ms": 1000 * cpu_s / max(1, contributions),
        "contributions_per_s": contributions / seconds,
        "late_p99_ms": 1000 * sorted(late)[int(0.99 * len(late))],
        "journal_share": journal_s / cpu_s,
        "journal_bytes_per_s": written / seconds,
    }
    out.with_suffix(".new").write_text(json.dumps(found))
    out.with_suffix(".new").rename(out)
    synchronizer.end()
    await task


def _all_there(synchronizer: Synchronizer, members: int) -> bool:
    state = synchronizer.core.state if synchronizer.core is not None else None
    return state is not None and sum(m.steps > 0 for m in state.members.values()) >= members


def _figures(spent: Spent, directory: Path) -> tuple[float, float, int, int]:
    """CPU seconds, of them in the journal, contributions so far, bytes of the journal."""
    written = sum(path.stat().st_size for path in segments(directory / journal.FOLDER))
    return time.process_time(), spent.seconds, spent.contributions, written


async def fleet(url: RunUrl, members: int) -> None:
    workers = [SyntheticWorker(url, f"w{i}", Pace(step_s=members / STEPS_PER_S)) for i in range(members)]
    await asyncio.gather(*(worker.run() for worker in workers))


if __name__ == "__main__":
    part, url, members, *rest = sys.argv[1:]
    if part == "fleet":
        run_async(fleet(RunUrl.parse(url), int(members)))
    else:
        run_async(lead(RunUrl.parse(url), int(members), float(rest[0]), Path(rest[1])))
