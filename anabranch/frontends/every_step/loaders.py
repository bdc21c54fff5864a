"""Sees every batch of every `DataLoader`, from the draw of its indices to the moment when the script receives it.

Torch has no hooks for this, so the methods of its loaders' iterators are wrapped. Subclasses of `DataLoader` and
Accelerate's loaders use the same iterators.
"""

from __future__ import annotations

import threading
import weakref
from collections import deque
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import wraps
from typing import Any, NamedTuple, Protocol

from torch.utils.data import BatchSampler, DataLoader, IterableDataset
from torch.utils.data.dataloader import _BaseDataLoaderIter as TorchIterator

from anabranch.workers.common.patching import replace

_ATTRIBUTE = "_anabranch_pass"
MAX_REMEMBERED = 1 << 17  # batches of one pass, which may be endless


class SlicedBatch(NamedTuple):
    """This worker has got `size` of the `whole` examples. If the batch `is_void`, others train it."""

    whole: int
    size: int
    is_void: bool = False


class LoaderPass:
    """One pass of an iterator over its loader.

    Attributes:
        batch_size: That of a full batch, or None if a batch sampler does not name it.
        has_indices: Whether the loader forms its batches from lists of indices.
        is_lasting: Whether its processes may serve further passes, and keep their seeds for them.
        has_own_batches: Whether a sampler composes them, and so may give each place in a batch a meaning.
        draws_from_globals: Whether the next indices may depend on the global generators. Those of torch's samplers
            do so only at the start of a pass, which spares the other steps the exchange of the generators' states.
        drawn: The batches that are being loaded.
        unused: Those that the script has received, and that have had no backward pass.
        used: The others.
        read_ahead: How many batches the script holds beyond the one that it trains, or None if that is not known yet.
        thread: The thread that has asked for the last batch.
    """

    def __init__(self, loader: DataLoader[Any]) -> None:
        self.loader = weakref.ref(loader)  # A loader may hold its iterator, and a cycle would keep its processes.
        self.dataset = loader.dataset
        self.collate_fn = loader.collate_fn
        self.processes = loader.num_workers
        self.batch_size: int | None = loader.batch_size or getattr(loader.batch_sampler, "batch_size", None)
        self.has_indices = loader.batch_sampler is not None and not isinstance(loader.dataset, IterableDataset)
        self.is_lasting = loader.persistent_workers or type(loader) is not DataLoader
        self.has_own_batches = loader.batch_size is None and not _batches_as_torch_does(loader.batch_sampler)
        self.has_torch_sampler = _has_torch_sampler(loader)
        self.draws_from_globals = True
        self.drawn: deque[SlicedBatch] = deque()
        self.unused: deque[SlicedBatch] = deque(maxlen=MAX_REMEMBERED)
        self.used: deque[SlicedBatch] = deque(maxlen=MAX_REMEMBERED)
        self.read_ahead: int | None = None
        self.thread = 0
        self.is_exhausted = False


def _batches_as_torch_does(batches: Any) -> bool:
    while type(batches).__module__ == "accelerate.data_loader":  # These only pass another's batches on.
        batches = getattr(batches, "batch_sampler", None)
    return getattr(type(batches), "__iter__", None) is BatchSampler.__iter__


def _has_torch_sampler(loader: DataLoader[Any]) -> bool:
    batches: Any = loader.batch_sampler
    return type(batches) is BatchSampler and type(batches.sampler).__module__.startswith("torch.utils.data.")


class LoaderObserver(Protocol):
    """Any thread may call these methods."""

    def ordering(self) -> AbstractContextManager[None]:
        """Surround whatever may draw an order of the examples."""

    def begin_pass(self, source: LoaderPass, seed: int) -> int:
        """Return the seed for the loader's processes."""

    def choose(self, source: LoaderPass, indices: Any) -> tuple[Any, SlicedBatch]:
        """Return the indices that this worker loads."""

    def before_batch(self, source: LoaderPass) -> None: ...

    def after_batch(self, source: LoaderPass, batch: SlicedBatch | None) -> None:
        """The batch is None at the end of the pass."""


def watch_loaders(observer: LoaderObserver, stack: ExitStack) -> None:
    """Report to the observer until `stack` closes."""
    _watch_passes(observer, stack)
    _watch_batches(observer, stack)


def _watch_passes(observer: LoaderObserver, stack: ExitStack) -> None:
    construct = TorchIterator.__init__
    reset: Any = TorchIterator._reset

    @wraps(construct)
    def constructing(iterator: Any, loader: DataLoader[Any]) -> None:
        with observer.ordering():
            construct(iterator, loader)
        source = LoaderPass(loader)
        setattr(iterator, _ATTRIBUTE, source)
        iterator._base_seed = observer.begin_pass(source, iterator._base_seed)

    @wraps(reset)
    def resetting(iterator: Any, loader: DataLoader[Any], first_iter: bool = False) -> None:
        with observer.ordering():
            reset(iterator, loader, first_iter)
        if not first_iter:  # Persistent processes begin another pass, and keep their seeds.
            source = LoaderPass(loader)
            setattr(iterator, _ATTRIBUTE, source)
            observer.begin_pass(source, iterator._base_seed)

    replace(stack, TorchIterator, "__init__", constructing)
    replace(stack, TorchIterator, "_reset", resetting)


def _watch_batches(observer: LoaderObserver, stack: ExitStack) -> None:
    next_indices: Any = TorchIterator._next_index
    next_batch = TorchIterator.__next__

    @wraps(next_indices)
    def choosing(iterator: Any) -> Any:
        source = getattr(iterator, _ATTRIBUTE, None)
        if source is None:
            return next_indices(iterator)
        with observer.ordering() if source.draws_from_globals else nullcontext():
            indices = next_indices(iterator)
        source.draws_from_globals = not source.has_torch_sampler
        own_indices, batch = observer.choose(source, indices)
        source.drawn.append(batch)
        return own_indices

    @wraps(next_batch)
    def delivering(iterator: Any) -> Any:
        source = getattr(iterator, _ATTRIBUTE, None)
        if source is None:
            return next_batch(iterator)
        source.thread = threading.get_ident()
        observer.before_batch(source)
        try:
            data = next_batch(iterator)
        except StopIteration:
            source.is_exhausted = True
            observer.after_batch(source, None)
            raise
        except Exception:  # The script may skip a batch that cannot be loaded.
            if source.drawn:
                source.drawn.popleft()
            raise
        observer.after_batch(source, source.drawn.popleft() if source.drawn else SlicedBatch(1, 1))
        return data

    replace(stack, TorchIterator, "_next_index", choosing)
    replace(stack, TorchIterator, "__next__", delivering)
