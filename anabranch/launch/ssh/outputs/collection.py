"""Fetches the files that a worker's script has written."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

from anabranch._util.values import size_text
from anabranch.errors import ConnectionLost, MachineFailed
from anabranch.launch.ssh.machines.machine_setup import Launch
from anabranch.launch.ssh.machines.remote_process import RESTARTS, SETTLE_S
from anabranch.launch.ssh.outputs import results, returned
from anabranch.launch.ssh.plan.command import paths_in
from anabranch.launch.ssh.plan.project import counted, some
from anabranch.launch.ssh.workers.worker import RemoteWorker


async def fetch(launch: Launch, worker: RemoteWorker) -> list[str]:
    """Copy them to the launch's `results/`, and return their names."""
    site = worker.site
    folder = launch.record.path / "results"
    folder.mkdir(exist_ok=True)
    for _ in range(RESTARTS):
        try:
            await site.ready()
            written = await site.ask("written", place=site.place(worker.name))
            names, downloads = results.select(written, launch.record.root, launch.project)
            if names:
                await _transfer(launch, worker, names, sum(written[name][0] for name in names), folder)
            if downloads:
                listed = some([f"{name} ({size_text(size)})" for name, size in sorted(downloads.items())])
                launch.screen.say(
                    f"{worker.name} keeps {listed} in {worker.folder}, which is from before the training"
                )
            return names
        except ConnectionLost:
            await asyncio.sleep(SETTLE_S)
    raise MachineFailed("its connection keeps failing")


async def _transfer(launch: Launch, worker: RemoteWorker, names: list[str], size: int, folder: Path) -> None:
    subject = counted(len(names), "file")
    launch.screen.say(f"{worker.name}: fetching {subject} ({size_text(size)})")

    async def arrived_bytes() -> int:
        return await asyncio.to_thread(lambda: sum(path.lstat().st_size for path in folder.rglob("*")))

    async with worker.site.activity.transferring("fetching", subject, size, arrived_bytes):
        await worker.site.machine.fetch(worker.folder, folder, names)


def deliver(launch: Launch, names: list[str]) -> bool:
    """Move fetched files into the project, and return whether all of them are there."""
    record = launch.record
    say = launch.screen.say
    fetched = record.path / "results"
    spare = record.path / "replaced"
    placed = results.place(names, fetched, record.root, launch.project, launch.plan.began_ns, spare)
    returned.add(record.root, set(placed.moved) - set(placed.unchanged))
    if placed.moved:
        say(f"the script has written {some(_tops(placed.moved))}")
    elif not names:
        say("the script has written no file in the project folder")
    outside = [path for path in paths_in(launch.plan.command[1:]) if _is_outside(record.root, path)]
    if outside:
        say(f"any files that the script has written to {some(outside)} stay on the machines")
    if placed.links:
        say(f"links that lead to other places on the machine are left out: {some(placed.links)}")
    if placed.replaced:
        say(f"the earlier versions of {some(_tops(placed.replaced))} are in {record}/replaced")
    if placed.held_back:
        say(
            f"{some(placed.held_back)} changed here during the job, and stays as it is. The script's version "
            f"is in {record}/results"
        )
    else:
        record.remove("results")
    return not placed.held_back


def _is_outside(root: Path, path: str) -> bool:
    """Whether the word is a path outside the project, and not that of an input file."""
    if not path.startswith(("/", "../")) or path.startswith("//"):
        return False
    return not (root / path).resolve().is_relative_to(root) and not os.path.isfile(root / path)


def _tops(names: list[str]) -> list[str]:
    """Name a folder instead of its files."""
    parents = {os.path.dirname(name) for name in names} - {""}
    tops = {one for one in parents if not any(one.startswith(f"{other}/") for other in parents)}
    return sorted([*(f"{one}/" for one in tops), *(name for name in names if "/" not in name)])
