"""Runs the host of a launch for which the user has given no run, and chooses its machine.

The host starts on the launching machine at once, so that `routes.py` costs no time on a fast network. It gives way if
another machine is clearly better, before any worker has its URL. The next launches then go straight to that machine.

If that machine is lost or is given back, `relocation.py` moves the host.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Coroutine, Mapping
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from typing import Any

from anabranch._util.loops import end_tasks
from anabranch.errors import MachineFailed, ServerError, UsageError
from anabranch.host.run_setup.run_directory import LOOPBACK
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.display import page_port
from anabranch.launch.ssh.host import routes
from anabranch.launch.ssh.host.host_backup import HostBackup
from anabranch.launch.ssh.host.host_process import HostProcess
from anabranch.launch.ssh.host.hosting import Hosting, Route
from anabranch.launch.ssh.host.relocation import Relocation, delete_host
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.machines.remote_process import SETTLE_S
from anabranch.queue.client.url import RunUrl

OTHER_MACHINE_S = 20.0  # for another machine to connect, if the host's has failed
ASK_OTHERS_S = 10.0  # between two questions whether they still reach a host that the launcher does not

_POLL_INTERVAL_S = 0.02


class _Stage(Enum):
    """The state of a launch's own host: PLACING ──▶ SERVING, and from either of them ──▶ MOVING ──▶ SERVING."""

    PLACING = auto()  # The host may yet give way to another machine.
    SERVING = auto()  # Workers may be sent to it.
    MOVING = auto()  # Its job is on the way to another machine.


