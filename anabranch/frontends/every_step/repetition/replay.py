"""Lets the script pass through another worker's batch almost for free, by repeating this worker's last one.

While the script processes a real batch, `Replay` records the random state and the outputs of the outermost modules.
In a repetition, it restores that state and returns those outputs. The script then computes the same loss again, and
its counters and schedules advance. The backward pass is skipped, so the weights never depend on the record.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

import torch

from anabranch.frontends.backward import BackwardPass, outside_graphs
from anabranch.frontends.every_step.patches.module_calls import ModuleCalls
from anabranch.frontends.every_step.repetition.recorded_calls import (
    ANCHOR,
    CallSignature,
    RecordedCall,
    can_be_compared,
    inputs_of,
    needs_gradient,
    repeated,
    signature_of,
)
from anabranch.frontends.every_step.tracking.graphs import leaves_of
from anabranch.frontends.every_step.turns.draws import RandomState, RandomStates

MAX_RECORD_BYTES = 1 << 28  # Beyond this size, a record takes only the trained calls of the first forward pass.
MAX_RECORDED_CALLS = 4096
FIRST_CHECKS = 8  # So many repetitions are compared with their records at first.
CHECK_INTERVAL = 16  # After those, one in so many is compared, since that waits for the device.
LOSS_TOLERANCE = 0.2  # A loss may depend a little on the step or on the weights.
MAX_OTHER_LOSSES = 2  # After so many comparisons in a row with another loss, repetitions are given up.


class _Mode(Enum):
    OFF = auto()
    RECORDING = auto()
    REPEATING = auto()


class Obstacle(Enum):
    """Why a script's batches cannot be repeated. Each value completes the sentence "the script …"."""

    CARRIED_STATE = "carries a recurrent state from one batch to the next"
    OTHER_LOSS = "computes another loss when its last batch is repeated"
    STORED_BATCHES = "stores its batches, as itertools.cycle does"


@dataclass
class _Record:
    """What a batch has computed up to its last backward pass. `is_whole` is false if a pause has interrupted it."""

    random_state: RandomState
    calls: list[RecordedCall] = field(default_factory=list)
    losses: list[torch.Tensor] = field(default_factory=list)
    bytes: int = 0
    is_whole: bool = True


