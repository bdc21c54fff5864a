"""Follows the job's progress by polling the host's status."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import aclosing, suppress
from types import ModuleType
from typing import Any

from anabranch.errors import AnabranchError
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.host.host_process import import_operate
from anabranch.launch.ssh.host.hosting import Hosting
from anabranch.launch.ssh.workers.worker import RemoteWorker, WorkerState

POLL_INTERVAL_S = 1.0
STATUS_TIMEOUT_S = 10.0


class JobWatcher:
    """Polls the host for the job's status, and updates the launcher's progress bar.

    The controller runs `watch` in a task. The controller and the pool read the attributes.
    """

    def __init__(self, launch: LaunchContext, hosting: Hosting) -> None:
        self.merged_tokens: dict[str, float] = {}  # of each of this launch's workers that has joined
        self.shares: dict[str, float] = {}  # of the examples, by worker
        self.measured_speedup: float | None = None
        self.live_workers: set[str] = set()  # those that are in the run now
        self.activities: dict[str, str] = {}  # of those workers, such as "spare"
        self.slow_spares: set[str] = set()  # those of them that only follow the job, over a slow link
        self.is_trained = False
        self.awaits_model = False  # No worker trains, because the initial model is still being uploaded.
        self.first_step_at: float | None = None  # by `time.monotonic`
        self._launch = launch
        self._hosting = hosting

    async def watch(self, current_workers: Callable[[], list[RemoteWorker]]) -> None:
        """Run until cancelled. The first poll comes once a script runs, and a host that is absent is no error."""
        operate = await import_operate()  # The processor is idle while the machines connect.
        while not any(worker.state == WorkerState.RUNNING for worker in current_workers()):  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)
        while True:
            with suppress(AnabranchError, *operate.STALL):
                await self._poll_current_host(operate, current_workers)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _poll_current_host(
        self, operate: ModuleType, current_workers: Callable[[], list[RemoteWorker]]
    ) -> None:
        """Return when the host has ended or moved. A connection for each poll would cost a TLS handshake."""
        url = await self._hosting.current_url()
        if url is None:
            return
        async with aclosing(operate.statuses(url)) as statuses:
            while await self._hosting.current_url() == url:
                async with asyncio.timeout(STATUS_TIMEOUT_S):
                    status = await anext(statuses)
                self._update(status, {worker.name for worker in current_workers()})
                await asyncio.sleep(POLL_INTERVAL_S)

    def take_last(self, status: dict[str, Any], workers: list[RemoteWorker]) -> None:
        """Take the final shares from the status of a job that has ended since the last poll."""
        self._take_shares(status, {worker.name for worker in workers})

    def _take_shares(self, status: dict[str, Any], our_workers: set[str]) -> None:
        live = {member["name"] for member in status.get("members", ()) if not member["gone"]}
        merged = {row["name"]: row["applied"] for row in status.get("ledger", ())}
        for name in our_workers:
            if name in live or name in merged:
                self.merged_tokens[name] = merged.get(name, 0)
        self.shares = (status.get("job") or {}).get("shares") or self.shares

    def _update(self, status: dict[str, Any], our_workers: set[str]) -> None:
        record = self._launch.record
        live = {member["name"] for member in status.get("members", ()) if not member["gone"]}
        if record.url and live and len(our_workers) == 1:  # Our worker may have an invitation's name in the run.
            self.live_workers = our_workers
        elif record.url and live.isdisjoint(our_workers):  # The user's host may still show an earlier job.
            return
        else:
            self.live_workers = live
        activities = {one["name"]: one.get("activity", "") for one in status.get("members", ()) if not one["gone"]}
        self.activities = {name: activities.get(name, "") for name in self.live_workers}
        self._take_shares(status, our_workers)
        progress = status.get("progress") or 0.0
        job = status.get("job") or {}
        self.slow_spares = live.intersection(job.get("slow_spares", ()))
        if job.get("is_measured") and job["speedup"]:
            self.measured_speedup = job["speedup"]
        has_steps = bool(job.get("step"))  # An unchanged loop has no known length.
        self.awaits_model = status.get("parameters") == 0 and not has_steps
        if progress or has_steps:
            if self.first_step_at is None and progress < 1:
                self.first_step_at = time.monotonic()
            self.is_trained = progress >= 1
            self._launch.note_progress(status)
            self._launch.screen.progress(None if self.is_trained else status)
