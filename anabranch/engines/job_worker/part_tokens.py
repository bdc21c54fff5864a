"""Counts the tokens of a `JobWorker`'s parts, and decides whether they need a weight (`token_weights.py`)."""

from __future__ import annotations

from typing import Any

from anabranch.engines.job_worker.admission import Admission
from anabranch.engines.job_worker.token_weights import TokenWeights
from anabranch.workers.model.token_count import label_counter
from anabranch.workers.sampling.sources import DatasetSource
from anabranch.workers.session.participation import Participation


class PartTokens:
    """Weighs the loss of a worker's last loaded part of a batch by its tokens. All ranks call the same methods.

    Attributes:
        position: That of the step's first item.
        count_labels: Returns the predictions in one of this rank's micro-batches, or None.
        has_weights: Whether the job leaves the tokens to its workers. Otherwise its merges weigh them.
    """

    def __init__(self, session: Participation, admission: Admission, *, has_standard_loss: bool) -> None:
        self.position = 0
        self.count_labels = label_counter(session._model)
        self.has_weights = admission.recipe.plain and admission.recipe.averaged and admission.groups is None
        self._session = session
        self._admission = admission
        self._has_standard_loss = has_standard_loss
        self._weights = TokenWeights()
        self._first_length: float | None = None

    def weight_in_step(self, tokens: float, micro_batches: int) -> float:
        """Return the factor for a loss that is divided by the tokens of a whole step."""
        items = self._divided_items() or micro_batches * self._admission.source.micro
        return self._weights.weigh(tokens, items, self.position, self._admission.recipe.batch)

    def weight_if_divided(self, batch: Any, *, in_step: bool = False) -> float | None:
        """Return the factor for a divided micro-batch whose loss is a mean over its labels, and otherwise None."""
        checks = self._admission.loss_checks
        is_by_token = self._has_standard_loss if checks is None else checks.is_by_token
        tokens = self._divided_tokens(batch) if is_by_token else None
        if tokens is None:
            return None
        if in_step:
            return self.weight_in_step(tokens, 1)
        return self._weights.weigh(tokens, self._divided_items(), self.position, self._admission.source.micro)

    def has_unknown_weight(self, batch: Any) -> bool:
        """Whether the lengths of the divided micro-batches differ, and nothing shows how the loss weighs them."""
        if self._has_standard_loss or self._admission.micro_batch_setting == "divide":
            return False
        tokens = self._divided_tokens(batch)
        if tokens is None:
            return False
        length = tokens / self._divided_items()
        if self._first_length is None:
            self._first_length = length
        return length != self._first_length

    def _divided_items(self) -> int:
        """Return the examples of the step's micro-batch if that is divided, and otherwise 0."""
        source = self._admission.source
        if isinstance(source, DatasetSource) and source.shape < source.micro:
            return len(source.loaded_items)
        return 0

    def _divided_tokens(self, batch: Any) -> float | None:
        tokens = self.count_labels(batch) if self.has_weights and self._divided_items() else None
        return None if tokens is None else self._session._sum_over_ranks(tokens)
