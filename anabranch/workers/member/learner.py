"""The handoff between a worker's training thread and its I/O thread. Neither waits for the other.

The I/O thread queues calls and new versions. The training thread handles them at step boundaries and returns
contributions (`outgoing.py`).
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from threading import Lock

from anabranch.merge.codecs import Codec
from anabranch.queue.protocol import messages, records
from anabranch.workers.member.updates.call_forecast import CallForecast
from anabranch.workers.member.updates.ledger import Ledger, UnmergedWork
from anabranch.workers.member.updates.outgoing import DeclinedCall, EncodedDelta, Outgoing, work_of
from anabranch.workers.member.updates.packed import PackedParameters, PackedVersion
from anabranch.workers.member.versions.adoption import Adoption, Float32, ParameterStore, Rebase

ANSWERS_KEPT = 4  # answers kept per base, since a merge may include any of them and rounds may keep failing


@dataclass(frozen=True)
class NewVersion:
    """A fetched and verified version of one fragment."""

    fragment: int
    version: int
    digest: bytes
    theta: Float32 | PackedVersion  # [size], read-only; packed only for a learner with a `packed` store
    timeline: str = ""


@dataclass(frozen=True)
class _Copy:
    """A Δ taken ahead of its call."""

    snapshot: UnmergedWork
    base_digest: bytes
    encoded: EncodedDelta


def _unnoted(what: str, *details: object) -> None:
    """Discard a trace entry."""


class Learner:
    """One incarnation's parameters, token ledger, and work queued for the next step boundary.

    A worker with long steps would answer calls late and lose the work done meanwhile. So each boundary snapshots the
    fragments that are likely to be called next, and the I/O thread answers from these snapshots.

    A worker in push mode (`distant`) has a link slower than the rounds and is not called. Whenever its link is idle,
    it pushes one fragment's new work (a `parcel` on the wire).
    """

    def __init__(
        self,
        store: ParameterStore,
        adoption: Adoption,
        ledger: Ledger,
        codec: Codec,
        clock: Callable[[], float] = time.monotonic,
        exact: Sequence[int] = (),
    ) -> None:
        """`exact` gives the number of trailing buffer elements in each fragment, which are not quantized."""
        self.store = store
        packs = codec == "int4" and isinstance(adoption, Rebase)
        self.packed = store if packs and isinstance(store, PackedParameters) and store.packs else None
        self.ledger = ledger
        self._adoption = adoption
        self._codec: Codec = codec
        self._clock = clock
        self._exact = exact
        self._lock = Lock()
        self._calls: deque[messages.Call] = deque()
        self._versions: dict[int, NewVersion] = {}  # newest per fragment
        self._adopting: dict[int, NewVersion] = {}  # versions that the current boundary is applying
        self._digests: dict[int, bytes] = {}
        self._copies: dict[int, _Copy] = {}
        self._sent: dict[int, dict[int, EncodedDelta]] = {}  # by fragment and tokens, on its base: for `keeps` only
        self._pushes: dict[int, list[EncodedDelta]] = {}  # by fragment, while their work is in the parameters
        self._free = True  # the uplink is idle
        self._free_at = 0.0  # otherwise, when it is expected to be
        self.upload_s = 0.0  # upload time of a pushed update; 0 if unknown
        self.distant = False  # push mode, as set by the latest call
        self.pushes_buffers = True  # False if the synchronizer would add up pushed buffers, as before 0.8.0
        self._coming: int | None = None  # fragment being downloaded
        self._forecast = CallForecast(clock)
        self._loss: float | None = None
        self._timeline = ""
        self.non_finite = False  # parameters were non-finite, so the optimizer state may be too
        self.note: Callable[..., None] = _unnoted  # writes to the training trace

    # --- the I/O thread -----------------------------------------------------------------------------------

    @property
    def timeline(self) -> str:
        """The timeline of the versions that are held; "" before the first one."""
        with self._lock:
            return self._timeline

    def switch_timeline(self, timeline: str) -> None:
        """Switch timelines, keeping adopted versions and dropping queued work."""
        with self._lock:
            if timeline != self._timeline:
                self._timeline = timeline
                self._calls.clear()
                self._versions.clear()
                self._copies.clear()

    def holds(self, fragment: int, version: int, digest: bytes) -> bool:
        """Whether the fragment's base has exactly these bits."""
        with self._lock:
            return self.ledger.version(fragment) == version and self._digests.get(fragment) == digest

    def receive(self, call: messages.Call) -> None:
        """Note any call, also one for others: it shows which fragments come next, and how soon."""
        with self._lock:
            self._forecast.receive(call)

    @property
    def round_spacing_s(self) -> float:
        """The time between the rounds that this worker's steps can make due."""
        with self._lock:
            if self.distant:
                return math.inf
            return self._forecast.spacing_s

    def call(self, call: messages.Call) -> Outgoing | None:
        """Answer a call at once from a copy, or leave it for the next step boundary (None)."""
        with self._lock:
            copy = self._copies.pop(call.fragment, None)
            loss = self._loss
        if copy is not None and copy.snapshot.base == call.base and self._send(call.fragment, copy):
            return self._outgoing(call.fragment, call.round, copy, loss)
        with self._lock:
            self._calls.append(call)
        return None

    def network_free(self, coming: int | None) -> None:
        """Mark the uplink as idle. `coming` is the fragment being downloaded."""
        with self._lock:
            self._free = True
            self._coming = coming

    def expect(self, version: NewVersion) -> None:
        """Prepare for a version that is about to be offered. Thread-safe."""
        if not isinstance(version.theta, PackedVersion):
            self.store.expect(version.fragment, version.theta, work_of(self._applied(version.fragment)[1]))
        elif self.packed is not None:
            self.packed.expect_packed(version.fragment, version.theta)

    def offer(self, version: NewVersion) -> None:
        """Queue a version for the next boundary, replacing an older one. Versions of past timelines are ignored."""
        with self._lock:
            if version.timeline != self._timeline:
                return
            waiting = self._versions.get(version.fragment)
            if waiting and isinstance(waiting.theta, PackedVersion) and isinstance(version.theta, PackedVersion):
                version = replace(version, theta=version.theta.after(waiting.theta))
            if waiting is None or waiting.version < version.version:
                self._versions[version.fragment] = version

    # --- the training thread ------------------------------------------------------------------------------

    @property
    def has_versions(self) -> bool:
        """Whether a version is queued for the next boundary."""
        with self._lock:
            return bool(self._versions)

    def awaited(self) -> list[int]:
        """List the fragments with a new version that is queued, or is likely to arrive before the next boundary."""
        with self._lock:
            known = {*self._versions, *self._copies, *self._pushes}
        return [
            fragment for fragment in range(len(self.ledger)) if fragment in known or not self.ledger.idle(fragment)
        ]

    def boundary(
        self, loss: float | None, send: Callable[[Outgoing | DeclinedCall], None], step_s: float = 0.0
    ) -> list[int]:
        """Adopt new versions, answer calls, and snapshot fragments due within `step_s`. Returns those changed."""
        with self._lock:
            calls = list(self._calls)
            versions = list(self._versions.values())
            self._adopting = dict(self._versions)
            self._calls.clear()
            self._versions.clear()
            self._loss = loss
        if self.distant:  # push before adopting, so that training continues from the global weights
            self._send_pushes({version.fragment for version in versions}, send, step_s)
        adopted = [fragment for version in versions for fragment in self._adopt(version)]
        with self._lock:
            self._adopting = {}
        for call in calls:
            answer = self._answer(call, loss)
            if answer is not None:
                send(answer)
        self._copy_due(step_s, missed=bool(calls))
        return adopted

    def _send_pushes(self, arrived: Collection[int], send: Callable[[Outgoing], None], step_s: float) -> None:
        """Queue every pushed update whose upload can start before the next boundary."""
        now = self._clock()
        with self._lock:
            free_at = now if self._free else self._free_at
        if free_at < now:
            return  # earlier uploads are overdue
        while free_at <= now + step_s and (fragment := self._next_push(arrived)) is not None:
            with self._lock:
                self._free = False
            send(self._push(fragment))
            free_at += self.upload_s or math.inf
        self._free_at = free_at

    def _next_push(self, arrived: Collection[int]) -> int | None:
        """Pick a fragment with at least half the largest unsent work, preferring one with a new version coming."""
        unsent = {fragment: self.ledger.unsent(fragment) for fragment in range(len(self.ledger))}
        most = max(unsent.values(), default=0)
        if not most:
            return None
        due = [fragment for fragment, tokens in unsent.items() if 2 * tokens >= most]
        return max(due, key=lambda f: (f in arrived, f == self._coming, unsent[f], -f))

    def _push(self, fragment: int) -> Outgoing:
        """Build a pushed update from the fragment's unsent work."""
        whole = self._whole_in_pushes(fragment)
        if whole:
            self.store.pushing(fragment)
        if self.packed is not None:
            encoded = self.packed.quantize(fragment, self._pushed(fragment))
        else:
            delta = self.store.delta(fragment)
            sent = work_of(self._pushed(fragment))
            if sent is not None:
                delta[: delta.size - whole] -= sent[: delta.size - whole]
            encoded = EncodedDelta(self._codec, delta, self._exact[fragment] if self._exact else 0)
        work = self.ledger.take_push(fragment)
        with self._lock:
            self._pushes.setdefault(fragment, []).append(encoded)
            digest = self._digests[fragment]
            loss = self._loss
        self.note("parcel", fragment, work.push, work.tokens, whole)
        return Outgoing(fragment, 0, self.timeline, digest, work, loss, encoded, needed_again=True)

    def _whole_in_pushes(self, fragment: int) -> int:
        """Count the trailing buffer elements, whose whole Δ is in every pushed update."""
        if self._exact and self.pushes_buffers:
            return self._exact[fragment]
        return 0

    def _pushed(self, fragment: int) -> list[EncodedDelta]:
        """List the pushed updates whose work is still in the parameters."""
        with self._lock:
            return list(self._pushes.get(fragment, ()))

    def _adopt(self, version: NewVersion) -> list[int]:
        """Apply a version, and return the changed fragments."""
        if self.holds(version.fragment, version.version, version.digest):
            return []  # read again after a gap: base and work stay
        held = self.ledger.version(version.fragment)
        kept = 0 <= held < version.version and self._carry(version)
        diverged = not kept and held >= 0 and self.store.recover(version.fragment)
        if not kept:
            self._load(version)
        self.note("adopted", version.fragment, version.digest, kept, self.ledger.applied(version.fragment))
        with self._lock:
            self.ledger.adopt(version.fragment, version.version, keep=kept)
            self._digests[version.fragment] = version.digest
            self._forget(version.fragment)
        # Other non-finite fragments would corrupt this one in the next step.
        return [version.fragment, *(self.recover() if diverged else [])]

    def _load(self, version: NewVersion) -> None:
        if isinstance(version.theta, PackedVersion):
            assert self.packed is not None
            self.packed.load_packed(version.fragment, version.theta)
        else:
            self.store.load(version.fragment, version.theta)

    def recover(self) -> list[int]:
        """Reset all fragments that the store finds unusable to their bases, and discard their unsent work."""
        fragments = [p for p in range(len(self.ledger)) if self.ledger.version(p) >= 0 and self.store.recover(p)]
        for fragment in fragments:
            self.ledger.restart(fragment)
            with self._lock:
                self._forget(fragment)
        self.non_finite = True
        self.note("recovered", fragments)
        return fragments

    def _forget(self, fragment: int) -> None:
        """Drop sent updates whose work is no longer in the parameters."""
        self._sent.pop(fragment, None)
        self._pushes.pop(fragment, None)

    def _carry(self, version: NewVersion) -> bool:
        """Adopt a version while keeping unmerged, unsent work. Returns False if it must overwrite instead."""
        fragment = version.fragment
        if self.ledger.refused(fragment):
            return False
        held = self.ledger.holds(fragment)
        applied = self._pushed(fragment)
        if applied:
            # Pushed buffers are newer than the version, so they must not be overwritten.
            if self._whole_in_pushes(fragment):
                unmerged = 1.0
            else:
                unmerged = self.ledger.left_by_pushes(fragment) / max(1, held)
        else:
            tokens, applied = self._applied(fragment)
            if tokens and not applied:
                return False  # the merged Δ is no longer kept
            unmerged = (held - tokens) / max(1, held)
        if isinstance(version.theta, PackedVersion):  # With int4, `rebase` never overwrites.
            assert self.packed is not None
            return self.packed.rebase_packed(fragment, version.theta, applied)
        return self._adoption.carry(self.store, fragment, version.theta, work_of(applied), unmerged)

    def _applied(self, fragment: int) -> tuple[int, list[EncodedDelta]]:
        """Return the tokens merged since the base, and their Δ if still kept. Verdicts arrive before versions."""
        tokens = self.ledger.applied(fragment)
        with self._lock:
            encoded = self._sent.get(fragment, {}).get(tokens) if tokens else None
        return tokens, [encoded] if encoded is not None else []

    def _send(self, fragment: int, copy: _Copy) -> bool:
        """Record a contribution as sent. Returns False if it is obsolete."""
        if not self.ledger.send(fragment, copy.snapshot):
            return False
        if self._adoption.keeps:
            with self._lock:
                sent = self._sent.setdefault(fragment, {})
                sent[copy.snapshot.tokens] = copy.encoded
                if len(sent) > ANSWERS_KEPT:
                    del sent[min(sent)]
        return True

    def _answer(self, call: messages.Call, loss: float | None) -> Outgoing | DeclinedCall | None:
        held = self.ledger.version(call.fragment)
        if held > call.base:
            return None  # that round is over
        if held < call.base:
            return DeclinedCall(call, f"holds version {held} of fragment {call.fragment}, asked for {call.base}")
        if self.ledger.has_pushes(call.fragment):
            return DeclinedCall(call, "its work was already pushed")
        if self.ledger.closed(call.fragment):
            return DeclinedCall(call, "its parameters were not finite, and its last contribution has no outcome yet")
        if self.ledger.holds(call.fragment) == 0:
            return DeclinedCall(call, "no tokens since the fragment was adopted")
        copy = self._copy(call.fragment)
        if not self._send(call.fragment, copy):
            return None  # an earlier contribution on this base was merged meanwhile
        return self._outgoing(call.fragment, call.round, copy, loss)

    def lost_to(self, state: records.RunView, timeline: str) -> str | None:
        """Return a reason if the run has lost this worker or rolled back past its state. Runs in the I/O thread.

        After None, call `switch_timeline` immediately, or versions of the old `timeline` would still be adopted.
        """
        if state.own is None:
            return "unknown to the run"
        name = state.head.timeline
        if name == timeline:
            return None
        with self._lock:  # withhold queued versions from the training thread
            self._versions.clear()
            adopting = dict(self._adopting)
        for fragment, record in enumerate(state.fragments):
            held = self.ledger.version(fragment)
            other_bits = held == record.version and not self.holds(fragment, held, record.theta.digest)
            coming = adopting.get(fragment)
            if coming is not None:
                other_bits |= coming.version == record.version and coming.digest != record.theta.digest
                held = max(held, coming.version)
            if other_bits or max([held, *self.ledger.waiting(fragment)]) > record.version:
                return f"a new timeline ({name}) lacks the base version of fragment {fragment}"
            for pushed in (False, True):
                outcomes = [v for v in state.own.outcomes if v.fragment == fragment and bool(v.parcel) == pushed]
                known = {(v.parcel or v.base, v.applied, v.tokens) for v in outcomes}
                oldest = min((number for number, *_ in known), default=0)  # numbers only rise, the newest are kept
                # An outcome may have been decided again, with a different token count.
                ours = self.ledger.known_outcomes(fragment, pushed=pushed)
                if any(outcome not in known and outcome[0] >= oldest for outcome in ours):
                    return f"a new timeline ({name}) lost an outcome of fragment {fragment}"
        return None

    def farewell(self) -> Iterator[Outgoing]:
        """Lazily yield a last contribution for each fragment that has tokens and nothing in flight."""
        for fragment in range(len(self.ledger)):
            last = self._last(fragment)
            if last is not None:
                with self._lock:
                    self._forget(fragment)
                yield last

    def _last(self, fragment: int) -> Outgoing | None:
        if self.distant or self.ledger.has_pushes(fragment):
            if not self.ledger.unsent(fragment):
                return None
            return self._push(fragment)
        if self.ledger.version(fragment) < 0 or not self.ledger.holds(fragment) or not self.ledger.idle(fragment):
            return None
        copy = self._copy(fragment)
        if not self._send(fragment, copy):
            return None
        return self._outgoing(fragment, 0, copy, self._loss)

    def _outgoing(self, fragment: int, round_number: int, copy: _Copy, loss: float | None) -> Outgoing:
        keeps = self._adoption.keeps
        return Outgoing(
            fragment, round_number, self.timeline, copy.base_digest, copy.snapshot, loss, copy.encoded, keeps
        )

    def _copy(self, fragment: int) -> _Copy:
        if self.packed is not None:
            encoded = self.packed.quantize(fragment)
        else:
            exact = self._exact[fragment] if self._exact else 0
            encoded = EncodedDelta(self._codec, self.store.snapshot(fragment), exact)
        copy = _Copy(self.ledger.snapshot(fragment), self._digests[fragment], encoded)
        self.note("copied", fragment, copy.base_digest, copy.snapshot.tokens)
        return copy

    def _is_current(self, fragment: int, copy: _Copy) -> bool:
        return (copy.snapshot, copy.base_digest) == (self.ledger.snapshot(fragment), self._digests[fragment])

    def _copy_due(self, step_s: float, *, missed: bool) -> None:
        with self._lock:
            self._forecast.boundary(missed=missed)
            if not self.distant:
                due = self._forecast.due(step_s, len(self.ledger))
            else:
                due = []
            # An idle worker passes many boundaries without a step, and its copies stay valid.
            self._copies = {f: copy for f, copy in self._copies.items() if f in due and self._is_current(f, copy)}
            due = [fragment for fragment in due if fragment not in self._copies]
        for fragment in due:
            if self.ledger.version(fragment) >= 0 and self.ledger.holds(fragment) > 0 and self.ledger.idle(fragment):
                copy = self._copy(fragment)
                with self._lock:
                    self._copies[fragment] = copy
