"""Records how truly a worker has caught up, and keeps whatever is false from counting.

A late worker passes through the missed steps. Where its script evaluates or saves, it gets the weights that the job
had there (`past/`). A pause for which nobody has them is *missed*. That leaves a *gap*, and so does any doubt about
the others. `launch --on` trusts the files of a worker with a gap less than earlier ones.
"""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

from anabranch._util.values import count_text, duration_text
from anabranch.hook import catch_up_files, marks
from anabranch.hook.file_layout import FileLayout
from anabranch.hook.options import LaunchOptions, launched, note_about_files
from anabranch.hook.trackers import hub_pushes, other_uploads
from anabranch.workers.common.notes import show

MAX_RESTED_SHARE = 0.5  # A moving average has forgotten a rest that ended within this share of the batches.
TRUSTED_EVALUATIONS = 3  # An early stop counts if so many true evaluations have followed the missed ones.
_IS_CATCHING_UP = "this worker is catching up, and the job has passed that point"


class CatchUp:
    """Records the batches, evaluations and saves that a late worker has missed, through all of its jobs.

    Attributes:
        missed_batches: The batches that it has passed as a spare.
        missed_pauses: The pauses that it has missed.
        has_passed_pauses: Whether it has come to any pause after the job had left it.
        expected_workers: The number of workers that should take part in its next job.
    """

    def __init__(self) -> None:
        options = launched() or LaunchOptions("")
        self.missed_batches = 0
        self.missed_pauses = 0
        self.has_passed_pauses = False
        self.expected_workers = options.starting
        self._rested_until = 0  # the last position at which its weights have stood still
        self._own_folder = options.own_folder
        self._false_weights: set[int] = set()  # the checksums of the missed pauses
        self._retraced_weights: set[int] = set()  # those of the other earlier ones
        self._has_chosen_otherwise = False
        self._doubt = ""
        self._are_files_true = True  # of those since `rejoin`
        self._behind_since: float | None = None
        self._has_announced = False
        self._missed_evaluations: set[int] = set()  # their positions, in the current job
        self._later_evaluations: set[int] = set()
        self._log = Path(f"{options.started}{catch_up_files.LOG_SUFFIX}") if options.started else None
        folders = [os.getcwd()]
        if options.own_folder and not options.first_folder:
            folders = FileLayout.read(options.own_folder).own_paths
        elif options.own_folder != options.first_folder:  # The launcher would rename the first worker's files.
            self._log = None
        self._files = catch_up_files.CatchUpFiles(self._log, *folders) if self._log else None

    @property
    def is_behind(self) -> bool:
        return self._behind_since is not None

    @property
    def has_gap(self) -> bool:
        return bool(self.missed_pauses or self._doubt)

    def describe_gap(self) -> str:
        """Explain why this worker's logs and best checkpoint may differ from the job's."""
        if self.missed_pauses:
            pauses = count_text(self.missed_pauses, "pause")
            return (
                f"While this worker caught up, it lacked the job's weights at {pauses}. "
                "Its logs of that time are not the job's, and any best checkpoint is only the best of the later ones"
            )
        return f"This worker's logs and best checkpoint from before it caught up may not be the job's: {self._doubt}"

    def note_arrival(self) -> None:
        """The worker is about to join its first job, or has fallen behind. It catches up until `note_level`."""
        if self._behind_since is None:
            self._behind_since = time.monotonic()
            self._mark(marks.CATCHING_UP)

    def retrace_pause(self, checksum: int) -> None:
        """The files that the script writes from now on are older than the job's, until `rejoin`."""
        self._retraced_weights.add(checksum)
        self._pass_pause()

    def miss_pause(self, checksum: int, *, is_new: bool) -> None:
        """All files that the script writes while the worker catches up are then stale."""
        self.missed_pauses += is_new
        self._false_weights.add(checksum)
        self._are_files_true = False
        self._mark(marks.MISSED_PAUSES)
        self._pass_pause()

    def _pass_pause(self) -> None:
        self.note_arrival()
        self.has_passed_pauses = True
        hub_pushes.reasons_to_skip.add(_IS_CATCHING_UP)
        other_uploads.begin()
        if self._files is not None:
            self._files.begin()

    def note_doubt(self, reason: str) -> None:
        self._doubt = self._doubt or reason
        self._mark(marks.MISSED_PAUSES)

    def distrust_choices(self) -> None:
        """Whichever earlier weights the script has kept as its best, the job's script may have kept others."""
        self._has_chosen_otherwise = True
        self._are_files_true = False

    def note_level(self, position: int) -> None:
        """Note that the script has caught up with the job, so that its files and pushes count again."""
        if self._behind_since is None:
            return
        if self.has_passed_pauses:
            self._announce_level(position, time.monotonic() - self._behind_since)
        self._behind_since = None
        hub_pushes.reasons_to_skip.discard(_IS_CATCHING_UP)
        other_uploads.end()
        if self._own_folder:
            marks.remove(self._own_folder, marks.CATCHING_UP)

    def _announce_level(self, position: int, seconds: float) -> None:
        if self._has_announced:  # A spare on a slow link may fall behind at every pause.
            return
        self._has_announced = True
        past = self.describe_gap() if self.has_gap else "Its script has seen the job's weights at each earlier pause"
        show(f"this worker has caught up at batch {position:,}, after {duration_text(seconds)}. {past}")

    def _mark(self, mark: str) -> None:
        if self._own_folder:
            marks.add(self._own_folder, mark)

    def begin_job(self) -> None:
        self._rested_until = 0
        self._missed_evaluations.clear()
        self._later_evaluations.clear()

    def note_evaluation(self, position: int, *, is_missed: bool) -> None:
        if is_missed:
            self._missed_evaluations.add(position)
            self._later_evaluations.clear()
        else:
            self._later_evaluations.add(position)

    @property
    def may_have_stopped_early(self) -> bool:
        """Whether the script's end may be due to its missed evaluations, which have shown no progress."""
        return len(self._missed_evaluations) > 1 and len(self._later_evaluations) < TRUSTED_EVALUATIONS

    def note_rest(self, position: int) -> None:
        self._rested_until = position

    def problem_of_rest(self, position: int) -> str:
        """Say why the files of a script that ends here may be wrong, or return ""."""
        if self._rested_until <= MAX_RESTED_SHARE * position:
            return ""
        return (
            f"this worker had old weights up to batch {self._rested_until:,}, as a spare without downloads. Whatever "
            "the script has computed from them, such as a moving average, is outdated"
        )

    def before_save(self, file: Any) -> None:
        if self._files is not None:
            self._files.before_write(file)

    def rejoin(self) -> None:
        """The worker has trained a step, or has paused with the others."""
        if self._files is not None:
            self._files.end(are_true=self._are_files_true)
        self._are_files_true = True

    def is_doubtful(self, checksum: int) -> bool:
        """Whether the script has seen these weights while it caught up, and may have kept other ones alone."""
        has_other_choices = self._has_chosen_otherwise or self.missed_pauses > 0
        return checksum in self._false_weights or (has_other_choices and checksum in self._retraced_weights)

    def settle_files(self, *, restores: bool) -> None:
        """Call this when the script has ended. A further program of the command may read its files."""
        if self._files is None or self._log is None or not self.has_passed_pauses:
            return
        self._files.end()
        message = catch_up_files.settle(self._log, restores=restores).describe()
        if message:
            show(message)
            note_about_files(message)
