"""Ends a worker's part in the job of an unchanged loop. The job is over when the scripts that train it are."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import NoReturn

from anabranch._util.values import count_text
from anabranch.engines.departure import LEAVES_AS_ASKED, UNFINISHED
from anabranch.engines.refusal import SKIP_VARIABLE, skips_guards
from anabranch.engines.selection import note_finish
from anabranch.frontends.unchanged_loop.catching_up import CatchUp
from anabranch.frontends.unchanged_loop.evidence.obstacles import Obstacle
from anabranch.frontends.unchanged_loop.membership.admission import Admitted
from anabranch.frontends.unchanged_loop.membership.course import Course
from anabranch.frontends.unchanged_loop.membership.pauses import Pauses
from anabranch.frontends.unchanged_loop.membership.tracked_job import TrackedLoop
from anabranch.frontends.unchanged_loop.states import TrackedBatch
from anabranch.frontends.unchanged_loop.tracking.failures import Interruptions
from anabranch.hook.brief import brief_run
from anabranch.hook.options import ask_to_start_again, note_about_files, note_lead, note_unfinished
from anabranch.hook.trackers.runs import script_runs
from anabranch.workers.common.notes import show

ASK_AGAIN_S = 3.0
MAX_FINAL_LAG = 8  # A worker still makes so many batches after the job has ended.
_LAST_POSITION_FACT = "last step"
_LAST_WEIGHTS_FACT = "checksum of the last weights"
_SAVES_FACT = "number of saves"
LEAD_FACTS = (_LAST_POSITION_FACT, _LAST_WEIGHTS_FACT, _SAVES_FACT)


class JobEnding:
    """Ends a worker's part in a job: `finish`, `leave`, `abandon` or `close` closes its session and `stack`.

    Attributes:
        is_open: Whether the worker is still in its job.
        has_other_weights_than_lead: Whether its script has finished with other weights than the lead worker's.
    """

    def __init__(
        self,
        admitted: Admitted,
        catch_up: CatchUp,
        pauses: Pauses,
        course: Course,
        follow_host: Callable[[], bool],
        stack: ExitStack,
    ) -> None:
        """`follow_host` moves the worker if its host is lost, and returns whether it has done so."""
        self.is_open = True
        self.has_other_weights_than_lead = False
        self._session = admitted.session
        self._link = admitted.link
        self._facts = admitted.facts
        self._may_start_in_lockstep = admitted.may_start_in_lockstep
        self._catch_up = catch_up
        self._pauses = pauses
        self._course = course
        self._follow_host = follow_host
        self._stack = stack
        self.interruptions = Interruptions(admitted.session.notice, stack)
        stack.enter_context(script_runs.shared_in(TrackedLoop(admitted)))

    @property
    def signal_name(self) -> str | None:
        return self.interruptions.signal_name

    def reason_to_leave(self, position: int) -> str:
        """Say why the script must not train on from this position, or return ""."""
        if self._link.status.stage == "training":
            return self._session.stopped or ""
        last = self._facts.known(_LAST_POSITION_FACT)
        if last is None or not 0 <= last - position <= MAX_FINAL_LAG:
            return _ended_elsewhere(last)
        return ""

    def finish(
        self,
        position: int,
        move_to: Callable[[int], None],
        *,
        has_seen_result: bool,
        is_at_repetition: bool,
        continues: bool,
        problem_of_files: str,
        saves: int,
    ) -> None:
        """Wait for the job's end, after the script has made its last step and its work is merged.

        `move_to` reports a later position, at which another worker has made the same steps. A script that
        `continues` goes on to another job, so only its own values can have ended this one early.
        `saves` counts the files that it has saved, or is 0 if it has begun from a checkpoint of the job.

        Raises:
            SystemExit: The job does not end here, or the script's files are not its result.
        """
        checksum = self._pauses.checksum()
        workers = 1 + len(self._link.status.others)
        doubt = self._await_end(move_to, checksum, saves, is_at_repetition=is_at_repetition)
        position = self._course.furthest_equal_position()
        problem = doubt or self._other_end(position, is_at_repetition=is_at_repetition)
        if self._may_start_in_lockstep and (continues or not self._had_other_weights) and self._course.is_outlasted():
            self._course.ask_to_start_again(Obstacle.OWN_COURSE)
        self.start_again_if_asked()
        if problem and self._session.stopped:
            self.leave(self._session.stopped, contribute=False)
        if problem:
            self.leave_other_course(problem, contribute=False)
        note_lead(is_lead=self._link.status.is_lead)
        problem_of_files = problem_of_files or self._problem_of_saves(saves)
        if problem_of_files and not skips_guards():
            show(f"{problem_of_files}. To accept such a checkpoint, set {SKIP_VARIABLE}=1")
            self.leave("its last checkpoint may be outdated, but the host has the final model", contribute=False)
        self.has_other_weights_than_lead = self._facts.known(_LAST_WEIGHTS_FACT) not in (None, checksum)
        self._catch_up.expected_workers = workers
        self._announce_end(position, has_seen_result=has_seen_result)
        self.close("done", contribute=False)
        note_finish()
        note_unfinished(is_unfinished=False)

    def _problem_of_saves(self, saves: int) -> str:
        """A spare's training loss stands still, so a script that saves whenever that falls leaves out some saves."""
        of_lead = self._facts.known(_SAVES_FACT) or 0
        if not self._catch_up.missed_batches or self._catch_up.has_gap or not 0 < saves < of_lead:
            return ""
        return (
            f"this worker was a spare, and its script has saved {count_text(saves, 'file')}, whereas the lead "
            f"worker's has saved {of_lead:,}. If it saves by its training loss, only the lead worker has the right "
            "checkpoint"
        )

    def _await_end(self, move_to: Callable[[int], None], checksum: int, saves: int, *, is_at_repetition: bool) -> str:
        """Wait until the job ends or passes this script. Return any doubt for which the lead worker must not end it.

        Any other worker waits for the lead worker, because it takes over if that one fails.
        """
        link = self._link
        course = self._course
        asked_at = -math.inf
        doubt = ""

        def is_decided() -> bool:
            nonlocal asked_at, doubt
            position = course.furthest_equal_position()
            move_to(position)
            if link.status.stage != "training" or course.reason_to_start_again() or course.is_outlasted():
                return True
            if not link.status.is_lead:
                return False
            script_runs.follow_lead()
            doubt = self._doubt(is_at_repetition=is_at_repetition)
            if not doubt and course.have_all_ended() and time.monotonic() - asked_at > ASK_AGAIN_S:
                self._facts.propose(_LAST_WEIGHTS_FACT, checksum)
                self._facts.propose(_SAVES_FACT, saves)
                self._facts.agree(_LAST_POSITION_FACT, position)
                link.ask_to_end()
                asked_at = time.monotonic()
            return bool(doubt)

        if not link.wait_without_training(is_decided) and self._follow_host():
            link.wait_without_training(is_decided)
        if not doubt:
            return ""
        show(
            f"{doubt}, so it may have stopped earlier than alone. If it has made all of its steps, its last "
            f"files are right. To accept such an end, set {SKIP_VARIABLE}=1"
        )
        return "it may have stopped too early"

    def _doubt(self, *, is_at_repetition: bool) -> str:
        if skips_guards():
            return ""
        if self._catch_up.may_have_stopped_early:
            return (
                "the script has ended just after this worker had caught up. Its evaluations of that time have shown "
                "no progress"
            )
        if is_at_repetition and self._course.has_misled_end:
            return "the script has ended at another step on each worker, whenever it got its last loss a second time"
        return ""

    @property
    def _had_other_weights(self) -> bool:
        """Whether the script has seen other weights than the job's at a pause, which may explain an early end."""
        return self._course.has_missed_earlier or self._link.is_resting or self._pauses.is_retraced

    def _other_end(self, position: int, *, is_at_repetition: bool) -> str:
        """Say why the job has not ended at this position, or return ""."""
        if self._link.status.stage == "training":
            is_misled = is_at_repetition and self._course.is_outlasted() and not self._had_other_weights
            if is_misled and not self._course.ask_to_start_again(Obstacle.OTHER_COURSE):
                self._course.note_misled_end()
            if self._course.is_outlasted():
                note_lead(is_lead=False)
            return f"this script has ended after {position:,} batches, and the job continues"
        last = self._facts.known(_LAST_POSITION_FACT)
        if last != position:
            return _ended_elsewhere(last)
        return ""

    def _announce_end(self, position: int, *, has_seen_result: bool) -> None:
        message = f"the job is finished at batch {position:,}"
        if not has_seen_result:
            message += ". The script has neither evaluated nor saved its model since its last step"
        if self.has_other_weights_than_lead:
            message += ". This script has then loaded other weights than the lead worker's, which count"
        if self._catch_up.has_gap:
            message += f". {self._catch_up.describe_gap()}"
            note_about_files(message)
        show(message)

    def leave_other_course(self, reason: str, *, contribute: bool) -> NoReturn:
        """The script has departed from the job. Only the user may decide to train that again."""
        if self._catch_up.has_passed_pauses and not self._link.status.others:
            message = (
                "the script has decided otherwise than the job after this worker came late, and no other worker "
                "trains. Launch it again with its own option for resuming. `anabranch export` has the latest weights"
            )
            show(message)
            note_about_files(message)
        self.leave(reason, contribute=contribute)

    def start_again_if_asked(self) -> None:
        """Raises `SystemExit` if a worker has found that repetitions have misled the script."""
        obstacle = self._course.reason_to_start_again()
        if obstacle is not None:
            if obstacle is not Obstacle.OTHER_COURSE:  # That may as well be an error of the script's own.
                brief_run.halt(obstacle=obstacle.value, remedy=obstacle.remedy)
            ask_to_start_again(obstacle.name, self._course.restarting_workers)
            self.leave(f"it {obstacle.value}, so all workers start it again without repetitions", contribute=False)

    def abandon(self, reason: str, batch: TrackedBatch | None, *, is_repeating: bool) -> None:
        """Leave after an error or a signal, and say how the current batch may have caused an error."""
        message = f"this worker leaves the job ({reason})"
        has_failed = not self.signal_name
        if has_failed and batch is not None and batch.size < batch.whole:
            message += (
                f". Its last batch had {batch.size:,} of the {batch.whole:,} examples that the script has alone"
            )
        elif has_failed and is_repeating:
            message += (
                ". It was passing through another worker's batch, for which its modules return recorded outputs. "
                "If the script cannot do that, use `anabranch.share`"
            )
        self.close(reason, contribute=False)
        show(message)

    def leave_as_asked(self) -> NoReturn:
        self.leave(self._session.stopped or "drained", contribute=True)

    def leave(self, reason: str, *, contribute: bool) -> NoReturn:
        if self._link.is_drained:
            show(LEAVES_AS_ASKED)
        else:
            show(f"this script ends without the job's result ({reason})")
        self.close(reason, contribute=contribute)
        raise SystemExit(UNFINISHED)

    def close(self, reason: str, *, contribute: bool) -> None:
        if self.is_open:
            self.is_open = False
            self._stack.close()
            self._session.close(reason, contribute=contribute, final_s=0)


def _ended_elsewhere(last: int | None) -> str:
    after = "" if last is None else f" after {last:,} batches"
    return f"the lead worker has ended the job{after}, and has its files"
