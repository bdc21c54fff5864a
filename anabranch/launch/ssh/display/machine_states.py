"""Sums up what each machine is doing, for the terminal and the status page."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Iterable

from anabranch.launch.hook import marks
from anabranch.launch.ssh.display.screen import Screen
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.phrases import counted
from anabranch.launch.ssh.workers.worker import RemoteWorker, WorkerState
from anabranch.queue.protocol.host import MachineStage, MachineState

DISPLAY_INTERVAL_S = 1.0


class MachineStates:
    """Describes each machine by its current task, or else by its workers, and remembers since when that holds."""

    def __init__(self) -> None:
        self._idle: dict[str, tuple[MachineStage, str]] = {}  # the machines without workers, with the reason
        self._since: dict[str, tuple[MachineStage, float]] = {}

    def set_idle(self, machine: str, stage: MachineStage, reason: str) -> None:
        """Record why a machine has no workers."""
        self._idle[machine] = (stage, reason)

    def describe(
        self,
        machines: Iterable[Machine],
        workers: Collection[RemoteWorker],
        joined: Collection[str],
        *,
        is_trained: bool = False,
        awaits_model: bool = False,
        host_on: str = "",
    ) -> list[MachineState]:
        """Return the state of each machine. `joined` names the workers that are in the run."""
        now = time.monotonic()
        states = []
        for machine in machines:
            its_workers = [worker for worker in workers if worker.machine is machine]
            task = machine.activity.current
            if task is not None:
                stage = task.stage
                detail = task.detail
            elif its_workers:
                stage, detail = _of_workers(its_workers, joined, is_trained=is_trained)
                if stage == "training" and awaits_model:
                    stage = "waiting"
                    detail = "for the initial model to reach the host"
            else:
                stage, detail = self._idle.get(machine.name, ("checking", "its links"))
            if stage == "unused" and machine.name == host_on:
                stage = "waiting"
                detail = "without a worker, because it runs the host"
            if machine.name not in self._since or self._since[machine.name][0] != stage:
                self._since[machine.name] = (stage, now)
            seconds = now - self._since[machine.name][1]
            states.append(MachineState(name=machine.name, state=stage, detail=detail, seconds=seconds))
        return states


async def keep_showing(screen: Screen, describe: Callable[[], list[MachineState]]) -> None:
    """Update the table of machines, until cancelled."""
    while True:
        screen.machines(describe())
        await asyncio.sleep(DISPLAY_INTERVAL_S)


def _of_workers(
    workers: list[RemoteWorker], joined: Collection[str], *, is_trained: bool
) -> tuple[MachineStage, str]:
    states = {worker.state for worker in workers}
    training = [worker for worker in workers if worker.state == WorkerState.RUNNING and worker.name in joined]
    if training and all(marks.CATCHING_UP in worker.inputs.marks for worker in training):
        return "starting", "the script, which catches up with the job"
    if training and len(workers) > 1:
        return "training", f"on {len(training)} of {counted(len(workers), 'GPU')}"
    if training:
        return "training", ""
    if is_trained and WorkerState.RUNNING in states:
        return "finished", "the training, but its script still runs"
    if any(worker.state == WorkerState.RUNNING and marks.JOINED in worker.inputs.marks for worker in workers):
        return "waiting", "for its script, which is out of the job"
    if states & {WorkerState.RUNNING, WorkerState.PREPARING}:
        return "starting", "the script"
    if states & {WorkerState.FINISHED, WorkerState.NOT_THE_WRITER}:
        return "finished", ""
    if WorkerState.UNUSED in states:
        return "unused", workers[0].machine.gpu_problem or ""
    if WorkerState.STOPPED in states:
        return "unused", "its worker was stopped"
    first = workers[0]
    return "failed", first.problem or f"the script has ended with exit status {first.status}"
