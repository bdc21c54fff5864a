"""Checks the machines of a launch, and runs their workers."""

from __future__ import annotations

import asyncio
import time
from typing import Any

from anabranch._util.loops import end_tasks
from anabranch.errors import MachineFailed
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.host.hosting import Hosting
from anabranch.launch.ssh.inputs.supply import Supply
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.preparation import machines_in
from anabranch.launch.ssh.remote.keeper import INTERRUPTED_S
from anabranch.launch.ssh.workers import layout
from anabranch.launch.ssh.workers.job_watcher import JobWatcher
from anabranch.launch.ssh.workers.machine_states import MachineStates
from anabranch.launch.ssh.workers.worker import RemoteWorker, WorkerState
from anabranch.launch.ssh.workers.worker_command import LEAVE_S, WorkerSlot
from anabranch.launch.ssh.workers.worker_output import WorkerOutput

REPORT_S = 10.0  # for a keeper to report that it has killed a script
GPU_CHECKS_S = 60.0  # for the other machines to find out whether their GPUs work
POLL_INTERVAL_S = 0.05


class WorkerPool:
    """Starts, supervises and stops the workers on all machines of a launch.

    The controller calls `begin` once, `add_machine` for each request, and `stop_workers` at least once at the end.
    It then cancels the `tasks`. Meanwhile, each machine goes through these steps in tasks of its own:

    1. `_check` connects to it and reads its `info`.
    2. `_start_workers` chooses its workers, unless it gets none.
    3. `_run_worker` runs each of them to its end. Before each start of its script, a worker asks `_should_train`.
    """

    def __init__(
        self,
        launch: LaunchContext,
        machines: dict[str, Machine],
        hosting: Hosting,
        job: JobWatcher,
        output: WorkerOutput,
        states: MachineStates,
    ) -> None:
        self.is_stop_requested = False  # by `attach --stop`. A worker that is found after that is stopped at once.
        self._launch = launch
        self._record = launch.record
        self._notify = launch.screen.notify
        self._machines = machines  # The controller and the hosting see the additions.
        self._hosting = hosting
        self._job = job
        self._output = output
        self._states = states
        self._supply = Supply(launch)
        self._checks: dict[str, asyncio.Task[bool]] = {}  # by machine
        self._starts: dict[str, asyncio.Task[None]] = {}  # Each ends when it has started a machine's workers.
        self._runs: dict[RemoteWorker, asyncio.Task[None]] = {}

    # --- questions of the controller ----------------------------------------------------------------------

    @property
    def workers(self) -> list[RemoteWorker]:
        return list(self._runs)

    def workers_of(self, machine: Machine) -> list[RemoteWorker]:
        return [worker for worker in self._runs if worker.machine is machine]

    def is_in_use(self, machine: Machine) -> bool:
        """Whether a machine has an active worker, or may be about to get one."""
        is_starting = machine.name in self._starts and not self._starts[machine.name].done()
        return is_starting or any(worker.is_active for worker in self.workers_of(machine))

    def in_state(self, *states: WorkerState) -> list[RemoteWorker]:
        return [worker for worker in self._runs if worker.state in states]

    def running_tasks(self) -> list[asyncio.Task[None]]:
        """Return the tasks that start and run workers. They raise only unexpected errors."""
        return [*self._starts.values(), *self._runs.values()]

    def tasks(self) -> list[asyncio.Task[Any]]:
        return [*self._starts.values(), *self._checks.values(), *self._runs.values()]

    def is_busy(self) -> bool:
        """Whether any worker is active, or may yet be started. A failed job waits for no machine that is gone."""
        tasks = set(self.running_tasks())
        if self.in_state(WorkerState.FAILED, WorkerState.UNFINISHED):
            gone = [one for one in self._runs if one.machine.is_gone and one.name not in self._job.live_workers]
            tasks -= {self._runs[worker] for worker in gone}
        return not all(task.done() for task in tasks)

    def has_started_everything(self) -> bool:
        """Whether every script that is going to run does so, and has its present route to the host."""
        if not all(task.done() for task in self._starts.values()):
            return False
        awaited = [worker for worker in self._runs if worker.is_active and not worker.machine.is_absent]
        return all(
            one.process.running.is_set() and one.route.is_delivered and not one.route.is_outdated for one in awaited
        )

    def unreached(self) -> list[str]:
        """Name the machines and workers whose script was started, and whose end this launcher has not seen."""
        names = []
        for name, check in self._checks.items():
            has_answered = check.done() and check.result()
            if not has_answered and name in self._record.started:
                names.append(name)
        return names + [worker.name for worker in self._runs if worker.may_be_running]

    def is_left_behind(self, worker: RemoteWorker) -> bool:
        """Whether this spare may need minutes to download a result that another worker has saved already."""
        has_results = any(not one.has_missed_pauses for one in self.in_state(WorkerState.FINISHED))
        return has_results and worker.name in self._job.slow_spares

    def lacks_uploads(self) -> bool:
        """Whether some workers have finished, but all of those have left their last uploads to another."""
        finished = self.in_state(WorkerState.FINISHED, WorkerState.NOT_THE_WRITER)
        return bool(finished) and all(worker.has_left_uploads for worker in finished)

    def workers_with_results(self, mirrored: RemoteWorker | None = None) -> list[RemoteWorker]:
        """Return the workers whose files may stand for the job, the best first."""
        if self._record.missing_inputs:
            return []
        workers = self.in_state(WorkerState.FINISHED)
        if not workers and not self.in_state(WorkerState.FAILED, WorkerState.LOST, WorkerState.STOPPED):
            # All workers have given up alike, as at a search's pruned last trial. The script alone would end so too.
            workers = self.in_state(WorkerState.UNFINISHED)
        return sorted(workers, key=lambda worker: self._rank_of_files(worker, worker is mirrored))

    def _rank_of_files(self, worker: RemoteWorker, is_mirrored: bool) -> tuple[bool, bool, int, bool, float]:
        """A worker writes no checkpoint of the time for which it was absent, so the steadiest one comes first."""
        merged_tokens = self._job.merged_tokens.get(worker.name, 0)
        return (worker.has_missed_pauses, not worker.is_lead, worker.restarts, not is_mirrored, -merged_tokens)

    def _count_workers(self) -> int:
        """Count the workers that run or are about to. A machine that is being checked will have at least one."""
        return sum(worker.is_active for worker in self._runs) + sum(not task.done() for task in self._starts.values())

    # --- commands of the controller -----------------------------------------------------------------------

    def begin(self, *, attaches: bool) -> None:
        """Start on all machines. With `attaches`, follow the workers that an earlier launcher has started."""
        for machine in self._machines.values():
            if machine.name in self._record.removed:
                continue
            machine.needs_room = not (attaches and machine.name in self._record.workers)
            self._begin_machine(machine, attaches=attaches)

    def add_machine(self, address: str) -> None:
        """Start on a further machine, or again on a machine or its GPUs that have dropped out."""
        record = self._record
        if address not in record.machines.values():
            record.machines = machines_in([address], record.machines)
        [name] = [name for name, known in record.machines.items() if known == address]
        if name not in self._machines:
            self._machines[name] = Machine(self._launch, name, address)
        machine = self._machines[name]
        if self.is_in_use(machine):
            self._replace_ended_workers(machine)
            return
        record.removed = [removed for removed in record.removed if removed != name]
        record.cleaned = [cleaned for cleaned in record.cleaned if cleaned != name]
        self._launch.store_record()
        workers = self.workers_of(machine)
        may_be_running = name in self.unreached() or any(worker.may_be_running for worker in workers)
        self._forget(workers)
        machine.reset_failure()
        machine.waits_for_return = machine.shell.is_connected
        self._begin_machine(machine, attaches=may_be_running)

    def _replace_ended_workers(self, machine: Machine) -> None:
        ended = [one for one in self.in_state(WorkerState.LOST, WorkerState.STOPPED) if one.machine is machine]
        if not ended:
            self._notify(f"{machine.name} is in use already")
        self._forget(ended)
        for worker in ended:
            self._start_worker(machine, worker.slot, may_be_running=worker.may_be_running).has_run = True

    async def retire(self, machine: Machine) -> list[RemoteWorker]:
        """Start no more scripts on a machine, and return its workers."""
        if machine.name in self._starts:
            await end_tasks(self._starts.pop(machine.name))
        for worker in self.workers_of(machine):
            worker.retire()
        return self.workers_of(machine)

    def remove_machine(self, machine: Machine) -> None:
        """Forget a machine after `retire` and `end_workers`."""
        record = self._record
        machine.waits_for_return = False
        self._forget(self.workers_of(machine))
        for worker in record.workers.pop(machine.name, ()):
            record.worker_hosts.pop(worker, None)
        record.started = [name for name in record.started if name != machine.name]
        record.removed = sorted({*record.removed, machine.name})
        self._launch.store_record()

    async def wait_for_machines(self) -> None:
        """Wait until each machine has its workers, or has dropped out."""
        await asyncio.wait(self._starts.values())

    async def stop_workers(self, *, as_ctrl_c: bool = False) -> None:
        """Start no more workers, and give the scripts that can be reached time to send their work or to save it."""
        await end_tasks(*self._starts.values())
        await self.end_workers(self.workers, as_ctrl_c=as_ctrl_c)

    async def end_workers(self, workers: list[RemoteWorker], *, as_ctrl_c: bool = False) -> None:
        """Stop these workers, and give those that can be reached the time to leave the job and to save."""
        leaving = []
        others = []
        for worker in filter(self._runs.__contains__, workers):
            task = self._runs[worker]
            if worker.may_be_running and worker.machine.shell.is_connected:
                leaving.append(task)
            else:
                others.append(task)
            worker.stop(as_ctrl_c=as_ctrl_c)
            if self.is_left_behind(worker):  # It has no work to send, and its download would not heed the request.
                worker.process.kill()
        await end_tasks(*others)
        if leaving:
            await asyncio.wait(leaving, timeout=REPORT_S + (INTERRUPTED_S if as_ctrl_c else LEAVE_S))
        await end_tasks(*leaving)

    # --- the steps of a machine ---------------------------------------------------------------------------

    def _begin_machine(self, machine: Machine, *, attaches: bool) -> None:
        self._checks[machine.name] = asyncio.create_task(self._check(machine), name=f"check {machine.name}")
        starting = self._start_workers(machine, attaches)
        self._starts[machine.name] = asyncio.create_task(starting, name=f"start {machine.name}")

    async def _check(self, machine: Machine) -> bool:
        """Return whether the machine can be used."""
        try:
            was_connected = machine.shell.is_connected
            await machine.ensure_ready(installs=False)
            machine.waits_for_return = True
            if was_connected:
                await machine.refresh_busy_gpus()
        except MachineFailed as error:
            self._notify(f"{machine.name} cannot be used: {error}")
            self._states.set_idle(machine.name, "failed", str(error))
            return False
        return True

    async def _start_workers(self, machine: Machine, attaches: bool) -> None:
        """Give a checked machine its workers, or follow those that an earlier launcher has started there."""
        if not await asyncio.shield(self._checks[machine.name]):
            return
        await self._hosting.links_measured()  # Uploads would share the link with that measurement.
        if attaches and machine.name in self._record.workers:
            self._fill_slots(machine, layout.recorded(self._record, machine), may_be_running=True)
            return
        reason = await self._reason_to_skip(machine)
        if reason:
            self._notify(f"{machine.name} gets no worker: {reason}")
            self._states.set_idle(machine.name, "unused", reason)
        else:
            layout.warn_of_shared_gpus(machine, [worker.machine for worker in self._runs if worker.is_active])
            self._fill_slots(machine, layout.choose(self._record, machine), may_be_running=False)

    def _fill_slots(self, machine: Machine, slots: list[WorkerSlot], *, may_be_running: bool) -> None:
        self._record.workers[machine.name] = {slot.name: slot.gpus for slot in slots}
        self._launch.store_record()
        for slot in slots[:1] if self._record.is_estimate else slots:
            self._start_worker(machine, slot, may_be_running=may_be_running)

    def _start_worker(self, machine: Machine, slot: WorkerSlot, *, may_be_running: bool) -> RemoteWorker:
        worker = RemoteWorker(
            self._launch,
            machine,
            self._hosting,
            slot,
            self._output.line,
            self._should_train,
            self._count_workers,
            lambda: any(other.runs_from_the_start for other in self._runs),
            self._supply,
        )
        worker.may_be_running = may_be_running
        if self.is_stop_requested:
            worker.stop()
        self._runs[worker] = asyncio.create_task(self._run_worker(worker), name=f"run {worker.name}")
        return worker

    async def _run_worker(self, worker: RemoteWorker) -> None:
        """Run a worker to its end. If its script turns out to need all GPUs, replace the machine's workers by one."""
        await worker.run()
        machine = worker.machine
        group = self.workers_of(machine)
        may_retry = worker.slot.is_tentative and not (self.is_stop_requested or self._record.missing_inputs)
        used = [other for other in group if other.state != WorkerState.UNUSED]
        if may_retry and len(used) > 1 and layout.needs_all_gpus(used, self._job.merged_tokens):
            machine.notify(layout.retry_message(used))
            self._forget(group)
            self._fill_slots(machine, layout.together(used), may_be_running=False)
            return
        self._output.ended(worker)
        if all(other.state == WorkerState.UNUSED for other in group):  # The command of --at-end must spare it.
            self._record.workers.pop(machine.name, None)
            self._launch.store_record()

    def _forget(self, workers: list[RemoteWorker]) -> None:
        for worker in workers:
            del self._runs[worker]

    # --- machines without a working GPU -------------------------------------------------------------------

    async def _reason_to_skip(self, machine: Machine) -> str:
        """Say why a machine gets no worker, or return "". One without a GPU trains only if no other has one."""
        if machine.info.gpus and not machine.info.free_gpus:
            return layout.all_are_busy(machine)
        if not machine.info.has_gpu:
            await asyncio.wait(self._checks.values())
            if any(other.connection_count and other.info.has_gpu for other in self._machines.values()):
                return "it has no GPU, or nvidia-smi fails there"
            machine.notify("it has no GPU, or nvidia-smi fails there, so it trains on its CPU")
        return ""

    async def _should_train(self, machine: Machine, slot: WorkerSlot) -> bool:
        """A machine whose GPUs torch cannot use trains only if no other GPU works, so it waits for their checks."""
        await machine.check_gpu()
        if not machine.gpu_problem and slot.gpus and (problem := (machine.gpu_problems or {}).get(slot.gpus)):
            machine.notify(f"{problem}, so that GPU gets no worker")
            return False
        if not machine.gpu_problem:
            return True
        give_up_at = time.monotonic() + GPU_CHECKS_S
        with machine.activity.doing("waiting", "for the other machines, because torch cannot use its GPU"):
            while not self._has_working_gpu() and self._has_open_checks() and time.monotonic() < give_up_at:  # noqa: ASYNC110
                await asyncio.sleep(POLL_INTERVAL_S)
        trains = not self._has_working_gpu()
        self._output.unusable_gpu(machine, trains=trains)
        return trains

    def _has_working_gpu(self) -> bool:
        machines = [worker.machine for worker in self._runs if worker.is_active or worker.has_trained]
        return any(machine.gpu_problem == "" and machine.info.has_gpu for machine in machines)

    def _has_open_checks(self) -> bool:
        if not all(task.done() for task in self._starts.values()):
            return True
        return any(worker.machine.gpu_problem is None for worker in self.in_state(WorkerState.PREPARING))
