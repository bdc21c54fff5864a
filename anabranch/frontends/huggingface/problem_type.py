"""Predicts the `problem_type` that a transformers classifier sets in its first forward pass, which is after joining.

A pipeline reads that setting to choose between softmax, sigmoid and raw scores, so the export needs it.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from anabranch.trials.dataset_reads import is_stateful
from anabranch.workers.data_order import restored_globals
from anabranch.workers.model.tensors import unwrapped

log = logging.getLogger("anabranch.worker")


@contextmanager
def predicted_problem_type(model: Any, loader: Any) -> Iterator[None]:
    """Set `problem_type` during the block as a model that computes its own loss will, given these labels."""
    inner: Any = unwrapped(model)
    inner = inner.get_base_model() if hasattr(inner, "get_base_model") else inner  # PEFT
    kinds = [kind.__name__ for kind in type(inner).__mro__ if kind.__module__.startswith("transformers.")]
    classifies = any(name.endswith(("ForSequenceClassification", "ForImageClassification")) for name in kinds)
    if loader is None or not classifies or inner.config.problem_type is not None:
        yield
        return
    inner.config.problem_type = _problem_type(inner.config.num_labels, loader)
    try:
        yield
    finally:
        inner.config.problem_type = None


def _problem_type(classes: int, loader: Any) -> str | None:
    if classes == 1:
        return "regression"
    if is_stateful(getattr(loader, "dataset", None)):
        log.info("reading the labels would advance the dataset: set problem_type for a multi-label export")
        return None
    try:
        with restored_globals():  # Augmentation draws random numbers.
            labels = loader.collate_fn([loader.dataset[0]])["labels"]
        if labels.is_floating_point():
            return "multi_label_classification"
        return "single_label_classification"
    except Exception as error:  # A stream has no first item, and collators vary.
        log.info("the labels cannot be read before training (%r): set problem_type for a multi-label export", error)
        return None
