"""`anabranch launch`: runs a training program as a worker, with its own signals and exit status."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing
from pathlib import Path
from typing import Any

from redis.asyncio import Redis

from anabranch._util.system import processes, signals
from anabranch.errors import CommandRefused, ServerUnreachable, UsageError
from anabranch.frontends import ATTACH
from anabranch.hook import catch_up_files, marks
from anabranch.hook.brief import brief_run
from anabranch.hook.options import AGAIN_SUFFIX, UNFINISHED_SUFFIX, LaunchOptions
from anabranch.launch.local import unattached, write_limits
from anabranch.launch.local.process_family import Family
from anabranch.queue.client.connection import CONNECT_S, connect, plainly
from anabranch.queue.client.preflight import check_server
from anabranch.queue.client.releases import check_leader
from anabranch.queue.client.retries import STALL
from anabranch.queue.client.server_errors import is_unanswered, out_of_reach
from anabranch.queue.client.url import RunUrl
from anabranch.queue.client.visits import read_notice
from anabranch.queue.protocol.host import Notice
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.records import no_such_run, read_run

if sys.platform == "win32":
    from anabranch.launch.local.windows_supervision import supervise
else:
    from anabranch.launch.local.supervision import supervise

log = logging.getLogger("anabranch.launch")

RUN_S = 10.0  # for a server that has just started to get its run
_UNFINISHED = 75  # as a script that leaves an unfinished job
_RETRY_S = 0.5
_LOG_INTERVAL_S = 30.0
_CHECK_INTERVAL_S = 0.5
_SEARCH_SHARE = 0.02  # of a core, for reading all processes, of which a large machine has thousands


async def await_run(url: RunUrl, wait_s: float) -> Notice | None:
    """Check the URL before the program loads its model. A host that does not answer gets `wait_s` to come back.

    Returns the host's notice, or None if the run has only a synchronizer.
    """
    async with aclosing(connect(url, name="anabranch-launch", retries=0)) as redis:
        silence = await _retry(lambda: _describe_silence(redis, url), wait_s)
        if silence:
            raise ServerUnreachable(f"{silence} Gave up after {wait_s:g} s (--wait-s)")
        await check_server(redis, url, patient=True)
        with plainly(url):
            absence = await _retry(lambda: _describe_missing_run(redis, url), min(wait_s, RUN_S))
            if absence:
                raise UsageError(f"{absence}. Check ?run= in the URL, or start the run with `anabranch up`")
            return await read_notice(redis, Keys(url.run))


async def _retry(problem: Callable[[], Awaitable[str]], limit_s: float) -> str:
    """Return "" once there is no problem, or else the problem that remains after `limit_s`."""
    began = time.monotonic()
    log_at = began
    while True:
        found = await problem()
        left_s = began + limit_s - time.monotonic()
        if not found or left_s <= 0:
            return found
        if time.monotonic() >= log_at:
            log.info("waiting up to %.0f s: %s", left_s, found)
            log_at = time.monotonic() + _LOG_INTERVAL_S
        await asyncio.sleep(_RETRY_S)


async def _describe_silence(redis: Redis, url: RunUrl) -> str:
    """Describe a server that does not answer. `check_server` reports the errors that waiting cannot fix."""
    try:
        async with asyncio.timeout(CONNECT_S):
            await redis.ping()
    except CommandRefused:
        pass
    except STALL as error:
        if is_unanswered(error):
            return f"{url.redacted}: {out_of_reach(error)}"
    return ""


async def _describe_missing_run(redis: Redis, url: RunUrl) -> str:
    """Describe a run that does not exist. Raises `SchemaMismatch` if another release leads it."""
    keys = Keys(url.run)
    record = await read_run(redis, keys)
    if record is None:
        return await no_such_run(redis, url.run)
    await check_leader(redis, keys, record)
    return ""


def leave(reason: str) -> None:
    """Make the program leave the run as for SIGTERM. Any thread may call this."""
    log.warning("%s: leaving the run", reason)
    signals.terminate()


class _ProgramCheck:
    """Checks that a launched program can train in the run. If not, it ends under --on, and else gets a warning."""

    def __init__(self, started: Path, own_folder: str) -> None:
        self.problem = ""  # for which the program was killed
        self.is_halted = False  # It has asked to be started differently, or its brief run is over.
        self._started = started
        self._own_folder = own_folder
        self._has_warned = False
        self._next_check_at = 0.0
        self._next_search_at = 0.0
        self._brief_run = brief_run.current()

    def must_end(self, family: Callable[[], Family]) -> bool:
        """Whether the program must be ended, because its brief run is over or a check has found a problem."""
        brief = self._brief_run
        if brief is not None and (brief.is_over or os.getppid() != brief.owner):
            self.is_halted = True
        if time.monotonic() >= self._next_check_at:
            self._next_check_at = time.monotonic() + _CHECK_INTERVAL_S
            self._check(family)
        return self.is_halted or bool(self.problem)

    def _check(self, family: Callable[[], Family]) -> None:
        if self._own_folder and marks.read(self._own_folder) & marks.HALTING:
            self.is_halted = True
        if self._has_warned or self.problem or self._started.exists() or time.monotonic() < self._next_search_at:
            return
        began = time.thread_time()
        python = unattached.find(family(), self._started)
        self._next_search_at = time.monotonic() + (time.thread_time() - began) / _SEARCH_SHARE
        if python and (self._own_folder or self._brief_run or unattached.path_file_of(python)):
            self.problem = unattached.describe(python)
        elif python:
            log.warning("%s", unattached.describe(python))
            self._has_warned = True


def launch(url: str, command: Sequence[str], **options: Any) -> int:
    """Run the program with the start-up hook, and return its exit status, which is negative for a signal.

    `options` are fields of `LaunchOptions`. Raises `UsageError` if the program cannot start, or never joins the run.
    """
    brief = brief_run.current()
    if brief is not None:
        write_limits.allow_only(brief.writable)
    status, asked = _run_program(url, command, options)
    if asked is not None and brief is None:
        log.warning("starting the program again from its beginning")
        # The host gives a launch of the same group its interrupted job.
        group = options.get("group") and f"{options['group'][-32:]}-again"
        changes = {"again": True, "job": 0, "first_job": None, "group": group, **asked}
        status, _ = _run_program(url, command, options | changes)
    return status


def _run_program(url: str, command: Sequence[str], options: dict[str, Any]) -> tuple[int, dict[str, Any] | None]:
    """Return the exit status, and further options for its next start if the program has asked for one."""
    with tempfile.TemporaryDirectory(prefix="anabranch-launch-", ignore_cleanup_errors=True) as folder:
        started = Path(folder) / "started"
        environment = LaunchOptions(str(started), integration=ATTACH, **options).environment(url)

        def start(**more: Any) -> subprocess.Popen[bytes]:
            try:
                return subprocess.Popen([processes.find_program(command[0]), *command[1:]], env=environment, **more)
            except OSError as error:
                raise UsageError(f"cannot start {command[0]!r}: {error.strerror}") from None

        check = _ProgramCheck(started, options.get("own_folder", ""))
        status = supervise(start, started, check.must_end)
        message = catch_up_files.settle(Path(f"{started}{catch_up_files.LOG_SUFFIX}")).describe()
        if message:  # The script was killed before it could do that.
            log.warning("%s", message)
        if check.problem:
            raise UsageError(check.problem)
        if check.is_halted:
            return 2, None
        again = Path(f"{started}{AGAIN_SUFFIX}")
        if status >= 0 and again.exists():
            return status or _UNFINISHED, json.loads(again.read_text(encoding="ascii"))
        return _checked_status(status, started, command), None


def _checked_status(status: int, started: Path, command: Sequence[str]) -> int:
    """Return the launch's exit status for that of its program."""
    if status == 0 and not started.exists():
        raise UsageError(
            f"`{shlex.quote(command[0])}` ended without training in the run: it started no Hugging Face or "
            "Lightning Trainer, and made no step with one of torch's optimizers (docs/guides/unchanged-loop.md). Its "
            "Python must be able to import anabranch, and must not ignore PYTHONPATH (-E, -I, -S)"
        )
    if Path(f"{started}.shown").exists():  # A dry run has printed its report, and then failed on purpose.
        return 0
    if status == 0 and Path(f"{started}{UNFINISHED_SUFFIX}").exists():
        log.warning("anabranch: the program has exited with status 0, but its files are not the job's result")
        return _UNFINISHED
    return status
