"""Watches what a script does to its rates, parameter groups and `requires_grad` within ordinary steps.

Workers skip and repeat such steps, so a rate must be a function of the step. When the script begins to change one,
that step is rehearsed once more, and must give the same rate again. What the script leaves behind when it stops
changing a setting, as at the end of a warm-up, is published for the workers that skip that step.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from operator import is_not
from typing import Any, NamedTuple

from anabranch.engines.job_worker.worker import JobWorker
from anabranch.engines.refusal import refuse
from anabranch.frontends.share_loop.share_setup import ShareSetup
from anabranch.frontends.share_loop.step import LoopStep
from anabranch.identity.disclosure.values import decoded, encoded
from anabranch.workers.common.notes import is_rank_0

Key = tuple[int, str]  # a group's index among those of all optimizers, and the name of its setting

LASTING = "lasting settings"
MAX_PROBES = 8
MAX_PUBLISHED = 32
STEADY_STEPS = 8  # without a change of `requires_grad`, after which one is no part of a regular alternation
_FROM_THE_STEP = (
    "Set it in every step as a function of job.step or of the index from job.batches(numbered=True), pass its "
    "scheduler to share as scheduler=, or change it only between epochs or at the interval every="
)


class ParameterLayout(NamedTuple):
    """How the parameters are grouped and which of them are trained, both of which a script may change."""

    group_sizes: list[int]
    requires_grad: list[bool]  # for each of the model's parameters


class SettingsGuard:
    """Watches how a script changes its learning rates, parameter groups and `requires_grad` within steps.

    `StepMonitor` calls `begin`, then `collect` and `after_optimizer` around each optimizer's step, and `end`.

    Attributes:
        own: The settings that an optimizer changes by itself.
        wants_probe: Whether the last step should be rehearsed once more.
    """

    def __init__(self, setup: ShareSetup, worker: JobWorker) -> None:
        self._worker = worker
        self._optimizers = worker.optimizer_step.optimizers
        self._parameters = list(setup.model.parameters())
        self.own: set[str] = set()
        self.wants_probe = False
        self._group_copies: list[dict[str, Any]] = []
        self._changed: dict[Key, Any] = {}  # by the script in this step
        self._last: dict[Key, Any] = {}  # likewise in the step before
        self._watched: dict[Key, int] = {}  # the step in which each of the recent ones was changed
        self._sudden: set[Key] = set()  # those that had been constant before
        self._assigned: set[Key] = set()
        self._assigned_before: set[Key] = set()
        self._renewed: list[Key] = []
        self._probed: set[Key] = set()
        self._passes = 0
        self._probes = 0
        self._published = 0
        self._toggled_at = 0

    def _groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self._optimizers for group in optimizer.param_groups]

    def layout(self) -> ParameterLayout:
        sizes = [len(group["params"]) for group in self._groups()]
        return ParameterLayout(sizes, [parameter.requires_grad for parameter in self._parameters])

    def set_trained(self, flags: list[bool]) -> None:
        for parameter, flag in zip(self._parameters, flags, strict=False):
            parameter.requires_grad = flag

    # --- whose change it is -------------------------------------------------------------------------------

    def _differences(self) -> dict[Key, Any]:
        before = self._group_copies
        self._group_copies = [group.copy() for group in self._groups()]
        differences = {}
        for index, (old, group) in enumerate(zip(before, self._group_copies, strict=False)):
            if not any(map(is_not, old.values(), group.values(), strict=False)):
                continue
            for name, value in group.items():
                if _is_setting(value) and value is not old.get(name) and value != old.get(name):
                    differences[index, name] = value
        return differences

    def collect(self) -> None:
        """Charge the changes since the last call to the script."""
        groups = self._groups()
        copies = self._group_copies
        for index, name in self._renewed:
            if groups[index][name] is not copies[index][name]:
                self._assigned.add((index, name))
        self._changed |= self._differences()

    @property
    def has_set_anew(self) -> bool:
        """Whether the script has assigned a setting in this rehearsal that it did not assign in the one before."""
        return bool(self._assigned - self._assigned_before)

    def after_optimizer(self) -> None:
        self.own.update(name for _, name in self._differences())

    @contextmanager
    def excused(self) -> Iterator[None]:
        """Ignore the changes of a scheduler that the job keeps at its step."""
        self.collect()
        yield
        self._group_copies = [group.copy() for group in self._groups()]

    # --- a step -------------------------------------------------------------------------------------------

    def begin(self, step: LoopStep) -> None:
        """Note the optimizers' settings before a step, so that the script's changes in it show."""
        groups = self._groups()
        self._renewed = list(self._watched)
        self._assigned_before = self._assigned
        if step.probe_factor is not None:
            self._renewed = [
                (n, name) for n, group in enumerate(groups) for name in group if _is_setting(group[name])
            ]
        for index, name in self._renewed:  # A new object shows an assignment even of the same value.
            value = groups[index][name]
            groups[index][name] = (*value,) if isinstance(value, tuple) else value * 1.0
        self._group_copies = [group.copy() for group in groups]
        self._changed = {}
        self._assigned = set()
        self._at_start = self._group_copies
        self._layout = self.layout()
        self.wants_probe = False

    def end(self, step: LoopStep) -> bool:
        """Returns whether the step has changed which parameters are trained."""
        self.collect()
        changed = self._changed
        layout = self.layout()
        if step.repeats:
            self._compare(step)
            return False
        if step.probe_factor is not None:  # The step itself follows.
            for index, name in changed:
                self._groups()[index][name] = self._at_start[index][name]
            return layout != self._layout
        self._passes += 1
        self._check_assignments(step)
        if not step.is_marked:
            started = changed.keys() - self._last.keys()
            self.wants_probe = bool(changed.keys() - self._probed or (started and self._probes < MAX_PROBES))
            is_steady = step.follows and self._passes > 1
            self._sudden = self._sudden - changed.keys()
            if is_steady:
                self._sudden |= started - self._watched.keys()
            self._watched |= dict.fromkeys(changed, step.number)
            if layout != self._layout:
                self._reshaped(step, layout)
        self._last = changed
        return layout != self._layout

    def _compare(self, step: LoopStep) -> None:
        self._probes += 1
        self._probed.update(self._last)
        for key, value in self._changed.items():
            if value != self._last.get(key, value):
                refuse(
                    f"the script set `{key[1]}` to {self._last[key]} in step {step.number:,}, and to {value} when "
                    f"that step was repeated. Workers skip and repeat steps, so theirs would differ. {_FROM_THE_STEP}"
                )

    def _check_assignments(self, step: LoopStep) -> None:
        left = [key for key in self._watched if key not in self._assigned]
        if step.follows:
            for key in self._sudden.intersection(left):
                refuse(
                    f"the script sets `{key[1]}` only in step {self._watched[key]:,}, which workers may skip. "
                    f"{_FROM_THE_STEP}"
                )
        if left and step.follows:
            values = [[index, name, encoded(self._at_start[index][name])] for index, name in left]
            self._publish(step.number - 1, values, [])
        self._watched = {key: at for key, at in self._watched.items() if key in self._assigned}
        self._sudden = {key for key in self._sudden if step.number <= self._watched.get(key, -2) + 1}

    def _reshaped(self, step: LoopStep, layout: ParameterLayout) -> None:
        if layout.group_sizes != self._layout.group_sizes:
            refuse(
                f"the script changes its parameter groups in step {step.number:,}, which workers may skip or repeat: "
                "change them between epochs, or at the interval every="
            )
        elif not self._toggled_at or self._passes > self._toggled_at + STEADY_STEPS:
            self._publish(step.number, [], layout.requires_grad)
        self._toggled_at = self._passes

    # --- workers that skip steps --------------------------------------------------------------------------

    def _publish(self, number: int, values: list[Any], trained: list[bool]) -> None:
        self._published += 1
        if is_rank_0() and self._published <= MAX_PUBLISHED:
            self._worker.facts.append(LASTING, [self._worker.to_job_step(number), values, trained], within_s=1.0)

    def published(self) -> list[Any]:
        """Return the steps that have left settings behind, each with the arguments of `apply`."""
        return self._worker.on_rank_0(lambda: self._worker.facts.series(LASTING))

    def apply(self, values: list[Any], trained: list[bool]) -> None:
        for index, name, value in values:
            self._groups()[index][name] = decoded(value)
        self.set_trained(trained)


def _is_setting(value: Any) -> bool:
    """Reading a rate that is a tensor would wait for its device."""
    return isinstance(value, float) or (isinstance(value, tuple) and all(isinstance(item, float) for item in value))
