"""`LockstepWorker`, through which a script makes its own steps together with the job's other workers."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass, field, replace
from typing import Any, NoReturn

import torch

from anabranch.engines import method
from anabranch.engines.host_client import ASK_AGAIN_S, POLL_S, HostClient
from anabranch.engines.job_worker.worker import JobWorker
from anabranch.engines.lockstep.pace import StepPace
from anabranch.engines.lockstep.pieces import Piece, PieceLoader
from anabranch.engines.lockstep.replica import Replica, TrainedPart
from anabranch.errors import AnabranchError, UsageError
from anabranch.identity.script import Script
from anabranch.queue.protocol.messages import REASON_LIMIT, Deal, StepSum
from anabranch.workers.common.notes import show
from anabranch.workers.model.attached_states import Stateful
from anabranch.workers.model.devices import is_out_of_memory
from anabranch.workers.sampling.sources import DatasetSource
from anabranch.workers.session.participation import Participation

MIN_TIMED_PIECES = 2  # A single one may be unusually short.

#: Adds the gradient of a piece's own mean loss, as in a whole step of the script, and returns that loss.
Backward = Callable[[Piece], torch.Tensor]
#: Gets all loaded pieces of a step before any is trained.
Prepare = Callable[[list[Piece]], Backward]


@dataclass
class _PartInProgress:
    """A worker's part of the current deal, while `train_piece` adds to it."""

    tokens: int = 0
    losses: list[torch.Tensor] = field(default_factory=list)
    factor: float = 1.0  # by which the gradients have yet to be multiplied
    is_given_up: bool = False  # The script has failed on a piece, or the host no longer wants this part.


