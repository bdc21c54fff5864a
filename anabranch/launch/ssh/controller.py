"""Sees a launch through: checks the machines, runs their workers, shows the progress and brings the files back.

No machine waits for another, and a failure concerns only its own machine. When this process ends, all workers do,
unless the launch is detached.
"""

from __future__ import annotations

import asyncio
import math
import tempfile
import time
from collections.abc import Coroutine
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

from anabranch._util.loops import end_tasks
from anabranch._util.signals import set_on_signals
from anabranch.errors import AnabranchError, MachineFailed, ServerError, UsageError
from anabranch.launch.ssh.display import machine_states
from anabranch.launch.ssh.display.screen import Screen
from anabranch.launch.ssh.display.status_page import announce
from anabranch.launch.ssh.display.worker_output import Reporter
from anabranch.launch.ssh.host.hosting import Hosting, OwnHosting
from anabranch.launch.ssh.launch_folder import LaunchFolder, Stage
from anabranch.launch.ssh.machines.machine_setup import Launch, MachineSetup
from anabranch.launch.ssh.outputs import at_end, collection
from anabranch.launch.ssh.plan.planning import machines_in
from anabranch.launch.ssh.plan.project import some
from anabranch.launch.ssh.workers import layout
from anabranch.launch.ssh.workers.worker import LEAVE_S, RemoteWorker, Seat
from anabranch.queue.protocol.host import MachineState

STOP = "stop"
ADD = "add"  # the requests of `anabranch attach`
INTERRUPTED = 130
ERROR = 2
OTHERS_S = 60.0  # for the other workers that have trained, once one has finished; also for their GPUs' checks
STATUS_S = 1.0
LOOK_S = 0.05


async def run(record: LaunchFolder, screen: Screen, *, attaches: bool = False, request: str = "") -> int:
    """Return the exit status. `request` is what `anabranch attach` asks for."""
    with tempfile.TemporaryDirectory(prefix="anabranch-", dir="/tmp") as sockets:  # A socket's path must be short.
        launcher = _Launcher(Launch(record, record.plan(), record.project(), screen, Path(sockets)), attaches)
        with set_on_signals(launcher.interrupted):
            status = ERROR
            try:
                status = await launcher.run(request)
            except ServerError:
                if not attaches:  # Without a host, nothing is worth leaving behind.
                    launcher.release()
                raise
            finally:
                is_complete = await launcher.close(status)
            if is_complete:
                return status
            return status or ERROR


