"""Keeps what a script does while its worker catches up from counting.

A late worker passes through the missed steps with the current model. That is harmless unless the script evaluates or
saves meanwhile, since it then sees later weights than it would alone. Such a pause is *missed*.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from anabranch.launch.hook import catch_up_files, marks
from anabranch.launch.hook.file_layout import FileLayout
from anabranch.launch.hook.options import LaunchOptions, launched, note_about_files
from anabranch.workers.common.notes import show

MAX_RESTED_SHARE = 0.5  # A moving average has forgotten a rest that ended within this share of the batches.
TRUSTED_EVALUATIONS = 3  # An early stop counts if so many true evaluations have followed the missed ones.


class CatchUp:
    """One process's record, which lasts through all of its jobs.

    Attributes:
        missed_batches: The batches that it has passed as a spare.
        missed_pauses: The pauses that it has missed.
        expected_workers: The number of workers that should take part in its next job.
    """

    def __init__(self) -> None:
        options = launched() or LaunchOptions("")
        self.missed_batches = 0
        self.missed_pauses = 0
        self.expected_workers = options.starting
        self._rested_until = 0  # the last position at which its weights have stood still
        self._own_folder = options.own_folder
        self._shown_weights: set[int] = set()  # the checksums of the missed pauses
        self._missed_evaluations: set[int] = set()  # their positions, in the current job
        self._later_evaluations: set[int] = set()
        self._log = Path(f"{options.started}{catch_up_files.LOG_SUFFIX}") if options.started else None
        folders = [os.getcwd()]
        if options.own_folder and not options.first_folder:
            folders = FileLayout.read(options.own_folder).own_paths
        elif options.own_folder != options.first_folder:  # The launcher would rename the first worker's files.
            self._log = None
        self._files = catch_up_files.CatchUpFiles(self._log, *folders) if self._log else None

    def miss_pause(self, checksum: int) -> None:
        """The files that the script writes are stale from now on, until `end_gap`."""
        self.missed_pauses += 1
        self._shown_weights.add(checksum)
        if self._own_folder:
            marks.add(self._own_folder, marks.MISSED_PAUSES)
        if self._files is not None:
            self._files.begin()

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

    def end_gap(self) -> None:
        """The worker has trained a step, or has paused with the others."""
        if self._files is not None:
            self._files.end()

    def has_shown(self, checksum: int) -> bool:
        """Whether the script has seen these weights in a missed pause."""
        return checksum in self._shown_weights

    def settle_files(self, *, restores: bool) -> None:
        """Call this when the script has ended. A further program of the command may read its files."""
        self.end_gap()
        if self._log is None or not self.missed_pauses:
            return
        message = catch_up_files.settle(self._log, restores=restores).describe()
        if message:
            show(message)
            note_about_files(message)
