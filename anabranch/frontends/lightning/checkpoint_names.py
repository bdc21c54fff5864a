"""Lets a restarted Lightning script write its checkpoints under the names that its first start has chosen.

`ModelCheckpoint` takes an existing `best.ckpt` for an earlier run's, and writes `best-v1.ckpt`. A script that then
loads `best.ckpt` would get the weights from before its restart. So each worker lists the job's checkpoints in a file,
and those are not in the way when a name is chosen.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from anabranch.engines.job_worker.worker import JobWorker
from anabranch.hook import marks
from anabranch.hook.options import launched
from anabranch.workers.common.notes import is_rank_0
from anabranch.workers.common.patching import wrap


class CheckpointNames:
    """Lets a restarted Lightning script reuse the file names of one `ModelCheckpoint`, until `stack` closes.

    Call `finish` at the job's end.

    Attributes:
        steps: By its path, the step whose checkpoint any start of this worker has written, or -1 if that is unknown.
    """

    def __init__(self, saver: Any, number: int, worker: JobWorker, stack: ExitStack) -> None:
        """`number` is the callback's place among those of its kind."""
        self._saver = saver
        options = launched()
        self._own_folder = options.own_folder if options is not None else ""
        folder = self._own_folder or str(saver.dirpath)
        job_id = worker.job_id()
        self._list = None if "://" in folder else Path(folder, f".anabranch-{job_id:x}-{number}")
        self._earlier = worker.on_rank_0(self._read)
        self.steps = dict(self._earlier)
        self._chosen: set[str] = set()  # by this start
        wrap(stack, saver, "_get_metric_interpolated_filepath_name", self._choosing)
        wrap(stack, saver, "_save_last_checkpoint", self._choosing)
        wrap(stack, saver, "_save_checkpoint", self._save)
        wrap(stack, saver, "_link_checkpoint", self._save)
        wrap(stack, saver, "_remove_checkpoint", _remove)

    def is_from_earlier_start(self, path: str) -> bool:
        return path in self._earlier

    def _choosing(self, original: Callable[..., Any], *args: Any, **named: Any) -> Any:
        with ExitStack() as stack:
            wrap(stack, self._saver, "file_exists", self._is_taken)
            return original(*args, **named)

    def _is_taken(self, file_exists: Callable[..., bool], path: str, trainer: Any) -> bool:
        is_unclaimed = path in self._earlier and path not in self._chosen and path not in self._saver.best_k_models
        return not is_unclaimed and file_exists(path, trainer)

    def _save(self, original: Callable[..., None], *args: Any, **named: Any) -> None:
        """The name is listed first, so that a kill cannot leave a checkpoint that the list lacks."""
        path = str(named.get("filepath") or args[-1])
        if path not in self._chosen:
            self.note_step(path, self.steps.get(path, -1))
        self._chosen.add(path)
        original(*args, **named)

    def note_step(self, path: str, step: int) -> None:
        """Record the step at which a checkpoint is written, also on disk for the script's next start."""
        self.steps[path] = step
        if self._list is not None and is_rank_0():
            with suppress(OSError):  # The checkpoint gets its own error, unless a plugin stores it elsewhere.
                self._list.parent.mkdir(parents=True, exist_ok=True)
                with self._list.open("a", encoding="ascii") as file:
                    file.write(f"\n{json.dumps({path: step})}")

    def _read(self) -> dict[str, int]:
        steps: dict[str, int] = {}
        with suppress(OSError):
            for line in [] if self._list is None else self._list.read_bytes().splitlines():
                with suppress(ValueError):  # It is empty, or was cut short.
                    steps |= json.loads(line)
        return steps

    def finish(self) -> None:
        """Leave no file of ours among the user's."""
        if self._list is not None and not self._own_folder and is_rank_0():
            with suppress(OSError):
                self._list.unlink()


def _remove(original: Callable[..., None], trainer: Any, filepath: str) -> None:
    """Another worker may have saved this checkpoint, and have sent it home."""
    marks.note_discarded(filepath)
    original(trainer, filepath)