class _Launcher:
    def __init__(self, launch: Launch, attaches: bool) -> None:
        self._launch = launch
        self._plan = launch.plan
        self._say = launch.screen.say
        self._attaches = attaches
        self.interrupted = asyncio.Event()
        self._sites = {name: MachineSetup(launch, name, address) for name, address in self._plan.machines.items()}
        self._hosting = Hosting(launch)
        if not self._plan.url:
            self._hosting = OwnHosting(launch, self._sites, attaches=attaches)
        self._reporter = Reporter(launch)
        self._checks: dict[str, asyncio.Task[bool]] = {}
        self._machines: list[asyncio.Task[None]] = []  # Each ends when it has started its workers.
        self._workers: dict[RemoteWorker, asyncio.Task[None]] = {}
        self._others: list[asyncio.Task[Any]] = []
        self._showing: asyncio.Task[None] | None = None
        self._work: dict[str, float] = {}  # the merged tokens of each worker that has joined
        self._live: set[str] = set()  # the workers that are in the run now
        self._stops = self._is_trained = False
        self._states = machine_states.Board()
        self._has_files_left = False  # A machine has files that could not be fetched.

    async def run(self, request: str) -> int:
        self._stops = request == STOP
        self._hosting.begin()
        for site in self._sites.values():
            self._begin(site, attaches=self._attaches)
        if request and not self._stops:
            self._add(request)
        if not self._stops:
            self._others += [asyncio.create_task(self._watch(), name="read the run's status")]
            announcing = announce(self._launch.record, self._hosting.current_url, self._machine_states)
            self._others += [asyncio.create_task(announcing, name="announce the machines")]
        self._showing = asyncio.create_task(self._show_machines(), name="show the machines")
        finished_at = math.inf
        while self._is_busy() and not self._has_enough(finished_at):
            for asked in self._launch.record.requests():
                if asked == STOP:
                    self._stops = True
                else:
                    self._add(asked)
            if self.interrupted.is_set() or self._stops:
                return await self._interrupt()
            if self._may_detach():
                return self._detach()
            if self._in_state("finished") and finished_at == math.inf:
                finished_at = time.monotonic()
                self._enter("collecting")
            await asyncio.sleep(LOOK_S)
        return await self._conclude()

    def _enter(self, state: Stage) -> None:
        if self._plan.state != state:
            self._plan.state = state
            self._launch.record.store(self._plan)

    def _in_state(self, state: str) -> list[RemoteWorker]:
        return [worker for worker in self._workers if worker.state == state]

    def _is_busy(self) -> bool:
        """Raises the error of any task, such as that of a host that cannot run."""
        tasks = [*self._machines, *self._workers.values()]
        for task in (one for one in (*tasks, *self._others) if one.done()):
            task.result()
        error = self._hosting.failure()
        if error and not self._is_trained:
            raise error
        return not all(task.done() for task in tasks)

    def _has_enough(self, finished_at: float) -> bool:
        """The code after the training may differ between machines, as with an upload, so they get time for it."""
        if finished_at == math.inf:
            return False
        running = (one for one in self._workers if one.may_run)
        has_trained = any(one.name in self._work or (self._attaches and not one.restarts) for one in running)
        return not has_trained or time.monotonic() - finished_at > OTHERS_S

    # --- machines -----------------------------------------------------------------------------------------

    def _add(self, request: str) -> None:
        """A machine that has dropped out may be added again."""
        for text in map(str.strip, request.removeprefix(ADD).split(",")):
            name = next((name for name, address in self._plan.machines.items() if address == text), "")
            own = [worker for worker in self._workers if worker.site.name == name]
            if name and (any(worker.is_active for worker in own) or not self._checks[name].done()):
                self._say(f"{name} is in use already")
                continue
            if not name:
                self._plan.machines = machines_in([text], self._plan.machines)
                *_, name = self._plan.machines
                self._launch.record.store(self._plan)
            self._workers = {worker: task for worker, task in self._workers.items() if worker not in own}
            site = self._sites.setdefault(name, MachineSetup(self._launch, name, text))
            site.forgive()
            self._begin(site, attaches=False)

    def _begin(self, site: MachineSetup, *, attaches: bool) -> None:
        self._checks[site.name] = asyncio.create_task(self._check(site), name=f"check {site.name}")
        self._machines.append(asyncio.create_task(self._staff(site, attaches), name=f"start {site.name}"))

    async def _check(self, site: MachineSetup) -> bool:
        try:
            await site.ready(installs=False)
        except MachineFailed as error:
            self._say(f"{site.name} cannot be used: {error}")
            self._states.set_idle(site.name, "failed", str(error))
            return False
        return True

    async def _staff(self, site: MachineSetup, attaches: bool) -> None:
        if not await asyncio.shield(self._checks[site.name]):
            return
        await self._hosting.measured()  # Uploads would share the link with that measurement.
        if attaches and site.name in self._plan.workers:
            self._start_workers(site, layout.recorded(self._plan, site), may_run=True)
        elif reason := await self._reason_to_skip(site):
            self._say(f"{site.name} gets no worker: {reason}")
            self._states.set_idle(site.name, "unused", reason)
        else:
            self._start_workers(site, layout.choose(self._plan, site), may_run=False)

    def _start_workers(self, site: MachineSetup, seats: list[Seat], *, may_run: bool) -> None:
        self._plan.workers[site.name] = {seat.name: seat.gpus for seat in seats}
        self._launch.record.store(self._plan)
        for seat in seats:
            worker = RemoteWorker(self._launch, site, self._hosting, seat, self._reporter.line, self._may_train)
            worker.may_run = may_run
            if self._stops:
                worker.stop()
            self._workers[worker] = asyncio.create_task(self._work_on(worker), name=f"run {worker.name}")

    async def _reason_to_skip(self, site: MachineSetup) -> str:
        """A machine without a GPU trains only if no other has one."""
        if site.survey.gpus and not site.survey.free_gpus:
            return layout.all_are_busy(site)
        if not site.survey.has_gpu:
            await asyncio.wait(self._checks.values())
            if any(one.connections and one.survey.has_gpu for one in self._sites.values()):
                return "it has no GPU, or nvidia-smi fails there"
            site.say("it has no GPU, or nvidia-smi fails there, so it trains on its CPU")
        return ""

    async def _may_train(self, site: MachineSetup) -> bool:
        """A machine whose GPU torch cannot use trains only if no other GPU works, so it waits for their checks."""
        await site.check_gpu()
        if not site.gpu_problem:
            return True
        give_up_at = time.monotonic() + OTHERS_S
        with site.activity.doing("waiting", "for the other machines, because torch cannot use its GPU"):
            while not self._has_working_gpu() and self._has_open_checks() and time.monotonic() < give_up_at:  # noqa: ASYNC110
                await asyncio.sleep(LOOK_S)
        trains = not self._has_working_gpu()
        self._reporter.unusable_gpu(site, trains=trains)
        return trains

    def _has_working_gpu(self) -> bool:
        sites = (worker.site for worker in self._workers if worker.is_active or worker.has_trained)
        return any(site.gpu_problem == "" and site.survey.has_gpu for site in sites)

    def _has_open_checks(self) -> bool:
        if not all(task.done() for task in self._machines):
            return True
        return any(worker.site.gpu_problem is None for worker in self._in_state("preparing"))

    async def _work_on(self, worker: RemoteWorker) -> None:
        await worker.run()
        group = [one for one in self._workers if one.site is worker.site]
        if worker.seat.is_tentative and not self._stops and layout.needs_all_gpus(group, self._work):
            worker.site.say(layout.retry_message(group))
            self._workers = {one: task for one, task in self._workers.items() if one not in group}
            self._start_workers(worker.site, layout.together(worker.site, group), may_run=False)
        else:
            self._reporter.ended(worker)

    def _machine_states(self) -> list[MachineState]:
        return self._states.describe(self._sites.values(), self._workers, self._live)

    async def _show_machines(self) -> None:
        while True:
            self._launch.screen.machines(self._machine_states())
            await asyncio.sleep(STATUS_S)

    # --- the job ------------------------------------------------------------------------------------------

    async def _watch(self) -> None:
        while not self._in_state("running"):  # noqa: ASYNC110
            await asyncio.sleep(STATUS_S)
        # This import takes a third of a second, for which no worker should wait.
        operate = await asyncio.to_thread(import_module, "anabranch.admin.operate")
        while True:
            with suppress(AnabranchError, *operate.STALL):
                async with asyncio.timeout(10 * STATUS_S):
                    url = await self._hosting.current_url()
                    if url is not None:
                        self._take(await operate.status(url))
            await asyncio.sleep(STATUS_S)

    def _take(self, status: dict[str, Any]) -> None:
        ours = {worker.name for worker in self._workers}
        live = {one["name"] for one in status.get("members", ()) if not one["gone"]}
        may_be_invited = live and len(ours) == 1  # It then has the invitation's name.
        if self._plan.url and live.isdisjoint(ours) and not may_be_invited:
            return  # The user's host may still show an earlier job.
        self._live = ours if self._plan.url and may_be_invited else live
        merged = {row["name"]: row["applied"] for row in status.get("ledger", ())}
        self._work |= {name: merged.get(name, 0) for name in ours & {*live, *merged}}
        progress = status.get("progress")
        if progress:
            self._is_trained = progress >= 1
            if self._plan.state == "starting":
                self._enter("training")
            self._launch.screen.progress(None if self._is_trained else status)

    # --- the end ------------------------------------------------------------------------------------------

    def _may_detach(self) -> bool:
        if self._attaches or not self._plan.is_detached or self._plan.state != "training":
            return False
        return all(task.done() for task in self._machines) and all(
            worker.program.running.is_set() or not worker.is_active for worker in self._workers
        )

    def _detach(self) -> int:
        self._say("the job continues. `anabranch attach` shows it and fetches its files, and --stop there ends it")
        return 0

    async def _interrupt(self) -> int:
        if self._attaches and self._plan.is_detached and not self._stops:
            self._detach()
            return INTERRUPTED
        self._launch.screen.progress(None)
        self._say("stopping the workers. Another Ctrl-C does not wait for them")
        if self._attaches:  # Their scripts may be running, although this launcher has not reached them yet.
            await asyncio.wait(self._machines)
        await self._stop_workers()
        if self._in_state("finished"):
            if self._stops:
                return await self._conclude()
            self._enter("collecting")
        if self._plan.is_detached and (unknown := self._unreached()):
            self._say(f"a worker may still run on {some(unknown)}: repeat `anabranch attach --stop` later")
            await self._hosting.end(stops=True)
            return ERROR
        self.release()
        if self._stops and self._attaches:
            return 0
        return INTERRUPTED

    def _unreached(self) -> list[str]:
        failed = [name for name, check in self._checks.items() if not (check.done() and check.result())]
        return [name for name in failed if name in self._plan.started] + [
            one.name for one in self._workers if one.may_run
        ]

    async def _stop_workers(self) -> None:
        await end_tasks(*self._machines)
        waiting = [task for one, task in self._workers.items() if one.may_run and one.site.machine.is_connected]
        for worker in self._workers:
            worker.stop()
        await end_tasks(*(task for task in self._workers.values() if task not in waiting))
        if waiting:
            await asyncio.wait(waiting, timeout=LEAVE_S + 10)
        await end_tasks(*waiting)

    def release(self) -> None:
        """Nothing runs on the machines any more, so the same command may continue the job."""
        self._plan.is_detached = False
        self._launch.record.store(self._plan)
        if self._plan.state != "collecting" and any(worker.has_trained for worker in self._in_state("failed")):
            self._say(
                "the job is finished, and the script has failed after its training. The same command gets the "
                "trained model again without training, and `anabranch export` writes its weights"
            )
        elif self._plan.state == "training":
            self._say("the job is not finished; the same command continues it")
        elif self._plan.state == "collecting":
            self._say("the job is finished; `anabranch attach` fetches its files")

    async def _conclude(self) -> int:
        self._launch.screen.progress(None)
        late = [worker.name for worker in self._in_state("running") if worker.name in self._work]
        if late:
            self._say(f"no longer waiting for {some(late)}, since another worker has finished")
        await self._stop_workers()
        await end_tasks(*self._others)
        # The script alone would also end so if all workers give up, as at a search's pruned last trial.
        is_unanimous = not (self._in_state("failed") or self._in_state("lost") or self._in_state("stopped"))
        done = self._in_state("finished") or self._in_state("unfinished") * is_unanimous
        if done:
            self._enter("collecting")
            if self._plan.is_detached and (unknown := self._unreached()):
                self._say(f"a worker may still run on {some(unknown)}, which cannot be reached")
            ending = asyncio.create_task(self._hosting.end(stops=True), name="end the host")
            self._others = [ending]
            return await self._unless_interrupted(self._collect(done))
        failed = sorted(self._in_state("failed"), key=lambda worker: not worker.has_trained)
        if failed:
            if failed[0].has_trained:  # A short job may have ended between two looks at its status.
                self._enter("training")
            await self._unless_interrupted(self._rescue(failed[0]))
        if self._plan.is_detached and self._unreached():
            raise UsageError(f"{some(self._unreached())} may still be training: `anabranch attach` tries again")
        self.release()
        if failed or (failed := self._in_state("stopped")):
            if failed[0].status > 0:
                return failed[0].status
            return 128 - failed[0].status
        raise UsageError("no machine could finish the job")

    async def _unless_interrupted(self, work: Coroutine[Any, Any, int]) -> int:
        task = asyncio.create_task(work, name="fetch")
        self._others.append(task)
        while not (await asyncio.wait([task], timeout=LOOK_S))[0]:
            if self.interrupted.is_set():
                self.release()
                return INTERRUPTED
        return task.result()

    async def _collect(self, workers: list[RemoteWorker]) -> int:
        """A worker writes no checkpoint of the time for which it was absent, so the steadiest one comes first."""
        for worker in sorted(workers, key=lambda one: (one.restarts, -self._work.get(one.name, 0))):
            try:
                names = await collection.fetch(self._launch, worker)
            except MachineFailed as error:
                self._say(f"the files of {worker.name} cannot be fetched: {error}")
                self._launch.record.remove("results")
                continue
            self._reporter.results_from(worker)
            is_complete = collection.deliver(self._launch, names)
            self._enter("finished")
            await self._others[0]
            self._launch.record.remove("snapshot", *["host"] * bool(names))
            return 0 if is_complete else ERROR
        raise UsageError(
            "the job is finished, but its files are still on the machines: `anabranch attach` fetches them"
        )

    async def _rescue(self, worker: RemoteWorker) -> int:
        """A script may have saved its model before it failed, and the next launch would delete it."""
        try:
            if self._plan.state == "training" and await collection.fetch(self._launch, worker):
                self._say(f"the files that the script wrote before it failed are in {self._launch.record}/results")
        except MachineFailed:
            self._has_files_left = True
        return 0

    async def close(self, status: int) -> bool:
        """Return False if the user's command for the end has failed."""
        if self._showing is not None:
            await end_tasks(self._showing)
        self._launch.screen.end_progress()
        if not self._plan.is_detached:
            await self._stop_workers()
        await end_tasks(*self._others, *self._machines, *self._checks.values(), *self._workers.values())
        await self._hosting.end(stops=not self._plan.is_detached)
        try:
            return await self._run_at_end(status)
        finally:
            await asyncio.gather(*(site.close() for site in self._sites.values()))

    async def _run_at_end(self, status: int) -> bool:
        """The command may delete a machine, so it runs only if nothing is left to lose there."""
        if not self._plan.at_end:
            return True
        is_given_up = not (self._plan.is_detached or self._has_files_left or self._plan.state == "collecting")
        was_stopped = self.interrupted.is_set() or self._stops
        if self._plan.state == "finished" or (is_given_up and not was_stopped):
            return await at_end.run(self._plan.at_end, self._sites.values(), status)
        self._say("the command of --at-end has not run, because the launch is not over")
        return True
