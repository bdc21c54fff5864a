"""The worker's token ledger, with one account per fragment, and its progress through leased data.

Every token trains all fragments, so `processed` is shared, but outcomes are per fragment. Tokens are `pending` while
in the parameters or in flight, and `discarded` if overwritten before being sent. Both threads update the ledger; one
lock keeps each report consistent with its broadcast number.

On one base, work is sent either as an answer to a call (cumulative) or as pushed updates (`pushes`, incremental).
The next adoption subtracts pushed work from the parameters, since it returns through the global model.

A data position is *settled* once it precedes every pending token, so that losing this worker cannot lose it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from threading import Lock
from typing import Any, NamedTuple

from anabranch.queue.protocol.messages import OUTCOMES_KEPT, Figures, Lease, Outcome, RangeProgress, Verdict


class _Sent(NamedTuple):
    """The tokens of a contribution that still awaits its outcome, although its base was overwritten."""

    first: int  # tokens processed before this contribution
    tokens: int


@dataclass
class _PushedUpdate:
    first: int  # tokens processed before this update
    tokens: int
    steps: int
    base: int
    is_in_parameters: bool = True  # its work is in the parameters, and not in their base
    has_outcome: bool = False


@dataclass
class _FragmentAccount:
    """A worker's token account for one fragment: its base version, the work on it, and pending contributions."""

    version: int = -1  # adopted; -1: none
    tokens: int = 0  # whose effect is in the parameters and not in the base
    steps: int = 0
    sent: int = 0  # tokens of the newest contribution on this version, 0: none
    steps_sent: dict[int, int] = field(default_factory=dict)  # tokens: steps, of each contribution on this version
    settled: int | None = None  # tokens credited to that contribution; None until its outcome
    applied: bool = False  # whether it was merged
    closed: bool = False  # nothing more is sent on this version
    restarted: int = -1  # tokens processed when the parameters went back to this version; -1: they did not
    discarded: int = 0
    in_flight: dict[int, _Sent] = field(default_factory=dict)  # by superseded base
    pushes: dict[int, _PushedUpdate] = field(default_factory=dict)  # by number
    last_push: int = 0  # number of the last pushed update
    answer_outcomes: deque[Outcome] = field(default_factory=lambda: deque(maxlen=OUTCOMES_KEPT))
    push_outcomes: deque[Outcome] = field(default_factory=lambda: deque(maxlen=OUTCOMES_KEPT))

    @property
    def pushed_tokens(self) -> int:
        """The tokens whose work is in the parameters and was already pushed."""
        return sum(push.tokens for push in self.pushes.values() if push.is_in_parameters)

    @property
    def unpushed(self) -> int:
        """The tokens whose work is in the parameters and was not pushed yet."""
        return self.tokens - self.pushed_tokens

    @property
    def pushed_steps(self) -> int:
        return sum(push.steps for push in self.pushes.values() if push.is_in_parameters)

    @property
    def awaits_outcome(self) -> bool:
        """Whether a contribution on this version was sent and has no outcome yet."""
        return self.sent > 0 and self.settled is None

    @property
    def kept(self) -> int:
        """Tokens that survive an overwrite because they were sent or credited."""
        if self.settled is None:
            return self.pushed_tokens + self.sent
        return self.pushed_tokens + self.settled

    @property
    def unsettled(self) -> list[_PushedUpdate]:
        return [push for push in self.pushes.values() if not push.has_outcome]

    @property
    def pending(self) -> int:
        """Tokens without an outcome: in the parameters, or in flight on any base."""
        answers = sum(sent.tokens for sent in self.in_flight.values())
        pushes = sum(push.tokens for push in self.unsettled)
        return self.unpushed - (self.settled or 0) + answers + pushes

    def oldest_pending(self, processed: int) -> int:
        """How many tokens were processed before the oldest one that is pending here."""
        waiting = [sent.first for sent in self.in_flight.values() if sent.tokens]
        waiting += [push.first for push in self.unsettled]
        return min([*waiting, processed - self.tokens + self.pushed_tokens + (self.settled or 0)])

    def rebase(self, version: int) -> None:
        """Record a new base, keeping unmerged work."""
        if self.awaits_outcome:
            self.in_flight[self.version] = _Sent(0, 0)  # its tokens stay pending here, not there
        self.steps = max(0, self.steps - self.steps_sent.get(self.settled or 0, 0) - self.pushed_steps)
        self.tokens -= self.pushed_tokens + (self.settled or 0)
        self._begin(version)

    def overwrite(self, version: int, processed: int) -> int:
        """Note a new base that replaces all of the parameters. Returns the tokens discarded."""
        if self.awaits_outcome:
            self.in_flight[self.version] = _Sent(processed - self.tokens, self.sent)
        discarded = self.tokens - self.kept
        self.discarded += discarded
        self.tokens = 0
        self.steps = 0
        self._begin(version)
        return discarded

    def restart(self, processed: int) -> None:
        """Go back to the same base. A contribution on it keeps its outcome, so no other can be sent on it."""
        closed = self.closed or self.sent > 0
        self.overwrite(self.version, processed)
        self.closed = closed
        self.restarted = processed

    def _begin(self, version: int) -> None:
        self.version = version
        self.sent = 0
        self.settled = None
        self.applied = False
        self.closed = False
        self.restarted = -1
        self.steps_sent.clear()
        self.pushes = {number: push for number, push in self.pushes.items() if not push.has_outcome}
        for push in self.pushes.values():
            push.is_in_parameters = False


