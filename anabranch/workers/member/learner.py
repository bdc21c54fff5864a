"""Where the training thread and the I/O thread of a worker meet.

The I/O side leaves calls and new versions here; the training side picks them up at its step boundaries and hands
back contributions (`outgoing.py`). Neither ever waits for the other.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from threading import Lock

from anabranch.merge.codecs import Codec
from anabranch.queue.protocol import messages, records
from anabranch.workers.member.adoption import Adoption, Float32, ParameterStore
from anabranch.workers.member.call_forecast import CallForecast
from anabranch.workers.member.ledger import Ledger, UnmergedWork
from anabranch.workers.member.outgoing import DeclinedCall, EncodedDelta, Outgoing, work_of

ANSWERS_KEPT = 4  # newest of those sent on one base, of which a merge may contain any; rounds may fail for long


@dataclass(frozen=True)
class NewVersion:
    """A fetched and verified version of one fragment."""

    fragment: int
    version: int
    digest: bytes
    theta: Float32  # [size], read-only
    timeline: str = ""


@dataclass(frozen=True)
class _Copy:
    """A Δ taken ahead of its call."""

    snapshot: UnmergedWork
    base_digest: bytes
    encoded: EncodedDelta


def _unnoted(what: str, *details: object) -> None:
    """Nobody keeps a diary."""


class Learner:
    """The parameters of one incarnation, its ledger, and what waits for the next step boundary.

    A worker whose steps are long, compared with the time between calls, would answer late, and what it trains
    meanwhile is lost when the merged fragment arrives. So at each boundary it copies the fragments that are likely to
    be called for before the next one, and the I/O thread answers from those copies.

    A distant worker, whose network is slower than rounds, is not called. It sends parcels instead: whenever its
    network is free, the newest work of one fragment.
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
        """`exact`: for each fragment, how many elements at its end are sent without rounding (buffers); none if it is
        empty."""
        self.store = store
        self.ledger = ledger
        self._adoption = adoption
        self._codec: Codec = codec
        self._clock = clock
        self._exact = exact
        self._lock = Lock()
        self._calls: deque[messages.Call] = deque()
        self._versions: dict[int, NewVersion] = {}  # newest per fragment
        self._adopting: dict[int, NewVersion] = {}  # those of them that a boundary has taken
        self._digests: dict[int, bytes] = {}
        self._copies: dict[int, _Copy] = {}
        self._sent: dict[int, dict[int, EncodedDelta]] = {}  # by fragment and tokens, on its base: for `keeps` only
        self._parcels: dict[int, list[EncodedDelta]] = {}  # by fragment, while their work is in the parameters
        self._free = True  # the network has nothing to send
        self._free_at = 0.0  # and if it has: until when, as far as can be foreseen
        self.upload_s = 0.0  # what a parcel takes; 0: not known
        self.distant = False  # as the run said last
        self._coming: int | None = None  # fragment whose newer version is on the network
        self._forecast = CallForecast(clock)
        self._loss: float | None = None
        self._timeline = ""
        self.spoilt = False  # parameters were not finite: what the optimizer keeps may not be either
        self.note: Callable[..., None] = _unnoted  # a diary's, if there is one

    # --- the I/O thread -----------------------------------------------------------------------------------

    @property
    def timeline(self) -> str:
        """The timeline of the versions that are held; "" before the first one."""
        with self._lock:
            return self._timeline

    def go_on_under(self, timeline: str) -> None:
        """Go on under a new timeline. Versions that are held stay; what waited for a step boundary is dropped."""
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

    def heard(self, call: messages.Call) -> None:
        """Note any call, also one for others: it shows which fragments come next, and how soon."""
        with self._lock:
            self._forecast.hear(call)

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
        """Nothing is left to send. `coming`: the fragment whose newer version is being fetched."""
        with self._lock:
            self._free, self._coming = True, coming

    def expect(self, version: NewVersion) -> None:
        """Get ready for a version that is about to be offered. In any thread."""
        self.store.expect(version.fragment, version.theta, self._applied(version.fragment)[1])

    def offer(self, version: NewVersion) -> None:
        """Leave a new version for the next boundary; an older one waiting there is replaced.

        One of a timeline that is over (its download took long) is not taken.
        """
        with self._lock:
            if version.timeline != self._timeline:
                return
            waiting = self._versions.get(version.fragment)
            if waiting is None or waiting.version < version.version:
                self._versions[version.fragment] = version

    # --- the training thread ------------------------------------------------------------------------------

    def boundary(
        self, loss: float | None, send: Callable[[Outgoing | DeclinedCall], None], step_s: float = 0.0
    ) -> list[int]:
        """At a step boundary: adopt what arrived, answer the calls, copy what falls due within `step_s`.

        `step_s`: how long until the next boundary. Returns the fragments that have other parameters now.
        """
        with self._lock:
            calls, versions = list(self._calls), list(self._versions.values())
            self._adopting = dict(self._versions)
            self._calls.clear()
            self._versions.clear()
            self._loss = loss
        if self.distant:  # before adopting: then training goes on from the model itself
            self._send_parcels({version.fragment for version in versions}, send, step_s)
        adopted = [fragment for version in versions for fragment in self._adopt(version)]
        with self._lock:
            self._adopting = {}
        for call in calls:
            answer = self._answer(call, loss)
            if answer is not None:
                send(answer)
        self._copy_due(step_s)
        return adopted

    def _send_parcels(self, arrived: Collection[int], send: Callable[[Outgoing], None], step_s: float) -> None:
        """Send as many parcels as begin to travel before the next boundary: there is nothing newer to send until
        then."""
        now = self._clock()
        with self._lock:
            free_at = now if self._free else self._free_at
        if free_at < now:
            return  # they take longer than expected
        while free_at <= now + step_s and (fragment := self._next_parcel(arrived)) is not None:
            with self._lock:
                self._free = False
            send(self._parcel(fragment))
            free_at += self.upload_s or math.inf
        self._free_at = free_at

    def _next_parcel(self, arrived: Collection[int]) -> int | None:
        """The fragment with the most work that was not sent, or of those with half as much at least the one whose
        newer version has `arrived`, or is on its way."""
        unsent = {fragment: self.ledger.unsent(fragment) for fragment in range(len(self.ledger))}
        if not (most := max(unsent.values(), default=0)):
            return None
        due = [fragment for fragment, tokens in unsent.items() if 2 * tokens >= most]
        return max(due, key=lambda f: (f in arrived, f == self._coming, unsent[f], -f))

    def _parcel(self, fragment: int) -> Outgoing:
        """All work on a fragment that no parcel has."""
        delta = self.store.delta(fragment)
        if (sent := self._work_sent(fragment)) is not None:
            delta -= sent
        encoded = EncodedDelta(self._codec, delta, self._exact[fragment] if self._exact else 0)
        work = self.ledger.take_parcel(fragment)
        with self._lock:
            self._parcels.setdefault(fragment, []).append(encoded)
            digest, loss = self._digests[fragment], self._loss
        self.note("parcel", fragment, work.parcel, work.tokens)
        return Outgoing(fragment, 0, self.timeline, digest, work, loss, encoded, needed_again=True)

    def _work_sent(self, fragment: int) -> Float32 | None:
        """The Δ, as sent, of the parcels whose work is in the parameters; None if there is none."""
        with self._lock:
            parcels = list(self._parcels.get(fragment, ()))
        return work_of(parcels)

    def _adopt(self, version: NewVersion) -> list[int]:
        """Fragments that have other parameters now."""
        if self.holds(version.fragment, version.version, version.digest):
            return []  # read again after a gap: base and work stay
        held = self.ledger.version(version.fragment)
        kept = 0 <= held < version.version and self._carry(version)
        diverged = not kept and held >= 0 and self.store.recover(version.fragment)
        if not kept:
            self.store.load(version.fragment, version.theta)
        self.note("adopted", version.fragment, version.digest, kept, self.ledger.applied(version.fragment))
        with self._lock:
            self.ledger.adopt(version.fragment, version.version, keep=kept)
            self._digests[version.fragment] = version.digest
            self._forget(version.fragment)
        return [version.fragment, *(self._recover() if diverged else [])]

    def _recover(self) -> list[int]:
        """Go back to the bases, because a fragment was not finite: the others are not either, or soon would be, and
        the next step would spoil what was just adopted. What was trained since the base is lost."""
        fragments = [p for p in range(len(self.ledger)) if self.ledger.version(p) >= 0 and self.store.recover(p)]
        for fragment in fragments:
            self.ledger.restart(fragment)
            with self._lock:
                self._forget(fragment)
        self.spoilt = True
        self.note("recovered", fragments)
        return fragments

    def _forget(self, fragment: int) -> None:
        """What was sent is no longer in the parameters."""
        self._sent.pop(fragment, None)
        self._parcels.pop(fragment, None)

    def _carry(self, version: NewVersion) -> bool:
        """Adopt a version and keep what was not merged, or is not on its way, if the policy does that."""
        fragment = version.fragment
        if self.ledger.refused(fragment):
            return False
        held = self.ledger.holds(fragment)
        if (sent := self._work_sent(fragment)) is not None:
            left = self.ledger.left_by_parcels(fragment)
            return self._adoption.carry(self.store, fragment, version.theta, sent, left / max(1, held))
        tokens, applied = self._applied(fragment)
        if tokens and applied is None:
            return False  # what the version contains of us is not known any more
        return self._adoption.carry(self.store, fragment, version.theta, applied, (held - tokens) / max(1, held))

    def _applied(self, fragment: int) -> tuple[int, Float32 | None]:
        """Tokens of ours that were merged since the base, and their Δ as sent, if it is still known. (The verdict on
        our contribution is read before the version that contains it is fetched.)"""
        tokens = self.ledger.applied(fragment)
        with self._lock:
            encoded = self._sent.get(fragment, {}).get(tokens) if tokens else None
        return tokens, encoded.as_sent() if encoded is not None else None

    def _send(self, fragment: int, copy: _Copy) -> bool:
        """Note a contribution; False if it is of no use any more."""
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
        if self.ledger.has_parcels(call.fragment):
            return DeclinedCall(call, "its work was sent by itself")
        if self.ledger.closed(call.fragment):
            return DeclinedCall(call, "its parameters were not finite, and what it had sent has no outcome yet")
        if self.ledger.holds(call.fragment) == 0:
            return DeclinedCall(call, "no tokens since the fragment was adopted")
        copy = self._copy(call.fragment)
        if not self._send(call.fragment, copy):
            return None  # an earlier contribution on this base was merged meanwhile
        return self._outgoing(call.fragment, call.round, copy, loss)

    def lost_to(self, state: records.RunView, timeline: str) -> str | None:
        """Why our work cannot go on, None if it can: the run in `state` does not know us, or went back to before what
        we have seen. `timeline`: the one followed so far. If it can, `go_on_under` has to follow at once: until then
        versions of that one would be adopted. Called in the I/O thread."""
        if state.own is None:
            return "unknown to the run"
        name = state.head.timeline
        if name == timeline:
            return None
        with self._lock:  # what the training thread has not taken by now it never gets
            self._versions.clear()
            adopting = dict(self._adopting)
        for fragment, record in enumerate(state.fragments):
            held = self.ledger.version(fragment)
            other_bits = held == record.version and not self.holds(fragment, held, record.theta.digest)
            if (coming := adopting.get(fragment)) is not None:
                other_bits |= coming.version == record.version and coming.digest != record.theta.digest
                held = max(held, coming.version)
            if other_bits or max([held, *self.ledger.waiting(fragment)]) > record.version:
                return f"a new timeline ({name}) does not have what fragment {fragment} is based on"
            for parcel in (False, True):
                outcomes = [v for v in state.own.outcomes if v.fragment == fragment and bool(v.parcel) == parcel]
                known = {(v.parcel or v.base, v.applied, v.tokens) for v in outcomes}
                oldest = min((number for number, *_ in known), default=0)  # numbers only rise, the newest are kept
                # One may have come out again in the meantime, with other tokens.
                if any(told not in known and told[0] >= oldest for told in self.ledger.told(fragment, parcel=parcel)):
                    return f"a new timeline ({name}) lost an outcome of fragment {fragment}"
        return None

    def farewell(self) -> Iterator[Outgoing]:
        """Leaving: a last contribution for each fragment that has tokens and none in flight. Each is made when it is
        asked for; nothing is adopted any more."""
        for fragment in range(len(self.ledger)):
            if (last := self._last(fragment)) is not None:
                with self._lock:
                    self._forget(fragment)
                yield last

    def _last(self, fragment: int) -> Outgoing | None:
        if self.distant or self.ledger.has_parcels(fragment):
            return self._parcel(fragment) if self.ledger.unsent(fragment) else None
        if self.ledger.version(fragment) < 0 or not self.ledger.holds(fragment) or not self.ledger.idle(fragment):
            return None
        copy = self._copy(fragment)
        return self._outgoing(fragment, 0, copy, self._loss) if self._send(fragment, copy) else None

    def _outgoing(self, fragment: int, round_number: int, copy: _Copy, loss: float | None) -> Outgoing:
        keeps = self._adoption.keeps
        return Outgoing(
            fragment, round_number, self.timeline, copy.base_digest, copy.snapshot, loss, copy.encoded, keeps
        )

    def _copy(self, fragment: int) -> _Copy:
        exact = self._exact[fragment] if self._exact else 0
        encoded = EncodedDelta(self._codec, self.store.snapshot(fragment), exact)
        copy = _Copy(self.ledger.snapshot(fragment), self._digests[fragment], encoded)
        self.note("copied", fragment, copy.base_digest, copy.snapshot.tokens)
        return copy

    def _copy_due(self, step_s: float) -> None:
        with self._lock:
            self._copies.clear()  # those of the boundary before are stale
            due = self._forecast.due(step_s, len(self.ledger)) if not self.distant else []
        for fragment in due:
            if self.ledger.version(fragment) >= 0 and self.ledger.holds(fragment) > 0:
                copy = self._copy(fragment)
                with self._lock:
                    self._copies[fragment] = copy
