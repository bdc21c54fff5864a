"""Follows a script from its import of torch, and begins a job whenever an optimizer trains a model.

Most scripts have one job. The next begins if the script takes another optimizer, unfreezes layers or loads weights.
This module is imported while the script's libraries still are, so it imports the worker only when training begins.
"""

from __future__ import annotations

import concurrent.futures.thread  # noqa: F401 (see `_UnchangedLoop.attach`)
import secrets
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from anabranch._util.system import processes
from anabranch.engines.departure import UNFINISHED
from anabranch.errors import AnabranchError, UsageError
from anabranch.frontends.unchanged_loop.catching_up import CatchUp
from anabranch.frontends.unchanged_loop.patches.backward import BackwardPass, script_thread, watch_backward
from anabranch.frontends.unchanged_loop.patches.eager import outside_graphs
from anabranch.frontends.unchanged_loop.patches.kernels import bind_functions_late
from anabranch.frontends.unchanged_loop.patches.loaders import LoaderPass, watch_loaders
from anabranch.frontends.unchanged_loop.patches.operations import observe_operations, unobserved
from anabranch.frontends.unchanged_loop.patches.optimizer_steps import watch_steps
from anabranch.frontends.unchanged_loop.patches.private_names import check_torch
from anabranch.frontends.unchanged_loop.slicing.tools import known_loss
from anabranch.frontends.unchanged_loop.states import StepState, TrackedBatch
from anabranch.frontends.unchanged_loop.tracking import other_optimizers
from anabranch.frontends.unchanged_loop.tracking.accumulation import AccumulationCheck
from anabranch.frontends.unchanged_loop.tracking.batches import BatchTracker
from anabranch.frontends.unchanged_loop.tracking.failures import ScriptFailures
from anabranch.frontends.unchanged_loop.tracking.registry import Registry
from anabranch.hook import other_front_ends, trainers
from anabranch.hook.options import launched, starts_again
from anabranch.workers.common.notes import show

if TYPE_CHECKING:
    from anabranch.frontends.unchanged_loop.worker import LoopWorker

SHORT_JOB_STEPS = 3
MAX_SHORT_JOBS = 3  # in a row


_loops: list[_UnchangedLoop] = []


def install() -> None:
    """Begin to follow the script through torch. Later calls do nothing."""
    if not _loops:
        options = launched()
        _loops.append(_UnchangedLoop(options.loss if options else ""))
        _loops[0].attach()


def hand_over() -> None:
    """A trainer begins. Finish the job of any loop that has run before it, and leave the script alone from now on."""
    for loop in _loops:
        loop.hand_over()


def _training_seed(common_seed: int, *, is_common: bool) -> int:
    """Return the seed of a loader's processes. The host knows the `common_seed`, but not the script's key."""
    from anabranch.frontends.unchanged_loop.evidence.obstacles import has_started_for_equal_workers
    from anabranch.identity.disclosure.keys import script_key

    if is_common or has_started_for_equal_workers():
        return int(script_key().digest(common_seed, 15), 16)
    return secrets.randbits(62)


