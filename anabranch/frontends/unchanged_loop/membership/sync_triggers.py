"""Decides which signs of an evaluation or a save begin a pause, and predicts the next one."""

from __future__ import annotations

from anabranch.frontends.unchanged_loop.patches.loaders import LoaderPass
from anabranch.frontends.unchanged_loop.patches.triggers import SyncTrigger

#: A trigger that recurs within so many steps belongs to the steps, as `state_dict` does for a moving average.
RECURRENCE_STEPS = dict.fromkeys(SyncTrigger, 1) | {SyncTrigger.STATE_DICT: 16, SyncTrigger.SAVE: 0}
EVALUATING = frozenset({SyncTrigger.OTHER_LOADER, SyncTrigger.EVAL_MODE, SyncTrigger.NO_GRAD, SyncTrigger.INFERENCE})
OF_EVERY_BATCH = EVALUATING - {SyncTrigger.EVAL_MODE}
#: No optimizer does any of these within its step.
OUTSIDE_STEPS = frozenset({SyncTrigger.EVAL_MODE, SyncTrigger.STATE_DICT, SyncTrigger.SAVE})


class TriggerFilter:
    """Tells the calls that signal an evaluation or a save from those that a script makes in every step."""

    def __init__(self) -> None:
        self._last: dict[SyncTrigger, tuple[int, bool]] = {}  # the step of each trigger, and whether it counted then
        self._saved_at: int | None = None  # the last step at which the script has saved after reading its state dict

    def counts(self, trigger: SyncTrigger, step: int) -> bool:
        if trigger is SyncTrigger.SAVE and self._last.get(SyncTrigger.STATE_DICT, (None,))[0] == step:
            self._saved_at = step
        earlier, counted = self._last.get(trigger, (None, False))
        if step == earlier:
            return counted
        recurrence_steps = RECURRENCE_STEPS[trigger]
        may_be_an_average = earlier not in (None, self._saved_at)
        if trigger is SyncTrigger.STATE_DICT and not may_be_an_average:
            recurrence_steps = 1
        counted = step - (earlier or 0) > recurrence_steps
        self._last[trigger] = (step, counted)
        return counted


class EvaluationPass:
    """Recognizes the later batches of a running evaluation, so that they do not trigger a pause again.

    A pause compares all weights at each trigger, and waits for the device. Those of every batch need not do that.
    """

    def __init__(self) -> None:
        self._source: LoaderPass | None = None
        self._has_begun = False

    def before_batch(self, source: LoaderPass) -> None:
        self._has_begun = source is self._source
        self._source = source

    def is_continued_by(self, trigger: SyncTrigger) -> bool:
        """After any other trigger, the pass counts as a new one."""
        if trigger not in OF_EVERY_BATCH:
            self._source = None
        return self._has_begun and self._source is not None and not self._source.is_exhausted


class SyncPredictor:
    """Predicts a script's next evaluation or save from the last two, as when it evaluates after each epoch."""

    def __init__(self, start: int) -> None:
        self._last = start
        self._next: int | None = None

    def note_pause(self, position: int) -> None:
        if position != self._last:
            self._next = position + (position - self._last)
            self._last = position

    def expects_pause(self, position: int) -> bool:
        return position == self._next
