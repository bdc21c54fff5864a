"""The weights with which a finished job's workers end: the final model, the best one, or the script's own average."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import torch

from anabranch.engines.host_client import RESULT_TIMEOUT_S
from anabranch.engines.job_worker.rank_zero import RankZero
from anabranch.workers.model.tensors import local

log = logging.getLogger("anabranch.worker")

AVERAGE_WAIT_S = 30.0  # A worker that has missed the whole job waits this long for another worker's average.
MAX_MISSED_SHARE = 0.1  # An average that lacks more of the job causes a warning.
BEST_WAIT_S = 60.0  # for another worker to say that it has the best weights, which the host lacks
LOST_WITH_HOST = "it was lost with a former host, and no worker has saved it"
_AVERAGE_FACT = "averaged model"
_LOST_FACTS = "steps whose checkpoints are lost"


class JobResult:
    """Loads a finished job's final, best or averaged weights. All ranks call it, as `worker.result`.

    `JobWorker.finish` loads the final model first. A trainer may then call `load_best`, go back with `load_final`,
    and call `share_average` after its last hooks.

    Attributes:
        is_loaded: Whether the job has ended for this script, so that the model has had its final weights.
        uses_best: Whether a trainer may call `load_best`.
        has_saved_best: Whether it could then load its own checkpoint, if the host were lost now.
    """

    def __init__(self, model: torch.nn.Module, total_steps: int, rank_zero: RankZero) -> None:
        self._model = model
        self._total_steps = total_steps
        self._rank_zero = rank_zero
        self._client = rank_zero.client  # None if the run had stopped, and the session has loaded the final model
        self._average: Any = None  # the reference to the common average, once it has replaced the final model
        self._loaded_checksum: list[str] = []
        self._max_missed_steps = 0
        self.is_loaded = False
        self.uses_best = False
        self.has_saved_best = True

    def note_missed_steps(self, count: int) -> None:
        """Other workers have trained so many steps in a row, which this script's average therefore lacks."""
        self._max_missed_steps = max(self._max_missed_steps, count)

    def load_final(self) -> None:
        self._rank_zero.run(self._load_final)
        self.is_loaded = True

    def _load_final(self) -> None:
        if self._client is not None:
            self._client.load(self._average)
        self._loaded_checksum = self._checksum()

    def note_lost_checkpoints(self, first: int, last: int) -> None:
        """Tell all workers that the new host lacks the checkpoints of these job steps. Only rank 0 calls it."""
        self._rank_zero.facts.append(_LOST_FACTS, [first, last])

    def load_best(self, step: int = -1, load_own: Callable[[], bool] = bool) -> str:
        """Load the run's best checkpoint. Returns "", or why that is not possible.

        Args:
            step: The job step of that checkpoint, if the script knows it.
            load_own: Loads the script's own checkpoint of that step, and returns whether it has one.
        """
        if not self.is_loaded:
            return "the job is not finished"
        lost = self._rank_zero.run(lambda: self._rank_zero.facts.series(_LOST_FACTS))
        if any(first <= step <= last for first, last in lost):
            has_own = load_own()
            return self._rank_zero.run(lambda: self._share_best(step, has_own=has_own))
        return self._rank_zero.run(self._load_best)

    def _share_best(self, step: int, *, has_own: bool) -> str:
        """One of the workers that have saved the best weights gives them to those that have come later."""
        facts = self._rank_zero.facts
        client = self._client
        key = f"weights at {step}"
        if not has_own:
            has_sender = client is not None and facts.awaited(f"sender of the {key}", BEST_WAIT_S)
            reference = facts.awaited(key, RESULT_TIMEOUT_S) if has_sender else None
            if client is None or reference is None:
                return LOST_WITH_HOST
            client.load(reference)
        elif client is not None and client.can_publish and facts.has_other_workers:
            sender = facts.agree(f"sender of the {key}", client.incarnation)
            if sender == client.incarnation:
                facts.agree(key, client.publish())
        self._loaded_checksum = self._checksum()
        return ""

    def _load_best(self) -> str:
        if self._client is None:
            return "the run has stopped"
        problem = self._client.load_best()
        if not problem:
            self._loaded_checksum = self._checksum()
        return problem

    def load_published(self, reference: Any) -> None:
        """Load weights that another worker has uploaded."""
        self._rank_zero.with_client(lambda client: client.load(reference))

    def share_average(self, *, is_last_chance: bool = False) -> None:
        """If the script has replaced the loaded weights, as by their average, give all workers one worker's.

        At its last chance, a script that has replaced nothing also takes the average of a script that has.
        """
        self._rank_zero.run(lambda: self._share_average(is_last_chance=is_last_chance))

    def _share_average(self, *, is_last_chance: bool) -> None:
        facts = self._rank_zero.facts
        if self._checksum() == self._loaded_checksum:
            lacks_an_average = not self._average and is_last_chance and facts.known(_AVERAGE_FACT)
            if not lacks_an_average:
                return
        if self._client is None or not facts.are_shared or not self._client.can_publish or self._average:
            log.warning("the script has changed the final weights, and the run cannot give them to the other workers")
            return
        average = self._await_better_average()
        self._average = average or facts.agree(_AVERAGE_FACT, self._client.publish())
        self._load_final()

    def _await_better_average(self) -> Any:
        """Each worker waits in proportion to what it has missed, so that the best average comes first."""
        missed_share = self._max_missed_steps / self._total_steps
        average = self._rank_zero.facts.awaited(_AVERAGE_FACT, AVERAGE_WAIT_S * missed_share)
        if not average and missed_share > MAX_MISSED_SHARE:
            percent = 100 * missed_share
            log.warning("the averaged weights lack %.0f %% of the job, which other workers trained", percent)
        return average

    def _checksum(self) -> list[str]:
        """Identify the trained weights. As text, a sum that is not a number equals itself."""
        trained = (local(parameter).detach() for parameter in self._model.parameters() if parameter.requires_grad)
        return [repr(weights.sum(dtype=torch.float32).item()) for weights in trained]
