"""Compares the training loss of a batch with the losses of its parts, without a trace in the script's state.

A batch may be divided if its loss is the mean of its parts' losses, by examples or by tokens.
`engines/loss_checks.py` decides which batches are compared, and when.
"""

from __future__ import annotations

import copy
import math
import pickle
import random
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
import torch
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from anabranch.inspection.captured_values import GENERATORS, CapturedValues, is_own_class
from anabranch.trials.fixed_noise import FixedNoise, training_without_dropout
from anabranch.trials.probe import HasOutput, can_probe, without_trace
from anabranch.trials.saved_state import SavedState
from anabranch.trials.state_restore import has_other_threads
from anabranch.workers.common.compilation import without_compilation
from anabranch.workers.model.dataflow import Dataflow
from anabranch.workers.model.kept_tensors import Versions, kept_tensors
from anabranch.workers.model.tensors import reshard
from anabranch.workers.sampling.examples import leaves
from anabranch.workers.sampling.generators import seeded

TOLERANCE = 1e-4  # relative, for float32 on a CPU
ROUGH_TOLERANCE = 1e-2  # relative, for 16 bits or a GPU's TF32
ROUNDING = 0.1  # the share of that tolerance which rounding alone may take
SPREAD_TOLERANCE = 0.1  # as a share of the difference between the parts' losses
MIN_SPREAD = 1e-4  # relative; any way of combining equal losses looks like their mean
CLEAR_LEAD = 4.0  # Two kinds of mean are told apart if they differ by so many times the better one's error.

#: The quantile of the noise under each seed. A loss may mix its examples only after a rare draw.
QUANTILES = (0.7, 0.01, 0.1, 0.2, 0.3, 0.4, 0.55, 0.6, 0.8, 0.9, 0.95, 0.99)


@dataclass(frozen=True)
class LossTrial:
    """A script's loss function, model and data, for testing whether the loss is a mean over examples.

    Attributes:
        tokens: Counts a batch's predictions, if the loss may be a mean over those.
        obstacle: Why the loss cannot be tried, or "".
        is_known_flat: The loss is known to be a mean, although it is equal for all examples at the start.
        may_leave_traces: The loss is tried even if only its effects on the script's own modules can be undone.
    """

    model: torch.nn.Module
    loader: Any
    loss: Callable[[Any], Any]
    holds: dict[str, Any]
    tokens: Callable[[Any], int | None]
    is_float32: bool
    obstacle: str = ""
    is_known_flat: bool = False
    may_leave_traces: bool = False

    def captured_values(self) -> CapturedValues:
        """Collect the script's objects that its loss may change."""
        roots = {"the model": self.model, "the loader": self.loader, **self.holds}
        return CapturedValues(roots, [self.loader.dataset, *self.model.parameters()])


class MustStayWhole(Exception):
    """Says why a batch must not be divided among workers. It `is_proven` unless the loss only could not be tried."""

    def __init__(self, reason: str, *, is_proven: bool = False) -> None:
        super().__init__(reason)
        self.is_proven = is_proven


class FailsOnOneExample(MustStayWhole):
    """The loss fails on a batch of one example, as when a model squeezes its outputs and loses that dimension."""


@dataclass(frozen=True)
class _MeasuredLoss:
    """The loss of some examples, with the counts by which it may have been divided."""

    examples: int
    tokens: int
    loss: float
    resolution: float  # of the loss's number format


