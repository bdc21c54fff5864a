"""Decides each machine's one state, which the terminal, `anabranch status` and the page all show."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Iterable, Mapping

from anabranch._util.values import count_text
from anabranch.hook import marks
from anabranch.launch.ssh.display.screen import Screen
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.workers.worker import RemoteWorker, WorkerState
from anabranch.queue.client.url import without_passwords
from anabranch.queue.protocol.host import LaunchHeading, MachineStage, MachineState

DISPLAY_INTERVAL_S = 1.0

#: The activities in which a worker of the run adds nothing to the job, by the host's status.
_WAITS = {
    "spare": "as a spare",
    "resting spare": "as a spare, which rests to leave the links to the others",
    "stuck": "for its next step, which is overdue",
    "heartbeat overdue": "for its link to the host",
    "set aside": "in quarantine",
    "leaving": "to leave the job",
}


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
        joined: Mapping[str, str],
        *,
        shares: Mapping[str, float] | None = None,
        is_trained: bool = False,
        awaits_model: bool = False,
        host_on: str = "",
    ) -> list[MachineState]:
        """Return each machine's state. `joined` has the activity of each worker that the host knows."""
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
            its_shares = [shares[worker.name] for worker in its_workers if shares and worker.name in shares]
            share = sum(its_shares) if its_shares else None
            detail = without_passwords(detail)
            states.append(MachineState(name=machine.name, state=stage, detail=detail, seconds=seconds, share=share))
        return states


async def keep_showing(
    screen: Screen,
    describe: Callable[[], list[MachineState]],
    heading: Callable[[], LaunchHeading | None] = lambda: None,
) -> None:
    """Keep updating the table of machines, until cancelled."""
    while True:
        screen.machines(describe(), heading())
        await asyncio.sleep(DISPLAY_INTERVAL_S)


def _of_workers(
    workers: list[RemoteWorker], joined: Mapping[str, str], *, is_trained: bool
) -> tuple[MachineStage, str]:
    """Return a machine's stage and its detail, which follow its most active worker."""
    states = {worker.state for worker in workers}
    members = [worker for worker in workers if worker.state == WorkerState.RUNNING and worker.name in joined]
    current = [worker for worker in members if marks.CATCHING_UP not in worker.inputs.marks]
    training = [worker for worker in current if joined[worker.name] not in _WAITS]
    if training and len(workers) > 1:
        return "training", f"on {len(training)} of {count_text(len(workers), 'GPU')}"
    if training:
        return "training", ""
    for worker in members:
        if worker in current or joined[worker.name] == "resting spare":  # That falls behind on purpose.
            return "waiting", _WAITS[joined[worker.name]]
    if members:
        return "waiting", "as a spare, while its script catches up with the job"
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
