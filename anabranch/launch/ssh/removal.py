"""Takes machines out of a running job, for `anabranch attach --remove`.

1. It waits until a worker on another machine can carry the job on.
2. The machines' workers send their last work, and leave.
3. The host moves, if it is on one of them.
4. Their files come home, and on request their data is deleted.

Each step can be repeated, so the same command completes an interrupted removal.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

from anabranch._util.values import list_some
from anabranch.errors import AnabranchError, MachineFailed, UsageError
from anabranch.hook import marks
from anabranch.launch.ssh import data_deletion, holdings, requests
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.ending import EXIT_ERROR
from anabranch.launch.ssh.host import survivors
from anabranch.launch.ssh.host.hosting import Hosting
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.outputs.retrieval import Retrieval
from anabranch.launch.ssh.requests import AttachRequest
from anabranch.launch.ssh.workers.pool import WorkerPool
from anabranch.launch.ssh.workers.worker import RemoteWorker, WorkerState

POLL_INTERVAL_S = 1.0
RETURN_S = 30.0  # for a machine whose connection is lost
DRAIN_S = 1200.0  # for a script to reach its next step, as after an evaluation, and to upload its last work


@dataclass
class Removal:
    """Takes machines out of a running job. Only one runs at a time, or two could rely on each other's machines."""

    launch: LaunchContext
    machines: Mapping[str, Machine]
    pool: WorkerPool
    hosting: Hosting
    request: AttachRequest
    _last_message: str = ""

    async def run(self) -> int:
        """Return the command's exit status, which is 0 only if the machines may be switched off."""
        leaving = [self.machines[name] for name in self.request.machines]
        try:
            await asyncio.gather(*map(_await_return, leaving))
            await self._await_successor(leaving)
            await asyncio.gather(*map(self._end_workers, leaving))
            if self.launch.record.host_on in self.request.machines:
                self._say(f"moving the host away from {self.launch.record.host_on}")
            await self.hosting.leave(self.request.machines)
            are_free = [await self._give_back(machine) for machine in leaving]
        except AnabranchError as error:
            self._say(str(error))
            are_free = [False]
        status = 0 if all(are_free) else EXIT_ERROR
        self.request.answer("", status)
        return status

    def _say(self, text: str) -> None:
        if text != self._last_message:
            self._last_message = text
            self.launch.screen.notify(text)
            self.request.answer(text)

    async def _await_successor(self, leaving: list[Machine]) -> None:
        """Wait until the job can go on without these machines. Raises `UsageError` if it has no other."""
        names = list_some(self.request.machines)
        while True:
            in_use = [machine for machine in self.machines.values() if self.pool.is_in_use(machine)]
            remaining = [machine for machine in in_use if machine not in leaving and not machine.is_absent]
            if self.launch.record.state == "collecting":
                self._say(f"the job is finished, so {names} is needed until its files are here")
            elif not self._has_work_to_save(leaving):
                return
            elif not remaining:
                raise UsageError(
                    f"{names} cannot be removed, because the job has no other machine that trains. First add one "
                    "with `anabranch attach --add MACHINE`, or end the job with `anabranch attach --stop`"
                )
            elif await self._can_carry_on(remaining):
                return
            else:
                others = list_some([machine.name for machine in remaining])
                self._say(f"{names} stays until a worker on {others} has joined the job and caught up")
            await asyncio.sleep(POLL_INTERVAL_S)

    def _has_work_to_save(self, leaving: list[Machine]) -> bool:
        """A machine that does not answer has none, unless the launching machine itself may be offline."""
        record = self.launch.record
        needed = [one for one in leaving if self.pool.is_in_use(one) or one.name == record.host_on]
        others = [one for one in self.machines.values() if one not in leaving and one.name in record.workers]
        return any(one.shell.is_connected for one in needed) or not any(one.shell.is_connected for one in others)

    async def _can_carry_on(self, remaining: list[Machine]) -> bool:
        connected = [machine for machine in remaining if machine.shell.is_connected]
        status = await self.hosting.status()
        job = status.get("job") or {}
        if not job.get("step") and not status.get("progress"):
            return False
        admitted = {*job.get("batches", ()), *job.get("spares", ())}
        for worker in self.pool.in_state(WorkerState.RUNNING):
            is_in_job = worker.machine in connected and worker.name in admitted
            if is_in_job and await _has_caught_up(worker, is_unchanged_loop=status.get("progress") is None):
                return True
        return False

    async def _end_workers(self, machine: Machine) -> None:
        workers = await self.pool.retire(machine)
        if machine.shell.is_connected and any(worker.is_active for worker in workers):
            self._say(f"merging the last work of {machine.name}")
            await asyncio.gather(*map(self._drain, workers))
        await self.pool.end_workers(workers)
        for worker in workers:
            if worker.is_active:  # It was still being prepared, or cannot be reached.
                worker.state = WorkerState.STOPPED

    async def _drain(self, worker: RemoteWorker) -> None:
        """A signal would end an unchanged loop in the middle of a step, and so without its last work."""
        if not worker.may_be_running or not await self.hosting.drain(worker.name):
            return
        give_up_at = time.monotonic() + DRAIN_S
        while worker.is_active and not worker.machine.is_absent:
            if time.monotonic() > give_up_at:
                self._say(f"{worker.name} has not left within {DRAIN_S:g} s, so it is stopped without its last work")
                return
            await asyncio.sleep(POLL_INTERVAL_S / 10)

    async def _give_back(self, machine: Machine) -> bool:
        """Return whether the machine has nothing left that the user lacks, or wants deleted."""
        record = self.launch.record
        name = machine.name
        if any(worker.state == WorkerState.FINISHED for worker in self.pool.workers_of(machine)):
            raise UsageError(f"{name} has just finished the job, so keep it until the launch has fetched the results")
        await _await_return(machine)
        if machine.shell.is_connected:
            await self._fetch_files(machine)
        self.pool.remove_machine(machine)
        left = [holding for holding in record.holdings if holding.machine == name]
        deletes = self.request.action == requests.REMOVE_WITH_DATA
        if left:
            self._say(
                f"{name} has left the job, but {holdings.summary(left, record.place_on_machines)}, which could not "
                "be fetched. Unless the machine is gone for good, repeat this command before you switch it off"
            )
        is_clean = not deletes or await data_deletion.delete(self.launch, machine, self._say, is_running=True)
        if not machine.shell.is_local:
            await machine.close()
        if left or not is_clean:
            return False
        message = f"{name} has left the job, and its files are here. It may be switched off now"
        if record.at_end:
            message += ". The command of --at-end will not run there"
        if not deletes:
            message += ". Your data remains there, unless you repeat this command with --delete-data"
        self._say(message)
        return True

    async def _fetch_files(self, machine: Machine) -> None:
        held = [*self.launch.held("files"), *self.launch.held("outside")]
        for folder in sorted({holding.folder for holding in held if holding.machine == machine.name}):
            self._say(f"fetching the files of {machine.name}")
            await Retrieval(self.launch, self.machines).fetch_ended(folder)
        for worker in self.pool.workers_of(machine):
            await worker.remove_links()


async def _await_return(machine: Machine) -> None:
    machine.needs_room = False
    if not machine.shell.is_connected and not (machine.is_absent and machine.waits_for_return):
        machine.reset_failure()
        with suppress(MachineFailed, TimeoutError):
            async with asyncio.timeout(RETURN_S):
                await machine.ensure_ready(installs=False)


async def _has_caught_up(worker: RemoteWorker, *, is_unchanged_loop: bool) -> bool:
    with suppress(MachineFailed):
        left = set(await survivors.call(worker.machine, "read_marks", worker=worker.name))
        has_joined = (marks.OWN_CHECKPOINTS if is_unchanged_loop else marks.JOINED) in left
        return has_joined and left.isdisjoint({marks.CATCHING_UP, marks.TRAINED})
    return False
