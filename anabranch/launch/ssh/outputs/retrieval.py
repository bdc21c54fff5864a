"""Brings to the launching machine what the list of holdings lists, and removes each entry whose thing is here.

It needs only the stored record, so it works alike at the end of a launch and after its launcher was killed.
"""

from __future__ import annotations

import asyncio
import errno
import math
import re
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from shlex import quote

from anabranch._util.values import list_some, size_text
from anabranch.errors import ConnectionLost, MachineFailed
from anabranch.hook import marks
from anabranch.hook.file_layout import TREE, is_within
from anabranch.hook.file_stamps import PROJECT
from anabranch.hook.machine_paths import is_weights
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.holdings import HoldingKind, MachineHolding
from anabranch.launch.ssh.host.host_copy import HostCopy
from anabranch.launch.ssh.inputs import check, remedy
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.machines.remote_process import MAX_RESTARTS, SETTLE_S
from anabranch.launch.ssh.outputs import arrivals, collection, delivery, results, similar_files, swap
from anabranch.launch.ssh.outputs.arrivals import SAME_SAVE_S, Choice, FileVersion
from anabranch.launch.ssh.outputs.collection import Inventory
from anabranch.launch.ssh.packaging.project import OUTSIDE
from anabranch.launch.ssh.remote import host_files, inventory
from anabranch.launch.ssh.room import NoRoomHere, Staging

CLEANUP_TIMEOUT_S = 5.0

_NEWEST = re.compile(r"(?<![a-z])(last|latest|final)(?![a-z])")  # Such a checkpoint is chosen by no result.
_INCOMING = "incoming"  # in the launch's folder, with a folder for each worker


