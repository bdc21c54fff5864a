"""One worker's share of a job, on all of its ranks. `share`, `Job` and the integrations use only its public members.

A trainer passes through every step of the job. For each, it asks `has_turn`, and trains what `take` gives it, or
nothing if the job is already further. It then trains the `extra_steps` until the job has done that step too. Steps
are counted as the script counts them; `point` converts them to numbers that are the same on all workers.

Where several optimizer steps train on one generation (`sampling/groups.py`), they are one step of the recipe, and the
worker that has generated makes all of them.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any, NoReturn, TypeVar

from anabranch.errors import AnabranchError
from anabranch.identity.script import Script
from anabranch.job import remedies
from anabranch.job.admission import Admission
from anabranch.job.departure import end_script
from anabranch.job.evaluation.division import Division
from anabranch.job.facts import JobFacts
from anabranch.job.host_client import RESULT_S, JobLink, Turn
from anabranch.job.memory_guard import MemoryGuard
from anabranch.job.optimizer.scaling import Factors
from anabranch.job.optimizer.step import WHOLE, BatchPart, OptimizerStep
from anabranch.job.result import Result
from anabranch.job.selection import note_finish
from anabranch.workers.common.notes import is_rank_0, rank_and_size, show
from anabranch.workers.member.updates.outgoing import finite
from anabranch.workers.model.devices import is_out_of_memory
from anabranch.workers.sampling.sources import DatasetSource
from anabranch.workers.sampling.streams import StreamSource
from anabranch.workers.session.controls import Controls
from anabranch.workers.session.participation import Participation

T = TypeVar("T")

FRESH_S = 0.5  # for which the job's progress is used without reading it again
WHOLE_BATCHES = "whole micro-batches"  # the fact by which a worker tells the others that the loss is not a mean


@dataclass(frozen=True)
class EpochPosition:
    """Where a step lies in the script's epochs."""

    epoch: int
    index: int  # steps of the epoch before it
    size: int  # its micro-batches when the script runs alone
    is_last: bool


