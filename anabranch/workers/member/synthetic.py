"""Workers without torch: numpy parameters, simulated steps. Fleets for tests and benchmarks are built from them.

`anabranch worker URL --task synthetic` runs one; `SyntheticWorker` runs hundreds in one process.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from typing import Any

import numpy as np

from anabranch._util.loops import end_tasks
from anabranch._util.shuffle import Indices
from anabranch.errors import SpecError
from anabranch.merge.fragments import Layout
from anabranch.model import Float32, layout_for
from anabranch.queue.client.url import RunUrl
from anabranch.serving.readings import Source
from anabranch.spec import SYNTHETIC, RunSpec
from anabranch.workers.member.client import LEAVE_S, Client
from anabranch.workers.member.incarnation import Incarnation
from anabranch.workers.member.registration import Identity
from anabranch.workers.member.steps.data_ranges import DataFeed

IDLE_S = 0.005  # polling interval while there is nothing to train
UNREADY_S = 0.25  # longer before the model arrives: that wakes the worker anyway, and hundreds may be waiting


class NumpyStore:
    """A `ParameterStore` of plain arrays, one flat vector per fragment."""

    def __init__(self, layout: Layout, seed: int = 0) -> None:
        generator = np.random.default_rng(seed)
        self.theta = [generator.standard_normal(f.size).astype(np.float32) for f in layout.fragments]
        self.base = [theta.copy() for theta in self.theta]

    def delta(self, fragment: int) -> Float32:
        delta: Float32 = self.base[fragment] - self.theta[fragment]
        return delta

    def copy_delta(self, fragment: int) -> Float32:
        return self.delta(fragment)

    def prefer_global_buffers(self, fragment: int) -> None:
        pass

    def pushing(self, fragment: int) -> None:
        pass

    def expect(self, fragment: int, theta: Float32, applied: Float32 | None) -> None:
        pass

    def load(self, fragment: int, theta: Float32) -> None:
        self.base[fragment] = theta
        self.theta[fragment] = theta.copy()

    def blend(self, fragment: int, theta: Float32, alpha: float) -> bool:
        new: Float32 = (theta + np.float32(alpha) * (self.theta[fragment] - theta)).astype(np.float32)
        return self._replace(fragment, theta, new)

    def rebase(self, fragment: int, theta: Float32, applied: Float32 | None) -> bool:
        new = self.theta[fragment] - self.base[fragment] + theta
        return self._replace(fragment, theta, new if applied is None else new + applied)

    def _replace(self, fragment: int, base: Float32, live: Float32) -> bool:
        if not np.isfinite(live).all():
            return False
        self.base[fragment] = base
        self.theta[fragment] = live
        return True

    def recover(self, fragment: int) -> bool:
        if np.isfinite(self.theta[fragment]).all():
            return False
        self.theta[fragment] = self.base[fragment].copy()
        return True

    def initial(self, fragment: int) -> Float32:
        return self.theta[fragment]


@dataclass(frozen=True)
class SyntheticOptions:
    """`task.options` of a synthetic run: `tensors` of `size` elements each."""

    tensors: int = 8
    size: int = 1024
    rows: int = 1  # above 1, each tensor is a matrix with `size` columns

    @classmethod
    def parse(cls, options: Mapping[str, Any]) -> SyntheticOptions:
        for key, value in options.items():
            if key not in cls.__dataclass_fields__:
                raise SpecError(f"task.options.{key} = {value!r}: unknown key; allowed here: rows, size, tensors")
            if type(value) is not int or value < 1:
                raise SpecError(f"task.options.{key} = {value!r}: must be a whole number of at least 1")
        return cls(**options)

    def layout(self, spec: RunSpec) -> Layout:
        shape = (self.rows, self.size) if self.rows > 1 else (self.size,)
        return layout_for(spec, [(f"tensor.{i}", shape) for i in range(self.tensors)])


Train = Callable[[NumpyStore, int], float | None]
"""Applies the step with this number to `store.theta`, and returns a loss or None."""


def decay(store: NumpyStore, step: int) -> float | None:
    """A quadratic bowl: θ shrinks towards zero, so the loss falls if merging works."""
    for theta in store.theta:
        theta *= np.float32(0.99)
    return float(np.mean([np.mean(np.square(theta)) for theta in store.theta]))


@dataclass(frozen=True)
class Pace:
    """The speed and the number of a synthetic worker's simulated steps."""

    step_s: float = 0.01
    tokens: int = 64
    steps: int | None = None  # stop stepping after so many; None: until the run stops


@dataclass(frozen=True)
class SharedItems:
    """A synthetic worker's dataset, which the run hands out. Each step takes a batch of it."""

    items: int
    batch: int
    took: Callable[[int, Indices], None]  # called with epoch and indices before they are trained on
    fingerprint: str = "5f" * 16


