"""Shows the output of one worker at a time, and each error once."""

from __future__ import annotations

import re
import shlex
from collections import deque
from pathlib import PurePosixPath

from anabranch.launch.ssh.machines.environment import OTHER_WAYS
from anabranch.launch.ssh.machines.machine_setup import Launch, MachineSetup
from anabranch.launch.ssh.machines.remote_process import RECENT_LINES
from anabranch.launch.ssh.plan.project import some
from anabranch.launch.ssh.workers.worker import RemoteWorker

TAIL_LINES = 10  # of a script that has failed without a traceback
_TRACEBACK = "Traceback (most recent call last)"


class Reporter:
    def __init__(self, launch: Launch) -> None:
        self._launch = launch
        self._screen = launch.screen
        self._shown: RemoteWorker | None = None
        self._printed = deque[str](maxlen=5 * RECENT_LINES)
        self._of_errors: set[str] = set()  # lines that another worker need not repeat
        self._of_gpus: set[str] = set()  # the machines whose unusable GPU has been named

    def line(self, worker: RemoteWorker, line: str) -> None:
        if self._shown is None or self._shown.state not in ("running", "finished"):
            if self._shown is not worker:
                self._screen.say(
                    f"showing the output of {worker.name}; {self._launch.record}/logs has every worker's"
                )
            self._shown = worker
        if worker is self._shown and line not in self._of_errors:
            self._print(line)

    def _print(self, line: str) -> None:
        self._printed.append(line)
        self._screen.output(line)

    def ended(self, worker: RemoteWorker) -> None:
        if worker.state == "lost":
            self._screen.say(f"{worker.name} cannot be used: {worker.problem}")
        elif worker.state == "unfinished":
            self._screen.say(f"{worker.name}: the script has exited with status 0, but has not finished its last job")
        elif worker.state == "cramped":
            self._screen.say(
                f"{worker.name} has ended, because the script does not keep to the GPU that it was given"
            )
        elif worker.state == "failed":
            lines = worker.lines()
            error = lines[next((at for at, line in enumerate(lines) if _TRACEBACK in line), -TAIL_LINES) :]
            if not self._printed or _exception_in(error) not in self._printed:
                for line in error:
                    self._print(line)
            is_first = not self._of_errors
            self._of_errors = self._of_errors | {*error}
            log = worker.program.log.relative_to(self._launch.record.root)
            self._screen.say(f"{worker.name}: the script has failed with exit status {worker.status}; see {log}")
            if is_first:
                for hint in self._hints(worker, error):
                    self._screen.say(hint)

    def _hints(self, worker: RemoteWorker, error: list[str]) -> list[str]:
        """Name what the script has here but not on the machine, since any of it may explain the failure."""
        project = self._launch.project
        plan = self._launch.plan
        hints = []
        left_out = [*project.ignored, *project.keys]
        name = mentioned(left_out, error)
        if name:
            hints.append(f"{name} was not sent to the machines. --send {shlex.quote(name)} sends it")
        if worker.has_trained:
            return hints
        if left_out and not name:
            hints.append(f"if the script needs something that was not sent ({some(left_out)}), add --send PATH")
        replaced = worker.site.installation.replaced
        if replaced:
            hints.append(
                f"the script got newer versions than {some(replaced)}, because Anabranch needs them. If it fails "
                "for that reason, upgrade those packages and the ones that are built on them in your environment"
            )
        if plan.withheld_logins:
            hints.append(f"if the script needs your login ({some(plan.withheld_logins)}), add --send-logins")
        if worker.has_placeholders:
            hints.append(f"if it needs the earlier output {project.placeholders[0]}, add --send for that folder")
        missing = [*worker.site.installation.left_out, *plan.packages.local_only]
        if missing:
            hints.append(f"{worker.site.name} lacks {some(missing)}. If the script needs that, {OTHER_WAYS}")
        elif plan.packages.files and not plan.packages.follows_local:
            hints.append(
                f"the machines have only the packages of {plan.packages.source}. If the script needs more, "
                "`--packages installed` gives them all of yours"
            )
        return hints

    def unusable_gpu(self, site: MachineSetup, *, trains: bool) -> None:
        if site.name in self._of_gpus:
            return
        self._of_gpus.add(site.name)
        if trains:
            outcome = "so it trains on its CPU"
        else:
            outcome = "so it gets no worker"
        remedy = "Install a build of torch that suits this driver and GPU, or update the driver"
        if "uv.lock" in self._launch.plan.packages.files:
            remedy += ". --extra chooses among the lock's builds, and with `--packages installed` uv chooses one"
        site.say(f"{site.gpu_problem}, {outcome}. {remedy}")

    def results_from(self, worker: RemoteWorker) -> None:
        """Its last notes may concern its files."""
        if worker.restarts:
            self._screen.say(
                f"{worker.name} was restarted, so it has no checkpoints of the time for which it was away"
            )
        if worker is not self._shown:
            notes = {f"anabranch: {note}": note for note in worker.notes}  # by the line that the script has printed
            for line in worker.lines()[-TAIL_LINES:]:
                if line in notes:
                    self._screen.say(f"{worker.name}: {notes[line]}")


def mentioned(paths: list[str], error: list[str]) -> str:
    """Return the path that an error names, or "". A library may give only its last part, as in "hydra/default"."""
    exception = _exception_in(error)
    whole = next((path for path in paths if path.rstrip("/") in exception), "")
    if whole:
        return whole
    words = set(re.findall(r"[\w.-]+", " ".join(line for line in error if not line[:1].isspace())))
    return next((path for path in paths if PurePosixPath(path).name in words), "")


def _exception_in(lines: list[str]) -> str:
    """Return the first line after the last traceback's frames, or else the last line."""
    after = max((at for at, line in enumerate(lines) if _TRACEBACK in line), default=len(lines)) + 1
    return next((line for line in lines[after:] if not line.startswith(" ")), lines[-1] if lines else "")
