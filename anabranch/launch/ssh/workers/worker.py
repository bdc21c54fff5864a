"""Runs the script on one machine or GPU, follows it across lost connections, and starts it again if it is killed."""

from __future__ import annotations

import asyncio
import re
import signal
from collections.abc import Awaitable, Callable
from enum import StrEnum, auto

from anabranch._util.loops import run_all, run_beside
from anabranch.errors import ConnectionLost, MachineFailed, ServerError
from anabranch.hook import marks
from anabranch.launch.ssh.connection.shell import DISK_FULL
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.host.hosting import Hosting
from anabranch.launch.ssh.inputs.supply import Supply
from anabranch.launch.ssh.inputs.watcher import InputWatcher
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.machines.remote_process import (
    MAX_RESTARTS,
    SETTLE_S,
    FailureCounter,
    ProcessExit,
    RemoteProcess,
    StartRequest,
)
from anabranch.launch.ssh.workers.worker_command import WorkerCommand, WorkerSlot
from anabranch.launch.ssh.workers.worker_folder import WorkerFolder
from anabranch.launch.ssh.workers.worker_route import WorkerRoute

#: A worker that starts before the host needs a second SSH session, and a connection usually allows ten in all.
MAX_EARLY_WORKERS = 3
GPU_CHECKS = 6  # before a restart. The driver may need some seconds to free the memory of the ended script.

#: These signals come from outside the script, so another start may succeed.
_OUTSIDE_SIGNALS = (signal.SIGKILL, signal.SIGTERM, signal.SIGHUP)
_EXIT_LEFT_THE_RUN = 75  # An operator has drained the worker or stopped the run.


class WorkerState(StrEnum):
    """The state of a launched worker. It alternates between the first two, and ends in one of the others."""

    PREPARING = auto()
    RUNNING = auto()
    FINISHED = auto()
    NOT_THE_WRITER = auto()  # It has finished, but another worker of its machine was the one to write files.
    UNFINISHED = auto()  # Its script has exited with 0, but without its last job's result.
    FAILED = auto()  # Its script has.
    NEEDS_ALL_GPUS = auto()  # Its script does not keep to the one GPU that it was given.
    LOST = auto()  # Its machine cannot be used.
    STOPPED = auto()  # by the launcher or an operator
    UNUSED = auto()  # It was never started, because torch cannot use its GPU.


