"""The host of a launch, and the route by which each machine reaches it."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from anabranch._util.values import duration_text
from anabranch.host.run_setup.run_directory import LOOPBACK
from anabranch.launch.ssh.connection.address import bracketed
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.host import host_process, routes
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.remote import relay
from anabranch.queue.client.url import RELAY_ADDRESS, RunUrl


@dataclass(frozen=True)
class Route:
    """The network route by which a worker's machine currently reaches the host."""

    url: RunUrl
    needs_launcher: bool  # It leads to or through the launching machine, and so may change with each connection.
    host_number: int = 0
    moving_workers: int = 0  # that have brought their training to this host
    is_restored: bool = False  # It has begun with a checkpoint of the former one.

    async def url_for(self, machine: Machine, worker: str, *, may_have_relay: bool) -> RunUrl:
        """Return a URL that stays valid for a running script, and let it lead along this route."""
        if not (self.needs_launcher or may_have_relay) or _depends_on_address(self.url):
            return self.url
        listening = await machine.call_remote(
            "point",
            relay.__name__,
            place=machine.worker_path(worker),
            host_number=self.host_number,
            target=self.url.hosts[0],
            address=RELAY_ADDRESS if self.needs_launcher else "",
        )
        return self.url if listening is None else self.url.at(tuple(listening))


class Hosting:
    """Gives workers the URL of a run that the user has started. The subclass `OwnHosting` also runs the host.

    1. The controller calls `begin`.
    2. The pool awaits `links_measured` before it starts a machine's workers.
    3. Each worker awaits `route` for each start of its script, each new connection and each new host.
    4. Meanwhile, the controller polls `failure`, and the displays poll `current_url`.
       A removal calls `drain` and `leave`.
    5. The controller calls `settle` when it begins to fetch the files. It calls `end` once the workers' files are
       here, and again before it exits.
    6. It calls `kill` if the host outlasts the arrival of results that replace its model.
    """

    def __init__(self, launch: LaunchContext) -> None:
        self.may_move = True  # until the launch is being stopped
        self.is_lost = False  # The `failure` ends the job, and is not merely this launcher's.
        self._launch = launch
        self._tunnels: dict[tuple[str, int, int], int] = {}  # the port there, by machine, connection and port here
        self._shown_messages: set[str] = set()

    def begin(self) -> None:
        """Start the host, or follow the one that runs."""

    async def links_measured(self) -> None:
        """Wait until an upload would no longer falsify the measurement of the links."""

    async def url(self) -> RunUrl:
        """Return the URL for this machine, starting the host if that is necessary."""
        return RunUrl.parse(self._launch.record.url)

    async def current_url(self) -> RunUrl | None:
        """Like `url`, but return None instead of waiting for a host."""
        return await self.url()

    def failure(self) -> BaseException | None:
        """Return the error for which the host cannot run, if there is one."""
        return None

    async def settle(self) -> None:
        """Let the host run on, but neither restart, move nor copy it any more."""

    async def end(self, *, stops: bool) -> None:
        """Stop the host, or only stop following it."""

    def kill(self) -> None:
        """Cut `end` short, and lose whatever the host has not saved."""

    async def status(self) -> dict[str, Any]:
        """Return the run's status, which is empty if the host does not answer."""
        return await host_process.status_at(await self.url())

    async def drain(self, worker: str) -> bool:
        """Ask a worker to send its last work and leave. Return False if it is not in the run."""
        return await host_process.command_at(await self.url(), "drain", worker)

    async def leave(self, machines: Collection[str]) -> None:
        """Return once the host is on none of these machines. Raises an `AnabranchError` if it cannot move."""

    async def route(self, machine: Machine) -> Route:
        """Wait for the host, and return a machine's way to it, which is direct or through the launcher's tunnel."""
        url = await self.url()
        direct_url = url if _depends_on_address(url) else await self._direct_url(machine, url)
        route = Route(direct_url or await self._tunnel_to(url, machine), needs_launcher=direct_url is None)
        self._explain_absence(machine, route)
        return route

    async def _tunnel_to(self, url: RunUrl, machine: Machine) -> RunUrl:
        """Return a URL by which a machine reaches this machine's `url`, for as long as its connection lasts."""
        if machine.shell.is_local:
            return url
        host, port = url.hosts[0]
        key = (machine.name, machine.connection_count, port)
        if key not in self._tunnels:
            self._tunnels[key] = int(await machine.shell.forward("-R", f"{LOOPBACK}:0:{bracketed(host)}:{port}"))
        return url.at((LOOPBACK, self._tunnels[key]))

    def _explain_absence(self, machine: Machine, route: Route) -> None:
        """Say what happens to a machine while the launching machine is away."""
        record = self._launch.record
        if machine.shell.is_local:
            return
        away = "no launcher is attached" if record.is_detached else "this machine sleeps or is offline"
        waiting = f"keep their state and wait for up to {duration_text(record.away_s)}"
        if not route.needs_launcher:
            self._notify_once(f"while {away}, the machines that reach the host directly keep training")
        elif record.url or record.host_on:
            self._notify_once(
                f"{machine.name}: it cannot reach the host directly. While {away}, its workers {waiting}"
            )
        else:
            self._notify_once(f"while {away}, the workers {waiting}. With --host-on MACHINE, they can keep training")

    def _notify_once(self, text: str) -> None:
        if text not in self._shown_messages:
            self._shown_messages.add(text)
            self._launch.screen.notify(text)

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
