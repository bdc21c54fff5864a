"""Lets the script pass through another worker's batch almost for free, by repeating this worker's last one.

While the script processes a real batch, `Repeater` records the random state and the outputs of the outermost modules.
In a repetition, it restores that state and returns those outputs. The script then computes the same loss again, and
its counters and schedules advance. Their graphs bypass the modules, so a repeated call skips its backward pass too,
and any call that has really run gets its own.

A failure of this code never reaches the script. The call then runs, and the job gives its repetitions up.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple

import torch

from anabranch.frontends.unchanged_loop.evidence.examination import Examination
from anabranch.frontends.unchanged_loop.evidence.outer_counters import OuterCounters
from anabranch.frontends.unchanged_loop.patches.backward import BackwardPass
from anabranch.frontends.unchanged_loop.patches.eager import outside_graphs
from anabranch.frontends.unchanged_loop.patches.module_calls import Interceptor, ModuleCalls
from anabranch.frontends.unchanged_loop.repetition.call_results import CallResult
from anabranch.frontends.unchanged_loop.repetition.calls import BatchCalls, CallMode, RealCall, ScriptCall
from anabranch.frontends.unchanged_loop.repetition.draws import RandomStates
from anabranch.frontends.unchanged_loop.repetition.recorded_calls import (
    ANCHOR,
    CallInputs,
    attached,
    inputs_of,
    link_to,
)
from anabranch.frontends.unchanged_loop.repetition.records import CallRecords
from anabranch.frontends.unchanged_loop.structures import tensors_in
from anabranch.frontends.unchanged_loop.tracking.graphs import leaves_of
from anabranch.workers.sampling.examples import BatchSample

FIRST_CHECKS = 8  # So many repetitions are compared with their records at first.
CHECK_INTERVAL = 16  # After those, one in so many is compared, since that waits for the device.
LOSS_TOLERANCE = 0.2  # A loss may depend a little on the step or on the weights.
MAX_OTHER_LOSSES = 2  # So many comparisons in a row with another loss are no chance.


class _RunningCall(NamedTuple):
    """A module call that is in progress. `real` is None unless it belongs to a training batch."""

    first_node: int
    real: RealCall | None = None


class Repeater:
    """Answers a script's module calls in another worker's batch with the recorded outputs of this worker's last one.

    Call `watch`, `record` or `repeat` when the script begins a batch, and `end` before it asks for the next one.
    A call that the record lacks just runs. So does a trained module without gradients, whose output the script
    wants for its own sake, as for an evaluation.

    Attributes:
        repeated_calls: The calls that the record has answered in the current batch.
        has_answered_last: Whether it has answered any in the last batch that had calls.
        first_inputs: Describes the arguments of the first training call that it has seen.
        on_training: Gets the arguments of each training call that really runs.
        divide: May answer such a call outside the examinations, with the help of other workers. It else returns None.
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
        self.first_inputs: BatchSample | None = None
        self.on_training: Callable[[Any], None] = lambda _: None
        self.divide: Callable[[torch.nn.Module, partial[Any]], Any] = lambda *_: None
        self._on_inference = on_inference
        self._draws = draws
        self._examination = examination
        self._evidence = examination.evidence
        self._counters = OuterCounters(examination.evidence)
        self._trained = trained
        self._may_train_now = may_train_now
        self._calls = BatchCalls(draws, examination)
        self._other_data = self._calls.other_data
        self._modules = ModuleCalls(self._on_call, self._calls.recomputations.on_call, stack)
        self._is_paused = False
        self._is_checked = False  # The current repetition is compared with the record.
        self._has_summaries = False  # of the last record
        self._other_losses = 0
        # The compiler may be watching the frames of a module's call, but must not compile these.
        self._eager_begin = outside_graphs(self._begin_call)
        self._eager_end = outside_graphs(self._end_call)
        stack.callback(self.forget)

    # --- batches ------------------------------------------------------------------------------------------

    def choose_draws(self, place: tuple[int, int] | None) -> None:
        """Call this before a batch begins. A loop without a loader gives the batch's `place`, and any other None.

        A loop that gets the same batch from the same random state has no order, and so needs no shared draws.
        """
        self._draws.share(None if self._other_data.draws_same_data else place)

    @property
    def needs_shared_draws(self) -> bool:
        """Whether a repetition has shown that a loop without a loader does not draw each whole batch at random."""
        return self._other_data.draws_same_data is False

    def watch(self) -> None:
        """Begin a real batch, and keep the last record."""
        self.end()
        if self._examination.is_in_window:
            self._calls.mode = CallMode.WATCHING
            self._modules.search()

    def record(self, *, has_own_data: bool = False) -> None:
        """Free the last record, and begin the next."""
        calls = self._calls
        self.watch()
        with self._evidence.guarding("beginning a record"):
            self._begin(CallMode.RECORDING, has_own_data=has_own_data)
            may_differ = self._other_data.differs or self._other_data.is_probing
            calls.summaries.begin_record()
            calls.records.begin_record(self._draws.state(), keeps_earlier=may_differ)
            self._has_summaries = calls.follows_summaries

    def repeat(self, *, has_own_data: bool = False) -> None:
        """Begin a repetition. Without a fitting record, the modules run, and are recorded for the next one."""
        self._evidence.repetitions += 1
        record = self._calls.records.last
        lacks_summaries = (has_own_data or self._evidence.has_other_data) and not self._has_summaries
        if record is None or not record.passes or lacks_summaries:
            self.record(has_own_data=has_own_data)
            if not has_own_data:
                self.note_copy()
            return
        self.watch()
        repetitions = self._evidence.repetitions
        is_due = repetitions <= FIRST_CHECKS or repetitions % CHECK_INTERVAL == 0
        with self._evidence.guarding("beginning a repetition"):
            may_shuffle = self._draws.are_shared and self._other_data.draws_same_data is False
            is_comparable = (may_shuffle or self._draws.borrow(record.random_state)) and record.is_whole
            self._begin(CallMode.REPEATING, has_own_data=has_own_data)
            self._calls.records.remaining = list(record.calls)
            self._calls.summaries.compares_data = is_comparable
            self._is_checked = is_comparable and is_due

    def _begin(self, mode: CallMode, *, has_own_data: bool) -> None:
        other_data = self._other_data
        other_data.begin_batch(has_own_data=has_own_data)
        is_examined = other_data.is_probing or self._examination.is_in_window
        self._calls.mode = mode
        self._calls.follows_summaries = has_own_data or other_data.differs or is_examined
        self._follow_operations()

    def _follow_operations(self) -> None:
        """The script may compute its accuracy after the step, with which the next batch may have begun."""
        calls = self._calls
        if (calls.follows_summaries and not self._is_paused) or calls.summaries.has_outputs:
            self._examination.share_operations(calls.summaries.follow)
        else:
            self._examination.share_operations()

    def end(self) -> None:
        """End the current batch, whether it was recorded, repeated or only watched."""
        self._calls.end_batch()
        self._modules.end_search()
        self._draws.give_back()
        self._is_paused = False
        self._is_checked = False
        self.repeated_calls = 0
        self._follow_operations()

    def forget(self) -> None:
        """End the current batch, and drop all records."""
        self.end()
        self._calls.records = CallRecords()
        self._calls.summaries.drop_ended_batch()
        self._follow_operations()

    def pause(self) -> None:
        """The script evaluates or saves. Its calls are left alone until it trains again."""
        self._modules.end_search()
        self._draws.give_back()
        self.repeated_calls = 0
        self._is_paused = True
        self._is_checked = False
        self._calls.was_paused = True
        self._calls.summaries.compares_data = False
        self._follow_operations()

    def note_copy(self) -> None:
        """The script uses a copy, which it may have got before the way of dealing changed."""
        if not self.repeated_calls or self._other_data.has_own_data:  # A turn may then have several batches.
            self._other_data.note_computed_copy()

    # --- calls --------------------------------------------------------------------------------------------

    def _on_call(self, token: Interceptor, module: torch.nn.Module, call: partial[Any], arguments: Any) -> Any:
        running, output = self._eager_begin(token, module, call, arguments)
        if running is None:
            return output
        if running.real is None or running.real.check is None:
            output = call()
        else:
            output = _run_checked(call, running.real.check.stack)
        self._eager_end(token, arguments, output, running)
        return output

    def _begin_call(
        self, token: Interceptor, module: torch.nn.Module, run: partial[Any], arguments: Any
    ) -> tuple[_RunningCall | None, Any]:
        """Return the call that must run, or else None and its output."""
        is_trained = id(module) in self._trained
        is_checkpointed = self._calls.recomputations.is_checkpointed(token, arguments)
        is_inference = is_trained and not torch.is_grad_enabled() and not is_checkpointed
        if is_inference:
            self._on_inference()
        elif self._is_paused and self._may_train_now():
            self._resume()
        if is_trained and self._calls.summaries.drop_ended_batch():
            self._follow_operations()
        running = _RunningCall(torch._C._autograd._get_sequence_nr())
        if is_inference or self._is_paused:
            return running, None
        self.has_answered_last = self.repeated_calls > 0
        if self._calls.mode is CallMode.OFF:
            if is_trained:
                self.on_training(arguments)
            output = self.divide(module, run) if is_trained else None
            return running if output is None else None, output
        with self._evidence.guarding(f"repeating `{type(module).__name__}`"):
            inputs = inputs_of(token, module.training, arguments)
            if is_trained and self.first_inputs is None:
                self.first_inputs = BatchSample.of(inputs.tensors)
            call = ScriptCall(token, module, arguments, inputs, is_trained, is_checkpointed)
            result = self._calls.answer(call, partial(self._modules.call_unseen, run))
            if result is not None:
                self.repeated_calls += 1
                self.has_answered_last = True
                return None, result.output
            if is_trained:
                self.on_training(arguments)
                self._counters.before_call(module, partial(self._modules.call_unseen, run))
            running = running._replace(real=self._calls.begin_real(call))
        return running, None

    def _resume(self) -> None:
        calls = self._calls
        self._is_paused = False
        if calls.mode is CallMode.RECORDING and calls.records.last is not None:
            calls.records.last.is_whole = False
        if calls.mode is not CallMode.OFF and self._examination.is_in_window:
            self._modules.search()
        self._follow_operations()

    def _end_call(self, token: Interceptor, arguments: Any, output: Any, running: _RunningCall) -> None:
        nodes = range(running.first_node, torch._C._autograd._get_sequence_nr())
        with self._evidence.guarding(f"recording `{type(token.module()).__name__}`"):
            self._counters.after_call()
            if running.real is not None and not self._is_paused:
                self._calls.end_real(running.real, output, nodes)
            elif self._examination.is_tracing:
                self._examination.after_call(token, tensors_in(arguments), tensors_in(output), nodes)

    # --- gradients ----------------------------------------------------------------------------------------

    def gradients(self, compute: Callable[[], Any], outputs: list[torch.Tensor], inputs: list[torch.Tensor]) -> Any:
        """Answer `torch.autograd.grad`, as for a gradient penalty. A repeated output has no graph to follow."""
        if self._calls.mode is CallMode.OFF or self._modules.is_inside:
            return compute()
        described = inputs_of(torch.autograd.grad, True, (inputs, {}))
        is_real = not self.repeated_calls or not any(hasattr(leaf, ANCHOR) for leaf in leaves_of(outputs))
        gradients = compute() if is_real else self._repeated_gradients(described, inputs)
        with self._evidence.guarding("recording gradients"):
            if is_real and not self._is_paused:
                self._calls.add(described, CallResult(gradients, [], {}))
            self._examination.after_call(None, outputs, tensors_in(gradients), range(0))
        return gradients

    def _repeated_gradients(self, described: CallInputs, inputs: list[torch.Tensor]) -> Any:
        with self._evidence.guarding("repeating gradients"):
            if (call := self._calls.take(described)) is not None:
                result = call.output([])
                self._calls.note_answer(call, described.tensors, result.tensors)
                return result.output
        self._is_checked = False
        return tuple(attached(torch.zeros_like(tensor), link_to([])) for tensor in inputs)

    def before_backward(self, backward: BackwardPass) -> None:
        """Call this for each backward pass of the batch."""
        calls = self._calls
        record = calls.records.last
        calls.passes += 1
        calls.recomputations.end_forward()
        if record is None or calls.mode not in (CallMode.RECORDING, CallMode.REPEATING):
            return
        with self._evidence.guarding("recording a loss"):
            calls.summaries.before_backward(backward.roots)
            calls.records.confirm(calls.summaries.reached, is_repetition=calls.mode is CallMode.REPEATING)
            if backward.loss is None or calls.passes > 1:
                return
            if calls.mode is CallMode.RECORDING:
                record.loss = backward.loss.clone()
            elif self._is_checked and calls.is_on_path and self.repeated_calls and record.loss is not None:
                self._compare(float(backward.loss), float(record.loss))

    def _compare(self, loss: float, recorded: float) -> None:
        if abs(loss - recorded) > LOSS_TOLERANCE * abs(recorded):
            self._other_losses += 1
        else:
            self._other_losses = 0
        if self._other_losses >= MAX_OTHER_LOSSES:
            self._other_data.note_difference()
            # A real loss still differs if the script weighs it, as by the batch's share of the step's tokens.
            if not self._calls.summaries.has_real_number:
                self._other_data.note_false_value("its loss")


@partial(outside_graphs, recursive=False)
def _run_checked(call: Callable[[], Any], stack: ExitStack) -> Any:
    try:
        return call()
    finally:
        _close(stack)


@outside_graphs
def _close(stack: ExitStack) -> None:
    stack.close()
