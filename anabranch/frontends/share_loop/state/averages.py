"""Applies the updates of skipped steps to a loop's exponential moving averages.

A worker that makes half of the job's steps would otherwise average over twice as long a part of the job, and keep far
more of the initial weights. The script's *rate*, which is 1 - decay, is measured from what its own updates do.

An average is corrected only if two successive steps show the same rate, and a much later pair shows it again.
One that is updated only now and then, or whose rate follows a count of its updates, stays as the script leaves it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

import torch

from anabranch.engines.job_worker.worker import JobWorker
from anabranch.frontends.share_loop.samples import on_host, sample
from anabranch.frontends.share_loop.state.inventory import TensorInventory
from anabranch.frontends.share_loop.state.variables import Path
from anabranch.frontends.share_loop.step import LoopStep
from anabranch.identity.disclosure.references import References
from anabranch.workers.common.notes import is_rank_0

Pairs = dict[str, tuple[torch.Tensor, torch.Tensor]]  # each tensor of an average, with the model's

EXPONENTIAL = "exponential averages"
MEASURE_EVERY = 256  # steps of this worker, after more frequent measurements at first
TOLERANCE = 0.05  # between two rates that count as equal
MUCH_LATER = 1.5  # as a ratio of the job's steps
MAX_RESIDUAL = 0.2  # of an update that may point elsewhere than at the model, because of rounding
MAX_RATE = 0.5  # A faster average has forgotten a skipped step almost at once.
MIN_CORRECTION = 0.02  # of the way to the model. Smaller ones are collected, since each searches the variables.


@dataclass
class _MovingAverageRate:
    """The measured rate at which one average follows the weights, and how many updates it lacks."""

    rate: float = 0.0  # 0 unless the last two measurements agree
    measured: float = 0.0  # in the last step that was measured
    earlier_rate: float = 0.0
    earlier_step: int = 0
    is_exponential: bool = False
    names: list[str] = field(default_factory=list)  # of the tensors that the script updates
    lacking: int = 0  # updates; negative after repeated steps


class WeightAverages:
    """Corrects a loop's exponential moving averages of the weights for the steps that this worker skips.

    All ranks call `begin` and `end` around every step. `handover.py` repairs gaps of more than `most_skipped`.
    """

    def __init__(
        self, worker: JobWorker, inventory: TensorInventory, references: References, most_skipped: int
    ) -> None:
        self._hidden = references.hidden_path
        self._worker = worker
        self._inventory = inventory
        self._most_skipped = most_skipped
        self._averages: dict[Path, _MovingAverageRate] = {}
        self._before: dict[Path, dict[str, torch.Tensor]] = {}
        self._trained_steps = 0
        self._expected_step = 0

    def begin(self, step: LoopStep) -> None:
        """Make up for any skipped steps, and sample the averages if a measurement of their rates is due."""
        if step.is_rehearsal:
            return
        skipped = step.number - self._expected_step
        self._expected_step = step.number + 1
        self._trained_steps += 1
        if skipped and skipped <= self._most_skipped:
            self._catch_up(skipped)
        if _begins_pair(self._trained_steps) or _begins_pair(self._trained_steps - 1):
            self._before = {
                path: {name: sample(own) for name, (own, _) in pairs.items()} for path, pairs in self._find().items()
            }

    def end(self, step: LoopStep) -> None:
        """Call this before a global update changes the weights."""
        if step.is_rehearsal or self._worker.finished:
            return
        before = self._before
        self._before = {}
        ends_pair = _begins_pair(self._trained_steps - 1)
        # A late worker could not wait for a much later step, so it relies on what the others have found.
        if ends_pair:
            known = self._worker.on_rank_0(lambda: self._worker.facts.series(EXPONENTIAL))
        else:
            known = []
        if before:
            for path, pairs in self._find().items():
                average = self._averages.setdefault(path, _MovingAverageRate())
                rate, average.names = _measure(before.get(path, {}), pairs)
                if ends_pair:
                    average.rate = rate if _are_close(rate, average.measured) else 0.0
                    average.is_exponential |= self._hidden(path) in known
                    self._classify(path, average, step.number)
                average.measured = rate

    def _classify(self, path: Path, average: _MovingAverageRate, step: int) -> None:
        if not average.rate or not (average.is_exponential or _are_close(average.rate, average.earlier_rate)):
            average.earlier_rate = average.rate
            average.earlier_step = step
            average.lacking = 0
        elif not average.is_exponential and step >= MUCH_LATER * average.earlier_step:
            average.is_exponential = True
            if is_rank_0():
                self._worker.facts.append(EXPONENTIAL, self._hidden(path), within_s=1.0)

    def _catch_up(self, skipped: int) -> None:
        """Move each exponential average as far towards the weights as its missed updates would have."""
        due = {}
        for path, average in self._averages.items():
            average.lacking = max(-self._most_skipped, average.lacking + skipped)
            weight = 1 - (1 - average.rate) ** max(0, average.lacking)
            if average.is_exponential and weight >= MIN_CORRECTION:
                due[path] = weight
                average.lacking = 0
        found = self._find() if due else {}
        for path in due.keys() & found.keys():
            for name in found[path].keys() & self._averages[path].names:
                own, weights = found[path][name]
                with torch.inference_mode(own.is_inference()):
                    own.data.lerp_(weights.detach().to(own), due[path])

    def _find(self) -> dict[Path, Pairs]:
        """Parameters and buffers count as two averages, because many scripts copy their buffers or leave them."""
        inventory = self._inventory
        found = dict[Path, Pairs]()
        moving = {path for path, entry in inventory.entries.items() if entry.is_moving}
        if not moving:
            return found
        for path, holder in inventory.holders().items():
            if path not in moving or not holder.is_sendable:
                continue
            for name, original in holder.originals.items():
                own = holder.tensors[name]
                weights = inventory.copies.weights[original]
                if own.is_floating_point() and original in inventory.copies.synchronized:
                    kind = "parameters" if isinstance(weights, torch.nn.Parameter) else "buffers"
                    found.setdefault((*path, kind), {})[name] = own, weights
        return found


def _begins_pair(trained: int) -> bool:
    return trained > 1 and (trained.bit_count() == 1 or trained % MEASURE_EVERY == 0)


def _are_close(one: float, other: float) -> bool:
    return math.isclose(one, other, rel_tol=TOLERANCE)


def _measure(before: dict[str, torch.Tensor], pairs: Pairs) -> tuple[float, list[str]]:
    """Return the share of the way to the model that a step has moved an average, or 0, and the tensors concerned."""
    samples = [(before.get(name, own.new_empty(0)), sample(own), sample(to)) for name, (own, to) in pairs.items()]
    if any(not len(old) == len(new) == len(target) for old, new, target in samples):
        return 0.0, []
    old, new, target = (on_host(column).double() for column in zip(*samples, strict=True))
    sizes = [len(row[0]) for row in samples]
    parts = zip(pairs, torch.split(new - old, sizes), torch.split(target - old, sizes), strict=True)
    updated = {name: (move, gap) for name, move, gap in parts if move.any() or not gap.any()}
    if not updated:
        return 0.0, []
    move, gap = map(torch.cat, zip(*updated.values(), strict=True))
    rate = float(move @ gap / (gap @ gap))
    fits = 0 < rate <= MAX_RATE and (move - rate * gap).norm() <= MAX_RESIDUAL * move.norm()
    if fits:
        return rate, list(updated)
    return 0.0, []
