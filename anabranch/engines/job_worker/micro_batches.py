"""Loads the micro-batches of a worker's steps, and stops dividing them if that turns out to be wrong."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from anabranch.engines import remedies
from anabranch.engines.host_client import Turn
from anabranch.engines.job_worker.admission import Admission
from anabranch.engines.job_worker.part_tokens import PartTokens
from anabranch.engines.job_worker.rank_zero import RankZero
from anabranch.engines.job_worker.stateful_source import refuse_if_stateful
from anabranch.errors import AnabranchError
from anabranch.workers.common.notes import rank_and_size, show
from anabranch.workers.model.devices import is_out_of_memory
from anabranch.workers.sampling.sources import DatasetSource
from anabranch.workers.sampling.streams import StreamSource

WHOLE_BATCHES = "whole micro-batches"  # the fact by which a worker tells the others that the loss is not a mean
UNEQUAL_LABELS = (
    "its examples have unequal numbers of labels, and a mean over those would favor the short ones. If every example "
    'counts the same in your loss, job.micro_batch = "divide" allows a finer split'
)


class MicroBatchLoader:
    """Loads the micro-batches of a worker's steps. `JobWorker` calls `expect` for each step, and later `load`.

    A micro-batch that is smaller than the script's own is *divided*. A worker goes back to whole ones for good if a
    check of the loss fails (`loss_checks.py`), or if the script raises an error on a divided one (`recover`).

    Attributes:
        suspects: What may explain an error in the current step.
    """

    def __init__(
        self, admission: Admission, rank_zero: RankZero, tokens: PartTokens, discard_step_time: Callable[[], None]
    ) -> None:
        self._source = admission.source
        self._loss_checks = admission.loss_checks
        self._rank_zero = rank_zero
        self._tokens = tokens
        self._discard_step_time = discard_step_time
        self._seen_sizes: set[int] = set()  # of the micro-batches that the script has been given
        self.suspects = remedies.watch()
        client = rank_zero.client
        self._placement = None if client is None else client.placement
        if client is not None and isinstance(self._source, DatasetSource):
            client.chooser.is_ragged = self._source.is_ragged

    def expect(self, turn: Turn) -> None:
        """Let the data source begin to read the items that this turn has reserved."""
        self._tokens.position = turn.position
        for items in turn.reserved:
            if isinstance(self._source, DatasetSource):
                self._source.expect(items.indices, items.shape)
            else:
                self._source.expect(items.indices)
        if isinstance(self._source, StreamSource):
            self._source.held = turn.held

    def begin_epoch(self) -> None:
        self._source.begin_epoch()
        if isinstance(self._source, DatasetSource):
            refuse_if_stateful(self._source.order.dataset)
        if self._loss_checks is not None:
            self._loss_checks.begin_epoch()

    def load(self, step: int) -> list[Any]:
        """Return the micro-batches of the next reserved step. The job has done `step` steps."""
        source = self._source
        batches = source.load()
        if not isinstance(source, DatasetSource):
            self._note_size(source.micro)
            return batches
        if batches and source.shape < source.micro:
            reason = self._reason_to_keep_whole(source, step, batches[0])
            if reason:
                show(f"from step {step:,} on, this worker no longer divides its micro-batches, because {reason}")
                return self._reload_whole(source)
        self._note_size(source.shape)
        return batches

    def _reason_to_keep_whole(self, source: DatasetSource, step: int, batch: Any) -> str:
        """Check the loss again if that is due. Several ranks ask the run only then, since that takes a collective."""
        if self._loss_checks is None:
            return UNEQUAL_LABELS if self._tokens.has_unknown_weight(batch) else ""
        ranks = rank_and_size()[1]
        size = source.shape // ranks
        is_due = self._loss_checks.is_due(step, size, batch if ranks == 1 else None)
        if (is_due or ranks == 1) and self._rank_zero.known(WHOLE_BATCHES):
            return "another worker has found that the loss is not a mean over independent examples"
        if not is_due:
            return ""
        self._discard_step_time()
        verdict = self._loss_checks.check(source.loaded_items, size)
        if verdict.is_proven:
            self._rank_zero.propose(WHOLE_BATCHES, True)
        return verdict.reason

    def _reload_whole(self, source: DatasetSource) -> list[Any]:
        """Divide no further micro-batch, and load the current step again."""
        if self._rank_zero.client is not None:
            self._rank_zero.client.chooser.sizes.keep_whole()
        self._note_size(source.micro)
        return source.load_whole()

    def _note_size(self, size: int) -> None:
        if size < self._source.micro and size not in self._seen_sizes:
            self.suspects.new_batch_size = size // rank_and_size()[1]
        else:
            self.suspects.new_batch_size = 0
        self._seen_sizes.add(size)
        if self._placement is not None:
            self._placement.batch_share = max(self._seen_sizes) / self._source.micro
            self.suspects.holds_memory = self._placement.is_resident

    def recover(self, error: Exception, batches: list[Any]) -> list[Any]:
        """Remove what may have made the step with these batches fail, and return those with which to repeat it.

        The list is empty if the job cannot be the cause, or if other ranks may be within the step.
        """
        if self._rank_zero.client is None or rank_and_size()[1] > 1 or isinstance(error, AnabranchError):
            return []
        self._discard_step_time()
        if is_out_of_memory(error):
            self.suspects.holds_memory = False
            if self._placement is not None and self._placement.give_way():
                return batches
            return []
        failed_size = self.suspects.new_batch_size
        if not failed_size or not isinstance(self._source, DatasetSource):
            return []
        show(
            f"the script failed on a micro-batch of {failed_size} examples ({error!r:.120}), so this "
            f'worker keeps {self._source.micro}, as with job.micro_batch = "keep"'
        )
        return self._reload_whole(self._source)

    def close(self) -> None:
        """Free the device for the code after the training, whose errors the job cannot have caused."""
        self.suspects.new_batch_size = 0
        self.suspects.holds_memory = False
        if self._placement is not None:
            self._placement.vacate()
