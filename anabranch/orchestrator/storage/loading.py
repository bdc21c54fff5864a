"""Loading a run at the start of a term.

If the stored state is missing, damaged or outdated, the newest copy in memory or in a checkpoint replaces it
(`core/timelines.py` decides). A new timeline starts whenever members may have seen a later state.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from anabranch._version import VERSION
from anabranch.errors import CheckpointError, MessageError, PayloadError, ServerChanged
from anabranch.merge.version_parts import first_copy
from anabranch.orchestrator.context import Context
from anabranch.orchestrator.core import timelines
from anabranch.orchestrator.core.ledger import Account
from anabranch.orchestrator.core.state import OTHERS, State
from anabranch.orchestrator.core.stored_state import core_record, member_record, restore, saved_at
from anabranch.orchestrator.model.global_model import GlobalModel, Upload
from anabranch.orchestrator.model.remote.roster import Roster
from anabranch.orchestrator.model.version import Version
from anabranch.orchestrator.reporting.event_log import Event
from anabranch.orchestrator.reporting.history import RunHistory
from anabranch.orchestrator.storage.checkpoints import Restored
from anabranch.orchestrator.storage.stored_run import Stored, check_same, load_tensors, make_room, read_stored
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.messages import SCHEMA, Claim, pack, unpack
from anabranch.queue.protocol.records import RunRecord, read_event_log
from anabranch.spec import RunSpec, parse_stored

log = logging.getLogger("anabranch.synchronizer")

MEMORY = "this synchronizer's memory"  # the location of an in-memory copy


@dataclass
class Loaded:
    """A run as a new leader has found it, on the server or in a copy. A `Term` begins from it."""

    state: State
    record: RunRecord
    global_model: GlobalModel
    returned: str | None = None  # reason to start a new timeline
    restored: tuple[int, ...] | None = None  # after a restore: incarnations whose records are replaced
    replaced: tuple[Claim, ...] = ()  # after a restore: obsolete blobs
    broadcast: int = 0  # after a restore: how far the broadcast numbering must advance
    last_broadcast: int = 0  # number of the last broadcast entry that members may have seen
    redefined: str | None = None  # how the definition differs from what members know
    history: RunHistory = field(default_factory=RunHistory)
    unlogged: Sequence[Event] = ()  # after a restore from memory: events missing from the event log


def pack_stored(state: State, broadcast: int, now: float, history: RunHistory) -> bytes:
    """Everything a checkpoint needs besides tensors: the core's record, members and their accounts, the curves."""
    members = [member_record(member, now) for _, member in sorted(state.members.items())]
    accounts = {i: [m.account.applied, m.account.rejected, m.account.lost] for i, m in state.members.items()}
    stored = {"core": core_record(state, now), "members": members, "accounts": accounts, "broadcast": broadcast}
    return pack({**stored, "history": history.pack()})


async def load_run(context: Context, memory: Restored | None) -> Loaded:
    """Load, restore or create the run. `memory` is an earlier term's copy. Raise `CheckpointError` if it is lost."""
    loaded = await _load(context, memory)
    context.stack.callback(loaded.global_model.close)
    loaded.global_model.local.payloads = context.second_server()
    loaded.record = replace(loaded.record, payloads=context.advertised_payloads)
    if context.checkpoints is not None:  # A resuming process may not have been given the definition.
        context.checkpoints.keep = loaded.state.spec.checkpoint.keep
    event_log = context.event_log
    missed = await context.persist(
        lambda: read_event_log(context.redis, context.keys, event_log.last_id), "read the event log"
    )
    event_log.catch_up(missed)
    return loaded


