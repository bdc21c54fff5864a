"""Lets a script's hooks of batches change its learning rates as often as they do alone.

If `on_train_batch_end` lowers the rate by 2 %, and ran only for a worker's own batches, the rate of two workers would
fall half as fast. So a hook that has changed a rate runs for the other workers' batches too, with its last arguments.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from anabranch.frontends.lightning.step_effects import is_of_library
from anabranch.workers.common.patching import replace, wrap

BATCH_START = "on_train_batch_start"
BATCH_END = "on_train_batch_end"


class RateHooks:
    """Repeats a Lightning script's batch hooks for the other workers' batches, if they change the learning rate.

    Attributes:
        are_untried: Whether the script has such hooks, and no batch has yet shown what they do.
    """

    def __init__(self, trainer: Any, stack: ExitStack) -> None:
        self.are_untried = False
        self._trainer = trainer
        self._calls: dict[str, dict[Any, tuple[Any, ...]]] = {BATCH_START: {}, BATCH_END: {}}
        if trainer.lr_scheduler_configs and not trainer.lightning_module.automatic_optimization:
            return  # The epoch loop already repeats the steps of such schedulers.
        for owner in (*trainer.callbacks, trainer.lightning_module):
            for name in self._calls:
                if not is_of_library(getattr(owner, name)):
                    wrap(stack, owner, name, partial(self._watch, name))
                    self.are_untried = True

    def _rates(self) -> list[Any]:
        return [group.get("lr") for optimizer in self._trainer.optimizers for group in optimizer.param_groups]

    def _watch(self, name: str, hook: Callable[..., Any], *arguments: Any) -> Any:
        self.are_untried = False
        before = self._rates()
        result = hook(*arguments)
        if hook in self._calls[name] or self._rates() != before:
            self._calls[name][hook] = arguments[:-1]  # The last one is the batch's index.
        return result

    def repeat(self, name: str, batch_index: int) -> None:
        """Call the script's hooks of this name again, with their recorded arguments and another batch index."""
        for hook, arguments in self._calls[name].items():
            with ExitStack() as stack:
                replace(stack, self._trainer.lightning_module, "_current_fx_name", name)  # `self.log` needs it.
                hook(*arguments, batch_index)
