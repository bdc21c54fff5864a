"""Tells whether the script is training or evaluating, also where it does not switch its model's mode."""

from __future__ import annotations

import torch

from anabranch.frontends.unchanged_loop.patches.loaders import LoaderPass
from anabranch.frontends.unchanged_loop.states import TrackedBatch
from anabranch.frontends.unchanged_loop.tracking.batches import BatchTracker


class ScriptMode:
    """Tells from a script's actions whether it is training or evaluating. Any thread may ask `is_training_batch`.

    Attributes:
        is_evaluating: Whether the script has paused, and has not trained a batch since.
        is_after_pass: Whether nothing has followed the end of a pass over the training loader yet.
    """

    def __init__(self, roots: list[torch.nn.Module], batches: BatchTracker) -> None:
        self.is_evaluating = False
        self.is_after_pass = False
        self._roots = roots
        self._batches = batches
        self._trains_in_eval_mode = not self._is_in_train_mode
        self._has_called_train = False  # since its last trigger or batch

    @property
    def _is_in_train_mode(self) -> bool:
        return any(root.training for root in self._roots)

    def note_trigger(self) -> None:
        self.is_after_pass = False

    def note_pause(self) -> None:
        self.is_evaluating = True
        self._has_called_train = False

    def note_train_call(self) -> None:
        self._has_called_train = True

    def note_training(self) -> None:
        self.is_after_pass = False
        self.is_evaluating = False

    def note_first_backward(self) -> None:
        """A model from `from_pretrained` is in evaluation mode, and some scripts leave it so."""
        self._trains_in_eval_mode = not self._is_in_train_mode
        self._has_called_train = False

    def may_train_now(self) -> bool:
        return torch.is_grad_enabled() and (self._trains_in_eval_mode or self._is_in_train_mode)

    def is_training_batch(self, source: LoaderPass) -> bool:
        """The script may also evaluate on its training loader, in evaluation mode or without gradients."""
        return self._batches.is_for_training(source) and self.may_train_now() and not self.is_undecided(source)

    def is_undecided(self, source: LoaderPass) -> bool:
        """Whether only a backward pass can show that a new pass is for training. Until then, it stays unchanged."""
        return self.is_evaluating and not self._has_called_train and not source.used

    def is_shown_to_train(self, source: LoaderPass) -> bool:
        """An evaluator may switch the model's mode only once it has its first batch, as ignite's does."""
        return bool(source.used) or self._has_called_train or self._batches.repeats_short_passes

    def is_evaluation(self, loaded: list[TrackedBatch]) -> bool:
        """Whether a backward pass belongs to an evaluation, as for a saliency map or an attack."""
        if not self.is_evaluating:
            return False
        batches = self._batches
        source = batches.source if batches.step_batches else None
        if source is not None and not batches.is_for_training(source) and source not in batches.further_sources:
            return True
        if not self._trains_in_eval_mode and not self._is_in_train_mode:
            return True
        return batches.has_loader and not loaded and not batches.step_batches
