"""The data queue: a dataset split into ranges, which are leased to workers and leased again if a worker dies.

In each epoch, every range is delivered exactly once or logged as redone from some position. A range is done when its
worker reports it *settled*, with no tokens pending in any fragment. Returned ranges are leased first, and the next
epoch starts as soon as all are leased. Nothing settles without merges, so a worker may hold at most `MAX_HELD`
ranges (`rounds/eligibility.py`); further requests wait for a merge.

A new release may read the same files as a different dataset. A resumed run switches to it, at the same relative
position, once no worker holds a lease on the old one.

A script's job (`job/`) uses the same queue `in_order`: its items are positions in the script's own batch order.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache

from anabranch._util.shuffle import Indices, range_order
from anabranch.orchestrator.core import ending, evaluations
from anabranch.orchestrator.core.events import Received
from anabranch.orchestrator.core.instructions import Consume, Instruction, Note, Send
from anabranch.orchestrator.core.job import head_start, progress
from anabranch.orchestrator.core.lockstep import fallback
from anabranch.orchestrator.core.rounds import eligibility, outcomes
from anabranch.orchestrator.core.state import DataQueue, LeasedRange, Member, State
from anabranch.queue.protocol.messages import ANY_DATASET, Farewell, Lease, Leases, RangeProgress, RangeRequest

RANGES_WANTED = 512  # per epoch, unless `data.range_items` is set
MIN_ITEMS = 16  # the smallest automatic range size
MAX_ITEMS = 65_536  # the largest
READING = 3  # It rises with each release that may read the same files differently.
MAX_WANTED = 64  # ranges per message (`messages.Leased`)
FINGERPRINT_DIGITS = 12  # that a refused worker learns
MIN_RANGES = 16  # minimum number of ranges, so that every worker gets part of a small dataset


def asked(state: State, event: Received, request: RangeRequest) -> Iterator[Instruction]:
    """Grant ranges that are free. Grants that the worker has not confirmed are repeated: a repeat does no harm."""
    yield Consume("range request read", event.sender, (event.entry,))
    member = yield from outcomes.speaker(state, request.incarnation, event.sender)
    if (
        member is None
        or not member.is_worker
        or not (state.initialized or head_start.is_allowed(state, member, request))
    ):
        return
    if state.data is None and request.recipe is not None and request.recipe.is_of_a_script:
        yield from progress.declare_script(state, member, request, request.recipe)
    if state.data is None:
        state.data = _cut(state, request)
        epochs = state.spec.data.epochs
        yield Note(
            f"data: {request.items:,} items in {state.data.ranges:,} ranges of {state.data.range_items:,}"
            + (f", {epochs} epochs" if epochs else ""),
            "data",
            {"items": request.items, "ranges": state.data.ranges},
        )
    may_change = _is_another(state.data, request) and state.data.reading < READING and state.job is None
    if may_change and not any(other.leases for other in state.members.values()):
        yield from _switch_dataset(state, state.data, request)
    data = state.data
    reason = _other_kind(state, data, request)
    run_fingerprint = ""
    if not reason and (reason := _other_dataset(state, data, request)):
        run_fingerprint = data.fingerprint[:FINGERPRINT_DIGITS]
    if reason:
        message = Leases(
            incarnation=member.incarnation, timeline=state.timeline, refused=reason, run_fingerprint=run_fingerprint
        )
        yield Send(f"{member.name}: {reason}", message)
        return
    if request.recipe is not None and not request.recipe.lockstep:
        fallback.request(state, request.recipe.method_reason or "a worker has begun with them")
    if not member.shares_data and not request.own_data:
        member.shares_data = True
        state.changed.add(member.incarnation)
    yield from progress.admit(state, data, member, request)
    unseen = [lease for lease in member.leases.values() if lease.number > request.after]
    member.wants = min(max(0, request.wanted - len(unseen)), MAX_WANTED if data.in_order else _share(state, data))
    yield from _grant(state, member, unseen, answer=True)


def _other_kind(state: State, data: DataQueue, request: RangeRequest) -> str:
    """Return the reason for a refusal if the requester has another kind of training than the run, or ""."""
    from_script = request.recipe is not None and request.recipe.is_of_a_script
    if from_script != data.in_order:
        if data.in_order:
            trains = "a script's job"
        else:
            trains = "a shared dataset without a script's job"
        return f"the run already trains {trains}: start a new run (`anabranch up --dir NEW`) for this worker"
    if (
        state.job is not None
        and request.recipe is not None
        and request.recipe.is_unchanged_loop != state.job.recipe.is_unchanged_loop
    ):
        return "either this script or the job's is an unchanged loop: start a new run (`anabranch up --dir NEW`)"
    return ""


def _other_dataset(state: State, data: DataQueue, request: RangeRequest) -> str:
    """Return the reason for a refusal if the requester has another dataset than the run, or ""."""
    if state.job is not None:
        items = state.job.dataset_items
    else:
        items = data.items
    if (items, data.fingerprint) == (request.items, request.fingerprint) or (data.in_order and request.own_data):
        return ""
    return (
        f"the dataset has {request.items:,} items{_shown(request.fingerprint, 'fingerprint ')}, the run's has "
        f"{items:,}{_shown(data.fingerprint)}: every worker needs the same copy, or data of its own (--own-data)"
    )


def _shown(fingerprint: str, label: str = "") -> str:
    """Format a fingerprint for a message, unless it is a script's placeholder, which would mean nothing to a user."""
    if fingerprint == ANY_DATASET:
        return ""
    return f" ({label}{fingerprint[:FINGERPRINT_DIGITS]})"


