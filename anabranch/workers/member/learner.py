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
from anabranch.merge.fragments import Fragment
from anabranch.queue.protocol import messages, records
from anabranch.workers.member.updates.call_forecast import CallForecast
from anabranch.workers.member.updates.ledger import Ledger, UnmergedWork
from anabranch.workers.member.updates.outgoing import DeclinedCall, EncodedDelta, Outgoing, work_of
from anabranch.workers.member.updates.packed import PackedParameters, PackedVersion
from anabranch.workers.member.versions.adoption import Adoption, Float32, ParameterStore, Rebase

ANSWERS_KEPT = 4  # answers kept per base, since a merge may include any of them and rounds may keep failing


@dataclass(frozen=True)
class NewVersion:
    """A downloaded and verified version of one fragment of the global model."""

    fragment: int
    version: int
    digest: bytes
    theta: Float32 | PackedVersion  # [size], read-only; packed only for a learner with a `packed` store
    timeline: str = ""


@dataclass(frozen=True)
class _PreparedUpdate:
    """A fragment's update (Δ), encoded before the synchronizer has asked for it."""

    work: UnmergedWork
    base_digest: bytes
    encoded: EncodedDelta


def _no_trace(what: str, *details: object) -> None:
    """Discard a trace entry."""


class Learner:
    """Applies new global weights to a worker's parameters, and turns their local changes into contributions.

    The I/O thread only queues work. It calls `receive` for every call of the run, and then `call` if that addresses
    this worker. For each downloaded version, it calls `expect` and then `offer`.

    The training thread does that work in `boundary`, between two steps. It adopts the queued versions, answers the
    queued calls, and prepares updates for the calls that it expects. When it leaves, it calls `farewell`.

    Prepared updates help a worker with long steps, which would otherwise answer late and lose its work meanwhile:
    `call` answers from one at once, in the I/O thread.

    A worker in push mode (`distant`) has a link slower than the rounds and is not called. Whenever its link is idle,
    it pushes one fragment's new work.
    """

    def __init__(
        self,
        store: ParameterStore,
        adoption: Adoption,
        ledger: Ledger,
        codec: Codec,
        clock: Callable[[], float] = time.monotonic,
        fragments: Sequence[Fragment] = (),
    ) -> None:
        """Without `fragments`, all elements are quantized."""
        self.store = store
        self.packed: PackedParameters | None = None  # the store, if it quantizes and adopts on its device
        if codec == "int4" and isinstance(adoption, Rebase) and isinstance(store, PackedParameters) and store.packs:
            self.packed = store
        self.ledger = ledger
        self.has_sent_last = False
        self._adoption = adoption
        self._codec: Codec = codec
        self._clock = clock
        self._fragments = fragments
        self._lock = Lock()
        self._calls: deque[messages.Call] = deque()
        self._versions: dict[int, NewVersion] = {}  # newest per fragment
        self._adopting: dict[int, NewVersion] = {}  # versions that the current boundary is applying
        self._digests: dict[int, bytes] = {}
        self._prepared: dict[int, _PreparedUpdate] = {}
        self._sent: dict[int, dict[int, EncodedDelta]] = {}  # by fragment and tokens, on its base: for `keeps` only
        self._pushes: dict[int, list[EncodedDelta]] = {}  # by fragment, while their work is in the parameters
        self._is_uplink_idle = True  # the uplink is idle
        self._uplink_idle_at = 0.0  # otherwise, when it is expected to be
        self.upload_s = 0.0  # upload time of a pushed update; 0 if unknown
        self.distant = False  # push mode, as set by the latest call
        self.is_awaited = False  # whether a round waits for the end of its step
        self._downloading: int | None = None  # fragment being downloaded
        self._forecast = CallForecast(clock)
        self._loss: float | None = None
        self._timeline = ""
        self.non_finite = False  # parameters were non-finite, so the optimizer state may be too
        self.note: Callable[..., None] = _no_trace  # writes to the training trace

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
                self._prepared.clear()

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
        """Answer a call at once from a prepared update, or leave it for the next step boundary (None)."""
        with self._lock:
            prepared = self._prepared.pop(call.fragment, None)
            loss = self._loss
        if prepared is not None and prepared.work.base == call.base and self._record_sent(call.fragment, prepared):
            return self._outgoing(call.fragment, call.round, prepared, loss)
        with self._lock:
            self._calls.append(call)
        return None

    def network_free(self, downloading: int | None) -> None:
        """Mark the uplink as idle. `downloading` is the fragment being downloaded."""
        with self._lock:
            self._is_uplink_idle = True
            self._downloading = downloading

    def expect(self, version: NewVersion) -> None:
        """Prepare for a version that is about to be offered. Thread-safe."""
        if not isinstance(version.theta, PackedVersion):
            _, merged = self._merged_work(version.fragment)
            self.store.expect(version.fragment, version.theta, work_of(merged))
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

    def lost_to(self, state: records.RunView, timeline: str) -> str | None:
        """Return a reason if the run has lost this worker or rolled back past its state.

        After None, call `switch_timeline` immediately, or versions of the old `timeline` would still be adopted.
        """
        if state.own is None:
            return "unknown to the run"
        new_timeline = state.head.timeline
        if new_timeline == timeline:
            return None
        with self._lock:  # The training thread must not get the queued versions.
            self._versions.clear()
            adopting = dict(self._adopting)
        for fragment, record in enumerate(state.fragments):
            if self._lacks_base(fragment, record, adopting.get(fragment)):
                return f"a new timeline ({new_timeline}) lacks the base version of fragment {fragment}"
            for pushed in (False, True):
                if self._lacks_outcome(fragment, state.own.outcomes, pushed=pushed):
                    return f"a new timeline ({new_timeline}) lost an outcome of fragment {fragment}"
        return None

    def _lacks_base(self, fragment: int, record: records.FragmentRecord, adopting: NewVersion | None) -> bool:
        """Whether the run's version is older than one that this worker builds on, or has other bits."""
        held = self.ledger.version(fragment)
        has_other_bits = held == record.version and not self.holds(fragment, held, record.theta.digest)
        if adopting is not None:
            if adopting.version == record.version and adopting.digest != record.theta.digest:
                has_other_bits = True
            held = max(held, adopting.version)
        return has_other_bits or max([held, *self.ledger.unsettled_bases(fragment)]) > record.version

    def _lacks_outcome(self, fragment: int, verdicts: Sequence[messages.Verdict], *, pushed: bool) -> bool:
        """Whether the run has forgotten an outcome that this worker knows, or has decided it differently."""
        relevant = [v for v in verdicts if v.fragment == fragment and bool(v.push_number) == pushed]
        known = {(v.push_number or v.base, v.applied, v.tokens) for v in relevant}
        oldest = min((number for number, *_ in known), default=0)  # Numbers only rise, and the newest are kept.
        ours = self.ledger.known_outcomes(fragment, pushed=pushed)
        return any(outcome not in known and outcome[0] >= oldest for outcome in ours)

    # --- the training thread ------------------------------------------------------------------------------

    @property
    def has_versions(self) -> bool:
        """Whether a version is queued for the next boundary."""
        with self._lock:
            return bool(self._versions)

    def awaited(self) -> list[int]:
        """List the fragments with a new version that is queued, or is likely to arrive before the next boundary."""
        with self._lock:
            known = {*self._versions, *self._prepared, *self._pushes}
        return [
            fragment
            for fragment in range(len(self.ledger))
            if fragment in known or not self.ledger.nothing_sent(fragment)
        ]

    def boundary(
        self, loss: float | None, send: Callable[[Outgoing | DeclinedCall], None], step_s: float = 0.0
    ) -> list[int]:
        """Adopt new versions, answer calls, and prepare those due within `step_s`. Returns those changed."""
        with self._lock:
            calls = list(self._calls)
            versions = list(self._versions.values())
            self._adopting = dict(self._versions)
            self._calls.clear()
            self._versions.clear()
            self._loss = loss
        if self.distant:  # push before adopting, so that training continues from the global weights
            self._send_pushes({version.fragment for version in versions}, send, step_s)
        adopted = []
        for version in versions:
            adopted += self._adopt(version)
        with self._lock:
            self._adopting = {}
        for call in calls:
            answer = self._answer(call, loss)
            if answer is not None:
                send(answer)
        self._prepare_due_fragments(step_s, missed=bool(calls))
        return adopted

    def _send_pushes(self, arrived: Collection[int], send: Callable[[Outgoing], None], step_s: float) -> None:
        """Queue every pushed update whose upload can start before the next boundary."""
        now = self._clock()
        with self._lock:
            free_at = now if self._is_uplink_idle else self._uplink_idle_at
        if free_at < now:
            return  # earlier uploads are overdue
        while free_at <= now + step_s:
            fragment = self._next_push(arrived)
            if fragment is None:
                break
            with self._lock:
                self._is_uplink_idle = False
            send(self._push(fragment))
            free_at += self.upload_s or math.inf
        self._uplink_idle_at = free_at

    def _next_push(self, arrived: Collection[int]) -> int | None:
        """Pick a fragment with at least half the largest unsent work, preferring one with a new version coming."""
        unsent = {fragment: self.ledger.pushable_tokens(fragment) for fragment in range(len(self.ledger))}
        most = max(unsent.values(), default=0)
        if not most:
            return None
        due = [fragment for fragment, tokens in unsent.items() if 2 * tokens >= most]
        return max(due, key=lambda f: (f in arrived, f == self._downloading, unsent[f], -f))

    def _push(self, fragment: int) -> Outgoing:
        """Build a pushed update from the fragment's unsent work."""
        buffer_elements = self._buffers_in_pushes(fragment)
        if buffer_elements:
            self.store.pushing(fragment)
        if self.packed is not None:
            encoded = self.packed.quantize(fragment, self._pushed(fragment))
        else:
            delta = self.store.delta(fragment)
            sent = work_of(self._pushed(fragment))
            if sent is not None:
                end = delta.size - buffer_elements
                delta[:end] -= sent[:end]
            encoded = EncodedDelta(self._codec, delta, self._shape(fragment).exact)
        work = self.ledger.take_push(fragment)
        with self._lock:
            self._pushes.setdefault(fragment, []).append(encoded)
            digest = self._digests[fragment]
            loss = self._loss
        self.note("parcel", fragment, work.push, work.tokens, buffer_elements)
        return replace(self._outgoing(fragment, 0, _PreparedUpdate(work, digest, encoded), loss), needed_again=True)

    def _shape(self, fragment: int) -> Fragment:
        if not self._fragments:
            return Fragment(fragment, ())
        return self._fragments[fragment]

    def _buffers_in_pushes(self, fragment: int) -> int:
        """Count the trailing elements whose whole Δ is in every pushed update, and not only its new part."""
        return self._shape(fragment).buffer_size

    def _pushed(self, fragment: int) -> list[EncodedDelta]:
        """List the pushed updates whose work is still in the parameters."""
        with self._lock:
            return list(self._pushes.get(fragment, ()))

    def _adopt(self, version: NewVersion) -> list[int]:
        """Apply a version, and return the changed fragments."""
        if self.holds(version.fragment, version.version, version.digest):
            return []  # read again after a gap: base and work stay
        held = self.ledger.version(version.fragment)
        kept = 0 <= held < version.version and self._adopt_keeping_work(version)
        diverged = not kept and held >= 0 and self.store.recover(version.fragment)
        if not kept:
            self._load(version)
        self.note("adopted", version.fragment, version.digest, kept, self.ledger.merged_tokens(version.fragment))
        with self._lock:
            self.ledger.adopt(version.fragment, version.version, keep=kept)
            self._digests[version.fragment] = version.digest
            self._forget_sent(version.fragment)
        if diverged:  # Other non-finite fragments would corrupt this one in the next step.
            return [version.fragment, *self.recover()]
        return [version.fragment]

    def _load(self, version: NewVersion) -> None:
        if isinstance(version.theta, PackedVersion):
            assert self.packed is not None
            self.packed.load_packed(version.fragment, version.theta)
        else:
            self.store.load(version.fragment, version.theta)

    def recover(self) -> list[int]:
        """Reset all fragments that the store finds unusable to their bases, and discard their unsent work."""
        fragments = []
        for fragment in range(len(self.ledger)):
            if self.ledger.version(fragment) >= 0 and self.store.recover(fragment):
                fragments.append(fragment)
        for fragment in fragments:
            self.ledger.restart(fragment)
            with self._lock:
                self._forget_sent(fragment)
        self.non_finite = True
        self.note("recovered", fragments)
        return fragments

    def _forget_sent(self, fragment: int) -> None:
        """Drop sent updates whose work is no longer in the parameters."""
        self._sent.pop(fragment, None)
        self._pushes.pop(fragment, None)

    def _adopt_keeping_work(self, version: NewVersion) -> bool:
        """Adopt a version while keeping unmerged, unsent work. Returns False if it must overwrite instead."""
        fragment = version.fragment
        if self.ledger.was_refused(fragment):
            return False
        held = self.ledger.tokens_since_base(fragment)
        if not held and self._shape(fragment).buffers:  # A spare's forward passes are not training.
            self.store.prefer_global_buffers(fragment)
        applied = self._pushed(fragment)
        if applied:
            # Pushed buffers are newer than the version, so they must not be overwritten.
            if self._buffers_in_pushes(fragment):
                unmerged = 1.0
            else:
                unmerged = self.ledger.unpushed_tokens(fragment) / max(1, held)
        else:
            tokens, applied = self._merged_work(fragment)
            if tokens and not applied:
                return False  # the merged Δ is no longer kept
            unmerged = (held - tokens) / max(1, held)
        if isinstance(version.theta, PackedVersion):  # With int4, `rebase` never overwrites.
            assert self.packed is not None
            return self.packed.rebase_packed(fragment, version.theta, applied)
        return self._adoption.carry(self.store, fragment, version.theta, work_of(applied), unmerged)

    def _merged_work(self, fragment: int) -> tuple[int, list[EncodedDelta]]:
        """Return the tokens merged since the base, and their Δ if still kept. Verdicts arrive before versions."""
        tokens = self.ledger.merged_tokens(fragment)
        with self._lock:
            encoded = self._sent.get(fragment, {}).get(tokens)
        if not tokens or encoded is None:
            return tokens, []
        return tokens, [encoded]

    def _record_sent(self, fragment: int, prepared: _PreparedUpdate) -> bool:
        """Record a contribution as sent. Returns False if it is obsolete."""
        if not self.ledger.send(fragment, prepared.work):
            return False
        if self._adoption.keeps:
            with self._lock:
                sent = self._sent.setdefault(fragment, {})
                sent[prepared.work.tokens] = prepared.encoded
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
        if self.ledger.is_closed(call.fragment):
            return DeclinedCall(call, "its parameters were not finite, and its last contribution has no outcome yet")
        if self.ledger.tokens_since_base(call.fragment) == 0:
            return DeclinedCall(call, "no tokens since the fragment was adopted")
        prepared = self._prepare_update(call.fragment)
        if not self._record_sent(call.fragment, prepared):
            return None  # an earlier contribution on this base was merged meanwhile
        return self._outgoing(call.fragment, call.round, prepared, loss)

    def farewell(self) -> Iterator[Outgoing]:
        """Lazily yield a last contribution for each fragment that has tokens and nothing in flight."""
        self.has_sent_last = True
        for fragment in range(len(self.ledger)):
            last = self._last_contribution(fragment)
            if last is not None:
                with self._lock:
                    self._forget_sent(fragment)
                yield last

    def _last_contribution(self, fragment: int) -> Outgoing | None:
        if self.distant or self.ledger.has_pushes(fragment):
            if not self.ledger.pushable_tokens(fragment):
                return None
            return self._push(fragment)
        if not self._has_unsent_answer(fragment):
            return None
        prepared = self._prepare_update(fragment)
        if not self._record_sent(fragment, prepared):
            return None
        return self._outgoing(fragment, 0, prepared, self._loss)

    def _outgoing(self, fragment: int, round_number: int, prepared: _PreparedUpdate, loss: float | None) -> Outgoing:
        shape = self._shape(fragment)
        return Outgoing(
            fragment,
            round_number,
            self.timeline,
            prepared.base_digest,
            prepared.work,
            loss,
            prepared.encoded,
            needed_again=self._adoption.keeps,
            exact_weights=shape.weights - shape.rounded,
        )

    def _prepare_update(self, fragment: int) -> _PreparedUpdate:
        if self.packed is not None:
            encoded = self.packed.quantize(fragment)
        else:
            encoded = EncodedDelta(self._codec, self.store.copy_delta(fragment), self._shape(fragment).exact)
        prepared = _PreparedUpdate(self.ledger.unmerged_work(fragment), self._digests[fragment], encoded)
        self.note("copied", fragment, prepared.base_digest, prepared.work.tokens)
        return prepared

    def _is_current(self, fragment: int, prepared: _PreparedUpdate) -> bool:
        return (prepared.work, prepared.base_digest) == (self.ledger.unmerged_work(fragment), self._digests[fragment])

    def _prepare_due_fragments(self, step_s: float, *, missed: bool) -> None:
        """Prepare updates for the calls expected within `step_s`. `missed` is true if a call has found none."""
        ledger = self.ledger
        with self._lock:
            self._forecast.boundary(missed=missed)
            if self.distant:
                due = []
            else:
                due = self._forecast.due(step_s, len(ledger), is_awaited=self.is_awaited)
            # An idle worker passes many boundaries without a step, and its prepared updates stay valid.
            self._prepared = {
                fragment: prepared
                for fragment, prepared in self._prepared.items()
                if fragment in due and self._is_current(fragment, prepared)
            }
            due = [fragment for fragment in due if fragment not in self._prepared]
        for fragment in due:
            if self._has_unsent_answer(fragment):
                prepared = self._prepare_update(fragment)
                with self._lock:
                    self._prepared[fragment] = prepared

    def _has_unsent_answer(self, fragment: int) -> bool:
        """Whether the fragment has a base and work on it, of which nothing was sent yet."""
        ledger = self.ledger
        return (
            ledger.version(fragment) >= 0 and ledger.tokens_since_base(fragment) > 0 and ledger.nothing_sent(fragment)
        )
