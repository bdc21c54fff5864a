"""Follows the files that a loop writes with `torch.save`, and keeps a worker from loading one that it has missed.

The files themselves are never sent, because loading one may run code.
"""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import wraps
from pathlib import Path
from typing import Any

import torch

from anabranch.workers.common.notes import is_rank_0, show
from anabranch.workers.common.patching import replace
from anabranch.workers.job.worker import JobWorker
from anabranch.workers.loop.guards.refusal import refuse, script_line

log = logging.getLogger("anabranch.worker")

TAIL_BYTES = 2**16  # The end of an archive has the checksums of its parts.
MOST_FILES = 16  # that are followed between two records


class Files:
    """While the worker `is_late`, it passes a point of the job with the weights of a later one."""

    def __init__(
        self, worker: JobWorker, step: Callable[[], int], is_skippable: Callable[[], bool], stack: ExitStack
    ) -> None:
        self._worker, self._step, self._is_skippable = worker, step, is_skippable
        self._saved: dict[str, int] = {}  # the step of each file since the last record
        self._lacking: dict[str, int] = {}
        self._guards_loads = self._has_warned = self.is_late = False
        if is_rank_0():
            replace(stack, torch, "save", self._saving(torch.save))

    def _saving(self, original: Callable[..., None]) -> Callable[..., None]:
        process = os.getpid()  # A loader's processes may save too.

        @wraps(original)
        def save(obj: Any, f: Any, *args: Any, **named: Any) -> None:
            if not isinstance(f, str | os.PathLike) or os.getpid() != process:
                return original(obj, f, *args, **named)
            path, step = Path(f), self._step()
            if self.is_late and self._step_of(path) >= step:
                return show(f"{path} stays as the worker that trained step {step:,} has saved it")
            if not self.is_late:
                self._worker.note_checkpoint(step)
                self._warn_if_skippable(path, step)
            original(obj, f, *args, **named)
            if not self.is_late and (path.name in self._saved or len(self._saved) < MOST_FILES):
                self._saved[path.name] = step
                self._lacking.pop(path.name, None)
                self._worker.propose(_key(path), step)
            return None

        return save

    def _warn_if_skippable(self, path: Path, step: int) -> None:
        """This is no reason to stop, because a script may save by the clock."""
        if not self._has_warned and self._is_skippable():
            self._has_warned = True
            log.warning(
                "%s saves %s at step %d, which workers may skip, so later checkpoints may be missing or lack the "
                "final weights. If the script saves every N steps, pass every=N to share, and test job.step "
                "instead of a counter of your own",
                script_line(),
                path.name,
                step,
            )

    def _step_of(self, path: Path) -> int:
        """Return the step at which a worker of this job has saved the file's content, or -1."""
        step: int | None = self._worker.facts.known(_key(path)) if path.is_file() else None
        return -1 if step is None else step

    def take(self) -> list[tuple[str, int]]:
        saved, self._saved = self._saved, {}
        return list(saved.items())

    def missed(self, files: Iterable[tuple[str, int]]) -> None:
        self._lacking.update(files)
        if self._lacking and is_rank_0() and not self._guards_loads:
            self._guards_loads, torch.load = True, self._loading(torch.load)  # Scripts load after their loop.

    def _loading(self, original: Callable[..., Any]) -> Any:
        @wraps(original)
        def load(f: Any, *args: Any, **named: Any) -> Any:
            if isinstance(f, str | os.PathLike) and self._lacking:
                needed = self._lacking.get((path := Path(f)).name)
                if not path.exists() or (needed is not None and self._step_of(path) < needed):
                    refuse(
                        f"{script_line()} loads {path}, which is missing or outdated here: other workers saved "
                        f"{self._names()} while this one was absent. Take the file from them, save to a folder that "
                        "all workers share, or keep the best weights in a variable, which the job hands over"
                    )
            return original(f, *args, **named)

        return load

    def _names(self) -> str:
        return ", ".join(list(self._lacking)[-4:]) + " and earlier files" * (len(self._lacking) > 4)

    def announce(self) -> None:
        if self._lacking:
            show(f"other workers saved {self._names()} while this one was absent: take those files from them")


def _key(path: Path) -> str:
    try:
        with path.open("rb") as file:
            file.seek(max(0, path.stat().st_size - TAIL_BYTES))
            return f"file {hashlib.sha256(file.read(TAIL_BYTES)).hexdigest()[:16]}"
    except OSError:  # Another worker may have moved it already.
        return "unreadable file"