class RemoteWorker:
    """The launcher's handle on one worker, which runs the script on a machine and restarts it if necessary.

    The pool calls `run` once, and `stop` at any time. Each attempt within `run` takes these steps:

    1. The machine is connected and gets its environment, and `should_train` is asked.
    2. The worker's folder gets the project, and the hosting finds a route to the host. In a new launch, the
       worker does not wait for that `route`, whose URL it gets once it runs.
    3. The script runs, and its output goes to `on_line`. Meanwhile and at its end, its `inputs` are checked.
    4. `_take_exit` sets the final `state`, or names a problem that calls for another attempt.

    If the script `may_be_running` already, as after a lost connection, the attempt only follows it.
    """

    def __init__(
        self,
        launch: LaunchContext,
        machine: Machine,
        hosting: Hosting,
        slot: WorkerSlot,
        on_line: Callable[[RemoteWorker, str], None],
        should_train: Callable[[Machine, WorkerSlot], Awaitable[bool]],
        count_workers: Callable[[], int],
        has_running_job: Callable[[], bool],
        supply: Supply,
    ) -> None:
        self.machine = machine
        self.slot = slot
        self.name = slot.name
        self.state = WorkerState.PREPARING
        self.may_be_running = False  # A script was started, perhaps by another launcher, and its end is not known.
        self.restarts = 0
        self.problem = ""  # why it is `LOST`
        self.process = RemoteProcess(launch, machine, self.name, lambda line: on_line(self, self._localized(line)))

        # These describe the script's last exit.
        self.status = 0
        self.has_trained = False  # It had its last job's result.
        self.is_lead = False  # Of the workers of an unchanged loop, its files count.
        self.has_missed_pauses = False  # It has evaluated or saved while it caught up.
        self.has_repeated_upload = False  # It has ended after an upload of older weights than the job's.
        self.has_left_uploads = False  # It has relied on another worker for its last ones.
        self.notes: list[str] = []  # the messages about its files that it has printed

        self._launch = launch
        self._hosting = hosting
        self._should_train = should_train
        self._count_workers = count_workers
        self._has_running_job = has_running_job
        self._folder = WorkerFolder(launch, machine, self.name, supply)
        self.inputs = InputWatcher(launch, machine, self.name)
        self.route = WorkerRoute(launch, hosting, machine, self.name, self.process)
        self.has_run = False  # so that its GPU may have been taken since the layout was chosen
        self._is_stopped = False

    @property
    def is_active(self) -> bool:
        return self.state in (WorkerState.PREPARING, WorkerState.RUNNING)

    @property
    def runs_from_the_start(self) -> bool:
        """Whether its script is running, and cannot have resumed from a checkpoint of this launch."""
        is_running = self.state is WorkerState.RUNNING and self.machine.shell.is_connected
        return is_running and not self._folder.has_own_files

    async def remove_links(self) -> None:
        await self._folder.remove_links()

    @property
    def has_placeholders(self) -> bool:
        return self._folder.has_placeholders

    def lines(self) -> list[str]:
        """Return the end of the output."""
        return [self._localized(line) for line in self.process.recent]

    def retire(self) -> None:
        """Do not start the script again once it has ended."""
        self._is_stopped = True

    def stop(self, *, as_ctrl_c: bool = False) -> None:
        """Ask the script to leave the run, and do not start it again."""
        self._is_stopped = True
        self.process.stop(as_ctrl_c=as_ctrl_c)

    async def run(self) -> None:
        """Run the script until the worker has reached a final state."""
        failures = FailureCounter()
        while self.is_active:
            failures.begin_attempt()
            connection = self.machine.connection_count
            try:
                problem = await self._attempt()
            except ConnectionLost as error:
                problem = "" if await self.process.is_cut_off(connection) else str(error)
            except MachineFailed as error:
                self._give_up(str(error))
                return
            except ServerError:  # The controller reports the host's failure.
                self.state = WorkerState.STOPPED
                self.status = _EXIT_LEFT_THE_RUN
                return
            if problem:
                failures.add_failure()
                if failures.is_exhausted:
                    self._give_up(f"{problem}, and it has been started again {MAX_RESTARTS} times")
                elif not self.may_be_running and self.machine.shell.is_connected:
                    self._launch.screen.notify(f"{self.name}: {problem}; starting it again")

    def _give_up(self, problem: str) -> None:
        self.state = WorkerState.LOST
        self.problem = problem

    async def _attempt(self) -> str:
        """Start or follow the script. Return the problem if that calls for another attempt."""
        record = self._launch.record
        if not self.may_be_running and (self._is_stopped or record.state == "collecting"):
            self.state = WorkerState.STOPPED
            return ""
        await self.machine.ensure_ready()
        connection = self.machine.connection_count
        start = None
        if not self.may_be_running:
            if not await self._should_train(self.machine, self.slot):
                self.state = WorkerState.UNUSED
                return ""
            start = await self._prepare_start()
        if self.machine.name not in record.started:
            record.started.append(self.machine.name)
            self._launch.store_record()
        self._launch.hold(self.machine.holding("files", self.name))
        self.state = WorkerState.RUNNING
        self.may_be_running = True
        self.has_run = True
        end = await run_beside(
            self.process.run(self._folder.path, start), self._attend(connection), f"run {self.name}"
        )
        if end.status is not None:
            await self.inputs.check_exit(end)
        self.state = WorkerState.PREPARING
        self.may_be_running = False
        return self._take_exit(end)

    async def _attend(self, connection: int) -> None:
        await self.process.running.wait()
        duties = [self.route.maintain(), self.inputs.watch(), self._watch_connection(connection)]
        await run_all(duties, f"watch {self.name}")

    async def _watch_connection(self, connection: int) -> None:
        """A session that begins just after the connection has ended opens its own, which has no forwarded ports."""
        while self.machine.has_connection(connection):  # noqa: ASYNC110
            await asyncio.sleep(SETTLE_S)
        raise ConnectionLost("the connection has ended")

    async def _prepare_start(self) -> StartRequest:
        await self._folder.prepare(self._has_running_job)
        self.inputs.begin_start()
        self.route.begin_start()
        if not self._may_start_early():
            await self.route.find()
        if self.has_run:
            await self._check_gpus()
        command = WorkerCommand(self._launch, self.machine, self.slot, self._folder, self._count_workers())
        return command.build(is_restart=self.restarts > 0)

    async def _check_gpus(self) -> None:
        """Raise `MachineFailed` if somebody else has taken a GPU of this worker, perhaps after ending its script."""
        machine = self.machine
        own = machine.info.gpus if self.slot.gpus is None else self.slot.gpus.split(",")
        for _ in range(GPU_CHECKS):
            await machine.refresh_busy_gpus()
            taken = [(gpu, load) for gpu, load in machine.info.busy_gpus.items() if gpu in own]
            if not taken:
                return
            await asyncio.sleep(SETTLE_S)
        gpu, load = taken[0]
        raise MachineFailed(
            f"GPU {gpu} is left alone, because it is busy now ({load}). Once it is free, "
            f"`anabranch attach --add {machine.address}` uses it again"
        )

    def _may_start_early(self) -> bool:
        record = self._launch.record
        has_free_sessions = self.machine.shell.is_local or len(self.machine.info.free_gpus) <= MAX_EARLY_WORKERS
        return has_free_sessions and record.state == "starting" and not self.restarts

    def _take_exit(self, end: ProcessExit) -> str:
        """Set the final state, or leave the worker `PREPARING` and return the reason for another attempt."""
        self.status = end.status or 0
        self.notes = [self._localized(note) for note in end.notes]
        if end.status is None:  # There was no script to follow, so the next attempt starts one.
            return ""
        self.has_trained = marks.TRAINED in end.marks
        self.is_lead = marks.DECIDES in end.marks
        self.has_missed_pauses = marks.MISSED_PAUSES in end.marks
        self.has_repeated_upload = marks.REPEATED_UPLOAD in end.marks
        self.has_left_uploads = not marks.LEFT_UPLOADS.isdisjoint(end.marks)
        if self.inputs.needs_outputs and not self._is_stopped:
            if marks.JOINED in end.marks:  # Its next start must get that job, even with --again.
                self.restarts += 1
            return "its script needs the earlier outputs"
        signal_number = -end.status if end.status < 0 else end.status - 128  # A shell reports a signal in that way.
        if marks.NEEDS_ALL_GPUS in end.marks and not self._is_stopped:
            self.state = WorkerState.NEEDS_ALL_GPUS
        elif marks.LEFT_BEHIND in end.marks and not self._is_stopped:
            self._note_restart_for_move()
        elif end.status == 0 and not end.was_stopped:  # A script that handles the signal may exit with 0 too.
            self.state = _state_after_success(end)
        elif self._is_stopped or (end.status == _EXIT_LEFT_THE_RUN and not end.was_stopped):
            self.state = WorkerState.STOPPED
        elif end.is_full:
            self._give_up(DISK_FULL)
        elif self.route.problem:
            self._give_up(self.route.problem)
        elif end.was_stopped and self.route.is_outdated:
            self._note_restart_for_move()
        elif end.was_stopped:
            self.restarts += 1
            return "its worker was cut off"
        elif signal_number in _OUTSIDE_SIGNALS:
            self.restarts += 1
            return f"its worker got {signal.Signals(signal_number).name}"
        else:
            self.state = WorkerState.FAILED
        return ""

    def _note_restart_for_move(self) -> None:
        """That is no failure, however often it happens."""
        self.restarts += 1
        self.machine.notify("its script starts again, to continue the job on the new host", self.name)

    def _localized(self, line: str) -> str:
        """Replace the machine's paths, so that a traceback names the user's own files and is the same everywhere."""
        line = line.replace(self._folder.tree, "")
        return re.sub(f"{re.escape(self.machine.info.folder)}/installed/[^/]+", "…", line)


def _state_after_success(end: ProcessExit) -> WorkerState:
    if marks.JOINED in end.marks and marks.TRAINED not in end.marks:
        return WorkerState.UNFINISHED
    if marks.NOT_THE_WRITER in end.marks:
        return WorkerState.NOT_THE_WRITER
    return WorkerState.FINISHED