class LockstepWorker(JobWorker):
    """A `JobWorker` that makes every step of the job with the sum of all workers' gradients, while `is_lockstep`.

    A job may begin with local steps, or change to them before any step. This worker then acts as its base class does.
    In lockstep, a front end passes through the steps as it does otherwise::

        for step in range(worker.total_steps):
            if worker.has_turn(step, micro_batches):
                loss = sum(backward(piece.weight * loss_of(piece.batch)) for piece in worker.take_pieces())
                worker.sum_gradients(loss, {}, prepare)
                clip_and_step()
            list(worker.extra_steps(step + 1))  # There are none, but the last call loads the final model.
            worker.complete_step()
            if evaluates_or_saves:
                worker.await_snapshot(step + 1)

    A worker has no turn in the steps before the snapshot with which it joins. A plain loop calls `await_step` instead
    of `has_turn` and `extra_steps`.

    Attributes:
        pieces: What is loaded of the current step.
        sample: A micro-batch of the script, or None without lockstep.
        holders: All whose state a joining worker needs. A front end may add its own before the first step.
        needs_a_batch: Whether a worker without a part must still give its script a piece, whose weight is 0.
    """

    def __init__(
        self,
        session: Participation,
        script: Script,
        stack: ExitStack,
        holders: Sequence[Stateful],
        *,
        obstacle: str = "",
        counts_tokens: Callable[[Any], bool] = lambda _: False,
        can_repeat: bool = True,
    ) -> None:
        """Join the job.

        Args:
            session: The worker's session.
            script: The script that it trains.
            stack: Its hooks are removed when this closes.
            holders: The script's optimizers, schedulers and gradient scaler.
            obstacle: Why the front end needs local steps. It completes "the script …".
            counts_tokens: Says whether the trainer divides a batch's loss by the tokens of its whole step.
            can_repeat: Whether the front end can train another part of a step that it has begun.
        """
        super().__init__(session, script, stack, obstacle)
        self.pieces: list[Piece] = []
        self.sample: Any = None
        self.holders = list(holders)
        self.needs_a_batch = False
        self._task: Deal | StepSum | None = None
        self._part = _PartInProgress()
        self._position = script.start  # the steps before the current one
        self._is_stepping = False  # The script has got a sum, and has yet to make its step with that.
        self._has_had_state = False
        self._share = 0.0  # of the current step's batch that this worker has trained
        client = self._rank_zero.client
        self.is_lockstep &= client is not None and self.has_steps_left
        if client is None or not self.is_lockstep:
            return
        source = self._source
        assert isinstance(source, DatasetSource)
        self._dataset = source
        self._client: HostClient = client
        self._controls = self._rank_zero.with_controls(lambda controls: controls)
        self._pieces = PieceLoader(source, self._admission.recipe)
        self._pace = StepPace(self._admission.recipe.batch, source.micro)
        client.await_model()
        self._controls.await_data(False)  # That compares the script's model with the one that has just arrived.
        grain = self._admission.splitting.even_part
        self._replica = Replica(self._controls, client.between_steps, self.holders, grain, script.start)
        self._replica.can_repeat = can_repeat
        self._synchronized = set(map(id, self._replica.gradients.parameters))
        self._compare_batch()
        self._read_sample(counts_tokens)

    def _read_sample(self, counts_tokens: Callable[[Any], bool]) -> None:
        """A deal's pieces are loaded before a loop's epoch begins, in which the script may only fill its dataset."""
        try:
            self.sample = self.sample_batch()
        except AnabranchError:
            raise
        except Exception as error:
            self.demand_local_steps(f"cannot load its examples before its loop ({type(error).__name__})")
        else:
            self._pieces.loads_all = counts_tokens(self.sample) or self.tokens.count_labels(self.sample) is not None

    def _compare_batch(self) -> None:
        recipe = self._admission.recipe
        own = [self.total_steps, self._dataset.micro, self.script.accumulation]
        if own != self.agree("steps in lockstep", own) or (recipe.steps, recipe.batch) != (own[0], own[1] * own[2]):
            self.demand_local_steps("has another length, batch size or accumulation on some workers")

    # --- changing to local steps, and to another host -----------------------------------------------------

    def demand_local_steps(self, obstacle: str) -> None:
        """Let the job change to those before its next step. The `obstacle` completes "the script …"."""
        if self.is_lockstep and not self._replica.obstacle:
            self._replica.obstacle = method.reason_against_lockstep(method.setting_of(self._controls), obstacle)

    def keep_steps_whole(self, reason: str) -> None:
        if not self.is_lockstep:
            super().keep_steps_whole(reason)
        elif self._replica.grain < self._admission.recipe.batch:
            show(f"one worker at a time trains a whole step, because {reason}")
            self._replica.grain = self._admission.recipe.batch
            self._client.chooser.sizes.keep_steps_whole()

    def keep_micro_batches_whole(self, reason: str) -> None:
        """Divide none in the later deals, unless `job.micro_batch` insists on that."""
        if self._replica.grain < self._dataset.micro and self._admission.micro_batch_setting != "divide":
            self._keep_whole(reason)

    def _begin_local_steps_if_due(self) -> None:
        """The run's model has the weights of the last step in lockstep, and the optimizers keep their state."""
        if not self.is_lockstep or not self._replica.has_local_steps or not self.has_steps_left:
            return
        controls = self._controls
        client = self._client
        assert controls.client.job is not None
        recipe = controls.client.job.recipe
        show(f"from now on, {recipe.method_sentence}")
        self.is_lockstep = False
        self.pieces = []
        self._dataset.forget()
        self._dataset.fill_up_to(self._admission.splitting.least)
        client.keep_local_steps(recipe.method_reason)
        client.invariances = self.optimizer_step.try_invariance()
        if self._has_had_state:
            controls.note_warm_start()
            for scaling in client.scalings:
                scaling.begin_after(self._position)
        self._replica.follow_merges()

    @property
    def held_step(self) -> int | None:
        return self._position if self.is_lockstep and self._replica.lineage is not None else None

    def moving(self) -> AbstractContextManager[None]:
        return self._replica.moving() if self.is_lockstep else nullcontext()

    # --- before a step ------------------------------------------------------------------------------------

    def has_turn(self, step: int, max_micro_batches: int, *, late: int = 0) -> bool:
        """Wait for the step after `step`, and return whether this worker makes it or only passes through it."""
        if self.is_lockstep and self._await_turn(step):
            return True
        self._begin_local_steps_if_due()
        return not self.is_lockstep and super().has_turn(step, max_micro_batches, late=late)

    def await_step(self, passed: int) -> int:
        """In lockstep, wait for the step after `passed`, unless its deal is still valid, or for the job's end.

        Returns:
            The number of pieces that `take_pieces` will return, or 0 if the worker only passes through that step.
        """
        if self.is_lockstep and passed >= self.total_steps:
            self._await_end(passed)
        elif self.is_lockstep and (self._has_deal_for(passed) or self._await_turn(passed)):
            return max(1, len(self.weighted_pieces))
        self._begin_local_steps_if_due()
        return 0 if self.is_lockstep else super().await_step(passed)

    def _has_deal_for(self, step: int) -> bool:
        task = self._task
        return isinstance(task, Deal) and (task.step, task.number) == (step, self._replica.deal.number)

    def reload_pieces(self) -> None:
        """Call this if the script may have changed its dataset since `await_step`."""
        if self._has_deal_for(self._position):
            self._load(self._task)

    @property
    def snapshot_step(self) -> int:
        """The step of the run's model. A worker that passes beyond it cannot take over if all replicas are lost."""
        return self._replica.deal.snapshot.step

    def _await_turn(self, step: int) -> bool:
        self._position = step
        self._is_stepping = False
        self._share = 0.0
        if not self.has_steps_left:
            return False
        self._memory_guard.end_step()
        self._pace.await_deal()
        if self.has_trained:
            self._client.times.end_step(0.0)
        if self._admission.rates is not None:
            self._admission.rates.check()
        if not self._next_task():
            self.result.note_missed_steps(self.step - step)
            return False
        self.has_trained = True
        self._client.times.begin_step()
        if self.tracked is not None:
            self.tracked.begin_step()
        self.optimizer_step.begin()
        if batches := [piece.batch for piece in self.pieces if piece.is_own]:
            self._watch_step(batches)
        return True

    def _next_task(self) -> bool:
        """Wait for a deal or a sum, and load the pieces that it needs. Returns whether one has come."""
        self.pieces = []
        while not self._load(self._replica.next_task(self._position)):
            pass
        return self._has_task()

    def _has_task(self) -> bool:
        replica = self._replica
        self._progress.step = max(self.step, min(replica.deal.step, self.total_steps - 1))
        if self._task is None and replica.is_over and not replica.has_local_steps:
            self._end_steps()
        return self._task is not None

    def _load(self, task: Deal | StepSum | None) -> bool:
        """Load a deal's pieces. Returns False if they are finer than the loss allows, so that it must be replaced."""
        self._task = task
        if not isinstance(task, Deal):
            return True
        self._pace.begin_part(task)
        part = self._replica.part_of(task)
        is_idle = not part and self.needs_a_batch
        self.pieces = self._pieces.load(self._position, range(self._replica.grain) if is_idle else part, task.parts)
        if reason := self._reason_to_keep_whole(task):
            self._keep_whole(reason)
            return is_idle and self._load(task)  # The host may have dealt only whole micro-batches to the others.
        self._weigh_by_tokens()
        for piece in self.pieces if is_idle else ():
            piece.weight = 0.0
        # A loss may remove the labels from its batch, so they are counted first.
        counts = (self.tokens.count_labels(piece.batch) or len(piece.items) for piece in self.weighted_pieces)
        self._part = _PartInProgress(sum(counts))
        return True

    def _reason_to_keep_whole(self, deal: Deal) -> str:
        checks = self._admission.loss_checks
        divided = next((piece for piece in self.pieces if piece.is_own and piece.is_divided), None)
        if checks is None or divided is None or not checks.is_due(self._position, len(divided.items), divided.batch):
            return ""
        reason = checks.check(divided.items, len(divided.items)).reason
        self._pace.begin_part(deal)
        return reason

    def _keep_whole(self, reason: str) -> None:
        """The replica's next message makes the host deal the step again."""
        show(f"from step {self._position + 1:,} on, the job no longer divides its micro-batches, because {reason}")
        self._replica.grain = max(self._replica.grain, self._dataset.micro)

    def _weigh_by_tokens(self) -> None:
        """If the loss is a mean over labels, give each divided piece its share of those in its micro-batch."""
        checks = self._admission.loss_checks
        if not (self.script.has_standard_loss if checks is None else checks.is_by_token):
            return
        divided = [(piece, self.tokens.count_labels(piece.batch)) for piece in self.pieces if piece.is_divided]
        totals = Counter[int]()
        for piece, labels in divided:
            totals[piece.micro_batch] += labels or 0
        for piece, labels in divided:
            if labels is not None and totals[piece.micro_batch]:
                piece.weight = labels / totals[piece.micro_batch]

    def peek(self) -> list[Any]:
        """In lockstep, return nothing, since a gradient needs the weights of its own step."""
        return [] if self.is_lockstep else super().peek()

    def skip(self, step: int, stop: int) -> None:
        self.demand_local_steps("skips the rest of an epoch")
        while self.is_lockstep and self.has_steps_left:
            if not self._await_turn(step):
                time.sleep(POLL_S)
            self._begin_local_steps_if_due()
        super().skip(step, stop)

    # --- within a step ------------------------------------------------------------------------------------

    @property
    def weighted_pieces(self) -> list[Piece]:
        """This worker's pieces that add to the step's gradient."""
        return [piece for piece in self.pieces if piece.is_own and piece.weight]

    def take_pieces(self) -> list[Piece]:
        """Return at least one piece. The front end must multiply the loss of each by its weight."""
        own = [piece for piece in self.pieces if piece.is_own]
        return self.weighted_pieces or own[:1] or [Piece(self.sample_batch(), [], 0, weight=0.0)]

    def take_all_micro_batches(self, count: int) -> list[Piece]:
        """Return a piece for each of the step's `count` micro-batches. Those of other workers have the weight 0."""
        own = {piece.micro_batch: piece for piece in self.pieces if piece.is_own}
        if len(own) == count:
            return list(own.values())
        whole = self._pieces.load(self._position, range(self._admission.recipe.batch))
        return [own.get(piece.micro_batch) or replace(piece, is_own=False, weight=0.0) for piece in whole]

    @property
    def has_first_part(self) -> bool:
        """Whether this worker trains the first example of the current step, as exactly one replica does."""
        return isinstance(self._task, Deal) and 0 in self._replica.part_of(self._task)

    def backward_pass(self, piece: Piece, factor: float = 1.0) -> AbstractContextManager[None]:
        """Surround a piece's backward pass, so that the last one can send its gradient while it computes.

        The `factor` is that by which the gradients have yet to be multiplied afterwards.
        """
        is_last = any(piece is last for last in self.weighted_pieces[-1:])
        if is_last and isinstance(self._task, Deal) and self._replica.can_repeat:
            return self._replica.sending_early(self._task, factor)
        return nullcontext()

    def train_piece(self, piece: Piece, backward: Backward) -> None:
        """Add a piece's weighted gradient, for a front end that cannot reach the loss before its backward pass."""
        part = self._part
        part.is_given_up |= not self._has_deal_for(self._position) or self._replica.has_local_steps
        if part.is_given_up:
            return
        self._replica.gradients.scale(part.factor / piece.weight)
        part.factor = piece.weight
        try:
            with self.backward_pass(piece, piece.weight):
                part.losses.append(piece.weight * backward(piece))
        except Exception as error:
            if not piece.is_divided or isinstance(error, AnabranchError) or is_out_of_memory(error):
                raise
            self._keep_whole(f"the script failed on {len(piece.items)} examples ({error!r:.120})")
            part.is_given_up = True
        else:
            self._report_first_speed()

    def _report_first_speed(self) -> None:
        """Report a speed within the first part, since a job that gives up lockstep then needs no snapshot."""
        losses = self._part.losses
        if self._pace.has_timed_a_part or len(losses) < MIN_TIMED_PIECES:
            return
        losses[-1].item()  # This waits for the device.
        trained = sum(len(piece.items) for piece in self.weighted_pieces[: len(losses)])
        self._client.report_speeds(0.0, self._pace.first_estimate(trained))

    def sum_trained_pieces(self, prepare: Prepare) -> StepSum | None:
        """Like `sum_gradients`, after `train_piece`. After None, the caller must make no step."""
        return self._exchange(self._end_pieces() if isinstance(self._task, Deal) else None, prepare)

    def sum_gradients(
        self, loss: torch.Tensor | float, metrics: Mapping[str, float], prepare: Prepare | None
    ) -> StepSum | None:
        """Replace the gradient of this worker's part by that of the whole step, and return the step's sum.

        Args:
            loss: The sum of the pieces' weighted losses.
            metrics: The terms that the part adds to the step's metrics.
            prepare: Lets this worker train another part if the host deals the step again. Without it, the step has
                only the parts of the workers that are left.

        Returns:
            None if the job goes on without this worker, or it must leave. The script's step then changes nothing.
        """
        if not self.weighted_pieces:
            self._replica.gradients.clear()
        total = self._exchange(self._end_part(loss, metrics) if isinstance(self._task, Deal) else None, prepare)
        if total is None:
            self._replica.gradients.fill_with_zeros()
            self.optimizer_step.make_no_op()
        return total

    def _exchange(self, trained: TrainedPart | None, prepare: Prepare | None) -> StepSum | None:
        replica = self._replica
        if prepare is None:
            total = replica.await_sum(self._task, trained or TrainedPart(0), self._position)
            self._task = total
            self._has_task()
        else:
            total = self._await_sum(trained, prepare)
        if total is None:
            replica.gradients.clear()
            return None
        return self._end_exchange(total)

    def _await_sum(self, trained: TrainedPart | None, prepare: Prepare) -> StepSum | None:
        """Like `Replica.await_sum`, but train each new deal's own part."""
        while True:
            task = self._task
            if isinstance(task, StepSum) and self._replica.apply(task, self._position):
                return task
            if isinstance(task, Deal) and trained is not None:
                self._replica.send(task, trained)
            if not self._next_task():
                return None
            if isinstance(self._task, Deal):
                trained = self._train_again(prepare)

    def _train_again(self, prepare: Prepare) -> TrainedPart | None:
        self._replica.gradients.clear()
        if pieces := self.weighted_pieces:
            backward = prepare(self.pieces)
            for piece in pieces:
                self.train_piece(piece, backward)
        return self._end_pieces()

    def _end_pieces(self) -> TrainedPart | None:
        """Return None if the part is incomplete, so that only another deal can be answered."""
        if self._part.is_given_up:
            return None
        self._replica.gradients.scale(self._part.factor)
        return self._end_part(sum(self._part.losses), {})

    def _end_part(self, loss: torch.Tensor | float, metrics: Mapping[str, float]) -> TrainedPart:
        assert isinstance(self._task, Deal)
        self._refuse_other_gradients()
        items = len(self._replica.part_of(self._task))
        examples = sum(len(piece.items) for piece in self.pieces if piece.is_own) if items else 0
        self._share = examples / max(1, self._pieces.examples_of(self._position))
        value = float(loss) if examples else 0.0  # This waits for the device.
        self._pace.end_part(examples)
        self._client.report_speeds(*self._pace.speeds())  # On a slow link, they then precede the next deal.
        return TrainedPart(items, value, self._part.tokens, metrics, self._pace.exchange_s)

    def _refuse_other_gradients(self) -> None:
        """A script may add a parameter to its optimizer at any time."""
        parameters = self.optimizer_step.parameters()
        if any(parameter.grad is not None and id(parameter) not in self._synchronized for parameter in parameters):
            raise UsageError(
                "the script trains a parameter that the run does not synchronize, because it was frozen when the job "
                "began or lies outside the model: name frozen layers in ANABRANCH_ALSO_SYNC, and start a new run"
            )

    def _end_exchange(self, total: StepSum) -> StepSum:
        """Make up for any lost part, and show the step in the heartbeats."""
        self._is_stepping = True
        self._has_had_state = True
        self._pace.end_exchange()
        factor = self._admission.recipe.batch / total.items if total.items else 1.0
        if factor != 1:
            self._replica.gradients.scale(factor)
            total = total.model_copy(update={"loss": factor * total.loss})
        self._controls.weight_checks.look_for_unsynchronized()
        self._replica.show_step(total.loss, self.optimizer_step.rates())
        return total

    @property
    def batch_share(self) -> float:
        return self._share if self.is_lockstep else super().batch_share

    # --- after a step -------------------------------------------------------------------------------------

    def complete_step(self) -> None:
        """Call this once the script's optimizers and schedulers have made or skipped the current step."""
        self._position += self._is_stepping
        self._is_stepping = False

    def await_snapshot(self, step: int) -> None:
        """Call this before the script evaluates or saves, so that the run's checkpoint has the same weights."""
        if self.is_lockstep and self.has_steps_left and not self._is_stepping:
            self._memory_guard.stop_tracing()
            self._pace.note_pause()
            self._position = step
            with self._client.times.waiting():
                self._replica.await_snapshot(step)

    def extra_steps(self, step: int) -> Iterator[list[Any]]:
        """In lockstep, yield nothing. After the job's last step, wait for the final model and load it."""
        if self.is_lockstep and step >= self.total_steps:
            self._await_end(step)
        if not self.is_lockstep:
            return super().extra_steps(step)
        if self.complete and step >= self.step:
            self.finish()
        return iter(())

    def _await_end(self, step: int, request: Callable[[], None] = lambda: None) -> None:
        """Serve the last snapshot if this worker leads the job. The `request` is repeated meanwhile."""
        self._position = step
        self._is_stepping = False
        ask_at = 0.0
        while self.has_steps_left and not self._replica.is_over:
            if time.monotonic() >= ask_at:
                request()
                ask_at = time.monotonic() + ASK_AGAIN_S
            if self._replica.next_task(step) is None:
                time.sleep(POLL_S)
        self._begin_local_steps_if_due()
        if self.has_steps_left and self.is_lockstep:
            self._end_steps()

    def _await_stop(self, step: int, reason: str) -> None:
        if self.is_lockstep:
            self._await_end(step, lambda: self._client.report("stop", reason=reason[: REASON_LIMIT // 2]))
        if not self.is_lockstep:
            super()._await_stop(step, reason)

    @property
    def must_leave(self) -> bool:
        """A worker that has got a sum first makes that step, so that it can leave its state to the job."""
        return super().must_leave and not (self._is_stepping and self.has_steps_left)

    def leave(self, reason: str | None = None, exit_with: type[SystemExit] = SystemExit) -> NoReturn:
        if self.is_lockstep and not self._is_stepping:
            self._replica.hand_over(self._position)
        super().leave(reason, exit_with)
