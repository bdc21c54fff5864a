"""Translation of a batch into one fenced transaction, without modifying the core or the global model."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from anabranch.errors import OversizedMessage
from anabranch.orchestrator.core import instructions as do
from anabranch.orchestrator.core import stored_state
from anabranch.orchestrator.core.ledger import COLUMNS
from anabranch.orchestrator.core.port import Core, Decisions
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.core.status import announcements, findings
from anabranch.orchestrator.housekeeping.retention import Retention
from anabranch.orchestrator.model.global_model import GlobalModel
from anabranch.orchestrator.model.version import LEADERS, MEMBERS, Version
from anabranch.orchestrator.reporting.event_log import Event as LoggedEvent
from anabranch.orchestrator.reporting.event_log import EventLog, logged_event
from anabranch.orchestrator.reporting.history import RunHistory
from anabranch.orchestrator.reporting.overview import current_status
from anabranch.orchestrator.reporting.replicas import Replicas
from anabranch.queue.client.retries import Outages
from anabranch.queue.client.scripts import Transaction
from anabranch.queue.client.url import without_secret
from anabranch.queue.protocol import messages, records
from anabranch.queue.protocol.keys import (
    BROADCAST_FIELD,
    CORE_FIELD,
    HEAD_FIELD,
    SERVER_FIELD,
    STATUS_FIELD,
    Keys,
    fragment_field,
    leaders_field,
    ledger_field,
    member_field,
    own_field,
)
from anabranch.queue.protocol.record_changes import RecordChanges


@dataclass(eq=False, repr=False)
class BatchWriter:
    """Builds the Redis transactions that store the core's decisions. Only `Term` executes them.

    `opening` begins the term's first transaction. `describe` then builds one for each batch of decisions, in this
    order: the effects of its instructions (`_write`), its entries in the event log, the deletion of old versions, and
    the changed records of the state (`_store_state`). `parting` builds the last one.

    A new version and the `Merged` that announces it are in one transaction, so no member sees only one of them.
    """

    keys: Keys
    core: Core
    global_model: GlobalModel
    event_log: EventLog
    run: records.RunRecord
    history: RunHistory = field(default_factory=RunHistory)
    replicas: Replicas = field(default_factory=Replicas)
    outages: Outages | None = None
    retention: Retention | None = None
    shown: dict[str, Any] | None = None  # the latest status
    _records: RecordChanges = field(default_factory=lambda: RecordChanges(stored_state.pack_record), init=False)
    _decided: bool = field(default=False, init=False)  # whether anything was decided since the last full write

    # --- a term's first and last write --------------------------------------------------------------------

    def opening(
        self,
        run_id: str | None,
        restored: Sequence[int] | None = None,
        broadcast: int = 0,
        replaced: Sequence[messages.Claim] = (),
    ) -> Transaction:
        """Begin a term's first write, which records the server instance. After a restore, it also stores the whole
        model, deletes the `restored` incarnations and `replaced` blobs, and advances the numbering by `broadcast`."""
        transaction = Transaction(self.keys)
        transaction.set(self.keys.spec, self.run.pack())
        if without_secret(self.run.payloads) != self.run.payloads:  # invited members read `spec`
            transaction.set(self.keys.payloads, self.run.payloads.encode())
        if run_id is not None:
            transaction.hset(self.keys.state, {SERVER_FIELD: run_id})
        if restored is None:
            return transaction
        transaction.hdel(self.keys.state, self._fields_of(restored))
        transaction.unlink(self.keys.ledger)
        transaction.unlink(self.keys.history)
        booked = {f"{number}:{name}": n for number, account in self._accounts() for name, n in account.items() if n}
        if booked:
            transaction.hset(self.keys.ledger, booked)
        for index, version in enumerate(self.global_model.versions):
            self._keep_version(transaction, index, self.core.state.fragments[index].version, version)
        for claim in replaced:
            transaction.drop_blob(claim)
        if broadcast > 0:
            transaction.hincrby(self.keys.state, BROADCAST_FIELD, broadcast)
        return transaction

    def parting(self) -> Transaction:
        """The last write of a term: the next leader need not suspect the server of having lost anything."""
        transaction = Transaction(self.keys)
        transaction.hdel(self.keys.state, [SERVER_FIELD])
        self._write_history(transaction, last=True)
        return transaction

    def _accounts(self) -> Iterator[tuple[str, dict[str, int]]]:
        state = self.core.state
        for member in state.members.values():
            yield (
                str(member.incarnation),
                {f"{f}:{c}": member.account.column(c)[f] for f in range(len(state.fragments)) for c in COLUMNS},
            )
        rows = enumerate(state.departed_books)
        yield "departed", {f"{f}:{c}": n for f, row in rows for c, n in zip(COLUMNS, row, strict=True)}

    # --- a batch ------------------------------------------------------------------------------------------

    def describe(
        self, batch: Decisions, now: float, begun: Transaction | None = None, unlogged: Sequence[LoggedEvent] = ()
    ) -> tuple[Transaction, list[LoggedEvent]]:
        """Return a batch's transaction (extending `begun`, if given) and its log events, preceded by `unlogged`."""
        state = self.core.state
        transaction = begun if begun is not None else Transaction(self.keys)
        logged_events = [self.event_log.stamp(event) for event in unlogged]
        for instruction in batch.instructions:
            self._write(instruction, transaction, state)
            event = logged_event(instruction)
            if event is not None:
                logged_events.append(self.event_log.stamp(event))
        for event in logged_events:
            transaction.xadd(self.keys.event_log, {"e": messages.pack(event)})
        if logged_events and not self.event_log.failing:  # the stream keeps what the file lacks
            transaction.trim(self.keys.event_log, state.spec.limits.tape_length)
        if self.retention is not None:
            self._drop_unneeded(self.retention, batch, now, transaction)
        self._store_state(batch, now, transaction, state)
        return transaction, logged_events

    def _drop_unneeded(self, retention: Retention, batch: Decisions, now: float, transaction: Transaction) -> None:
        model = self.global_model
        commits = [i for i in batch.instructions if isinstance(i, do.Commit)]
        for commit in commits:
            retention.add(model.versions[commit.fragment].theta_claim, commit.fragment, commit.version - 1, now)
            difference = model.prepared[commit.round].claims.get("difference")
            if difference is not None:
                retention.add(difference, commit.fragment, commit.version, now)
        if commits or batch.everything:
            for claim in retention.take_unneeded(self.core.state, now, model.store.being_read):
                transaction.drop_blob(claim)

    def _write(self, instruction: do.Instruction, transaction: Transaction, state: State) -> None:
        keys = self.keys
        match instruction:
            case do.Send():
                self._broadcast(instruction.message, transaction, state)
            case do.Consume():
                if instruction.sender:
                    stream = keys.contributions(instruction.sender)
                else:
                    stream = keys.control
                transaction.xdel(stream, instruction.entries)
            case do.Book() if instruction.tokens:
                name = ledger_field(instruction.incarnation, instruction.fragment, instruction.column)
                transaction.hincrby(keys.ledger, name, instruction.tokens)
            case do.Commit():
                self._commit(instruction, transaction, state)
            case do.ReplaceBlob(old=old, new=new):
                if new is not None:
                    transaction.keep_blob(new)
                if old is not None:
                    transaction.drop_blob(old)
            case do.Birth():
                self._initialize(transaction)
            case do.NewTimeline(jump=jump):
                transaction.hincrby(keys.state, BROADCAST_FIELD, jump)
            case do.CloseBooks():
                self._close_ledger(instruction, transaction)
            case do.ForgetInbox(name=name):
                transaction.drop_if_empty(keys.contributions(name))

    def _broadcast(self, message: messages.Message, transaction: Transaction, state: State) -> None:
        if isinstance(message, messages.Setting):
            self.run = replace(self.run, spec=state.spec)
            transaction.set(self.keys.spec, self.run.pack())
        if isinstance(message, messages.Merged):
            new = self.global_model.prepared.get(message.round)
            if new is not None:
                message = message.model_copy(update={"difference": new.claims.get("difference")})
        for part in in_envelopes(message, self.keys.run):
            envelope = messages.encode(part, self.keys.run)
            transaction.broadcast(envelope, state.spec.limits.broadcast_length)

    def _commit(self, commit: do.Commit, transaction: Transaction, state: State) -> None:
        """Keep the new version's blobs, and let those of the superseded one expire."""
        new = self.global_model.prepared[commit.round]
        old = self.global_model.versions[commit.fragment]
        self._keep_version(transaction, commit.fragment, commit.version, new)
        for part, claim in old.claims.items():
            if part in MEMBERS or self.global_model.store.being_read[claim.id]:  # It may be being fetched.
                transaction.expire_blob(claim, state.spec.limits.superseded_ttl_s)
            else:
                transaction.drop_blob(claim)

    def _initialize(self, transaction: Transaction) -> None:
        initial = self.global_model.uncommitted
        assert initial is not None
        layout, versions, description = initial
        transaction.require_absent(self.keys.state, fragment_field(0))
        self.run = replace(self.run, layout=layout, description=description)
        transaction.set(self.keys.spec, self.run.pack())
        for index, version in enumerate(versions):
            self._keep_version(transaction, index, 0, version)

    def _keep_version(self, transaction: Transaction, fragment: int, number: int, version: Version) -> None:
        """Make a version the stored one, provided that every chunk of it is there."""
        for part, claim in version.claims.items():
            if part != "difference":  # It may expire, because late members fetch the whole version.
                transaction.require_blob(claim)
                transaction.keep_blob(claim)
        head = messages.FragmentHead(version=number, claim=version.theta_claim)
        transaction.hset(self.keys.state, {fragment_field(fragment): self._encode_for_members(head)})
        for part in LEADERS:
            name = leaders_field(part, fragment)
            if part in version.claims:
                transaction.hset(self.keys.state, {name: records.pack_claim(version.claims[part])})
            else:
                transaction.hdel(self.keys.state, [name])

    def _encode_for_members(self, message: messages.Message) -> bytes:
        return messages.encode(message, self.keys.run, messages.STATE_LIMIT)

    def _close_ledger(self, closing: do.CloseBooks, transaction: Transaction) -> None:
        """Add an incarnation's ledger to the run's and delete its streams, so that both stay bounded."""
        keys = self.keys
        fields = []
        for fragment, booked in enumerate(closing.books):
            for column, tokens in zip(COLUMNS, booked, strict=True):
                if tokens:
                    transaction.hincrby(keys.ledger, f"departed:{fragment}:{column}", tokens)
                fields.append(ledger_field(closing.incarnation, fragment, column))
        transaction.hdel(keys.ledger, fields)
        if closing.last_of_name:
            transaction.unlink(keys.progress(closing.name))
            transaction.drop_if_empty(keys.contributions(closing.name))

    def _store_state(self, batch: Decisions, now: float, transaction: Transaction, state: State) -> None:
        put = self._records.fields
        # A decision changes much of a record, so that computing its diff would only cost time.
        decided = bool(batch.changed) or any(not isinstance(i, do.AT_ONCE) for i in batch.instructions)
        decided_lately = self._decided or decided
        self._decided = decided_lately
        fields: dict[str, bytes | str | int] = {HEAD_FIELD: self._encode_for_members(announcements.head(state))}
        fields |= put(CORE_FIELD, stored_state.core_values(state, now), whole=decided)
        if batch.everything:
            fields |= put(STATUS_FIELD, self._current_status(transaction, now), whole=decided_lately)
            self._decided = False
        for number in sorted(state.members if batch.everything else batch.changed):
            member = state.members.get(number)
            if member is not None:
                fields |= put(member_field(number), stored_state.member_values(member, now), whole=decided_lately)
                fields[own_field(number)] = self._encode_for_members(announcements.own(member, state))
        transaction.hset(self.keys.state, fields)
        transaction.hdel(self.keys.state, self._fields_of(sorted(batch.removed)))

    def _fields_of(self, gone: Iterable[int]) -> list[str]:
        return [name for i in gone for name in (*self._records.forget(member_field(i)), own_field(i))]

    def _current_status(self, transaction: Transaction, now: float) -> dict[str, Any]:
        """Build the status for `anabranch status`, and record it in the history."""
        shown = current_status(
            self.core.state, now, self.event_log, self.history, self.replicas, self.global_model.trouble
        )
        self.history.take(shown, time.time(), time.monotonic())
        self._write_history(transaction)
        trouble = self.outages.noted if self.outages is not None else None
        if trouble is not None:
            findings.first(shown, findings.server(trouble))
        self.shown = shown | self.history.figures()  # as it is by now
        return self.shown

    def _write_history(self, transaction: Transaction, *, last: bool = False) -> None:
        news, gone = self.history.news(last=last)
        transaction.hset(self.keys.history, news)
        transaction.hdel(self.keys.history, gone)


def in_envelopes(message: messages.Message, run: str) -> list[messages.Message]:
    """Split oversized verdict lists. The merge comes last, so that workers learn their outcome before the version."""
    if not isinstance(message, messages.Merged | messages.Verdicts) or len(message.verdicts) < 2:
        return [message]
    with suppress(OversizedMessage):
        messages.encode(message, run)
        return [message]
    half = len(message.verdicts) // 2
    last = message.model_copy(update={"verdicts": message.verdicts[half:]})
    return [*in_envelopes(messages.Verdicts(verdicts=message.verdicts[:half]), run), *in_envelopes(last, run)]