class LossComparison:
    """Compares the losses of batches with those of their parts on one occasion, and may raise `MustStayWhole`.

    Attributes:
        has_noise: Whether the loss has drawn random numbers.
        confirmed_loss: The largest loss of a batch that has confirmed the mean, or 0. Once there is one, a difference
            that rounding can explain refutes nothing.
        is_by_token: Whether the loss is a mean over tokens and not over examples, or None if both would fit.
        last_batch: The latest whole batch, as the loader would have yielded it.
    """

    def __init__(self, trial: LossTrial, confirmed_loss: float = 0.0, *, has_noise: bool = False) -> None:
        if trial.obstacle:
            raise MustStayWhole(trial.obstacle)
        self._trial = trial
        self.confirmed_loss = confirmed_loss
        self._seeks_memory = not confirmed_loss  # Only the first loss of a job is tried for that.
        self._captured = trial.captured_values()
        self._is_undone = can_probe(trial.model, self._captured)
        if not self._is_undone and not trial.may_leave_traces:
            raise MustStayWhole("trying its loss could change the model or the script's state")
        self._own_state = None if self._is_undone else _own_state(trial.model)
        self.has_noise = has_noise
        self.is_by_token = False if trial.is_known_flat else None
        self.last_batch: Any = None

    def compare(self, batch: Examples, sizes: Sequence[int], seed: int = 0) -> None:
        """Compare a batch with parts of these sizes."""
        had_noise = self.has_noise
        ends = pairwise(accumulate(sizes, initial=0))
        parts = [self._measure(batch, slice(start, stop), seed) for start, stop in ends]
        whole = self._measure(batch, slice(0, sum(sizes)), seed)
        if self.has_noise and not had_noise:  # Fixing the noise slows down every operation, so it begins only now.
            self.compare(batch, sizes, seed)
            return
        if not math.isfinite(whole.loss) or whole.loss == 0:
            return
        if self._is_mean(whole, [part for part in parts if part.tokens or math.isfinite(part.loss)]):
            self.confirmed_loss = max(self.confirmed_loss, abs(whole.loss))

    def _is_mean(self, whole: _MeasuredLoss, parts: list[_MeasuredLoss]) -> bool:
        """Return False if the losses are evidence of nothing."""
        by_example = sum(part.loss * part.examples for part in parts) / whole.examples
        by_token = sum(part.loss * part.tokens for part in parts) / max(1, sum(part.tokens for part in parts))
        error = min(abs(whole.loss - by_example), abs(whole.loss - by_token))
        size = abs(whole.loss)
        tolerance = self._tolerance()
        losses = [part.loss for part in parts]
        spread = max(losses, default=0.0) - min(losses, default=0.0)
        is_flat = spread <= MIN_SPREAD * size
        allowed = tolerance * size
        if not is_flat and not self._trial.is_known_flat:
            allowed = min(allowed, SPREAD_TOLERANCE * spread)
        if error <= allowed:
            if abs(by_example - by_token) > max(CLEAR_LEAD * error, MIN_SPREAD * size):
                self.is_by_token = abs(whole.loss - by_token) == error
            return self._trial.is_known_flat or not is_flat
        rounding = max(ROUNDING * tolerance * max(size, self.confirmed_loss), 2 * whole.resolution * size)
        if self.confirmed_loss and error <= rounding:
            return False
        if abs(whole.loss - sum(losses)) <= tolerance * size:
            raise MustStayWhole("its loss is a sum over the examples, and not their mean", is_proven=True)
        found = f"{whole.examples} examples have a loss of {whole.loss:.5g} together, and {by_example:.5g} in parts"
        if self.has_noise:
            raise MustStayWhole(f"{found}, which may be due to the loss's own random numbers")
        raise MustStayWhole(f"its loss is not a mean over independent examples: {found}", is_proven=True)

    def _tolerance(self) -> float:
        parameters = self._trial.model.parameters()
        is_exact = self._trial.is_float32 and all(
            parameter.is_cpu and parameter.element_size() >= 4 for parameter in parameters
        )
        if is_exact:
            return TOLERANCE
        return ROUGH_TOLERANCE

    def _measure(self, batch: Examples, part: slice, seed: int) -> _MeasuredLoss:
        """Compute the loss of a part of the batch, and undo the effects.

        Raises `MustStayWhole` if that fails, or shows that the batch cannot be divided.
        """
        trial = self._trial
        count = part.stop - part.start
        weights = _ClassWeights()
        memories: list[str] = []
        try:
            with (
                without_compilation(),  # Each shape would compile.
                training_without_dropout(trial.model),
                without_trace(self._captured, seed, undoes=self._is_undone),
                FixedNoise(QUANTILES[seed]) if self.has_noise else nullcontext(),
                weights,
            ):
                draws = _draws(self._captured)
                collated = batch.collate(part)
                self.last_batch = copy.copy(collated)  # The loss may remove its labels.
                tokens = trial.tokens(collated)
                memory = None
                if self._seeks_memory:
                    memory = MemoryTrial(trial.model, trial.holds.get("the trainer"))
                loss = trial.loss(collated)
                if memory is not None:
                    memories = memory.memories(trial.loss, self.last_batch)
                    self._seeks_memory = False
                if isinstance(loss, torch.Tensor):
                    resolution = torch.finfo(loss.dtype).eps
                else:
                    resolution = 0.0
                measured = _MeasuredLoss(count, count if tokens is None else tokens, float(loss), resolution)
                self.has_noise |= _draws(self._captured) != draws
        except HasOutput:
            raise MustStayWhole("trying its loss would write to a file or a tracker") from None
        except Exception as error:  # A loss that fails on a part cannot be divided.
            kind = FailsOnOneExample if count == 1 else MustStayWhole
            raise kind(f"trying its loss on a batch of {count} raised {error!r:.200}") from None
        finally:
            reshard(trial.model)  # Otherwise rank 0 would do that alone later, and then gather more than the others.
            if self._own_state is not None:
                self._own_state.restore()
        if memories:
            raise MustStayWhole(f"it carries a recurrent state in `{memories[0]}` to the next batch", is_proven=True)
        if weights.are_unequal:
            raise MustStayWhole("its loss divides by the sum of the batch's class weights", is_proven=True)
        return measured