class JobWorker:
    """All ranks call the same methods in the same order.

    Attributes:
        step: The number of steps that the whole job has done. Only a `complete` job reaches its last one.
        first_step: The step from which the run has stored the job's evaluations.
        complete: Whether all of the job's work is merged.
        finished: Whether the script has also passed its last step, and the model holds the final weights.
        optimizer_step: The current step of the script's optimizers, which `take` begins.
        division: Divides the job's evaluations. Only rank 0 may have one.
        repeats: The optimizer steps that this worker has yet to make on its last generation.
    """

    def __init__(self, session: Participation, script: Script, stack: ExitStack) -> None:
        """Join the job. Its hooks on the optimizers are removed when `stack` closes."""
        self._session = session
        self.script = script
        self.total_steps = script.steps
        self.epoch_steps = script.epoch_steps
        admission = Admission(session, script)
        self._admission = admission
        self._source = admission.source
        self._recipe = admission.recipe
        self._link = admission.link
        self.groups = admission.groups
        self._reuse = admission.reuse
        self.repeats = 0
        self._turns = -(-script.steps // self._reuse)  # the script's length in steps of a recipe
        if self._link is not None and isinstance(self._source, DatasetSource):
            self._link.planner.is_ragged = self._source.is_ragged
        self._placement = None if self._link is None else self._link.placement
        self._shapes: set[int] = set()  # that the script has been given
        self._suspects = remedies.watch()
        self._size = 0  # items of the reserved or current step
        self._boost = 1.0
        self._factors: Sequence[Factors] = ()
        self._reserved = False
        self.has_trained = False
        self._loaded: list[Any] = []
        self._timed = True
        self._read_at = time.monotonic()
        self._over = self._lead(lambda _: self._link is None)  # no more steps will come
        self.complete = self._over and self._lead(_load_from_a_stopped_run)
        self.step = 0
        self.finished = False
        self.division: Division | None = None
        self._lead(self._equip)
        self._read_progress()
        self._most_missed = 0  # steps in a row that other workers trained
        first = max(self.point(self.step), self._recipe.start * self._reuse)
        self.first_step = self._own_step(self.agree("first step", first))
        self.optimizer_step = OptimizerStep(session._optimizers)
        if self._link is None:
            noises = []
        else:
            noises = [scaling.noise for scaling in self._link.scalings]
        self.optimizer_step.install(stack, scales_clipping=admission.scales_clipping, noises=noises)
        self._memory = MemoryGuard(self, session._model, session.name, stack)
        if admission.status is not None and admission.status.stage == "trained":
            self.reserve()

    def _equip(self, controls: Controls) -> None:
        self._result = Result(self._session._model, self._link, self.facts)
        if self._link is not None and not self.script.own_data:  # A site's predictions stay with its data.
            model = self.script.holds.get("the module", self._session._model)
            has_one_rank = rank_and_size()[1] == 1
            self.division = Division(controls, self.facts, model, self.script.precision, can_divide=has_one_rank)

    @property
    def facts(self) -> JobFacts:
        """Only rank 0 has them."""
        return self._admission.facts

    @property
    def start(self) -> int:
        """The step of the checkpoint from which the job began, or 0."""
        return self._own_step(self._recipe.start * self._reuse)

    def synchronized(self) -> frozenset[str]:
        """Return the names of the run's tensors."""
        names = self._lead(
            lambda controls: [tensor.name for tensor in controls.layout.tensors] if controls.layout else []
        )
        return frozenset(names)

    def _lead(self, work: Callable[[Controls], T]) -> T:
        return self._session._on_rank_0(work)

    def on_rank_0(self, work: Callable[[], T]) -> T:
        """Let rank 0 decide for all ranks."""
        return self._lead(lambda _: work())

    def _on_link(self, work: Callable[[JobLink], T]) -> T:
        def lead(_: Controls) -> T:
            assert self._link is not None
            return work(self._link)

        return self._lead(lead)

    # --- progress -----------------------------------------------------------------------------------------

    def point(self, step: int) -> int:
        return round(step * self._recipe.steps / self._turns)

    def _own_step(self, point: int) -> int:
        return round(point * self._turns / self._recipe.steps)

    def place(self, step: int) -> EpochPosition:
        """Locate the step that follows `step` completed ones. A stream is read up to there."""
        accumulation = self.script.accumulation
        source = self._source
        if isinstance(source, StreamSource) and not (self.script.own_data and self.epoch_steps):
            batch = self._recipe.batch
            epoch = source.epoch_at(self.point(step) * batch, self.point(step + 1) * batch)
            number = epoch.number
            index = max(0, step - self._own_step(epoch.first // batch))
            is_last = epoch.stop is not None
            batches = epoch.batches
        else:
            number, index = divmod(step, self.epoch_steps)
            is_last = index == self.epoch_steps - 1
            batches = self.script.epoch_batches
        return EpochPosition(number, index, (batches - 1) % accumulation + 1 if is_last else accumulation, is_last)

    def _read_progress(self) -> None:
        def read(controls: Controls) -> float:
            if self._link is not None:
                return self._link.planner.done
            status = controls.client.job
            return 0.0 if status is None else status.done

        self._advance(self._lead(read))

    def _advance(self, done: float) -> None:
        done += 0.5 * self.complete  # as the run rounds
        reached = int(done / (self._recipe.steps * self._recipe.batch) * self._turns * self._reuse + 1e-3)
        self.step = max(self.step, min(reached, self.total_steps - (not self.complete)))
        self._read_at = time.monotonic()

    # --- steps --------------------------------------------------------------------------------------------

    def reserve(self) -> bool:
        """End the previous step, and wait for the items of the next. Returns False if none will come."""
        if self._session.stopped is not None and not self._over:
            self._reserved = False
        while not self._reserved and not self._over:
            self._suspects.new_shape = 0
            turn = self._on_link(self._turn)
            for items in turn.reserved:
                if isinstance(self._source, DatasetSource):
                    self._source.expect(items.indices, items.shape)
                else:
                    self._source.expect(items.indices)
            if isinstance(self._source, StreamSource):
                self._source.held = turn.held
            self._size = turn.size
            self._boost = turn.boost
            self._factors = turn.factors
            self._timed = True
            self._over = not turn.size
            if self._over:
                self._end()
                break
            self._advance(turn.done)
            self._reserved = True
            if self._source.is_empty():
                self._drop()
        return self._reserved

    def _turn(self, link: JobLink) -> Turn:
        if self._admission.rates is not None:
            self._admission.rates.check()
        return link.turn(self._source.ahead, timed=self._timed, with_held=isinstance(self._source, StreamSource))

    def _drop(self) -> None:
        self._source.drop()
        self._reserved = False
        self._timed = False

    def _end(self) -> None:
        self._over = True
        self._reserved = False
        self.repeats = 0
        self.optimizer_step.set_part(WHOLE)
        self._suspects.new_shape = 0
        self._suspects.holds_memory = False
        if self._placement is not None:
            self._placement.vacate()
        self.complete = self._on_link(lambda link: link.is_complete)
        self._read_progress()
        if self.complete and (last := self.known("last step")) is not None:
            self.step = self._own_step(last)

    def has_turn(self, step: int, most: int, *, late: int = 0) -> bool:
        """Whether this worker trains the step after `step`, with at `most` micro-batches. It does not if the job is
        more than `late` steps further."""
        if self.repeats:
            return True
        self._most_missed = max(self._most_missed, self.step - step)
        if step + late < self.step and self._session.stopped is None:
            return False
        if not self._reserve_now() or step + late < self.step:
            return False
        return (len(self._loaded) or self._source.count()) <= most

    def await_step(self, step: int) -> int:
        """For a loop that has passed `step` steps and cannot pass through the others: return the number of
        micro-batches that `take` will give it, or 0 if none will come."""
        is_reserved = self._reserve_now()
        self._most_missed = max(self._most_missed, self.step - step)
        if not is_reserved:
            return 0
        return self._source.count()

    def _reserve_now(self) -> bool:
        # The script's hooks or a stall may have taken long. Ranks must not decide by their own clocks.
        if self._reserved and (rank_and_size()[1] > 1 or time.monotonic() - self._read_at > FRESH_S):
            self._read_progress()
        return self.reserve()

    def has_company(self) -> bool:
        """Whether the job has other workers."""
        return self._on_link(lambda link: link.planner.has_company)

    def suspect_shared_folder(self) -> None:
        self._suspects.shares_folder |= self._link is not None and self._link.planner.has_company

    def ignore_time(self) -> None:
        """Keep the current step out of this worker's speed, because the script does more than train in it."""
        self._timed = False

    def peek(self) -> list[Any]:
        """Load the micro-batches that `take` will return, if any, before the script has caught up with the job."""
        self._memory.stop_tracing()
        if not self._loaded and self.reserve():
            self._loaded = self._load()
            self._timed = False
        return self._loaded

    def take(self, step: int = 0) -> list[Any]:
        """Begin the reserved step, which follows `step`, and load its micro-batches. A repeat has one empty one."""
        if self.repeats:
            self.repeats -= 1
            return [[]]
        self._memory.end_step()
        self.repeats = min(self._reuse, self.total_steps - step) - 1
        self._reserved = False
        self.has_trained = True
        rate = self._session.warmup_factor * self._boost
        self.optimizer_step.begin(BatchPart(self._size, self._recipe.batch, rate, self._factors))
        batches = self._loaded
        self._loaded = []
        batches = batches or self._load()
        self._memory.begin_step(batches)
        return batches

    def _load(self) -> list[Any]:
        source = self._source
        batches = source.load()
        if not isinstance(source, DatasetSource):
            self._note_shape(source.micro)
            return batches
        if batches and source.shape < source.micro and (reason := self._reason_to_keep_whole(source, batches[0])):
            show(f"from step {self.step:,} on, this worker no longer divides its micro-batches, because {reason}")
            return self._keep_whole(source)
        self._note_shape(source.shape)
        return batches

    def _reason_to_keep_whole(self, source: DatasetSource, batch: Any) -> str:
        """Check the loss again if that is due. Several ranks ask the run only then, since that takes a collective."""
        checks = self._admission.loss_checks
        if checks is None:
            return ""
        ranks = rank_and_size()[1]
        size = source.shape // ranks
        is_due = checks.is_due(self.step, size, batch if ranks == 1 else None)
        if (is_due or ranks == 1) and self.known(WHOLE_BATCHES):
            return "another worker has found that the loss is not a mean over independent examples"
        if not is_due:
            return ""
        self._timed = False
        refusal = checks.check(source.loaded_items, size)
        if refusal.is_proven:
            self.propose(WHOLE_BATCHES, True)
        return refusal.reason

    def _keep_whole(self, source: DatasetSource) -> list[Any]:
        """Divide no further micro-batch, and load the current step again."""
        if self._link is not None:
            self._link.planner.sizes.keep_whole()
        self._note_shape(source.micro)
        return source.load_whole()

    def _note_shape(self, shape: int) -> None:
        is_new = shape < self._source.micro and shape not in self._shapes
        self._shapes.add(shape)
        self._suspects.new_shape = is_new * shape // rank_and_size()[1]
        if self._placement is not None:
            self._placement.batch_share = max(self._shapes) / self._source.micro
            self._suspects.holds_memory = self._placement.is_resident

    def recover(self, error: Exception, batches: list[Any]) -> list[Any]:
        """Remove what may have made the step with these batches fail, and return those with which to repeat it.

        Returns none if the job cannot be the cause, or if other ranks may be within the step.
        """
        if self._link is None or rank_and_size()[1] > 1 or isinstance(error, AnabranchError):
            return []
        self._timed = False
        if is_out_of_memory(error):
            self._suspects.holds_memory = False
            if self._placement is not None and self._placement.give_way():
                return batches
            return []
        if not self._suspects.new_shape or not isinstance(self._source, DatasetSource):
            return []
        show(
            f"the script failed on a micro-batch of {self._suspects.new_shape} examples ({error!r:.120}), so this "
            f'worker keeps {self._source.micro}, as with job.micro_batch = "keep"'
        )
        return self._keep_whole(self._source)

    @property
    def items(self) -> int:
        """The current step's examples on all ranks, or its micro-batches if the job counts those."""
        return self._size

    @property
    def rank_items(self) -> int:
        return max(1, self._size // rank_and_size()[1])

    @property
    def part(self) -> float:
        """The share of one of the script's steps that the current step's items are."""
        return self._size * self._turns / (self._recipe.steps * self._recipe.batch)

    def compare_rates(self, step: int) -> None:
        """Call this after training the step that follows `step`."""
        if self._admission.rates is not None:
            self._admission.rates.sample(step, self.optimizer_step.used_rates())

    def extra_steps(self, step: int) -> Iterator[list[Any]]:
        """Yield micro-batches to train until the job has done `step` steps. At its end, load the final model."""
        if self.repeats and step < self.total_steps:  # The script's next steps make them.
            return
        while self.repeats or (
            (self.step < step or self._session.stopped is not None) and self.reserve() and self.step < step
        ):
            yield self.take()
        if self.complete and step >= self.step:
            self.finish()

    def skip(self, step: int, stop: int) -> None:
        """Train nothing from the positions of these steps, because the script skips the rest of an epoch."""
        self._source.skip(range(*(self.point(end) // self._reuse * self._recipe.batch for end in (step, stop))))
        if self._reserved and not self._loaded and self._source.is_empty():
            self._drop()

    def begin_epoch(self) -> None:
        self._source.begin_epoch()
        if self._admission.loss_checks is not None:
            self._admission.loss_checks.begin_epoch()

    def sample(self) -> Any:
        return self._source.sample()

    # --- decisions of the whole job -----------------------------------------------------------------------

    def known(self, key: str) -> Any:
        """Return the job's value of a fact (`facts.py`), or None."""
        return self._lead(lambda _: self.facts.known(key))

    def agree(self, key: str, value: Any, *, comparable_only: bool = False) -> Any:
        """Return the first value that any worker has given for this key."""
        return self._lead(lambda _: self.facts.agree(key, value, comparable_only=comparable_only))

    def propose(self, key: str, value: Any) -> None:
        if is_rank_0():
            self.facts.propose(key, value)

    def note_checkpoint(self, step: int) -> None:
        self.propose(f"checkpoint at {self.point(step)}", True)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Keep an evaluation or a save out of this worker's speed."""
        self._memory.stop_tracing()
        link = None if self._over else self._link
        if link is not None:
            link.pause(True)
        try:
            yield
        finally:
            if link is not None:
                link.pause(False)

    def begin_evaluation(self, step: int, *, ranked: bool = True, waits: bool = True) -> None:
        """Wait briefly until the local model is the global one, of which the run writes a checkpoint to rank."""
        if waits and not self._over:
            self._on_link(JobLink.await_merges)
        if self._link is not None and ranked:
            self._link.report("evaluating", step=self.point(step))

    def prepare_evaluation(self, key: str, step: int, *, ranked: bool) -> None:
        """Like `begin_evaluation`, for a front end that can use the `division`. The `key` is that of its result."""
        is_merged = not self._over and self._on_link(JobLink.await_merges)
        self._with_division(lambda division: division.prepare(key, is_merged=is_merged, is_final=self.finished))
        self._with_division(lambda _: self.facts.forget_evaluations(self.point(step)))
        self.begin_evaluation(step, ranked=ranked, waits=False)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        with self.paused(), nullcontext() if self.division is None else self.division.evaluating():
            yield

    def delegate(self, key: str) -> int | None:
        """Return the other worker that makes this evaluation, while this one trains on."""
        if self._over:
            return None
        return self._with_division(lambda division: division.delegate(key))

    def may_deliver(self, evaluator: int, *, waits: bool) -> bool:
        return bool(self._with_division(lambda division: division.may_deliver(evaluator, waits=waits)))

    def _with_division(self, work: Callable[[Division], T]) -> T | None:
        return self.on_rank_0(lambda: None if self.division is None else work(self.division))

    def report(self, step: int, loss: float | None, score: float | None = None) -> None:
        """Rank the run's checkpoint of this step by the `score`, or else by the loss. Lower is better."""
        loss, score = (None if value is None else finite(float(value)) for value in (loss, score))
        if self._link is not None and (loss is not None or score is not None):
            self._link.report("evaluated", step=self.point(step), loss=loss, score=score)

    # --- the end ------------------------------------------------------------------------------------------

    @property
    def must_leave(self) -> bool:
        """Whether this worker ends without the final model. With several ranks, only steps bring them a signal."""
        return (self._over and not self.complete) or (
            self._session.notice.reason is not None and rank_and_size()[1] == 1
        )

    @property
    def is_signalled(self) -> bool:
        """Whether a signal came. A script that stops afterwards is leaving, and has no verdict on the job."""
        return self._lead(lambda _: self._session.notice.received is not None)

    @property
    def handles_a_signal(self) -> bool:
        """Whether the script's own handler has got a signal on this rank."""
        return self._session.notice.received is not None and self._session.notice.reason is None

    def leave(self, reason: str | None = None, exit_with: type[SystemExit] = SystemExit) -> NoReturn:
        """Send this worker's last work, and end the script."""
        session = self._session
        reason = reason or session.stopped or session.notice.signal_name or "the job is not finished"
        session.close(reason, final_s=0)
        end_script(reason, session.notice.received, exit_with)

    def stop(self, step: int, reason: str) -> None:
        """End the job for all workers at this step, and load the final model."""
        last = self._own_step(self.agree("last step", self.point(step)))
        if not self._over:
            self._on_link(lambda link: link.stop(reason))
            self._end()
        if self.complete:
            self.step = last
            self.finish()

    def finish(self) -> None:
        """Load the final model of a `complete` job."""
        if not self.finished:
            self.reload_final()
        self.finished = True
        note_finish()

    def announce_end(self, step: int) -> None:
        finished = (
            f"the job is finished at step {step:,} of {self.total_steps:,}, and the model has its final weights"
        )
        show(finished if self.has_trained else f"{finished}. This script trained nothing: the job was already done")

    def load_best(self) -> str:
        """Load the run's best checkpoint. Returns "", or why that is not possible."""
        if not self.finished:
            return "the job is not finished"
        return self.on_rank_0(lambda: self._result.load_best())

    def load_published(self, reference: Any) -> None:
        self._on_link(lambda link: link.load(reference))

    def reload_final(self) -> None:
        self.on_rank_0(lambda: self._result.load_final())

    def share_average(self, *, is_last_chance: bool = False) -> None:
        """Call this after hooks that may have replaced the final weights by their average."""
        missed = self._most_missed / self.total_steps
        self.on_rank_0(lambda: self._result.share_average(missed, is_last_chance=is_last_chance))


def _load_from_a_stopped_run(controls: Controls) -> bool:
    """A run that has stopped after its job admits nobody, but has the final model. Returns whether that is so."""
    client = controls.client
    if client.job is None or client.job.stage != "trained" or controls.stopped() != client.stopped:
        return False
    if client.current is not None:  # Otherwise the session has loaded it instead of joining.
        controls.load_final(RESULT_S, None)
    return True
