"""An inference server in virtual time: continuous batching as processor sharing.

All running requests advance together: an iteration takes `base_s` + `each_s` × requests, and gives each of them a
token or takes `chunk` tokens of its prompt in. So a request needs prompt / `chunk` iterations until its first token,
and one for each further token. This is a model, not a measurement.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from anabranch.serving.readings import Reading


class InferenceRequest(NamedTuple):
    at: float  # seconds
    prompt: int  # tokens
    output: int  # tokens


@dataclass(frozen=True)
class Speed:
    """The speed of a simulated inference server on a dedicated machine."""

    base_s: float
    each_s: float
    chunk: int = 512
    slots: int = 64  # requests at a time; the others wait


class _RunningRequest(NamedTuple):
    until: float  # iterations
    request: InferenceRequest


class Server:
    """A simulated inference server with continuous batching, which gets `share` of its machine's capacity."""

    def __init__(
        self, speed: Speed, requests: Sequence[InferenceRequest], objective_s: float = math.inf, share: float = 1.0
    ):
        """An answer is late if its first token takes longer than `objective_s`."""
        self.first_token_s: list[tuple[float, float]] = []  # arrival, and how long that took
        self._speed = speed
        self._objective_s = objective_s
        self._share = share
        self._coming = deque(requests)
        self._waiting: deque[InferenceRequest] = deque()
        self._reading: list[_RunningRequest] = []  # heap: prompts
        self._running: list[_RunningRequest] = []  # heap: everything in the batch
        self._iterations = 0.0
        self._now = 0.0
        self._shared_until = 0.0
        self._shared = 1.0
        self._late = 0
        self._latency_s = 0.0
        self._spent_s = 0.0

    def shares(self, until: float, share: float) -> None:
        """Scale the server's capacity by `share` until the given time."""
        self._shared_until = max(self._shared_until, until)
        self._shared = share

    def advance(self, now: float) -> None:
        while self._now < now:
            until = min(now, self._coming[0].at if self._coming else now)
            if self._now < self._shared_until:
                until = min(until, self._shared_until)
            self._run(max(until, self._now))
            while self._coming and self._coming[0].at <= self._now:
                self._waiting.append(self._coming.popleft())
                self._admit()

    def reading(self) -> Reading:
        """Return the server's current metrics."""
        answered = len(self.first_token_s)
        there = len(self._running), len(self._waiting)
        return Reading(*there, 0.0, answered, self._late, self._latency_s, self._spent_s)

    def _run(self, until: float) -> None:
        while self._running:
            next_end = min(self._running[0].until, self._reading[0].until if self._reading else math.inf)
            share = self._share * (self._shared if self._now < self._shared_until else 1.0)
            rate = share / (self._speed.base_s + self._speed.each_s * len(self._running))
            ends_at = self._now + (next_end - self._iterations) / rate
            if ends_at > until:
                self._iterations += (until - self._now) * rate
                break
            self._now = ends_at
            self._iterations = next_end
            self._finish(next_end)
        self._now = until

    def _finish(self, iterations: float) -> None:
        if self._reading and self._reading[0].until <= iterations:
            at = heapq.heappop(self._reading).request.at
            took_s = self._now - at
            self.first_token_s.append((at, took_s))
            self._latency_s += took_s
            if took_s > self._objective_s:
                self._late += 1
        else:
            self._spent_s += self._now - heapq.heappop(self._running).request.at
            self._admit()

    def _admit(self) -> None:
        while self._waiting and len(self._running) < self._speed.slots:
            request = self._waiting.popleft()
            read = self._iterations + max(1.0, request.prompt / self._speed.chunk)
            heapq.heappush(self._reading, _RunningRequest(read, request))
            heapq.heappush(self._running, _RunningRequest(read + request.output, request))
