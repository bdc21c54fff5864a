"""Writing checkpoints: safetensors under the model's own parameter names, the core's state, the manifest last.

`anabranch/checkpoints/` defines completeness and reads them; `checkpoint_schedule.py` decides when to write.
"""

from __future__ import annotations

import asyncio
import json
import sys
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from anabranch._util.faults import fail_at
from anabranch._util.loops import in_daemon_thread
from anabranch._version import VERSION
from anabranch.checkpoints import listing, reading
from anabranch.checkpoints.location import FOLDER, MANIFEST, Create, Place, log, number_of, open_place
from anabranch.checkpoints.reading import FORMAT, MOMENTUM, STATE, THETA, Restored
from anabranch.checkpoints.tensors import HashedSink, begin_fragments, write_array
from anabranch.errors import CheckpointError, PayloadError, ServerError
from anabranch.merge.fragments import Layout
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.model.version import Version

__all__ = ["FOLDER", "Checkpoints", "Restored", "RunCopy", "copy_run"]

#: Equal in two copies: nothing was merged between them, and no operator changed anything.
NO_MODEL = "there is no model yet"
NO_LOCATION = "this synchronizer has no checkpoint location; pass --dir or --checkpoints"
_SAME = ("format", "run", "timeline", "versions", "layout", "spec", "dropped", "paused")


@dataclass(frozen=True)
class RunCopy:
    """A consistent copy of a run: versions are never changed in place, so holding them is enough."""

    manifest: dict[str, Any]  # but for `files`, which is known once they are written
    layout: Layout
    versions: tuple[Version, ...]
    state: bytes  # the core's records, members and ledger: opaque here
    bring: Callable[[int, Version], Version] | None = None  # fetches remote tensors; called in a thread

    @classmethod
    def of(cls, copy: Restored) -> RunCopy:
        """The inverse of `restored`, for a copy that holds all of its tensors."""
        used = copy.manifest["spec"]["merge"]["outer_momentum"]
        tensors = zip(copy.thetas, copy.momenta, copy.layout.fragments, strict=True)
        versions = (Version(theta, momentum if used else None, {}, part.exact) for theta, momentum, part in tensors)
        return cls(copy.manifest, copy.layout, tuple(versions), copy.state)

    def single_use(self) -> RunCopy:
        """Return a copy that frees each fragment once it is written, as merges replace them meanwhile."""
        held = {i: replace(v, worker_weights=None) for i, v in enumerate(self.versions) if v.is_here}
        remote = self.bring

        def bring(index: int, version: Version) -> Version:
            if index in held or remote is None:
                return held.pop(index)
            return remote(index, version)

        stubs = tuple(Version.stored({}, v.exact) if v.is_here else v for v in self.versions)
        return replace(self, versions=stubs, bring=bring)

    def restored(self, location: str) -> Restored:
        """Return this copy as if it had been written and read back, sharing its arrays."""
        thetas = [version.theta for version in self.versions]
        momenta = [
            v.momentum if v.momentum is not None else np.zeros(v.theta.size, np.float32) for v in self.versions
        ]
        worker_weights = [version.worker_weights for version in self.versions]
        claims = [{} if version.is_here else version.claims for version in self.versions]
        return Restored(location, self.manifest, self.layout, thetas, momenta, self.state, worker_weights, claims)


def copy_run(
    state: State,
    layout: Layout,
    versions: Sequence[Version],
    stored: bytes = b"",
    description: Mapping[str, Any] | None = None,
    bring: Callable[[int, Version], Version] | None = None,
) -> RunCopy:
    """Capture a checkpoint's content synchronously, so that it is consistent."""
    manifest: dict[str, Any] = {
        "format": FORMAT,
        "release": VERSION,
        "run": state.spec.name,
        "timeline": state.timeline,
        "tokens": state.tokens,
        "versions": [fragment.version for fragment in state.fragments],
        "heldout": list(state.heldout[-1]) if state.heldout else None,
        "layout": layout.to_wire(),
        "description": dict(description or {}),
        "spec": state.spec.model_dump(mode="json"),
        **({"dropped": sorted(state.dropped)} if state.dropped else {}),
        **({"paused": True} if state.paused else {}),
    }
    return RunCopy(manifest, layout, tuple(versions), stored, bring)