async def _load(context: Context, memory: Restored | None) -> Loaded:
    run = context.keys.run
    now = context.clock.tick()
    nonce = secrets.token_hex(4)
    stored: Stored = await context.persist(
        lambda: read_stored(context.redis, context.keys, context.spec, nonce, now, may_change=context.fresh),
        "read the stored run",
    )
    requested = context.spec if context.fresh else None
    if requested is not None and (overruled := requested.overruled(stored.state.spec, context.applied)):
        log.warning(
            "ignored because the run already exists: %s; use `anabranch set` to change it", ", ".join(overruled)
        )
    await _make_room(context, damaged=False)
    state = stored.state
    place = _stored_place(stored)
    description = stored.record.description
    blobs = RedisBlobs(context.redis, context.keys)
    roster = Roster(context)
    await roster.begin()
    empty_model = partial(GlobalModel, state.spec, blobs, archive=context.archive, description=description)
    global_model = empty_model(roster=roster, suspect=context.lost)
    if memory is not None and timelines.is_overtaken(_place(memory), place):
        memory = None
    damage = await _load_tensors(context, stored, global_model)
    run_ids = stored.run_id, context.instance.run_id
    lost = memory is not None and (context.lost or place is None or _place(memory) > place)
    suspicion = timelines.suspicion(initialized=state.initialized, damage=damage, lost=lost, run_ids=run_ids)
    if suspicion is not None:
        newest = await _newest_copy(context, stored, memory)
    else:
        newest = None
    if newest is not None and timelines.is_put_back(_place(newest), place, damage):
        global_model.close()
        try:
            return await _put_back(context, stored, newest, suspicion, nonce, roster)
        except ServerChanged as error:  # The mergers that held the tensors are gone too.
            if newest is not memory:
                raise
            newest = await _newest_copy(context, stored, None)
            if newest is not None and timelines.is_put_back(_place(newest), place, damage):
                log.warning("%s: falling back to %s", error, newest.location)
                return await _put_back(context, stored, newest, suspicion, nonce, roster)
            global_model = empty_model(roster=roster, suspect=context.lost)
            if damage or not state.initialized or await _load_tensors(context, stored, global_model):
                global_model.close()
                raise
            log.warning("%s: falling back to the run on the server", error)
    end = timelines.nothing_left(run, initialized=state.initialized, damage=damage, saw_model=context.saw_model)
    if end is not None:
        raise CheckpointError(end)
    if state.initialized:
        log.info("run %s continues: %s tokens applied", run, f"{state.tokens:,}")
    record = replace(stored.record, schema=SCHEMA, release=VERSION)
    returned = suspicion if state.initialized else None
    curves: dict[bytes, bytes] = await context.persist(partial(_curves, context), "read the history")
    history = RunHistory(curves)
    _count_on(state, history)
    return Loaded(
        state,
        record,
        global_model,
        returned,
        last_broadcast=stored.broadcast,
        redefined=stored.redefined,
        history=history,
    )


async def _curves(context: Context) -> dict[bytes, bytes]:
    reading: Any = context.redis.hgetall(context.keys.history)
    return dict(await reading)


async def _make_room(context: Context, *, damaged: bool) -> None:
    make = partial(make_room, context.redis, context.writer, context.keys, damaged=damaged)
    names = await context.persist(make, "rename damaged keys")
    if names:
        log.error("damaged: %s; renamed to …:damaged", ", ".join(names))


async def _load_tensors(context: Context, stored: Stored, global_model: GlobalModel) -> str | None:
    """Fetch Θ and momentum, and return a description of any damage."""
    layout = stored.record.layout
    if stored.damage is not None or not stored.state.initialized:
        return stored.damage
    if layout is None:
        return "its stored layout is missing"
    try:
        load = partial(load_tensors, context.redis, context.keys, global_model, layout, stored.state)
        await context.persist(load, "fetch the model", bounded=False)
    except (MessageError, PayloadError) as error:
        return f"the stored model is damaged ({error})"
    return None


async def _newest_copy(context: Context, stored: Stored, memory: Restored | None) -> Restored | None:
    run = context.keys.run
    if context.checkpoints is not None:
        kept = await context.checkpoints.newest()
    else:
        kept = None
    if kept is not None and kept.manifest["run"] != run:
        raise CheckpointError(
            f"{kept.location} is a checkpoint of run {kept.manifest['run']!r}, not of {run!r}: use another --dir, "
            "or `anabranch restore` it into this run"
        )
    if kept is not None and context.init is not None and not stored.state.initialized:
        raise CheckpointError(
            f"--init {context.init} would start a new model, but {kept.location} is a checkpoint of run {run!r}: "
            "omit --init to resume from it, or use another --dir for a new run"
        )
    found = [copy for copy in (memory, kept) if copy is not None]
    return max(found, key=_place, default=None)


def _place(copy: Restored) -> timelines.HistoryPosition:
    timeline = timelines.number_of(copy.manifest["timeline"])
    return timelines.HistoryPosition(timeline, copy.tokens, unpack(copy.state)["broadcast"])


