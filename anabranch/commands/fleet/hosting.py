"""The host of a launch, which is the user's or its own, and the route by which each machine reaches it."""

from __future__ import annotations

import asyncio
import ipaddress
import re
import shlex
import socket
import sys
import time
from collections.abc import Mapping
from contextlib import suppress

from anabranch._util.loops import end_tasks
from anabranch.commands.fleet.environment import Installation
from anabranch.commands.fleet.machine import DISK_FULL, LOCAL
from anabranch.commands.fleet.program import HEALTHY_S, RESTARTS, SETTLE_S, Program, Start
from anabranch.commands.fleet.site import Launch, Site
from anabranch.commands.run_setup.run_directory import LOOPBACK
from anabranch.errors import ConnectionLost, MachineFailed, ServerError
from anabranch.queue.client.url import RunUrl

NAME = "the-host"
SAVE_S = 600.0  # for a host that was asked to end, which first writes its checkpoint

_LOOK_S = 0.02
_ADDRESSES = re.compile(r"(run directory|status page|join with):")
# The launcher's own progress bar and closing lines replace these, or they concern options that it does not offer.
_ROUTINE = re.compile(
    r"step [\d,]+ of|exiting in|waiting (up to|for)|the job has ended|saved a checkpoint|\S+ left: done"
    r"|held-out loss|best checkpoint|.*: +anabranch (launch|export) run"
    r"|\S+ declared the job|from now on only checkpoints"
)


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

    def failure(self) -> BaseException | None:
        return None

    async def end(self, *, stops: bool) -> None:
        """Stop the host, or only stop following it."""

    async def _direct(self, site: Site, url: RunUrl) -> RunUrl | None:
        host, port = url.hosts[0]
        if site.machine.is_local:
            return url
        return (
            url
            if not _is_loopback(host) and await site.ask("reach", hosts=[host], port=port, certificate=url.cert)
            else None
        )

    async def route(self, site: Site) -> tuple[RunUrl, bool]:
        """Return a machine's URL, and whether it leads through the launcher's SSH connection."""
        url = await self.url()
        if url.gateway or len(url.hosts) != 1 or (url.server.startswith("rediss") and not url.cert):
            return url, False  # A proxy, a cluster and a certificate's name all depend on the address.
        if (direct := await self._direct(site, url)) is not None:
            return direct, False
        host, port = url.hosts[0]
        if (key := (site.name, site.connections, port)) not in self._tunnels:
            target = f"[{host}]" if ":" in host else host
            self._tunnels[key] = int(await site.machine.forward("-R", f"{LOOPBACK}:0:{target}:{port}"))
        return url.at((LOOPBACK, self._tunnels[key])), True


