"""Runs the host of a launch for which the user has given no run, and chooses its machine.

The host starts on the launching machine at once, so that `routes.py` costs no time on a fast network. It gives way if
another machine is clearly better, before any worker has its URL. The next launches then go straight to that machine.

If that machine is lost, the host moves to the launching machine for good. Unchanged loops keep running, and bring
their job along (`survivors.py`). Any other script is started again, and gets the checkpoint of `host_backup.py`.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Coroutine, Mapping
from contextlib import suppress
from enum import Enum, auto
from typing import Any, TypeVar

from anabranch._util.loops import end_tasks
from anabranch.errors import MachineFailed, ServerError
from anabranch.host.run_setup.run_directory import LOOPBACK
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.host import routes
from anabranch.launch.ssh.host.host_backup import HostBackup, lost_work, restored_step
from anabranch.launch.ssh.host.host_process import HostProcess
from anabranch.launch.ssh.host.hosting import Hosting
from anabranch.launch.ssh.host.survivors import Survivors
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.machines.remote_process import SETTLE_S
from anabranch.queue.client.url import RunUrl

T = TypeVar("T")

#: The time for the host's machine to come back while another is connected. It exceeds the pause between attempts.
MAX_ABSENCE_S = 30.0
OTHER_MACHINE_S = 20.0  # for another machine to connect, if the host's has failed

_POLL_INTERVAL_S = 0.02


class _Stage(Enum):
    """PLACING ──▶ SERVING, and from either of them at most once ──▶ MOVING ──▶ SERVING."""

    PLACING = auto()  # The host may yet give way to another machine.
    SERVING = auto()  # Workers may be sent to it.
    MOVING = auto()  # Its machine is lost, and it is being restored on the launching machine.


class OwnHosting(Hosting):
    """Runs `anabranch up` here or on one of the machines. `Hosting` lists who calls the public methods.

    One task, `_keep_host`, takes the host through its stages. It ends when the host exits after its job, and `url`
    starts it again if a late worker needs the host.
    """

    def __init__(self, launch: LaunchContext, machines: Mapping[str, Machine], *, attaches: bool) -> None:
        super().__init__(launch)
        self._plan = launch.plan
        self._machines = machines
        self._backup = HostBackup(launch)
        if self._launch.folder.has_moved_host():  # The same command may name the lost machine with --host-on.
            self._record_machine("")
        self._host = HostProcess(launch, machines.get(self._plan.host_on), may_be_running=attaches)
        self._stage = _Stage.PLACING
        self._is_ending = False  # `end` may come in any stage.
        self._chooses_machine = self._plan.chooses_host and self._plan.state == "starting" and not attaches
        self._links_measured = asyncio.Event()

        self._main_task: asyncio.Task[None] | None = None
        self._background: list[asyncio.Task[Any]] = []
        self._retiring: asyncio.Task[None] | None = None  # ends the host here, if that has given way to a machine
        self._recalls: dict[str, asyncio.Task[None]] = {}  # Each takes a machine's workers from the former host.

        self._routed: dict[str, Machine] = {}  # the machines that have the host's URL
        self._compiling: set[str] = set()  # the machines that were asked to compile the kernels
        self._shown_messages: set[str] = set()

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
            if self._main_task.done():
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

    async def route(self, machine: Machine) -> tuple[RunUrl, bool]:
        has_given_way = self._retiring is not None
        if has_given_way and machine.name not in self._compiling:
            self._compiling.add(machine.name)
            self._spawn(_compile_kernels(machine), f"compile the kernels on {machine.name}")
        while True:
            await self.url()
            host = self._host
            if machine.name in self._recalls:
                await asyncio.wait([self._recalls[machine.name]])
            route = await super().route(machine)
            if host is self._host:  # It has not moved meanwhile.
                self._routed[machine.name] = machine
                return route

    async def end(self, *, stops: bool) -> None:
        self._is_ending = True
        if self._main_task is None:
            return
        try:
            if stops:
                await self._host.stop()
        finally:
            await end_tasks(self._main_task, *self._background)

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
        else:
            self._notify_once(f"the status page is http://{LOOPBACK}:{self._host.page_port}/")

    def _notify_once(self, text: str) -> None:
        if text not in self._shown_messages:
            self._shown_messages.add(text)
            self._launch.screen.notify(text)

    async def _direct_url(self, machine: Machine, url: RunUrl) -> RunUrl | None:
        host = self._host
        own_url = host.own_url or url
        _, port = own_url.hosts[0]
        if machine is host.machine or (machine.shell.is_local and not host.is_remote):
            return own_url.at((LOOPBACK, port))
        if host.is_remote:
            addresses = await routes.addresses_of(host.machine)
        else:
            addresses = routes.our_addresses_for(machine)
        if addresses:
            address = await machine.call_remote("reach", hosts=addresses, port=port, certificate=url.cert)
            if address:
                return own_url.at((address, port))
        if host.local_url is None:
            raise MachineFailed(
                f"it cannot reach the host on {host.machine.name}, whose SSH server does not forward ports: allow "
                "that with AllowTcpForwarding"
            )
        return None

    def _record_machine(self, name: str) -> None:
        """Store where the host runs. The name of the launching machine is ""."""
        self._plan.host_on = name
        self._launch.store_plan()

    def _spawn(self, work: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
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
        former_machine = self._backup.former_machine()
        if former_machine and not self._host.is_remote and not self._launch.folder.has_moved_host():
            await self._move_here(f"this command does not put the host on {former_machine}, where it ran before")
            return
        self._stage = _Stage.SERVING
        if not self._host.is_remote:
            await self._host.run()
            return
        problem = await self._run_remotely(is_ready=is_just_chosen)
        if problem:
            await self._move_here(problem)

    async def _take_preferred_machine(self) -> bool:
        """Choose the machine that a recent launch has chosen, and return whether that is possible."""
        machine = self._machines.get(self._plan.preferred_host)
        if machine is None or not await routes.can_host_soon(machine, self._prepare_candidate):
            return False
        self._links_measured.set()
        self._place_on(machine.name, "a recent launch has found the best links there")
        return True

    async def _run_here_or_give_way(self) -> bool:
        """Run the host here until it ends, or until a machine is chosen for it. Return whether one is."""
        local_host = self._host
        running = self._spawn(local_host.run(), "run the host here")
        chosen = await routes.choose(self._machines, self._prepare_candidate, self._links_measured)
        if not chosen.machine or self._is_ending:
            self._stage = _Stage.SERVING
            await running
            return False
        self._retiring = self._spawn(_retire(local_host, running), "end the host here")
        self._plan.links_measured_at = time.time()
        self._place_on(chosen.machine, chosen.reason)
        return True

    def _place_on(self, name: str, reason: str) -> None:
        self._launch.screen.notify(f"the host runs on {name}: {reason}. --host-on local keeps it on this machine")
        self._record_machine(name)
        self._host = HostProcess(self._launch, self._machines[name])

    def _prepare_candidate(self, machine: Machine) -> asyncio.Task[bool]:
        return self._spawn(_becomes_ready(machine), f"prepare {machine.name}")

    # --- serving on another machine -----------------------------------------------------------------------

    async def _run_remotely(self, *, is_ready: bool) -> str:
        """Return "" once the host is no longer needed, or else the reason why it must move here."""
        host = self._host
        self._backup.record_machine(host.machine.name)
        running = asyncio.create_task(host.run(is_ready=is_ready), name="run the host")
        watchers = [self._spawn(self._backup.track_progress(host), "note the host's progress")]
        if not self._plan.is_detached:
            copying = self._backup.keep_copy(host, self._is_copy_wanted)
            watchers.append(self._spawn(copying, "copy the host's checkpoints"))
        try:
            if await self._is_machine_lost(host, running):
                return f"{host.machine.name} does not answer"
            running.result()
        except ServerError as error:
            if self._plan.state == "collecting":
                return ""
            if self._may_move() and await self._wait_for_any_machine():
                return str(error)
            raise
        finally:
            await end_tasks(running, *watchers)
        return ""

    async def _is_machine_lost(self, host: HostProcess, running: asyncio.Task[None]) -> bool:
        """Wait until the host's task ends, or until its machine has been away for too long."""
        absent_since = math.inf
        while True:
            done, _ = await asyncio.wait([running], timeout=SETTLE_S)
            if done:
                return False
            # If no machine is connected, the trouble is probably the launching machine's own.
            if host.machine.shell.is_connected or not self._is_any_machine_connected() or not self._may_move():
                absent_since = math.inf
                continue
            absent_since = min(absent_since, time.monotonic())
            if time.monotonic() - absent_since > MAX_ABSENCE_S:
                return True

    def _is_copy_wanted(self) -> bool:
        return self._plan.state == "training" and not self._is_ending

    def _may_move(self) -> bool:
        """A detached job may be running or finished on a machine that only the launcher cannot reach."""
        if self._is_ending or self._plan.is_detached:
            return False
        return self._plan.state == "training" or (self._plan.state == "starting" and self._plan.chooses_host)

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

    async def _move_here(self, problem: str) -> None:
        """Run the host on the launching machine from now on."""
        self._stage = _Stage.MOVING
        self._launch.screen.notify(f"{problem}. The host moves to this machine")
        self._host = HostProcess(self._launch, None)
        if self._retiring is not None:
            await self._retiring
        survivors = Survivors(self._launch, self._new_url_for)
        await survivors.find(self._routed.values())
        running = await self._continue_from(survivors)
        for name, machine in self._routed.items():
            self._recalls[name] = self._spawn(survivors.redirect(machine), f"redirect the workers of {name}")
        if running is not None:
            self._record_move(problem)
            self._stage = _Stage.SERVING
            await running
            return
        has_copy = await self._backup.restore()
        self._record_move(problem)
        if self._is_ending:
            return
        self._spawn(self._serve_once_restored(has_copy), "wait for the restored job")
        await self._host.run()

    async def _continue_from(self, survivors: Survivors) -> asyncio.Task[None] | None:
        """Start a host with the weights of a running script. Return its task, or None if no script supplies them."""
        notify = self._launch.screen.notify
        for donor in survivors.donors():
            await self._backup.clear_run()
            if self._is_ending:
                break
            notify(f"the scripts keep running, and {donor.name} sends its weights to the new host")
            self._host.stays = True  # It does not hear of the running programs, which may train again.
            running = self._spawn(self._host.run(), "run the host here")
            batch = await survivors.hand_over(donor, self._host)
            if batch is not None:
                notify(f"the job continues at batch {batch:,}")
                return running
            notify(f"{donor.name} has dropped out before its weights arrived")
            await _retire(self._host, running)
            self._host = HostProcess(self._launch, None)
        return None

    async def _new_url_for(self, machine: Machine) -> RunUrl:
        """Unlike `route`, this does not wait until the host may get new scripts."""
        while not self._host.is_up:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_INTERVAL_S)
        assert self._host.local_url is not None
        url, _ = await self._route_to(self._host.local_url, machine)
        return url

    def _record_move(self, problem: str) -> None:
        self._backup.record_move(problem)
        self._launch.settle(self._launch.held("host"))  # The job goes on without what that machine has.
        self._record_machine("")
        self._backup.remove_copy()

    async def _serve_once_restored(self, has_copy: bool) -> None:
        """Wait until the checkpoint is loaded, which may take longer than a worker would wait for its run."""
        step = None
        if has_copy:
            step = await restored_step(self._host)
        if self._plan.state == "training":
            self._launch.screen.notify(lost_work(step, self._backup.last_seen_step()))
        self._stage = _Stage.SERVING


async def _becomes_ready(machine: Machine) -> bool:
    with suppress(MachineFailed):  # Its worker reports that.
        await machine.ensure_ready()
        return True
    return False


async def _compile_kernels(machine: Machine) -> None:
    """Fill numba's cache while the scripts load. A new installation would otherwise hold up the first merge."""
    with suppress(MachineFailed):  # The host and the workers compile whatever is missing.
        await machine.shell.run(machine.installation.command("anabranch.merge.kernels.compiled"))


async def _retire(host: HostProcess, running: asyncio.Task[None]) -> None:
    """End a host that has no job."""
    await host.stop()
    await end_tasks(running)
