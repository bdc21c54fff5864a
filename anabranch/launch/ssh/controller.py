"""Sees a launch through, from the first connection until its files are back.

No machine waits for another, and a failure concerns only its own machine. When this process ends, all workers do,
unless the launch is detached. A lost connection ends none.

The controller only decides what comes next. These parts do the work, in tasks of their own:

| part | job |
| --- | --- |
| `Hosting` | runs the host, and finds each machine's route to it |
| `WorkerPool` | checks the machines, and runs their workers |
| `JobWatcher` | reads the job's progress from the host |
| `Mirror` | brings one worker's finished files home during the job |
| `Removal` | takes a machine out of the running job |
| `Retrieval` | fetches whatever `holdings.py` lists |
| `summary.py` | says how the launch has ended, for the page and the report |
| `ending.py` | names what is left, and runs the command of `--at-end` |
"""

from __future__ import annotations

import asyncio
import time
from enum import Enum, auto
from typing import Any

from anabranch._util.loops import end_tasks, run_beside
from anabranch._util.system import processes
from anabranch._util.system.signals import calling_in_loop
from anabranch._util.values import list_some
from anabranch.errors import AnabranchError, ServerError, UsageError
from anabranch.launch.ssh import data_deletion, ending, requests, summary
from anabranch.launch.ssh.context import LaunchContext, opened
from anabranch.launch.ssh.display import time_report
from anabranch.launch.ssh.display.screen import Screen
from anabranch.launch.ssh.display.script_curves import CurveReader
from anabranch.launch.ssh.display.status_page import LaunchDescription, announce, announce_ending
from anabranch.launch.ssh.ending import EXIT_ERROR, EXIT_INTERRUPTED
from anabranch.launch.ssh.host.hosting import Hosting
from anabranch.launch.ssh.host.own_hosting import OwnHosting
from anabranch.launch.ssh.launch_folder import LaunchFolder
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.outputs.mirror import Mirror
from anabranch.launch.ssh.outputs.retrieval import Retrieval
from anabranch.launch.ssh.removal import Removal
from anabranch.launch.ssh.requests import AttachRequest
from anabranch.launch.ssh.summary import LaunchSummary
from anabranch.launch.ssh.workers.job_watcher import JobWatcher
from anabranch.launch.ssh.workers.machine_states import MachineStates, keep_showing
from anabranch.launch.ssh.workers.pool import WorkerPool
from anabranch.launch.ssh.workers.worker import WorkerState
from anabranch.launch.ssh.workers.worker_output import WorkerOutput
from anabranch.queue.protocol.host import LaunchEnding, MachineState

LATE_WORKERS_S = 60.0  # for the other workers that have trained, once one has finished
UNNEEDED_HOST_S = 10.0  # for the host to exit, once the results have replaced its model
POLL_INTERVAL_S = 0.05


async def run(
    launch_folder: LaunchFolder, screen: Screen, *, attaches: bool = False, request: AttachRequest | None = None
) -> int:
    """Run a prepared launch, or with `attaches` return to one that has begun, and return the exit status.

    The caller holds the folder's lock. `request` is what `anabranch attach` asks for.
    """
    with processes.kept_awake(), opened(launch_folder, screen) as launch:
        controller = Controller(launch, attaches, request)
        with calling_in_loop(controller.interrupt):
            return await controller.run()


class _Stage(Enum):
    """The stage that a launcher's process is in. `LaunchRecord.state` is the stored one of the launch itself.

    ```text
    STARTING ──▶ SUPERVISING ──▶ CONCLUDING ──▶ FETCHING
                      │            ▲               ▲
                      ▼            │               │
                   STOPPING ───────┴───────────────┘
    ```
    """

    STARTING = auto()  # begins all tasks
    SUPERVISING = auto()  # waits for the workers and serves requests; a detached launch exits from here
    STOPPING = auto()  # ends the workers after Ctrl-C or `attach --stop`
    CONCLUDING = auto()  # ends the remaining workers, and decides whether the job has failed
    FETCHING = auto()  # fetches the results, or else the checkpoints


