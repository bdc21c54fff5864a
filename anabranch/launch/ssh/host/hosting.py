"""The host of a launch, which is the user's or its own, and the route by which each machine reaches it.

The launch's own host starts here at once, so that `routes.py` takes no time on a fast network. It gives way if a
machine is clearly better, before any worker has its URL. If that machine is lost, the host moves here for good, with
the checkpoint that `host_copy.py` has kept, and all workers are started again.

In the launch's folder, `host/machine` names the machine of a remote host, `host/reached` has its last known step,
and `host/moved` exists once it has moved here.
"""

from __future__ import annotations

import asyncio
import json
import math
import shlex
import socket
import time
import zlib
from collections.abc import Coroutine, Mapping
from contextlib import suppress
from typing import Any, TypeVar

from anabranch._util.loops import end_tasks
from anabranch.errors import ConnectionLost, MachineFailed, ServerError, UsageError
from anabranch.host.run_setup.run_directory import LOOPBACK, RunDirectory
from anabranch.launch.ssh.host import routes
from anabranch.launch.ssh.host.host_copy import HostCopy
from anabranch.launch.ssh.host.host_process import HostProcess
from anabranch.launch.ssh.machines.machine_setup import Launch, MachineSetup
from anabranch.launch.ssh.machines.remote_process import SETTLE_S
from anabranch.launch.ssh.remote import host_files
from anabranch.queue.client.url import RunUrl

T = TypeVar("T")

MISSED_S = (
    30.0  # for the host's machine to come back while another is connected. It exceeds the pause between attempts.
)
OTHERS_S = 20.0  # for another machine to connect, if the host's has failed
STATUS_S = 3.0
TIDY_S = 5.0
FORMER_WORKERS_S = 15.0  # for a restored host to notice that they are gone
#: The host writes a checkpoint every five minutes. Until then, the launcher asks for one after each of these pauses.
EARLY_PAUSES_S = (1.0, 15.0, 30.0, 60.0, 120.0)
PAUSE_S = 30.0  # between later looks for a new checkpoint

_LOOK_S = 0.02
_MACHINE = "machine"
_MOVED = "moved"
_REACHED = "reached"


class Hosting:
    """The base class serves a URL that the user has given."""

    def __init__(self, launch: Launch) -> None:
        self._launch = launch
        self._tunnels: dict[tuple[str, int, int], int] = {}  # by machine, connection and the port here

    async def url(self) -> RunUrl:
        """Return the URL for this machine, starting the host if that is necessary."""
        return RunUrl.parse(self._launch.plan.url)

    async def current_url(self) -> RunUrl | None:
        """Like `url`, but return None instead of waiting for a host."""
        return await self.url()

    def begin(self) -> None:
        """Start the host, or follow the one that runs."""

    async def measured(self) -> None:
        """Wait until an upload would no longer falsify the measurement of the links."""

    def failure(self) -> BaseException | None:
        return None

    async def end(self, *, stops: bool) -> None:
        """Stop the host, or only stop following it."""

    async def _direct(self, site: MachineSetup, url: RunUrl) -> RunUrl | None:
        host, port = url.hosts[0]
        if site.machine.is_local:
            return url
        if not routes.is_loopback(host) and await site.ask("reach", hosts=[host], port=port, certificate=url.cert):
            return url
        return None

    async def route(self, site: MachineSetup) -> tuple[RunUrl, bool]:
        """Return a machine's URL, and whether it leads through the launcher's SSH connection."""
        url = await self.url()
        if url.gateway or len(url.hosts) != 1 or (url.server.startswith("rediss") and not url.cert):
            return url, False  # A proxy, a cluster and a certificate's name all depend on the address.
        direct = await self._direct(site, url)
        if direct is not None:
            return direct, False
        host, port = url.hosts[0]
        key = (site.name, site.connections, port)
        if key not in self._tunnels:
            target = f"[{host}]" if ":" in host else host
            self._tunnels[key] = int(await site.machine.forward("-R", f"{LOOPBACK}:0:{target}:{port}"))
        return url.at((LOOPBACK, self._tunnels[key])), True


