"""Checks that a trainer's step changes only the weights, before the job may replace several steps by a long one.

A warm-up that the model counts itself, or BatchNorm's statistics, would otherwise advance more slowly than alone.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from anabranch.engines.job_worker.worker import JobWorker
from anabranch.engines.optimizer.stride_evidence import StrideEvidence
from anabranch.frontends.unchanged_loop.evidence.module_state import ModuleState
from anabranch.trials.saved_state import SavedState

log = logging.getLogger("anabranch.worker")

FIRST_CHECK = 8  # The micro-batches before this one may fill caches.
CHECK_FACTOR = 4  # Each check comes so many times later than the last.
OWN_CODE = "the script's own code may count on every step"


def explain(reason: str) -> None:
    log.info("this worker takes no long strides, because %s", reason)


def is_plain_optimizer(optimizer: Any, is_of_library: Callable[[object], bool]) -> bool:
    """Whether the optimizer comes from a known library, and has no step hooks of the script."""
    if not type(optimizer).__module__.startswith(("torch.", "transformers.", "bitsandbytes.")):
        return False
    hooks = [*optimizer._optimizer_step_pre_hooks.values(), *optimizer._optimizer_step_post_hooks.values()]
    return all(map(is_of_library, hooks))


class StepChecks:
    """Checks that a trainer's step changes only the weights, so that one long step may replace several.

    If `count_batch` says so, compute that micro-batch within `watching`, and `conclude` once it has gradients.
    """

    def __init__(self, model: torch.nn.Module, worker: JobWorker, evidence: StrideEvidence) -> None:
        self._model = model
        self._worker = worker
        self._evidence = evidence
        self._micro_batches = 0
        self._next_check = FIRST_CHECK
        self._is_open = False
        self._obstacle = ""

    def count_batch(self) -> bool:
        """Return whether this micro-batch is checked."""
        self._micro_batches += 1
        return self._micro_batches == self._next_check

    @contextmanager
    def watching(self, without: Iterable[object] = ()) -> Iterator[None]:
        """Note whatever the block changes in the model's state. The objects in `without` are ignored."""
        self._worker.discard_step_time()
        self._evidence.may_skip_steps = False
        saved = SavedState({"the model": self._model}, without)
        modules = ModuleState(self._model)  # `ModuleState` takes the attributes of a library's modules for caches.
        yield
        self._is_open = True
        self.refuse(saved.obstacle)
        for change in (saved.change(), *ModuleState(self._model).changes_since(modules)):
            self._note_change(change)

    def refuse(self, reason: str) -> None:
        self._obstacle = self._obstacle or reason

    def _note_change(self, name: str) -> None:
        if name:
            self.refuse(f"a step may change {name}")

    def conclude(self, *, is_standard_model: bool) -> None:
        """The script's own model may update a parameter without a gradient unseen, through `.data`."""
        if not self._is_open:
            return
        self._is_open = False
        if not is_standard_model:
            self._note_change(next((name for name, one in self._model.named_parameters() if one.grad is None), ""))
        if self._obstacle:
            explain(self._obstacle)
        else:
            self._evidence.may_skip_steps = True
            self._next_check *= CHECK_FACTOR
