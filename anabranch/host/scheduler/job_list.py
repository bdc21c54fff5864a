"""The host's jobs in memory. It keeps the current one's record up to date, and writes it with `records.py`."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from anabranch.errors import UsageError
from anabranch.host.run_setup.remembered import Remembered
from anabranch.host.scheduler import records, summary
from anabranch.host.scheduler.news import NewsLog
from anabranch.host.scheduler.records import JobRecord
from anabranch.identity.comparison import differences
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.queue.protocol.host import Outline
from anabranch.spec import TaskSpec

UPDATE_INTERVAL_S = 1.0  # of the current job's record
WRITE_INTERVAL_S = 15.0  # of its summary, while it trains


class JobList:
    """The host's list of its jobs' records, which keeps the current job's up to date and on disk."""

    def __init__(self, directory: Path, news: NewsLog) -> None:
        self.directory = directory
        self.all: list[JobRecord] = []  # oldest first
        self.revision = 0  # rises whenever the page should load the list again
        self.written_at = 0.0
        self._updated_at = 0.0
        self._result: tuple[object, ...] = ()  # the figures of the current job that are stored as soon as they change
        self._news = news
        self._disk = ThreadPoolExecutor(1, "anabranch job list")  # A cancelled write must not overtake a later one.

    @property
    def current(self) -> JobRecord:
        return self.all[-1]

    @property
    def has_used_init(self) -> bool:
        """Whether any job has trained, after which `--init` no longer applies."""
        for job in self.all:
            has_trained = bool(job.curve) or job.state == "finished"
            if job.continues or (job.closed and has_trained):
                return True
        return False

    def by_number(self, number: int) -> JobRecord:
        return {job.number: job for job in self.all}[number]

    def is_toy(self, task: TaskSpec) -> bool:
        """Whether `anabranch worker` has brought its default task, although the host waits for a script."""
        is_default = task == TaskSpec() and self.current.task == task.name
        return is_default and Remembered(self.directory).awaits_script() is not False

    async def update_current(self, synchronizer: Synchronizer, *, write: bool = False) -> None:
        """Copy the run's progress into the current job's record, and store that, if either is due or with `write`."""
        job = self.current
        term = synchronizer.term
        now = time.monotonic()
        if term is None or job.closed:
            return
        state = term.core.state
        passed_s = now - self._updated_at
        if not (write or passed_s >= UPDATE_INTERVAL_S or _is_outdated(job, state)):
            return
        job.spec = job.spec or state.spec.model_dump(mode="json")
        summary.update(job, synchronizer, term, min(passed_s, 2 * UPDATE_INTERVAL_S))
        self._updated_at = now
        result = _result_of(job, state)
        has_new_result = result != self._result
        self._result = result
        is_training = job.state == "training" and not job.interruption
        if is_training:
            self.revision += 1
            is_write_due = now - self.written_at > WRITE_INTERVAL_S
        else:
            if has_new_result:
                self.revision += 1
            is_write_due = has_new_result
        if write or is_write_due:
            # The report of a job that has ended needs its last evaluation, which comes after its last checkpoint.
            await self._write(job, None if is_training or not state.initialized else term.stored_state())

    async def add_outline(self, job: JobRecord, outline: Outline) -> None:
        """Let a script describe the job from now on, unless an equal one does already."""
        for known in job.outlines:
            if all(difference.kind == "unchecked" for difference in differences(outline, known, "")):
                return
        if len(job.outlines) < records.MAX_OUTLINES:
            job.outlines = [*job.outlines, outline]
            self.revision += 1
            await self._write(job)

    async def _write(self, job: JobRecord, state: bytes | None = None) -> None:
        """A slow disk must not hold up the merges and the page, which share this thread."""
        if job.outlines or job.number > 1 or (job.task and self.is_toy(TaskSpec())):
            try:
                await asyncio.wrap_future(self._disk.submit(records.write, self.directory, job, state))
            except UsageError as error:  # The job goes on, and the next one cannot begin.
                self._news.warning(f"the summary of job {job.number} is not stored: {error}")
        self.written_at = time.monotonic()


def _result_of(job: JobRecord, state: State) -> tuple[object, ...]:
    metrics = dict(state.scores.logged)
    return job.number, job.state, job.interruption, job.exported, job.metric, metrics, len(state.members)


def _is_outdated(job: JobRecord, state: State) -> bool:
    """Whether the record may lack something that cannot wait: the first worker, the end, or the best model."""
    if not job.workers:
        return True
    is_trained = state.job is not None and state.job.stage == "trained"
    if job.state == "training" and (state.stopped or is_trained):
        return True
    return state.job_end.best_claim is not None and job.exported != "best"
