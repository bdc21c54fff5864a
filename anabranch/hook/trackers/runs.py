"""Decides to which run of a tracker a script logs, and whether it does so at all.

A script opens its run before anybody knows its job. In MLflow, it usually finds the run that another worker has
opened at the same place of the same program. Once it is in a job:

1. The workers agree on the first one's run. A worker that has opened another one deletes that.
2. Only the lead worker writes. The others *stand by*, and remember what their scripts have logged lately.
3. A new lead worker adds whatever the run lacks of that, and goes on.

A worker that cannot see the job's run keeps its own. No failure of these steps ends a script.
"""

from __future__ import annotations

import math
import os
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Protocol

from anabranch.hook import marks

MAX_HELD_CALLS = 10_000
RETRY_S = 600.0  # Each attempt may hold the training up for the tracker's timeout.

HeldCall = Callable[[], object]


class TrackedJob(Protocol):
    """The interface through which a shared W&B or MLflow run asks the training job which worker may log."""

    def agree(self, key: str, run_id: str) -> str: ...

    def decline(self, key: str) -> None:
        """Tell the other workers that this one cannot continue that run."""

    def is_writer(self, key: str) -> bool | None:
        """Return whether this worker leads, or None while nobody leads who can continue that run."""

    def is_sender(self) -> bool | None:
        """Return whether this worker makes the job's uploads, or None if that stays as it is."""

    def position(self) -> int: ...

    def delaying(self) -> AbstractContextManager[None]:
        """Keep the other workers from taking a slow block for a hang."""

    def show(self, message: str) -> None: ...


def show(message: str) -> None:
    """Show a message outside a job, perhaps before torch is imported."""
    sys.stderr.write(f"anabranch: {message}\n")


