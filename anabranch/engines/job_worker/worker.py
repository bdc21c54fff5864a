"""`JobWorker`, through which the trainers and `share` train their share of a job."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from enum import Enum, auto
from typing import Any, NoReturn

from anabranch.engines.departure import LEAVES_AS_ASKED, end_script
from anabranch.engines.facts import JobFacts
from anabranch.engines.history import own_folder
from anabranch.engines.host_client import RESULT_TIMEOUT_S, HostClient, Turn
from anabranch.engines.job_worker.admission import Admission
from anabranch.engines.job_worker.evaluation.coordinator import EvaluationCoordinator
from anabranch.engines.job_worker.memory_guard import MemoryGuard
from anabranch.engines.job_worker.micro_batches import MicroBatchLoader
from anabranch.engines.job_worker.moving import TrainerMove
from anabranch.engines.job_worker.part_tokens import PartTokens
from anabranch.engines.job_worker.progress import EpochPosition, JobProgress
from anabranch.engines.job_worker.rank_zero import RankZero
from anabranch.engines.job_worker.result import JobResult
from anabranch.engines.job_worker.trained_parameters import TrainedParameters
from anabranch.engines.optimizer import warm_start
from anabranch.engines.optimizer.scalers import HiddenScalers
from anabranch.engines.optimizer.scaling import shortened_warmup
from anabranch.engines.optimizer.step import WHOLE, BatchPart, OptimizerStep
from anabranch.engines.refusal import refuse
from anabranch.engines.remedies import how_to_set
from anabranch.engines.selection import may_precede_launch, note_finish
from anabranch.engines.tracked_worker import TrackedWorker
from anabranch.hook.brief import brief_run
from anabranch.hook.trackers.runs import script_runs
from anabranch.identity.script import Script
from anabranch.workers.common.notes import rank_and_size, show
from anabranch.workers.sampling.streams import StreamSource
from anabranch.workers.session.controls import Controls
from anabranch.workers.session.participation import Participation


class _StepReservationStage(Enum):
    UNRESERVED = auto()  # The worker may be within a step, but it has no items for the next one yet.
    RESERVED = auto()  # `take` can begin the next step.
    NO_MORE_STEPS = auto()  # The job is complete, or this worker must leave it.


class JobWorker:
    """Trains one worker's share of a job for a trainer or loop. All ranks call the same methods in the same order.

    Steps are counted as the script counts them (`progress.py`). A front end drives the worker in one of three ways.

    A trainer passes through every step of the job, whoever trains it::

        for step in range(worker.total_steps):
            if worker.has_turn(step, micro_batches):
                train(worker.take(step))
            for batches in worker.extra_steps(step + 1):  # while this worker is ahead of the job
                train(batches)

    A loop of `anabranch.share` computes in every step that it passes. It calls `await_step`, moves its own counter to
    `step`, and trains what `take` returns. `anabranch.Job` calls `take` for as long as `reserve` returns True.

    When no more steps come, either the job is `complete`, and `finish` loads the final model, or the worker
    `must_leave`, and `leave` ends the script. `stop` ends the job early for all workers.

    Attributes:
        is_lockstep: Whether it sums its gradients with the others, as only a `LockstepWorker` can.
        first_step: The step from which the run has stored the job's evaluations.
        groups: How a GRPO trainer groups its rows by prompt, if the job counts prompts (`sampling/groups.py`).
        repeats: The optimizer steps that this worker has yet to make on its last generation.
        has_trained: Whether this worker has begun any step.
        optimizer_step: The current step of the script's optimizers, which `take` begins.
        scalers: The script's gradient scalers.
        tokens: Gives the factor on the current step's loss, if that is a mean over tokens.
        stride_evidence: It exists if the job could give this worker long strides.
        evaluation: Coordinates the script's evaluations with the other workers.
        result: Loads the final and the best weights.
        tracked: Decides whether this worker logs and uploads for the job. Only rank 0 of a script has it.
    """

    def __init__(self, session: Participation, script: Script, stack: ExitStack, obstacle: str) -> None:
        """Join the job. The worker's hooks on the optimizers are removed when `stack` closes.

        The `obstacle` to lockstep completes "the script …". Only a `LockstepWorker` may have none.
        """
        self._session = session
        self.script = script
        self.total_steps = script.steps
        self.epoch_steps = script.epoch_steps

        admission = Admission(session, script, obstacle)
        self.is_lockstep = admission.is_lockstep
        self._admission = admission
        self._source = admission.source
        self.groups = admission.groups
        rank_zero = RankZero(session, admission)
        self._rank_zero = rank_zero

        self._stage = _StepReservationStage.UNRESERVED
        self._turn = Turn([], size=0, done=0.0, held=[])  # of the reserved step, or else of the current one
        self._peeked: list[Any] = []
        self._measures_step = True
        self.repeats = 0
        self.has_trained = False
        self.tokens = PartTokens(session, admission, has_standard_loss=script.has_standard_loss)
        self._loader = MicroBatchLoader(admission, rank_zero, self.tokens, self.discard_step_time)

        is_complete = False
        if rank_zero.run(lambda: rank_zero.client is None):
            self._stage = _StepReservationStage.NO_MORE_STEPS
            is_complete = rank_zero.with_controls(_load_from_a_stopped_run)
        self._progress = JobProgress(script, admission, rank_zero, is_complete=is_complete)
        self.result = JobResult(session._model, script.steps, rank_zero)
        self.evaluation = EvaluationCoordinator(self, session._model, rank_zero)
        self._progress.refresh()
        self._joined_at = self.step
        own_first_step = max(self.to_job_step(self.step), self._progress.start_job_step)
        self.first_step = self._progress.to_script_step(self.agree("first step", own_first_step))

        self.optimizer_step = OptimizerStep(session._optimizers)
        scalings = [] if rank_zero.client is None else rank_zero.client.scalings
        self.stride_evidence = None if rank_zero.client is None else rank_zero.client.stride_evidence
        self.scalers = HiddenScalers(stack)
        rank_zero.with_controls(lambda controls: warm_start.attach(controls, self.scalers, scalings))
        noises = [scaling.noise for scaling in scalings]
        self.optimizer_step.install(stack, scales_clipping=admission.scales_clipping, noises=noises)
        if rank_zero.client is not None and not self.is_lockstep:
            rank_zero.client.invariances = self.optimizer_step.try_invariance()
        self._own_steps = 0
        self._start_guards(stack)
        self._move: TrainerMove | None = None
        self.tracked: TrackedWorker | None = None
        is_trained = admission.status is not None and admission.status.stage == "trained"
        if is_trained:
            self.reserve()
        if script.strict and not script.own_data:  # A site keeps its own runs and makes its own uploads.
            rank_zero.with_controls(lambda controls: self._share_trackers(controls, stack, is_trained=is_trained))

    def _start_guards(self, stack: ExitStack) -> None:
        """Begin to watch for whatever would give several workers another model than the script has alone."""
        session = self._session
        script = self.script
        client = self._rank_zero.client
        if client is not None and script.strict and not script.own_data:  # Every site must train.
            client.check_recipe(session._model, session._optimizers)
        self._parameters: TrainedParameters | None = None
        if script.strict and not script.own_data:  # A site may keep layers of its own.
            self._parameters = TrainedParameters(session._model, self.optimizer_step, self.synchronized_names())
        self._memory_guard = MemoryGuard(self, session._model, session.name, stack)
        if not self.complete and (counter := self._admission.find_counter()):
            self._memory_guard.note_counter(counter, is_first_step=self.step == script.start)

    def _share_trackers(self, controls: Controls, stack: ExitStack, *, is_trained: bool) -> None:
        self.tracked = TrackedWorker(self, controls, self.facts, stack, is_rerun=is_trained and may_precede_launch())
        if self._rank_zero.client is not None:
            self._rank_zero.client.between_steps.append(script_runs.follow_lead)

    def note_counter(self, counter: str) -> None:
        """Leave the job to one worker, because the script depends on this count of its own calls."""
        self._memory_guard.note_counter(counter, is_first_step=False)

    def outlive_host(self, stack: ExitStack) -> None:
        """Keep the script running if `launch --on` moves the host. Call this before the first step."""
        client = self._rank_zero.client
        if client is not None and own_folder() and self.has_steps_left and rank_and_size()[1] == 1:
            move = self._rank_zero.with_controls(lambda controls: TrainerMove(self, self._admission, controls, stack))
            client.between_steps.insert(0, move.between_steps)
            self._move = move

    @property
    def held_step(self) -> int | None:
        """The step whose state this worker has in lockstep, or None."""
        return None

    def moving(self) -> AbstractContextManager[None]:
        """Surround the move to a new host."""
        return nullcontext()

    # --- where the job is ---------------------------------------------------------------------------------

    @property
    def step(self) -> int:
        """The number of steps that the whole job has done. Only a `complete` job reaches its last one."""
        return self._progress.step

    @property
    def start(self) -> int:
        """The step of the checkpoint from which the job began, or 0."""
        return self._progress.to_script_step(self._progress.start_job_step)

    @property
    def has_steps_left(self) -> bool:
        """Whether the run may still give this worker a step."""
        return self._stage is not _StepReservationStage.NO_MORE_STEPS

    @property
    def complete(self) -> bool:
        """Whether all of the job's work is merged."""
        return self._progress.is_complete

    @property
    def finished(self) -> bool:
        """Whether the script has also passed its last step, and the model has got the final weights."""
        return self.result.is_loaded

    def to_job_step(self, step: int) -> int:
        """Convert a step of this script to a number that is the same on all workers."""
        return self._progress.to_job_step(step)

    def epoch_position(self, step: int) -> EpochPosition:
        """Locate the step that follows `step` completed ones."""
        return self._progress.epoch_position(step)

    def has_other_workers(self) -> bool:
        return self._rank_zero.with_client(lambda client: client.chooser.has_other_workers)

    def synchronized_names(self) -> frozenset[str]:
        """Return the names of the tensors that the run synchronizes."""
        return frozenset(self._rank_zero.with_controls(_tensor_names))

    # --- before a step ------------------------------------------------------------------------------------

    def reserve(self) -> bool:
        """End the previous step, and block until the run has leased the items of the next one.

        It has no effect if a step is already reserved.

        Returns:
            Whether `take` can begin a step. After False, the job is `complete`, or the worker `must_leave`.
        """
        if self._stage is _StepReservationStage.RESERVED and self._session.stopped is not None:
            self._stage = _StepReservationStage.UNRESERVED
        while self._stage is _StepReservationStage.UNRESERVED:
            self._loader.suspects.new_batch_size = 0
            self._turn = self._rank_zero.with_client(self._next_turn)
            self._loader.expect(self._turn)
            self._measures_step = True
            if not self._turn.size:
                self._end_steps()
                break
            self._progress.update(self._turn.done)
            self._stage = _StepReservationStage.RESERVED
            if self._source.is_empty():
                self._drop_reserved_step()
        return self._stage is _StepReservationStage.RESERVED

    def _next_turn(self, client: HostClient) -> Turn:
        if self._admission.rates is not None:
            self._admission.rates.check()
        # Before its first step, a late worker's callbacks may load what the job has long passed.
        if client.take_discarded_load() and self.script.strict and self._own_steps > 1:
            refuse(
                "the script has replaced its weights between two steps, which local steps cannot follow. Start a new "
                f"training after the change, or keep the job in lockstep: {how_to_set('job.method', 'lockstep')}"
            )
        if self.optimizer_step.whole_step_reason:
            self.keep_steps_whole(self.optimizer_step.whole_step_reason)
        is_stream = isinstance(self._source, StreamSource)
        return client.next_turn(self._source.ahead, timed=self._measures_step, with_held=is_stream)

    def _drop_reserved_step(self) -> None:
        self._source.drop()
        self._stage = _StepReservationStage.UNRESERVED
        self.discard_step_time()

    def _reserve_with_fresh_progress(self) -> bool:
        if self._stage is _StepReservationStage.RESERVED:
            self._progress.refresh_if_stale()
        return self.reserve()

    def has_turn(self, step: int, max_micro_batches: int, *, late: int = 0) -> bool:
        """Decide whether this worker trains the step after `step`, in which case the trainer must call `take`.

        Args:
            step: The steps that the trainer has passed.
            max_micro_batches: The micro-batches that the step has alone. A larger reservation waits for a later step.
            late: The steps by which the job may be further. Beyond that, the trainer only passes through the step.
        """
        if self.repeats:
            return True
        self.result.note_missed_steps(self.step - step)
        if step + late < self.step and self._session.stopped is None:
            return False
        if not self._reserve_with_fresh_progress():
            return False
        if step + late < self.step:
            return False
        micro_batches = len(self._peeked) or self._source.count()
        return micro_batches <= max_micro_batches

    def await_step(self, passed: int) -> int:
        """Like `reserve`, for a plain loop that has `passed` so many steps.

        Returns:
            The number of micro-batches that `take` will return, or 0 if no more steps come.
        """
        is_reserved = self._reserve_with_fresh_progress()
        self.result.note_missed_steps(self.step - passed)
        if not is_reserved:
            return 0
        return self._source.count()

    def peek(self) -> list[Any]:
        """Return the micro-batches that the next `take` will return, without beginning their step.

        A trainer that joins late calls this while it is still catching up. The list is empty if no more steps come.
        """
        self._memory_guard.stop_tracing()
        if not self._peeked and self.reserve():
            self._peeked = self._loader.load(self.step)
            self.discard_step_time()
        return self._peeked

    def begin_epoch(self) -> None:
        """Call this after the script's own code for the start of an epoch."""
        self._loader.begin_epoch()

    def skip(self, step: int, stop: int) -> None:
        """Train no items of the steps from `step` to `stop`, because the script skips the rest of an epoch."""
        self._source.skip(range(self._progress.first_item(step), self._progress.first_item(stop)))
        if self._stage is _StepReservationStage.RESERVED and not self._peeked and self._source.is_empty():
            self._drop_reserved_step()

    def sample_batch(self) -> Any:
        """Return a micro-batch that belongs to no step, such as for a rehearsal."""
        return self._source.sample()

    # --- within a step ------------------------------------------------------------------------------------

    def take(self, step: int = 0) -> list[Any]:
        """Begin the reserved step, and return its micro-batches. The caller then makes one optimizer step on them.

        Call it once after `reserve`, `has_turn` or `await_step` has announced a step.

        Args:
            step: The steps before this one. It matters only if several steps train on one generation. The later
                ones need no new data, and get a single empty micro-batch.
        """
        if self.repeats:
            self.repeats -= 1
            return [[]]
        self._memory_guard.end_step()
        if self._parameters is not None:
            self._parameters.check()
        self._own_steps += 1
        self.repeats = min(self._admission.steps_per_generation, self.total_steps - step) - 1
        if self._stage is _StepReservationStage.RESERVED:
            self._stage = _StepReservationStage.UNRESERVED
        self.has_trained = True
        if self.tracked is not None:
            self.tracked.begin_step()
        turn = self._turn
        rate = self._warmup_factor() * turn.boost
        self.optimizer_step.begin(BatchPart(turn.size, self._admission.recipe.batch, rate, turn.factors))
        batches = self._peeked or self._loader.load(self.step)
        self._peeked = []
        self._watch_step(batches)
        return batches

    def _watch_step(self, batches: list[Any]) -> None:
        self._memory_guard.begin_step(batches)
        if self._rank_zero.client is not None:
            self._rank_zero.client.observe_batches(batches)

    def _warmup_factor(self) -> float:
        if not self._admission.recipe.plain:
            return self._session.warmup_factor
        return shortened_warmup(self._session.warmup_factor, self._joined_at)

    @property
    def step_items(self) -> int:
        """The current step's examples on all ranks, or its micro-batches if the job counts those."""
        return self._turn.size

    @property
    def rank_items(self) -> int:
        """The current step's items on this rank."""
        return max(1, self._turn.size // rank_and_size()[1])

    @property
    def batch_share(self) -> float:
        """The current step's items, as a share of the script's batch."""
        return self._progress.share_of_step(self._turn.size)

    def discard_step_time(self) -> None:
        """Keep the current step out of this worker's speed, because the script does more than train in it."""
        self._measures_step = False

    def keep_steps_whole(self, reason: str) -> None:
        """Train only whole steps of the script, after those that are reserved already."""
        client = self._rank_zero.client
        if client is not None and client.chooser.sizes.keep_steps_whole():
            show(f"this worker trains whole steps, because {reason}. Further workers then save less time")

    def mark_step(self) -> None:
        """The script may evaluate or save within the current step, without `paused`."""
        if self._rank_zero.client is not None:
            self._rank_zero.client.times.mark_step()

    def recover(self, error: Exception, batches: list[Any]) -> list[Any]:
        """Return the micro-batches with which to repeat a step that has raised `error`, or none if that is futile."""
        return self._loader.recover(error, batches)

    def suspect_shared_folder(self) -> None:
        """The script may save now. If that fails, another worker that writes to the same folder may be the cause."""
        client = self._rank_zero.client
        if client is not None and client.chooser.has_other_workers:
            self._loader.suspects.shares_folder = True

    # --- after a step -------------------------------------------------------------------------------------

    def await_snapshot(self, step: int) -> None:
        """Call this before the script evaluates or saves. Only lockstep needs it."""

    def compare_rates(self, step: int) -> None:
        """Compare the learning rates with the other workers'. Call this after training the step after `step`."""
        if self._admission.rates is not None:
            self._admission.rates.sample(step, self.optimizer_step.used_rates())

    def extra_steps(self, step: int) -> Iterator[list[Any]]:
        """Yield steps to train until the job has done `step` steps. At the job's end, load the final model."""
        if self.repeats and step < self.total_steps:  # The script's next steps make them.
            return
        while self.repeats or self._has_extra_step(step):
            yield self.take()
        if self.complete and step >= self.step:
            self.finish()

    def _has_extra_step(self, step: int) -> bool:
        if self.step >= step and self._session.stopped is None:
            return False
        # The reservation brings news of the job's progress.
        return self.reserve() and self.step < step

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Keep an evaluation or a save out of this worker's speed."""
        self._memory_guard.stop_tracing()
        client = self._rank_zero.client
        if client is None or not self.has_steps_left:
            yield
            return
        client.set_paused(True)
        try:
            yield
        finally:
            client.set_paused(False)

    # --- what all ranks and workers agree on (`rank_zero.py`) ---------------------------------------------

    @property
    def facts(self) -> JobFacts:
        """The job's facts, which exist only on rank 0."""
        return self._rank_zero.facts

    def on_rank_0[T](self, function: Callable[[], T]) -> T:
        """Let rank 0 decide for all ranks."""
        return self._rank_zero.run(function)

    def known(self, key: str) -> Any:
        """Return the job's value of a fact, or None if it has none yet."""
        return self._rank_zero.known(key)

    def agree(self, key: str, value: Any, *, comparable_only: bool = False) -> Any:
        """Return the first value that any worker has given for this fact."""
        return self._rank_zero.agree(key, value, comparable_only=comparable_only)

    def propose(self, key: str, value: Any) -> None:
        """Offer a value for this fact, without waiting."""
        self._rank_zero.propose(key, value)

    def job_id(self) -> int:
        """Return a random number that is the same on all workers of the job, and after their restarts."""
        return int(self.agree("id of the job", secrets.randbits(52)))

    def note_checkpoint(self, step: int) -> None:
        """Record that a checkpoint of this step belongs to the job, so that a script may resume from it."""
        self.propose(f"checkpoint at {self.to_job_step(step)}", True)

    # --- the end ------------------------------------------------------------------------------------------

    def _stay_with_host(self) -> None:
        if self._move is not None:
            self._move.close()

    def _end_steps(self) -> None:
        self._stay_with_host()
        self._stage = _StepReservationStage.NO_MORE_STEPS
        self.repeats = 0
        self.optimizer_step.set_part(WHOLE)
        self._loader.close()
        self._progress.is_complete = self._rank_zero.with_client(lambda client: client.is_complete)
        self._progress.refresh()
        if self.complete:
            brief_run.halt(has_ended=True)
            last_step = self.known("last step")  # It is set if a script has stopped the job early.
            if last_step is not None:
                self._progress.step = self._progress.to_script_step(last_step)

    @property
    def must_leave(self) -> bool:
        """Whether this worker ends without the final model. With several ranks, only steps bring them a signal."""
        if not self.has_steps_left and not self.complete:
            return True
        return self._session.notice.reason is not None and rank_and_size()[1] == 1

    @property
    def is_signalled(self) -> bool:
        """Whether a signal came. A script that stops afterwards is leaving, and has no verdict on the job."""
        return self.on_rank_0(lambda: self._session.notice.received is not None)

    @property
    def handles_a_signal(self) -> bool:
        """Whether the script's own handler has got a signal on this rank."""
        return self._session.notice.received is not None and self._session.notice.reason is None

    def leave(self, reason: str | None = None, exit_with: type[SystemExit] = SystemExit) -> NoReturn:
        """Send this worker's last work, and end the script."""
        session = self._session
        reason = reason or session.stopped or session.notice.signal_name or "the job is not finished"
        client = self._rank_zero.client
        is_drained = client is not None and client.is_drained
        session.close(reason, final_s=0)
        if is_drained:
            show(LEAVES_AS_ASKED)
        else:
            show(f"this script ends without the job's final model ({reason}). The same command joins the job again")
        end_script(session.notice.received, exit_with)

    def stop(self, step: int, reason: str) -> None:
        """End the job for all workers at this step, and load the final model."""
        self._stay_with_host()
        last_step = self.agree("last step", self.to_job_step(step))
        if self.has_steps_left:
            self._await_stop(step, reason)
        if self.complete:
            self._progress.step = self._progress.to_script_step(last_step)
            self.finish()

    def _await_stop(self, step: int, reason: str) -> None:
        self._rank_zero.with_client(lambda client: client.stop(reason))
        self._end_steps()

    def finish(self) -> None:
        """Load the final model of a `complete` job. Further calls leave the weights as they are."""
        if not self.finished:
            self.result.load_final()
        note_finish()

    def announce_end(self, step: int) -> None:
        message = f"the job is finished at step {step:,} of {self.total_steps:,}, and the model has its final weights"
        if not self.has_trained:
            message += ". This script trained nothing: the job was already done"
        show(message)


def _tensor_names(controls: Controls) -> list[str]:
    if controls.layout is None:
        return []
    return [tensor.name for tensor in controls.layout.tensors]


def _load_from_a_stopped_run(controls: Controls) -> bool:
    """A run that has stopped after its job admits nobody, but has the final model. Returns whether that is so."""
    client = controls.client
    if client.job is None or client.job.stage != "trained" or controls.stopped() != client.stopped:
        return False
    if client.current is not None:  # Otherwise the session has loaded it instead of joining.
        controls.load_final(RESULT_TIMEOUT_S, None)
    return True