class Checkpoints:
    """The checkpoints of one run in a folder or an object store: written off the event loop, the last few kept.

    Pruning after each save keeps the newest `keep` complete checkpoints, the one with the best evaluation, and
    those whose evaluation is `awaited`. It removes older complete ones and older abandoned ones, and never touches
    anything newer. It checks only the manifest and file sizes, because reading all digests would cost more than the
    save.
    """

    def __init__(self, where: str | Path, keep: int, directory: Path | None = None, run: str = "") -> None:
        """UsageError if `where` is no folder or URL we can write to. With the `directory` and name of the `run`, its
        former locations are read too."""
        self._place = open_place(where)
        self._directory = directory
        self._run = run
        self._idle = threading.Event()  # The latest write's thread has ended, even if nobody waits for it any more.
        self._idle.set()
        self.failure: str | None = None  # why the latest attempt wrote nothing
        self.keep = keep
        self.awaited: frozenset[int] = frozenset()  # tokens
        self._lock = asyncio.Lock()
        self._known: str | None = None  # complete: written or verified by us
        self.latest: str | None = None
        self.listed: list[listing.Listed] = []

    async def write(self, run_copy: RunCopy) -> str:
        """Write a checkpoint in a thread and return its location. Reuse the newest if nothing was merged since.

        The thread does not hold up the end of the process: a save that is cut off is an incomplete one.

        OSError if it could not be written; the checkpoints before it are untouched then.
        """
        idle = threading.Event()

        def work() -> str:
            try:
                return self._write(run_copy)
            finally:
                idle.set()

        async with self._lock:
            self._idle = idle
            self.latest = await in_daemon_thread(work)
        return self.latest

    async def attempt(self, writing: Awaitable[str]) -> str:
        """Await a write and return its location, or set `failure` and return "". The first failure is logged."""
        try:
            where = await writing
        except (OSError, CheckpointError, PayloadError, ServerError) as error:
            if self.failure is None:
                log.warning("a checkpoint cannot be written to %s: %s", self._place.where, error)
            self.failure = str(error)
            return ""
        if self.failure is not None:
            log.info("checkpoints can be written again")
        self.failure = None
        return where

    async def settle(self) -> None:
        """Wait for a write that was cut off, so that the next one can reuse its result."""
        await in_daemon_thread(self._idle.wait)

    @property
    def place(self) -> Place:
        return self._place

    async def move(self, place: Place) -> None:
        """Write later checkpoints to another place."""
        async with self._lock:
            self._place = place
            self._known = None

    def forget(self) -> None:
        """Begin anew, because the checkpoints have been moved away."""
        self._known = None
        self.latest = None
        self.failure = None
        self.awaited = frozenset()
        self.listed = []

    def everywhere(self) -> list[listing.Listed]:
        """List the checkpoints, including those in former locations. Blocks, and raises OSError."""
        return listing.listed(self._place, self._directory)

    def find(self, location: str) -> tuple[Place, str] | None:
        """Return the place and name of one of the run's checkpoints. Blocks, and raises OSError."""
        found = [(self._place, name) for name in self._place.names()]
        if self._directory is not None:
            found += [(place, name) for place, name, _ in reading.earlier(self._directory, self._place, self._run)]
        return next(((place, name) for place, name in found if place.location(name) == location), None)

    async def score(self, tokens: int, loss: float | None, score: float | None = None) -> None:
        """Store the result of the newest checkpoint with these tokens once that is written. A better one stays."""
        async with self._lock:
            await in_daemon_thread(lambda: self._score(tokens, loss, score))

    async def refresh(self) -> None:
        async with self._lock:
            with suppress(OSError):  # The next checkpoint reports it.
                self.listed = await in_daemon_thread(lambda: listing.listed(self._place))

    def _score(self, tokens: int, loss: float | None, score: float | None) -> None:
        try:
            found = [checkpoint for checkpoint in listing.listed(self._place) if checkpoint.tokens == tokens]
            if not found:
                return
            before = found[-1].rank
            rank = loss if score is None else score
            if before is None or (rank is not None and rank < before):
                listing.write_loss(self._place, found[-1].name, loss, score)
                self._prune()
        except OSError as error:
            log.warning("a held-out loss could not be stored in %s: %s", self._place.where, error)

    async def newest(self) -> Restored | None:
        """The newest complete checkpoint; None if there is none at all. Damaged ones are skipped with a warning.

        CheckpointError if all are damaged, the newest is of a later release, or the place cannot be reached.
        """
        try:
            return await asyncio.to_thread(self._newest)
        except OSError as error:
            raise CheckpointError(f"{self._place.where}: cannot be read: {error}") from error

    def _newest(self) -> Restored | None:
        here = reading.newest(self._place)
        if self._directory is None:
            return here
        return reading.newest_left_behind(self._directory, self._place, self._run, here) or here

    def _write(self, run_copy: RunCopy) -> str:
        unchanged = self._unchanged(run_copy)
        if unchanged is not None:
            return self._place.location(unchanged)
        with self._place.saving(run_copy.manifest["timeline"]) as (name, create):
            files = _put_tensors(create, run_copy)
            files[STATE] = _put(create, STATE, run_copy.state)
            fail_at("during checkpoint")
            text = json.dumps({**run_copy.manifest, "files": files}, indent=1)
            _put(create, MANIFEST, text.encode("ascii"))
        self._known = name
        self._prune()
        return self._place.location(name)

    def _unchanged(self, run_copy: RunCopy) -> str | None:
        """The newest complete checkpoint if nothing was merged since. It is verified once per process."""
        name = next((n for n in reversed(self._place.names()) if reading.is_complete(self._place, n)), None)
        if name is None:
            return None
        try:
            manifest = reading.load_manifest(self._place, name)
            if any(manifest.get(key) != run_copy.manifest.get(key) for key in _SAME):
                return None
            if name != self._known:
                reading.verify(self._place, name)
        except CheckpointError as error:
            log.warning("checkpoint %s is written again: %s", self._place.location(name), error)
            return None
        self._known = name
        return name

    def _prune(self) -> None:
        place = self._place
        try:
            names = place.names()
            complete = [name for name in names if reading.is_complete(place, name)]
            if not complete:  # another process removed even ours
                return
            listed = listing.listed(place)
            newest = complete[-1]
            needed = [
                checkpoint
                for checkpoint in listed
                if checkpoint.best or (checkpoint.rank is None and checkpoint.tokens in self.awaited)
            ]
            kept = {*self._latest(complete), *(checkpoint.name for checkpoint in needed)}
            self.listed = [checkpoint for checkpoint in listed if checkpoint.name in kept]
            for name in names:
                if name in kept or number_of(name) >= number_of(newest):
                    continue
                if name in complete or place.abandoned(name, newest):
                    place.remove(name)
        except OSError as error:  # The save succeeded, and the next one retries the pruning.
            log.warning("old checkpoints in %s could not be removed: %s", place.where, error)

    def _latest(self, complete: list[str]) -> list[str]:
        """Return the newest `keep` checkpoints by training progress."""

        def rank(name: str) -> tuple[int, ...]:
            try:
                manifest = reading.load_manifest(self._place, name)
            except CheckpointError:
                return ()
            if reading.is_readable(manifest):
                return reading.rank(name, manifest)
            return (sys.maxsize,)

        return sorted(complete, key=rank)[-self.keep :]


