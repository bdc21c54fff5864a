"""Decides what each pause is for this worker: the job's current one, one that it retraces, or a missed one."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack

from anabranch.frontends.unchanged_loop.catching_up import CatchUp
from anabranch.frontends.unchanged_loop.membership.admission import Admitted
from anabranch.frontends.unchanged_loop.membership.course import Course
from anabranch.frontends.unchanged_loop.membership.pauses import Pauses, writing_weights
from anabranch.frontends.unchanged_loop.past.copies import ModelCopy
from anabranch.frontends.unchanged_loop.past.exchange import SnapshotExchange
from anabranch.frontends.unchanged_loop.past.history import Actions, PauseHistory
from anabranch.frontends.unchanged_loop.past.retracing import Retracing
from anabranch.frontends.unchanged_loop.past.weights import SnapshotWeights
from anabranch.hook.options import launched
from anabranch.queue.past.store import SnapshotStore

HOLDERS_PER_MACHINE = 2  # They share a disk.
REPORT_S = 2.0  # A position may overtake the report of the pause before it.
LEVEL_BATCHES = 8  # A worker that trails the job by no more has caught up.


class JobPast:
    """Decides for each evaluation or save whether a worker is on time, takes earlier weights, or has missed it.

    Call `after_step` once the weights may change, `pause` at each trigger, and `resume` before the next step.
    """

    def __init__(
        self,
        admitted: Admitted,
        copies: list[ModelCopy],
        pauses: Pauses,
        catch_up: CatchUp,
        course: Course,
        follow_host: Callable[[], bool],
        stack: ExitStack,
    ) -> None:
        store = SnapshotStore()
        stack.callback(store.close)
        options = launched()
        if options is not None and len(options.writers_before) >= HOLDERS_PER_MACHINE:
            store.close()
        self._controls = admitted.controls
        self._link = admitted.link
        self._pauses = pauses
        self._catch_up = catch_up
        self._course = course
        self._weights = SnapshotWeights(admitted.controls, copies)
        self._history = PauseHistory(admitted, self._weights, store)
        self._exchange = SnapshotExchange(admitted, store, self._weights.size_bytes())
        stack.callback(self._exchange.close)
        self.retracing = Retracing(
            admitted, self._history, self._weights, self._exchange, pauses.show_base, follow_host
        )
        self._paused_at = 0
        self._saves = 0  # in the current pause

    def is_retracing(self, position: int) -> bool:
        if self._pauses.is_replica:
            return False
        if self._history.is_settled(position):
            return True
        return self.retracing.is_active or self.retracing.has_pause_ahead(position)

    def after_step(self, position: int) -> None:
        """Move a retracing model along the job's past, and notice when the script has caught up."""
        self._exchange.connect()
        self._history.note_position(position)
        if self.is_retracing(position):
            self._move_to(position)
        status = self._link.status
        if not self.retracing.is_active and (status.part or position + LEVEL_BATCHES >= status.position):
            self._catch_up.note_level(position)
            if self._catch_up.missed_pauses:  # A spare that keeps trailing the job would download in vain.
                self.retracing.give_up()

    def _move_to(self, position: int, *, always: bool = False) -> None:
        assert self._controls.store is not None
        with writing_weights(self._controls.store.tensors):
            self.retracing.move_to(position, always=always)

    def pause(self, position: int, *, exact: bool, is_last: bool) -> None:
        """Give the model the weights of this pause."""
        pauses = self._pauses
        if pauses.is_retraced:
            return
        was_missed = pauses.is_missed
        if pauses.is_paused:
            pauses.begin(position, exact=exact, is_last=is_last)
        else:
            self._paused_at = position
            self._saves = 0
            self._begin_pause(position, exact=exact, is_last=is_last)
        if pauses.is_missed:
            self._course.note_missed_pause()
            self._catch_up.miss_pause(pauses.checksum(), is_new=not was_missed)
        elif not pauses.is_retraced:
            self._catch_up.note_level(position)
            self._catch_up.rejoin()

    def _begin_pause(self, position: int, *, exact: bool, is_last: bool) -> None:
        pauses = self._pauses
        if self._retrace(position):
            return
        pauses.begin(position, exact=exact, is_last=is_last)
        if not pauses.is_missed and not is_last:
            is_merged = pauses.is_merged and self._controls.has_precise_base()
            self._history.record(position, pauses.checksum(), is_merged=is_merged)
        elif pauses.is_missed and not self._catch_up.missed_pauses and self._history.pause_at(position, REPORT_S):
            self._retrace(position)  # The job has gone on while this worker waited.

    def _retrace(self, position: int) -> bool:
        """Return whether the model has got earlier weights."""
        if not self.is_retracing(position):
            return False
        self._move_to(position, always=True)
        if not self.retracing.is_active:
            return False
        snapshot = self.retracing.snapshot_at(position)
        pause = self._history.pause_at(position)
        self._pauses.begin_retraced(position, is_missed=snapshot is None)
        if snapshot is not None and pause is not None:
            checksum = self._pauses.checksum()
            self._catch_up.retrace_pause(checksum)
            if not self._weights.show_copies(snapshot.values, pause.copies):
                self._doubt("no worker had kept the script's copy of its model, such as a moving average")
            if checksum != pause.checksum:
                self._doubt("the weights that were kept differ slightly from those that the job's script saw")
        return True

    def note_save(self) -> None:
        self._saves += 1

    def resume(self) -> None:
        """End a pause, and record what the script has done in it, or compare that with the job's record."""
        pauses = self._pauses
        if pauses.is_retraced and not pauses.is_missed:
            self._compare_actions()
        elif not self._catch_up.has_gap:
            self._history.record_actions(self._paused_at, Actions(self._saves, pauses.has_swapped))
        pauses.end()

    def _compare_actions(self) -> None:
        actions = self._history.actions_at(self._paused_at)
        if actions is None:
            return
        if actions.saves != self._saves:
            self._catch_up.distrust_choices()
            self._doubt("the script has saved at other pauses than in the job, as by its training loss or the time")
        elif actions.has_swapped:
            self._doubt("the script evaluates weights that it computes itself, such as an average")

    def _doubt(self, reason: str) -> None:
        self._course.note_missed_pause()
        self._catch_up.note_doubt(reason)
