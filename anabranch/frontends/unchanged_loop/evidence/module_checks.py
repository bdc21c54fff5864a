"""Finds the modules whose calls matter beyond their outputs, through a state or through the script's hooks.

A few calls in each window are compared with their modules' attributes before them. Once two calls in a row have
changed something, the next ones are watched from within, since only an attribute that a later call reads is a state.
"""

from __future__ import annotations

import weakref
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any

import torch

from anabranch.frontends.unchanged_loop.evidence.effects import READOUTS, OperationEffects, apart_from, following
from anabranch.frontends.unchanged_loop.evidence.module_state import ModuleAttribute, ModuleState
from anabranch.frontends.unchanged_loop.evidence.obstacles import Evidence, Obstacle
from anabranch.frontends.unchanged_loop.evidence.state_reads import AttributeRole, StateReads
from anabranch.frontends.unchanged_loop.patches.module_calls import Interceptor, is_compiled, wrap_hooks
from anabranch.frontends.unchanged_loop.patches.operations import observed_by, unobserved
from anabranch.frontends.unchanged_loop.states import Shortcuts
from anabranch.frontends.unchanged_loop.structures import tensors_in
from anabranch.workers.common.compilation import without_compilation
from anabranch.workers.model.devices import accelerators, memory_of

MAX_CHANGES = 3  # A cache may grow in a few calls, but not in so many in a row.
WATCHED_CALLS = 5  # in each window, of a script with changing attributes
UNCOMPILED_GROWTH = 3  # A step without compilation is assumed to need up to so many times the temporary memory.
_HARMLESS = (AttributeRole.NOTE, AttributeRole.TALLY)


class HookCheck:
    """Tells whether a call's forward hooks collect anything. `end_call` follows the call, `end_batch` its batch."""

    def __init__(self, token: Interceptor, module: torch.nn.Module, evidence: Evidence, stack: ExitStack) -> None:
        self._token = token
        self._evidence = evidence
        self._handled: list[weakref.ref[torch.Tensor]] = []  # The hooks have got or made these.
        wrap_hooks(module, self._run, stack)

    def _run(self, hook: Callable[..., Any], *args: Any) -> Any:
        """Run one of the script's hooks, and note whether it reads values out, or writes or keeps tensors."""
        if torch.compiler.is_compiling():
            self._token.has_side_effects = True
            return hook(*args)
        given = tensors_in(args)
        made: list[weakref.ref[torch.Tensor]] = []

        def follow(operation: OperationEffects) -> None:
            if operation.name in READOUTS or apart_from([*given, *_alive(made)], operation.targets):
                self._token.has_side_effects = True
            new = operation.made if apart_from([*given, *_alive(made)], operation.inputs[:1]) else operation.outputs
            made.extend(weakref.ref(one) for one in new if not any(one is other for other in given))

        with observed_by(following(self._evidence, follow)):
            result = hook(*args)
        with unobserved():
            if result is None and _alive(made):
                self._token.has_side_effects = True
            activations = [*tensors_in(args[-1]), *(tensor for tensor in given if tensor.requires_grad)]
            self._handled += [*made, *map(weakref.ref, activations)]
        return result

    def end_call(self, public: list[torch.Tensor]) -> list[torch.Tensor]:
        """Return the tensors without a graph that only a hook could give the script, unlike the `public` ones."""
        handled = _alive(self._handled)
        leaves = [tensor for tensor in handled if tensor.is_leaf and tensor.requires_grad]  # The graph keeps these.
        private = apart_from([*public, *leaves], handled)
        self._handled = list(map(weakref.ref, private))
        return [tensor for tensor in private if not tensor.requires_grad]

    def end_batch(self) -> None:
        """The backward pass has freed whatever no hook has kept."""
        self._token.has_side_effects |= bool(_alive(self._handled))


def _alive(references: list[weakref.ref[torch.Tensor]]) -> list[torch.Tensor]:
    return [tensor for reference in references if (tensor := reference()) is not None]


def _is_loss(value: Any, nodes: range) -> bool:
    is_number = isinstance(value, torch.Tensor) and value.numel() == 1
    return is_number and value.grad_fn is not None and value.grad_fn._sequence_nr() in nodes


def _fits_uncompiled(module: torch.nn.Module) -> bool:
    memories = [memory_of(device) for device in accelerators(module.parameters())]
    return all(
        one and one.allocated + UNCOMPILED_GROWTH * (one.peak - one.allocated) < one.usable for one in memories
    )


@dataclass
class CallCheck:
    """The checks that watch one real call of a module. Close `stack` as soon as that has ended or failed."""

    stack: ExitStack = field(default_factory=ExitStack)
    state: ModuleState | None = None
    reads: StateReads | None = None
    hooks: HookCheck | None = None


