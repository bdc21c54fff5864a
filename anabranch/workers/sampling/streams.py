"""The `BatchSource` of a stream, whose items are the micro-batches of the script's loader.

Each worker reads the whole stream and skips the others' items. It cannot go back, so it replaces a dead worker's
items with the next ones. One pass is an epoch, and the positions after its last item are empty up to the
end of that step. All workers find the same epochs, because they read the same stream.
"""

from __future__ import annotations

import copy
import hashlib
import logging
from bisect import bisect_right
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader

from anabranch._util.shuffle import Indices
from anabranch.errors import UsageError
from anabranch.queue.protocol.messages import JobRecipe
from anabranch.workers.sampling.examples import digest, exact_values, float_summary
from anabranch.workers.sampling.generators import PrivateGenerators
from anabranch.workers.sampling.order import sampler_of
from anabranch.workers.sampling.sampler_state import SamplerState, set_epoch

log = logging.getLogger("anabranch.worker")

RECENT_STEPS = 4  # whose batches are kept, because the next lease may begin a little before the job's progress
_END = object()


@dataclass(frozen=True)
class Epoch:
    """One pass over a stream of batches, with its first and last position in the job."""

    number: int
    first: int  # position
    stop: int | None = None  # position, once the end was read
    batches: int = 0


def generators_of(loader: Any, seed: int) -> PrivateGenerators:
    """A stream may shuffle with the global generators or with its sampler's, which differ between workers."""
    inner = getattr(loader, "base_dataloader", loader)
    if not isinstance(inner, DataLoader):
        return PrivateGenerators(seed)
    return PrivateGenerators(seed, SamplerState(sampler_of(inner), inner.dataset).seeds(seed))


def begin_pass(loader: Any, epoch: int) -> Iterator[Any]:
    """Tell the loader or its sampler the epoch, and return a new iterator over it."""
    if callable(getattr(loader, "set_epoch", None)):
        loader.set_epoch(epoch)
    elif isinstance(loader, DataLoader):
        set_epoch(sampler_of(loader), epoch)
    batches: Iterator[Any] = iter(loader)
    return batches


