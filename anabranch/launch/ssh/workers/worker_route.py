"""Keeps a running script connected to the launch's host, after a lost connection and after the host has moved."""

from __future__ import annotations

import asyncio

from anabranch.errors import ConnectionLost, MachineFailed, ServerError
from anabranch.hook import late_url
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.host import survivors
from anabranch.launch.ssh.host.hosting import Hosting, Route
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.machines.remote_process import MAX_RESTARTS, SETTLE_S, RemoteProcess

POLL_INTERVAL_S = 0.1


class WorkerRoute:
    """Keeps a remote worker connected to the host, after a lost connection and after the host has moved.

    `RemoteWorker` calls `begin_start` before each start, and runs `maintain` whenever it follows the script.
    """

    def __init__(
        self, launch: LaunchContext, hosting: Hosting, machine: Machine, worker: str, process: RemoteProcess
    ) -> None:
        self.is_delivered = False
        self.problem = ""  # for which the script was stopped, since its machine cannot reach the host
        self._launch = launch
        self._record = launch.record
        self._hosting = hosting
        self._machine = machine
        self._worker = worker
        self._process = process

    @property
    def is_outdated(self) -> bool:
        """Whether the script has the URL of a host that is moving or has moved."""
        record = self._record
        known_host = record.worker_hosts.get(self._worker, record.host_number)
        return record.is_host_moving or known_host != record.host_number

    def begin_start(self) -> None:
        """Forget the last route before the script starts, since it then waits for a URL from the launcher."""
        self.is_delivered = False
        self._process.set_dependence(needs_launcher=True)
        if self._record.worker_hosts.pop(self._worker, None) is not None:
            self._launch.store_record()

    async def find(self) -> Route:
        with self._machine.activity.doing("waiting", "for the host"):
            return await self._hosting.route(self._machine)

    async def maintain(self) -> None:
        """Raises `ConnectionLost`, after which the worker follows its script again."""
        failures = 0
        while not self.problem:
            try:
                route = await self.find()
                await self._deliver(route)
            except ServerError:  # The controller decides what the host's failure means for the scripts.
                return
            except ConnectionLost:
                raise
            except MachineFailed as error:
                failures += 1
                if failures == MAX_RESTARTS or self._worker not in self._record.worker_hosts:
                    self.problem = str(error)
                else:  # The script has state to lose, and a connection that is just ending can cause any error.
                    await asyncio.sleep(SETTLE_S)
                continue
            failures = 0
            while route.host_number == self._record.host_number:  # noqa: ASYNC110
                await asyncio.sleep(POLL_INTERVAL_S)
        self._process.stop()

    async def _deliver(self, route: Route) -> None:
        """This can be repeated, because the launcher cannot know what has arrived before a connection was lost."""
        machine = self._machine
        self._process.set_dependence(needs_launcher=route.needs_launcher)
        known_host = self._record.worker_hosts.get(self._worker)
        if known_host in (None, route.host_number):
            self._store_route(route)
            url = await route.url_for(machine, self._worker, may_have_relay=known_host is not None)
            await machine.shell.run(late_url.sending_script(machine.worker_path(self._worker), str(url)))
        elif await survivors.redirect(machine, self._worker, route):
            self._store_route(route)
        else:
            self._process.stop()
        self.is_delivered = True

    def _store_route(self, route: Route) -> None:
        self._record.worker_hosts[self._worker] = route.host_number
        self._launch.store_record()