@dataclass
class _Lease:
    """A worker's progress through a leased range of the dataset. Positions count from the range's own start."""

    start: int
    stop: int
    delivered: int  # positions below were handed to the training loop
    stepped: int  # and below this one trained on
    settled: int
    marks: deque[tuple[int, int]] = field(default_factory=deque)  # tokens processed, position: after each step


@dataclass(frozen=True)
class UnmergedWork:
    """A contribution's metadata, captured together with its Δ."""

    base: int
    tokens: int
    steps: int
    figures: Figures
    push: int = 0  # sequence number of a pushed update; 0 for an answer
    boost: float = 1.0  # mean factor on the learning rate of its steps


class Ledger:
    """Accounts for every trained token, so that the run can tell what was merged, is pending or was lost.

    Both threads may call any method. A fragment's tokens pass through them in this order:

    1. `step` counts them, after each inner step.
    2. `unmerged_work` describes them when Δ is copied, and `send` marks them as in flight. In push mode, `take_push`
       does both.
    3. `record_outcome` notes the run's verdict, which arrives before the version that it led to.
    4. `adopt` moves to that version, and keeps or discards the tokens that it does not include.

    Data ranges come in by `lease`, and go to the training loop by `deliver`. Heartbeats carry the `report`.
    """

    def __init__(self, fragments: int) -> None:
        self._lock = Lock()
        self._accounts = [_FragmentAccount() for _ in range(fragments)]
        self._leases: dict[int, _Lease] = {}
        self._leased = 0  # number of the newest lease that was taken
        self.processed = 0
        self.steps = 0
        self.merged = [0] * fragments  # tokens of each that became part of the global model
        self._read = 0
        self._boosts = [(0, 1.0)]  # the step count from which each factor applies

    def __len__(self) -> int:
        return len(self._accounts)

    # --- the training thread ------------------------------------------------------------------------------

    def step(self, tokens: int) -> None:
        """Count an inner step on `tokens` tokens. All data that was delivered before belongs to it."""
        with self._lock:
            self.processed += tokens
            self.steps += 1
            for account in self._accounts:
                account.tokens += tokens
                account.steps += 1
            self._mark_delivered()

    def boost(self, factor: float) -> None:
        """Note the factor on the learning rate of the steps from now on."""
        with self._lock:
            if factor != self._boosts[-1][1]:
                oldest = self.steps - max(account.steps for account in self._accounts)
                while len(self._boosts) > 1 and self._boosts[1][0] <= oldest:
                    del self._boosts[0]
                self._boosts.append((self.steps, factor))

    def _mean_boost(self, steps: int) -> float:
        """Average over the last `steps` steps, which are always those of a Δ."""
        first = self.steps - steps
        end = self.steps
        excess = 0.0
        for since, factor in reversed(self._boosts):
            excess += (factor - 1) * max(0, end - max(since, first))
            end = since
        return 1 + excess / max(1, steps)

    def pass_over(self) -> None:
        """Count delivered data that no step will follow, as after a skipped step, so that its range can end."""
        with self._lock:
            self._mark_delivered()

    def _mark_delivered(self) -> None:
        for lease in self._leases.values():
            if lease.delivered > lease.stepped:
                lease.stepped = lease.delivered
                lease.marks.append((self.processed, lease.delivered))

    def deliver(self, lease: int, position: int) -> bool:
        """Note that the data of a lease up to `position` goes to the training loop; False if it is no longer ours."""
        with self._lock:
            held = self._leases.get(lease)
            if held is None:
                return False
            held.delivered = position
            return True

    def version(self, fragment: int) -> int:
        with self._lock:
            return self._accounts[fragment].version

    def tokens_since_base(self, fragment: int) -> int:
        """Count the tokens that have changed the fragment since its base."""
        with self._lock:
            return self._accounts[fragment].tokens

    def max_tokens_since_base(self) -> int:
        """Return the largest `tokens_since_base` of any fragment."""
        with self._lock:
            return max(account.tokens for account in self._accounts)

    def has_all_bases(self) -> bool:
        with self._lock:
            return all(account.version >= 0 for account in self._accounts)

    def unmerged_work(self, fragment: int) -> UnmergedWork:
        """Capture the metadata for a Δ taken now."""
        with self._lock:
            account = self._accounts[fragment]
            figures = self._figures(account)
            return UnmergedWork(
                account.version, account.tokens, account.steps, figures, boost=self._mean_boost(account.steps)
            )

    def nothing_sent(self, fragment: int) -> bool:
        """Whether nothing was sent on the fragment's present base."""
        with self._lock:
            return self._accounts[fragment].sent == 0

    def unsettled_bases(self, fragment: int) -> list[int]:
        """List the bases of the contributions that have no outcome yet."""
        with self._lock:
            account = self._accounts[fragment]
            bases = list(account.in_flight)
            if account.awaits_outcome:
                bases.append(account.version)
            return bases + [push.base for push in account.unsettled]

    def known_outcomes(self, fragment: int, *, pushed: bool = False) -> list[Outcome]:
        """Return the recent outcomes of answers, or of pushed updates."""
        with self._lock:
            account = self._accounts[fragment]
            return list(account.push_outcomes if pushed else account.answer_outcomes)

    def send(self, fragment: int, work: UnmergedWork) -> bool:
        """From now on these tokens wait for an outcome; False if its base was overwritten meanwhile."""
        with self._lock:
            account = self._accounts[fragment]
            if account.version != work.base or account.settled is not None or account.closed or account.pushes:
                return False
            if work.figures.processed <= account.restarted:
                return False  # this work predates the reset
            account.sent = work.tokens
            account.steps_sent[work.tokens] = work.steps
            return True

    def pushable_tokens(self, fragment: int) -> int:
        """Count the tokens that can be pushed: none while a push is in flight, or after an answer on this base."""
        with self._lock:
            account = self._accounts[fragment]
            if account.version < 0 or account.sent or account.unsettled:
                return 0
            return account.unpushed

    def take_push(self, fragment: int) -> UnmergedWork:
        """Record a pushed update as in flight, and return its metadata."""
        with self._lock:
            account = self._accounts[fragment]
            figures = self._figures(account)
            tokens = account.unpushed
            steps = account.steps - account.pushed_steps
            account.last_push += 1
            account.pushes[account.last_push] = _PushedUpdate(self.processed - tokens, tokens, steps, account.version)
            return UnmergedWork(account.version, tokens, steps, figures, account.last_push, self._mean_boost(steps))

    def unpushed_tokens(self, fragment: int) -> int:
        """Count the tokens in the parameters that were not pushed."""
        with self._lock:
            return self._accounts[fragment].unpushed

    def has_pushes(self, fragment: int) -> bool:
        """Whether a pushed update overlaps the current work or is in flight, which prevents answering calls."""
        with self._lock:
            return bool(self._accounts[fragment].pushes)

    def merged_tokens(self, fragment: int) -> int:
        """Tokens of ours on the current base that were merged; 0 if none were, or it is not known yet."""
        with self._lock:
            account = self._accounts[fragment]
            if not account.applied:
                return 0
            return account.settled or 0

    def was_refused(self, fragment: int) -> bool:
        """Whether the current work was rejected as non-finite or too large, and so must not be carried over."""
        with self._lock:
            account = self._accounts[fragment]
            return bool(account.settled) and not account.applied

    def adopt(self, fragment: int, version: int, *, keep: bool = False) -> int:
        """Record a new base. Returns the tokens discarded: none with `keep`, otherwise all unsent ones."""
        with self._lock:
            account = self._accounts[fragment]
            if not keep:
                return account.overwrite(version, self.processed)
            account.rebase(version)
            return 0

    def restart(self, fragment: int) -> None:
        """Record a reset to the base, which discards unsent work."""
        with self._lock:
            self._accounts[fragment].restart(self.processed)

    def is_closed(self, fragment: int) -> bool:
        """Whether nothing more can be sent until there is a new version."""
        with self._lock:
            return self._accounts[fragment].closed

    # --- the I/O thread -----------------------------------------------------------------------------------

    def record_outcome(self, verdict: Verdict) -> None:
        """Note the outcome of a contribution. Repeats change nothing."""
        base = verdict.base
        tokens = verdict.tokens
        with self._lock:
            account = self._accounts[verdict.fragment]
            if verdict.push_number:
                push = account.pushes.get(verdict.push_number)
                if push is None or push.has_outcome:
                    return
                push.has_outcome = True
                if not push.is_in_parameters:
                    del account.pushes[verdict.push_number]
            elif account.version == base and account.awaits_outcome:
                account.settled = tokens
                account.applied = verdict.applied
            elif (sent := account.in_flight.pop(base, None)) is not None:
                account.discarded += max(0, sent.tokens - tokens)  # a newer update arrived too late to count
            else:
                return
            if verdict.push_number:
                account.push_outcomes.append((verdict.push_number, verdict.applied, tokens))
            else:
                account.answer_outcomes.append((base, verdict.applied, tokens))
            if verdict.applied:
                self.merged[verdict.fragment] += tokens

    def withdraw(self, fragment: int, base: int) -> None:
        """Do not wait for a contribution that is not sent any more, because its base is superseded."""
        with self._lock:
            account = self._accounts[fragment]
            sent = account.in_flight.pop(base, None)
            if sent is not None:
                account.discarded += sent.tokens

    def has_outcome(self, fragment: int, base: int, push: int = 0) -> bool:
        """Whether the answer on `base`, or the pushed update, is no longer pending."""
        with self._lock:
            account = self._accounts[fragment]
            if push:
                return push not in account.pushes or account.pushes[push].has_outcome
            return base not in account.in_flight and not (account.version == base and account.awaits_outcome)

    def read(self, number: int, *, anew: bool = False) -> None:
        """Record the broadcast position. `anew` lets it move backwards, for a new timeline."""
        with self._lock:
            self._read = number if anew else max(self._read, number)

    @property
    def last_read(self) -> int:
        """Number of the last broadcast entry that is accounted for."""
        return self._read

    def lease(self, lease: Lease) -> bool:
        """Take a data range; False if it was taken before."""
        with self._lock:
            if lease.number <= self._leased:
                return False
            self._leased = lease.number
            start = lease.start
            self._leases[lease.number] = _Lease(start, lease.stop, start, start, start)
            return True

    def keep_leases(self, numbers: Iterable[int]) -> list[int]:
        """Drop all other leases, and return their numbers."""
        with self._lock:
            given_up = sorted(self._leases.keys() - set(numbers))
            for number in given_up:
                del self._leases[number]
            return given_up

    @property
    def leased(self) -> int:
        """Number of the newest lease that was taken."""
        with self._lock:
            return self._leased

    def report(self) -> dict[str, Any]:
        """The ledger fields of a progress message, consistent with each other."""
        with self._lock:
            leased, leases = self._begun_leases()
            return {
                "steps": self.steps,
                "processed": self.processed,
                "adopted": [account.version for account in self._accounts],
                "held": [account.tokens for account in self._accounts],
                "discarded": [account.discarded for account in self._accounts],
                "pending": [account.pending for account in self._accounts],
                "read": self._read,
                "leased": leased,
                "leases": leases,
            }

    def _begun_leases(self) -> tuple[int, list[RangeProgress]]:
        """A minute of prefetched ranges would fill most of a heartbeat, so it lists only the first of them.

        The run takes an unlisted range for done only up to the returned number.
        """
        held = self._settle_leases()
        leased = self._leased
        while len(held) > 1 and all(one.delivered == self._leases[one.number].start for one in held[-2:]):
            leased = held.pop().number - 1
        return leased, held

    def _settle_leases(self) -> list[RangeProgress]:
        """Return each range's progress, dropping fully settled ranges."""
        settled = min((account.oldest_pending(self.processed) for account in self._accounts), default=self.processed)
        held = []
        for number, lease in list(self._leases.items()):
            while lease.marks and lease.marks[0][0] <= settled:
                lease.settled = lease.marks.popleft()[1]
            if lease.settled >= lease.stop:
                del self._leases[number]
            else:
                held.append(RangeProgress(number=number, delivered=lease.delivered, settled=lease.settled))
        return held

    def final_range_progress(self) -> list[RangeProgress]:
        """How far each range will be settled once everything that was sent has its outcome. Called when leaving."""
        with self._lock:
            return [
                RangeProgress(number=number, delivered=lease.delivered, settled=lease.stepped)
                for number, lease in self._leases.items()
            ]

    def farewell(self, *, has_sent_last: bool = True) -> list[Figures]:
        """Discard unsent work and return each fragment's final counters. After an error, its data is redone."""
        with self._lock:
            unsent = 0 if has_sent_last else max(account.tokens - account.kept for account in self._accounts)
            for lease in self._leases.values():
                lease.marks = deque(mark for mark in lease.marks if mark[0] <= self.processed - unsent)
                lease.stepped = lease.marks[-1][1] if lease.marks else lease.settled
            for account in self._accounts:
                account.discarded += account.tokens - account.kept
                account.tokens = account.kept
            return [self._figures(account) for account in self._accounts]

    def _figures(self, account: _FragmentAccount) -> Figures:
        return Figures(processed=self.processed, discarded=account.discarded, pending=account.pending)
