"""Finds out whether a map-style dataset is *stateful*: its earlier reads, and not only the index, choose an example.

Such a dataset cannot be divided by its indices, and loses an example to every further read. A cache, a read counter
or an augmentation of the indexed example does not make a dataset stateful.
"""

from __future__ import annotations

import io
import itertools
import logging
import multiprocessing.queues
import queue
from collections.abc import Iterator, Mapping, Sized
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, NoReturn

import numpy as np
import torch
from torch.utils.data import ConcatDataset, IterableDataset, Subset, TensorDataset
from torch.utils.data._utils import worker as loader_process
from torch.utils.weak import WeakIdKeyDictionary

from anabranch.inspection.captured_values import CapturedValues
from anabranch.inspection.content import MAX_FIELDS, Content
from anabranch.trials.dataset_state import DatasetState, position_in, put
from anabranch.trials.state_restore import has_other_threads, same_draws, undone
from anabranch.workers.common.library_types import is_a
from anabranch.workers.common.patching import replace
from anabranch.workers.sampling.generators import is_generator, seeded

log = logging.getLogger("anabranch.worker")

TRIED_EXAMPLES = 12

_STORED = (list, tuple, range, dict, np.ndarray, torch.Tensor, TensorDataset)
_CONSUMABLE = (Iterator, queue.Queue, queue.SimpleQueue, multiprocessing.queues.Queue)
_verdicts: Any = WeakIdKeyDictionary()

_Reading = list[tuple[str, ...]]  # For each field of the examples, it has their digests.


class IrreversibleRead(BaseException):
    """A test read of a dataset would consume an iterator or queue. The dataset's handlers must not catch this."""


class _Tripwire:
    """Stands in for a dataset's iterator or queue during a test read, and raises `IrreversibleRead` if it is used."""

    def __getattr__(self, *_: object) -> NoReturn:
        raise IrreversibleRead

    __iter__ = __getattr__
    __next__ = __getattr__


@contextmanager
def reads_undone(dataset: Any) -> Iterator[None]:
    """Restore the dataset after the block. Raises `IrreversibleRead` before a read that could not be undone."""
    with ExitStack() as stack:
        state = DatasetState(dataset)
        stack.callback(state.restore)
        consumable = [held for held in state.values if _is_consumable(held.value)]
        for held in consumable:
            put(held, _Tripwire())
        captured = CapturedValues({"dataset": dataset})  # It also reaches closures and global variables.
        if captured.has_iterator and not isinstance(dataset, Iterator):
            raise IrreversibleRead
        for held in consumable:
            if isinstance(held.value, itertools.count):  # It may only count the reads.
                put(held, itertools.count())
        if not has_other_threads():
            stack.enter_context(undone(captured))
        stack.enter_context(same_draws(captured))
        yield


def _is_consumable(value: Any) -> bool:
    if isinstance(value, io.IOBase):
        return not value.closed and value.readable() and position_in(value) is None
    return isinstance(value, _CONSUMABLE)


def is_stateful(dataset: Any) -> bool:
    """Try a few reads, and undo them. A dataset that cannot be read yet is tried again by the next call."""
    if type(dataset) is Subset:
        return is_stateful(dataset.dataset)
    if type(dataset) in _STORED or isinstance(dataset, IterableDataset) or not isinstance(dataset, Sized):
        return False
    if _is_plain_table(dataset):
        return False
    with suppress(KeyError, TypeError):  # Some objects have no weak references.
        return bool(_verdicts[dataset])
    try:
        verdict = any(map(is_stateful, _kinds_of_parts(dataset))) or _depends_on_reads(dataset)
    except IrreversibleRead:
        verdict = True
    except Exception as error:  # A custom sampler may use other keys, and a loop may fill its dataset later.
        log.debug("the dataset's reads cannot be tried: %r", error)
        return False
    with suppress(TypeError):
        _verdicts[dataset] = verdict
    return verdict


def _is_plain_table(dataset: Any) -> bool:
    return is_a(dataset, "datasets.arrow_dataset.Dataset") and dataset.format["type"] != "custom"


def _kinds_of_parts(dataset: Any) -> list[Any]:
    """Return a concatenation's parts, one of each class, because a sample of the whole may miss a small one."""
    if not isinstance(dataset, ConcatDataset):
        return []
    parts = [part.dataset if type(part) is Subset else part for part in dataset.datasets]
    return list({type(part): part for part in parts}.values())


def _depends_on_reads(dataset: Any) -> bool:
    """Whether the order of the reads or a random draw, rather than the index, decides which example is read."""
    first, second, reseeded = _readings(dataset)
    if first == second == reseeded:
        return False
    fields = list(zip(first, second, reseeded, strict=False))
    repeated = zip(*_readings(dataset), strict=False)
    # An unseeded augmentation differs between two trials, whereas the effects of a restored state recur.
    fields = [field for field, again in zip(fields, repeated, strict=False) if field == again]
    if any(once != twice for once, twice, _ in fields):
        return True
    # With equal draws, an augmentation still gives each index another result, but a drawn example is the same.
    drawn_fields = [once for once, _, other in fields if once != other]
    drawn = list(zip(*drawn_fields, strict=True))
    return len(set(drawn)) < len(drawn)


def _readings(dataset: Any) -> tuple[_Reading, _Reading, _Reading]:
    """Read some examples forwards, backwards, and with another seed for the dataset's own generators."""
    indices = np.unique(np.linspace(0, len(dataset) - 1, TRIED_EXAMPLES).astype(int)).tolist()
    with reads_undone(dataset), ExitStack() as stack:
        try:
            fields = _read_fields(dataset, 0)
        except AttributeError, AssertionError:  # The dataset may rely on `get_worker_info`.
            info = loader_process.WorkerInfo(id=0, num_workers=1, seed=0, dataset=dataset)
            replace(stack, loader_process, "_worker_info", info)
            fields = _read_fields(dataset, 0)
        failed = ["failed"] * len(fields)
        captured = CapturedValues({"dataset": dataset})  # That first read may have created a generator.

        def read(order: list[int], seed: int) -> _Reading:
            examples = {}
            for index in order:
                with suppress(Exception), same_draws(captured, seed), seeded(0):  # A cursor may reach its end.
                    examples[index] = _read_fields(dataset, index)
            return list(itertools.zip_longest(*(examples.get(index, failed) for index in indices)))

        first = read(indices, 0)
        second = read(indices[::-1], 0)
        has_generators = any(map(is_generator, captured.mutable))
        return first, second, read(indices, 1) if has_generators else first


def _read_fields(dataset: Any, index: int) -> list[str]:
    """Read one example as a loader does, and return a digest of each of its fields."""
    if callable(getattr(dataset, "__getitems__", None)):
        example = dataset.__getitems__([index])
        if isinstance(example, list) and len(example) == 1:  # Otherwise the dataset has collated it.
            example = example[0]
    else:
        example = dataset[index]
    fields = [example]
    if isinstance(example, Mapping):
        fields = list(example.values())
    elif isinstance(example, list | tuple) and len(example) <= MAX_FIELDS:
        fields = list(example)
    contents = [Content([field]) for field in fields]
    return [f"{content.digest()} {content.sketches()}" for content in contents]
