"""Shows the output of one worker at a time, and each error once, with the advice that fits it."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from anabranch._util.values import list_some
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.machines.environment import OTHER_WAYS
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.machines.remote_process import RECENT_LINES
from anabranch.launch.ssh.remote import foreign_output
from anabranch.launch.ssh.remote.foreign_output import Cause, likely_causes
from anabranch.launch.ssh.workers.worker import RemoteWorker, WorkerState

TAIL_LINES = 10  # of a script that has failed without a traceback


class WorkerOutput:
    """Decides which of the workers' lines the user sees. The logs have all of them."""

    def __init__(self, launch: LaunchContext) -> None:
        self._launch = launch
        self._screen = launch.screen
        self._shown: RemoteWorker | None = None
        self._printed = deque[str](maxlen=5 * RECENT_LINES)
        self._error_lines: set[str] = set()  # lines that another worker need not repeat
        self._hints: set[str] = set()  # that have been shown
        self._gpu_warnings: set[str] = set()  # the machines whose unusable GPU has been named

    def line(self, worker: RemoteWorker, line: str) -> None:
        """Show a line if its worker is the chosen one. Another is chosen once that has dropped out."""
        if self._shown is None or _has_dropped_out(self._shown):
            if self._shown is not worker:
                self._screen.notify(
                    f"showing the output of {worker.name}; {self._launch.folder}/logs has every worker's"
                )
            self._shown = worker
        if worker is self._shown and line not in self._error_lines:
            self._print(line)

    def _print(self, line: str) -> None:
        self._printed.append(line)
        self._screen.output(line)

    def ended(self, worker: RemoteWorker) -> None:
        """Say why a worker has ended, unless it has finished or was stopped."""
        if worker.state == WorkerState.LOST:
            self._screen.notify(f"{worker.name} cannot be used: {worker.problem}")
        elif worker.state == WorkerState.UNFINISHED:
            self._screen.notify(
                f"{worker.name}: the script has exited with status 0, but has not finished its last job"
            )
        elif worker.state == WorkerState.NEEDS_ALL_GPUS:
            self._screen.notify(
                f"{worker.name} has ended, because the script does not keep to the GPU that it was given. "
                "Remove its own choice, such as CUDA_VISIBLE_DEVICES, `device=0` or Accelerate's `gpu_ids`, or use "
                "--per-machine"
            )
        elif worker.state == WorkerState.FAILED:
            self._show_failure(worker)

    def _show_failure(self, worker: RemoteWorker) -> None:
        lines = worker.lines()
        tracebacks = foreign_output.traceback_starts(lines)
        error = lines[tracebacks[0] :] if tracebacks else lines[-TAIL_LINES:]
        if foreign_output.exception_line(error) not in self._printed:
            for line in error:
                self._print(line)
        self._error_lines.update(error)
        log = self._launch.folder.shown(worker.process.log)
        self._screen.notify(f"{worker.name}: the script has failed with exit status {worker.status}; see {log}")
        for hint in hints_for(self._launch, worker, error):
            if hint not in self._hints:
                self._hints.add(hint)
                self._screen.notify(hint)

    def name_failures(self, workers: list[RemoteWorker]) -> None:
        """Say at the end which workers have failed, since their own messages may be hours old."""
        failures = [f"{one.name} ({one.problem})" for one in workers if one.state == WorkerState.LOST]
        failures += [f"{one.name} (exit status {one.status})" for one in workers if one.state == WorkerState.FAILED]
        if failures:
            self._screen.notify(f"these workers have failed: {', '.join(failures)}")

    def unusable_gpu(self, machine: Machine, *, trains: bool) -> None:
        """Say once for each machine that torch cannot use its GPU."""
        if machine.name in self._gpu_warnings:
            return
        self._gpu_warnings.add(machine.name)
        if trains:
            outcome = "so it trains on its CPU"
        else:
            outcome = "so it gets no worker"
        remedy = "Install a build of torch that suits this driver and GPU, or update the driver"
        if "uv.lock" in self._launch.record.packages.files:
            remedy += ". --extra chooses among the lock's builds, and with `--packages installed` uv chooses one"
        machine.notify(f"{machine.gpu_problem}, {outcome}. {remedy}")

    def results_from(self, worker: RemoteWorker) -> None:
        """Say what may be missing among the files of the worker whose results are taken."""
        if worker.restarts:
            self._screen.notify(
                f"{worker.name} was restarted, so it has no checkpoints of the time for which it was away"
            )
        if worker is not self._shown:
            notes = {f"anabranch: {note}": note for note in worker.notes}  # by the line that the script has printed
            for line in worker.lines()[-TAIL_LINES:]:
                if line in notes:
                    self._screen.notify(f"{worker.name}: {notes[line]}")


def _has_dropped_out(worker: RemoteWorker) -> bool:
    if worker.state == WorkerState.RUNNING:  # It keeps that state while the launcher waits for its machine.
        return not worker.machine.shell.is_connected
    return worker.state != WorkerState.FINISHED


def hints_for(launch: LaunchContext, worker: RemoteWorker, error: list[str]) -> Iterator[str]:
    """`error` has the script's traceback, or else its last lines."""
    causes = likely_causes(error)
    if Cause.MEMORY in causes:
        yield (
            f"{worker.name} has too little memory for the script. Accumulate smaller micro-batches, or leave that "
            "machine out"
        )
    elif Cause.TERMINAL in causes:
        yield "the script has no terminal on a machine, so it can neither ask for input nor stop in a debugger"
    elif worker.inputs.problem:
        yield worker.inputs.problem
    elif not launch.record.missing_inputs:
        if Cause.FILE in causes:
            yield from _about_files(launch, worker)
        if Cause.LOGIN in causes and launch.record.withheld_logins:
            yield f"if the script needs your login ({list_some(launch.record.withheld_logins)}), add --send-logins"
        if Cause.PACKAGE in causes:
            yield from _about_packages(launch, worker)


def _about_files(launch: LaunchContext, worker: RemoteWorker) -> Iterator[str]:
    project = launch.project
    left_out = [project.as_typed(path) for path in (*project.ignored, *project.keys)]
    left_out += [named.path for named in project.inputs.pending if not named.is_output]
    if left_out:  # Compiled code seeks its files unnoticed.
        yield f"if the script needs something that was not sent ({list_some(left_out)}), add --send PATH"
    if worker.has_placeholders:
        output = project.as_typed(project.placeholders[0])
        yield f"if it needs the earlier output {output}, add --send for that folder"


def _about_packages(launch: LaunchContext, worker: RemoteWorker) -> Iterator[str]:
    """Yield hints about the differences between a failed worker's packages and the user's."""
    packages = launch.record.packages
    installation = worker.machine.installation
    if installation.replaced:
        yield (
            f"the script got newer versions than {list_some(installation.replaced)}, because Anabranch needs them. "
            "If it fails for that reason, upgrade those packages and the ones that are built on them in your "
            "environment"
        )
    missing = [*installation.left_out, *packages.local_only]
    if missing:
        yield f"{worker.machine.name} lacks {list_some(missing)}. If the script needs that, {OTHER_WAYS}"
    elif packages.files and not packages.follows_local:
        yield (
            f"the machines have only the packages of {packages.source}. If the script needs more, "
            "`--packages installed` gives them all of yours"
        )
