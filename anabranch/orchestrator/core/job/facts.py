"""Stores what all workers of a job must agree on, such as an evaluation's result. The first value of a key wins.

The run does not interpret facts (`identity/disclosure/schema.py` lists them). It keeps them in pages, so that a new
fact changes little of the stored state, and a page fits into one message. The transient facts by which
workers divide an evaluation are kept only in memory.
"""

from __future__ import annotations

from collections.abc import Iterator

from anabranch.orchestrator.core import evaluations
from anabranch.orchestrator.core.events import Received
from anabranch.orchestrator.core.instructions import Consume, Instruction, Send
from anabranch.orchestrator.core.job import progress
from anabranch.orchestrator.core.rounds import outcomes
from anabranch.orchestrator.core.state import JobState, Member, State
from anabranch.queue.protocol.messages import Facts, FactsRequest, Proposal

PAGE_BYTES = 16 * 1024  # A page takes no further fact beyond this size.
ENTRY_BYTES = 8  # msgpack's own, at most
MAX_PAGES = 256  # The first page has the job's settings and stays; the second is dropped to make room.
MAX_TRANSIENT = 1024


def asked(state: State, event: Received, message: Proposal | FactsRequest) -> Iterator[Instruction]:
    """Answer a request for a page of facts, or a proposal with the value that the job keeps for its key."""
    yield Consume("request about facts read", event.sender, (event.entry,))
    member = yield from outcomes.speaker(state, message.incarnation, event.sender)
    if member is None or member.capacity is None or (job := state.job) is None:
        return
    if isinstance(message, FactsRequest):
        if message.page < len(job.facts):
            page = dict(job.facts[message.page])
        else:
            page = {}
        answer = Facts(facts=page, page=message.page, pages=len(job.facts))
        yield Send(f"{member.name} asked for the job's facts", answer)
        return
    if message.transient:
        transient = state.job_end.transient
        if message.key not in transient and len(transient) >= MAX_TRANSIENT:
            del transient[next(iter(transient))]
        value = transient.setdefault(message.key, message.value)
    elif (stored := next((page[message.key] for page in job.facts if message.key in page), None)) is not None:
        value = stored
    else:
        if message.comparable_only and _should_leave_it_to_others(state, member):
            return
        _store(job, message.key, value := message.value)
    yield Send(f"{member.name} proposed a fact of the job", Facts(facts={message.key: value}))


def _should_leave_it_to_others(state: State, member: Member) -> bool:
    comparable = [n for n in progress.workers(state) if evaluations.is_comparable(state, state.members[n])]
    return bool(comparable) and member.incarnation not in comparable


def _store(job: JobState, key: str, value: bytes) -> None:
    last = job.facts[-1] if job.facts else {}
    if not last or sum(len(name.encode()) + len(data) + ENTRY_BYTES for name, data in last.items()) >= PAGE_BYTES:
        job.facts.append({})
    job.facts[-1][key] = value
    if len(job.facts) > MAX_PAGES:
        del job.facts[1]
