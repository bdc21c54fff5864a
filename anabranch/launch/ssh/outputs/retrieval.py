"""Brings to the launching machine what the record of holdings lists, and removes each entry whose thing is here.

It needs only the stored plan, so it works alike at the end of a launch and after its launcher was killed.
"""

from __future__ import annotations

import asyncio
import errno
import math
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from shlex import quote

from anabranch._util import compat
from anabranch._util.values import size_text
from anabranch.errors import ConnectionLost, MachineFailed
from anabranch.launch.hook import marks
from anabranch.launch.hook.file_layout import TREE, is_within
from anabranch.launch.hook.file_stamps import PROJECT
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.holdings import HOST_FOLDER, MachineHolding
from anabranch.launch.ssh.host.host_copy import HostCopy
from anabranch.launch.ssh.inputs import check, remedy
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.machines.remote_process import MAX_RESTARTS, SETTLE_S
from anabranch.launch.ssh.outputs import collection, results, similar_files
from anabranch.launch.ssh.outputs.collection import Inventory
from anabranch.launch.ssh.outputs.room import NoRoomHere
from anabranch.launch.ssh.phrases import list_some
from anabranch.launch.ssh.plan.project import OUTSIDE
from anabranch.launch.ssh.remote import host_files, inventory

CLEANUP_TIMEOUT_S = 5.0
#: The workers write the same checkpoint within about this time. A file that is newer by more is another checkpoint.
SAME_SAVE_S = 10.0

_INCOMING = "incoming"  # in the launch's folder, with a folder for each worker


