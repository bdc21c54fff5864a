"""Follows how a script of `launch --on` saves, so that a checkpoint comes home whole or not at all.

A *save* is all that the script writes between two optimizer steps. The tracker adds those steps to the timeline, and
keeps the mark `SAVING` for as long as the script's earlier saves show that this one lacks a file. This module runs at
the start of Python, so it needs only the standard library.
"""

from __future__ import annotations

import math
import os
import re
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import ModuleType
from typing import Any
from weakref import WeakSet

from anabranch.hook import marks, timeline
from anabranch.hook.machine_paths import is_log, is_weights

STEP_INTERVAL_S = 0.5  # Leaving a step out of the timeline only joins two saves.
BACKGROUND_PAUSE_S = 2.0  # that a saving thread may make between two files
COMPANION_S = 1.0  # A file without weights belongs to the checkpoint in its folder if it follows within this time.
MAX_EVENTS = 2000  # for one series of files, since a script may dump tensors in every step
MAX_SERIES = 2000

#: A file's part in a save: its name without numbers, and how many of that series the save has written.
_Role = tuple[str, int]


class SaveTracker:
    """Follows a script's file writes and optimizer steps, to mark a checkpoint that is still incomplete."""

    def __init__(self, own_folder: str) -> None:
        self._own_folder = own_folder
        self._process = os.getpid() if os.environ.get("RANK", "0") == "0" else None
        self._training_thread: int | None = None
        self._step_noted_at = -math.inf
        self._events: Counter[str] = Counter()  # by series
        self._appended: set[str] = set()
        self._followed: set[_Role] = set()  # A further file has come after these.
        self._final: set[_Role] = set()  # These have ended a save.
        self._is_marked = False

        # These describe the current save.
        self._counts: Counter[str] = Counter()
        self._role: _Role | None = None
        self._folder = ""
        self._written_at = -math.inf
        self._writing_threads: list[int] = []
        self._background_files: WeakSet[Any] = WeakSet()
        self._background_until = -math.inf

    def watch_steps(self, optimizers: ModuleType) -> None:
        """`optimizers` is the module `torch.optim.optimizer`."""

        def after_step(*_: object) -> None:
            if not sys.modules["torch"].compiler.is_compiling():
                self.note_step()

        optimizers.register_optimizer_step_post_hook(after_step)

    def note_step(self) -> None:
        """Record an optimizer step, which ends the current save unless the script is still writing."""
        now = time.monotonic()
        if self._role is None and now - self._step_noted_at < STEP_INTERVAL_S:
            return
        self._training_thread = threading.get_ident()
        if self._is_writing():
            self._background_until = now + BACKGROUND_PAUSE_S
        if now < self._background_until or self._process is None:
            return
        if self._role is not None and len(self._final) < MAX_SERIES:
            self._final.add(self._role)
        self._role = None
        self._counts.clear()
        self._mark(is_saving=False)
        self._step_noted_at = now
        timeline.add_step(self._own_folder)

    def _is_writing(self) -> bool:
        with suppress(RuntimeError):  # Another thread is adding a file.
            return bool(self._writing_threads) or any(not file.closed for file in self._background_files)
        return True

    @contextmanager
    def writing(self, name: str, path: str, *, is_by_saver: bool = False) -> Iterator[None]:
        """Surround a call that begins, writes or replaces a file."""
        has_weights = is_by_saver or is_weights(name)
        is_companion = os.path.dirname(name) == self._folder and time.monotonic() - self._written_at < COMPANION_S
        if os.getpid() != self._process or not (has_weights or (self._role and is_companion)):
            yield
            return
        series = re.sub(r"\d+", "0", name)
        if has_weights and self._events[series] < MAX_EVENTS and len(self._events) < MAX_SERIES:
            self._events[series] += 1
            timeline.add(self._own_folder, timeline.OVERWROTE if os.path.lexists(path) else timeline.CREATED, name)
        if self._role is not None and len(self._followed) < MAX_SERIES:
            self._followed.add(self._role)
        self._counts[series] += 1
        self._role = (series, self._counts[series])
        self._mark(is_saving=True)
        self._writing_threads.append(threading.get_ident())
        try:
            yield
        finally:
            self._writing_threads.remove(threading.get_ident())
        self._note_written(name)

    def _note_written(self, name: str) -> None:
        self._folder = os.path.dirname(name)
        self._written_at = time.monotonic()
        if self._is_in_background():
            self._background_until = self._written_at + BACKGROUND_PAUSE_S
        is_on_ctrl_c = isinstance(sys.exc_info()[1], KeyboardInterrupt)  # Such a save may be shorter than the others.
        lacks_a_file = self._role in self._followed and self._role not in self._final and not is_on_ctrl_c
        self._mark(is_saving=lacks_a_file or bool(self._writing_threads))

    def note_opened(self, name: str, file: Any) -> None:
        """A thread may write a checkpoint while the training goes on. A log from before the training will grow."""
        if self._training_thread is None and is_log(name):
            self.note_append(name)
        if is_weights(name) and self._is_in_background() and hasattr(file, "closed"):
            self._background_files.add(file)

    def note_append(self, name: str) -> None:
        if name not in self._appended and len(self._appended) < MAX_SERIES:
            self._appended.add(name)
            timeline.add(self._own_folder, timeline.APPENDED, name)

    def _is_in_background(self) -> bool:
        return self._training_thread not in (None, threading.get_ident())

    def _mark(self, *, is_saving: bool) -> None:
        if is_saving != self._is_marked:
            self._is_marked = is_saving
            change = marks.add if is_saving else marks.remove
            change(self._own_folder, marks.SAVING)
