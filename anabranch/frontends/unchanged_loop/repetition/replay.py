"""Lets the script pass through another worker's batch almost for free, by repeating this worker's last one.

While the script processes a real batch, `Replay` records the random state and the outputs of the outermost modules.
In a repetition, it restores that state and returns those outputs. The script then computes the same loss again, and
its counters and schedules advance. Their graphs bypass the modules, so a repeated call skips its backward pass too,
and any call that has really run gets its own.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple

import torch

from anabranch.frontends.unchanged_loop.evidence.examination import Examination
from anabranch.frontends.unchanged_loop.evidence.module_state import ModuleState
from anabranch.frontends.unchanged_loop.evidence.obstacles import Obstacle
from anabranch.frontends.unchanged_loop.evidence.savings import Savings
from anabranch.frontends.unchanged_loop.patches.backward import BackwardPass
from anabranch.frontends.unchanged_loop.patches.eager import outside_graphs
from anabranch.frontends.unchanged_loop.patches.module_calls import Interceptor, ModuleCalls
from anabranch.frontends.unchanged_loop.repetition.recorded_calls import (
    ANCHOR,
    CallInputs,
    RecordedCall,
    attached,
    inputs_of,
    link_to,
    needs_gradient,
)
from anabranch.frontends.unchanged_loop.tracking.graphs import leaves_of
from anabranch.frontends.unchanged_loop.tracking.structures import tensors_in
from anabranch.frontends.unchanged_loop.turns.draws import RandomState, RandomStates

log = logging.getLogger("anabranch.worker")

MAX_RECORD_BYTES = 1 << 28  # Beyond this size, a record takes only the trained calls of the first forward pass.
MAX_RECORDED_CALLS = 4096
FIRST_CHECKS = 8  # So many repetitions are compared with their records at first.
CHECK_INTERVAL = 16  # After those, one in so many is compared, since that waits for the device.
LOSS_TOLERANCE = 0.2  # A loss may depend a little on the step or on the weights.
MAX_OTHER_LOSSES = 2  # After so many comparisons in a row with another loss, repetitions are given up.


class _Mode(Enum):
    OFF = auto()
    WATCHING = auto()  # The batch is real, and no repetition will need its record.
    RECORDING = auto()
    REPEATING = auto()


@dataclass
class _Record:
    """What a batch has computed up to its last backward pass. `is_whole` is false if a pause has interrupted it."""

    random_state: RandomState
    calls: list[RecordedCall] = field(default_factory=list)
    loss: torch.Tensor | None = None  # of the first pass
    passes: int = 0
    bytes: int = 0
    is_whole: bool = True


class _RunningCall(NamedTuple):
    """What held before a real call. `inputs` is None unless the call belongs to a training batch."""

    first_node: int
    passes: int
    inputs: CallInputs | None = None
    state: ModuleState | None = None


class Replay:
    """Call `watch`, `record` or `repeat` when the script begins a batch, and `end` before it asks for the next one.

    A call that the record lacks just runs. So does a trained module without gradients, whose output the script
    wants for its own sake, as for an evaluation.

    Attributes:
        repeated_calls: The calls that the record has answered in the current batch.
        has_answered_last: Whether it has answered any in the last batch that had calls.
    """

    def __init__(
        self,
        draws: RandomStates,
        examination: Examination,
        trained: set[int],
        may_train_now: Callable[[], bool],
        on_inference: Callable[[], None],
        stack: ExitStack,
    ) -> None:
        """`trained` has the ids of the modules with trained parameters. `on_inference` is called before one of them
        runs without gradients."""
        self.repeated_calls = 0
        self.has_answered_last = False
        self._on_inference = on_inference
        self._draws = draws
        self._examination = examination
        self._evidence = examination.evidence
        self._trained = trained
        self._may_train_now = may_train_now
        self._modules = ModuleCalls(self._on_call, stack)
        self._mode = _Mode.OFF
        self._record: _Record | None = None
        self._unconfirmed: list[RecordedCall] = []  # Calls enter the record once a backward pass has followed them.
        self._remaining: list[RecordedCall] = []  # A repetition has not reached these calls yet.
        self._passes = 0  # the backward passes of the current batch
        self._is_paused = False
        self._is_checked = False  # The current repetition is compared with the record.
        self._has_own_data = False  # The script gets no copy of the recorded batch.
        self._draws_same_data: bool | None = None  # It gets that batch all the same, from the borrowed random state.
        self._other_losses = 0
        self._savings = Savings(self._evidence)
        # The compiler may be watching the frames of a module's call, but must not compile these.
        self._eager_begin = outside_graphs(self._begin_call)
        self._eager_end = outside_graphs(self._end_call)
        stack.callback(self.forget)

    # --- batches ------------------------------------------------------------------------------------------

    def watch(self) -> None:
        """Begin a real batch, and keep the last record."""
        self.end()
        if self._examination.is_in_window:
            self._mode = _Mode.WATCHING
            self._modules.search()

    def record(self, *, has_own_data: bool = False) -> None:
        """Free the last record, and begin the next."""
        self._record = None
        self.watch()
        self._record = _Record(self._draws.state())
        self._mode = _Mode.RECORDING
        self._has_own_data = has_own_data

    def repeat(self, *, has_own_data: bool = False) -> None:
        """Begin a repetition. Without a record, the modules run, and are recorded for the next one."""
        self._evidence.repetitions += 1
        if self._record is None or not self._record.passes:
            self.record(has_own_data=has_own_data)
            return
        self.watch()
        repetitions = self._evidence.repetitions
        is_due = repetitions <= FIRST_CHECKS or repetitions % CHECK_INTERVAL == 0
        self._mode = _Mode.REPEATING
        self._has_own_data = has_own_data
        self._remaining = list(self._record.calls)
        self._is_checked = self._draws.borrow(self._record.random_state) and self._record.is_whole and is_due

    def end(self) -> None:
        if self._mode is _Mode.REPEATING and self._passes:
            self._savings.end_batch()
        self._modules.end_search()
        self._draws.give_back()
        self._mode = _Mode.OFF
        self._unconfirmed = []
        self._remaining = []
        self._passes = 0
        self._is_paused = False
        self.repeated_calls = 0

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

    def _on_call(self, token: Interceptor, module: torch.nn.Module, call: Callable[[], Any], arguments: Any) -> Any:
        running, output = self._eager_begin(token, module, arguments)
        if running is not None:
            output = call()
            self._eager_end(token, module, arguments, output, running)
        return output

    def _begin_call(
        self, token: Interceptor, module: torch.nn.Module, arguments: Any
    ) -> tuple[_RunningCall | None, Any]:
        """Return the call that must run, or else None and its recorded output."""
        is_inference = id(module) in self._trained and not torch.is_grad_enabled()
        if is_inference:
            self._on_inference()
        elif self._is_paused and self._may_train_now():
            self._resume()
        running = _RunningCall(torch._C._autograd._get_sequence_nr(), self._passes)
        if is_inference or self._is_paused:
            return running, None
        if self._mode is _Mode.OFF:
            self.has_answered_last = False
            return running, None
        inputs = inputs_of(token, module.training, arguments)
        recorded = None if token.has_side_effects else self._take(inputs)
        self.has_answered_last = self.repeated_calls > 0
        if recorded is None:
            return running._replace(inputs=inputs, state=self._examination.state_before(token, module)), None
        output = recorded.output(inputs.tensors)
        self._examination.after_call(token, arguments, output, range(0))
        self._savings.note_repeated(token)
        return None, output

    def _resume(self) -> None:
        self._is_paused = False
        if self._mode is _Mode.RECORDING and self._record is not None:
            self._record.is_whole = False
        if self._mode is not _Mode.OFF and self._examination.is_in_window:
            self._modules.search()

    @property
    def _compares_inputs(self) -> bool:
        """Whether other inputs may be an evaluation's, or the script might combine an old output with new labels."""
        return self._has_own_data and (self._evidence.mixes_outputs or self._draws_same_data is not False)

    def _can_answer(self, call: RecordedCall, inputs: CallInputs) -> bool:
        if call.signature != inputs.signature:
            return False
        if self._has_own_data and self._draws_same_data is None and not call.is_frozen:
            self._draws_same_data = call.has_inputs(inputs)
        return not (call.is_frozen or self._compares_inputs) or call.has_inputs(inputs)

    def _take(self, inputs: CallInputs) -> RecordedCall | None:
        for index, call in enumerate(self._remaining):
            if self._can_answer(call, inputs):
                if not all(earlier.is_frozen for earlier in self._remaining[:index]):
                    self._is_checked = False  # This batch takes another path than the recorded one.
                del self._remaining[index]
                self._draws.advance(call.random_state)
                self.repeated_calls += 1
                return call
        return None

    def _end_call(
        self, token: Interceptor, module: torch.nn.Module, arguments: Any, output: Any, running: _RunningCall
    ) -> None:
        nodes = range(running.first_node, torch._C._autograd._get_sequence_nr())
        self._examination.after_call(token, arguments, output, nodes)
        inputs = running.inputs
        if inputs is None:
            return
        trains = id(module) in self._trained or needs_gradient(output)
        if self._mode is _Mode.REPEATING and trains:
            self._savings.note_real(token)
        if running.passes != self._passes:  # The module makes its own backward pass.
            token.has_side_effects = True
        if running.state is not None:
            has_filled_arguments = len(tensors_in(arguments)) > len(inputs.tensors)
            token.has_side_effects |= has_filled_arguments
            if not self._examination.is_unchanged(token, module, running.state, trains=trains):
                return
        if not token.has_side_effects and (trains or inputs.are_known):
            self._add(inputs, output, is_frozen=not trains)

    def _add(self, inputs: CallInputs, output: Any, *, is_frozen: bool) -> None:
        record = self._record
        if record is None or self._is_paused or self._mode is not _Mode.RECORDING:
            return
        is_full = record.bytes > MAX_RECORD_BYTES and (is_frozen or self._passes > 0)
        if is_full or len(record.calls) + len(self._unconfirmed) >= MAX_RECORDED_CALLS:
            return
        keeps_inputs = is_frozen or self._compares_inputs
        try:
            call = RecordedCall(inputs, output, self._draws.state(), is_frozen=is_frozen, keeps_inputs=keeps_inputs)
        except Exception as error:  # An output may hold anything.
            log.debug("cannot record an output: %r", error)
            return
        record.bytes += call.bytes
        self._unconfirmed.append(call)

    # --- gradients ----------------------------------------------------------------------------------------

    def gradients(self, compute: Callable[[], Any], outputs: list[torch.Tensor], inputs: list[torch.Tensor]) -> Any:
        """Answer `torch.autograd.grad`, as for a gradient penalty. A repeated output has no graph to follow."""
        if self._mode is _Mode.OFF or self._modules.is_inside:
            return compute()
        described = inputs_of(torch.autograd.grad, True, (inputs, {}))
        if not self.repeated_calls or not any(hasattr(leaf, ANCHOR) for leaf in leaves_of(outputs)):
            gradients = compute()
            self._add(described, gradients, is_frozen=False)
        elif (call := self._take(described)) is not None:
            gradients = call.output([])
        else:
            self._is_checked = False
            gradients = tuple(attached(torch.zeros_like(tensor), link_to([])) for tensor in inputs)
        self._examination.after_call(None, outputs, gradients, range(0))
        return gradients

    def before_backward(self, backward: BackwardPass) -> None:
        """Call this for each backward pass of the batch."""
        record = self._record
        self._passes += 1
        if record is None:
            return
        loss = backward.loss if self._passes == 1 else None
        if self._mode is _Mode.RECORDING:
            record.calls += self._unconfirmed
            record.passes += 1
            self._unconfirmed = []
            if loss is not None:
                record.loss = loss.clone()
        elif self._is_checked and self.repeated_calls and loss is not None and record.loss is not None:
            self._compare(float(loss), float(record.loss))

    def _compare(self, loss: float, recorded: float) -> None:
        if abs(loss - recorded) > LOSS_TOLERANCE * abs(recorded):
            self._other_losses += 1
            self._evidence.has_other_data |= not self._has_own_data
        else:
            self._other_losses = 0
        if self._other_losses >= MAX_OTHER_LOSSES:
            self._evidence.refuse(Obstacle.OTHER_LOSS)
