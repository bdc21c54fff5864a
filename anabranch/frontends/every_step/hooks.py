"""Follows a script from its import of torch, and begins a job whenever an optimizer trains a model from a loader.

Most scripts have one job. The next begins if the script takes another optimizer, unfreezes layers or loads weights.
This module is imported while the script's libraries still are, so it imports the worker only when training begins.
"""

from __future__ import annotations

import concurrent.futures.thread  # noqa: F401 (see `_UnchangedLoop.attach`)
import os
import secrets
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cache
from typing import TYPE_CHECKING, Any

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from anabranch.errors import AnabranchError, UsageError
from anabranch.frontends.every_step.backward import outside_graphs, watch_backward
from anabranch.frontends.every_step.batches import BatchTracker
from anabranch.frontends.every_step.failures import ScriptFailures
from anabranch.frontends.every_step.loaders import LoaderPass, SlicedBatch, watch_loaders
from anabranch.frontends.every_step.registry import Registry
from anabranch.frontends.every_step.tools import known_loss
from anabranch.launch.hook import trainers
from anabranch.launch.hook.options import launched, note_unfinished
from anabranch.workers.common.notes import show

if TYPE_CHECKING:
    from anabranch.frontends.every_step.worker import SliceWorker

MAX_PROBE_STEPS = 20  # that a script may make without a loader before its first job, as to compile its model
SHORT_JOB_STEPS = 3
MAX_SHORT_JOBS = 3  # in a row
NO_LOADER = (
    "the script's steps do not take their batches from a DataLoader over a dataset with indices, so --loss cannot "
    "divide them, and further machines cannot finish it sooner. `anabranch.share` also divides streams and "
    "functions that draw batches (docs/training-loop.md)"
)


@cache
def install() -> None:
    options = launched()
    _UnchangedLoop(options.loss if options else "").attach()


