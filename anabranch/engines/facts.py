"""The facts that a job's workers agree on through the run. It runs in the training thread of rank 0.

The first value that reaches the run wins (`orchestrator/core/job/facts.py`).
`disclosure/schema.py` lists the facts, and no other leaves this worker.

A stopped run takes no new facts. Each worker then keeps its own values.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from anabranch.engines.attachments import Attachments
from anabranch.identity.disclosure.schema import check_fact
from anabranch.queue.protocol import messages
from anabranch.workers.member.client import Client
from anabranch.workers.session.controls import Controls

POLL_S = 0.002
ASK_AGAIN_S = 3.0  # An answer is lost in a gap of the broadcast.
APPEND_TIMEOUT_S = 5.0
COMPARABLE_WAIT_S = 60.0  # to wait for the result of a worker that has the job's held-out data

_TRANSIENT = re.compile(r"evaluation at (\d+)[^,]*, (?!by callbacks)")


class JobFacts:
    """A key-value store that a job's workers share, in which the first value of each key (a *fact*) wins.

    `known` reads a fact, `propose` offers a value, and `agree` does both and waits for the run's answer. A *series*
    is a list of facts under one name, to which any worker may `append`.
    """

    def __init__(self, controls: Controls) -> None:
        self._controls = controls
        self._pages_read_by = 0  # the incarnation that has read all pages
        self._has_read_stored = False

    @property
    def _client(self) -> Client:
        return self._controls.client

    @property
    def attachments(self) -> Attachments:
        return Attachments(self._client.connection)

    @property
    def are_shared(self) -> bool:
        """Whether this worker has joined the run. One that has found its job finished never does."""
        return self._client.current is not None

    @property
    def has_other_workers(self) -> bool:
        """Whether another worker may still propose a fact."""
        job = self._client.job
        if job is None or not self.are_shared:
            return False
        return any(worker != self._client.incarnation for worker in job.incarnations)

    def known(self, key: str) -> Any:
        """Return the value, or None if the run has none yet. Waits only once per incarnation."""
        if self._pages_read_by != self._client.incarnation:
            self._pages_read_by = self._client.incarnation
            self._read_pages()
        self._read_stopped_job()
        value = self._client.facts.get(key)
        if value is None:
            return None
        return messages.unpack(value)

    def propose(self, key: str, value: Any, *, comparable_only: bool = False, transient: bool = False) -> None:
        """Propose a value without waiting for the answer. The run soon forgets a `transient` one."""
        check_fact(key, value)
        flags = {"comparable_only": comparable_only, "transient": transient}
        self._send(partial(messages.Proposal, key=key, value=messages.pack(value), **flags))

    def agree(self, key: str, value: Any, *, comparable_only: bool = False, transient: bool = False) -> Any:
        """Return the job's value, which is this one unless another came first. Waits during an outage."""
        deadline = time.monotonic() + COMPARABLE_WAIT_S

        def ask() -> None:
            insists = comparable_only and time.monotonic() < deadline
            self.propose(key, value, comparable_only=insists, transient=transient)

        self._await(lambda: key in self._client.facts, ask)
        if self._client.is_host_lost:  # The next host gets it through `carry_over`.
            self._client.facts.setdefault(key, messages.pack(value))
        self._read_stopped_job()
        return messages.unpack(self._client.facts.get(key) or messages.pack(value))

    def to_carry_over(self, without: tuple[str, ...]) -> dict[str, bytes]:
        """Return the packed facts that last, apart from those whose keys begin like these."""
        facts = self._client.facts.copy()
        return {key: value for key, value in facts.items() if not (key.startswith(without) or _TRANSIENT.match(key))}

    def carry_over(self, facts: Mapping[str, bytes]) -> None:
        """Propose the packed facts of a former host to the new one, which has just admitted this worker."""
        self._pages_read_by = self._client.incarnation
        self._read_pages()
        for key, value in facts.items():
            if key not in self._client.facts:
                self._client.facts[key] = value
                self._send(partial(messages.Proposal, key=key, value=value))

    def forget_evaluations(self, before: int) -> None:
        """Drop the transient facts of the evaluations before this step."""
        for key in list(self._client.facts):
            found = _TRANSIENT.match(key)
            if found and int(found[1]) < before:
                del self._client.facts[key]

    def series(self, name: str) -> list[Any]:
        """Return the values that workers have appended under this name."""
        values: list[Any] = []
        while (value := self.known(f"{name} {len(values)}")) is not None:
            values.append(value)
        return values

    def append(self, name: str, value: Any, within_s: float = APPEND_TIMEOUT_S) -> None:
        """Add a value that the series lacks. This works in any thread, and while the worker is leaving."""
        data = messages.pack(value)
        number = 0
        proposed = -1
        deadline = time.monotonic() + within_s
        while (found := self._client.facts.get(f"{name} {number}")) != data:
            if found is not None:
                number += 1
            elif not self.are_shared or self._client.stopped is not None or time.monotonic() > deadline:
                return
            elif proposed != number:
                self.propose(f"{name} {number}", value)
                proposed = number
            else:
                time.sleep(POLL_S)

    def awaited(self, key: str, within_s: float) -> Any:
        """Like `known`, but wait for another worker to propose the value."""
        deadline = time.monotonic()
        if self.has_other_workers:
            deadline += within_s
        while (value := self.known(key)) is None and time.monotonic() < deadline and not self._controls.stopped():
            time.sleep(10 * POLL_S)
        return value

    def _read_pages(self) -> None:
        pages = self._client.fact_pages
        page = 0
        pages.clear()
        while page < max(pages.copy().values(), default=1):
            request = partial(messages.FactsRequest, page=page)
            if not self._await(partial(pages.__contains__, page), partial(self._send, request)):
                return
            page += 1

    def _read_stopped_job(self) -> None:
        """A finished job's run may stop just before this worker has asked for its facts."""
        job = self._client.job
        if not self._has_read_stored and self._client.stopped is not None and job and job.stage == "trained":
            self._has_read_stored = True
            self._client.facts.update(self.attachments.stored_facts())

    def _send(self, make: Callable[..., messages.Message]) -> None:
        incarnation = self._client.current
        if incarnation is not None and self._client.stopped is None:
            message = make(incarnation=incarnation.number)
            self._controls.background.call_soon(partial(incarnation.send_result, message))

    def _await(self, is_answered: Callable[[], bool], ask: Callable[[], None]) -> bool:
        ask_at = 0.0
        while not is_answered():
            if not self.are_shared or self._controls.stopped() or self._client.is_host_lost:
                return False
            if time.monotonic() >= ask_at:
                ask()
                ask_at = time.monotonic() + ASK_AGAIN_S
            self._controls.background.check()
            time.sleep(POLL_S)
        return True
