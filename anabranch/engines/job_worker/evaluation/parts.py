"""Gathers the results of all batches of one evaluation, of which this worker computes only some.

Workers claim one *part*, a run of batches, after another, so a faster one does more. Once all parts are claimed, a
worker waits for about as long as a part takes, and then computes the missing ones too. It therefore never depends on
another worker. The cipher's name is in every key, so only workers with the same weights and data see each other.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import pairwise
from typing import Any

from anabranch.engines.facts import JobFacts
from anabranch.errors import AnabranchError
from anabranch.identity.disclosure.predictions import Cipher
from anabranch.queue.protocol.messages import FACT_LIMIT

log = logging.getLogger("anabranch.worker")

POLL_S = 0.005
PATIENCE = 1.5  # in the times of this worker's longest part
MAX_TRANSFERS = 4  # at a time
EXTRA_TTL_S = 300.0  # on the server, beyond the time of the whole evaluation

#: Yields the result of each of these batches. It raises an error before the last one if they must not be published.
Evaluate = Callable[[list[int]], Iterator[Any]]


class EvaluationParts:
    """Divides the batches of one evaluation among the workers, and gathers their results. Call `gather` once.

    Attributes:
        own: The results that this worker has computed, by batch. They take precedence.
        own_s: The time that those took.
    """

    def __init__(self, facts: JobFacts, key: str, cipher: Cipher, batches: int, count: int) -> None:
        self._facts = facts
        self._key = key
        self._cipher = cipher
        count = min(batches, count)
        bounds = [batches * part // count for part in range(count + 1)]
        self._parts = [range(start, stop) for start, stop in pairwise(bounds)]
        self._received: dict[int, Future[list[Any] | None]] = {}  # by part
        self.own: dict[int, Any] = {}
        self.own_s = 0.0

    def gather(self, evaluate: Evaluate, worker: int, begin_at: float, whole_s: float) -> list[Any]:
        """Each worker begins at another share of the parts, so that claims rarely collide."""
        count = len(self._parts)
        first = int(begin_at * len(self._parts))
        order = [*range(first, count), *range(first)]
        longest_s = whole_s / count
        pool = ThreadPoolExecutor(MAX_TRANSFERS, "anabranch evaluation")
        try:
            for part in order:
                if self._claim(part, worker):
                    longest_s = max(longest_s, self._compute(part, evaluate, pool, whole_s))
                self._receive(order, pool)
            deadline = time.monotonic() + PATIENCE * longest_s
            while lacking := self._receive(order, pool):
                if time.monotonic() < deadline:
                    time.sleep(POLL_S)
                else:
                    self._compute(lacking[0], evaluate, pool, whole_s)
            return [result for part in range(count) for result in self._results(part, evaluate)]
        finally:
            pool.shutdown(wait=False)  # The others may still need an upload.

    def _fact_name(self, kind: str, part: int) -> str:
        return f"{self._key}, {kind} {self._cipher.name} {part}"

    def _is_computed(self, part: int) -> bool:
        return all(number in self.own for number in self._parts[part])

    def _claim(self, part: int, worker: int) -> bool:
        name = self._fact_name("claim", part)
        return self._facts.known(name) is None and self._facts.agree(name, worker, transient=True) == worker

    def _compute(self, part: int, evaluate: Evaluate, pool: ThreadPoolExecutor, whole_s: float) -> float:
        """Compute and publish a part, unless another worker's result comes first. Returns the time."""
        began = time.monotonic()
        numbers = list(self._parts[part])
        for number, result in zip(numbers, evaluate(numbers), strict=False):
            self.own[number] = result
            if self._facts.known(self._fact_name("part", part)) is not None:
                break
        else:
            pool.submit(self._publish, part, [self.own[number] for number in numbers], whole_s + EXTRA_TTL_S)
        took_s = time.monotonic() - began
        self.own_s += took_s
        return took_s

    def _publish(self, part: int, results: list[Any], ttl_s: float) -> None:
        try:
            name = self._fact_name("part", part)
            data = self._cipher.encrypt(name, results)
            if len(data) < FACT_LIMIT - 16:
                value = data
            else:
                value = self._facts.attachments.upload(data, ttl_s, ttl_s)
            self._facts.propose(name, value, transient=True)
        except Exception as error:  # The results are the script's own objects.
            log.warning("the other workers repeat a part of the evaluation, which could not be sent: %r", error)

    def _receive(self, parts: list[int], pool: ThreadPoolExecutor) -> list[int]:
        """Begin to read the parts that were published, and return those that this worker still lacks."""
        parts = [part for part in parts if not self._is_computed(part)]
        for part in parts:
            if part in self._received:
                continue
            value = self._facts.known(self._fact_name("part", part))
            if value is not None:
                self._received[part] = pool.submit(self._read, part, value)
        return [part for part in parts if part not in self._received]

    def _read(self, part: int, value: Any) -> list[Any] | None:
        try:
            if isinstance(value, bytes):
                data = value
            else:
                data = self._facts.attachments.download(value)
        except (AnabranchError, ValueError) as error:
            log.info("a part of the evaluation is repeated, because it cannot be downloaded: %s", error)
            return None
        results: list[Any] | None = self._cipher.decrypt(self._fact_name("part", part), data)
        return results

    def _results(self, part: int, evaluate: Evaluate) -> list[Any]:
        numbers = self._parts[part]
        if not self._is_computed(part):
            results = self._received[part].result()
            if results is not None:
                return results
        missing = [number for number in numbers if number not in self.own]
        if missing:
            self.own.update(zip(missing, evaluate(missing), strict=True))
        return [self.own[number] for number in numbers]
