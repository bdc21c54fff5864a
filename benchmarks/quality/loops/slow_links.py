"""A fleet whose updates and versions are quantized to 4 bits, and whose versions arrive late.

The product would keep such tiny models in float32. Here their matrices are quantized as a large model's are, and so
are their vectors.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from anabranch.merge import codecs
from anabranch.merge.fragments import Fragment
from benchmarks.quality.loops.fleet import Fleet, Worker

DELAY = 0.25  # of H. On a full link, a fragment needs an eighth of that time in each direction.


class Version(NamedTuple):
    arrival: float  # in steps of the first worker
    fragment: Fragment
    change: np.ndarray  # of the workers' base


def quantized(fragment: Fragment, values: np.ndarray) -> np.ndarray:
    buffers = values.size - fragment.weights
    return codecs.decode("int4", codecs.encode("int4", values, buffers), values.size, buffers)


class SlowLinkFleet(Fleet):
    """The workers train on while a version is on its way, and then rebase onto it."""

    def __init__(self, workers: list[Worker], counts: Sequence[int], inner_steps: int) -> None:
        super().__init__(workers, counts, inner_steps)
        self._bases = [theta.copy() for theta in self._theta]
        self._sent: dict[tuple[Worker, int], np.ndarray] = {}
        self._versions: deque[Version] = deque()

    def _synchronize(self, steps: int) -> None:
        while self._versions and self._versions[0].arrival <= steps:
            self._adopt(self._versions.popleft())
        super()._synchronize(steps)

    def _finish(self) -> None:
        self._adopt_all()
        super()._finish()
        self._adopt_all()
        self._reset(self._workers[0])

    def _upload(self, worker: Worker, fragment: Fragment) -> np.ndarray:
        update = quantized(fragment, self._bases[fragment.index] - worker.read(fragment))
        self._sent[worker, fragment.index] = update.copy()
        return update

    def _broadcast(self, fragment: Fragment) -> None:
        change = quantized(fragment, self._theta[fragment.index] - self._bases[fragment.index])
        self._versions.append(Version(self._workers[0].steps + DELAY * self._inner_steps, fragment, change))

    def _adopt_all(self) -> None:
        while self._versions:
            self._adopt(self._versions.popleft())

    def _adopt(self, version: Version) -> None:
        fragment = version.fragment
        self._bases[fragment.index] += version.change
        for worker in self._workers:
            merged = self._sent.pop((worker, fragment.index), 0.0)
            worker.write(fragment, worker.read(fragment) + version.change + merged)

    def _reset(self, worker: Worker) -> None:
        super()._reset(worker)
        for fragment, base in zip(self._fragments, self._bases, strict=True):
            worker.write(fragment, base)
            self._sent.pop((worker, fragment.index), None)
