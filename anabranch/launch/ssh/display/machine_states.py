"""Sums up what each machine is doing, for the terminal and the status page."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable

from anabranch.launch.ssh.machines.machine_setup import MachineSetup
from anabranch.launch.ssh.plan.project import counted
from anabranch.launch.ssh.workers.worker import RemoteWorker
from anabranch.queue.protocol.host import MachineStage, MachineState


class Board:
    def __init__(self) -> None:
        self._idle: dict[str, tuple[MachineStage, str]] = {}  # the machines without workers, with the reason
        self._since: dict[str, tuple[MachineStage, float]] = {}

    def set_idle(self, machine: str, stage: MachineStage, reason: str) -> None:
        self._idle[machine] = (stage, reason)

    def describe(
        self, sites: Iterable[MachineSetup], workers: Collection[RemoteWorker], joined: Collection[str]
    ) -> list[MachineState]:
        """`joined` names the workers that are in the run."""
        now = time.monotonic()
        states = []
        for site in sites:
            own = [worker for worker in workers if worker.site is site]
            task = site.activity.current
            if task is not None:
                stage = task.stage
                detail = task.detail
            elif own:
                stage, detail = _of_workers(own, joined)
            else:
                stage, detail = self._idle.get(site.name, ("checking", "its links"))
            if site.name not in self._since or self._since[site.name][0] != stage:
                self._since[site.name] = (stage, now)
            seconds = now - self._since[site.name][1]
            states.append(MachineState(name=site.name, state=stage, detail=detail, seconds=seconds))
        return states


def _of_workers(workers: list[RemoteWorker], joined: Collection[str]) -> tuple[MachineStage, str]:
    states = {worker.state for worker in workers}
    training = [worker for worker in workers if worker.state == "running" and worker.name in joined]
    if training and len(workers) > 1:
        return "training", f"on {len(training)} of {counted(len(workers), 'GPU')}"
    if training:
        return "training", ""
    if states & {"running", "preparing"}:
        return "starting", "the script"
    if states & {"finished", "helper"}:
        return "finished", ""
    if "unused" in states:
        return "unused", workers[0].site.gpu_problem or ""
    if "stopped" in states:
        return "unused", "its worker was stopped"
    first = workers[0]
    return "failed", first.problem or f"the script has ended with exit status {first.status}"