class OwnHosting(Hosting):
    """Runs `anabranch up` here or on one of the machines. `Hosting` lists who calls the public methods.

    One task, `_keep_host`, takes the host through its stages. It ends when the host exits after its job, and `url`
    starts it again if a late worker needs the host.
    """

    def __init__(self, launch: LaunchContext, machines: Mapping[str, Machine], *, attaches: bool) -> None:
        super().__init__(launch)
        self._record = launch.record
        self._machines = machines
        self._backup = HostBackup(launch)
        machine = machines.get(self._record.host_on)
        self._page_port = 0  # that the user knows
        self._host = HostProcess(launch, machine, number=self._record.host_number, may_be_running=attaches)
        self._attaches = attaches
        self._stage = _Stage.PLACING
        self._is_ending = False  # `end` may come in any stage.
        self._chooses_machine = self._record.chooses_host and self._record.state == "starting" and not attaches
        self._links_measured = asyncio.Event()

        self._main_task: asyncio.Task[None] | None = None
        self._background: list[asyncio.Task[Any]] = []
        self._retiring: asyncio.Task[None] | None = None  # ends the host here, if that has given way to a machine
        self._compiling: set[str] = set()  # the machines that were asked to compile the kernels

        self._relocation: Relocation | None = None  # the latest
        self._leaving: Collection[str] = ()  # the machines that a removal wants the host to leave
        self._obstacle = ""  # to that
        self._failed: set[str] = set()  # the machines on which it has kept failing
        self._deletions: dict[HostProcess, asyncio.Task[None]] = {}

    def begin(self) -> None:
        self._main_task = asyncio.create_task(self._keep_host(), name="keep the host")

    async def links_measured(self) -> None:
        if self._chooses_machine:
            await self._links_measured.wait()

    def failure(self) -> BaseException | None:
        for task in (self._main_task, *self._background):
            if task is not None and task.done() and not task.cancelled() and task.exception() is not None:
                return task.exception()
        return None

    async def url(self) -> RunUrl:
        while not self._is_up():
            assert self._main_task is not None
            if self._main_task.done() and not self._is_ending:
                self._main_task.result()
                self.begin()
            await asyncio.sleep(_POLL_INTERVAL_S)
        self._show_page_address()
        assert self._host.own_url is not None
        return self._host.local_url or self._host.own_url

    async def current_url(self) -> RunUrl | None:
        if not self._is_up():
            return None
        self._show_page_address()
        return self._host.local_url

    async def route(self, machine: Machine) -> Route:
        has_given_way = self._retiring is not None
        if has_given_way and machine.name not in self._compiling:
            self._compiling.add(machine.name)
            self._spawn(_compile_kernels(machine), f"compile the kernels on {machine.name}")
        while True:
            await self.url()
            host = self._host
            route = await self._route_to(host, machine)
            if host is self._host and self._stage is _Stage.SERVING:  # It has not moved meanwhile.
                self._explain_absence(machine, route)
                return route

    async def status(self) -> dict[str, Any]:
        return await self._host.status() if self._is_up() else {}

    async def drain(self, worker: str) -> bool:
        return self._is_up() and await self._host.drain(worker)

    async def leave(self, machines: Collection[str]) -> None:
        self._leaving = machines
        self._obstacle = ""
        try:
            while self._must_leave() or self._stage is _Stage.MOVING:
                await self.url()
                await asyncio.sleep(_POLL_INTERVAL_S)
        finally:
            self._leaving = ()
        if self._obstacle:
            raise UsageError(
                f"the host cannot leave {self._record.host_on}, because {self._obstacle}. Keep that machine running, "
                "and repeat this command once that is solved"
            )
        for host, deleting in list(self._deletions.items()):
            while host.machine.shell.is_connected and not deleting.done():  # noqa: ASYNC110
                await asyncio.sleep(_POLL_INTERVAL_S)

    async def settle(self) -> None:
        self._is_ending = True
        if self._main_task is not None:
            await end_tasks(self._main_task)

    async def end(self, *, stops: bool) -> None:
        await self.settle()
        if self._main_task is None:
            return
        hosts = {self._host}
        if self._relocation is not None:
            hosts.add(self._relocation.host)
        try:
            if stops:
                await asyncio.gather(*(host.stop() for host in hosts))
            if self._retiring is not None:
                await asyncio.wait([self._retiring])
        finally:
            await end_tasks(*self._background, *(host.task for host in hosts if host.task is not None))

    def kill(self) -> None:
        self._host.kill()

    def _is_up(self) -> bool:
        return self._stage is _Stage.SERVING and self._host.is_up

    def _show_page_address(self) -> None:
        if self._host.local_url is None:
            self._notify_once(
                f"{self._host.machine.name}: its SSH server does not forward ports, so neither the progress nor the "
                "status page is shown here. AllowTcpForwarding allows that"
            )
        elif self._page_port != self._host.page_port:
            self._page_port = self._host.page_port
            page_port.remember(self._launch.folder.path, self._page_port)
            self._notify_once(f"the status page is http://{LOOPBACK}:{self._page_port}/")

    async def _route_to(self, host: HostProcess, machine: Machine) -> Route:
        while host.own_url is None:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_INTERVAL_S)
        direct_url = await self._direct_url_to(host, machine, host.own_url)
        url = direct_url or await self._tunnel_to(host.local_url or host.own_url, machine)
        leads_here = not (host.is_remote or machine.shell.is_local or self._record.is_detached)
        needs_launcher = direct_url is None or leads_here
        move = self._relocation
        if move is None:
            return Route(url, needs_launcher, host.number)
        return Route(url, needs_launcher, host.number, len(move.followers), move.is_restored)

    async def _direct_url_to(self, host: HostProcess, machine: Machine, own_url: RunUrl) -> RunUrl | None:
        """Return the URL at which a machine reaches the host without a tunnel, or None if it needs one."""
        _, port = own_url.hosts[0]
        if machine is host.machine or (machine.shell.is_local and not host.is_remote):
            return own_url.at((LOOPBACK, port))
        if host.is_remote:
            addresses = await routes.addresses_of(host.machine)
        else:
            addresses = routes.our_addresses_for(machine)
        if addresses:
            where: dict[str, Any] = {"hosts": addresses, "port": port, "certificate": own_url.cert}
            address = await machine.call_remote("reach", **where)
            if address:
                self._record.host_address = where
                return own_url.at((address, port))
        if host.local_url is None:
            raise MachineFailed(
                f"it cannot reach the host on {host.machine.name}, whose SSH server does not forward ports: allow "
                "that with AllowTcpForwarding"
            )
        return None

    def _spawn[T](self, work: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
        task = asyncio.create_task(work, name=name)
        self._background.append(task)
        return task

    # --- placing ------------------------------------------------------------------------------------------

    async def _keep_host(self) -> None:
        """Return once the host has exited after its job. Raises `ServerError` if it cannot run."""
        is_just_chosen = False
        if self._chooses_machine and not self._links_measured.is_set():
            is_just_chosen = await self._take_preferred_machine() or await self._run_here_or_give_way()
            if not is_just_chosen:
                return
        if self._record.host_on not in ("", *self._machines):
            await self._copy_from_unnamed_machine()
            await self._wait_for_any_machine()
            await self._move(f"this command does not name {self._record.host_on}, where the host ran before")
        elif self._record.is_host_moving and self.may_move:
            await asyncio.gather(*(_becomes_ready(self._machines[name]) for name in self._record.workers))
            is_reached = await _becomes_ready(self._host.machine)
            await self._move("an earlier launcher has not completed its move", is_planned=is_reached)
        while self._host.is_remote:
            self._stage = _Stage.SERVING
            reason = await self._run_remotely(is_ready=is_just_chosen)
            if not reason:
                return
            is_just_chosen = False
            await self._move(reason, is_planned=self._host.is_up)
        self._stage = _Stage.SERVING
        await asyncio.shield(self._host.start())

    async def _take_preferred_machine(self) -> bool:
        """Choose the machine that a recent launch has chosen, and return whether that is possible."""
        machine = self._machines.get(self._record.preferred_host)
        if machine is None or not await routes.can_host_soon(machine, self._prepare_candidate):
            return False
        self._links_measured.set()
        self._place_on(machine.name, "a recent launch has found the best links there")
        return True

    async def _run_here_or_give_way(self) -> bool:
        """Run the host here until it ends, or until a machine is chosen for it. Return whether one is."""
        local_host = self._host
        running = local_host.start()
        chosen = await routes.choose(self._machines, self._prepare_candidate, self._links_measured)
        if not chosen.machine or self._is_ending:
            self._stage = _Stage.SERVING
            await asyncio.shield(running)
            return False
        self._retiring = self._spawn(local_host.stop(), "end the host here")
        self._record.links_measured_at = time.time()
        self._place_on(chosen.machine, chosen.reason)
        return True

    def _place_on(self, name: str, reason: str) -> None:
        self._launch.screen.notify(f"the host runs on {name}: {reason}. --host-on local keeps it on this machine")
        self._record.host_on = name
        self._launch.store_record()
        self._host = HostProcess(self._launch, self._machines[name], number=self._record.host_number)

    def _prepare_candidate(self, machine: Machine) -> asyncio.Task[bool]:
        return self._spawn(_becomes_ready(machine), f"prepare {machine.name}")

    # --- serving on another machine -----------------------------------------------------------------------

    async def _run_remotely(self, *, is_ready: bool) -> str:
        """Return "" once the host is no longer needed, or else the reason why it must move."""
        host = self._host
        running = host.start(is_ready=is_ready)
        tracking = self._spawn(self._backup.track_progress(host), "note the host's progress")
        copying = self._spawn(self._backup.keep_copy(host, self._is_copy_wanted), "copy the host's checkpoints")
        try:
            while not host.has_ended():
                if self._must_leave() and (host.is_up or not host.machine.shell.is_connected):
                    return f"{host.machine.name} is being removed"
                if host.machine.is_absent and self._launch.is_online and self._may_move() and await self._is_gone():
                    return f"{host.machine.name} does not answer"
                await asyncio.wait([running], timeout=SETTLE_S)
        except ServerError as error:
            can_move = self._may_move() and await self._wait_for_any_machine() and await self._is_gone()
            if self._record.state == "collecting":
                return ""
            if not can_move:
                raise
            if host.machine.shell.is_connected:
                self._failed.add(host.machine.name)
            return str(error)
        finally:
            await end_tasks(tracking, copying)
        return ""

    async def _is_gone(self) -> bool:
        """The job may be training well on a host that only the launcher cannot reach, so the machines are asked."""
        host = self._host
        others = [self._machines[name] for name in self._record.workers if name != host.machine.name]
        for machine in others if self._record.host_address and not self._must_leave() else ():
            with suppress(MachineFailed):
                if await machine.persist(partial(machine.call_remote, "reach", **self._record.host_address)):
                    self._notify_once(f"{machine.name} still reaches the host on {host.machine.name}, so it stays")
                    await asyncio.sleep(ASK_OTHERS_S)
                    return self._must_leave()
        await asyncio.sleep(SETTLE_S)  # A worker may be about to report that it has finished.
        return self._may_move() and not host.is_up

    def _must_leave(self) -> bool:
        return self._host.is_remote and self._host.machine.name in self._leaving and not self._obstacle

    def _is_copy_wanted(self) -> bool:
        return self._record.state == "training" and not self._is_ending

    def _may_move(self) -> bool:
        if self._is_ending or not self.may_move:
            return False
        return self._record.state == "training" or (self._record.state == "starting" and self._record.chooses_host)

    def _is_any_machine_connected(self) -> bool:
        return any(machine.shell.is_connected for machine in self._machines.values())

    async def _wait_for_any_machine(self) -> bool:
        """Moving gives up the host's later work, which is pointless without a machine that can train."""
        give_up_at = time.monotonic() + OTHER_MACHINE_S
        while not self._is_any_machine_connected():
            if len(self._machines) <= 1 or time.monotonic() >= give_up_at:
                return False
            await asyncio.sleep(_POLL_INTERVAL_S)
        return True

    # --- moving -------------------------------------------------------------------------------------------

    async def _copy_from_unnamed_machine(self) -> None:
        """A launcher that was killed has left the host's last model there."""
        for holding in self._launch.held("host"):
            machine = Machine(self._launch, holding.machine, holding.address)
            machine.needs_room = False
            machine.waits_for_return = False
            try:
                await self._backup.copy_ended(machine, holding.folder)
            except MachineFailed as error:
                machine.notify(f"the host's last model cannot be fetched, because {error}")
            finally:
                await machine.close()

    async def _move(self, reason: str, *, is_planned: bool = False) -> None:
        """Move the host to another machine. If a planned move is impossible, keep the reason for `leave`."""
        self._stage = _Stage.MOVING
        former = self._host
        if self._retiring is not None:
            await self._retiring
        if not is_planned:
            await former.abandon()
        # A user who repeats the command of a job without its host has asked for whatever is left of it.
        is_repeated = not self._attaches and former.own_url is None
        relocation = Relocation(
            self._launch, self._machines, former, self._route_to, is_planned=is_planned, accepts_old_copy=is_repeated
        )
        self._relocation = relocation
        try:
            await relocation.run(reason, unfit={*self._leaving, *self._failed})
        except MachineFailed as error:
            self._obstacle = str(error)
            self._record.is_host_moving = False
            self._launch.store_record()
        except ServerError:
            self.is_lost = self._is_any_machine_connected()
            raise
        else:
            self._host = relocation.host
            if self._host.machine is former.machine:
                self._obstacle = "no other machine can run it"
        for host in relocation.discarded:
            self._deletions[host] = self._spawn(delete_host(host, self._record.id), "delete a former host")


async def _becomes_ready(machine: Machine) -> bool:
    with suppress(MachineFailed):  # Its worker reports that.
        await machine.ensure_ready()
        return True
    return False


async def _compile_kernels(machine: Machine) -> None:
    """Fill numba's cache while the scripts load. A new installation would otherwise hold up the first merge."""
    with suppress(MachineFailed):  # The host and the workers compile whatever is missing.
        await machine.shell.run(machine.installation.command("anabranch.merge.kernels.compiled"))