class _UnchangedLoop:
    """Observes a plain PyTorch script's loaders, backward passes and steps, for the current `LoopWorker`."""

    def __init__(self, declared_loss: str) -> None:
        self._declared_loss = declared_loss
        self._stack = ExitStack()
        self._registry = Registry(self._stack)
        self._failures = ScriptFailures(self._stack)
        self._batches = BatchTracker()
        self._worker: LoopWorker | None = None
        self._is_active = True
        self._has_joined = False
        self._has_used_a_loader = False  # in an earlier job
        self._has_other_front_end = False
        self._accumulation = AccumulationCheck()  # of the step with which the next job may begin
        self._other_optimizer = other_optimizers.OtherOptimizerCheck()
        self._short_jobs = 0
        self._failure: BaseException | None = None
        self._catch_up = CatchUp()
        self._follows_lead = False  # The script has ended its last job with other weights than the lead worker.

    def attach(self) -> None:
        bind_functions_late()
        watch_loaders(self, self._stack)
        watch_backward(self, self._stack)
        watch_steps(self, self._stack)
        processes.call_in_forks(self._after_fork)
        # An `atexit` function would come after the thread pools have shut down, which the session needs. These
        # functions run in reverse order, and the pools' was registered by the import above.
        threading._register_atexit(self._at_exit)  # type: ignore[attr-defined]

    def _after_fork(self) -> None:
        self._catch_up = CatchUp()  # A child of `multiprocessing` runs the exit handlers too.
        if self._worker is not None:  # A loader's process has inherited the job.
            observe_operations(None)
            self._worker.ending.is_open = False
            self._worker = None
            self._is_active = False

    @property
    def _is_left_alone(self) -> bool:
        """Whether the script trains through another front end."""
        return self._has_other_front_end or (not self._has_joined and trainers.is_this_process_listed())

    def hand_over(self) -> None:
        """Finish any job of the loop, because another front end takes over the script."""
        if self._current() is not None:
            with self._handling():
                self._finish_job()
        self._has_other_front_end = True

    @property
    def _is_watching(self) -> bool:
        return self._is_active and not self._is_left_alone

    def _current(self) -> LoopWorker | None:
        """Return the worker, if this is the thread that trains."""
        worker = self._worker
        if worker is not None and worker.is_open and self._is_active and script_thread() is worker.thread:
            return worker
        return None

    @contextmanager
    def _handling(self) -> Iterator[None]:
        """Keep Anabranch's own steps and batches unseen, and a failure lasting, since the script may catch it."""
        self._is_active = False
        try:
            with unobserved():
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
        return worker.parts.draws.in_common()

    def begin_pass(self, source: LoaderPass, seed: int) -> int:
        """Each worker draws its own augmentations, but a loader that prepares or evaluates data keeps its seed."""
        self._batches.begin_pass(source)
        worker = self._current()
        if worker is None:
            may_last_until_training = source.is_lasting or self._registry.has_optimizers
            may_train = self._is_watching and may_last_until_training and torch.is_grad_enabled()
        else:
            with self._handling():
                worker.begin_pass(source)
            may_train = worker.mode.may_train_now()
        if may_train:
            source.try_dataset()
        if not may_train or source.is_read_by_all:  # A stream's seed may decide its order too.
            return seed
        return _training_seed(seed, is_common=worker is not None and worker.parts.has_common_batches)

    def choose(self, source: LoaderPass, indices: Any) -> tuple[Any, TrackedBatch]:
        is_list = source.has_indices and hasattr(indices, "__getitem__")
        size = len(indices) if is_list else 1
        batch = TrackedBatch(size, size, indices=indices)
        worker = self._worker
        if worker is None or not worker.is_open:
            return indices, batch
        batch.indices = worker.choose(source, indices, batch)
        return batch.indices, batch

    def before_batch(self, source: LoaderPass) -> None:
        worker = self._current()
        if worker is not None:
            with self._handling():
                worker.before_batch(source)

    def after_batch(self, source: LoaderPass, batch: TrackedBatch, data: Any) -> Any:
        worker = self._current()
        if batch.is_copy:
            data = source.stand_in.copy()
        if worker is not None:
            data = worker.deliver(source, batch, data)
        batch.indices = None
        if self._is_watching or self._worker is not None:
            self._batches.receive(source, batch)
        if worker is not None:
            worker.after_batch(source)
        elif self._is_watching and not self._has_joined:
            self._note_early_batch(source, data)
        return data

    def _note_early_batch(self, source: LoaderPass, data: Any) -> None:
        """Note what the first job must know about a batch that precedes it."""
        source.next_node = torch._C._autograd._get_sequence_nr()
        if source.is_stream and source.first_batch is None:
            from anabranch.workers.sampling.examples import BatchSample

            source.first_batch = BatchSample.of(data)

    def after_pass(self, source: LoaderPass) -> None:
        if self._is_watching or self._worker is not None:
            self._batches.receive(source, None)
        worker = self._current()
        if worker is not None:
            worker.after_pass(source)

    # --- steps --------------------------------------------------------------------------------------------

    def before_backward(self, backward: BackwardPass) -> float:
        if not self._is_watching:
            return 1.0
        worker = self._current()
        with self._handling():
            if worker is not None:
                worker.prepare_backward(backward)
            loaded = self._batches.use() if backward.loss is not None or self._batches.awaits_first_pass else []
            if worker is not None:
                return worker.before_backward(backward, loaded)
            if self._worker is None:
                if loaded:
                    self._batches.observe_first_loss(backward.roots)
                self._accumulation.before_backward(backward)
                self._check_other_optimizer(backward.roots)
        return 1.0

    def _check_other_optimizer(self, roots: list[torch.Tensor]) -> None:
        if not self._has_joined and self._other_optimizer.observe(roots) and not self._uses_other_front_end():
            raise UsageError(other_optimizers.PROBLEM)

    def after_backward(self, backward: BackwardPass) -> None:
        worker = self._current()
        if worker is not None:
            worker.complete_backward(backward)
            with self._handling():
                worker.after_backward(backward)
        elif self._is_watching:
            self._accumulation.after_backward()

    def gradients(self, compute: Callable[[], Any], outputs: list[torch.Tensor], inputs: list[torch.Tensor]) -> Any:
        worker = self._current()
        if worker is not None:
            return worker.parts.repeater.gradients(compute, outputs, inputs)
        if self._is_watching:
            with self._handling():
                self._check_other_optimizer(outputs)
        return compute()

    def _uses_other_front_end(self) -> bool:
        """Steps before a trainer or `share` are a probe, such as a rate finder, unless --loss says otherwise."""
        return not self._declared_loss and other_front_ends.is_used_by_project()

    def before_step(self, optimizer: torch.optim.Optimizer) -> None:
        if not self._is_active:
            return
        if self._is_left_alone or (not self._has_joined and self._uses_other_front_end()):
            self._is_active = False
            self._batches = BatchTracker()
            if self._declared_loss and not self._has_joined:
                show("--loss has no effect, because the script has joined through a trainer, `share` or `join`")
            return
        if self._failure is not None:
            raise self._failure
        if self._worker is not None and not self._worker.is_open:  # The script has caught its exit within a pause.
            raise SystemExit(UNFINISHED)
        if self._worker is not None and self._worker.optimizers.is_stepping:  # One optimizer's step calls another's.
            return
        self._failures.note_step()
        with self._handling():
            if self._needs_a_job(optimizer):
                self._finish_job()
                self._begin_job(optimizer)

    def _needs_a_job(self, optimizer: torch.optim.Optimizer) -> bool:
        worker = self._worker
        if worker is not None and worker.optimizers.knows(optimizer):
            worker.before_step(optimizer)
            return worker.member.must_restart
        if self._registry.is_for_a_model(optimizer):
            return True
        if worker is not None and not worker.mode.is_evaluating:
            worker.parts.optimizer_checks.note_other_optimizer(optimizer, worker.member.steps)
        return False

    def suppresses(self, optimizer: torch.optim.Optimizer) -> bool:
        worker = self._current()
        if worker is None or not worker.optimizers.knows(optimizer):
            return False
        return worker.optimizers.state is StepState.SUPPRESSED

    def after_skipped_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Overflows differ between the workers, so a step counts as soon as the script attempts it."""
        from anabranch.workers.model.optimizer_copies import has_hooks, inner

        optimizer = inner(optimizer)
        if not has_hooks(optimizer):
            return
        self.before_step(optimizer)
        worker = self._current()
        if worker is not None and worker.optimizers.knows(optimizer):
            worker.optimizers.note_skipped(optimizer)
            self._after_step(optimizer)

    def _after_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        worker = self._current()
        if worker is not None and not worker.optimizers.is_stepping:
            with self._handling():
                worker.after_step(optimizer)

    # --- jobs ---------------------------------------------------------------------------------------------

    def _begin_job(self, optimizer: torch.optim.Optimizer) -> None:
        """Join the run with the model that this optimizer trains, and build the job's `LoopWorker`."""
        from anabranch.frontends.unchanged_loop.membership.admission import admit
        from anabranch.frontends.unchanged_loop.parts import LoopSetup
        from anabranch.frontends.unchanged_loop.worker import LoopWorker
        from anabranch.queue.protocol.messages import ScriptPace

        batches = self._batches
        source = batches.source if batches.step_batches else None
        if source is None and self._has_used_a_loader:  # Such steps may calibrate a job's model, on every worker.
            batches.end_step()
            return
        check_torch()
        trained = self._registry.find(optimizer)
        loss = ""
        batch_size = 1
        if source is not None:
            batch_size = source.batch_size or 1
            source.try_dataset()
        if source is not None and source.is_stateful:
            show("each worker reads all batches, because the dataset's examples depend on its earlier reads")
        elif source is not None and source.has_indices:
            loss = self._declared_loss or known_loss(trained.model, source.dataset)
        if source is not None and loss:
            batch_size = source.batch_size or batches.step_batches[-1].whole
        passes = self._accumulation.passes if len(trained.optimizers) == 1 else 0
        accumulation = len(batches.step_batches) if batches.takes_one_at_a_time else max(1, passes)
        self._accumulation = AccumulationCheck()
        is_first_job = not self._has_joined
        self._has_joined = True
        self._has_used_a_loader |= source is not None
        pace = ScriptPace(position=batches.position, accumulation=max(1, accumulation))
        if is_first_job:
            self._catch_up.note_arrival()
        admitted = admit(trained, source, batch_size, loss, pace, batches, follows_lead=self._follows_lead)
        batches.position += admitted.resumed_steps
        loop = LoopSetup(
            trained,
            batches,
            self._catch_up,
            loss,
            not self._declared_loss,
            passes,
            is_first_job,
            self._registry.modules,
            partial(self._registry.schedulers_of, trained.optimizers),
        )
        self._worker = LoopWorker(admitted, loop, outside_graphs(self._after_step))
        self._worker.before_step(optimizer)

    def _finish_job(self) -> None:
        """The worker is dropped, or it would keep the job's optimizers alive, and with them its model."""
        worker = self._worker
        if worker is None:
            return
        self._short_jobs = self._short_jobs + 1 if worker.member.steps < SHORT_JOB_STEPS else 0
        if self._short_jobs >= MAX_SHORT_JOBS:
            raise UsageError(
                "the script keeps making new optimizers or loading other weights, as in meta-learning. Each of these "
                "begins a new job, so several workers cannot train it"
            )
        worker.finish(continues=True)
        self._follows_lead = worker.ending.has_other_weights_than_lead
        self._worker = None

    def _at_exit(self) -> None:
        """An exception here would not change the exit status, so `anabranch launch` does that."""
        try:
            with unobserved():
                self._end_last_job()
        finally:
            self._catch_up.settle_files(restores=not starts_again())

    def _end_last_job(self) -> None:
        """Finish the open job when the script ends, or abandon it after an error or a signal."""
        worker = self._worker
        if worker is None:
            return
        if worker.thread is not threading.current_thread() and not worker.thread.daemon:
            worker.thread.join()
            worker = self._worker or worker
        if not worker.is_open:
            return
        self._is_active = False
        reason = worker.ending.signal_name or self._failures.reason(worker.thread)
        try:
            if self._failure is not None or reason:
                worker.member.abandon(
                    reason or type(self._failure).__name__, may_be_misled=self._failures.may_be_misled
                )
            else:
                worker.finish(continues=False)
        except SystemExit:
            pass
        except AnabranchError as error:
            show(str(error))
            worker.ending.close(type(error).__name__, contribute=False)
