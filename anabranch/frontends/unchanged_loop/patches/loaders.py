"""Sees every batch of every `DataLoader`, from the draw of its indices to the moment when the script receives it.

Torch has no hooks for this, so the methods of its loaders' iterators are wrapped. Subclasses of `DataLoader` and
Accelerate's loaders use the same iterators. Some libraries, such as fastai, pass them a look-alike of a loader.
"""

from __future__ import annotations

import threading
import weakref
from collections import deque
from collections.abc import Sized
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import wraps
from typing import TYPE_CHECKING, Any, Protocol

from torch.utils.data import BatchSampler, DataLoader, IterableDataset, RandomSampler
from torch.utils.data.dataloader import _BaseDataLoaderIter as TorchIterator
from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter as ProcessIterator
from torch.utils.data.dataloader import _SingleProcessDataLoaderIter as PlainIterator

from anabranch.frontends.unchanged_loop.patches.operations import unobserved
from anabranch.frontends.unchanged_loop.patches.stand_ins import StandIn
from anabranch.frontends.unchanged_loop.states import TrackedBatch
from anabranch.workers.common.patching import replace

if TYPE_CHECKING:
    from anabranch.workers.sampling.examples import BatchSample

_ATTRIBUTE = "_anabranch_pass"
MAX_REMEMBERED = 1 << 17  # A pass may be endless, so only this many of its batches are remembered.


class LoaderPass:
    """The state of one iteration over a script's `DataLoader`.

    Attributes:
        batch_size: That of a full batch, or None if the loader does not name it.
        is_stream: Whether the dataset has no indices.
        is_stateful: Whether the dataset's examples depend on its earlier reads, or None before `try_dataset`.
        has_indices: Whether the loader forms its batches from lists of indices.
        is_lasting: Whether its processes may serve further passes, and keep their seeds for them.
        is_in_order: Whether the batches arrive in the order of their draws.
        has_own_batches: Whether a sampler composes them, and so may give each place in a batch a meaning.
        is_shuffled: Whether torch's sampler draws them at random from the whole dataset.
        can_skip: Whether a batch can be left unloaded.
        draws_from_globals: Whether the next indices may depend on the global generators. Those of torch's samplers
            do so only at the start of a pass, which spares the other steps the exchange of the generators' states.
        drawn: The batches that are being loaded.
        unused: Those that the script has received, and that have had no backward pass.
        used: The latest of the others.
        used_count: The number of all of those.
        read_ahead: How many batches the script holds beyond the one that it trains, or None if that is not known yet.
        is_read_ahead_observed: Whether a forward pass has shown that. Otherwise the script may have skipped them.
        is_rest_counted: Whether the position includes the batches that the script has skipped at its end.
        thread: The thread that has asked for the last batch.
        next_node: The number of the first node of autograd after that batch, as long as no job has begun.
        first_batch: Describes a stream's first batch, if it was read before any job.
    """

    def __init__(self, iterator: Any, loader: Any) -> None:
        batch_sampler = getattr(loader, "batch_sampler", None)
        own_size = getattr(loader, "batch_size", None)
        self.loader = weakref.ref(loader)  # A loader may hold its iterator, and a cycle would keep its processes.
        self.dataset = loader.dataset
        self.collate_fn = loader.collate_fn
        self.processes = loader.num_workers
        self.batch_size: int | None = own_size or getattr(batch_sampler, "batch_size", None)
        self.is_stream = isinstance(loader.dataset, IterableDataset) or bool(iterator._dataset_kind)
        self.is_stateful: bool | None = None
        self.has_indices = batch_sampler is not None and not self.is_stream
        self.is_lasting = loader.persistent_workers or type(loader) is not DataLoader
        self.is_in_order = getattr(loader, "in_order", True)
        self.has_own_batches = own_size is None and _plain_batch_sampler(batch_sampler) is None
        self.is_shuffled = self.has_indices and _is_shuffled(loader)
        self.can_skip = not self.is_stream and type(iterator) in (PlainIterator, ProcessIterator)
        self.has_torch_sampler = _has_torch_sampler(batch_sampler)
        self.draws_from_globals = True
        self.stand_in = StandIn()
        self.drawn: deque[TrackedBatch] = deque()
        self.unused: deque[TrackedBatch] = deque(maxlen=MAX_REMEMBERED)
        self.used: deque[TrackedBatch] = deque(maxlen=MAX_REMEMBERED)
        self.used_count = 0
        self.read_ahead: int | None = None
        self.is_read_ahead_observed = False
        self.is_rest_counted = False
        self.thread = 0
        self.next_node = 0
        self.first_batch: BatchSample | None = None
        self.is_exhausted = False

    def try_dataset(self) -> None:
        """Make every worker load all batches of a stateful dataset. Call this before a batch may be divided."""
        if self.is_stateful is not None:
            return
        # This module is imported while the script's libraries still are.
        from anabranch.trials.dataset_reads import is_stateful

        with unobserved():
            self.is_stateful = not self.is_stream and is_stateful(self.dataset)
        if self.is_stateful:
            self.can_skip = False
            self.is_shuffled = False

    @property
    def is_read_by_all(self) -> bool:
        """Whether all workers must read the same batches, of which each trains others."""
        return self.is_stream or bool(self.is_stateful)

    @property
    def expected_batches(self) -> int:
        """An estimate, or 0. Asking the loader would run the script's sampler, which may draw random numbers."""
        if self.is_stream or not isinstance(self.dataset, Sized):
            return 0
        return len(self.dataset) // (self.batch_size or 1)