class StreamSource:
    """Gives a worker its micro-batches from a loader that can only be read in order."""

    micro = 1
    ahead = 0
    size = 1
    unit = "micro-batch"

    def __init__(self, loader: Any, examples: int, *, own_seed: int | None, limit: int | None) -> None:
        """`examples` is the size of a micro-batch on all ranks, and `limit` the most micro-batches of an epoch."""
        self._loader = loader
        self.examples = examples
        self._own_seed = own_seed
        self._limit = limit
        self.held: Sequence[tuple[int, int]] = ()  # the ranges of positions that this worker has yet to train
        self._steps: deque[list[int]] = deque()
        self._skipped: list[range] = []
        self._opened: tuple[int, int] | None = None
        self._attributes: list[Any] = []

    def open(self, seed: int, step_size: int) -> list[Any]:
        """Return the first two batches. Some streams can be read only once, so a second call continues the first
        one's pass, unless a hook of the script has changed the stream since."""
        attributes = getattr(getattr(self._loader, "dataset", None), "__dict__", {}).values()
        if self._opened != (seed, step_size) or list(map(id, attributes)) != list(map(id, self._attributes)):
            self._start_over(seed, step_size)
            self._read_to(1)
            self._opened = (seed, step_size)
            self._attributes = list(attributes)
        if self._next is _END:
            return [self._first]
        return [self._first, self._next]

    def _start_over(self, seed: int, step_size: int) -> None:
        self._kept: dict[int, Any] = {}  # by position
        self._ended: list[Epoch] = []
        self._batches: Iterator[Any] | None = None  # None between passes
        self._next: Any = _END
        self._position = 0
        self._step_size = step_size
        self._generators = generators_of(self._loader, seed)
        self._first: Any = _END

    def fingerprint(self) -> str:
        return hashlib.sha256(f"a stream in micro-batches of {self.examples}".encode()).hexdigest()

    def begin(self, recipe: JobRecipe, least: int) -> dict[str, Any]:
        batches = self.open(recipe.seed if self._own_seed is None else self._own_seed, recipe.batch)
        if self._own_seed is not None:
            return {}
        # The second batch differs if the stream is divided among another number of loader processes.
        return {"stream": digest(list(map(exact_values, batches))), "stream values": float_summary(batches)}

    def expect(self, positions: Indices) -> None:
        self._steps.append(positions.tolist())

    def is_empty(self) -> bool:
        begins_a_pass = self._batches is None and self._steps[0][0] == self._position
        return not begins_a_pass and not self.count()  # The script's hooks for a new epoch come before its pass.

    def count(self) -> int:
        return len(self._positions())

    def _positions(self) -> list[int]:
        if self._own_seed is not None:
            return self._steps[0]
        self._find_epochs(max(self._steps[0]) + 1)
        return [
            position
            for position in self._steps[0]
            if not self._is_padding(position) and not any(position in r for r in self._skipped)
        ]

    def _find_epochs(self, stop: int) -> None:
        self._read_to(stop)

    def _is_padding(self, position: int) -> bool:
        epoch = self._epoch_of(position)
        return epoch.stop is not None and position >= epoch.first + epoch.batches

    def load(self) -> list[Any]:
        positions = self._positions()
        if self._own_seed is None and positions:
            self._read_to(max(positions) + 1)
        self._steps.popleft()
        if self._own_seed is not None:
            return [self._kept.pop(0) if self._kept else self._read() for _ in positions]
        return [self._kept.pop(position) if position in self._kept else self._replacement() for position in positions]

    def _replacement(self) -> Any:
        """Return the next unread batch. It stays available if it is one of this worker's own."""
        position = self._position
        self._read_to(position + 1)
        return copy.deepcopy(self._kept[position])

    def drop(self) -> None:
        self._steps.popleft()

    def skip(self, positions: range) -> None:
        self._skipped.append(positions)

    def begin_epoch(self) -> None:
        pass

    def sample(self) -> Any:
        if self._first is _END:
            self._read_to(1)
        return copy.deepcopy(self._first)

    # --- reading ------------------------------------------------------------------------------------------

    def epoch_at(self, first: int, stop: int) -> Epoch:
        """Return the epoch of position `first`, with its end if that comes no later than position `stop`."""
        if self._own_seed is not None:  # Each site's stream has its own length, so the job has one epoch.
            return Epoch(0, 0)
        self._read_to(stop)
        epoch = self._epoch_of(first)
        if epoch.stop is not None and epoch.stop <= stop:
            return epoch
        return Epoch(epoch.number, epoch.first)

    def _epoch_of(self, position: int) -> Epoch:
        number = bisect_right(self._ended, position, key=lambda epoch: epoch.stop or 0)
        if number < len(self._ended):
            return self._ended[number]
        return Epoch(number, self._pass_start)

    @property
    def _pass_start(self) -> int:
        if not self._ended:
            return 0
        return self._ended[-1].stop or 0

    def _read_to(self, stop: int) -> None:
        """Read the stream up to the position `stop`, and keep the batches that are recent or still needed."""
        while (position := self._position) < stop:
            self._kept[position] = self._read()
            if position % self._step_size == 0:
                recent = position - RECENT_STEPS * self._step_size
                self._kept = {
                    position: batch
                    for position, batch in self._kept.items()
                    if position >= recent or self._needs(position)
                }

    def _needs(self, position: int) -> bool:
        return any(position in step for step in self._steps) or any(a <= position < b for a, b in self.held)

    def _read(self) -> Any:
        """Read one batch, and one more to find the end of the pass."""
        with self._generators.used():
            if self._batches is None:
                self._batches = islice(begin_pass(self._loader, len(self._ended)), self._limit)
                self._next = next(self._batches, _END)
            batch = self._next
            if batch is _END:
                number = len(self._ended) + 1
                raise UsageError(f"the training stream is empty in epoch {number}: the job needs more examples")
            self._next = next(self._batches, _END)
        if self._first is _END:
            self._first = copy.deepcopy(batch)
        self._position += 1
        if self._next is _END:
            self._end_pass()
        return batch

    def _end_pass(self) -> None:
        first = self._pass_start
        stop = self._position + -self._position % self._step_size
        self._ended.append(Epoch(len(self._ended), first, stop, self._position - first))
        self._batches = None
        self._position = stop
        if self._own_seed is not None and self._limit is None and len(self._ended) == 1:
            log.warning("this site's stream begins again. With --own-data, the end of a stream ends no epoch")