def _stored_place(stored: Stored) -> timelines.HistoryPosition | None:
    state = stored.state
    if not state.initialized:
        return None
    return timelines.HistoryPosition(timelines.number_of(state.timeline), state.tokens, stored.broadcast)


async def _put_back(
    context: Context, stored: Stored, copy: Restored, suspicion: str | None, nonce: str, roster: Roster
) -> Loaded:
    """Upload a copy. The term's first write makes it the run's state."""
    spec = parse_stored(copy.manifest["spec"])
    check_same(context.keys.run, context.spec, spec)
    if stored.damage is not None:
        await _make_room(context, damaged=True)
    blobs = RedisBlobs(context.redis, context.keys)
    global_model = GlobalModel(spec, blobs, copy.layout, archive=context.archive, roster=roster, suspect=context.lost)

    async def upload(version: Version) -> Version:
        return await context.persist(partial(global_model.upload, version), "upload the model", bounded=False)

    loaded = await put_back(global_model, upload, stored, copy, nonce, context.clock.now)
    loaded.unlogged = context.event_log.unstored if copy.location == MEMORY else ()
    loaded.returned = f"{suspicion}: restored from {copy.location}, {copy.tokens:,} tokens applied"
    return loaded


async def put_back(
    global_model: GlobalModel,
    upload: Upload,
    stored: Stored,
    copy: Restored,
    nonce: str,
    now: float,
    *,
    reopen: bool = False,
) -> Loaded:
    """Load a copy into an empty `GlobalModel`, upload it under new names, and return its state.

    With `reopen`, a final checkpoint does not stop the run again before `up` has applied a higher number of epochs.
    """
    broadcast = unpack(copy.state)["broadcast"]
    state, history = state_of(copy, global_model.spec, nonce, now)
    state.finishing = state.finishing and not reopen
    worker_weights = copy.worker_weights or [None] * len(copy.thetas)
    claims = copy.claims or [{} for _ in copy.thetas]
    momenta = [momentum if global_model.spec.merge.outer_momentum else None for momentum in copy.momenta]
    tensors = zip(copy.thetas, momenta, claims, copy.layout.fragments, worker_weights, strict=True)
    versions = []
    for theta, momentum, of, planned, held in tensors:
        if held is None and not of:  # A version with claims is on a merger, which has its tensors.
            held = first_copy(planned, theta)
        versions.append(Version(theta, momentum, of, planned.exact, held))
    global_model.versions = await global_model.upload_all(versions, upload)
    global_model.description = copy.description
    timelines.raise_counters(state, stored.state)
    if not stored.state.initialized:  # A job that continues an interrupted one inherits the bans since then.
        state.dropped += [name for name in stored.state.dropped if name not in state.dropped]
    kept = {claim.id for version in global_model.versions for claim in version.claims.values()}
    for fragment, version in zip(state.fragments, global_model.versions, strict=True):
        fragment.digest = version.theta_claim.digest
    return Loaded(
        state,
        RunRecord(
            global_model.spec,
            copy.layout,
            description=copy.description,
            extra_slots=stored.record.extra_slots,
            job=stored.record.job,
        ),
        global_model,
        restored=stored.members,
        replaced=tuple(claim for claim in stored.claims if claim.id not in kept),
        broadcast=max(0, broadcast - stored.broadcast),
        last_broadcast=max(broadcast, stored.broadcast),
        history=history,
    )


def state_of(copy: Restored, spec: RunSpec, nonce: str = "", now: float | None = None) -> tuple[State, RunHistory]:
    """Return a checkpoint's state, with its timestamps rebased to `now` if that is given."""
    held = unpack(copy.state)
    core = held["core"]
    members = held["members"]
    broadcast = held["broadcast"]
    accounts = {int(i): Account(*columns) for i, columns in held["accounts"].items()}
    at = saved_at(core) if now is None else now
    state = restore(core, members, accounts, spec=spec, nonce=nonce, broadcast=broadcast, now=at)
    history = RunHistory({name.encode(): data for name, data in held.get("history", {}).items()})
    _count_on(state, history)
    return state, history


def _count_on(state: State, history: RunHistory) -> None:
    """Take the bytes of long-departed members from the curves, if `core/migration.py` has made up their ledger."""
    others = state.earlier.get(OTHERS)
    if others is not None and others.bytes_sent == 0:
        others.bytes_sent = max(0, round(history.counted["bytes"]) - state.bytes_sent)