class Examples:
    """Some examples of the training data, which are loaded once so that all parts have the same augmentation."""

    def __init__(self, loader: Any, items: Sequence[Any]) -> None:
        self._loader = loader
        self._items = list(items)
        self._examples: list[Any] | None = None  # if the dataset forms its batches itself
        if loader.batch_sampler is not None:
            try:
                with seeded(0):
                    self._examples = [loader.dataset[item] for item in items]
            except Exception as error:
                raise MustStayWhole(f"loading single examples to try its loss raised {error!r:.200}") from None

    def collate(self, part: slice) -> Any:
        if self._examples is None:
            return self._loader.collate_fn(copy.deepcopy(self._loader.dataset[self._items[part]]))
        return self._loader.collate_fn(copy.deepcopy(self._examples[part]))


class _ClassWeights(TorchFunctionMode):
    """Detects a loss with class weights, which equals the plain mean in every batch that lacks the rare classes."""

    are_unequal = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func in (functional.cross_entropy, functional.nll_loss) and kwargs.get("weight") is not None:
            is_mean = kwargs.get("reduction") == "mean" and kwargs.get("reduce") is not False
            # With probabilities as targets, torch divides by the number of examples.
            if is_mean and not args[1].is_floating_point():
                self.are_unequal |= len(kwargs["weight"].unique()) > 1
        return func(*args, **kwargs)


def _own_state(model: torch.nn.Module) -> SavedState | None:
    """Record the script's own modules, such as one that keeps a hidden state. Others may rearrange their weights."""
    if has_other_threads():
        return None
    own = [module for module in model.modules() if is_own_class(type(module))]
    others = [module for module in model.modules() if not is_own_class(type(module))]
    return SavedState({"the model": own}, others)


def _draws(captured: CapturedValues) -> list[Any]:
    """Describe the states of the global generators and of the script's own."""
    devices = [torch.default_generator, *torch.cuda.default_generators, *torch.xpu.default_generators]
    states: list[Any] = [random.getstate(), pickle.dumps(np.random.get_state())]
    for value in (*devices, *captured.mutable):
        if isinstance(value, torch.Generator):
            states.append(value.get_state().numpy().tobytes())
        elif isinstance(value, GENERATORS) and not isinstance(value, random.SystemRandom):
            states.append(pickle.dumps(value))
    return states


class MemoryTrial:
    """Detects a model's recurrent state, with which a batch must stay whole. Create it before computing the loss."""

    def __init__(self, model: torch.nn.Module, trainer: object) -> None:
        self._model = model
        self._trainer = trainer
        self._versions = Versions(kept_tensors(model, trainer))

    def memories(self, loss: Callable[[Any], Any], batch: Any) -> list[str]:
        """Name the memories. If the loss has changed any tensor, it is computed once more."""
        kept = kept_tensors(self._model, self._trainer)
        changed = self._versions.changed(kept)
        if not changed:
            return []
        tensors = [leaf for leaf in leaves(batch) if isinstance(leaf, torch.Tensor)]
        dataflow = Dataflow(kept, changed, tensors)
        with dataflow:
            result = loss(copy.copy(batch))
        dataflow.note_loss(result)
        return dataflow.memories(kept_tensors(self._model, self._trainer))
