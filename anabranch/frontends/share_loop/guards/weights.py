"""Notices weights that the script replaces while the job trains. The run would undo that, or merge it as an update.

Swapping an average in and out again changes nothing, and clipping the weights in every step is part of training.
"""

from __future__ import annotations

from contextlib import ExitStack
from functools import wraps
from typing import Any

import torch

from anabranch.engines.optimizer.step import OptimizerStep
from anabranch.engines.refusal import refuse
from anabranch.frontends.share_loop.guards.script_line import script_line
from anabranch.frontends.share_loop.samples import distance, is_dense, on_host, spread, view
from anabranch.workers.common.patching import replace
from anabranch.workers.model.tensors import is_sharded

SAMPLED_PARAMETERS = 3  # parameters in an ordinary step
ROUNDING = 1e-5  # relative, as after adding and subtracting a perturbation
MAX_WRAPPER_STEPS = 16  # the distance in optimizer steps up to which a change after a step belongs to it
REPLACEMENT_CHANGE = 0.25  # the relative change from which a single tensor counts as replaced
_PRECISIONS = (torch.float32, torch.float16, torch.bfloat16)  # An evaluation may cast the model and cast it back.


class WeightsGuard:
    """Detects a script that replaces its model's weights during the job.

    Call `note` after each legitimate change of the weights, and one of the checks before the next one.
    """

    def __init__(self, optimizers: OptimizerStep, stack: ExitStack) -> None:
        self._all = [
            parameter for parameter in optimizers.parameters() if parameter.requires_grad and is_dense(parameter)
        ]
        self._sampled = spread(self._all, SAMPLED_PARAMETERS)
        # A schedule-free optimizer swaps its own average in for an evaluation.
        self._swaps = any(callable(getattr(optimizer, "eval", None)) for optimizer in optimizers.optimizers)
        self._cached: tuple[list[int], list[torch.Tensor]] = [], []
        self._samples: list[torch.Tensor] = []
        self._loaded_at = ""
        self._suspect_step: int | None = None  # the previous step, if it has rewritten the weights
        self._rewrites_every_step = False
        self._was_touched = False
        self._is_touched = False
        self._is_rewritten = False
        load = torch.nn.Module.load_state_dict  # A hook would be copied and pickled with the model.

        @wraps(load)
        def load_state_dict(module: torch.nn.Module, *args: Any, **named: Any) -> Any:
            if not set(map(id, self._all)).isdisjoint(map(id, module.parameters())):
                self._loaded_at = script_line()
            return load(module, *args, **named)

        replace(stack, torch.nn.Module, "load_state_dict", load_state_dict)
        self.note()

    def note(self, *, thoroughly: bool = False, has_stepped: bool = False) -> None:
        """Call this whenever the optimizer or the run may have changed the weights."""
        self._before_step = self._samples if has_stepped else []
        self._watched = self._all if thoroughly else self._sampled
        self._loaded_at = ""
        self._samples = [view.clone() for view in self._views()]
        self._versions = [parameter._version for parameter in self._watched]

    def _views(self) -> list[torch.Tensor]:
        """Those of an ordinary step are reused, because creating them takes longer than copying their values."""
        if self._watched is self._all or any(map(is_sharded, self._sampled)):
            self._cached = [], []  # They would keep the memory of a model that an evaluation moves elsewhere.
            return [view(parameter) for parameter in self._watched]
        addresses = [parameter.data_ptr() for parameter in self._sampled]
        if addresses != self._cached[0]:
            self._cached = addresses, [view(parameter) for parameter in self._sampled]
        return self._cached[1]

    def _changes(self) -> list[float]:
        """Return each tensor's relative change, or 0 if most values are the same. It is empty if all of them are."""
        samples = self._views()
        if all(values.is_cpu for values in (*samples, *self._samples)) and all(
            map(torch.equal, self._samples, samples, strict=False)
        ):
            return []
        before = on_host(self._samples)
        now = on_host(samples)
        sizes = [len(sample) for sample in samples]
        if before.shape != now.shape or any(torch.equal(before.to(kind).float(), now) for kind in _PRECISIONS):
            return []
        pairs = zip(before.split(sizes), now.split(sizes), strict=True)  # type: ignore[no-untyped-call]
        return [distance(old, new) if (old != new).float().mean() > 0.5 else 0.0 for old, new in pairs]

    def differ(self) -> bool:
        return bool(self._changes())

    def _are_replaced(self, changes: list[float]) -> bool:
        changed = [change for change in changes if change > ROUNDING]
        if self._loaded_at:
            return bool(changed)
        if self._swaps:
            return False
        return len(changed) > len(changes) / 2 or any(change > REPLACEMENT_CHANGE for change in changed)

    def check_between_epochs(self, step: int) -> None:
        if self._are_replaced(self._changes()):
            self._refuse(step)

    def check_in_step(self, step: int) -> None:
        """Reading samples waits for an accelerator, so an ordinary step there examines only counted writes."""
        is_free = (
            self._watched is self._all
            or self._suspect_step is not None
            or all(sample.is_cpu for sample in self._samples)
        )
        is_written = self._versions != [parameter._version for parameter in self._watched]
        if not self._loaded_at and (self._rewrites_every_step or not (is_free or is_written)):
            return
        changes = self._changes()
        self._is_touched |= bool(changes) or is_written
        if self._are_replaced(changes) and (self._loaded_at or not self._is_part_of_the_step()):
            self._is_rewritten = True
            if self._loaded_at:
                self._refuse(step)

    def _is_part_of_the_step(self) -> bool:
        """A wrapper such as Lookahead moves the weights after some steps, by about as much as those steps did."""
        if not self._before_step:
            return False
        before = on_host(self._before_step)
        after = on_host(self._samples)
        now = on_host(self._views())
        return distance(after, now) < min(REPLACEMENT_CHANGE, MAX_WRAPPER_STEPS * distance(before, after))

    def end_step(self, step: int, *, is_marked: bool) -> None:
        """Only the next step shows whether a script rewrites its weights in every step."""
        self.check_in_step(step)
        if self._suspect_step is not None and not self._is_touched:
            self._refuse(self._suspect_step)
        self._rewrites_every_step |= self._is_touched and self._was_touched and not is_marked
        if self._is_rewritten and not self._rewrites_every_step:
            self._suspect_step = step
        else:
            self._suspect_step = None
        self._was_touched = self._is_touched
        self._is_touched = False
        self._is_rewritten = False

    def _refuse(self, step: int) -> None:
        refuse(
            f"{self._loaded_at or 'the script'} replaces the model's weights at step {step:,}, and training goes on. "
            "The workers share one model, so they cannot follow that. Leave the loop with `break`, load the weights, "
            "and call share again for the remaining steps"
        )
