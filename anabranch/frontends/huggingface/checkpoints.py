"""The `Trainer`'s checkpoints in a shared job, also where several workers have one `output_dir`.

A lock file lets one worker at a time write, rotate or resume from the folder's checkpoints. The first worker that
reaches a step saves it, and the others go on training. At the end, the best checkpoint holds the run's best weights.
"""

from __future__ import annotations

import logging
import re
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakSet

from filelock import BaseFileLock, FileLock, SoftFileLock, Timeout

from anabranch._util.system import locks
from anabranch.engines.history import own_folder
from anabranch.engines.job_worker.result import LOST_WITH_HOST
from anabranch.engines.job_worker.worker import JobWorker
from anabranch.errors import CheckpointError
from anabranch.hook import marks
from anabranch.workers.common.notes import is_rank_0, show
from anabranch.workers.common.patching import wrap, wrap_class

log = logging.getLogger("anabranch.worker")

LOCK = "_anabranch.lock"  # `push_to_hub` leaves out names that begin with an underscore.
WAIT_S = 600.0  # for another worker's save
_COMPLETE = "trainer_state.json"  # the last file of a checkpoint


_sharing: WeakSet[Any] = WeakSet()  # the Trainers that have shared a job


@contextmanager
def _locked(folder: Path, *, waits: bool = True) -> Iterator[bool]:
    """Hold the folder's lock on rank 0. Yields False if another worker has it, and this one never `waits`."""
    lock = _lock_of(folder) if is_rank_0() else FileLock(folder / LOCK)
    try:
        if is_rank_0():
            lock.acquire(WAIT_S if waits else 0)
    except Timeout:
        if waits:
            log.warning("another worker has been writing to %s for %.0f s: continuing without it", folder, WAIT_S)
    try:
        yield lock.is_locked or waits
    finally:
        lock.release()


def _lock_of(folder: Path) -> BaseFileLock:
    """Where the file system has no locks, a file exists for as long as a worker writes."""
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / LOCK).open("a") as file:
        if locks.take(file.fileno()) is not None:
            return FileLock(folder / LOCK)
    marker = folder / f"{LOCK}.held"
    with suppress(FileNotFoundError):
        if time.time() - marker.stat().st_mtime > WAIT_S:  # Its worker was killed.
            marker.unlink()
    return SoftFileLock(marker)


def save_in_turn(trainer: Any) -> None:
    """Let the script's own `save_model` take the lock too, since all workers reach it at the same time."""
    from transformers.trainer import Trainer

    _sharing.add(trainer)
    wrap_class(Trainer, "save_model", _save_model)


def _save_model(save: partial[None], trainer: Any) -> None:
    is_after_job = trainer in _sharing and not trainer.is_in_train and not save.keywords.get("_internal_call")
    with _locked(Path(trainer.args.output_dir)) if is_after_job else nullcontext():
        save()


def resuming(train: partial[Any], trainer: Any, stack: ExitStack) -> partial[Any]:
    """Keep other workers from writing or deleting the checkpoint that `train` resumes from, until `stack` closes."""
    folder = Path(trainer.args.output_dir)
    positional = train.args[1] if len(train.args) > 1 else None
    checkpoint = train.keywords.get("resume_from_checkpoint", positional)
    if not checkpoint:
        return train
    if (folder / LOCK).exists():
        stack.enter_context(_locked(folder))
    trainer.accelerator.wait_for_everyone()
    is_ours = not isinstance(checkpoint, bool) and Path(checkpoint).resolve().parent == folder.resolve()
    if is_ours and (folder / LOCK).exists() and _complete_checkpoints(folder) and not Path(checkpoint).exists():
        show(f"another worker has replaced {checkpoint}, so this script resumes from the newest checkpoint")
        if "resume_from_checkpoint" in train.keywords:
            return partial(train, resume_from_checkpoint=True)
        return partial(train.func, train.args[0], True, *train.args[2:], **train.keywords)
    return train


def _complete_checkpoints(folder: Path) -> dict[int, int]:
    """Return the time at which each complete checkpoint was written, by step."""
    found = {}
    for file in folder.glob(f"checkpoint-*/{_COMPLETE}"):
        step = re.fullmatch(r"checkpoint-(\d+)", file.parent.name)
        if step:
            try:
                found[int(step[1])] = file.stat().st_mtime_ns
            except FileNotFoundError:  # Another worker is deleting it.
                continue
    return found