class Controller:
    """The state machine of `launch --on`. Each stage is a method that returns the next one, or the exit status.

    The owner calls `run` once, and `interrupt` for a signal.
    """

    def __init__(self, launch: LaunchContext, attaches: bool, request: AttachRequest | None) -> None:
        self._launch = launch
        self._record = launch.record
        self._notify = launch.screen.notify
        self._attaches = attaches
        self._first_request = request
        self._machines = {name: Machine(launch, name, address) for name, address in self._record.machines.items()}
        if self._record.url:
            self._hosting = Hosting(launch)
        else:
            self._hosting = OwnHosting(launch, self._machines, attaches=attaches)
        self._output = WorkerOutput(launch)
        self._states = MachineStates()
        self._job = JobWatcher(launch, self._hosting)
        self._pool = WorkerPool(launch, self._machines, self._hosting, self._job, self._output, self._states)
        self._mirror = Mirror(launch)
        self._retrieval = Retrieval(launch, self._machines)
        self._curves = CurveReader(launch.folder.root, self._notify)
        self._description = LaunchDescription(
            launch.folder,
            self._record,
            self._describe_machines,
            self._mirror.checkpoints,
            lambda: self._curves.curves,
        )
        self._figures: dict[str, Any] | None = None  # the host's last account of the job
        self._background: list[asyncio.Task[Any]] = []
        self._announcing: list[asyncio.Task[None]] = []  # goes on while the files are fetched
        self._removals: dict[asyncio.Task[int], AttachRequest] = {}
        self._removal_lock = asyncio.Lock()
        self._display: asyncio.Task[None] | None = None  # runs until the end, and so shows the fetching too
        self._signal = ""  # the name of one that has come, until it is handled
        self._was_stopped = False  # by the user
        self._fetching_at: float | None = None
        self._status_without_results = EXIT_ERROR
        self._error: AnabranchError | None = None  # is raised once the files are here

    def interrupt(self, signal_name: str) -> None:
        """Stop the workers, or else the fetching. A second signal ends the process, which the record survives."""
        self._signal = signal_name

    async def run(self) -> int:
        """Take the launch through its stages, close the connections, and return the launcher's exit status."""
        try:
            try:
                status = await self._run_stages()
            except AnabranchError:
                if not self._record.is_detached:
                    ending.report(self._launch)
                    await self._store_summary()
                raise
            finally:
                await self._end_tasks()
            if not self._record.is_detached:
                machines = self._machines.values()
                was_stopped = self._was_stopped or bool(self._signal)
                status = await ending.finish(self._launch, machines, status, was_stopped=was_stopped)
                await self._store_summary()
                data_deletion.mention(self._launch)
        finally:
            await asyncio.gather(*(machine.close() for machine in self._machines.values()))
        if self._error is not None:
            raise self._error
        if status == 0:
            self._report_times()
        return status

    def _report_times(self) -> None:
        """Say where the time went, if this launcher has seen the whole launch."""
        if self._attaches or self._fetching_at is None:
            return
        times = time_report.LaunchTimes(
            started_at=self._launch.screen.started_at,
            training_at=self._job.first_step_at,
            fetching_at=self._fetching_at,
            ended_at=time.monotonic(),
        )
        self._notify(time_report.describe(times, self._shares(), self._job.measured_speedup))

    def _shares(self) -> dict[str, float]:
        return time_report.shares_of(self._job.shares)

    async def _run_stages(self) -> int:
        methods = {
            _Stage.STARTING: self._start,
            _Stage.SUPERVISING: self._supervise,
            _Stage.STOPPING: self._stop,
            _Stage.CONCLUDING: self._conclude,
            _Stage.FETCHING: self._fetch,
        }
        outcome: _Stage | int = _Stage.STARTING
        while isinstance(outcome, _Stage):
            outcome = await methods[outcome]()
        return outcome

    async def _end_tasks(self) -> None:
        await self._end_changes()
        if self._display is not None:
            await end_tasks(self._display)
        self._launch.screen.end_progress()
        if not self._record.is_detached:
            await self._pool.stop_workers()
        await end_tasks(*self._background, *self._announcing, *self._pool.tasks())
        await self._hosting.end(stops=not self._record.is_detached)

    # --- starting and supervising -------------------------------------------------------------------------

    async def _start(self) -> _Stage | int:
        """Start the host, the workers and the background tasks. Each stage returns the next, or an exit status."""
        self._hosting.begin()
        self._pool.begin(attaches=self._attaches)
        if self._first_request:
            self._serve(self._first_request)
        description = self._description
        if not self._pool.is_stop_requested:
            watching = self._job.watch(lambda: self._pool.workers)
            self._background.append(asyncio.create_task(watching, name="read the run's status"))
            announcing = announce(self._launch.folder, self._hosting.current_url, description.announcement)
            self._announcing.append(asyncio.create_task(announcing, name="announce the machines"))
            mirroring = self._mirror.run(lambda: self._pool.workers)
            self._background.append(asyncio.create_task(mirroring, name="mirror the script's files"))
            if not self._record.url:
                reading = self._curves.follow(self._mirror.logs)
                self._background.append(asyncio.create_task(reading, name="read the curves"))
        showing = keep_showing(self._launch.screen, self._describe_machines, description.heading)
        self._display = asyncio.create_task(showing, name="show the machines")
        return _Stage.SUPERVISING

    async def _supervise(self) -> _Stage | int:
        """Serve the requests of `attach` until the job ends, is stopped, or can go on without this launcher."""
        first_finished_at: float | None = None
        while True:
            self._check_tasks()
            if self._error is not None or not (self._pool.is_busy() or self._is_removing()):
                return _Stage.CONCLUDING
            if first_finished_at is not None and not self._should_wait_for_others(first_finished_at):
                return _Stage.CONCLUDING
            for request in requests.take(self._launch.folder):
                self._serve(request)
            if self._signal or self._pool.is_stop_requested:
                return _Stage.STOPPING
            if self._should_detach():
                self._announce_detaching()
                return next(iter(self._removals)).result() if self._attaches else 0
            if first_finished_at is None and self._pool.in_state(WorkerState.FINISHED):
                first_finished_at = time.monotonic()
                self._launch.enter("collecting")
                if self._pool.lacks_uploads():
                    self._notify("the job is finished. Waiting for the worker that uploads to the Hub or a tracker")
            await asyncio.sleep(POLL_INTERVAL_S)

    def _serve(self, request: AttachRequest) -> None:
        if request.action == requests.STOP:
            self._pool.is_stop_requested = True
            self._hosting.may_move = False
        elif request.action == requests.ADD:
            for address in request.machines:
                self._add(address)
        else:
            self._removals[asyncio.create_task(self._remove(request), name="remove machines")] = request

    def _add(self, address: str) -> None:
        leaving = [name for task, request in self._removals.items() if not task.done() for name in request.machines]
        if any(self._record.machines[name] == address for name in leaving):
            self._notify(f"{address} is being removed: add it again once that is done")
        else:
            self._pool.add_machine(address)

    async def _remove(self, request: AttachRequest) -> int:
        async with self._removal_lock:
            return await Removal(self._launch, self._machines, self._pool, self._hosting, request).run()

    def _is_removing(self) -> bool:
        return not all(task.done() for task in self._removals)

    async def _end_changes(self) -> None:
        """Neither the machines nor the host change once the workers are being stopped."""
        self._hosting.may_move = False
        await end_tasks(*self._removals)

    def _check_tasks(self) -> None:
        """Raise any unexpected error, and note the host's, which no longer matters once the job is trained."""
        for task in (*self._pool.running_tasks(), *self._background, *self._announcing, *self._removals):
            if task.done() and not task.cancelled():
                task.result()
        if self._record.missing_inputs:
            self._error = UsageError(self._record.missing_inputs)
            return
        error = self._hosting.failure()
        if error is None or self._job.is_trained or self._record.state == "collecting":
            return
        if not isinstance(error, ServerError):
            raise error
        if self._attaches and not self._hosting.is_lost:  # A detached job may go on without this launcher.
            raise ServerError(
                f"{error}. `anabranch attach` tries again, and `anabranch attach --remove {self._record.host_on}` "
                "continues the job without that machine"
            )
        self._error = error

    def _should_wait_for_others(self, first_finished_at: float) -> bool:
        """The code after the training may differ between machines, so they get time for it. Uploads have no limit."""
        if time.monotonic() - first_finished_at > LATE_WORKERS_S and not self._pool.lacks_uploads():
            return False
        for worker in self._pool.workers:
            has_joined = worker.name in self._job.merged_tokens
            may_have_joined_unseen = self._attaches and not worker.restarts
            # A launcher that has just attached may not have reached its machine yet.
            may_finish = worker.may_be_running and (self._record.is_detached or worker.machine.shell.is_connected)
            if may_finish and (has_joined or may_have_joined_unseen) and not self._pool.is_left_behind(worker):
                return True
        return False

    def _should_detach(self) -> bool:
        if not self._record.is_detached or self._is_removing():
            return False
        if self._attaches:  # `attach --remove` leaves the job as it has found it.
            is_removal = self._first_request is not None and self._first_request.is_removal
            return is_removal and self._record.state != "collecting" and self._pool.has_started_everything()
        is_checked = any(worker.inputs.has_joined for worker in self._pool.workers)
        return self._record.state == "training" and is_checked and self._pool.has_started_everything()

    def _announce_detaching(self) -> None:
        if self._record.is_host_moving or any(one.route.is_outdated for one in self._pool.workers if one.is_active):
            self._notify("the host's move is not complete, so some workers wait until `anabranch attach` runs again")
        self._notify("the job continues. `anabranch attach` shows it and fetches its files, and --stop there ends it")

    def _describe_machines(self) -> list[MachineState]:
        return self._states.describe(
            [machine for name, machine in self._machines.items() if name not in self._record.removed],
            self._pool.workers,
            self._job.activities,
            shares=self._shares(),
            is_trained=self._job.is_trained,
            awaits_model=self._job.awaits_model,
            host_on=self._record.host_on if self._fetching_at is None else "",  # No machine waits any more.
        )

    # --- the end ------------------------------------------------------------------------------------------

    async def _stop(self) -> _Stage | int:
        """Stop the workers after a signal or a request. A signal to `attach` only leaves a detached job."""
        await self._end_changes()
        is_requested = self._pool.is_stop_requested  # Otherwise a signal has come.
        if self._attaches and self._record.is_detached and not is_requested:
            self._announce_detaching()
            return EXIT_INTERRUPTED
        self._launch.screen.progress(None)
        self._notify("stopping the workers, and then fetching their files. Another Ctrl-C does not wait for that")
        if self._attaches:  # Their scripts may be running, although this launcher has not reached them yet.
            await self._pool.wait_for_machines()
        await self._pool.stop_workers(as_ctrl_c=self._signal == "SIGINT")
        self._signal = ""
        if is_requested and self._pool.in_state(WorkerState.FINISHED):
            return _Stage.CONCLUDING
        self._was_stopped = True
        unreached = self._left_running()
        if unreached:
            self._notify(
                f"a worker may still run on {list_some(unreached)}: repeat `anabranch attach --stop` later, or give "
                "up a machine that is gone with `anabranch attach --remove MACHINE`"
            )
            await self._hosting.end(stops=True)
            return EXIT_ERROR
        self._status_without_results = 0 if is_requested and self._attaches else EXIT_INTERRUPTED
        return _Stage.FETCHING

    def _left_running(self) -> list[str]:
        """Name the machines and workers for which a detached launch must go on, because they may still train."""
        return self._pool.unreached() if self._record.is_detached else []

    async def _conclude(self) -> _Stage | int:
        """Stop the workers that still run after the job, and decide whether the launch has failed."""
        await self._end_changes()
        self._launch.screen.progress(None)
        running = self._pool.in_state(WorkerState.RUNNING)
        late = [
            worker.name
            for worker in running
            if worker.name in self._job.merged_tokens and not worker.machine.is_absent
        ]
        if late and self._error is None:
            self._notify(f"no longer waiting for {list_some(late)}, since another worker has finished")
        await self._pool.stop_workers()
        unreached = self._left_running()
        if self._pool.workers_with_results():
            self._error = None
        elif unreached and self._error is None:
            raise UsageError(f"{list_some(unreached)} may still be training: `anabranch attach` tries again")
        else:
            self._note_failure()
        return _Stage.FETCHING

    def _note_failure(self) -> None:
        failed = self._pool.in_state(WorkerState.FAILED)
        failed.sort(key=lambda worker: not worker.has_trained)
        ended = failed or self._pool.in_state(WorkerState.STOPPED)
        if self._record.missing_inputs:
            self._error = UsageError(self._record.missing_inputs)
        elif self._error is None and ended:
            status = ended[0].status
            self._status_without_results = status if status > 0 else 128 - status  # as a shell reports a signal
        elif self._error is None:
            self._error = UsageError("no machine could finish the job")
        self._record.has_script_failed = bool(failed)
        self._record.exit_status = self._status_without_results

    async def _fetch(self) -> _Stage | int:
        """Bring the files home, end the host, and return the exit status."""
        self._fetching_at = time.monotonic()
        if self._pool.unreached():
            self._notify(f"a worker may still run on {list_some(self._pool.unreached())}, which cannot be reached")
        await end_tasks(*self._background)
        await self._hosting.settle()
        finished = self._pool.workers_with_results(self._mirror.worker)
        if finished:
            self._record.state = "collecting"
            self._record.is_trained = True
        self._record.is_detached = False  # From here on, nothing runs without a launcher.
        self._launch.store_record()
        retrieval = self._retrieval
        # Files outside the project are where the user wants them, unless their machine is about to be given up.
        wants_outside = bool(self._record.at_end) and not self._was_stopped
        names = [worker.name for worker in finished]
        fetching = asyncio.create_task(retrieval.run(names, self._end_host, outside=wants_outside), name="fetch")
        self._background = [fetching]
        while not fetching.done():
            await asyncio.wait([fetching], timeout=POLL_INTERVAL_S)
            if self._signal:
                self._was_stopped = True
                return EXIT_INTERRUPTED
        fetching.result()
        for worker in self._pool.workers:
            if worker.name == retrieval.results_from:
                self._output.results_from(worker)
            await worker.remove_links()
        self._output.name_failures(self._pool.workers)
        if self._record.state != "finished" or self._was_stopped:
            return self._status_without_results
        self._error = None
        if problem := self._problem_of_uploads():
            self._notify(f"the script's files are here, but {problem}, so upload the last results from here")
            return EXIT_ERROR
        return EXIT_ERROR if retrieval.is_incomplete else 0

    def _problem_of_uploads(self) -> str:
        if self._pool.lacks_uploads():
            return "the worker that uploads to the Hub or a tracker has not finished"
        if late := [worker.name for worker in self._pool.workers if worker.has_repeated_upload]:
            return f"{list_some(late)} has repeated the upload of an earlier epoch, and has ended before it caught up"
        return ""

    async def _describe_ending(self) -> LaunchEnding:
        is_complete = not (self._retrieval.is_incomplete or self._problem_of_uploads())
        outcome, says = summary.outcome_of(
            self._record, self._pool.workers, was_stopped=self._was_stopped, is_complete=is_complete
        )
        return await asyncio.to_thread(summary.ending_of, self._launch.folder, outcome, says)

    async def _show_ending(self) -> None:
        """Take the host's last figures, and let its page show how the launch has ended."""
        url = await self._hosting.current_url()
        await end_tasks(*self._announcing)
        await asyncio.to_thread(self._curves.read, self._launch.folder.delivered())
        if url is None or (self._record.url and not self._job.merged_tokens):  # That host may have another job.
            return
        self._figures = await summary.read_figures(url)
        if self._figures is not None:
            self._job.take_last(self._figures["shown"], self._pool.workers)
        if not self._record.url:
            await announce_ending(url, self._description.announcement(await self._describe_ending()))

    async def _store_summary(self) -> None:
        if self._record.is_estimate:
            return
        content = LaunchSummary(
            ending=await self._describe_ending(),
            machines=[machine.shown() for machine in self._describe_machines()],
            script_curves=self._curves.curves,
            run=self._figures,
        )
        if summary.store(self._launch.folder, content) and self._figures is not None:
            self._notify(f"`anabranch report {self._launch.folder}` writes the launch's summary as a page")

    async def _end_host(self) -> None:
        await self._show_ending()
        await run_beside(self._hosting.end(stops=True), self._kill_unneeded_host(), "end the host")

    async def _kill_unneeded_host(self) -> None:
        """On a full disk, the host keeps trying to write a checkpoint that the launcher would only delete."""
        while self._record.state != "finished" or self._record.keeps_host_model:  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)
        await asyncio.sleep(UNNEEDED_HOST_S)
        self._hosting.kill()
