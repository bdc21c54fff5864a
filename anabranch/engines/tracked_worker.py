"""Chooses the worker of a trainer or of `share` that logs to a tracker's run, or pushes to the Hub."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Protocol

from anabranch.engines.facts import JobFacts
from anabranch.engines.meeting import training_workers
from anabranch.hook.options import has_writer_before, launched
from anabranch.hook.trackers.runs import script_runs
from anabranch.identity.disclosure.keys import script_key
from anabranch.identity.inputs import arguments
from anabranch.identity.script import Script
from anabranch.workers.common.notes import show
from anabranch.workers.session.controls import Controls

WRITER_FACTS = ("writer of ",)


class SendingWorker(Protocol):
    """The part of `JobWorker` that is needed to choose the worker that logs to trackers and uploads."""

    script: Script
    has_trained: bool

    @property
    def step(self) -> int: ...
    @property
    def finished(self) -> bool: ...
    def discard_step_time(self) -> None: ...


def upload_settings(more: str = "") -> str:
    """Return a keyed digest of where the command pushes. Workers with the same one share a sender."""
    given = arguments(sys.argv[1:])
    named = sorted((name, value) for name, value in given.items() if "hub" in name and "token" not in name)
    return script_key().digest([named, more], 8)


class TrackedWorker:
    """Decides on rank 0 whether a `JobWorker` logs to W&B or MLflow and pushes to the Hub, until `stack` closes.

    The job's facts list the *writers* of each run. The last one writes for as long as it trains. Then the next worker
    that begins a step takes its place, so a worker that catches up never does.

    A loop of `share` may send only if `job.is_writer`, so that property decides too.

    Attributes:
        scripts_choice: What that property has said last, if it names one worker for the whole job.
    """

    def __init__(
        self, worker: SendingWorker, controls: Controls, facts: JobFacts, stack: ExitStack, *, is_rerun: bool
    ) -> None:
        """`is_rerun` says that the job was over when the user launched this script, as to repeat a failed upload."""
        self._worker = worker
        self._controls = controls
        self._facts = facts
        self._is_rerun = is_rerun
        self._name = controls.client.identity.name
        script = worker.script
        self._uploads = f"uploads {upload_settings(script.uploads_to)}"
        self.scripts_choice: bool | None = None
        self._held: set[str] = set()  # the keys of which it is the writer
        self._may_take_over = worker.step <= script.start
        stack.callback(self._settle)
        stack.enter_context(script_runs.shared_in(self))
        self._may_take_over = False

    def begin_step(self) -> None:
        self._may_take_over = True
        script_runs.follow_lead()
        self._may_take_over = False

    def _settle(self) -> None:
        """A writer that leaves a finished job goes on sending, so nobody may take its place."""
        if self._worker.finished:
            for key in self._held:
                self._facts.propose(f"last writer of {key}", self._name)

    def is_sender(self) -> bool | None:
        return self.is_writer(self._uploads)

    def is_writer(self, key: str) -> bool | None:
        follows_script = self.scripts_choice is not None and not self._is_rerun
        answer = self.scripts_choice if follows_script else self._choose_writer(key)
        if answer:
            self._held.add(key)
        elif answer is not None:
            self._held.discard(key)
        return answer

    def _choose_writer(self, key: str) -> bool | None:
        client = self._controls.client
        is_finished = self._worker.finished
        own = [self._name, client.incarnation]
        writers = self._facts.series(f"writer of {key},")
        name, incarnation = writers[-1] if writers else (self._name, 0)
        if [name, incarnation] == own:
            return True
        last_writer = self._facts.known(f"last writer of {key}")
        if last_writer is not None:
            return is_finished and (self._is_rerun or last_writer == self._name)
        able = client.job.incarnations if is_finished and client.job else training_workers(self._controls)
        if name != self._name and incarnation in able:
            return False
        options = launched()
        if "the loop" in self._worker.script.holds and options is not None and has_writer_before(options):
            return False
        if is_finished or (self._may_take_over and client.incarnation in able):
            return list(self._facts.agree(f"writer of {key}, {len(writers)}", own)) == own
        return None if name == self._name and self._worker.has_trained else False  # It may just have joined again.

    def agree(self, key: str, run_id: str) -> str:
        return str(self._facts.agree(key, run_id))

    def decline(self, key: str) -> None:
        """Such a worker never asks to be the writer, so the others need not know."""

    def position(self) -> int:
        return self._worker.step

    @contextmanager
    def delaying(self) -> Iterator[None]:
        yield
        self._worker.discard_step_time()

    def show(self, message: str) -> None:
        show(message)
