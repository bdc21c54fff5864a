"""Records the calls of a training batch, or answers them from the records."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple

import torch

from anabranch.frontends.unchanged_loop.evidence.effects import apart_from
from anabranch.frontends.unchanged_loop.evidence.examination import Examination
from anabranch.frontends.unchanged_loop.evidence.module_checks import CallCheck
from anabranch.frontends.unchanged_loop.evidence.obstacles import Obstacle, failure_of
from anabranch.frontends.unchanged_loop.evidence.savings import Savings
from anabranch.frontends.unchanged_loop.evidence.state_reads import AttributeRole
from anabranch.frontends.unchanged_loop.patches.module_calls import Interceptor
from anabranch.frontends.unchanged_loop.repetition.call_results import BeforeCall, CallResult, cut_graphs
from anabranch.frontends.unchanged_loop.repetition.draws import RandomStates
from anabranch.frontends.unchanged_loop.repetition.omitted_outputs import OmittedOutputs
from anabranch.frontends.unchanged_loop.repetition.other_data import OtherData
from anabranch.frontends.unchanged_loop.repetition.recomputations import Recomputations
from anabranch.frontends.unchanged_loop.repetition.recorded_calls import CallInputs, CallSignature, RecordedCall
from anabranch.frontends.unchanged_loop.repetition.records import CallRecords
from anabranch.frontends.unchanged_loop.repetition.summaries import Summaries
from anabranch.frontends.unchanged_loop.structures import tensors_in


class CallMode(Enum):
    """Whether the module calls of the current batch are watched, recorded or answered from a record."""

    OFF = auto()
    WATCHING = auto()  # The batch is real, and no repetition will need its record.
    RECORDING = auto()
    REPEATING = auto()


class ScriptCall(NamedTuple):
    """A call of an outermost module in a training batch."""

    token: Interceptor
    module: torch.nn.Module
    arguments: Any
    inputs: CallInputs
    has_trained_weights: bool
    is_checkpointed: bool


class RealCall(NamedTuple):
    """A module call that really runs instead of being repeated, with the state before it."""

    call: ScriptCall
    passes: int
    before: BeforeCall
    check: CallCheck | None


class BatchCalls:
    """Records or repeats a batch's module calls. Try `answer`, or else run one between `begin_real` and `end_real`.

    Attributes:
        passes: The backward passes of the current batch.
        follows_summaries: Whether `summaries` gets this batch's calls and operations.
        is_on_path: Whether this repetition has made the last record's calls so far, in their order.
        was_paused: Whether an evaluation or a save has interrupted this batch.
    """

    def __init__(self, draws: RandomStates, examination: Examination) -> None:
        evidence = examination.evidence
        self.records = CallRecords()
        self.other_data = OtherData(evidence)
        self.summaries = Summaries(self.other_data, evidence)
        self.recomputations = Recomputations(evidence)
        self._draws = draws
        self._examination = examination
        self._modules = examination.modules
        self._savings = Savings(evidence)
        self._forget_batch()

    def _forget_batch(self) -> None:
        self.mode = CallMode.OFF
        self.passes = 0
        self.follows_summaries = False
        self.is_on_path = True
        self.was_paused = False
        self._answers: list[RecordedCall] = []
        self._surplus: set[CallSignature] = set()  # The last record has had too few calls with these.
        self._has_compared_inputs = False

    def end_batch(self) -> None:
        if self.mode is CallMode.REPEATING and self.follows_summaries and self.other_data.differs:
            self._check_answers()
        if self.mode is CallMode.REPEATING and self.passes:
            self._savings.end_batch()
            self.other_data.end_repetition(has_compared_inputs=self._has_compared_inputs)
        self._forget_batch()
        self.records.end_batch()
        self.summaries.end_batch()
        self.recomputations.end_batch()

    def _check_answers(self) -> None:
        """With other data, only the missing backward pass shows that a call was an evaluation."""
        for call in self._answers:
            if call.has_reached_loss and call.key in self.summaries.shown - self.summaries.reached:
                if self.passes and call.signature in self._surplus:
                    self._examination.evidence.refuse(Obstacle.HIDDEN_EVALUATION)
                else:
                    self.other_data.announce("those of a call with gradients but without a backward pass")
        if self._answers and self._examination.keeps_outputs:
            self.other_data.note_false_value("those from outputs that it collects")

    # --- answers ------------------------------------------------------------------------------------------

    def answer(self, call: ScriptCall, run: Callable[[], Any]) -> CallResult | None:
        """`run` makes the call after all, if the script reads an output that the record lacks."""
        token = call.token
        must_run = token.has_side_effects or token.hooks > token.checked_hooks
        recorded = None if must_run else self.take(call.inputs)
        if recorded is None:
            return None
        inputs = call.inputs.tensors
        result: CallResult = recorded.output(inputs)
        outputs = result.tensors
        notes = self._modules.attributes(token, AttributeRole.NOTE)
        cut_graphs(notes)
        result.apply(call.arguments, notes, self._modules.attributes(token, AttributeRole.TALLY))
        self._trace(call, outputs, range(0))
        self.note_answer(recorded, inputs, outputs)
        self._savings.note_repeated(token)
        self.recomputations.note_call(call.inputs.signature, recorded)
        if recorded.omitted:
            omitted = {place: outputs[place] for place in recorded.omitted}
            OmittedOutputs(token, omitted, self._draws.undone()(run), self._examination).await_use()
        return result

    def note_answer(self, call: RecordedCall, inputs: list[torch.Tensor], outputs: list[torch.Tensor]) -> None:
        if self.follows_summaries:
            self.summaries.on_call(call.key, inputs, outputs, trains=not call.is_frozen, is_answered=True)

    def take(self, inputs: CallInputs) -> RecordedCall | None:
        """Return the recorded call that answers these inputs in a repetition, or None if the call must run."""
        if self.mode is not CallMode.REPEATING:
            return None
        candidates = self.records.candidates(inputs.signature, with_earlier=self.follows_summaries)
        call = next((call for call in candidates if self._can_answer(call, inputs)), None)
        if call not in self.records.remaining:
            self._surplus.add(inputs.signature)
            if call is not None and not self.other_data.has_own_data:
                self.other_data.note_difference()  # The copy is not that call's batch.
        if call is not None:
            self.is_on_path &= self.records.use(call)
            self.records.note_call(inputs.signature)
            self._draws.advance(call.random_state)
            self._answers.append(call)
        return call

    def _can_answer(self, call: RecordedCall, inputs: CallInputs) -> bool:
        """The first call after a pause may belong to an evaluation, unless its data shows otherwise."""
        other_data = self.other_data
        if call.is_frozen or other_data.expects_same_inputs or (other_data.has_own_data and self.was_paused):
            return call.has_inputs(inputs)
        if other_data.has_own_data and not other_data.differs:
            self._has_compared_inputs = True
            if not call.has_inputs(inputs):
                other_data.note_difference()
        return True

    def _trace(self, call: ScriptCall, outputs: list[torch.Tensor], nodes: range) -> None:
        if not self._examination.is_tracing:
            return
        inputs = call.inputs.tensors
        self._examination.after_call(call.token, inputs, outputs, nodes, is_checkpointed=call.is_checkpointed)
        self._examination.output_reads.watch(call.token, outputs)
        left = self._modules.left_by(call.token)
        self._examination.note_left(call.token, apart_from([*inputs, *outputs], left))

    # --- real calls ---------------------------------------------------------------------------------------

    def begin_real(self, call: ScriptCall) -> RealCall:
        """Note the state before a call that really runs, and start its checks."""
        self.recomputations.note_call(call.inputs.signature, None)
        before = BeforeCall(call.arguments, self._modules.attributes(call.token, AttributeRole.TALLY))
        is_in_window = self._examination.is_in_window
        check = self._modules.begin(call.token, call.module, call.inputs.tensors, is_in_window=is_in_window)
        return RealCall(call, self.passes, before, check)

    def end_real(self, real: RealCall, output: Any, nodes: range) -> None:
        """Conclude the checks of a call that has run, and record it if it can be repeated."""
        call = real.call
        token = call.token
        inputs = call.inputs
        result = real.before.result(output)
        outputs = result.tensors
        trains = call.has_trained_weights or call.is_checkpointed or any(one.requires_grad for one in outputs)
        token.has_side_effects |= real.passes != self.passes  # The module makes its own backward pass.
        is_unchanged = real.check is None or self._is_unchanged(call, real.check, outputs, trains=trains)
        if losses := self._modules.losses_left_by(token, nodes):
            result = result._replace(losses=losses)
            outputs = result.tensors
        self._trace(call, outputs, nodes)
        if trains and self.mode is CallMode.REPEATING:
            self._note_unanswered(call)
        is_metric = not trains and (token.has_side_effects or not is_unchanged)
        if is_metric and self.other_data.differs and self.summaries.are_repeated(inputs.tensors):
            self.other_data.note_false_value(f"those of `{type(call.module).__name__}`")
        is_wanted = is_unchanged and not token.has_side_effects and (trains or inputs.are_known)
        self.records.note_outputs(inputs.signature, outputs)
        omitted = self._omitted(call, result)
        token.failure = self.add(inputs, result, trains=trains, is_wanted=is_wanted, omitted=omitted)

    def _omitted(self, call: ScriptCall, result: CallResult) -> list[int]:
        """Return the places of the outputs that need no record, because they are unread and can be computed later."""
        examination = self._examination
        token = call.token
        has_notes = result.losses or self._modules.attributes(token, *AttributeRole)
        has_effects = token.hooks or any(result.entries) or has_notes
        can_call_later = call.inputs.are_known and not (has_effects or token.has_running_statistics)
        if not can_call_later or not examination.is_complete or examination.keeps_outputs:
            return []
        return examination.output_reads.unread_places(token, result.tensors)

    def _is_unchanged(self, call: ScriptCall, check: CallCheck, outputs: list[torch.Tensor], *, trains: bool) -> bool:
        token = call.token
        public = [*call.inputs.tensors, *outputs]
        arguments = tensors_in(call.arguments)
        hidden = apart_from(public, arguments)  # The call has put these into its arguments.
        if len(arguments) > len(call.inputs.tensors) or any(tensor.requires_grad for tensor in hidden):
            token.has_side_effects |= bool(hidden)
        if check.hooks is not None:
            token.has_side_effects |= not trains
            shown = check.hooks.end_call(public)
            self._examination.note_left(token, shown if trains else [])
        return self._modules.is_unchanged(token, call.module, check, outputs, trains=trains)

    def _note_unanswered(self, call: ScriptCall) -> None:
        self._savings.note_real(call.token)
        if not (self.other_data.has_own_data or self.summaries.are_repeated(call.inputs.tensors)):
            self.other_data.note_computed_copy()
        if not (call.token.has_side_effects or self.passes) and self.records.has_seen(call.inputs.signature):
            self.other_data.note_miss()

    def add(
        self,
        inputs: CallInputs,
        result: CallResult,
        *,
        trains: bool = True,
        is_wanted: bool = True,
        omitted: Sequence[int] = (),
    ) -> str:
        """Record a real call if a repetition may need it. Return why that has failed, or ""."""
        other_data = self.other_data
        key = self.records.note_call(inputs.signature)
        if self.follows_summaries:
            self.summaries.on_call(key, inputs.tensors, result.tensors, trains=trains, is_answered=False)
        if self.mode is CallMode.REPEATING:
            is_wanted &= trains and other_data.differs and not self.summaries.are_repeated(inputs.tensors)
        else:
            is_wanted &= self.mode is CallMode.RECORDING
        if not is_wanted or not self.records.has_room(is_essential=trains and not self.passes):
            return ""
        keeps_inputs = not trains or (other_data.has_own_data and not other_data.differs)
        state = self._draws.state()
        try:
            self.records.add(
                RecordedCall(
                    inputs, key, result, state, is_frozen=not trains, keeps_inputs=keeps_inputs, omitted=omitted
                )
            )
        except Exception as error:  # An output may hold anything. Such a module just runs, which may cost little.
            return failure_of("recording an output", error)
        return ""
