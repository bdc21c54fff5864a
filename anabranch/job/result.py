"""The weights with which a finished job's workers end: the final model, the best one, or the script's own average.

It runs in the training thread of rank 0.
"""

from __future__ import annotations

import logging
from typing import Any

import torch

from anabranch.job.facts import JobFacts
from anabranch.job.host_client import JobLink
from anabranch.workers.model.tensors import local

log = logging.getLogger("anabranch.worker")

AVERAGE_S = 30.0  # that a worker waits for another's average, if it has missed the whole job
MISSED = 0.1  # the share of the job that an average may lack without a warning


class Result:
    def __init__(self, model: torch.nn.Module, link: JobLink | None, facts: JobFacts) -> None:
        """Without a `link` the run has stopped, and the model has its final weights already."""
        self._model = model
        self._link = link
        self._facts = facts
        self._average: Any = None  # the reference to it, once it has replaced the final model
        self._loaded: list[str] = []  # the checksum of the weights that were loaded last

    def load_final(self) -> None:
        if self._link is not None:
            self._link.load(self._average)
        self._loaded = self._checksum()

    def load_best(self) -> str:
        """Returns "", or why the run's best checkpoint cannot be loaded."""
        if self._link is None:
            missing = "the run has stopped"
        else:
            missing = self._link.load_best()
        self._loaded = self._loaded if missing else self._checksum()
        return missing

    def share_average(self, missed: float, *, is_last_chance: bool) -> None:
        """If the script has replaced the loaded weights, as by their average, give all workers one worker's.

        `missed` is the longest share of the job that this worker has not seen. It waits in proportion, so that
        the best average comes first.
        """
        is_changed = self._checksum() != self._loaded
        if not is_changed and (self._average or not is_last_chance or not self._facts.known("averaged model")):
            return
        if self._link is None or not self._facts.are_shared or not self._link.can_publish or self._average:
            log.warning("the script has changed the final weights, and the run cannot give them to the other workers")
            return
        average = self._await_better("averaged model", missed)
        self._average = average or self._facts.agree("averaged model", self._link.publish())
        self.load_final()

    def _await_better(self, key: str, missed: float) -> Any:
        average = self._facts.awaited(key, AVERAGE_S * missed)
        if not average and missed > MISSED:
            log.warning("the averaged weights lack %.0f %% of the job, which other workers trained", 100 * missed)
        return average

    def _checksum(self) -> list[str]:
        """Identify the trained weights. As text, a sum that is not a number equals itself."""
        trained = (local(parameter).detach() for parameter in self._model.parameters() if parameter.requires_grad)
        return [repr(weights.sum(dtype=torch.float32).item()) for weights in trained]