def _plain_batch_sampler(batches: Any) -> Any:
    """Return the batch sampler behind this one if it forms its batches as torch's does, or else None."""
    while type(batches).__module__ == "accelerate.data_loader":  # These only pass another's batches on.
        batches = getattr(batches, "batch_sampler", None)
    if getattr(type(batches), "__iter__", None) is BatchSampler.__iter__:
        return batches
    return None


def _is_shuffled(loader: Any) -> bool:
    sampler = getattr(_plain_batch_sampler(loader.batch_sampler), "sampler", None)
    if sampler is None and loader.batch_size is not None:
        sampler = loader.sampler
    is_known = type(sampler).__module__.startswith(("torch.utils.data.", "accelerate."))
    return is_known and isinstance(sampler, RandomSampler) and sampler.data_source is loader.dataset


def _has_torch_sampler(batches: Any) -> bool:
    return type(batches) is BatchSampler and type(batches.sampler).__module__.startswith("torch.utils.data.")


class LoaderObserver(Protocol):
    """Receives the passes and batches of every `DataLoader`. Any thread may call its methods."""

    def ordering(self) -> AbstractContextManager[None]:
        """Surround whatever may draw an order of the examples."""

    def begin_pass(self, source: LoaderPass, seed: int) -> int:
        """Return the seed for the loader's processes."""

    def choose(self, source: LoaderPass, indices: Any) -> tuple[Any, TrackedBatch]:
        """Return the indices that this worker loads. A stream has none to choose."""

    def before_batch(self, source: LoaderPass) -> None: ...

    def after_batch(self, source: LoaderPass, batch: TrackedBatch, data: Any) -> Any:
        """Return what the script gets. The data is None if the batch was not loaded."""

    def after_pass(self, source: LoaderPass) -> None: ...


def watch_loaders(observer: LoaderObserver, stack: ExitStack) -> None:
    """Report every loader's passes, indices and batches to the observer, until `stack` closes."""
    _watch_passes(observer, stack)
    _watch_draws(observer, stack)
    _watch_batches(observer, stack)
    _skip_in_processes(stack)