class Retrieval:
    """Empties the record of one launch as far as its machines answer. No script of the launch may be started again.

    `run` fetches these things. A failure is shown, and leaves its entry.

    1. The files of a worker that has finished. They replace those of all others.
    2. If there is no such worker, the checkpoints that the scripts have saved.
    3. The host's model, unless the results have replaced that too.
    4. On request, the files outside the project.
    """

    def __init__(self, launch: LaunchContext, machines: Mapping[str, Machine]) -> None:
        self.is_incomplete = False  # A result is missing, or could not go to its place in the project.
        self.results_from = ""  # the worker whose results are here
        self.result_names: Collection[str] = ()  # all that it has
        self._launch = launch
        self._plan = launch.plan
        self._notify = launch.screen.notify
        self._machines = machines
        self._former_machines: dict[str, Machine] = {}  # by address; the continuing command does not name them
        self._unreachable: set[str] = set()  # addresses

    async def run(
        self, finished: Sequence[str] = (), ending_host: asyncio.Task[None] | None = None, *, outside: bool
    ) -> None:
        """`finished` names the workers that are known to have results, the best first."""
        try:
            if self._plan.state != "finished" and not await self._fetch_results(finished):
                await self._fetch_unfinished()
            if ending_host is not None:
                await ending_host
            for holding in self._launch.held("host"):
                await self._try(holding, partial(self._copy_host, holding))
            for holding in self._launch.held("outside"):
                if outside or holding.is_in_tree:
                    await self._try(holding, partial(self._copy_outside, holding))
            if self._plan.state == "finished":
                await self._delete_leftovers()
        except OSError as error:
            if isinstance(error, NoRoomHere) or error.errno in (errno.ENOSPC, errno.EDQUOT):
                self._launch.folder.remove(_INCOMING)
                self._notify(f"this machine has no room in {self._launch.folder.root}: {error}. Free some space")
            else:
                self._notify(f"the fetched files cannot be written on this machine: {error}")
        finally:
            await asyncio.gather(*(machine.close() for machine in self._former_machines.values()))

    async def _delete_leftovers(self) -> None:
        """A finished launch needs neither its code nor its host any more."""
        self._launch.folder.remove("snapshot")
        if not self._plan.keeps_host_model:
            self._launch.folder.remove("host")
        elif (self._launch.folder.path / "host").exists():
            self._notify(f"the host's model stays in {self._launch.folder}, from which `anabranch export` writes it")
        machine = self._machines.get(self._plan.host_on)
        if machine is not None and machine.shell.is_connected and not self._launch.held("host"):
            run = f"{machine.worker_path(HOST_FOLDER)}/{host_files.run_name(self._plan.id)}"
            with suppress(MachineFailed, TimeoutError):  # The next launch there deletes it otherwise.
                async with compat.timeout(CLEANUP_TIMEOUT_S):
                    await machine.shell.run(f"rm -rf {quote(run)}")

    # --- the workers' files -------------------------------------------------------------------------------

    async def _fetch_results(self, finished: Sequence[str]) -> bool:
        """Deliver the files of the first of these workers that still has them, and return whether there is one."""
        addresses = self._plan.machines.values()
        held = {holding.folder: holding for holding in self._launch.held("files") if holding.address in addresses}
        for worker in finished:
            if worker not in held:
                continue
            found = await self._take_inventory(held[worker], waits=True)
            if found is not None and await self._deliver_results(held[worker], found):
                return True
        return False

    async def _fetch_unfinished(self) -> None:
        """Deliver the files of the worker that has come furthest, and keep those that another one has later."""
        holdings = self._launch.held("files")
        answers = await asyncio.gather(*(self._take_inventory(holding, waits=False) for holding in holdings))
        workers = [(holding, found) for holding, found in zip(holdings, answers, strict=True) if found is not None]
        workers.sort(key=lambda worker: worker[1].rank())
        for holding, found in workers:  # A script may have finished without its launcher.
            if found.has_results and await self._is_as_alone(holding) and await self._deliver_results(holding, found):
                return
        self._note_progress([found for _, found in workers])
        fetched: dict[str, float] = {}  # the age of each file's newest version that is here
        for holding, found in workers:
            sizes = self._select(holding, found, is_final=False)
            missing = {}
            for name, size in sizes.items():
                if found.ages_s[name] + SAME_SAVE_S < fetched.get(name, math.inf):
                    missing[name] = size
            absent = self._not_mirrored(found, missing)
            if not await self._fetch_files(holding, absent):
                continue
            self._keep_unfinished(holding, found, sorted(absent), is_first=not fetched)
            fetched |= {name: found.ages_s[name] for name in missing}
            self._launch.settle([holding], self._outside_of(holding, found))
            self._launch.folder.remove(f"{_INCOMING}/{holding.folder}")

    async def _is_as_alone(self, holding: MachineHolding) -> bool:
        """Check the inputs of a script whose end no launcher has seen."""

        async def look() -> None:
            findings = await check.look(self._launch, self._machine_of(holding, waits=False), holding.folder)
            if not findings.is_as_alone:
                self._plan.missing_inputs = remedy.describe(self._launch, holding.folder, findings)
                self._notify(self._plan.missing_inputs)
                self.is_incomplete = True

        return not self._plan.missing_inputs and await self._try(holding, look) and not self._plan.missing_inputs

    def _not_mirrored(self, found: Inventory, sizes: Mapping[str, int]) -> dict[str, int]:
        versions = {name: [size, found.mtimes_ns[name]] for name, size in sizes.items()}
        present = collection.mirrored(self._launch.folder, versions)
        return {name: size for name, size in sizes.items() if name not in present}

    async def _deliver_results(self, holding: MachineHolding, found: Inventory) -> bool:
        sizes = self._select(holding, found, is_final=True)
        absent = self._not_mirrored(found, sizes)
        if not await self._fetch_files(holding, absent):
            return False
        present = sizes.keys() - absent.keys()
        incoming = self._incoming(holding)
        is_complete = collection.deliver(self._launch, sorted(absent), incoming, is_final=True, present=present)
        if marks.MISSED_PAUSES in found.marks:
            is_complete &= await self._fetch_earlier_files(holding, found)
        self.is_incomplete = not is_complete
        self.results_from = holding.folder
        self.result_names = {*found.files, *found.missing}
        replaced = self._launch.held("files") + self._launch.held("outside")
        # A script may save in a way that nobody sees. That matters only if its machine is about to be given up.
        replaces_host = bool(sizes) and (marks.SAVED in found.marks or not self._plan.at_end)
        if replaces_host:
            replaced += self._launch.held("host")
        self._plan.state = "finished"
        self._plan.is_trained = True
        self._plan.keeps_host_model = not replaces_host
        self._plan.exit_status = 0
        self._launch.settle(replaced, self._outside_of(holding, found))
        self._launch.folder.remove(_INCOMING)
        return True

    async def _fetch_earlier_files(self, late: MachineHolding, results_found: Inventory) -> bool:
        """Fetch what the other workers have saved before the one with the results caught up.

        Return whether the project then has all files that the script has written.
        """
        missing = results_found.missing - self._launch.folder.untouched(results_found.missing)
        for holding in self._launch.held("files"):
            found = await self._take_inventory(holding, waits=False) if holding != late else None
            if found is None or not found.has_joined:
                continue
            sizes = self._select(holding, found, is_final=False)
            if not sizes or not await self._fetch_files(holding, sizes):
                continue
            earlier = sorted(missing & sizes.keys())
            if earlier and collection.deliver(self._launch, earlier, self._incoming(holding), is_final=True):
                missing -= set(earlier)
            rest = sorted(sizes.keys() - set(earlier))
            if rest:  # Its best checkpoint may be better than any that the late worker has seen.
                target = Path("others", holding.folder)
                results.move_aside(rest, self._incoming(holding), self._launch.folder.path / target)
                self._notify(f"the other files of {holding.folder} are in {self._launch.folder}/{target}")
        if missing:
            self._notify(
                f"{list_some(sorted(missing))} cannot be had, because {late.folder} has joined later, and no worker "
                "that can be reached has these files"
            )
        return not missing

    def _note_progress(self, inventories: list[Inventory]) -> None:
        """A short job may have ended between two polls of its status, and a killed launcher has seen nothing."""
        left = {mark for found in inventories for mark in found.marks}
        if marks.OWN_CHECKPOINTS in left:
            self._plan.is_unchanged_loop = True
        if marks.TRAINED in left:
            self._plan.is_trained = True
        if self._plan.is_trained or self._plan.state == "collecting":
            # No worker's results can be had, so the same command must get the model from the host again.
            self._plan.state = "training"
        self._launch.store_plan()

    def _select(self, holding: MachineHolding, found: Inventory, *, is_final: bool) -> dict[str, int]:
        """Return the sizes of the files to fetch, and say which downloads stay on the machine."""
        written = found.files
        if not (is_final or found.has_joined or self._plan.at_end):  # It has ended before its training.
            written = {name: (size, True) for name, (size, _) in written.items()}
        names, downloads = results.select(written, self._launch.folder.root, self._launch.project)
        if downloads and is_final:
            listed = list_some([f"{name} ({size_text(size)})" for name, size in sorted(downloads.items())])
            self._notify(
                f"{holding.folder} keeps {listed} in {self._project_on_machine(holding)}, which is from before the "
                "training"
            )
        return {name: written[name][0] for name in names}

    def _keep_unfinished(
        self, holding: MachineHolding, found: Inventory, names: list[str], *, is_first: bool
    ) -> None:
        """Alone, the script would have left its files in the project, where it looks for them when it resumes."""
        launch_folder = self._launch.folder
        incoming = self._incoming(holding)
        if not names:
            return
        if not is_first:
            results.move_aside(names, incoming, launch_folder.path / "others" / holding.folder)
            self._notify(
                f"the files that only {holding.folder} has, or has saved later, are in {launch_folder}/others"
            )
        elif self._plan.missing_inputs:
            results.move_aside(names, incoming, launch_folder.path / "results")
            self._notify(f"the files that the script wrote without all its inputs are in {launch_folder}/results")
        elif self._plan.has_script_failed and not self._plan.is_unchanged_loop:
            results.move_aside(names, incoming, launch_folder.path / "results")
            self._notify(f"the files that the script wrote before it failed are in {launch_folder}/results")
        else:
            collection.deliver(self._launch, names, incoming, is_final=False)
        if found.has_filled_disk:
            self._notify(f"the disk of {holding.machine} was full, so the newest of these files may be incomplete")

    async def _take_inventory(self, holding: MachineHolding, *, waits: bool) -> Inventory | None:
        """Return None if the machine does not answer, or if the folder is gone, whose entry is then removed."""
        machine = self._machine_of(holding, waits=waits)
        found = None

        async def take() -> None:
            nonlocal found
            found = await collection.take_inventory(self._launch, machine, holding.folder)
            if found is None:
                self._notify(f"the files of {holding.folder} are gone from {holding.location(self._place)}")
                self._launch.settle([holding])

        await self._try(holding, take)
        return found

    async def _fetch_files(self, holding: MachineHolding, sizes: Mapping[str, int]) -> bool:
        machine = self._machine_of(holding, waits=True)

        async def fetch() -> None:
            # The machine may have come back with an empty disk since its inventory was taken.
            if not await collection.has_folder(machine, holding.folder):
                raise MachineFailed("its folder there is gone")
            inside = {name: size for name, size in sizes.items() if not name.startswith("/")}
            outside = {name[1:]: size for name, size in sizes.items() if name.startswith("/")}
            await fetch_from(self._project_on_machine(holding), inside, self._incoming(holding))
            await fetch_from(
                f"{machine.worker_path(holding.folder)}/{TREE}", outside, self._incoming(holding) / OUTSIDE
            )

        async def fetch_from(source: str, part: Mapping[str, int], target: Path) -> None:
            is_link_slow = self._plan.chooses_host and bool(self._plan.host_on)  # The host has given way for that.
            with similar_files.linked(self._launch.folder, part) if is_link_slow else nullcontext() as similar:
                await collection.fetch(machine, holding.folder, source, part, target, similar)

        return not sizes or await self._try(holding, fetch)

    def _outside_of(self, holding: MachineHolding, found: Inventory) -> list[MachineHolding]:
        machine = self._machine_of(holding, waits=True)
        in_tree = [path for path in found.outside if is_within(path, [machine.worker_path(holding.folder)])]
        others = [] if machine.shell.is_local else sorted(set(found.outside) - set(in_tree))
        return [
            holding.model_copy(update={"kind": "outside", "paths": paths, "is_in_tree": paths is in_tree})
            for paths in (in_tree, others)
            if paths
        ]

    def _incoming(self, holding: MachineHolding) -> Path:
        return self._launch.folder.path / _INCOMING / holding.folder

    def _project_on_machine(self, holding: MachineHolding) -> str:
        return f"{self._machine_of(holding, waits=True).worker_path(holding.folder)}/{PROJECT}"

    # --- the host's model, and files outside the project --------------------------------------------------

    async def _copy_host(self, holding: MachineHolding) -> None:
        """Copy the checkpoints of a host on another machine. From them, a job can continue or be exported."""
        machine = self._machine_of(holding, waits=False)
        if not await collection.has_folder(machine, holding.folder):
            self._notify(f"the host's model is gone from {holding.machine}")
            self._launch.settle([holding])
            return
        await machine.ensure_ready()
        copy = HostCopy(self._launch.folder.path / "host")
        is_newest = await copy.finish(machine, machine.worker_path(holding.folder), self._plan.id)
        if is_newest or not self._plan.can_continue:
            self._launch.settle([holding])
        else:
            self._notify(
                f"the host on {holding.machine} has not ended in order, so it may have more than its last checkpoint"
            )

    async def _copy_outside(self, holding: MachineHolding) -> None:
        """Copy the files outside the project into the launch's folder. Their paths here belong to the user."""
        machine = self._machine_of(holding, waits=False)
        await machine.ensure_ready()
        found = await machine.call_remote("sizes", inventory.__name__, paths=holding.paths)
        source = f"{machine.worker_path(holding.folder)}/{TREE}" if holding.is_in_tree else "/"
        sizes = {
            path.removeprefix(source).lstrip("/"): size for path, size in found.items() if ".." not in path.split("/")
        }
        target = Path("outside", holding.machine)
        await collection.fetch(machine, holding.machine, source, sizes, self._launch.folder.path / target)
        if sizes:
            names = list_some([f"/{name}" for name in sizes], 3)
            machine.notify(f"the script has also written {names}. A copy is in {self._launch.folder}/{target}")
        self._launch.settle([holding])

    # --- machines -----------------------------------------------------------------------------------------

    @property
    def _place(self) -> str:
        return self._plan.place_on_machines

    def _machine_of(self, holding: MachineHolding, *, waits: bool) -> Machine:
        """Return the holding's machine. Without `waits`, one that is not connected gets a single try."""
        matching = [machine for machine in self._machines.values() if machine.address == holding.address]
        if matching:
            machine = matching[0]
        else:
            if holding.address not in self._former_machines:
                self._former_machines[holding.address] = Machine(self._launch, holding.machine, holding.address)
            machine = self._former_machines[holding.address]
        machine.needs_room = False
        if not machine.shell.is_connected:
            machine.waits_for_return = waits
            machine.reset_failure()
        return machine

    async def _try(self, holding: MachineHolding, work: Callable[[], Awaitable[None]]) -> bool:
        """Do the work, again after a lost connection, and return whether it has succeeded."""
        if holding.address in self._unreachable:
            return False
        problem = "its connection keeps failing"
        for _ in range(MAX_RESTARTS):
            try:
                await work()
                return True
            except ConnectionLost:
                await asyncio.sleep(SETTLE_S)
            except MachineFailed as error:
                problem = str(error)
                break
        if not self._machine_of(holding, waits=False).shell.is_connected:
            self._unreachable.add(holding.address)
        self._notify(f"the files of {holding.folder} cannot be fetched from {holding.machine}: {problem}")
        return False