class ModuleChecks:
    """Detects module calls with side effects. Call `begin` and `is_unchanged` around each real training call."""

    def __init__(self, evidence: Evidence) -> None:
        self._evidence = evidence
        self._checked: Counter[Interceptor] = Counter()  # the calls of each module in this window
        self._changes: dict[Interceptor, deque[list[ModuleAttribute]]] = defaultdict(
            lambda: deque(maxlen=MAX_CHANGES)
        )
        self._suspects: dict[Interceptor, list[ModuleAttribute]] = {}
        self._roles: dict[Any, AttributeRole] = defaultdict(lambda: AttributeRole.UNKNOWN)  # of each kind
        self._hook_checks: list[HookCheck] = []  # of the current batch

    def open_window(self) -> None:
        self._checked.clear()

    def attributes(self, token: Interceptor, *roles: AttributeRole) -> list[ModuleAttribute]:
        return [one for one in self._suspects.get(token, ()) if self._roles[one.kind] in roles]

    def left_by(self, token: Interceptor) -> list[torch.Tensor]:
        """Return the tensors that the module's last call has left in its attributes."""
        left = [tensor for attribute in self.attributes(token, *_HARMLESS) for tensor in attribute.tensors]
        changed = [tensor for changes in self._changes[token] for one in changes for tensor in one.tensors]
        return left + [tensor for tensor in changed if tensor.grad_fn is not None]  # The others may be caches.

    def losses_left_by(self, token: Interceptor, nodes: range) -> dict[str, torch.Tensor]:
        """Return the numbers that the call with these autograd `nodes` has left in attributes, as `self.loss`.

        They count as outputs of the call, unless a later one reads them or adds to them.
        """
        changed = (one for changes in self._changes[token] for one in changes)
        return {
            one.name: one.value
            for one in (*self._suspects.get(token, ()), *changed)
            if self._roles[one.kind] <= AttributeRole.NOTE and _is_loss(one.value, nodes)
        }

    def begin(
        self, token: Interceptor, module: torch.nn.Module, inputs: list[torch.Tensor], *, is_in_window: bool
    ) -> CallCheck | None:
        """Start the checks that are due for a module's call, or return None if there are none."""
        has_hooks = is_in_window and bool(token.hooks) and not token.has_side_effects
        is_due = self._is_due(token)
        if self._evidence.obstacle is not None or not (has_hooks or is_due):
            return None
        check = CallCheck()
        with ExitStack() as stack:
            if has_hooks and is_compiled(module):
                token.has_side_effects = True
            elif has_hooks:
                check.hooks = HookCheck(token, module, self._evidence, stack)
                self._hook_checks.append(check.hooks)
                token.checked_hooks = token.hooks
            if is_due:
                self._checked[token] += 1
                check.state = ModuleState(module)
            if is_due and (watched := self._watched()):
                check.reads = StateReads(watched, inputs)
                if not is_compiled(module):
                    check.reads.watch_plain_values(stack)
                elif _fits_uncompiled(module):  # Watching a compiled call would compile it again.
                    stack.enter_context(without_compilation())
                    check.reads.watch_plain_values(stack)
                stack.enter_context(observed_by(following(self._evidence, check.reads.follow)))
            check.stack = stack.pop_all()
        return check

    def _watched(self) -> list[ModuleAttribute]:
        """A call may also read what another module has left."""
        tokens = [token for token in self._suspects if token.size or not token.has_side_effects]
        return [one for token in tokens for one in self.attributes(token, AttributeRole.UNKNOWN, *_HARMLESS)]

    def _is_due(self, token: Interceptor) -> bool:
        due_calls = MAX_CHANGES if self._evidence.shortcuts is Shortcuts.UNPROVEN else 1
        if self._suspects:
            due_calls = WATCHED_CALLS
        return self._checked[token] < due_calls or 0 < self._changing_calls(token) < MAX_CHANGES

    def _changing_calls(self, token: Interceptor) -> int:
        """Count the last calls in a row that have changed a possible state."""
        has_changed = [bool(self._possible_states(changes)) for changes in reversed(self._changes[token])]
        return [*has_changed, False].index(False)

    def _possible_states(self, changes: list[ModuleAttribute]) -> list[ModuleAttribute]:
        return [attribute for attribute in changes if self._roles[attribute.kind] not in _HARMLESS]

    def is_unchanged(
        self,
        token: Interceptor,
        module: torch.nn.Module,
        check: CallCheck,
        outputs: list[torch.Tensor],
        *,
        trains: bool,
    ) -> bool:
        """A changing module that takes no part in the training, such as a metric, just runs for every batch.

        So does a loss that only counts. A queue or a table within a loss would fill with repeated examples.
        """
        if check.reads is not None:
            for attribute, role in check.reads.roles(outputs).items():
                self._roles[attribute.kind] = max(self._roles[attribute.kind], role)
        if check.state is None:
            return True
        state = ModuleState(module)
        changes = [state.attributes[name] for name in state.changes_since(check.state)]
        self._changes[token].append(changes)
        states = self._possible_states(changes)
        calls = self._changing_calls(token)
        if calls >= MAX_CHANGES:
            token.has_side_effects = True
            if trains and (token.size or any(attribute.is_vector for attribute in states)):
                self._evidence.refuse(Obstacle.CHANGING_MODULE, f"`{states[0].name}`")
        elif (trains or token.size) and (calls == MAX_CHANGES - 1 or len(states) < len(changes)):
            kinds = {one.kind for group in (*self._changes[token], self._suspects.get(token, ())) for one in group}
            self._suspects[token] = [one for one in state.attributes.values() if one.kind in kinds]
        return not states

    def end_batch(self) -> None:
        for check in self._hook_checks:
            check.end_batch()
        self._hook_checks.clear()