class Replay:
    """Call `record` or `repeat` when the script begins a batch, and `end` before it asks for the next one.

    A call that the record lacks just runs. So does a trained module without gradients, whose output the script
    wants for its own sake, as for an evaluation.

    Attributes:
        obstacle: Why the script needs real forward passes, once that has shown.
        repeated_calls: The calls that the record has answered in the current batch.
        skipped_inputs: Their inputs that need a gradient.
    """

    def __init__(
        self,
        draws: RandomStates,
        trained: set[int],
        may_train_now: Callable[[], bool],
        on_inference: Callable[[], None],
        stack: ExitStack,
    ) -> None:
        """`trained` has the ids of the modules with trained parameters. `on_inference` is called before one of them
        runs without gradients."""
        self._on_inference = outside_graphs(on_inference)
        self.obstacle: Obstacle | None = None
        self.repeated_calls = 0
        self.skipped_inputs: list[torch.Tensor] = []
        self._draws = draws
        self._trained = trained
        self._may_train_now = may_train_now
        self._modules = ModuleCalls(self._on_call, stack)
        self._mode = _Mode.OFF
        self._record: _Record | None = None
        self._unconfirmed: list[RecordedCall] = []  # Calls enter the record once a backward pass has followed them.
        self._remaining: list[RecordedCall] = []  # A repetition has not reached these calls yet.
        self._passes = 0  # the backward passes of the current batch
        self._recordings = 0
        self._repetitions = 0
        self._is_paused = False
        self._is_checked = False  # The current repetition is compared with the record.
        self._may_carry_state = True
        self._other_losses = 0
        # The compiler may be watching the frames of a module's call, but must not compile these.
        self._eager_answer = outside_graphs(self._answer)
        self._eager_note = outside_graphs(self._note)
        stack.callback(self.forget)

    # --- batches ------------------------------------------------------------------------------------------

    def record(self) -> None:
        """Free the last record, and begin the next."""
        self.forget()
        self._record = _Record(self._draws.state())
        self._mode = _Mode.RECORDING
        self._recordings += 1
        if self._recordings.bit_count() == 1:  # The script may begin to call further modules at any time.
            self._modules.search()

    def repeat(self, *, may_carry_state: bool = True) -> None:
        """Begin a repetition. Without a record, the modules run, and are recorded for the next one."""
        self.end()
        self._may_carry_state = may_carry_state
        if self._record is None or not self._record.losses:
            self.record()
            return
        self._repetitions += 1
        is_due = self._repetitions <= FIRST_CHECKS or self._repetitions % CHECK_INTERVAL == 0
        self._mode = _Mode.REPEATING
        self._remaining = list(self._record.calls)
        self._is_checked = self._draws.borrow(self._record.random_state) and self._record.is_whole and is_due

    def end(self) -> None:
        self._modules.end_search()
        self._draws.give_back()
        self._mode = _Mode.OFF
        self._unconfirmed = []
        self._remaining = []
        self._passes = 0
        self._is_paused = False
        self.repeated_calls = 0
        self.skipped_inputs = []

    def forget(self) -> None:
        self.end()
        self._record = None

    def pause(self) -> None:
        """The script evaluates or saves. Its calls are left alone until it trains again."""
        self._modules.end_search()
        self._draws.give_back()
        self.repeated_calls = 0
        self._is_paused = True
        self._is_checked = False

    # --- calls --------------------------------------------------------------------------------------------

    def _on_call(self, token: object, module: torch.nn.Module, call: Callable[[], Any], arguments: Any) -> Any:
        if id(module) in self._trained and not torch.is_grad_enabled():
            self._on_inference()
            return call()
        if self._mode is _Mode.OFF:
            return call()
        recorded = self._eager_answer(token, module, arguments)
        if recorded is not None:
            return recorded[0]
        passes = self._passes
        output = call()
        if passes == self._passes:  # A module that makes its own backward pass must run for every batch.
            self._eager_note(token, module, arguments, output)
        return output

    def _answer(self, token: object, module: torch.nn.Module, arguments: Any) -> list[Any] | None:
        """Return a list with the recorded output, or None if the call must run."""
        if self._is_paused and self._may_train_now():
            self._resume()
        if self._is_paused or self._mode is not _Mode.REPEATING:
            return None
        inputs = inputs_of(arguments)
        if self._is_checked and self._may_carry_state and any(map(self._is_carried, inputs)):
            self.obstacle = Obstacle.CARRIED_STATE
            self._remaining = []
        call = self._take(signature_of(token, module.training, inputs), inputs)
        if call is None:
            return None
        return [call.output()]

    def _is_carried(self, value: Any) -> bool:
        """Whether only the last batch can have produced this input. A GAN computes some outputs twice per batch."""
        assert self._record is not None
        passed = self._record.calls[: len(self._record.calls) - len(self._remaining)]
        is_recorded = any(call.has_produced(value) for call in self._remaining)
        return is_recorded and not any(call.has_produced(value) for call in passed)

    def _resume(self) -> None:
        self._is_paused = False
        if self._mode is _Mode.RECORDING and self._record is not None:
            self._record.is_whole = False
            self._modules.search()

    def _take(self, signature: CallSignature, inputs: list[Any]) -> RecordedCall | None:
        for index, call in enumerate(self._remaining):
            if call.matches(signature, inputs):
                del self._remaining[: index + 1]
                self._draws.advance(call.random_state)
                self.repeated_calls += 1
                self.skipped_inputs += [one for one in inputs if isinstance(one, torch.Tensor) and one.requires_grad]
                return call
        return None

    def _note(self, token: object, module: torch.nn.Module, arguments: Any, output: Any) -> None:
        if self._is_paused or self._mode is not _Mode.RECORDING:
            return
        inputs = inputs_of(arguments)
        is_frozen = id(module) not in self._trained and not needs_gradient(output)
        if not is_frozen or can_be_compared(inputs):
            self._add(signature_of(token, module.training, inputs), inputs, output, is_frozen=is_frozen)

    def _add(self, signature: CallSignature, inputs: list[Any], output: Any, *, is_frozen: bool) -> None:
        record = self._record
        assert record is not None
        is_full = record.bytes > MAX_RECORD_BYTES and (is_frozen or self._passes > 0)
        if not is_full and len(record.calls) + len(self._unconfirmed) < MAX_RECORDED_CALLS:
            call = RecordedCall(signature, inputs, output, self._draws.state(), is_frozen=is_frozen)
            record.bytes += call.bytes
            self._unconfirmed.append(call)

    # --- gradients ----------------------------------------------------------------------------------------

    def gradients(self, compute: Callable[[], Any], outputs: list[torch.Tensor], inputs: list[torch.Tensor]) -> Any:
        """Answer `torch.autograd.grad`, as for a gradient penalty. A repeated output has no graph to follow."""
        if self._mode is _Mode.OFF or self._modules.is_inside:
            return compute()
        signature = signature_of(torch.autograd.grad, True, inputs)
        if self.repeated_calls and any(hasattr(leaf, ANCHOR) for leaf in leaves_of(outputs)):
            call = self._take(signature, inputs)
            if call is not None:
                return call.output()
            self._is_checked = False
            return tuple(repeated(torch.zeros_like(tensor), torch.is_grad_enabled()) for tensor in inputs)
        gradients = compute()
        if self._mode is _Mode.RECORDING and not self._is_paused:
            self._add(signature, inputs, gradients, is_frozen=False)
        return gradients

    def before_backward(self, backward: BackwardPass) -> None:
        """Call this for each backward pass of the batch, also for a skipped one."""
        record = self._record
        self._passes += 1
        if record is None or backward.loss is None:
            return
        if self._mode is _Mode.RECORDING:
            record.calls += self._unconfirmed
            record.losses.append(backward.loss.clone())
            self._unconfirmed = []
        elif self._mode is _Mode.REPEATING and self._passes == 1 and self._is_checked and self.repeated_calls:
            self._compare(float(backward.loss), float(record.losses[0]))

    def _compare(self, loss: float, recorded: float) -> None:
        if abs(loss - recorded) > LOSS_TOLERANCE * abs(recorded):
            self._other_losses += 1
        else:
            self._other_losses = 0
        if self._other_losses >= MAX_OTHER_LOSSES:
            self.obstacle = self.obstacle or Obstacle.OTHER_LOSS