class Retrieval:
    """Fetches the results that remain on a launch's machines, and removes them from the list of holdings.

    Once no script will start again, `run` fetches these things. A failure is shown, and leaves its entry.

    1. The files of a worker that has finished. They replace those of all others.
    2. If there is no such worker, the checkpoints that the scripts have saved.
    3. The host's model, unless the results have replaced that too.
    4. On request, the files outside the project.
    """

    def __init__(self, launch: LaunchContext, machines: Mapping[str, Machine]) -> None:
        self.is_incomplete = False  # A result is missing, or could not go to its place in the project.
        self.results_from = ""  # the worker whose results are here
        self._launch = launch
        self._record = launch.record
        self._notify = launch.screen.notify
        self._machines = machines
        self._former_machines: dict[str, Machine] = {}  # by address; the continuing command does not name them
        self._unreachable: set[str] = set()  # addresses

    async def run(
        self, finished: Sequence[str] = (), end_host: Callable[[], Awaitable[None]] | None = None, *, outside: bool
    ) -> None:
        """`finished` names the workers that are known to have results, the best first.

        `end_host` is called once the workers' files are here, and before the host's are fetched.
        """
        try:
            await self._look_at_project()
            if self._record.state != "finished" and not await self._fetch_results(finished):
                await self._fetch_unfinished()
            if end_host is not None:
                await end_host()
            for holding in self._launch.held("host"):
                await self._try(holding, partial(self._copy_host, holding))
            for holding in self._launch.held("outside"):
                if outside or holding.is_in_tree:
                    await self._try(holding, partial(self._copy_outside, holding))
            if self._record.state == "finished":
                await self._delete_leftovers()
        except OSError as error:
            self._report(error, _INCOMING)
        finally:
            await asyncio.gather(*(machine.close() for machine in self._former_machines.values()))

    async def fetch_ended(self, worker: str) -> bool:
        """Fetch what an ended worker has while the job goes on, and return whether it then holds nothing."""

        def held(kind: HoldingKind) -> list[MachineHolding]:
            return [holding for holding in self._launch.held(kind) if holding.folder == worker]

        try:
            await self._look_at_project()
            for holding in held("files"):
                found = await self._take_inventory(holding, waits=False)
                if found is not None:
                    offered = self._select(holding, found, is_final=False)
                    await self._empty(holding, found, offered, takes_places=marks.NOT_THE_WRITER not in found.marks)
            for holding in held("outside"):
                await self._try(holding, partial(self._copy_outside, holding))
        except OSError as error:
            self._report(error, f"{_INCOMING}/{worker}")
        finally:
            await asyncio.gather(*(machine.close() for machine in self._former_machines.values()))
        return not (held("files") or held("outside"))

    async def _look_at_project(self) -> None:
        swap.finish(self._launch.folder)
        await arrivals.accept_new_metadata(self._launch.folder, {})

    def _report(self, error: OSError, incoming: str) -> None:
        if isinstance(error, NoRoomHere) or error.errno in (errno.ENOSPC, errno.EDQUOT):
            Staging(self._launch.folder, incoming).clear()
            self._notify(f"this machine has no room for the script's files: {error}. Free some space")
        else:
            self._notify(f"the fetched files cannot be written on this machine: {error}")

    async def _delete_leftovers(self) -> None:
        """A finished launch needs neither its code nor its host any more."""
        self._launch.folder.remove("snapshot")
        if not self._record.keeps_host_model:
            self._launch.folder.remove("host")
        elif (self._launch.folder.path / "host").exists():
            self._notify(f"the host's model stays in {self._launch.folder}, from which `anabranch export` writes it")
        machine = self._machines.get(self._record.host_on)
        if machine is not None and machine.shell.is_connected and not self._launch.held("host"):
            run = f"{machine.worker_path(self._record.host_folder)}/{host_files.run_name(self._record.id)}"
            with suppress(MachineFailed, TimeoutError):  # The next launch there deletes it otherwise.
                async with asyncio.timeout(CLEANUP_TIMEOUT_S):
                    await machine.shell.run(f"rm -rf {quote(run)}")

    # --- the workers' files -------------------------------------------------------------------------------

    async def _fetch_results(self, finished: Sequence[str]) -> bool:
        """Deliver the files of the first of these workers that still has them, and return whether there is one."""
        addresses = self._record.machines.values()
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
            offered = self._select(holding, found, is_final=False)
            ages_s = {name: math.inf if one.file.is_behind else one.file.age_s for name, one in offered.items()}
            later = {
                name: offered[name] for name in offered if ages_s[name] + SAME_SAVE_S <= fetched.get(name, math.inf)
            }
            if await self._empty(holding, found, later, takes_places=not fetched):
                fetched |= {name: ages_s[name] for name in later if not later[name].file.is_torn}

    async def _empty(
        self, holding: MachineHolding, found: Inventory, offered: Mapping[str, FileVersion], *, takes_places: bool
    ) -> bool:
        """Fetch the files of a script without the job's result, remove its entry, and return whether that is done.

        Alone, the script would have left them in the project, where it looks for them when it resumes.
        """
        launch = self._launch
        choice = await self._fetch_absent(holding, offered, is_final=False)
        if choice is None:
            return False
        due = {name: offered[name] for name in choice.due}
        incoming = self._incoming(holding)
        if not due or not takes_places:
            delivery.keep_apart(launch, due, incoming)
        elif self._record.missing_inputs:
            delivery.set_aside(launch, due, incoming, "results")
            self._notify(f"the files that the script wrote without all its inputs are in {launch.folder}/results")
        elif self._record.has_script_failed and not self._record.is_unchanged_loop:
            delivery.set_aside(launch, due, incoming, "results")
            self._notify(f"the files that the script wrote before it failed are in {launch.folder}/results")
        else:
            await self._deliver(holding, due, "ended")
        if due and found.has_filled_disk:
            self._notify(f"the disk of {holding.machine} was full, so the newest of these files may be incomplete")
        launch.settle([holding], self._outside_of(holding, found))
        incoming.clear()
        return True

    async def _is_as_alone(self, holding: MachineHolding) -> bool:
        """Check the inputs of a script whose end no launcher has seen."""

        async def look() -> None:
            findings = await check.look(self._launch, self._machine_of(holding, waits=False), holding.folder)
            if not findings.is_as_alone:
                self._record.missing_inputs = remedy.describe(self._launch, holding.folder, findings)
                self._notify(self._record.missing_inputs)
                self.is_incomplete = True

        return not self._record.missing_inputs and await self._try(holding, look) and not self._record.missing_inputs

    async def _fetch_absent(
        self, holding: MachineHolding, offered: Mapping[str, FileVersion], *, is_final: bool
    ) -> Choice | None:
        """Fetch the files that are not here, and put away those that are not due. Returns None after a failure."""
        choice = arrivals.choose(arrivals.at_home(self._launch.folder, offered), offered, is_final=is_final)
        sizes = {name: offered[name].file.size for name in (*choice.due, *choice.older, *choice.torn)}
        if not await self._fetch_files(holding, sizes):
            return None
        delivery.keep_apart(self._launch, {name: offered[name] for name in choice.older}, self._incoming(holding))
        if choice.torn:
            folder = f"incomplete/{holding.folder}"
            delivery.set_aside(self._launch, choice.torn, self._incoming(holding), folder)
            self._notify(
                f"the checkpoint with {list_some(sorted(choice.torn), 3)} was only half written when its script "
                f"ended, and is in {self._launch.folder}/{folder}"
            )
        return choice

    async def _deliver(
        self,
        holding: MachineHolding,
        due: Mapping[str, FileVersion],
        occasion: delivery.Occasion,
        present: Collection[str] = (),
    ) -> list[str]:
        """Return the files whose places the user has taken."""
        placing = delivery.Delivery(self._launch, due, self._incoming(holding))
        await placing.run(occasion)
        placing.conclude(present)
        return placing.held_back

    async def _deliver_results(self, holding: MachineHolding, found: Inventory) -> bool:
        """Deliver the results, and mark the launch as finished. Return False if they cannot be fetched."""
        offered = self._select(holding, found, is_final=True)
        await self._fetch_originals(holding, offered)
        choice = await self._fetch_absent(holding, offered, is_final=True)
        if choice is None:
            return False
        held_back = await self._deliver(
            holding, {name: offered[name] for name in choice.due}, "final", choice.present
        )
        lent = await self._fetch_lent(found)
        if lent is None:
            return False
        held_back += lent
        if not offered and not found.borrowed:
            self._notify("the script has written no file in the project folder")
        if not any(map(is_weights, held_back)):
            deleted = delivery.deleted_by(self._launch, found.files).keys() - found.missing
            for name in deleted | delivery.within(self._launch, found.discarded) - found.files.keys():
                results.remove(self._launch.folder.root, name, self._launch.project)
        is_complete = not held_back
        if marks.MISSED_PAUSES in found.marks:
            is_complete &= await self._fetch_earlier_files(holding, found)
        replaced_weights = filter(is_weights, arrivals.ArrivalRecord.read(self._launch.folder).before_gap)
        # `ending.py` names them. Nobody can tell whether the earlier `best.pt` or the present one is the better.
        self.is_incomplete = not is_complete or any(not _NEWEST.search(name) for name in replaced_weights)
        self.results_from = holding.folder
        replaced = self._launch.held("files") + self._launch.held("outside")
        # A script may save in a way that nobody sees. That matters only if its machine is about to be given up.
        replaces_host = bool(offered) and (marks.SAVED in found.marks or not self._record.at_end)
        if replaces_host:
            replaced += self._launch.held("host")
        self._record.state = "finished"
        self._record.is_trained = True
        self._record.keeps_host_model = not replaces_host
        self._record.exit_status = 0
        self._launch.settle(replaced, self._outside_of(holding, found))
        Staging(self._launch.folder, _INCOMING).clear()
        return True

    async def _fetch_lent(self, results_found: Inventory) -> list[str] | None:
        """Deliver what the script may have written through other workers' links (`remote/links.py`).

        Return the files whose places the user has taken, or None after a failure.
        """
        root = self._launch.folder.root
        held_back = []
        for holding in self._launch.held("files"):
            paths = results_found.borrowed.get(holding.folder, [])
            paths = [path for path in paths if path != str(root) or self._launch.project.names_its_root]
            if not paths:
                continue
            found = await self._take_inventory(holding, waits=True)
            if found is None:
                return None
            offered = self._select(holding, found, is_final=False)
            names = [
                name for name in offered.keys() - results_found.files.keys() if is_within(str(root / name), paths)
            ]
            choice = await self._fetch_absent(holding, {name: offered[name] for name in names}, is_final=True)
            if choice is None:
                return None
            held_back += await self._deliver(holding, {name: offered[name] for name in choice.due}, "final")
        return held_back

    async def _fetch_originals(self, late: MachineHolding, results_offered: Mapping[str, FileVersion]) -> None:
        """Fetch the originals of the checkpoints from catching up, which lack the optimizer's true state."""
        retraced = {name: one for name, one in results_offered.items() if one.file.is_replayed and is_weights(name)}
        for holding in self._launch.held("files"):
            lacking = arrivals.choose(arrivals.at_home(self._launch.folder, retraced), retraced, is_final=True).due
            found = await self._take_inventory(holding, waits=False) if lacking and holding != late else None
            if found is None:
                continue
            offered = {name: found.files[name] for name in lacking & found.files.keys()}
            offered = {
                name: one for name, one in offered.items() if one.is_original_of(retraced[name], is_final=True)
            }
            choice = await self._fetch_absent(holding, offered, is_final=False)
            if choice is not None:
                await self._deliver(holding, {name: offered[name] for name in choice.due}, "ended")

    async def _fetch_earlier_files(self, late: MachineHolding, results_found: Inventory) -> bool:
        """Fetch what the other workers have saved before the one with the results caught up.

        Return whether the project then has all files that the script has written.
        """
        missing = results_found.missing - self._launch.folder.untouched(results_found.missing)
        for holding in self._launch.held("files"):
            found = await self._take_inventory(holding, waits=False) if holding != late else None
            if found is None or not found.has_joined:
                continue
            offered = self._select(holding, found, is_final=False)
            choice = await self._fetch_absent(holding, offered, is_final=False)
            if choice is None:
                continue
            earlier = {name: offered[name] for name in choice.due & missing}
            # Its best checkpoint may be better than any that the late worker has seen.
            rest = {name: offered[name] for name in choice.due - missing}
            delivery.keep_apart(self._launch, rest, self._incoming(holding))
            missing -= earlier.keys() - await self._deliver(holding, earlier, "final")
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
            self._record.is_unchanged_loop = True
        if marks.TRAINED in left:
            self._record.is_trained = True
        if self._record.is_trained or self._record.state == "collecting":
            # No worker's results can be had, so the same command must get the model from the host again.
            self._record.state = "training"
        self._launch.store_record()

    def _select(self, holding: MachineHolding, found: Inventory, *, is_final: bool) -> dict[str, FileVersion]:
        """Return the files to fetch, and say which downloads stay on the machine."""
        written = {name: (version.file.size, version.file.is_early) for name, version in found.files.items()}
        if not (is_final or found.has_joined or self._record.at_end):  # It has ended before its training.
            written = {name: (size, True) for name, (size, _) in written.items()}
        names, downloads = results.select(written, self._launch.folder.root, self._launch.project)
        if downloads and is_final:
            listed = list_some([f"{name} ({size_text(size)})" for name, size in sorted(downloads.items())])
            self._notify(
                f"{holding.folder} keeps {listed} in {self._project_on_machine(holding)}, which is from before the "
                "training"
            )
        return {name: found.files[name] for name in names}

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
        """Copy these files from a worker's machine to the incoming folders, and return whether that has succeeded."""
        machine = self._machine_of(holding, waits=True)

        async def fetch() -> None:
            # The machine may have come back with an empty disk since its inventory was taken.
            if not await collection.has_folder(machine, holding.folder):
                raise MachineFailed("its folder there is gone")
            incoming = self._incoming(holding)
            for top in sorted(set(map(incoming.top_of, sizes))):
                names = [name for name in sizes if incoming.top_of(name) == top]
                inside = {name: sizes[name] for name in names if not name.startswith("/")}
                outside = {name[1:]: sizes[name] for name in names if name.startswith("/")}
                await fetch_from(self._project_on_machine(holding), inside, top)
                await fetch_from(f"{machine.worker_path(holding.folder)}/{TREE}", outside, top / OUTSIDE)

        async def fetch_from(source: str, part: Mapping[str, int], target: Path) -> None:
            is_link_slow = self._record.chooses_host and bool(self._record.host_on)  # The host gave way for that.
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

    def _incoming(self, holding: MachineHolding) -> Staging:
        return Staging(self._launch.folder, f"{_INCOMING}/{holding.folder}")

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
        is_newest = await copy.finish(machine, machine.worker_path(holding.folder), self._record.id)
        if is_newest or not self._record.can_continue:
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
        return self._record.place_on_machines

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
