"""Builds the command with which a machine runs the user's script: a plain `anabranch launch` (`launch/local/`)."""

from __future__ import annotations

import shlex
from dataclasses import dataclass, field

from anabranch.launch.local import gpus
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.machines.remote_process import StartRequest
from anabranch.launch.ssh.workers.worker_folder import WorkerFolder
from anabranch.queue.client.url import URL_VARIABLE, RunUrl

LEAVE_S = 30.0  # for a stopped worker to send its work
KEY_VARIABLE = "ANABRANCH_KEY"

_FIRST_RANK_PORT = 29500  # torchrun's default


@dataclass(frozen=True)
class WorkerSlot:
    """A worker's share of its machine: its name and its GPUs."""

    name: str
    gpus: str | None = None  # its CUDA_VISIBLE_DEVICES, unless that stays as it is
    earlier_workers: list[str] = field(default_factory=list)  # the machine's workers that come first
    is_tentative: bool = False  # The launcher has given it one GPU, although the script may need them all.
    has_siblings: bool = False  # Other workers have the machine's other GPUs.


@dataclass(frozen=True)
class WorkerCommand:
    """Builds the shell command that starts one worker. Its `folder` must be prepared before each `build`."""

    launch: LaunchContext
    machine: Machine
    slot: WorkerSlot
    folder: WorkerFolder
    starting: int = 1  # the workers that the launcher is starting or running, with this one

    def build(self, *, is_restart: bool) -> StartRequest:
        """Return the request for the keeper. The host's URL follows later (`worker_route.py`)."""
        record = self.launch.record
        program = [self.folder.mapped(word) for word in record.command]
        arguments = shlex.join([*self._options(is_restart), "--", *program])
        script = f"{self.folder.activation()}\n{self.machine.installation.command('anabranch')} launch {arguments}"
        return StartRequest(self.folder.in_view(script), self._variables(), record.away_s, LEAVE_S)

    def _variables(self) -> dict[str, str]:
        record = self.launch.record
        variables = {"PYTHONUNBUFFERED": "1"}
        if not record.url:
            variables[KEY_VARIABLE] = record.key
        if self.slot.earlier_workers:  # Each worker's torchrun needs a port of its own.
            variables["PET_MASTER_PORT"] = str(_FIRST_RANK_PORT + len(self.slot.earlier_workers))
        variables |= self.folder.variables()
        variables[URL_VARIABLE] = ""
        if self.slot.gpus is not None:
            variables |= gpus.variables_for(self.slot.gpus, are_users=self.machine.info.are_gpus_named)
        return variables

    def _options(self, is_restart: bool) -> list[str]:
        record = self.launch.record
        options = ["--own-folder", self.folder.path, "--group", record.id]
        if not (record.url and RunUrl.parse(record.url).invitation):
            options += ["--name", self.slot.name]
        if not record.url and record.packages.is_exact and self.machine.installation.is_as_asked:
            options.append("--alike")
        if record.again and not is_restart:
            options.append("--again")
        if self.starting > 1 and not (is_restart or record.is_estimate):
            options.append(f"--starting={self.starting}")
        if self.slot.is_tentative:
            options.append(f"--own-gpu={self.slot.gpus}")
        elif self.slot.has_siblings:
            options.append(f"--only-gpu={self.slot.gpus}")
        if self.folder.has_placeholders:
            options.append("--placeholders")
        for name in self.slot.earlier_workers:
            options.append(f"--writer-before={self.machine.worker_path(name)}")
        # The launcher notices when its own host fails, so the script may take any silence for an outage.
        wait_s = record.wait_s if record.url else record.away_s
        return [*options, *record.options, f"--wait-s={wait_s}"]
