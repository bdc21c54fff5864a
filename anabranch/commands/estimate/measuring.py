"""Runs a script briefly as the only worker of a host in this process, which uses loopback and stores nothing."""

from __future__ import annotations

import asyncio
import os
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from stat import S_ISREG

from anabranch._util.system import memory
from anabranch._util.system.signals import calling_in_loop
from anabranch._util.values import count_text
from anabranch.commands.estimate import protection
from anabranch.commands.estimate.observer import MEASURING_S, BriefObserver
from anabranch.commands.estimate.profile import ScriptNotes, ScriptProfile
from anabranch.errors import UsageError
from anabranch.hook import marks
from anabranch.hook.brief import files
from anabranch.hook.brief.brief_run import BriefRun
from anabranch.hook.file_layout import FileLayout
from anabranch.hook.file_stamps import files_in
from anabranch.host.up import Led, lead, run_stored
from anabranch.launch.ssh.release import module_arguments
from anabranch.launch.ssh.remote import folder as worker_folder
from anabranch.orchestrator.options import LeadOptions
from anabranch.queue.client.url import URL_VARIABLE, RunUrl
from anabranch.queue.server.embedded import EmbeddedServer, ServerOptions
from anabranch.settings import load_spec

POLL_INTERVAL_S = 0.2
REMINDER_S = 120.0  # A script that still prepares its data looks like one that never trains.
END_S = 3.0
_RUN = "estimate"


class BriefMeasurement:
    """Runs a script briefly on a private host to measure its speed, for `launch --estimate`.

    `arguments` are those of a plain `anabranch launch`. Only a worker of --on has an `own_folder`.
    """

    def __init__(self, arguments: Sequence[str], notify: Callable[[str], None], own_folder: str = "") -> None:
        self._arguments = arguments
        self._notify = notify
        self._own_folder = own_folder
        self._observer = BriefObserver()
        self._signal = ""
        self._host_bytes = 0
        self._started_at = 0.0

    async def run(self) -> ScriptProfile | int:
        """Return the profile, or the exit status after an interruption. Raises `UsageError`."""
        spec = load_spec(overrides=[f"name={_RUN}"])
        temporary = tempfile.TemporaryDirectory(prefix="anabranch-", ignore_cleanup_errors=True)
        with calling_in_loop(self._interrupt), temporary, ExitStack() as stack:
            folder = Path(temporary.name).resolve()  # noqa: ASYNC240
            options = ServerOptions(folder / "server", password=secrets.token_hex(16), appendfsync="off")
            surroundings = stack.enter_context(protection.surroundings(folder, self._arguments, self._own_folder))
            self._started_at = time.time()
            async with EmbeddedServer(options) as server:
                url = RunUrl.parse(f"{server.url}?run={_RUN}")
                project = "" if self._own_folder else os.getcwd()
                run = BriefRun(str(folder), str(url), os.getpid(), surroundings.writable, project)
                async with lead(url, spec, None, LeadOptions(page=None)) as host:
                    await run_stored(host, asyncio.Event())
                    with self._launched(run, surroundings) as launcher:
                        await self._watch(run, host, server, launcher)
                        status = None if run.is_over else launcher.poll()
            return self._result(run, status)

    def _interrupt(self, signal_name: str) -> None:
        self._signal = signal_name

    @contextmanager
    def _launched(self, run: BriefRun, surroundings: protection.Surroundings) -> Iterator[subprocess.Popen[bytes]]:
        """In a session of its own, the script does not get the user's Ctrl-C."""
        variables = os.environ | surroundings.variables | run.as_variables()
        variables |= {URL_VARIABLE: run.url, "PYTHONUNBUFFERED": "1"}
        command = [sys.executable, *module_arguments("anabranch"), "launch", *surroundings.arguments]
        with subprocess.Popen(command, cwd=surroundings.start, env=variables, start_new_session=True) as launcher:
            try:
                yield launcher
            finally:
                run.end()
                if not self._observer.steps:  # It may still be installing, or waiting for the host.
                    _end_soon(launcher)

    async def _watch(
        self, run: BriefRun, host: Led, server: EmbeddedServer, launcher: subprocess.Popen[bytes]
    ) -> None:
        """Observe the host until the script ends, a signal arrives or enough has been measured."""
        observer = self._observer
        remind_at = time.monotonic() + REMINDER_S
        while launcher.poll() is None and not (self._signal or observer.has_seen_enough(ScriptNotes(**run.notes()))):
            await asyncio.sleep(POLL_INTERVAL_S)
            if host.task.done():
                host.task.result()
            core = host.synchronizer.core
            model = host.synchronizer.global_model
            if core is not None and model is not None and model.layout is not None:
                observer.observe(core.state, model.layout, time.monotonic())
            self._host_bytes = max(self._host_bytes, memory.resident_bytes() + memory.resident_bytes(server.pid))
            if not observer.steps and time.monotonic() > remind_at:
                remind_at += REMINDER_S
                self._notify("the estimate still waits for the script's first optimizer step. Ctrl-C ends both")

    def _result(self, run: BriefRun, status: int | None) -> ScriptProfile | int:
        """`status` is None unless the program has ended by itself."""
        if self._signal:
            self._notify("the estimate was interrupted, and the script has been ended")
            return 128 + signal.Signals[self._signal]
        if self._own_folder and marks.read(self._own_folder) & marks.HALTING:  # The launcher starts it differently.
            return 2
        notes = ScriptNotes(**run.notes())
        profile = self._observer.profile(notes)
        if status or profile is None:
            raise UsageError(f"there is no estimate, because {self._problem(notes, status)}")
        return profile.model_copy(update={"host_bytes": self._host_bytes, "saved_bytes": self._saved_bytes(run)})

    def _problem(self, notes: ScriptNotes, status: int | None) -> str:
        """Explain why the brief run has given no measurement. `status` is the command's exit status."""
        steps = self._observer.steps
        if status:
            when = f"after about {count_text(steps, 'step')}" if steps else "before any step was measured"
            return (
                f"the command has ended {when}. Its error is above. If it trains alone, see what a brief run "
                "changes (docs/guides/estimate.md). For `Permission denied`, `--on local` gives it a full copy"
            )
        if steps and not self._observer.has_job:
            return "the script joins as an independent worker. `anabranch simulate` describes those"
        if notes.obstacle:
            return f"the script {notes.obstacle}. To divide it, {notes.remedy}"
        if notes.has_ended or status == 0:
            return "the training has ended before a step could be timed. So short a job gains nothing from more GPUs"
        return (
            f"the script has made no second step within {MEASURING_S:.0f} s. Steps that long usually divide well. "
            "To measure them, accumulate fewer batches for the estimate"
        )

    def _saved_bytes(self, run: BriefRun) -> int:
        """Return the size of the files that the script has written."""
        sizes = [file.lstat().st_size for file in files.diverted(run).written()]
        if self._own_folder:
            state = worker_folder.read_state(Path(self._own_folder))
            changed = worker_folder.changed_files(FileLayout.read(self._own_folder), state)
            downloads = marks.stamps_at_first_join(self._own_folder) or {}
            sizes += [status.st_size for name, status in changed.items() if name not in downloads]
        else:
            in_copy = [status for _, status in files_in(Path(run.folder, protection.COPY)) if S_ISREG(status.st_mode)]
            sizes += [status.st_size for status in in_copy if status.st_mtime > self._started_at]
        return sum(sizes)


def _end_soon(launcher: subprocess.Popen[bytes]) -> None:
    try:
        launcher.wait(END_S)
    except subprocess.TimeoutExpired:
        os.killpg(launcher.pid, signal.SIGKILL)
