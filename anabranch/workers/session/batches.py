"""The iterators behind `Session.batches`: a worker's own data, or its ranges of a shared dataset."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial

from anabranch.errors import UsageError
from anabranch.workers.data.datasets import Shards
from anabranch.workers.member.steps.data_ranges import DataFeed
from anabranch.workers.session.controls import Controls

DATA_POLL_S = 0.05  # interval between checks for calls and versions while waiting for data


def own_batches[T](controls: Controls, source: Iterable[T]) -> Iterator[T]:
    vitals = controls.client.vitals
    # The worker may have waited for ranges before.
    vitals.idle = False
    vitals.waiting_for_data = False
    for item in source:
        if controls.stopped():
            return
        yield item


def feed_for[T](controls: Controls, shards: Shards[T], feed: DataFeed | None) -> DataFeed:
    """Return the previous `feed` if it serves this dataset, so that a second loop resumes. Otherwise start one."""
    client = controls.client
    background = controls.background
    incarnation = client.current
    if incarnation is None:
        raise UsageError("batches() of a shared dataset: join the run first (`start`, or `with session:`)")
    if feed is None or (feed.items, feed.fingerprint) != (len(shards), shards.fingerprint):
        wake = partial(background.call_soon, client.range_requests.wake)
        feed = DataFeed(len(shards), shards.fingerprint, incarnation.record.spec.seed, incarnation.ledger, wake)
        background.call_soon(partial(client.feed, feed))
    return feed


def shared_batches[T](controls: Controls, shards: Shards[T], feed: DataFeed, batch: int) -> Iterator[T]:
    vitals = controls.client.vitals
    while not controls.stopped():
        items = feed.next(batch, DATA_POLL_S)
        controls.background.check()
        if items is not None:
            vitals.idle = False
            vitals.waiting_for_data = False
            yield shards.batch(items.indices, items.epoch)
        elif not controls.await_data(feed.idle):
            return
