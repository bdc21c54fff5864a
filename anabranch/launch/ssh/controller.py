"""Sees a launch through, from the first connection until its files are back.

No machine waits for another, and a failure concerns only its own machine. When this process ends, all workers do,
unless the launch is detached.

The controller only decides what comes next. These parts do the work, in tasks of their own:

| part | job |
| --- | --- |
| `Hosting` | runs the host, and finds each machine's route to it |
| `WorkerPool` | checks the machines, and runs their workers |
| `JobWatcher` | reads the job's progress from the host |
| `outputs/` | fetches the files, and runs the command of `--at-end` |
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Coroutine
from enum import Enum, auto
from pathlib import Path
from typing import Any

from anabranch._util.loops import end_tasks
from anabranch._util.signals import set_on_signals
from anabranch.errors import MachineFailed, ServerError, UsageError
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.display.machine_states import MachineStates
from anabranch.launch.ssh.display.screen import Screen
from anabranch.launch.ssh.display.status_page import announce
from anabranch.launch.ssh.display.worker_output import WorkerOutput
from anabranch.launch.ssh.host.hosting import Hosting
from anabranch.launch.ssh.host.own_hosting import OwnHosting
from anabranch.launch.ssh.job_watcher import JobWatcher
from anabranch.launch.ssh.launch_folder import LaunchFolder
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.outputs import at_end, collection
from anabranch.launch.ssh.phrases import list_some
from anabranch.launch.ssh.workers.pool import WorkerPool
from anabranch.launch.ssh.workers.worker import RemoteWorker, WorkerState
from anabranch.queue.protocol.host import MachineState

# The requests of `anabranch attach` are `stop` and `add A,B`.
STOP = "stop"
ADD = "add"

EXIT_ERROR = 2
EXIT_INTERRUPTED = 130

LATE_WORKERS_S = 60.0  # for the other workers that have trained, once one has finished
DISPLAY_INTERVAL_S = 1.0
POLL_INTERVAL_S = 0.05


async def run(launch_folder: LaunchFolder, screen: Screen, *, attaches: bool = False, request: str = "") -> int:
    """Run a planned launch, or with `attaches` return to one that has begun, and return the exit status.

    The caller holds the folder's lock. `request` is what `anabranch attach` asks for.
    """
    with tempfile.TemporaryDirectory(prefix="anabranch-", dir="/tmp") as sockets:  # A socket's path must be short.
        launch = LaunchContext(launch_folder, launch_folder.plan(), launch_folder.project(), screen, Path(sockets))
        controller = _Controller(launch, attaches, request)
        with set_on_signals(controller.interrupted):
            status = EXIT_ERROR
            try:
                status = await controller.run()
            except ServerError:
                if not attaches:  # Without a host, nothing is worth leaving behind.
                    controller.release()
                raise
            finally:
                is_complete = await controller.close(status)
            if is_complete:
                return status
            return status or EXIT_ERROR


class _Stage(Enum):
    """What this process is doing. `LaunchPlan.state`, in contrast, says how far the launch has come, and is stored.

    ```text
    STARTING ──▶ SUPERVISING ──▶ CONCLUDING ──▶ COLLECTING
                      │            ▲    │
                      ▼            │    ▼
                   STOPPING ───────┘  FAILING
    ```
    """

    STARTING = auto()  # begins all tasks
    SUPERVISING = auto()  # waits for the workers and serves requests; a detached launch exits from here
    STOPPING = auto()  # after Ctrl-C or `attach --stop`; exits, unless the latter has found a finished worker
    CONCLUDING = auto()  # ends the remaining workers, and looks for one that has the results
    COLLECTING = auto()  # fetches those results
    FAILING = auto()  # saves what a failed script has written, and exits with its status


class _Controller:
    """Takes a launch through its stages.

    The module's `run` calls `run` once, then `release` if the host has failed, and finally `close` in any case. Each
    stage is a method that returns the next stage, or else the exit status.
    """

    def __init__(self, launch: LaunchContext, attaches: bool, request: str) -> None:
        self.interrupted = asyncio.Event()  # is set by a signal
        self._launch = launch
        self._plan = launch.plan
        self._notify = launch.screen.notify
        self._attaches = attaches
        self._first_request = request
        self._machines = {name: Machine(launch, name, address) for name, address in self._plan.machines.items()}
        if self._plan.url:
            self._hosting = Hosting(launch)
        else:
            self._hosting = OwnHosting(launch, self._machines, attaches=attaches)
        self._output = WorkerOutput(launch)
        self._states = MachineStates()
        self._job = JobWatcher(launch, self._hosting)
        self._pool = WorkerPool(launch, self._machines, self._hosting, self._job, self._output, self._states)
        self._background: list[asyncio.Task[Any]] = []
        self._display: asyncio.Task[None] | None = None  # runs until `close`, and so shows the fetching too
        self._has_files_left = False  # A machine has files that could not be fetched.

    async def run(self) -> int:
        """Return the launcher's exit status."""
        methods = {
            _Stage.STARTING: self._start,
            _Stage.SUPERVISING: self._supervise,
            _Stage.STOPPING: self._stop,
            _Stage.CONCLUDING: self._conclude,
            _Stage.COLLECTING: self._collect,
            _Stage.FAILING: self._fail,
        }
        outcome: _Stage | int = _Stage.STARTING
        while isinstance(outcome, _Stage):
            outcome = await methods[outcome]()
        return outcome

    def release(self) -> None:
        """Record that nothing runs on the machines any more, and tell the user how to go on."""
        self._plan.is_detached = False
        self._launch.store_plan()
        has_failed_after_training = any(worker.has_trained for worker in self._pool.in_state(WorkerState.FAILED))
        if self._plan.state == "collecting":
            self._notify("the job is finished; `anabranch attach` fetches its files")
        elif self._pool.workers_with_checkpoints():
            self._notify("the job is over. To continue it, resume the script from a checkpoint of its own")
        elif has_failed_after_training:
            self._notify(
                "the job is finished, and the script has failed after its training. The same command gets the "
                "trained model again without training, and `anabranch export` writes its weights"
            )
        elif self._plan.state == "training":
            self._notify("the job is not finished; the same command continues it")

    async def close(self, status: int) -> bool:
        """End all tasks and connections. Return False if the user's command for the end has failed."""
        if self._display is not None:
            await end_tasks(self._display)
        self._launch.screen.end_progress()
        if not self._plan.is_detached:
            await self._pool.stop_workers()
        await end_tasks(*self._background, *self._pool.tasks())
        await self._hosting.end(stops=not self._plan.is_detached)
        try:
            return await self._run_at_end(status)
        finally:
            await asyncio.gather(*(machine.close() for machine in self._machines.values()))

    # --- starting and supervising -------------------------------------------------------------------------

    async def _start(self) -> _Stage | int:
        self._hosting.begin()
        self._pool.begin(attaches=self._attaches)
        if self._first_request:
            self._serve(self._first_request)
        if not self._pool.is_stop_requested:
            watching = self._job.watch(lambda: self._pool.workers)
            self._background.append(asyncio.create_task(watching, name="read the run's status"))
            announcing = announce(self._launch.folder, self._hosting.current_url, self._describe_machines)
            self._background.append(asyncio.create_task(announcing, name="announce the machines"))
        self._display = asyncio.create_task(self._show_machines(), name="show the machines")
        return _Stage.SUPERVISING

    async def _supervise(self) -> _Stage | int:
        first_finished_at: float | None = None
        while True:
            self._raise_errors()
            if not self._pool.is_busy():
                return _Stage.CONCLUDING
            if first_finished_at is not None and not self._should_wait_for_others(first_finished_at):
                return _Stage.CONCLUDING
            for request in self._launch.folder.requests():
                self._serve(request)
            if self.interrupted.is_set() or self._pool.is_stop_requested:
                return _Stage.STOPPING
            if self._should_detach():
                self._announce_detaching()
                return 0
            if first_finished_at is None and self._pool.in_state(WorkerState.FINISHED):
                first_finished_at = time.monotonic()
                self._launch.enter("collecting")
            await asyncio.sleep(POLL_INTERVAL_S)

    def _serve(self, request: str) -> None:
        if request == STOP:
            self._pool.is_stop_requested = True
            return
        for address in request.removeprefix(ADD).split(","):
            self._pool.add_machine(address.strip())

    def _raise_errors(self) -> None:
        """Raise the error of any task. That of the host no longer matters once the job is trained."""
        for task in (*self._pool.running_tasks(), *self._background):
            if task.done():
                task.result()
        error = self._hosting.failure()
        if error is not None and not self._job.is_trained:
            raise error

    def _should_wait_for_others(self, first_finished_at: float) -> bool:
        """The code after the training may differ between machines, as with an upload, so they get time for it."""
        if time.monotonic() - first_finished_at > LATE_WORKERS_S:
            return False
        for worker in self._pool.workers:
            has_joined = worker.name in self._job.merged_tokens
            may_have_joined_unseen = self._attaches and not worker.restarts
            if worker.may_be_running and (has_joined or may_have_joined_unseen):
                return True
        return False

    def _should_detach(self) -> bool:
        if self._attaches or not self._plan.is_detached:
            return False
        return self._plan.state == "training" and self._pool.has_started_everything()

    def _announce_detaching(self) -> None:
        self._notify("the job continues. `anabranch attach` shows it and fetches its files, and --stop there ends it")

    def _describe_machines(self) -> list[MachineState]:
        return self._states.describe(
            self._machines.values(), self._pool.workers, self._job.live_workers, is_trained=self._job.is_trained
        )

    async def _show_machines(self) -> None:
        while True:
            self._launch.screen.machines(self._describe_machines())
            await asyncio.sleep(DISPLAY_INTERVAL_S)

    # --- the end ------------------------------------------------------------------------------------------

    async def _stop(self) -> _Stage | int:
        is_requested = self._pool.is_stop_requested  # Otherwise a signal has come.
        if self._attaches and self._plan.is_detached and not is_requested:
            self._announce_detaching()
            return EXIT_INTERRUPTED
        self._launch.screen.progress(None)
        self._notify("stopping the workers. Another Ctrl-C does not wait for them")
        if self._attaches:  # Their scripts may be running, although this launcher has not reached them yet.
            await self._pool.wait_for_machines()
        await self._pool.stop_workers()
        if self._pool.in_state(WorkerState.FINISHED):
            if is_requested:
                return _Stage.CONCLUDING
            self._launch.enter("collecting")
        unreached = self._left_running()
        if unreached:
            self._notify(f"a worker may still run on {list_some(unreached)}: repeat `anabranch attach --stop` later")
            await self._hosting.end(stops=True)
            return EXIT_ERROR
        if self._plan.state != "collecting" and self._pool.workers_with_checkpoints():
            self.interrupted.clear()
            if await self._unless_interrupted(self._fetch_checkpoints()):
                return EXIT_INTERRUPTED
        self.release()
        if is_requested and self._attaches:
            return 0
        return EXIT_INTERRUPTED

    async def _fetch_checkpoints(self) -> int:
        """Alone, an interrupted script would leave its files in the project too. The host cannot replace them."""
        for worker in self._pool.workers_with_checkpoints():
            try:
                collection.deliver(self._launch, await collection.fetch(self._launch, worker))
            except MachineFailed as error:
                self._notify(f"the files of {worker.name} cannot be fetched: {error}")
                self._launch.folder.remove("results")
                self._has_files_left = True
            else:
                break
        return 0

    def _left_running(self) -> list[str]:
        """Name the machines and workers that may still train. Only a detached script outlives its connection."""
        return self._pool.unreached() if self._plan.is_detached else []

    async def _conclude(self) -> _Stage | int:
        self._launch.screen.progress(None)
        running = self._pool.in_state(WorkerState.RUNNING)
        late = [worker.name for worker in running if worker.name in self._job.merged_tokens]
        if late:
            self._notify(f"no longer waiting for {list_some(late)}, since another worker has finished")
        await self._pool.stop_workers()
        await end_tasks(*self._background)
        if self._pool.workers_with_results():
            return _Stage.COLLECTING
        return _Stage.FAILING

    async def _collect(self) -> _Stage | int:
        self._launch.enter("collecting")
        unreached = self._left_running()
        if unreached:
            self._notify(f"a worker may still run on {list_some(unreached)}, which cannot be reached")
        ending_host = asyncio.create_task(self._hosting.end(stops=True), name="end the host")
        self._background = [ending_host]
        return await self._unless_interrupted(self._fetch_results(ending_host))

    async def _fetch_results(self, ending_host: asyncio.Task[None]) -> int:
        for worker in self._pool.workers_with_results():
            try:
                names = await collection.fetch(self._launch, worker)
            except MachineFailed as error:
                self._notify(f"the files of {worker.name} cannot be fetched: {error}")
                self._launch.folder.remove("results")
                continue
            self._output.results_from(worker)
            is_complete = collection.deliver(self._launch, names)
            self._launch.enter("finished")
            await ending_host
            self._launch.folder.remove("snapshot")
            if names:  # Otherwise the host's checkpoints are all that the job has left.
                self._launch.folder.remove("host")
            return 0 if is_complete else EXIT_ERROR
        raise UsageError(
            "the job is finished, but its files are still on the machines: `anabranch attach` fetches them"
        )

    async def _fail(self) -> _Stage | int:
        failed = self._pool.in_state(WorkerState.FAILED)
        failed.sort(key=lambda worker: not worker.has_trained)  # One that has trained has the more useful files.
        if failed:
            if failed[0].has_trained:  # A short job may have ended between two polls of its status.
                self._launch.enter("training")
            await self._unless_interrupted(self._rescue_files(failed[0]))
        unreached = self._left_running()
        if unreached:
            raise UsageError(f"{list_some(unreached)} may still be training: `anabranch attach` tries again")
        self.release()
        ended = failed or self._pool.in_state(WorkerState.STOPPED)
        if not ended:
            raise UsageError("no machine could finish the job")
        status = ended[0].status
        return status if status > 0 else 128 - status  # A shell reports a signal in that way.

    async def _rescue_files(self, worker: RemoteWorker) -> int:
        """A script may have saved its model before it failed, and the next launch would delete it."""
        try:
            if self._plan.state == "training" and await collection.fetch(self._launch, worker):
                self._notify(f"the files that the script wrote before it failed are in {self._launch.folder}/results")
        except MachineFailed:
            self._has_files_left = True
        return 0

    async def _unless_interrupted(self, transfer: Coroutine[Any, Any, int]) -> int:
        """Return the transfer's exit status, or give it up at a signal. `close` then cancels it."""
        task = asyncio.create_task(transfer, name="fetch")
        self._background.append(task)
        while True:
            done, _ = await asyncio.wait([task], timeout=POLL_INTERVAL_S)
            if done:
                return task.result()
            if self.interrupted.is_set():
                self.release()
                return EXIT_INTERRUPTED

    async def _run_at_end(self, status: int) -> bool:
        if not self._plan.at_end:
            return True
        if self._is_launch_over():
            return await at_end.run(self._plan.at_end, self._machines.values(), status)
        self._notify("the command of --at-end has not run, because the launch is not over")
        return True

    def _is_launch_over(self) -> bool:
        """The command for the end may delete a machine, so it runs only if nothing is left to lose there."""
        if self._plan.state == "finished":
            return True
        has_something_left = self._plan.is_detached or self._has_files_left or self._plan.state == "collecting"
        was_stopped = self.interrupted.is_set() or self._pool.is_stop_requested
        return not has_something_left and not was_stopped