class TrackerRun(ABC):
    """Base class for a script's W&B or MLflow run, which the workers share and only one of them writes to.

    Call `follow_lead` before each write, and hold that back if it says so.

    Attributes:
        own_id: The id that the script has got.
        job_id: That of the job's run, or "" until the workers have agreed on one that this worker can see.
        held_calls: The changes of tags and settings that it has not made.
        held_end: The call with which the script has ended the run, if it has not been made.
    """

    tracker: str

    def __init__(self, own_id: str, *, is_resumed: bool) -> None:
        self.own_id = own_id
        self.job_id = ""
        self.is_writing = True
        self.has_ended = False
        self.held_calls: deque[HeldCall] = deque(maxlen=MAX_HELD_CALLS)
        self.held_end: HeldCall | None = None
        self._is_resumed = is_resumed
        self._job: TrackedJob | None = None
        self._key = ""
        self._uploads: list[HeldCall] = []
        self._uploads_position = -1
        self._retry_at = -math.inf
        self._switching = threading.Lock()
        self._process = os.getpid()

    @abstractmethod
    def check_access(self, run_id: str) -> None:
        """Raise an error unless this worker can continue that run."""

    @abstractmethod
    def discard_own(self) -> None: ...

    @abstractmethod
    def stand_by(self) -> None: ...

    @abstractmethod
    def take_over(self) -> None:
        """Continue the job's run, and add the metrics that it lacks."""

    def join(self, job: TrackedJob, key: str) -> None:
        """Agree with the job's other workers on one run, and log to it only if this worker is the lead."""
        self._job = job
        self._key = key
        if not self.job_id:
            with job.delaying(), self._surviving("keeps a run of its own"):
                self._adopt(self.own_id if self._is_resumed else job.agree(key, self.own_id))
                job.show(f"the job's run in {self.tracker} is {self.job_id}, to which only the lead worker logs")
        if not self.job_id:
            job.decline(key)
        self.follow_lead()

    def _adopt(self, run_id: str) -> None:
        self.check_access(run_id)
        if run_id != self.own_id:
            self._stop_writing()
            with self._surviving(f"leaves its unused run {self.own_id}"):
                self.discard_own()
        self.job_id = run_id

    def write_without_job(self) -> None:
        """Add what a run lacks that the script ends outside any job. The worker that has opened it may be gone."""
        self.job_id = self.own_id
        if not self.is_writing:
            self._start_writing()

    def leave(self) -> None:
        """The worker keeps its role for whatever the script logs after the job."""
        self.follow_lead()
        self._job = None

    def follow_lead(self) -> bool:
        """Take over or stand by if the lead has changed, and return whether this worker writes."""
        job = self._job
        is_over = self.has_ended and self.held_end is None
        if job is None or not self.job_id or is_over or os.getpid() != self._process:
            return self.is_writing
        is_due = job.is_writer(self._key) not in (None, self.is_writing) and time.monotonic() >= self._retry_at
        if is_due and self._switching.acquire(blocking=False):  # The tracker's own calls come here too.
            try:
                with job.delaying():
                    if self.is_writing:
                        self._stop_writing()
                    else:
                        self._start_writing()
            finally:
                self._switching.release()
        return self.is_writing

    def _stop_writing(self) -> None:
        with self._surviving("may not have sent its last values"):
            self.stand_by()
        self.is_writing = False

    def _start_writing(self) -> None:
        with self._surviving(f"will try again in {RETRY_S:g} s to continue the run {self.job_id}"):
            self.take_over()
            self.is_writing = True
        if not self.is_writing:
            self._retry_at = time.monotonic() + RETRY_S
            return
        for call in filter(None, [*self.held_calls, *self._uploads, self.held_end]):
            with self._surviving("cannot repeat a call that the former lead worker may have missed"):
                call()
        self.held_calls.clear()
        self._uploads.clear()
        self.held_end = None

    def hold_upload(self, upload: HeldCall) -> None:
        """Keep the uploads of the latest pause, in which the lead worker may be lost."""
        position = -1 if self._job is None else self._job.position()
        if position != self._uploads_position:
            self._uploads_position = position
            self.forget_uploads()
        self._uploads.append(upload)

    def forget_uploads(self) -> None:
        self._uploads.clear()

    @contextmanager
    def _surviving(self, consequence: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # Trackers raise errors of many kinds.
            tell = show if self._job is None else self._job.show
            tell(f"in {self.tracker}, this worker {consequence}: {error}")


class ScriptRuns:
    """The W&B or MLflow runs that a script has opened. Those of different workers are matched by their order."""

    def __init__(self) -> None:
        self.has_had_job = False
        self._is_sender = True
        self._runs: dict[str, TrackerRun] = {}  # by the keys of their facts
        self._counts: Counter[str] = Counter()
        self._job: TrackedJob | None = None
        self._process = 0  # that is in the job

    def count(self, tracker: str) -> int:
        return self._counts[tracker]

    def add(self, run: TrackerRun) -> None:
        """Number a run that the script has opened, and share it at once if a job is in progress."""
        self._counts[run.tracker] += 1
        key = f"run {self._counts[run.tracker]} in {run.tracker}"
        self._runs[key] = run
        if self._job is not None and os.getpid() == self._process:
            run.join(self._job, key)

    @contextmanager
    def shared_in(self, job: TrackedJob) -> Iterator[None]:
        """Share the script's open runs, and any that it opens, with the job's other workers during the block."""
        self._runs = {key: run for key, run in self._runs.items() if not run.has_ended}
        self.has_had_job = True
        self._job = job
        self._process = os.getpid()
        try:
            for key, run in list(self._runs.items()):
                run.join(job, key)
            self.choose_sender()
            yield
        finally:
            self.choose_sender()
            self._job = None
            for run in list(self._runs.values()):
                run.leave()
            marks.set_own(marks.STANDS_BY, is_set=not all(run.is_writing for run in self._runs.values()))

    def choose_sender(self) -> bool:
        """Return whether this worker makes the job's uploads. It keeps that role for the code after the job."""
        if self._job is not None and os.getpid() == self._process:
            is_sender = self._job.is_sender()
            self._is_sender = self._is_sender if is_sender is None else is_sender
        return self._is_sender

    def follow_lead(self) -> None:
        self.choose_sender()
        for run in list(self._runs.values()):
            run.follow_lead()


script_runs = ScriptRuns()
