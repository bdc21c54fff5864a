"""The host of a launch, and the route by which each machine reaches it."""

from __future__ import annotations

from anabranch.host.run_setup.run_directory import LOOPBACK
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.host import routes
from anabranch.launch.ssh.machines.address import bracketed
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.queue.client.url import RunUrl


class Hosting:
    """Gives workers the URL of a run that the user has started. The subclass `OwnHosting` also runs the host.

    1. The controller calls `begin`.
    2. The pool awaits `links_measured` before it starts a machine's workers.
    3. Each worker awaits `route` before each start of its script.
    4. Meanwhile, the controller polls `failure`, and the displays poll `current_url`.
    5. The controller calls `end` when it begins to fetch the files, and again before it exits.
    6. It calls `kill` if the host outlasts the arrival of results that replace its model.
    """

    def __init__(self, launch: LaunchContext) -> None:
        self._launch = launch
        self._tunnels: dict[tuple[str, int, int], int] = {}  # the port there, by machine, connection and port here
        self._tunneled: set[str] = set()

    def begin(self) -> None:
        """Start the host, or follow the one that runs."""

    async def links_measured(self) -> None:
        """Wait until an upload would no longer falsify the measurement of the links."""

    async def url(self) -> RunUrl:
        """Return the URL for this machine, starting the host if that is necessary."""
        return RunUrl.parse(self._launch.plan.url)

    async def current_url(self) -> RunUrl | None:
        """Like `url`, but return None instead of waiting for a host."""
        return await self.url()

    def failure(self) -> BaseException | None:
        """Return the error for which the host cannot run, if there is one."""
        return None

    async def end(self, *, stops: bool) -> None:
        """Stop the host, or only stop following it."""

    def kill(self) -> None:
        """Cut `end` short, and lose whatever the host has not saved."""

    async def route(self, machine: Machine) -> tuple[RunUrl, bool]:
        """Return a machine's URL, and whether it leads through the launcher's SSH connection."""
        return await self._route_to(await self.url(), machine)

    def has_tunnel(self, machine: Machine) -> bool:
        """Whether a machine's latest route leads through the launcher. A move changes that for running scripts."""
        return machine.name in self._tunneled

    async def _route_to(self, url: RunUrl, machine: Machine) -> tuple[RunUrl, bool]:
        if _depends_on_address(url):
            return url, False
        direct_url = await self._direct_url(machine, url)
        if direct_url is not None:
            self._tunneled.discard(machine.name)
            return direct_url, False
        host, port = url.hosts[0]
        key = (machine.name, machine.connection_count, port)
        if key not in self._tunnels:
            self._tunnels[key] = int(await machine.shell.forward("-R", f"{LOOPBACK}:0:{bracketed(host)}:{port}"))
        self._tunneled.add(machine.name)
        return url.at((LOOPBACK, self._tunnels[key])), True

    async def _direct_url(self, machine: Machine, url: RunUrl) -> RunUrl | None:
        """Return a URL at which the machine reaches the host without the launcher, if there is one."""
        host, port = url.hosts[0]
        if machine.shell.is_local:
            return url
        if routes.is_loopback(host):
            return None
        if await machine.call_remote("reach", hosts=[host], port=port, certificate=url.cert):
            return url
        return None


def _depends_on_address(url: RunUrl) -> bool:
    """A proxy, a cluster and a certificate that is checked by its name do not work through a tunnel."""
    is_checked_by_name = url.server.startswith("rediss") and not url.cert
    return bool(url.gateway) or len(url.hosts) != 1 or is_checked_by_name
