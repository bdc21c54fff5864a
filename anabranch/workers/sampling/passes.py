"""Reads the passes over a script's sampler so that every worker gets the same ones, without listing a huge one.

Each pass has its own seed, for the global generators and for those that the sampler holds. Most samplers then need no
earlier pass: their attributes are restored after each, so any epoch can be drawn at any time, and again after the
script has changed the sampler. A *sequential* sampler carries something from pass to pass, such as a counter. Every
worker reads each of its passes once and in order, as the script does alone.
"""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Iterator, MutableSequence
from dataclasses import dataclass
from functools import cached_property
from itertools import batched, count, islice
from typing import Any

from anabranch.workers.data_order import derive_seed
from anabranch.workers.sampling.examples import leaves
from anabranch.workers.sampling.generators import PrivateGenerators, seeded
from anabranch.workers.sampling.sampler_state import SamplerState, nested, set_epoch

KEPT = 2**18  # examples that are kept at least, of a long pass or of a sequential sampler's earlier passes
KEPT_DATASETS = 4  # A pass is listed if it is at most so many times as long as its dataset.
READ_AT_ONCE = 1 << 16  # items
COMPARED = 4096  # items by which two passes are compared


class Pass:
    """One iteration over a sampler. Its length is the number of items that have been read so far."""

    def __init__(self, items: Iterator[Any], generators: PrivateGenerators, shape: Shape) -> None:
        self._items = items
        self._generators = generators
        self._shape = shape
        self._kept: MutableSequence[Any] = array("q")  # It becomes a list if an item is no plain integer.
        self._dropped = 0  # items before the kept ones
        self._window = shape.kept  # items
        self.is_complete = False  # Nothing more will be read.
        self.has_ended = False  # The sampler itself has nothing more.

    def __len__(self) -> int:
        return self._dropped + len(self._kept)

    def __getitem__(self, place: int) -> Any:
        """A kept item replaces one that lies too far back, as a long departed worker's may."""
        return self._kept[(place - self._dropped) % len(self._kept)]

    def __iter__(self) -> Iterator[Any]:
        for place in count():
            if not self.has(place):
                return
            yield self[place]

    def head(self, size: int) -> list[Any]:
        return list(self._kept[:size])

    @property
    def examples(self) -> int:
        """Estimate how many examples are kept."""
        return len(self._kept) * self._shape.kept // self._window

    def begin(self, *, to_the_end: bool) -> None:
        """Read as much as may be kept. With `to_the_end`, that also includes items that an epoch does not use."""
        most = None if to_the_end else self._shape.most
        self._read(1)
        if self._kept and isinstance(self._kept[0], list | tuple):
            self._window = max(1, self._shape.kept // max(1, len(self._kept[0])))
        self._read(min(self._window, most or self._window) - len(self))
        self._cut()

    def has(self, place: int) -> bool:
        """Read beyond `place` by a batch, which shows whether that place belongs to a dropped last batch."""
        while not self.is_complete and len(self) <= place + self._shape.full_batches_of:
            surplus = len(self._kept) - self._window - self._shape.full_batches_of
            if surplus > 0:
                del self._kept[:surplus]
                self._dropped += surplus
            size = max(1, self._window // 16)
            self._read(size if self._shape.most is None else min(size, self._shape.most - len(self)))
            self._cut()
        return place < len(self)

    def _read(self, size: int) -> None:
        stop = len(self) + size
        with self._generators.used():
            for items in batched(islice(self._items, size), READ_AT_ONCE, strict=False):
                if isinstance(self._kept, array) and not _are_indices(items):
                    self._kept = list(self._kept)
                self._kept.extend(items)
        self.has_ended |= len(self) < stop

    def _cut(self) -> None:
        shape = self._shape
        length = len(self)
        if self.has_ended:
            length -= length % shape.full_batches_of
        if shape.most is not None:
            length = min(length, shape.most)
        del self._kept[length - self._dropped :]
        self.is_complete = self.has_ended or length == shape.most


@dataclass(frozen=True)
class Shape:
    """Limits on how many items of a pass over a sampler are kept in memory and used in an epoch."""

    kept: int  # examples
    full_batches_of: int = 1  # items, if a smaller last batch is dropped
    most: int | None = None  # items


@dataclass(frozen=True)
class Behavior:
    """What some trial passes have shown about a sampler."""

    is_listed: bool  # A pass ends within what may be kept.
    is_sequential: bool
    outlasts_its_length: bool  # It is endless, and its length is that of a nominal epoch.
    holds_its_order: bool  # Its order depends on more than the seeds that every release sets.


class Passes:
    """Draws and caches a sampler's order for each epoch, so that every worker gets the same one."""

    def __init__(self, sampler: Any, dataset: Any, full_batches_of: int, most: int | None) -> None:
        self.sampler = sampler
        self.first_epoch = 0  # in which the script begins, and a sequential sampler thus makes its first pass
        self._dataset = dataset
        self._shape = Shape(max(KEPT, KEPT_DATASETS * len(dataset)), full_batches_of, most)
        self._drawn: dict[tuple[int, int], Pass] = {}  # by seed and epoch, in the order of their drawing

    def get(self, seed: int, epoch: int) -> Pass:
        """A sequential sampler cannot go back, so its oldest kept pass replaces an earlier one."""
        if (seed, epoch) in self._drawn:
            return self._drawn[seed, epoch]
        if not self.behavior.is_sequential:
            # Only one iteration may be unfinished, because a sampler may keep its place in its attributes.
            complete = [(key, drawn) for key, drawn in self._drawn.items() if drawn.is_complete]
            self._drawn = dict(complete[-1:])
            self._drawn[seed, epoch] = self._draw(seed, epoch)
            return self._drawn[seed, epoch]
        while (following := self._next_epoch()) <= max(epoch, self.first_epoch):
            self._drawn[seed, following] = self._draw(seed, following)
            while len(self._drawn) > 2 and sum(drawn.examples for drawn in self._drawn.values()) > KEPT:
                del self._drawn[next(iter(self._drawn))]
        return self._drawn.get((seed, epoch), next(iter(self._drawn.values())))

    def _next_epoch(self) -> int:
        """Finish the latest pass, so that the next one begins in the same state on every worker."""
        if not self._drawn:
            return self.first_epoch
        (_, epoch), latest = next(reversed(self._drawn.items()))
        while not latest.is_complete:
            latest.has(len(latest))
        return epoch + 1

    def forget(self) -> None:
        """Draw again if that is possible, since the script may have changed its sampler."""
        if not self.behavior.is_sequential and not self.is_one_pass:
            self._drawn.clear()

    @property
    def is_one_pass(self) -> bool:
        """Whether all epochs continue a single iteration, because nothing ends it."""
        return self.behavior.outlasts_its_length and self._shape.most is None

    def trial(self, seed: int) -> Pass:
        """Return a first pass, without advancing a sequential sampler."""
        if not self.behavior.is_sequential:
            return self.get(seed, 0)
        state = SamplerState(self.sampler, self._dataset)
        self._set_seed(0)
        drawn = self._begin(state, 0, 0, self._shape, to_the_end=True)
        state.restore()
        return drawn

    def _draw(self, seed: int, epoch: int) -> Pass:
        behavior = self.behavior
        state = SamplerState(self.sampler, self._dataset)
        if epoch == self.first_epoch or not behavior.is_sequential:  # A sequential sampler may count in its seed.
            self._set_seed(seed)
        drawn = self._begin(state, seed, epoch, self._shape, to_the_end=behavior.is_listed)
        if drawn.is_complete and not behavior.is_sequential:
            state.restore()
        return drawn

    def _set_seed(self, seed: int) -> None:
        """Samplers with a seed add the epoch themselves, and then draw as they would on one machine."""
        for part in nested(self.sampler):
            fields = getattr(part, "__dict__", {})
            fields.update({name: seed for name in ("seed", "initial_seed") if isinstance(fields.get(name), int)})

    def _begin(self, state: SamplerState, seed: int, epoch: int, shape: Shape, *, to_the_end: bool) -> Pass:
        """Start the sampler's pass for an epoch, with generators that depend only on the seed and that epoch."""
        mixed = derive_seed(seed, epoch)
        generators = PrivateGenerators(mixed, state.seeds(mixed))
        with generators.used():
            with seeded(mixed):
                set_epoch(self.sampler, epoch)
            items = iter(self.sampler)
        drawn = Pass(items, generators, shape)
        drawn.begin(to_the_end=to_the_end)
        return drawn

    @cached_property
    def behavior(self) -> Behavior:
        """The trials have a fixed seed, so whatever they cannot restore changes alike on every worker."""
        state = SamplerState(self.sampler, self._dataset)

        def trial(epoch: int) -> Pass:
            return self._begin(state, 0, epoch, Shape(self._shape.kept), to_the_end=True)

        def rewind() -> None:
            state.restore()
            self._set_seed(0)

        self._set_seed(0)
        first = trial(0)
        counters = state.counters()
        second = trial(0)
        has_counted = state.counters() != counters
        repeats = _begin_alike(first, second)
        is_sequential = has_counted or not repeats
        if not has_counted and not repeats and first.has_ended and _examples(first) == _examples(second):
            # It may only shuffle a list of its own in place, which need not stay shuffled.
            rewind()
            again = trial(0)
            rewind()
            later = trial(1)
            is_sequential = not _begin_alike(first, again) or _begin_alike(first, later)
        state.restore()
        has_other_generators = any(seed != 0 for seed in state.seeds(0).values())
        return Behavior(
            is_listed=first.has_ended,
            is_sequential=is_sequential,
            outlasts_its_length=not first.has_ended and _length(self.sampler) < len(first),
            holds_its_order=is_sequential or not repeats or has_other_generators,
        )


def plain(items: Any) -> Any:
    """Convert indices to values whose text is the same in every process."""
    if hasattr(items, "tolist"):
        return items.tolist()
    if isinstance(items, list | tuple | range):
        return [plain(item) for item in items]
    if isinstance(items, int | str):
        return items
    return type(items).__name__


def _are_indices(items: tuple[Any, ...]) -> bool:
    return set(map(type, items)) == {int} and min(items) >= 0 and max(items) < 2**63


def _begin_alike(one: Pass, other: Pass) -> bool:
    return bool(plain(one.head(COMPARED)) == plain(other.head(COMPARED)))


def _examples(drawn: Pass) -> Counter[Any]:
    return Counter(leaves(plain(drawn.head(len(drawn)))))


def _length(sampler: Any) -> float:
    try:
        return len(sampler)
    except TypeError, NotImplementedError:
        return float("inf")