def _is_another(data: DataQueue, message: RangeRequest) -> bool:
    return (data.items, data.fingerprint) != (message.items, message.fingerprint)


def _share(state: State, data: DataQueue) -> int:
    """How many ranges one worker may get at once, so that some of this epoch and the next are left for the others."""
    epochs = state.spec.data.epochs
    if epochs is None:
        whole = 2
    else:
        whole = min(2, max(epochs - data.epoch, data.next > 0))
    free = len(data.returned) + (data.ranges * whole - data.next if whole else 0)
    workers = sum(member.live and member.is_worker for member in state.members.values())
    return max(1, -(-free // max(1, workers)))  # The requester may be marked as gone until its next heartbeat.


def _cut(state: State, message: RangeRequest) -> DataQueue:
    length = state.spec.data.range_items
    if length is None:
        least = min(MIN_ITEMS, max(1, message.items // MIN_RANGES))
        length = min(MAX_ITEMS, max(least, message.items // RANGES_WANTED))
    return DataQueue(message.items, message.fingerprint, length, reading=READING)


def _switch_dataset(state: State, before: DataQueue, message: RangeRequest) -> Iterator[Instruction]:
    """Switch to the requester's dataset. `reading` is kept, because a later worker may have the right files."""
    begun = before.epoch
    if before.next > 0:
        begun += 1
    settled = begun * before.ranges - sum(before.left.values())
    data = _cut(state, message)
    state.data = data
    data.epoch, data.next = divmod(settled * data.ranges // before.ranges, data.ranges)
    data.left = {data.epoch: data.ranges - data.next} if data.next else {}
    data.reading = before.reading
    data.next_lease = before.next_lease
    data.done = before.done
    data.redone = before.redone
    yield Note(
        f"data: {message.items:,} items from now on, {before.items:,} before: an earlier release started this run "
        "and may have read the same files differently",
        "data",
        {"items": message.items, "ranges": data.ranges},
    )


def _grant(state: State, member: Member, again: list[LeasedRange], *, answer: bool) -> Iterator[Instruction]:
    """Lease ranges to the member. `answer`: send a message even if there are none."""
    assert state.data is not None
    fresh = []
    while member.wants > 0 and not eligibility.holds_all_it_may(member) and not state.stopped:
        if state.data.in_order and not progress.may_lease(state, state.data, member):
            break
        lease = _next(state, state.data)
        if lease is None:
            break
        member.leases[lease.number] = lease
        member.wants -= 1
        fresh.append(lease)
    if fresh:
        state.changed.add(member.incarnation)
        numbers = [[lease.number, lease.epoch, lease.range, lease.start] for lease in fresh]
        details = {"incarnation": member.incarnation, "leases": numbers}
        yield Note(f"{member.name}: " + ", ".join(map(_name, fresh[:8])), "leased", details)
    if not (fresh or again or answer):
        return
    exhausted = member.wants > 0
    message = Leases(
        incarnation=member.incarnation,
        timeline=state.timeline,
        leases=[to_message(lease, state.data) for lease in [*again, *fresh]],
        exhausted=exhausted,
    )
    yield Send("no range is free" if exhausted else "ranges requested", message)


def _next(state: State, data: DataQueue) -> LeasedRange | None:
    if data.returned:
        epoch, range_, start = data.returned.pop(0)
    else:
        epochs = None if data.in_order else state.spec.data.epochs
        if epochs is not None and data.epoch >= epochs and not data.next:  # A started epoch is completed.
            return None
        if data.next == 0 and not data.in_order:
            data.left[data.epoch] = data.ranges
        if data.in_order:
            range_ = data.next
        else:
            range_ = int(_order(data.ranges, state.spec.seed, data.epoch)[data.next])
        epoch = data.epoch
        start = 0
        data.next += 1
        if data.next == data.ranges:
            data.epoch = data.epoch + 1
            data.next = 0
    data.next_lease += 1
    return LeasedRange(data.next_lease - 1, epoch, range_, start, data.length(range_), start, start)


@lru_cache(maxsize=4)
def _order(ranges: int, seed: int, epoch: int) -> Indices:
    return range_order(ranges, seed, epoch)


def to_message(lease: LeasedRange, data: DataQueue) -> Lease:
    return Lease(
        number=lease.number,
        epoch=lease.epoch,
        range=lease.range,
        first=lease.range * data.range_items + (lease.epoch * data.items if data.in_order else 0),
        start=lease.start,
        stop=lease.stop,
    )


def reported(state: State, member: Member, leased: int, held: list[RangeProgress]) -> Iterator[Instruction]:
    """Update lease progress from a heartbeat. A range that the member no longer lists is done."""
    if state.data is None:
        return
    figures = {item.number: item for item in held}
    for number, lease in list(member.leases.items()):
        item = figures.get(number)
        if item is not None:
            lease.delivered = max(lease.delivered, min(item.delivered, lease.stop))
            lease.settled = max(lease.settled, min(item.settled, lease.stop))
        elif number <= leased:
            lease.delivered = lease.stop
            lease.settled = lease.stop
        if lease.settled == lease.stop:
            del member.leases[number]
            progress.count(state, lease.stop - lease.start)
            state.changed.add(member.incarnation)
            yield from _done(state, state.data, lease.epoch)
    if member.wants > 0:  # It may have been at the lease limit.
        yield from _grant(state, member, [], answer=False)


def parted(member: Member, message: Farewell) -> None:
    """Record how far a leaving member's ranges will be settled once all its contributions are."""
    for item in message.leases:
        lease = member.leases.get(item.number)
        if lease is not None:
            lease.delivered = max(lease.delivered, min(item.delivered, lease.stop))
            lease.parted = min(item.settled, lease.stop)


def give_back(state: State, member: Member, *, lost: bool) -> Iterator[Instruction]:
    """Return an ended incarnation's unsettled data to the queue. `lost` means that some of its work was lost."""
    data = state.data
    if data is None:
        return
    for number, lease in sorted(member.leases.items()):
        settled = lease.settled if lost else max(lease.settled, lease.parted)
        data.redone += max(0, lease.delivered - settled)
        progress.count(state, settled - lease.start)
        if lost or lease.delivered > settled:  # it may have been given more than it had time to report
            yield Note(
                f"{_name(lease)} is redone from position {settled}: {member.name} had trained up to "
                f"{lease.delivered} or further",
                "redone",
                {"epoch": lease.epoch, "range": lease.range, "from": settled, "delivered": lease.delivered},
            )
        if settled < lease.stop:
            data.returned.append((lease.epoch, lease.range, settled))
        else:
            yield from _done(state, data, lease.epoch)
        del member.leases[number]
    data.returned.sort()


def serve_waiting(state: State) -> Iterator[Instruction]:
    """Lease freed ranges to workers that are waiting for data."""
    if state.data is None:
        return
    for member in state.members.values():
        if member.live and member.wants > 0:
            yield from _grant(state, member, [], answer=False)


def _done(state: State, data: DataQueue, epoch: int) -> Iterator[Instruction]:
    data.done += 1
    if data.in_order:
        return
    data.left[epoch] -= 1
    if data.left[epoch]:
        return
    del data.left[epoch]
    yield Note(f"epoch {epoch + 1} is done: {data.items:,} items", "epoch", {"epoch": epoch})
    yield from ending.epoch_done(state, can_evaluate=evaluations.choose(state) is not None)


def _name(lease: LeasedRange) -> str:
    return f"range {lease.range} of epoch {lease.epoch + 1}" + (f" from {lease.start}" if lease.start else "")