def _put(create: Create, file: str, data: bytes) -> dict[str, Any]:
    """Write one file, and return its entry for the manifest."""
    with create(file) as opened:
        sink = HashedSink(opened)
        sink.write(data)
    return _entry(sink)


def _put_tensors(create: Create, run_copy: RunCopy) -> dict[str, dict[str, Any]]:
    """Write the model and its momentum side by side, a fragment at a time; their entries in the manifest."""
    with ExitStack() as stack:
        sinks = {file: HashedSink(stack.enter_context(create(file))) for file in (THETA, MOMENTUM)}
        for sink in sinks.values():
            begin_fragments(sink, run_copy.layout)
        zeros = 0  # bytes of momentum, written as late as possible so that the model is freed sooner
        for index, version in enumerate(run_copy.versions):
            if version.is_here or run_copy.bring is None:
                here = version
            else:
                here = run_copy.bring(index, version)
            write_array(sinks[THETA], here.theta)
            if here.momentum is None:
                zeros += here.theta.nbytes
            else:
                sinks[MOMENTUM].write_zeros(zeros)
                write_array(sinks[MOMENTUM], here.momentum)
                zeros = 0
        sinks[MOMENTUM].write_zeros(zeros)
    return {file: _entry(sink) for file, sink in sinks.items()}


def _entry(sink: HashedSink) -> dict[str, Any]:
    return {"sha256": sink.hexdigest(), "bytes": sink.bytes}
