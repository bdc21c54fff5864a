"""Fetches the files that a worker's script has written."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

from anabranch._util.values import size_text
from anabranch.errors import ConnectionLost, MachineFailed
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.machines.remote_process import MAX_RESTARTS, SETTLE_S
from anabranch.launch.ssh.outputs import results, returned
from anabranch.launch.ssh.phrases import counted, list_some
from anabranch.launch.ssh.plan.command import paths_in
from anabranch.launch.ssh.workers.worker import RemoteWorker


async def fetch(launch: LaunchContext, worker: RemoteWorker) -> list[str]:
    """Copy the files that the script has written to the launch's `results/`, and return their names."""
    machine = worker.machine
    folder = launch.folder.path / "results"
    folder.mkdir(exist_ok=True)
    for _ in range(MAX_RESTARTS):
        try:
            await machine.ensure_ready()
            written = await machine.call_remote("written", place=machine.worker_path(worker.name))
            names, downloads = results.select(written, launch.folder.root, launch.project)
            if names:
                await _transfer(launch, worker, names, sum(written[name][0] for name in names), folder)
            if downloads:
                listed = list_some([f"{name} ({size_text(size)})" for name, size in sorted(downloads.items())])
                launch.screen.notify(
                    f"{worker.name} keeps {listed} in {worker.folder}, which is from before the training"
                )
            return names
        except ConnectionLost:
            await asyncio.sleep(SETTLE_S)
    raise MachineFailed("its connection keeps failing")


async def _transfer(launch: LaunchContext, worker: RemoteWorker, names: list[str], size: int, folder: Path) -> None:
    subject = counted(len(names), "file")
    launch.screen.notify(f"{worker.name}: fetching {subject} ({size_text(size)})")

    async def arrived_bytes() -> int:
        return await asyncio.to_thread(lambda: sum(path.lstat().st_size for path in folder.rglob("*")))

    async with worker.machine.activity.transferring("fetching", subject, size, arrived_bytes):
        await worker.machine.shell.fetch(worker.folder, folder, names)


def deliver(launch: LaunchContext, names: list[str]) -> bool:
    """Move fetched files into the project, and return whether all of them are there."""
    launch_folder = launch.folder
    notify = launch.screen.notify
    fetched = launch_folder.path / "results"
    replaced_folder = launch_folder.path / "replaced"
    delivery = results.move_into_project(
        names, fetched, launch_folder.root, launch.project, launch.plan.began_ns, replaced_folder
    )
    returned.add(launch_folder.root, set(delivery.moved) - set(delivery.unchanged))
    if delivery.moved:
        notify(f"the script has written {list_some(_top_folders(delivery.moved))}")
    elif not names:
        notify("the script has written no file in the project folder")
    outside = [path for path in paths_in(launch.plan.command[1:]) if _is_outside(launch_folder.root, path)]
    if outside:
        notify(f"any files that the script has written to {list_some(outside)} stay on the machines")
    if delivery.links:
        notify(f"links that lead to other places on the machine are left out: {list_some(delivery.links)}")
    if delivery.replaced:
        notify(
            f"the earlier versions of {list_some(_top_folders(delivery.replaced))} are in {launch_folder}/replaced"
        )
    if delivery.held_back:
        notify(
            f"{list_some(delivery.held_back)} changed here during the job, and stays as it is. The script's version "
            f"is in {launch_folder}/results"
        )
    else:
        launch_folder.remove("results")
    return not delivery.held_back


def _is_outside(root: Path, path: str) -> bool:
    """Whether the word is a path outside the project, and not that of an input file."""
    if not path.startswith(("/", "../")) or path.startswith("//"):
        return False
    return not (root / path).resolve().is_relative_to(root) and not os.path.isfile(root / path)


def _top_folders(names: list[str]) -> list[str]:
    """Name a folder instead of its files."""
    parents = {os.path.dirname(name) for name in names} - {""}
    tops = {folder for folder in parents if not any(folder.startswith(f"{other}/") for other in parents)}
    return sorted([*(f"{folder}/" for folder in tops), *(name for name in names if "/" not in name)])