class _UnchangedLoop:
    """Passes the script's actions on to the `SliceWorker` of the current job. It is the loaders' observer."""

    def __init__(self, declared_loss: str) -> None:
        self._declared_loss = declared_loss
        self._stack = ExitStack()
        self._registry = Registry(self._stack)
        self._failures = ScriptFailures(self._stack)
        self._batches = BatchTracker()
        self._worker: SliceWorker | None = None
        self._is_active = True
        self._has_joined = False
        self._is_unknown = False  # A tool was imported, but nothing says what this script's loss is.
        self._probe_steps = 0
        self._short_jobs = 0
        self._failure: BaseException | None = None

    def attach(self) -> None:
        watch_loaders(self, self._stack)
        watch_backward(self._before_backward, self._stack)
        register_optimizer_step_pre_hook(outside_graphs(self._before_step))
        os.register_at_fork(after_in_child=self._after_fork)
        # An `atexit` function would come after the thread pools have shut down, which the session needs. These
        # functions run in reverse order, and the pools' was registered by the import above.
        threading._register_atexit(self._at_exit)  # type: ignore[attr-defined]

    def _after_fork(self) -> None:
        if self._worker is not None:  # A loader's process has inherited the job.
            self._worker.is_open = False
            self._worker = None
            self._is_active = False

    @property
    def _is_left_alone(self) -> bool:
        """Whether the script trains alone, or through another front end."""
        return not self._has_joined and (self._is_unknown or trainers.is_this_process_listed())

    def _current(self) -> SliceWorker | None:
        """Return the worker, if this is the thread that trains."""
        worker = self._worker
        if worker is not None and worker.is_open and self._is_active and threading.current_thread() is worker.thread:
            return worker
        return None

    @contextmanager
    def _handling(self) -> Iterator[None]:
        """Keep Anabranch's own steps and batches unseen, and a failure lasting, since the script may catch it."""
        self._is_active = False
        try:
            yield
        except (AnabranchError, SystemExit) as failure:
            self._failure = failure
            raise
        finally:
            self._is_active = True

    # --- loaders ------------------------------------------------------------------------------------------

    def ordering(self) -> AbstractContextManager[None]:
        worker = self._current()
        if worker is None:
            return nullcontext()
        return worker.draws.in_common()

    def begin_pass(self, source: LoaderPass, seed: int) -> int:
        """Each worker draws its own augmentations, but a loader that prepares or evaluates data keeps its seed."""
        worker = self._current()
        if worker is None:
            is_watching = self._is_active and not self._is_left_alone
            may_last_until_training = source.is_lasting or self._registry.has_optimizers
            may_train = is_watching and may_last_until_training and torch.is_grad_enabled()
        else:
            with self._handling():
                worker.check_skipped_slices()
            may_train = worker.may_train_now()
        if may_train:
            return secrets.randbits(62)
        return seed

    def choose(self, source: LoaderPass, indices: Any) -> tuple[Any, SlicedBatch]:
        if not source.has_indices or not hasattr(indices, "__getitem__"):
            return indices, SlicedBatch(1, 1)
        worker = self._worker
        if worker is None or not worker.is_open:
            return indices, SlicedBatch(len(indices), len(indices))
        return worker.choose(source, indices)

    def before_batch(self, source: LoaderPass) -> None:
        worker = self._current()
        if worker is not None:
            with self._handling():
                worker.before_batch(source)

    def after_batch(self, source: LoaderPass, batch: SlicedBatch | None) -> None:
        if self._is_active or self._worker is not None:
            self._batches.receive(source, batch)
        worker = self._current()
        if worker is not None and batch is None:
            worker.after_pass(source)

    # --- steps --------------------------------------------------------------------------------------------

    def _before_backward(self, loss: torch.Tensor) -> float:
        """A slice's sum is scaled up to the whole batch's, since the workers' updates are averaged."""
        if not self._is_active:
            return 1.0
        is_first = self._batches.use()
        worker = self._current()
        batch = self._batches.batch
        if worker is None or batch is None:
            return 1.0
        with self._handling():
            worker.before_backward(loss, is_first=is_first)
        if worker.loss == "sum":
            return batch.whole / batch.size
        return 1.0

    def _before_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if not self._is_active:
            return
        if self._is_left_alone:
            self._is_active = False
            self._batches = BatchTracker()
            if self._declared_loss:
                show("--loss has no effect, because the script has joined through a trainer, `share` or `join`")
            return
        if self._failure is not None:
            raise self._failure
        if self._worker is not None and self._worker.optimizers.is_stepping:  # One optimizer's step calls another's.
            return
        self._failures.note_step()
        with self._handling():
            if self._needs_a_job(optimizer):
                self._finish_job()
                self._begin_job(optimizer)

    def _needs_a_job(self, optimizer: torch.optim.Optimizer) -> bool:
        worker = self._worker
        if worker is None or not worker.optimizers.knows(optimizer):
            return self._registry.is_for_a_model(optimizer)
        worker.before_step(optimizer)
        return worker.must_restart

    def _after_step(self, *_: object) -> None:
        worker = self._current()
        if worker is not None and not worker.optimizers.is_stepping:
            with self._handling():
                worker.after_step()

    # --- jobs ---------------------------------------------------------------------------------------------

    def _begin_job(self, optimizer: torch.optim.Optimizer) -> None:
        source = self._batches.source
        batch = self._batches.batch
        if source is None or batch is None or not source.has_indices or not self._batches.step_batches:
            self._batches.end_step()
            self._note_step_without_loader()
            return
        trained = self._registry.find(optimizer)
        loss = self._declared_loss or known_loss(trained.model, source.dataset)
        if not loss:  # `launch/hook/unjoined.py` tells the user.
            self._is_unknown = True
            return
        from anabranch.frontends.every_step.admission import admit
        from anabranch.frontends.every_step.worker import SliceWorker

        self._has_joined = True
        admitted = admit(trained, source, source.batch_size or batch.whole, loss, self._batches.position)
        self._worker = SliceWorker(admitted, trained, self._batches, loss, outside_graphs(self._after_step))
        self._worker.before_step(optimizer)

    def _note_step_without_loader(self) -> None:
        """After a job, such steps may calibrate its model. Every worker then makes them by itself."""
        if self._has_joined or not self._declared_loss:
            return
        self._probe_steps += 1
        if self._probe_steps == 1:
            show(f"{NO_LOADER}. Unless its training is still to come, it is stopped after {MAX_PROBE_STEPS} steps")
        elif self._probe_steps > MAX_PROBE_STEPS:
            note_unfinished(is_unfinished=True)
            raise UsageError(NO_LOADER)

    def _finish_job(self) -> None:
        """The worker is dropped, or it would keep the job's optimizers alive, and with them its model."""
        worker = self._worker
        if worker is None:
            return
        self._short_jobs = self._short_jobs + 1 if worker.steps < SHORT_JOB_STEPS else 0
        if self._short_jobs >= MAX_SHORT_JOBS:
            raise UsageError(
                "the script keeps making new optimizers or loading other weights, as in meta-learning. Each of these "
                "begins a new job, so several workers cannot train it"
            )
        worker.finish(continues=True)
        self._worker = None

    def _at_exit(self) -> None:
        """An exception here would not change the exit status, so `anabranch launch` does that."""
        worker = self._worker
        if worker is None:
            return
        if worker.thread is not threading.current_thread() and not worker.thread.daemon:
            worker.thread.join()
            worker = self._worker or worker
        if not worker.is_open:
            return
        self._is_active = False
        reason = worker.interruptions.signal_name or self._failures.reason(worker.thread)
        try:
            if self._failure is not None or reason:
                worker.abandon(reason or type(self._failure).__name__)
            else:
                worker.finish(continues=False)
        except SystemExit:
            pass
        except AnabranchError as error:
            show(str(error))
            worker.close(type(error).__name__, contribute=False)
