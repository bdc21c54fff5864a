"""Follows the files that a loop writes with `torch.save`, and keeps a worker from loading one that it has missed.

The files themselves are never sent, because loading one may run code.
"""

from __future__ import annotations

import hashlib
import logging
import os
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import wraps
from pathlib import Path
from typing import Any

import torch

from anabranch.engines.job_worker.worker import JobWorker
from anabranch.engines.refusal import refuse
from anabranch.frontends.share_loop.guards.script_line import script_line
from anabranch.frontends.share_loop.state import stored
from anabranch.hook.options import note_about_files
from anabranch.identity.disclosure.references import References
from anabranch.workers.common.notes import is_rank_0, show
from anabranch.workers.common.patching import replace

log = logging.getLogger("anabranch.worker")

TAIL_BYTES = 2**16  # The end of an archive has the checksums of its parts.
MAX_FILES = 16  # that are followed between two records


class SavedFiles:
    """Tracks the files of a loop's `torch.save`, and keeps a worker from loading one that it has missed.

    While the worker `is_late`, it passes a point of the job with the weights of a later one.
    """

    def __init__(
        self,
        worker: JobWorker,
        references: References,
        step: Callable[[], int],
        is_skippable: Callable[[], bool],
        stack: ExitStack,
    ) -> None:
        self._worker = worker
        self._references = references
        self._step = step
        self._is_skippable = is_skippable
        # The step and the folder of each file, by its name. Both names are references.
        self._saved: dict[str, tuple[int, str]] = {}  # since the last record
        self._lacking: dict[str, tuple[int, str]] = {}
        self._folders: dict[str, set[str]] = defaultdict(set)  # in which this worker saves each name
        self._guards_loads = False
        self._has_warned = False
        self.is_late = False
        if is_rank_0():
            replace(stack, torch, "save", self._saving(torch.save))

    def _saving(self, original: Callable[..., None]) -> Callable[..., None]:
        """Wrap `torch.save` so that it notes each file, and keeps a late worker from replacing the job's."""
        process = os.getpid()  # A loader's processes may save too.

        @wraps(original)
        def save(obj: Any, f: Any, *args: Any, **named: Any) -> None:
            if not isinstance(f, str | os.PathLike) or os.getpid() != process:
                return original(obj, f, *args, **named)
            path = Path(f)
            step = self._step()
            name, folder = self._name_and_folder(path)
            self._folders[name].add(folder)
            if self.is_late and self._step_of(path) >= step:
                return show(f"{path} stays as the worker that trained step {step:,} has saved it")
            if not self.is_late:
                self._worker.note_checkpoint(step)
                self._warn_if_skippable(path, step)
            original(obj, f, *args, **named)
            if not self.is_late and (name in self._saved or len(self._saved) < MAX_FILES):
                self._saved[name] = step, folder
                self._lacking.pop(name, None)
                self._worker.propose(stored.file_key(_digest(path), self._references), step)
            return None

        return save

    def _name_and_folder(self, path: Path) -> tuple[str, str]:
        return self._references.of(path.name), self._references.of(path.absolute().parent.name)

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
        if not path.is_file():
            return -1
        return stored.step_of_file(self._worker.facts, _digest(path), self._references)

    def take(self) -> list[tuple[str, int, str]]:
        """Return and forget the files saved since the last record, each as its name, step and folder."""
        saved = self._saved
        self._saved = {}
        return [(name, *rest) for name, rest in saved.items()]

    def missed(self, files: Iterable[tuple[str, int, str]]) -> None:
        """Note the files of a record that this worker applies, and from then on check what `torch.load` reads."""
        for name, step, folder in files:
            self._lacking[name] = step, folder
        if self._lacking and is_rank_0() and not self._guards_loads:
            self._guards_loads = True
            torch.load = self._loading(torch.load)  # This is never undone, because scripts load after their loop.

    def _loading(self, original: Callable[..., Any]) -> Any:
        @wraps(original)
        def load(f: Any, *args: Any, **named: Any) -> Any:
            if isinstance(f, str | os.PathLike) and self._is_outdated(Path(f)):
                path = Path(f)
                refuse(
                    f"{script_line()} loads {path}, which is missing or outdated here: other workers saved "
                    f"{path.name} while this one was absent. Take the file from them, save to a folder that all "
                    "workers share, or keep the best weights in a variable, which the job hands over"
                )
            return original(f, *args, **named)

        return load

    def _is_outdated(self, path: Path) -> bool:
        """Machines may name their output folders differently, but not one that the script spells out."""
        name, folder = self._name_and_folder(path)
        if name not in self._lacking:
            return False
        step, theirs = self._lacking[name]
        own = self._folders[name]
        if own:
            is_elsewhere = folder not in own
        else:
            is_elsewhere = bool(theirs and self._references.shown(folder))
        return (folder == theirs or not is_elsewhere) and self._step_of(path) < step

    def announce(self) -> None:
        """Tell the user which files other workers have saved in this one's absence."""
        if self._lacking:
            names = [name for name in map(self._references.shown, self._lacking) if name][-4:]
            if not names:
                names.append("files")
            elif len(names) < len(self._lacking):
                names.append("further files")
            files = ", ".join(names)
            message = f"other workers saved {files} while this one was absent: take those files from them"
            show(message)
            note_about_files(message)


def _digest(path: Path) -> str:
    try:
        with path.open("rb") as file:
            file.seek(max(0, path.stat().st_size - TAIL_BYTES))
            return hashlib.sha256(file.read(TAIL_BYTES)).hexdigest()[:16]
    except OSError:  # Another worker may have moved it already.
        return "unreadable"