class OwnHosting(Hosting):
    """Runs `anabranch up` here or on one of the machines, and starts it again if it fails or is needed again."""

    def __init__(self, launch: Launch, sites: Mapping[str, Site], *, attaches: bool) -> None:
        super().__init__(launch)
        site = sites.get(launch.plan.host_on)
        self._site, self._is_here = site or Site(launch, NAME, LOCAL), site is None
        self._program = Program(launch, self._site, NAME, self._read)
        self._folder = "run" if site is None else f"run-{launch.plan.id}"
        self._may_run, self._has_begun = attaches, attaches or launch.plan.state != "starting"
        self._is_listening = False
        self._task: asyncio.Task[None] | None = None
        self._own: RunUrl | None = None  # as the host has written it
        self._here: RunUrl | None = None
        self._ports: dict[int, int] = {}  # of this machine, by the host's ports to which they lead
        self._found, self._lock, self._ends = (0, 0), asyncio.Lock(), False
        self._starts = 0

    @property
    def _is_up(self) -> bool:
        return self._is_listening and self._program.running.is_set()

    def begin(self) -> None:
        self._task = asyncio.create_task(self._keep(), name="keep the host")

    async def url(self) -> RunUrl:
        while (url := await self.current_url()) is None:
            assert self._task is not None
            if self._task.done():
                self._task.result()
                self.begin()
            await asyncio.sleep(_LOOK_S)
        return url

    async def current_url(self) -> RunUrl | None:
        async with self._lock:
            if not self._is_up:
                return None
            await self._find()
            return self._here

    def failure(self) -> BaseException | None:
        return self._task.exception() if self._task is not None and self._task.done() else None

    async def _keep(self) -> None:
        """Return once the host has exited after its job. Raises `ServerError` if it keeps failing."""
        failures, problem = 0, ""
        while failures <= RESTARTS:
            began = time.monotonic()
            try:
                if not (problem := await self._attempt()):
                    return
            except ConnectionLost as error:
                problem = str(error)
                await asyncio.sleep(SETTLE_S)
            except MachineFailed as error:
                where = "this machine" if self._is_here else self._site.name
                raise ServerError(f"the host cannot run on {where}: {error}") from None
            failures = 1 if time.monotonic() - began > HEALTHY_S else failures + 1
        raise ServerError(f"the host keeps failing: {problem}. Its log is {self._program.log}")

    async def _attempt(self) -> str:
        if self._is_here:
            self._site.installation = Installation(sys.executable)
        else:
            await self._site.ready()
        start = None if self._may_run else self._start()
        self._is_listening, self._may_run = self._may_run, True
        end = await self._program.run(self._place, start)
        self._may_run = False
        if self._ends or not (end.status or end.was_stopped):
            return ""
        self._launch.screen.say(f"the host has ended with status {end.status}")
        return DISK_FULL if end.is_full else next(reversed(self._program.recent), f"status {end.status}")

    @property
    def _place(self) -> str:
        return str(self._launch.record.path / "host") if self._is_here else self._site.place(NAME)

    def _start(self) -> Start:
        # Workers may come through one forwarded port, so there is no second server. A host that is started again
        # stays, since its job may be finished, and it would then exit before a worker asks for the model.
        options = f"--name launch --host 0.0.0.0 --tls --payloads none{' --stay' * self._has_begun}"
        self._has_begun, self._starts = True, self._starts + 1
        script = f"""for one in run-*; do [ "$one" = {self._folder} ] || rm -rf "$one"; done
            {self._site.installation.command("anabranch")} up --dir {self._folder} {options}"""
        return Start(script, {"PYTHONUNBUFFERED": "1"}, self._launch.plan.is_detached, SAVE_S, SAVE_S)

    def _read(self, line: str) -> None:
        text = re.sub(r"^[\d-]{10} [\d:]{8} ", "", line)
        if _ADDRESSES.match(text):
            self._is_listening |= text.startswith("join with")
        elif not (_ROUTINE.match(text) or self._ends):
            self._launch.screen.say(f"host: {text.removesuffix('; start it again to rejoin')}")

    async def _find(self) -> None:
        """Read the host's addresses, and make them reachable from here, once for each start and connection."""
        if self._found == (now := (self._starts, self._site.connections)) and self._here is not None:
            return
        said = await self._site.machine.run(f"cd {shlex.quote(self._place)}/{self._folder} && cat url page-port")
        url, page = said.split()[-2:]
        self._own = own = RunUrl.parse(url)
        ports = [own.hosts[0][1], int(page)]
        if not self._site.machine.is_local:
            for port in ports:
                if port not in self._ports or self._found[1] != now[1]:
                    here = self._ports.setdefault(port, _free_port())
                    await self._site.machine.forward("-L", f"{LOOPBACK}:{here}:{LOOPBACK}:{port}")
            ports = [self._ports[port] for port in ports]
        if self._here is None:
            self._launch.screen.say(f"the status page is http://{LOOPBACK}:{ports[1]}/")
        self._here, self._found = own.at((LOOPBACK, ports[0])), now

    async def _direct(self, site: Site, url: RunUrl) -> RunUrl | None:
        assert self._own is not None
        port = self._own.hosts[0][1]
        if site is self._site or (site.machine.is_local and self._site.machine.is_local):
            return self._own.at((LOOPBACK, port))
        if self._site.machine.is_local:  # Behind a jump host or NAT, the machine sees somebody else's address.
            hosts = [site.survey.client] * _is_ours(site.survey.client)
        else:
            hosts = [await self._site.machine.host_name(), *self._site.survey.addresses]
        hosts = [host for host in dict.fromkeys(hosts) if not _is_loopback(host)]
        found = hosts and await site.ask("reach", hosts=hosts, port=port, certificate=url.cert)
        return self._own.at((found, port)) if found else None

    async def end(self, *, stops: bool) -> None:
        self._ends = True
        if self._task is None:
            return
        try:
            if stops and self._may_run and (self._is_here or self._site.machine.is_connected):
                self._program.stop()
                await asyncio.wait([self._task])
        finally:
            await end_tasks(self._task)


def _is_loopback(host: str) -> bool:
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind((LOOPBACK, 0))
        return int(probe.getsockname()[1])


def _is_ours(address: str) -> bool:
    with suppress(OSError), socket.socket() as probe:
        probe.bind((address, 0))
        return bool(address)
    return False