class TrainerCheckpoints:
    """Coordinates the workers' checkpoints, by patching the Trainer's `_save_checkpoint` until `stack` closes.

    `SharedLoop` calls `hide_best` when the training is about to stop, and `settle_best` once the job is finished.
    """

    def __init__(self, trainer: Any, worker: JobWorker, step: Callable[[], int], stack: ExitStack) -> None:
        self._trainer = trainer
        self._worker = worker
        self._step = step
        self._folder = Path(trainer.args.output_dir)
        # Earlier runs' checkpoints are overwritten, as they are alone.
        self._before = _complete_checkpoints(self._folder)
        self._due_steps: list[int] = []  # at which the script saves alone
        self.has_trained = False  # since the last checkpoint
        self.has_saved = False  # the last checkpoint
        state = trainer.state
        best = re.search(r"checkpoint-(\d+)$", state.best_model_checkpoint or "")
        # The step of the best checkpoint, whoever has saved it. The Trainer forgets a folder that this machine lacks.
        self._best_step: int | None = int(best[1]) if best else state.best_global_step
        self._resumed = {self._best_step: state.best_model_checkpoint} if best else {}
        worker.result.uses_best = bool(trainer.args.metric_for_best_model)
        wrap(stack, trainer, "_save_checkpoint", self._pass_save)

    def _pass_save(self, original: Callable[..., None], *args: Any, **named: Any) -> None:
        state = self._trainer.state
        self._due_steps.append(state.global_step)
        if state.best_global_step == state.global_step:
            self._best_step = state.global_step
        self._save(original, *args, **named)
        self._worker.result.has_saved_best = self._best_step in (None, *self._resumed) or self._has_saved_best()

    def _has_saved_best(self) -> bool:
        """Whether any start of this worker has done so. An earlier run may have left a folder of that name."""
        written_ns = _complete_checkpoints(self._folder).get(self._best_step or 0, 0)
        return written_ns / 1e9 >= marks.first_joined_at(own_folder()) if own_folder() else False

    def _load_own_best(self) -> bool:
        has_saved = self._worker.on_rank_0(self._has_saved_best)
        if has_saved:
            self._trainer._load_best_model()
        return has_saved

    def _save(self, original: Callable[..., None], *args: Any, **named: Any) -> None:
        """Write the Trainer's checkpoint, unless this worker has nothing new or another one has written it."""
        state = self._trainer.state
        worker = self._worker
        self.has_saved = False
        is_due = self.has_trained or worker.finished
        self.has_trained = False
        if not is_due:  # A worker that catches up would save the same weights under many steps.
            return
        with worker.paused(), _locked(self._folder, waits=worker.finished) as is_held:
            self.has_saved = worker.on_rank_0(lambda: is_held and not self._was_saved_by_another(state.global_step))
            # The Trainer protects this checkpoint when it deletes old ones.
            state.best_model_checkpoint = self._best_folder()
            if self.has_saved:
                worker.note_checkpoint(self._step())
                original(*args, **named)

    def _was_saved_by_another(self, step: int) -> bool:
        written = _complete_checkpoints(self._folder).items()
        return any(saved_step >= step and self._before.get(saved_step) != at for saved_step, at in written)

    def _best_folder(self) -> str | None:
        if self._best_step is None:
            return None
        return self._resumed.get(self._best_step) or str(self._folder / f"checkpoint-{self._best_step}")

    def hide_best(self) -> None:
        """Keep the Trainer from loading the best checkpoint and deleting the others, which `settle_best` does."""
        self._trainer.state.best_model_checkpoint = None

    def settle_best(self, has_missed_some: bool) -> None:
        """Write the run's best weights into the best checkpoint, and keep them with `load_best_model_at_end`."""
        trainer = self._trainer
        worker = self._worker
        loads_best = self._trainer.args.load_best_model_at_end
        if self._best_step is None and not (loads_best and has_missed_some):
            return
        folder = self._best_folder()
        trainer.state.best_model_checkpoint = folder
        is_last = self._best_step == trainer.state.global_step == worker.total_steps
        if self._best_step is not None and self._best_step <= min(worker.first_step, worker.script.start):
            missing = "it was saved before the job began"
        elif is_last:
            missing = ""
        else:
            missing = worker.result.load_best(worker.to_job_step(self._best_step or -1), self._load_own_best)
        if folder is not None:
            with _locked(self._folder):
                self._settle_files(folder, missing)
        if missing and loads_best and folder is None:
            raise CheckpointError(f"load_best_model_at_end: the best checkpoint cannot be loaded ({missing})")
        if not missing and loads_best:
            show("the model has the weights of the run's best checkpoint")
        elif not missing and not is_last:
            worker.result.load_final()

    def _settle_files(self, folder: str, missing: str) -> None:
        """Write the job's best model to `folder`. If that is `missing`, fall back on this worker's own."""
        trainer = self._trainer
        args = self._trainer.args
        if not missing:
            trainer.save_model(folder, _internal_call=True)
        elif missing != LOST_WITH_HOST and self._worker.on_rank_0(Path(folder).is_dir):
            log.warning("the run has no best checkpoint to give (%s), so this worker uses its own", missing)
            if args.load_best_model_at_end:
                trainer._load_best_model()
        elif not args.load_best_model_at_end:
            log.warning("the best checkpoint is neither in %s nor available from the run (%s)", folder, missing)
            trainer.state.best_model_checkpoint = None
            return
        else:
            raise CheckpointError(
                f"the best checkpoint is neither in {folder} nor available from the run ({missing})"
            )
        if args.should_save and args.save_total_limit == 1:
            for step in _complete_checkpoints(self._folder).keys() - {self._best_step}:
                self._discard(step)

    def _discard(self, step: int) -> None:
        marks.note_discarded(str(self._folder / f"checkpoint-{step}"))
        shutil.rmtree(self._folder / f"checkpoint-{step}", ignore_errors=True)

    def discard_surplus(self) -> None:
        """Apply `save_total_limit` to the job's checkpoints, of which this worker may have saved only some."""
        args = self._trainer.args
        if not args.save_total_limit or not args.should_save:
            return
        kept = sorted(set(self._due_steps))[-args.save_total_limit :]
        if self._trainer.state.best_model_checkpoint and self._best_step not in kept:
            kept = kept[1:]
        for step in set(self._due_steps) - {*kept, self._best_step, self._trainer.state.global_step}:
            self._discard(step)
