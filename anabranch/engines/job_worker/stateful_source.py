"""The `BatchSource` of a stateful dataset (`trials/dataset_reads.py`), which is read as a stream."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from anabranch.engines.refusal import refuse
from anabranch.errors import UsageError
from anabranch.queue.protocol.messages import JobRecipe
from anabranch.trials.dataset_reads import is_stateful
from anabranch.trials.dataset_state import DatasetState, Marks, changed_names, marks_of
from anabranch.workers.common.notes import show
from anabranch.workers.data_order import derive_seed
from anabranch.workers.sampling.order import plain_loader
from anabranch.workers.sampling.streams import Epoch, StreamSource, generators_of


def refuse_if_stateful(dataset: Any) -> None:
    """Check a dataset that the job divides by its indices. It may not have been readable when the job began."""
    if is_stateful(dataset):
        refuse(
            "the dataset's examples depend on its earlier reads, so dividing its indices would lose some. Let "
            "the index choose each example. If the script fills the dataset for each epoch, also fill it at its start"
        )


class StatefulSource(StreamSource):
    """Reads a dataset whose examples depend on earlier reads, as a stream of known length.

    The script may rewind it between epochs. Nothing is read before it is needed, so a single worker reads as the
    script does alone. One of several may need batches of the next pass before its script has rewound the dataset. It
    then undoes its own reads if the dataset is exhausted, and starts that pass over once the script has rewound it.
    """

    def __init__(self, loader: Any, examples: int, *, own_seed: int | None, limit: int) -> None:
        super().__init__(loader, examples, own_seed=own_seed, limit=limit)
        self._plain = plain_loader(loader)
        self._epoch_batches = limit
        self._marks: Marks = {}  # after the last read
        self._advanced: set[str] = set()  # the names of the values that reads change
        self._before_pass: DatasetState | None = None

    def begin(self, recipe: JobRecipe, least: int) -> dict[str, Any]:
        show("each worker reads all batches, because the dataset's examples depend on its earlier reads")
        self._seed = recipe.seed if self._own_seed is None else self._own_seed
        self._plain._iterator = None  # A trainer's persistent processes have read ahead.
        self._start_over(self._seed, recipe.batch)
        return {}

    def begin_epoch(self) -> None:
        changed = changed_names(self._marks, marks_of(self._plain.dataset))
        gets_new_copies = self._plain.num_workers and not self._plain.persistent_workers
        if gets_new_copies or changed & self._advanced:
            self._batches = None
            self._position = self._pass_start

    def _epoch_of(self, position: int) -> Epoch:
        length = self._epoch_batches + -self._epoch_batches % self._step_size
        number = position // length
        return Epoch(number, number * length, (number + 1) * length, self._epoch_batches)

    def _find_epochs(self, stop: int) -> None:
        """The loader's length gives them without a read."""

    def _read(self) -> Any:
        before = marks_of(self._plain.dataset)
        batch = self._read_first() if self._batches is None else super()._read()
        self._marks = marks_of(self._plain.dataset)
        self._advanced |= changed_names(before, self._marks)
        return batch

    def _read_first(self) -> Any:
        """Begin a pass, and return its first batch."""
        state = DatasetState(self._plain.dataset)
        # An iterator shows no change when it is read.
        self._advanced.update(held.name for held in state.values if isinstance(held.value, Iterator))
        try:
            batch = self._try_pass()
        except Exception:
            if self._before_pass is None:
                raise
            return self._repeat_pass(self._before_pass)
        self._before_pass = state
        return batch

    def _try_pass(self) -> Any:
        self._batches = None
        self._generators = generators_of(self._loader, derive_seed(self._seed, len(self._ended)))
        return super()._read()

    def _repeat_pass(self, state: DatasetState) -> Any:
        state.restore(self._advanced)
        try:
            return self._try_pass()
        except Exception as error:
            raise UsageError(
                "the dataset keeps its own place and is exhausted, but this worker needs another pass before the "
                "script rewinds it: let the index choose each example, or launch the script on one machine only"
            ) from error

    def _end_pass(self) -> None:
        if self._position - self._pass_start < self._epoch_batches:
            raise UsageError("the dataset has ended before its length: let the index choose each example")
        super()._end_pass()