def _watch_passes(observer: LoaderObserver, stack: ExitStack) -> None:
    """Give a loader's iterator a new `LoaderPass` whenever it begins a pass."""
    construct = TorchIterator.__init__
    reset: Any = TorchIterator._reset

    @wraps(construct)
    def constructing(iterator: Any, loader: DataLoader[Any]) -> None:
        with observer.ordering():
            construct(iterator, loader)
        source = LoaderPass(iterator, loader)
        setattr(iterator, _ATTRIBUTE, source)
        iterator._base_seed = observer.begin_pass(source, iterator._base_seed)

    @wraps(reset)
    def resetting(iterator: Any, loader: DataLoader[Any], first_iter: bool = False) -> None:
        with observer.ordering():
            reset(iterator, loader, first_iter)
        if not first_iter:  # Persistent processes begin another pass, and keep their seeds.
            source = LoaderPass(iterator, loader)
            setattr(iterator, _ATTRIBUTE, source)
            observer.begin_pass(source, iterator._base_seed)

    replace(stack, TorchIterator, "__init__", constructing)
    replace(stack, TorchIterator, "_reset", resetting)


class _NotLoaded(Exception):
    """Raised in a single-process loader to skip a batch after its indices are drawn, before its examples are read."""


def _watch_draws(observer: LoaderObserver, stack: ExitStack) -> None:
    """Let the observer choose which of the sampler's indices are loaded."""
    next_indices: Any = TorchIterator._next_index

    @wraps(next_indices)
    def choosing(iterator: Any) -> Any:
        source = getattr(iterator, _ATTRIBUTE, None)
        if source is None or source.is_stream:
            return next_indices(iterator)
        with observer.ordering() if source.draws_from_globals else nullcontext():
            indices = next_indices(iterator)
        source.draws_from_globals = not source.has_torch_sampler
        own_indices, batch = observer.choose(source, indices)
        source.drawn.append(batch)
        if batch.is_copy and type(iterator) is PlainIterator:
            raise _NotLoaded
        return own_indices

    replace(stack, TorchIterator, "_next_index", choosing)


def _watch_batches(observer: LoaderObserver, stack: ExitStack) -> None:
    """Pass each batch through the observer on its way to the script."""
    next_batch = TorchIterator.__next__

    @wraps(next_batch)
    def delivering(iterator: Any) -> Any:
        source = getattr(iterator, _ATTRIBUTE, None)
        if source is None:
            return next_batch(iterator)
        source.thread = threading.get_ident()
        observer.before_batch(source)
        try:
            with observer.ordering() if source.is_read_by_all and not source.processes else nullcontext():
                data = next_batch(iterator)
        except _NotLoaded:
            data = None
        except StopIteration:
            source.is_exhausted = True
            observer.after_pass(source)
            raise
        except Exception:  # The script may skip a batch that cannot be loaded.
            if source.drawn:
                source.drawn.popleft()
            raise
        batch = source.drawn.popleft() if source.drawn else TrackedBatch(1, 1)
        return observer.after_batch(source, batch, data)

    replace(stack, TorchIterator, "__next__", unobserved()(delivering))


class _IndexQueue:
    """Stands in front of the queue of a loader's process, and passes on only the batches that must be loaded."""

    def __init__(self, queue: Any, source: LoaderPass) -> None:
        self._queue = queue
        self._source = source

    def put(self, task: Any) -> None:
        if not self._source.drawn[-1].is_copy:
            self._queue.put(task)


def _skip_in_processes(stack: ExitStack) -> None:
    """Enter a batch that is not loaded as one whose result has arrived already."""
    request_batch: Any = ProcessIterator._try_put_index

    @wraps(request_batch)
    def requesting(iterator: Any) -> None:
        source = getattr(iterator, _ATTRIBUTE, None)
        if source is None or not source.can_skip:
            request_batch(iterator)
            return
        task = iterator._send_idx
        queues = iterator._index_queues
        iterator._index_queues = [_IndexQueue(queue, source) for queue in queues]
        try:
            request_batch(iterator)
        finally:
            iterator._index_queues = queues
        if iterator._send_idx > task and source.drawn[-1].is_copy:
            iterator._task_info[task] += (None,)
            iterator._tasks_outstanding -= 1
            for _ in queues[1:]:  # The same process gets the next batch, or one of two would never get any.
                next(iterator._worker_queue_idx_cycle)

    replace(stack, ProcessIterator, "_try_put_index", requesting)
