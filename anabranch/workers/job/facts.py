"""The facts that a job's workers agree on through the run. It runs in the training thread of rank 0.

The first value that reaches the run wins (`orchestrator/core/job/facts.py`). Steps in keys are those of the recipe.

| key | value |
| --- | --- |
| `settings`, `data`, `data on N ranks`, `order` | the first worker's settings and data (`admission.py`) |
| `first step` | the step from which the job's evaluations are stored |
| `evaluation at STEP`, `… + N batches` | an evaluation's results |
| `metrics of epoch N`, `plateau I, call N` | what Lightning's callbacks and plateau schedulers monitor |
| `rates at STEP` | a sample of the learning rates (`rates.py`) |
| `checkpoint at STEP` | a worker has saved a checkpoint of this job |
| `end of epoch N` | the step at which the script skipped the rest of that epoch |
| `last step` | the step at which the script stopped early |
| `averaged model` | the blob of the weights that a script's own averaging gave |
| `average N`, `average of epochs N` | the same for an average that a plain loop keeps beside its model |
| `passed epoch N`, `passed step STEP` | the scheduler calls and the state that a loop left there (`loop/course.py`) |
| `schedulers that count steps`, `NAME at POINT, call N` | see `loop/schedules.py` and `loop/decisions.py` |

A run with schema 5 has no facts, and a stopped one takes none. Each worker then keeps its own values.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any

from anabranch.queue.protocol import messages
from anabranch.workers.controls import Controls

SCHEMA = 6  # the first message schema with facts
POLL_S = 0.002
ASK_AGAIN_S = 3.0  # An answer is lost in a gap of the broadcast.
COMPARABLE_S = 60.0  # to wait for the result of a worker that has the job's held-out data


class JobFacts:
    def __init__(self, controls: Controls) -> None:
        self._controls, self._client = controls, controls.client
        self._read_by = 0  # the incarnation that has read all pages

    @property
    def are_shared(self) -> bool:
        return (incarnation := self._client.current) is not None and incarnation.record.schema >= SCHEMA

    def known(self, key: str) -> Any:
        """Return the value, or None if the run has none yet. Waits only once per incarnation."""
        if self._read_by != self._client.incarnation:
            self._read_by = self._client.incarnation
            self._read_pages()
        value = self._client.facts.get(key)
        return None if value is None else messages.unpack(value)

    def propose(self, key: str, value: Any, *, comparable_only: bool = False) -> None:
        """Propose a value without waiting for the answer."""
        self._send(partial(messages.Proposal, key=key, value=messages.pack(value), comparable_only=comparable_only))

    def agree(self, key: str, value: Any, *, comparable_only: bool = False) -> Any:
        """Return the job's value, which is this one unless another came first. Waits during an outage."""
        until = time.monotonic() + COMPARABLE_S
        self._await(
            lambda: key in self._client.facts,
            lambda: self.propose(key, value, comparable_only=comparable_only and time.monotonic() < until),
        )
        return messages.unpack(self._client.facts.get(key) or messages.pack(value))

    def _read_pages(self) -> None:
        heard, page = self._client.fact_pages, 0
        heard.clear()
        while page < max(heard.copy().values(), default=1):
            request = partial(messages.FactsRequest, page=page)
            if not self._await(partial(heard.__contains__, page), partial(self._send, request)):
                return
            page += 1

    def _send(self, make: Callable[..., messages.Message]) -> None:
        if (incarnation := self._client.current) is not None and self.are_shared and self._client.stopped is None:
            message = make(incarnation=incarnation.number)
            self._controls.background.call_soon(partial(incarnation.send_result, message))

    def _await(self, is_answered: Callable[[], bool], ask: Callable[[], None]) -> bool:
        ask_at = 0.0
        while not is_answered():
            if not self.are_shared or self._controls.stopped():
                return False
            if time.monotonic() >= ask_at:
                ask()
                ask_at = time.monotonic() + ASK_AGAIN_S
            self._controls.background.check()
            time.sleep(POLL_S)
        return True
