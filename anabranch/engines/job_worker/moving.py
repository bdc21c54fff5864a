"""Takes a running trainer or `share` loop to a new host, when `launch --on` loses or gives back the former one.

The script keeps its optimizer and its history. The new host gets the job in one of two ways:

- After a loss, it begins empty. The furthest worker supplies its weights, and declares the job at their step. The
  former host's best checkpoint is gone, so the workers later use their own (`result.py`).
- It *restores* a checkpoint of the former host, if the move is planned, or if no worker has all that the job needs.

A script that is far ahead of the new host starts again, because its schedule cannot go back. In lockstep, the
replicas instead keep their state, and the job continues from that.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import NoReturn, Protocol

from anabranch.engines.departure import UNFINISHED
from anabranch.engines.job_worker.admission import START_FACT, Admission
from anabranch.engines.job_worker.result import JobResult
from anabranch.engines.meeting import training_workers, versions
from anabranch.engines.merge_wait import ResultUse
from anabranch.engines.move_listener import MoveListener
from anabranch.engines.selection import ask_moved_host
from anabranch.engines.tracked_worker import WRITER_FACTS
from anabranch.errors import AnabranchError, MemberRefused
from anabranch.hook import marks
from anabranch.hook.host_move import Destination, WeightsReport
from anabranch.workers.common.notes import show
from anabranch.workers.member.client import LEAVE_S
from anabranch.workers.member.incarnation import Incarnation
from anabranch.workers.session.controls import Controls

MAX_LOST_STEPS = 8  # A script goes on if the job has gone back by no more than so many steps,
MAX_LOST_SHARE = 0.02  # or than this share of its length.


class MovingWorker(Protocol):
    """The part of `JobWorker` that is needed to move it to a new host."""

    has_trained: bool
    is_lockstep: bool
    result: JobResult

    @property
    def step(self) -> int: ...
    @property
    def held_step(self) -> int | None: ...
    def moving(self) -> AbstractContextManager[None]: ...
    def to_job_step(self, step: int) -> int: ...
    def job_id(self) -> int: ...


class TrainerMove:
    """Moves a single-rank trainer to a new host. Call `between_steps` regularly, and `close` after the last step."""

    def __init__(self, worker: MovingWorker, admission: Admission, controls: Controls, stack: ExitStack) -> None:
        assert admission.client is not None
        self._worker = worker
        self._admission = admission
        self._client = admission.client
        self._controls = controls
        self._job_id = worker.job_id()
        self._versions: list[int] = []
        self._position = 0  # the steps of the recipe that the weights have
        self._is_training = False
        self._has_rested = False
        self._is_announced = False
        self._listener = MoveListener(controls, self._report, stack)
        stack.callback(marks.set_own, marks.FOLLOWS_HOST, is_set=False)

    def _report(self) -> WeightsReport:
        result = self._worker.result
        has_best = not result.uses_best or (self._is_training and result.has_saved_best)
        return WeightsReport(self._position, self._is_training, True, has_best and not self._has_rested)

    def between_steps(self) -> None:
        """Note how far the weights have come, and join the new host if there is one."""
        incarnation = self._controls.client.current
        if incarnation is None or not incarnation.has_model:
            return
        if self._worker.is_lockstep:  # Only a replica has weights of the job.
            held_step = self._worker.held_step
            self._is_training = held_step is not None
            self._has_rested = held_step is None
            self._position = held_step or 0
        else:
            self._note_versions(incarnation)
        if not self._is_announced:
            self._is_announced = True
            marks.set_own(marks.FOLLOWS_HOST, is_set=True)
        if self._listener.must_move:
            self._move()

    def _note_versions(self, incarnation: Incarnation) -> None:
        self._has_rested = incarnation.has_rested
        self._is_training = self._worker.has_trained and incarnation.number in training_workers(self._controls)
        held = self._versions if self._is_training else versions(self._controls)
        if self._is_training or held != self._versions:  # A spare lacks the steps since its last version.
            self._position = int(self._client.chooser.done / self._admission.recipe.batch)
            self._versions = held

    def close(self) -> None:
        """From now on, a move starts the script again. Raises `SystemExit` if one has begun."""
        marks.set_own(marks.FOLLOWS_HOST, is_set=False)
        self._listener.close()
        if self._listener.must_move and not self._controls.stopped():
            _start_again("the job was just ending")

    def _move(self) -> None:
        if self._listener.is_planned:
            self._client.await_merges(ResultUse.BEST_MODEL)
            self._controls.background.end("the host moves", LEAVE_S)
        facts = self._admission.facts.to_carry_over(without=WRITER_FACTS)  # The workers get other numbers.
        reached = max(self._position, int(self._client.chooser.done / self._admission.recipe.batch))
        try:
            self._listener.follow(partial(self._join, facts, reached))
        except AnabranchError as error:
            if not self._controls.stopped() or self._controls.client.stopped:
                _start_again(str(error))

    def _join(self, carried: dict[str, bytes], reached: int, destination: Destination) -> None:
        admission = self._admission
        facts = admission.facts
        recipe = admission.recipe
        url = ask_moved_host(admission.choice, self._controls.client.identity.name)
        with self._worker.moving():
            self._controls.move(url, destination.supplies_model)
        status = self._client.enter_again(self._position, destination.workers)
        if status is None or status.stage != "training":
            raise MemberRefused("the new host has no running job")
        facts.carry_over({} if destination.is_restored else carried)
        if self._worker.job_id() != self._job_id:
            raise MemberRefused("the new host has another job")
        per_step = admission.steps_per_generation
        position = int(status.done / recipe.batch)
        lost = self._worker.to_job_step(self._worker.step) // per_step - position
        held_step = self._worker.held_step  # The job continues from there, whatever the new host has.
        if held_step is None and lost > max(MAX_LOST_STEPS, MAX_LOST_SHARE * recipe.steps):
            raise MemberRefused(f"the job has gone back by {lost * per_step:,} steps")
        facts.propose(START_FACT, recipe.start)
        if not destination.is_restored:
            self._worker.result.note_lost_checkpoints(0, (reached + 1) * per_step)
        elif not self._listener.is_planned:
            self._worker.result.note_lost_checkpoints(position * per_step, (position + lost) * per_step)
        self._position = position if held_step is None else held_step
        show(f"the script continues on the new host at step {self._position * per_step:,}, and keeps its optimizer")


def _start_again(reason: str) -> NoReturn:
    show(f"the script cannot follow the host's move, because {reason}")
    marks.set_own(marks.LEFT_BEHIND, is_set=True)
    raise SystemExit(UNFINISHED)