class OwnHosting(Hosting):
    """Runs `anabranch up` here or on one of the machines, and starts it again if it is needed again."""

    def __init__(self, launch: Launch, sites: Mapping[str, MachineSetup], *, attaches: bool) -> None:
        super().__init__(launch)
        self._plan = launch.plan
        self._sites = sites
        self._folder = launch.record.path / "host"
        self._copy = HostCopy(self._folder)
        if (self._folder / _MOVED).exists():  # The same command may name the lost machine with --host-on.
            self._place_on("")
        self._host = HostProcess(launch, sites.get(self._plan.host_on), may_run=attaches)
        self._chooses = self._plan.chooses_host and self._plan.state == "starting" and not attaches
        self._measured = asyncio.Event()
        self._has_left_here = False  # This launcher has given the host to a machine.
        self._is_settled = False  # Workers may be sent to the host.
        self._task: asyncio.Task[None] | None = None
        self._others: list[asyncio.Task[Any]] = []
        self._retiring: asyncio.Task[None] | None = None  # ends the host here that has given way
        self._routed: dict[str, MachineSetup] = {}  # the machines that have the host's URL
        self._recalls: dict[str, asyncio.Task[None]] = {}  # Each ends a machine's workers of the former host.
        self._compiling: set[str] = set()  # the machines that were asked to
        self._said: set[str] = set()
        self._is_ending = False

    def begin(self) -> None:
        self._task = asyncio.create_task(self._keep(), name="keep the host")

    async def measured(self) -> None:
        if self._chooses:
            await self._measured.wait()

    def failure(self) -> BaseException | None:
        tasks = [task for task in (self._task, *self._others) if task is not None and task.done()]
        return next((task.exception() for task in tasks if not task.cancelled() and task.exception()), None)

    async def url(self) -> RunUrl:
        while not self._is_up():
            assert self._task is not None
            if self._task.done():
                self._task.result()
                self.begin()
            await asyncio.sleep(_LOOK_S)
        assert self._host.own is not None
        return self._host.here or self._host.own

    async def current_url(self) -> RunUrl | None:
        if self._is_up():
            return self._host.here
        return None

    def _is_up(self) -> bool:
        host = self._host
        if not (self._is_settled and host.is_up):
            return False
        if host.here is None:
            self._say_once(
                f"{host.site.name}: its SSH server does not forward ports, so neither the progress nor the status "
                "page is shown here. AllowTcpForwarding allows that"
            )
        else:
            self._say_once(f"the status page is http://{LOOPBACK}:{host.page_port}/")
        return True

    def _say_once(self, text: str) -> None:
        if text not in self._said:
            self._said.add(text)
            self._launch.screen.say(text)

    async def route(self, site: MachineSetup) -> tuple[RunUrl, bool]:
        if self._has_left_here and site.name not in self._compiling:
            self._compiling.add(site.name)
            self._spawn(_compile_kernels(site), f"compile the kernels on {site.name}")
        while True:
            await self.url()
            host = self._host
            if site.name in self._recalls:
                await asyncio.wait([self._recalls[site.name]])
            found = await super().route(site)
            if host is self._host:  # It has not moved meanwhile.
                self._routed[site.name] = site
                return found

    async def _direct(self, site: MachineSetup, url: RunUrl) -> RunUrl | None:
        host = self._host
        own = host.own or url
        port = own.hosts[0][1]
        if site is host.site or (site.machine.is_local and not host.is_remote):
            return own.at((LOOPBACK, port))
        if host.is_remote:
            hosts = await routes.addresses_of(host.site)
        else:  # Behind a jump host or NAT, the machine sees somebody else's address.
            hosts = [one for one in [site.survey.client] if _is_ours(one) and not routes.is_loopback(one)]
        if hosts and (found := await site.ask("reach", hosts=hosts, port=port, certificate=url.cert)):
            return own.at((found, port))
        if host.here is None:
            raise MachineFailed(
                f"it cannot reach the host on {host.site.name}, whose SSH server does not forward ports: allow that "
                "with AllowTcpForwarding"
            )
        return None

    async def end(self, *, stops: bool) -> None:
        """The launcher calls this when it begins to fetch the results, and again before it exits."""
        has_ended = self._is_ending
        self._is_ending = True
        if self._task is None:
            return
        try:
            if stops:
                await self._host.stop()
        finally:
            await end_tasks(self._task, *self._others)
        if has_ended and self._plan.state == "finished" and self._host.is_remote:
            await self._tidy()

    async def _tidy(self) -> None:
        """The launcher has deleted the folder `host` here, unless the checkpoints are all that the job has left."""
        site = self._host.site
        if not site.machine.is_connected:
            return
        if self._folder.exists():
            self._say_once(f"the host's checkpoints stay on {site.name}, in {self._host.directory}")
            return
        with suppress(MachineFailed, TimeoutError):
            await asyncio.wait_for(site.machine.run(f"rm -rf {shlex.quote(self._host.directory)}"), TIDY_S)

    # --- the place ----------------------------------------------------------------------------------------

    def _place_on(self, machine: str) -> None:
        self._plan.host_on = machine
        self._launch.record.store(self._plan)

    def _stored(self, name: str) -> str:
        with suppress(FileNotFoundError):
            return (self._folder / name).read_text().strip()
        return ""

    def _spawn(self, work: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
        task = asyncio.create_task(work, name=name)
        self._others.append(task)
        return task

    async def _keep(self) -> None:
        """Return once the host has exited after its job. Raises `ServerError` if it cannot run."""
        is_chosen = False
        if self._chooses and not self._measured.is_set():
            is_chosen = await self._choose()
            if not is_chosen:
                return
        former = self._stored(_MACHINE)
        if former and not self._host.is_remote and not (self._folder / _MOVED).exists():
            await self._move_here(f"this command does not put the host on {former}, where it ran before")
            return
        self._is_settled = True
        if not self._host.is_remote:
            await self._host.run()
        elif problem := await self._run_remotely(is_ready=is_chosen):
            await self._move_here(problem)

    async def _choose(self) -> bool:
        """Run the host here until it ends, or until a machine is chosen for it. Returns whether one is."""
        here = self._host
        running = self._spawn(here.run(), "run the host here")
        chosen = await routes.choose(self._sites, self._prepare, self._measured)
        if not chosen.machine or self._is_ending:
            self._is_settled = True
            await running
            return False
        self._retiring = self._spawn(_retire(here, running), "end the host here")
        self._launch.screen.say(
            f"the host runs on {chosen.machine}: {chosen.reason}. --host-on local keeps it on this machine"
        )
        self._place_on(chosen.machine)
        self._host = HostProcess(self._launch, self._sites[chosen.machine])
        self._has_left_here = True
        return True

    def _prepare(self, site: MachineSetup) -> asyncio.Task[bool]:
        return self._spawn(_is_ready(site), f"prepare {site.name}")

    async def _run_remotely(self, *, is_ready: bool) -> str:
        """Return "" once the host is no longer needed, or else the reason why it must move here."""
        host = self._host
        RunDirectory(self._folder).write(_MACHINE, host.site.name)
        running = asyncio.create_task(host.run(is_ready=is_ready), name="run the host")
        helpers = [self._spawn(self._note_progress(host), "note the host's progress")]
        if not self._plan.is_detached:
            helpers.append(self._spawn(self._keep_copy(host), "copy the host's checkpoints"))
        try:
            missed_since = math.inf
            while not (await asyncio.wait([running], timeout=SETTLE_S))[0]:
                # If no machine is connected, the trouble is probably this machine's own.
                if host.site.machine.is_connected or not self._has_machine() or not self._may_move():
                    missed_since = math.inf
                    continue
                missed_since = min(missed_since, time.monotonic())
                if time.monotonic() - missed_since > MISSED_S:
                    return f"{host.site.name} does not answer"
            running.result()
        except ServerError as error:
            if self._plan.state == "collecting":
                return ""
            if self._may_move() and await self._finds_machine():
                return str(error)
            raise
        finally:
            await end_tasks(running, *helpers)
        return ""

    def _may_move(self) -> bool:
        """A detached job may be running or finished on a machine that only the launcher cannot reach."""
        if self._is_ending or self._plan.is_detached:
            return False
        return self._plan.state == "training" or (self._plan.state == "starting" and self._plan.chooses_host)

    def _has_machine(self) -> bool:
        return any(site.machine.is_connected for site in self._sites.values())

    async def _finds_machine(self) -> bool:
        """Moving gives up the host's later work, which is pointless without a machine that can train."""
        give_up_at = time.monotonic() + OTHERS_S
        while not self._has_machine() and len(self._sites) > 1 and time.monotonic() < give_up_at:  # noqa: ASYNC110
            await asyncio.sleep(_LOOK_S)
        return self._has_machine()

    async def _move_here(self, problem: str) -> None:
        """Run the host here from now on."""
        self._is_settled = False
        self._launch.screen.say(f"{problem}. The host moves to this machine")
        self._host = HostProcess(self._launch, None)
        for name, site in self._routed.items():
            self._recalls[name] = self._spawn(_recall(site), f"end the workers of {name}")
        if self._retiring is not None:
            await self._retiring
        has_copy = await asyncio.to_thread(self._copy.restore, self._folder / "run")
        RunDirectory(self._folder).write(_MOVED, problem)
        self._place_on("")
        self._copy.remove()
        if self._is_ending:
            return
        self._spawn(self._admit_workers(has_copy), "wait for the restored job")
        await self._host.run()

    async def _admit_workers(self, has_copy: bool) -> None:
        """Wait until the checkpoint is loaded, which may take longer than a worker would wait for its run."""
        restored = await _restored_step(self._host) if has_copy else None
        if self._plan.state == "training":
            self._launch.screen.say(lost_work(restored, int(self._stored(_REACHED) or 0)))
        self._is_settled = True

    # --- a remote host's progress -------------------------------------------------------------------------

    async def _note_progress(self, host: HostProcess) -> None:
        while True:
            await asyncio.sleep(STATUS_S)
            if not host.is_up or (host.here is None and self._plan.state != "starting"):
                continue
            status = await host.status()
            if status.get("progress") and self._plan.state == "starting":  # The launcher may get no status.
                self._plan.state = "training"
                self._launch.record.store(self._plan)
            if host.here is not None and _step(status):
                with suppress(UsageError):  # The disk is full.
                    RunDirectory(self._folder).write(_REACHED, str(_step(status)))

    async def _keep_copy(self, host: HostProcess) -> None:
        def is_wanted() -> bool:
            return self._plan.state == "training" and not self._is_ending

        while not (is_wanted() and host.is_up and await _has_merged(host)):  # noqa: ASYNC110
            await asyncio.sleep(SETTLE_S)
        early_pauses_s = list(EARLY_PAUSES_S)
        copied_in_s = 0.0
        has_warned = False
        while True:
            while not (is_wanted() and host.is_up):  # noqa: ASYNC110
                await asyncio.sleep(SETTLE_S)
            is_early = bool(early_pauses_s)
            await asyncio.sleep(max(copied_in_s, early_pauses_s.pop(0) if is_early else PAUSE_S))
            if not (is_wanted() and host.is_up):
                continue
            if is_early:
                await host.write_checkpoint()
            began = time.monotonic()
            try:
                await self._copy.update(host.site, host.directory, is_wanted)
            except OSError as error:
                if not has_warned:
                    self._launch.screen.say(f"the host's checkpoint cannot be copied to this machine: {error}")
                has_warned = True
            except (MachineFailed, asyncio.IncompleteReadError, zlib.error):
                pass  # `HostProcess` notices a lost connection, and the next copy begins anew.
            copied_in_s = time.monotonic() - began


def lost_work(restored: int | None, reached: int) -> str:
    """Say what a move costs. `restored` is the step of the copied checkpoint, if there is one."""
    if restored is None:
        text = "no checkpoint had been copied here yet, so the job starts again"
    else:
        text = f"the job continues from the copied checkpoint of step {restored:,}"
    lost = reached - (restored or 0)
    if lost > 0:
        text += f". It was last seen at step {reached:,}, so the work of about {lost:,} steps is lost"
    return text


async def _restored_step(host: HostProcess) -> int:
    """The step includes the unmerged work of the checkpoint's workers, until the host has given them up."""
    host.is_quiet = True
    give_up_at = math.inf
    while True:
        await asyncio.sleep(10 * _LOOK_S)
        status = await host.status() if host.is_up else {}
        if "tokens" not in status:
            continue
        give_up_at = min(give_up_at, time.monotonic() + FORMER_WORKERS_S)
        if not status["live"] or time.monotonic() > give_up_at:
            host.is_quiet = False
            return _step(status)


async def _has_merged(host: HostProcess) -> bool:
    """Without a forwarded port, no checkpoint is asked for, so the answer does not matter."""
    return host.here is None or bool((await host.status()).get("tokens"))


def _step(status: Mapping[str, Any]) -> int:
    return int((status.get("job") or {}).get("step") or 0)


async def _is_ready(site: MachineSetup) -> bool:
    with suppress(MachineFailed):  # Its worker reports that.
        await site.ready()
        return True
    return False


async def _compile_kernels(site: MachineSetup) -> None:
    """Fill numba's cache while the scripts load. A new installation would otherwise hold up the first merge."""
    with suppress(MachineFailed):  # The host and the workers compile whatever is missing.
        await site.machine.run(site.installation.command("anabranch.merge.kernels.compiled"))


async def _retire(host: HostProcess, running: asyncio.Task[None]) -> None:
    """End a host that has had no workers."""
    await host.stop()
    await end_tasks(running)


async def _recall(site: MachineSetup) -> None:
    """End a machine's workers, which would wait for the former host forever. The launcher starts them again."""
    while True:
        try:
            await site.ready()
            request = json.dumps({"places": site.place("")}).encode()
            await site.machine.run(f"{site.installation.command(host_files.__name__)} stop", request)
            return
        except ConnectionLost:
            await asyncio.sleep(SETTLE_S)
        except MachineFailed:
            return


def _is_ours(address: str) -> bool:
    with suppress(OSError), socket.socket() as probe:
        probe.bind((address, 0))
        return bool(address)
    return False
