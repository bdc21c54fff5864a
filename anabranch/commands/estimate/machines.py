"""`launch --estimate --on`: prepares the machines as a launch does, measures the script on each, and then the links.

Each machine has a host of its own, so no model crosses a link. Nothing is fetched but the profiles.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from shlex import quote

from anabranch._util.loops import end_tasks, run_beside
from anabranch._util.system.signals import calling_in_loop
from anabranch._util.values import list_some
from anabranch.commands.estimate import profile
from anabranch.commands.estimate.profile import ScriptProfile
from anabranch.commands.estimate.report import MeasuredMachine
from anabranch.errors import UsageError
from anabranch.launch.ssh.connection.address import LOCAL
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.host import placement, routes
from anabranch.launch.ssh.host.hosting import Hosting, Route
from anabranch.launch.ssh.host.placement import Link
from anabranch.launch.ssh.launch_folder import ESTIMATE
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.workers.job_watcher import JobWatcher
from anabranch.launch.ssh.workers.machine_states import MachineStates, keep_showing
from anabranch.launch.ssh.workers.pool import POLL_INTERVAL_S, WorkerPool
from anabranch.launch.ssh.workers.worker import RemoteWorker, WorkerState
from anabranch.launch.ssh.workers.worker_output import WorkerOutput
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.host import MachineState

_MEASURED = (WorkerState.FINISHED, WorkerState.UNFINISHED)
_NO_LINK = Link(math.inf, math.inf, 0.0)


class _DummyHosting(Hosting):
    """Stands in for the launch's host, since each brief run has a private one."""

    async def route(self, machine: Machine) -> Route:
        """No worker reads this URL."""
        return Route(RunUrl.parse("redis://127.0.0.1:0/0?run=unused"), needs_launcher=False)


class _EstimateWorkerOutput(WorkerOutput):
    """Shows the workers' output, but does not report the end of one that has been measured."""

    def ended(self, worker: RemoteWorker) -> None:
        if worker.state not in _MEASURED:
            super().ended(worker)


class MachineSurvey:
    """Runs `launch --estimate --on`: measures the script on each machine, and then their links."""

    def __init__(self, launch: LaunchContext) -> None:
        self._launch = launch
        self._record = launch.record
        self._machines = {name: Machine(launch, name, address) for name, address in launch.record.machines.items()}
        self._states = MachineStates()
        hosting = _DummyHosting(launch)
        job = JobWatcher(launch, hosting)
        self._pool = WorkerPool(launch, self._machines, hosting, job, _EstimateWorkerOutput(launch), self._states)

    async def run(self) -> list[MeasuredMachine]:
        """Return nothing after a signal. Raises `UsageError` if no machine could be measured."""
        showing = keep_showing(self._launch.screen, self._describe)
        measuring = asyncio.create_task(run_beside(self._measure(), showing, "measure"), name="survey the machines")

        def interrupt(_signal_name: str) -> None:
            measuring.cancel()

        with calling_in_loop(interrupt):
            await asyncio.wait([measuring])
            await self._end()
        return [] if measuring.cancelled() else measuring.result()

    def _describe(self) -> list[MachineState]:
        """No host tells this launcher when a script begins to train."""
        states = self._states.describe(self._machines.values(), self._pool.workers, {})
        measuring = {"detail": "and measuring the script"}
        return [one.model_copy(update=measuring) if one.state == "starting" else one for one in states]

    async def _end(self) -> None:
        self._launch.screen.end_progress()
        await self._pool.stop_workers()
        await end_tasks(*self._pool.tasks())
        for worker in self._pool.workers:
            await worker.remove_links()
        await asyncio.gather(*(machine.close() for machine in self._machines.values()))
        names = [name for name in self._record.workers if self._record.machines[name] != LOCAL]
        if names:
            self._launch.screen.notify(
                f"the project and its data remain on {list_some(names)}, so a launch need not send them again. "
                f"`anabranch attach {ESTIMATE} --delete-data` deletes them"
            )

    async def _measure(self) -> list[MeasuredMachine]:
        self._pool.begin(attaches=False)
        while self._pool.is_busy():  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)
        for task in filter(asyncio.Task.done, self._pool.running_tasks()):
            task.result()
        workers = {worker.machine.name: worker for worker in self._pool.in_state(*_MEASURED)}
        if self._record.missing_inputs or not workers:
            raise UsageError(self._record.missing_inputs or "there is no estimate, because no machine was measured")
        if missing := [name for name in self._machines if name not in workers]:
            self._launch.screen.notify(f"the estimate leaves out {list_some(missing)}")
        try:
            return await self._with_links([workers[name] for name in self._machines if name in workers])
        except routes.FAILURES as error:
            reason = str(error) or "a machine does not answer"
            raise UsageError(f"the links could not be measured ({reason}): repeat the command") from None

    async def _with_links(self, workers: Sequence[RemoteWorker]) -> list[MeasuredMachine]:
        """Measure the links of these workers' machines, and add each one's rate to the host."""
        used = [worker.machine for worker in workers]
        remote = [one for one in self._machines.values() if one in used or one.name == self._record.host_on]
        links = {one.name: await routes.measure_link(one.shell, math.inf) for one in remote if not one.shell.is_local}
        host, direct = await self._find_host(used, links)
        of_host = links.get(host, _NO_LINK)
        measured = []
        for worker in workers:
            name = worker.machine.name
            link = links.get(name, _NO_LINK)
            through_here = min(link.up, link.down, of_host.up, of_host.down)
            to_host = math.inf if name == host else direct.get(name, through_here)
            gpus = len(self._record.workers[name])
            measured.append(MeasuredMachine(name, await _profile_of(worker), gpus, to_host, link.up, link.down))
        return measured

    async def _find_host(self, used: Sequence[Machine], links: dict[str, Link]) -> tuple[str, dict[str, float]]:
        """Return the machine that a launch would choose, or "" for this one, and the rates of its direct links."""
        record = self._record
        name = next(iter(links), "") if record.chooses_host and not placement.is_fast(links) else record.host_on
        if name not in links:
            return "", {}
        await self._machines[name].ensure_ready()
        others = [machine for machine in used if machine.name in links.keys() - {name}]
        candidate = await routes.measure_candidate(self._machines[name], others)
        trains_here = any(machine.shell.is_local for machine in used)
        if record.chooses_host and not placement.decide(links, [candidate], trains_here=trains_here).machine:
            return "", {}
        return name, dict(candidate.rates)


async def _profile_of(worker: RemoteWorker) -> ScriptProfile:
    path = f"{worker.machine.worker_path(worker.name)}/{profile.FILE}"
    output = await worker.machine.shell.run(f"echo; cat {quote(path)}")
    return ScriptProfile.model_validate_json(output.splitlines()[-1])
