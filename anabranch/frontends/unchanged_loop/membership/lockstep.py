"""Lets an unchanged loop make the script's own steps, together with the other workers.

Suppose that a step has six batches, and the deal gives this worker the third and the fourth. It trains those, repeats
the others with the weight 0, and gets the sum of all gradients after the sixth backward pass. The script then clips
and steps as it does alone. If a step has a single batch, the deal gives each worker a slice of that instead, or some
rows of the model's calls (`division/`). A script that does not fit changes the job to local steps.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace

from anabranch.engines import method
from anabranch.engines.lockstep.holders import LoopOptimizer
from anabranch.engines.lockstep.pace import StepPace
from anabranch.engines.lockstep.replica import Replica, TrainedPart
from anabranch.engines.lockstep.samples import sample_of
from anabranch.engines.optimizer.step import OptimizerStep
from anabranch.frontends.unchanged_loop.dealing import LockstepDealer
from anabranch.frontends.unchanged_loop.division.divider import CallDivider
from anabranch.frontends.unchanged_loop.membership.admission import Admitted
from anabranch.frontends.unchanged_loop.membership.course import NAME_FACT
from anabranch.frontends.unchanged_loop.membership.pauses import writing_weights
from anabranch.frontends.unchanged_loop.patches.backward import BackwardPass
from anabranch.frontends.unchanged_loop.patches.operations import unobserved
from anabranch.frontends.unchanged_loop.repetition.draws import RandomStates
from anabranch.frontends.unchanged_loop.states import TrackedBatch
from anabranch.frontends.unchanged_loop.stepping.passes import BackwardPasses
from anabranch.frontends.unchanged_loop.stepping.steps import ScaledSteps
from anabranch.frontends.unchanged_loop.stepping.summed_gradients import SummedGradients
from anabranch.frontends.unchanged_loop.tracking.batches import BatchTracker
from anabranch.queue.protocol.messages import Deal, StepSum
from anabranch.workers.common.notes import show
from anabranch.workers.member.versions.adoption import Float32

FIRST_LINEAGE = 1 << 40  # With a worker's incarnation, this names its state after the first step. No deal has it.
WATCHED_STEPS = 3  # after which a model's buffers are taken to be constant. The host compares them later on.
ARRIVAL_POLL_S = 0.1
# The replicas vote with this metric. The sum has it only if all parts do, so every replica reads the same result.
ALLOWS_SLICES = "allows slices"


class LoopLockstep:
    """An unchanged loop's replica, while `is_active`. Otherwise the job has local steps, and nothing is called.

    Each worker makes the script's first step by itself, since it joins within that. For every later one, call
    `await_deal`, then `before_backward` and `after_backward` for each pass, `before_optimizer` and `after_optimizer`
    for each optimizer, and `end_step`. A worker that lacks the job's state only passes through a step.

    Attributes:
        dealer: Says which batches this worker trains.
        calls: Divides the model's calls, if the script needs whole batches and those have enough examples.
        makes_step: Whether the optimizers apply the present gradients.
        exchanged_s: The time for which the current step has waited for its sum, and for the others' outputs.
        is_serving: Whether the replica is at work. Its saves and loads are not the script's, and begin no pause.
        before_loading: Is called before the model may get a snapshot's weights.
        votes_for_slices: Says whether this worker allows slices after the step with that number.
    """

    def __init__(
        self,
        admitted: Admitted,
        batches: BatchTracker,
        steps: ScaledSteps,
        passes: BackwardPasses,
        draws: RandomStates,
        loss: str,
        stack: ExitStack,
    ) -> None:
        """`loss` is "mean" or "sum" if the batches may be sliced."""
        recipe = admitted.lockstep
        self.dealer = LockstepDealer(recipe.batch, recipe.accumulation) if recipe else LockstepDealer(1, 1)
        self.dealer.is_active = recipe is not None
        self.calls: CallDivider | None = None
        self.exchanged_s = 0.0
        self.makes_step = False
        self.is_serving = False
        self.before_loading: Callable[[], None] = lambda: None
        self.votes_for_slices: Callable[[int], bool] = lambda _: False
        if recipe is None:
            return
        controls = admitted.controls
        assert controls.store is not None
        assert controls.layout is not None
        self.optimizer_step: OptimizerStep = steps.optimizer_step
        self._recipe = recipe
        self._is_loss_a_sum = loss == "sum" and not admitted.has_whole_steps
        self._controls = controls
        self._link = admitted.link
        self._store = controls.store
        self._fragments = range(len(controls.layout.fragments))
        self._tracker = batches
        self._edits = steps.edits
        self._stand_ins = passes.stand_ins
        self._place = ""  # where the script is, if it publishes or loads a snapshot now
        holders = [LoopOptimizer(one, lambda: self._place, ()) for one in self.optimizer_step.optimizers]
        self._replica = Replica(controls, None, [*holders, steps.scalers], admitted.grain, 0)
        self._replica.can_repeat = False
        self._replica.obstacle = admitted.local_because
        if admitted.divides_calls:
            known = admitted.facts.known
            self.calls = CallDivider(
                self._replica, recipe.batch, draws, lambda number: known(f"{NAME_FACT} {number}"), self._serving
            )
        self._gradients = SummedGradients(self, stack, self._may_end_early)
        self._pace = StepPace(recipe.step_items, recipe.batch)
        self._step = admitted.resumed_steps  # the steps that are summed or passed
        self._task: Deal | StepSum | None = None
        self._is_dealt = True  # The script is in a step whose deal this worker has awaited.
        self._batches: list[TrackedBatch] = []  # that have had a backward pass in this step
        self._items: list[int] = []  # that each of those adds to the step
        self._weights: list[float] = []  # one for each of those, and for each that should follow
        self._is_summed = False
        self._has_common_pass = False  # since the last step
        self._spans_epochs = False
        self._paused_weights: list[Float32] = []  # those of the last step, if the script has paused since
        self._buffers = self._checksum_of_buffers()
        self.makes_step = self._step == 0 and self._replica.deal.snapshot.step == 0

    @property
    def is_active(self) -> bool:
        return self.dealer.is_active

    @property
    def has_state(self) -> bool:
        """Whether the job is in lockstep, and this worker's model has its weights at the script's position."""
        return self.is_active and self._replica.lineage is not None

    @property
    def has_diverged(self) -> bool:
        """Whether the host has found that the replicas differ by more than rounding."""
        return bool(self._replica.deal.alone_because)

    def demand_local_steps(self, obstacle: str) -> None:
        """Let the job change to those before its next step. The `obstacle` completes "the script …"."""
        if self.is_active and not self._replica.obstacle:
            self._replica.obstacle = method.reason_against_lockstep(method.setting_of(self._controls), obstacle)

    @contextmanager
    def _serving(self) -> Iterator[None]:
        was_serving = self.is_serving
        self.is_serving = True
        try:
            with unobserved(), writing_weights(self._store.tensors):
                yield
        finally:
            self.is_serving = was_serving

    # --- before a step ------------------------------------------------------------------------------------

    @property
    def lacks_deal(self) -> bool:
        """Whether the job is in lockstep, and `await_deal` is still due in the current step."""
        return self.is_active and not self._is_dealt

    def await_deal(self, are_all_there: Callable[[int], bool]) -> None:
        """Wait for this worker's task in the current step. The weights may change.

        The worker declines each deal until `are_all_there` accepts the number of its replicas.
        """
        replica = self._replica
        self._is_dealt = True
        self._place = "before a step"
        self._pace.await_deal()
        if replica.deal.snapshot.step <= self._step:
            self.before_loading()
        had_state = self.has_state
        with self._serving():
            while isinstance(task := replica.next_task(self._step), Deal) and not are_all_there(len(task.replicas)):
                time.sleep(ARRIVAL_POLL_S)
                replica.decline(task)
        self._task = task
        self._place = "within a step"
        self.dealer.part = replica.part_of(task) if isinstance(task, Deal) else None
        if isinstance(task, Deal):
            self.dealer.allows_slices = task.previous is not None and ALLOWS_SLICES in task.previous.metrics
            self._pace.begin_part(task)
            if self.calls is not None:
                self.calls.begin_step(task)
        elif task is None and replica.has_local_steps:
            self._begin_local_steps(had_state=had_state)
        elif task is None and self.calls is not None and replica.deal.snapshot.step > self._step:
            self.calls.pass_step(self._step)

    def _begin_local_steps(self, *, had_state: bool) -> None:
        """A replica keeps its weights, since the script may have changed them after the job's last snapshot."""
        assert self._link.job is not None
        show(f"from now on, {self._link.job.recipe.method_sentence}")
        keeps_weights = had_state and self._replica.deal.snapshot.step == self._step
        with self._serving():
            with self._store.restoring_weights() if keeps_weights else nullcontext():
                self._replica.follow_merges()
            self._end_lockstep()

    def _end_lockstep(self) -> None:
        self.dealer.is_active = False
        if self.calls is not None:
            self.calls.end_step()
        self._paused_weights = []
        self._gradients.close()
        self._controls.weight_checks.after_adoption()
        self._controls.weight_checks.accept_small_writes()

    def leave_host(self) -> None:
        """Prepare the move to another host, which gets the present weights and gives the job local steps."""
        if self.is_active:
            self._replica.leave_host(keeps_weights=True)
            self._end_lockstep()

    # --- within a step ------------------------------------------------------------------------------------

    @property
    def has_first_part(self) -> bool:
        return 0 in (self.dealer.part or ())

    def before_backward(self, backward: BackwardPass, batch: TrackedBatch, *, is_first: bool) -> float:
        """Return the factor on the loss. The pass `is_first` of its batch."""
        if self._task is None:  # No optimizer applies this gradient, but the script may log or divide by its norm.
            return float(batch.is_own or not self._step)
        if not self._batches:
            self._weights = [0.0] * self._recipe.accumulation
            self._gradients.begin(self._weights, lambda: None, shows_loss=self.dealer.divides_batches)
            self._edits.begin_step()  # The script may divide by a count that would include its repetitions.
        if self.calls is not None and not self._is_summed:
            self.calls.begin_pass()
        if is_first or not self._batches:
            items = self._items_of(batch)
            weight = float(items > 0) if self._is_loss_a_sum else items / self._recipe.batch
            self._weights[len(self._batches) : len(self._batches) + 1] = [weight]
            self._batches.append(batch)
            self._items.append(items)
            if self._spans_epochs:  # The sum then waits until the script clips or steps.
                self._weights[len(self._batches) :] = [0.0]
            self._gradients.begin_batch()
        return self._gradients.before_backward(backward)

    @property
    def has_weightless_batch(self) -> bool:
        """Whether the latest batch counts for nothing in the sum, so that even its real passes give zeros."""
        return self.is_active and bool(self._batches) and not self._items[-1]

    @property
    def _divided_items(self) -> int | None:
        """This worker's items of the current step, if it has divided a call in that."""
        return None if self.calls is None else self.calls.items

    def as_computed(self, batches: list[TrackedBatch]) -> list[TrackedBatch]:
        """Return the batches of the current step with the sizes that the model has got."""
        items = self._divided_items
        return batches if items is None else [replace(batch, size=max(1, items)) for batch in batches]

    def _items_of(self, batch: TrackedBatch) -> int:
        """A slice belongs to the data that the script has got, even if its turn was decided apart from that."""
        if self._divided_items is not None:
            return self._divided_items
        items = ((self.dealer.divides_batches and self._tracker.batch) or batch).items
        if items is None:
            items = self._recipe.batch if self.has_first_part else 0
        return items if batch.is_own else 0

    def weigh_common_pass(self) -> float:
        """Return the factor on a pass that seems to evaluate. Within a step, the sum needs its gradient only once."""
        self._has_common_pass = True
        is_within_step = bool(self._batches) and not self._is_summed
        return float(self.has_first_part or not is_within_step)

    def end_epoch(self) -> None:
        """A step that is still open may get further batches, if the script counts them anew in each epoch."""
        self._spans_epochs = bool(self._batches)

    def _may_end_early(self) -> bool:
        """Whether the script has had an epoch's last batch in this step, which may therefore have another length."""
        source = self._tracker.source
        if self._spans_epochs or source is None:
            return self._spans_epochs
        return source.is_exhausted or 0 < source.expected_batches <= source.used_count

    def after_backward(self, backward: BackwardPass) -> None:
        if self.calls is not None:
            self.calls.end_pass()
        self._gradients.after_backward(backward)

    @property
    def has_only_common_passes(self) -> bool:
        """Whether all passes of this step have seemed to evaluate, as the first ones on a new dataset do."""
        return self._has_common_pass and not self._batches and not self._is_summed

    def before_optimizer(self) -> None:
        """Make any exchange that the step still lacks. If it `has_only_common_passes`, call `await_deal` first."""
        if self._batches:
            self._gradients.before_optimizer()
        elif self.has_only_common_passes and self._task is not None:
            self._take_first_gradient()

    def _take_first_gradient(self) -> None:
        """Give all replicas the first one's gradient, since each has rounded its own. The shown loss stays."""
        weight = float(self.has_first_part)
        self._exchange(weight * (self._controls.client.vitals.loss or 0.0), int(weight) * self._recipe.batch, 0, 1)

    def after_optimizer(self) -> None:
        if self._batches:
            self._gradients.after_optimizer()

    def sum_gradients(self, loss: float, metrics: Mapping[str, float], prepare: None) -> StepSum | None:
        """Replace this worker's gradients by those of the whole step. Without a sum, its own stand for that."""
        batches = zip(self.as_computed(self._batches), self._items, strict=True)
        examples = sum(batch.size for batch, items in batches if items)
        return self._exchange(loss, sum(self._items), examples, len(self._batches))

    @unobserved()
    def _exchange(self, loss: float, items: int, examples: int, step_batches: int) -> StepSum | None:
        replica = self._replica
        self._stand_ins.remove()
        self._pace.end_part(examples)
        began = time.monotonic()
        had_state = self.has_state
        may_slice = self.dealer.divides_batches and len(replica.deal.replicas) > 1
        votes = {ALLOWS_SLICES: 1.0} if may_slice and self.votes_for_slices(self._step) else {}
        waited_s = 0.0
        if self.calls is not None:
            votes = self.calls.votes()
            waited_s = self.calls.waited_s
        exchange_s = self._pace.exchange_s and self._pace.exchange_s + waited_s
        trained = TrainedPart(items, float(loss), examples, votes, exchange_s)
        with self._serving():
            total = replica.await_sum(self._task, trained, self._step)
        self.exchanged_s = time.monotonic() - began + waited_s
        self._is_summed = True
        if total is None and replica.has_local_steps:
            self._begin_local_steps(had_state=had_state)
        self._step += 1  # Without a sum too: the script goes on, and the snapshot that it loads must fit its place.
        if total is not None:
            self._pace.end_exchange()
            items = total.items
        self.makes_step = bool(items) and (total is not None or self._link.is_host_lost)
        total = self._make_up_for_lost_batches(items, step_batches, total)
        self._edits.mark()
        return total

    def _make_up_for_lost_batches(self, items: int, step_batches: int, total: StepSum | None) -> StepSum | None:
        """Scale a gradient of so many `items` to the step's. Fewer are in it only after a failure or a change."""
        replica = self._replica
        if not items:
            replica.gradients.fill_with_zeros()
            return total
        factor = step_batches * self._recipe.batch / items
        replica.gradients.scale(factor)
        if total is not None:
            total = total.model_copy(update={"loss": factor * total.loss})
            replica.show_step(total.loss, self.optimizer_step.rates())
        return total

    def complete_step(self) -> None:
        """`end_step` does that, since `SummedGradients` does not see an unchanged loop's step end."""

    def end_step(self) -> None:
        """Call this once the optimizers have made, skipped or suppressed the step."""
        self._gradients.close()
        if self.makes_step:
            self._paused_weights = []
        if not self._step and self.makes_step:
            self._replica.lineage = FIRST_LINEAGE + self._link.incarnation
        if self._step and not self._is_summed and (self._task is not None or not self._is_dealt):
            self.demand_local_steps("makes some optimizer steps without a new batch")
        elif not self._is_summed:
            self._step += 1
        if self.makes_step and self._step <= WATCHED_STEPS and self._buffers != self._checksum_of_buffers():
            self.demand_local_steps("has a model that changes its buffers as it trains")
        if self.calls is not None:
            self.calls.end_step()
        self._task = None
        self._batches = []
        self._items = []
        self._is_dealt = False
        self._is_summed = False
        self._has_common_pass = False
        self._spans_epochs = False
        self.makes_step = False
        self.exchanged_s = 0.0

    def _checksum_of_buffers(self) -> float:
        """Leave out the running statistics, which the replicas average."""
        return sample_of(self._store.parameters, self._store.buffers).buffers

    # --- pauses and the end -------------------------------------------------------------------------------

    def begin_pause(self) -> bool:
        """Return whether the model has the weights that the script has alone at this evaluation or save."""
        self._pace.note_pause()
        if not self.has_state:
            return self._replica.load_weights(self._step)
        if not self._paused_weights and not self._controls.weight_checks.script_has_replaced_weights():
            self._paused_weights = [self._store.initial(fragment) for fragment in self._fragments]
        return True

    def give_snapshot(self) -> None:
        """Wait until the host has the weights of the last step, although the script may have loaded others since."""
        if not self.has_state or self._replica.deal.snapshot.step >= self._step:
            return
        replica = self._replica
        self._place = "at a pause"
        is_replaced = bool(self._paused_weights) and self._controls.weight_checks.script_has_replaced_weights()
        with self._serving(), self._store.restoring_weights() if is_replaced else nullcontext():
            for fragment, values in enumerate(self._paused_weights if is_replaced else ()):
                self._store.show(fragment, values, with_buffers=True)
            replica.await_snapshot(self._step)
        if replica.has_local_steps:
            self._begin_local_steps(had_state=True)

    def hand_over(self) -> None:
        """Call this before the worker leaves. The job's last replica gives the host its state."""
        if self.is_active:
            with self._serving():
                self._replica.hand_over(self._step)