class SyntheticWorker:
    """A worker without torch, for tests and benchmarks: a real client and a loop of simulated steps."""

    def __init__(
        self,
        url: RunUrl,
        name: str,
        pace: Pace | None = None,
        *,
        train: Train = decay,
        store: Callable[[Layout], NumpyStore] = NumpyStore,
        data: SharedItems | None = None,
        can_init: bool = True,
        serving: Source | None = None,
    ) -> None:
        self._changed = asyncio.Event()  # a call, version or stop arrived
        identity = Identity(name, label="synthetic", device="none", can_init=can_init, task=SYNTHETIC)
        self.client = Client(url, identity, on_change=self._changed.set, serving=serving)
        self.store: NumpyStore | None = None
        self.ready = asyncio.Event()  # every fragment adopted
        self.step = 0
        self._pace = pace or Pace()
        self._train = train
        self._make_store = store
        self._data = data
        self._feed: DataFeed | None = None
        self._began = 0.0
        self._last = 0.0

    async def run(
        self,
        ending: Callable[[], bool] = lambda: False,
        *,
        drain_s: Callable[[], float] = lambda: LEAVE_S,
        reason: Callable[[], str | None] = lambda: None,
        on_joined: Callable[[], None] = lambda: None,
    ) -> None:
        """Train until the run stops or `ending()` is true, then leave within `drain_s()`."""
        async with AsyncExitStack() as stack:
            record = await self.client.open(stack)
            layout = record.layout or SyntheticOptions.parse(record.spec.task.options).layout(record.spec)
            self.store = self._make_store(layout)
            serving = asyncio.create_task(self.client.serve(record, self.store, layout), name="synthetic: serve")
            acting = asyncio.create_task(
                self._act(self.store, ending, drain_s, reason, on_joined), name="synthetic: train and leave"
            )
            try:
                await asyncio.wait({serving, acting}, return_when=asyncio.FIRST_COMPLETED)
                if serving.done():
                    serving.result()
                    if not self.client.joined.is_set():  # the run ended before we were let in
                        return
                await acting  # it ends with the run
            finally:
                await end_tasks(serving, acting)

    async def _act(
        self,
        store: NumpyStore,
        ending: Callable[[], bool],
        drain_s: Callable[[], float],
        reason: Callable[[], str | None],
        on_joined: Callable[[], None],
    ) -> None:
        """Run the training side, from joining to leaving."""
        await self.client.joined.wait()
        on_joined()
        await self._loop(store, ending)
        incarnation = self.client.current
        if incarnation is not None and self.client.stopped is None:
            if incarnation.is_deferred:
                await incarnation.fetch_deferred(drain_s() / 2)
                incarnation.learner.boundary(self.client.vitals.loss, incarnation.outbox.submit)
            for last in incarnation.learner.farewell():
                incarnation.outbox.submit(last)
        await self.client.leave(self.client.over or reason() or "done", drain_s())

    async def _loop(self, store: NumpyStore, ending: Callable[[], bool]) -> None:
        """Simulate a training thread's steps and boundaries on the event loop."""
        client = self.client
        if self._data is not None and (incarnation := client.current) is not None:
            seed = incarnation.record.spec.seed
            wake = client.range_requests.wake
            self._feed = DataFeed(self._data.items, self._data.fingerprint, seed, incarnation.ledger, wake)
            client.feed(self._feed)
        self._began = time.monotonic()
        self._last = self._began
        while not ending() and client.over is None:
            incarnation = client.current
            if incarnation is not None and client.joined.is_set():
                await self._turn(incarnation, store)
            else:
                await asyncio.sleep(IDLE_S)

    async def _turn(self, incarnation: Incarnation, store: NumpyStore) -> None:
        """Make a step, if there is data for one."""
        adopted = all(incarnation.ledger.version(f) >= 0 for f in range(len(incarnation.ledger)))
        if adopted:
            self.ready.set()
        more = adopted and (self._pace.steps is None or self.step < self._pace.steps)
        if more and self._take_data():
            await self._step(incarnation, store)
        else:  # nothing adopted yet, or out of steps or data: still a member, it adopts and answers
            self._changed.clear()
            if incarnation.learner.boundary(self.client.vitals.loss, incarnation.outbox.submit):
                self.client.progressed()
            with suppress(TimeoutError):
                async with asyncio.timeout(IDLE_S if adopted else UNREADY_S):
                    await self._changed.wait()

    def _take_data(self) -> bool:
        """The next batch, if there is a dataset; False if there is nothing for us now."""
        if self._feed is None or self._data is None:
            return True
        items = self._feed.next(self._data.batch, 0.0)
        if items is not None:
            self._data.took(items.epoch, items.indices)
        idle = items is None and self._feed.idle
        if idle != self.client.vitals.idle:
            self.client.vitals.idle = idle
            self.client.progressed()
        return items is not None

    async def _step(self, incarnation: Incarnation, store: NumpyStore) -> None:
        await asyncio.sleep(self._pace.step_s)
        loss = self._train(store, self.step)
        self.step += 1
        incarnation.ledger.step(self._pace.tokens)
        now = time.monotonic()
        vitals = self.client.vitals
        whole_s = now - self._last
        vitals.stepped(whole_s)
        vitals.train_s = vitals.train_s + whole_s
        vitals.life_s = now - self._began
        vitals.loss = loss
        self._last = now
        incarnation.learner.boundary(loss, incarnation.outbox.submit, self._pace.step_s)
        self.client.progressed()
