"""An incarnation's decisions in a run that has no model yet. `initial_model.py` does the transfers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from anabranch.errors import MessageError
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.records import RunView
from anabranch.workers.member.lasting_state import LastingState
from anabranch.workers.member.learner import Learner, NewVersion
from anabranch.workers.member.updates.packed import PackedVersion
from anabranch.workers.member.versions.downloads import Fetcher
from anabranch.workers.member.versions.initial_model import InitialUpload, OwnWeights
from anabranch.workers.member.versions.warm_start import Post


@dataclass(eq=False, repr=False)
class Initialization:
    """Offers this worker's weights as version 0, and lets the worker train ahead of the run's model.

    `Incarnation` calls it in the I/O thread. `on_request`, `offer` and `note_other_upload` follow the run's choice of
    a worker that uploads. `shares_head_start` follows the announcements of a job that has begun meanwhile. Once the
    run has a model, `lost_head_start` tells whether the steps so far are void, and otherwise `on_model` ends it all.
    """

    incarnation: int
    upload: InitialUpload
    lasting: LastingState
    learner: Learner
    fetcher: Fetcher
    post: Post
    tasks: asyncio.TaskGroup
    has_model: bool = field(default=False, init=False)  # whether the run has one
    is_in_job: bool = field(default=False, init=False)  # Until then, the run may still forget a head start's job.
    _offering: asyncio.Task[None] | None = field(default=None, init=False)
    _starting_ahead: asyncio.Task[None] | None = field(default=None, init=False)

    def on_request(self, request: messages.SendInit) -> None:
        """Handle the run's request for an initial model, whichever worker it addresses."""
        if self.upload.connection.name in request.together:
            self.upload.together = request.together
        if request.incarnation == self.incarnation:
            self.offer()
        else:
            self.note_other_upload()

    def offer(self) -> None:
        """Send the initial model once, although the request may arrive both by message and in `state`."""
        if self._offering or self.has_model:
            return
        work = self.upload.offer(self.incarnation, self.lasting.description, self.post)
        self._offering = self.tasks.create_task(work, name="client: send version 0")
        self._start_ahead(self.upload.start_ahead)

    def note_other_upload(self) -> None:
        self.upload.is_contested = True
        self._start_ahead(self.upload.follow_ahead)

    def shares_head_start(self, job: messages.JobStatus) -> bool:
        """Whether this worker trains the job of a run without a model. If not, it tries to join that job."""
        if self.upload.ahead and self.incarnation in job.incarnations:
            self.is_in_job = True
        if not self.is_in_job:
            self.upload.is_contested = True
            if job.initial is not None:
                self.note_other_upload()
                self.upload.announced.put_nowait(job.initial)
        return self.is_in_job

    def _start_ahead(self, start: Callable[..., Coroutine[Any, Any, None]]) -> None:
        if self.lasting.may_start_ahead and self._starting_ahead is None and not self.has_model:
            work = start(self._adopt_own_weights, self.lasting.description)
            self._starting_ahead = self.tasks.create_task(work, name="client: start ahead")

    async def _adopt_own_weights(self, fragment: int, data: memoryview, digest: bytes) -> None:
        codec = self.upload.record.spec.workers.whole
        theta = await self.fetcher.decoded(fragment, codec, PackedVersion(data, digest))
        await self.fetcher.hand_over(NewVersion(fragment, 0, digest, theta))

    def lost_head_start(self, view: RunView) -> str | None:
        """Return a reason to join again if this worker has trained on other weights than the run's."""
        if not view.fragments:
            return None
        for fragment, (_, digest) in self.upload.ahead.items():
            if view.fragments[fragment].theta.digest != digest:
                return "the run began with another worker's initial model, which arrived sooner"
        return None

    def on_model(self, view: RunView) -> None:
        """Stop uploading, and tell the fetcher which fragments of the run's model this worker already holds."""
        upload = self.upload
        if upload.record.layout is None:
            self.tasks.create_task(self._report_initialized(), name="client: look at the model's description")
        self.has_model = True
        for task in (self._offering, self._starting_ahead):
            if task is not None:
                task.cancel()  # Another worker's upload may have finished first.
        for fragment, (data, digest) in upload.ahead.items():
            if self.learner.holds(fragment, 0, digest):
                self.fetcher.note_held(fragment, view.fragments[fragment], data)
        upload.ahead.clear()
        self.fetcher.own_remainders = upload.weights.remainders()
        self.lasting.weights = OwnWeights()  # The old copy is not cleared, because a thread may still be filling it.
        upload.weights = self.lasting.weights

    async def _report_initialized(self) -> None:
        with suppress(MessageError):  # Nothing depends on it.
            record = await self.upload.connection.read_run()
            if record is not None:
                self.lasting.on_initialized(record)
