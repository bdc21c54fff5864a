"""Handles `zip(job.batches(), other)`. A worker may get more batches than an epoch has, so `other` must not end."""

from __future__ import annotations

import gc
from collections.abc import Iterable
from operator import length_hint
from typing import Any

from torch.utils.data import DataLoader, RandomSampler

from anabranch.engines.refusal import refuse
from anabranch.frontends.share_loop.guards.script_line import script_line


def partners(batches: object) -> list[Any]:
    """Return the iterators that a `zip` advances together with this one. It searches the whole heap."""
    groups = [referrer for referrer in gc.get_referrers(batches) if type(referrer) is tuple and len(referrer) > 1]
    if groups:
        zips = [referrer for referrer in gc.get_referrers(*groups) if type(referrer) is zip]
    else:
        zips = []
    return [other for zipped in zips for other in zipped.__reduce__()[1] if other is not batches]


def make_endless(partner: Any, objects: Iterable[Any], epoch_batches: int) -> None:
    """Let a shuffled loader among the script's `objects` start over, and refuse any other partner that would end."""
    length = length_hint(partner)
    if not length:
        return
    order = getattr(partner, "_index_sampler", None)
    loader = next(
        (candidate for candidate in objects if type(candidate) is DataLoader and candidate._index_sampler is order),
        None,
    )
    if loader is None or not isinstance(loader.sampler, RandomSampler) or loader.persistent_workers:
        length = 0
    if loader is None or length < epoch_batches:
        refuse(
            f"{script_line()} zips job.batches() with a sequence that ends, but a worker gets other batches than the "
            "script alone, and may get more. Put examples that belong together into one dataset, take indices from "
            "job.batches(numbered=True), or zip with an endless iterator"
        )
        return
    fetch = partner._next_data

    def next_data() -> Any:
        nonlocal fetch
        try:
            return fetch()
        except StopIteration:
            fetch = iter(loader)._next_data
            return fetch()

    partner._next_data = next_data
