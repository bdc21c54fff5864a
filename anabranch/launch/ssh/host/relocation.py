"""Moves a launch's host, because its machine is lost or is being given back. That can happen any number of times.

| the scripts | the former host is lost | the move is planned |
| --- | --- | --- |
| unchanged loops keep running | The furthest one supplies its weights. | They first merge their work. |
| trainers keep running | Likewise, unless only the copy has the best model. | They leave, and the host saves. |
| all others start again | The copied checkpoint continues the job. | They send their work, and the host saves it. |

Each attempt gets a new number, and so a folder of its own. The record names the former host until the new one has the
job, so another launcher can repeat an interrupted move. Afterwards, `workers/worker_route.py` redirects each script.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from functools import partial

from anabranch._util.loops import run_beside
from anabranch._util.values import duration_text
from anabranch.errors import MachineFailed, ServerError
from anabranch.hook.host_move import Question
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.host import routes, survivors
from anabranch.launch.ssh.host.host_backup import HostBackup, await_last_merges, lost_work, restored_step
from anabranch.launch.ssh.host.host_process import HostProcess
from anabranch.launch.ssh.host.hosting import Route
from anabranch.launch.ssh.host.survivors import Survivor
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.machines.remote_process import SETTLE_S

MAX_REPEATED_S = 3600.0  # A job goes back by more than this only if the user asks.


class Relocation:
    """Moves a launch's host to another machine, because its own is lost or is being given back.

    `OwnHosting` calls `run` once, and later gives the `discarded` hosts to `delete_host`.

    Attributes:
        host: The latest attempt's host, or else the former one.
        discarded: The hosts that the job does not need any more.
        followers: The scripts that bring their training along.
        is_restored: Whether the new host has begun with a checkpoint of the former one.
    """

    def __init__(
        self,
        launch: LaunchContext,
        machines: Mapping[str, Machine],
        former: HostProcess,
        route_to: Callable[[HostProcess, Machine], Awaitable[Route]],
        *,
        is_planned: bool,
        accepts_old_copy: bool,
    ) -> None:
        self.host = former
        self.discarded: list[HostProcess] = []
        self.followers: list[Survivor] = []
        self.is_restored = False
        self._launch = launch
        self._record = launch.record
        self._notify = launch.screen.notify
        self._machines = machines
        self._former = former
        self._route_to = route_to
        self._is_planned = is_planned
        self._accepts_old_copy = accepts_old_copy
        self._backup = HostBackup(launch)
        self._failed_donors: set[str] = set()

    async def run(self, reason: str, unfit: Collection[str]) -> None:
        """Return once `host` has the job. `unfit` names the machines that must not get it.

        Raises:
            MachineFailed: A planned move is not possible, and the former host still has the job.
            ServerError: The job cannot go on.
        """
        excluded = {*unfit, self._former.machine.name}
        while True:
            donor = await self._secure_job()
            machine = await self._choose_machine(donor, excluded)
            self._notify(f"{reason}. The host moves to {'this machine' if machine is None else machine.name}")
            self.host = HostProcess(self._launch, machine, number=self._record.last_host_number, is_moved=True)
            try:
                if await run_beside(self._give_job(donor), self._watch_new_host(), "move the host"):
                    break
                reason = "the script has dropped out before its weights arrived"
            except (MachineFailed, ServerError, OSError) as error:
                if machine is None:
                    raise ServerError(f"the host cannot move to this machine: {error}") from None
                excluded.add(machine.name)
                reason = f"{machine.name} cannot take the host: {error}"
            await self.host.abandon()
            self.discarded.append(self.host)
        self._store_move(reason, "" if machine is None else machine.name)
        await self._former.abandon()
        self.discarded.append(self._former)

    async def _secure_job(self) -> Survivor | None:
        """Return the script that supplies the job, or None once the copy on this machine does."""
        record = self._record
        record.last_host_number += 1
        record.is_host_moving = True
        self._launch.store_record()
        found = await survivors.find(self._scripts(), Question(record.last_host_number, self._is_planned))
        self.followers = [one for one in found if one.report is not None and one.name not in self._failed_donors]
        reports = [one.report for one in self.followers if one.report is not None]
        are_trainers = any(report.is_trainer for report in reports)
        if any(report.is_enough for report in reports) and not (are_trainers and self._is_planned):
            return self.followers[0]
        if self._is_planned:
            await self._save_job(spared={one.name for one in found if one.name not in self._failed_donors})
        elif record.state == "training":
            self._check_copy()
        return None

    def _scripts(self, spared: Collection[str] = ()) -> dict[Machine, list[str]]:
        """Return the workers that have a host's URL, by their machines."""
        scripts = {}
        for name, workers in self._record.workers.items():
            routed = [worker for worker in workers if worker in self._record.worker_hosts and worker not in spared]
            if routed:
                scripts[self._machines[name]] = routed
        return scripts

    async def _save_job(self, spared: Collection[str]) -> None:
        await _stop_scripts(self._scripts(spared))
        await await_last_merges(self._former)
        await self._former.stop()
        try:
            await self._backup.copy_ended(self._former.machine, self._former.folder_name)
        except MachineFailed:
            await self._stop_followers()
            raise

    async def _stop_followers(self) -> None:
        """They have left their host, and no other will have their job."""
        others = self._record.worker_hosts.keys() - {one.name for one in self.followers}
        await _stop_scripts(self._scripts(spared=others))

    def _check_copy(self) -> None:
        age_s = self._backup.copy_age_s()
        own_checkpoint = "resume the script from a checkpoint of its own, and add --again"
        if age_s is None:
            raise ServerError(
                f"the host on {self._record.host_on} is lost, and no checkpoint of it had been copied here. If that "
                f"machine returns, repeat the command. Otherwise {own_checkpoint}. --again alone starts anew"
            )
        if age_s > MAX_REPEATED_S and not self._accepts_old_copy:
            raise ServerError(
                f"the host on {self._record.host_on} is lost, and its last checkpoint here is {duration_text(age_s)} "
                f"old. To go on without the later training, repeat the command. To keep it, {own_checkpoint}"
            )

    async def _choose_machine(self, donor: Survivor | None, excluded: Collection[str]) -> Machine | None:
        """Return None for the launching machine, which may sleep, and so comes last."""
        used = [self._machines[name] for name in self._record.workers if name not in excluded]
        used = [machine for machine in used if not machine.shell.is_local]
        if self._record.state == "starting" and self._record.chooses_host:
            return None
        # A machine without a script may still be installing, and the donor's weights need no network on its own.
        candidates = [machine for machine in used if machine in self._scripts() and not machine.is_absent]
        candidates.sort(key=lambda machine: donor is None or machine is not donor.machine)
        candidates = candidates or [machine for machine in used if machine.shell.is_connected]
        if candidates:
            return await routes.best_reached(candidates)
        if not self._record.is_detached:
            return None
        if self._is_planned and self.host.machine is not self._former.machine:
            return self._former.machine
        raise ServerError("no machine is left for the host of this detached job: repeat its command with others")

    async def _watch_new_host(self) -> None:
        while not self.host.machine.is_absent:
            await asyncio.sleep(SETTLE_S)
            if self.host.has_ended():
                raise ServerError("the new host has exited")
        raise MachineFailed("it does not answer")

    async def _give_job(self, donor: Survivor | None) -> bool:
        """Start the new host with the job. Return False if the donor has dropped out."""
        host = self.host
        if donor is None:
            self.is_restored = await self._backup.restore(host)
            host.start()
            if self.is_restored:  # Loading it may take longer than a worker would wait for its run.
                step = await restored_step(host)
                self._notify(lost_work(step, self._backup.last_seen_step()))
            else:
                await self._stop_followers()
            return True
        self.is_restored = False
        await self._backup.clear_run()
        self._notify(f"the scripts keep running, and {donor.name} sends its weights to the new host")
        host.start()
        position = await survivors.hand_over(donor, host, partial(self._route_to, host))
        if position is None:
            self._failed_donors.add(donor.name)
            return False
        self._record.worker_hosts[donor.name] = host.number
        unit = "step" if donor.report is not None and donor.report.is_trainer else "batch"
        self._notify(f"the job continues at {unit} {position:,}")
        return True

    def _store_move(self, reason: str, machine: str) -> None:
        record = self._record
        self._backup.record_move(reason)
        record.host_on = machine
        record.host_number = self.host.number
        record.host_address = {}
        record.is_host_moving = False
        self._launch.settle([held for held in self._launch.held("host") if held.folder != record.host_folder])
        if not machine:
            self._backup.remove_copy()


async def _stop_scripts(scripts: Mapping[Machine, list[str]]) -> None:
    async def stop(machine: Machine, workers: list[str]) -> None:
        with suppress(MachineFailed):  # The host gives its examples to the others.
            await machine.persist(partial(survivors.call, machine, "stop", workers=workers))

    await asyncio.gather(*(stop(machine, workers) for machine, workers in scripts.items()))


async def delete_host(host: HostProcess, launch: str) -> None:
    """End a discarded host and delete its model, as soon as its machine answers."""
    machine = host.machine
    if host.is_remote:
        with suppress(MachineFailed):
            await machine.ensure_ready()
            await machine.persist(
                partial(survivors.call, machine, "delete_host", folder=host.folder_name, launch=launch)
            )
