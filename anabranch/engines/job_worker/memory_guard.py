"""Keeps a script that carries a recurrent state or a counter from one batch to the next on a single worker.

Several workers would each get only some of the batches, and so continue states that belong to other ones.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Protocol

import torch
from torch.overrides import _get_current_function_mode
from torch.utils.data import DistributedSampler, RandomSampler, SubsetRandomSampler, WeightedRandomSampler

from anabranch.engines.refusal import refuse, skips_guards
from anabranch.hook.brief import brief_run
from anabranch.identity.script import Script
from anabranch.trials.counters import CounterWatch
from anabranch.workers.common.compilation import without_compilation
from anabranch.workers.model.dataflow import UNNAMED, Dataflow
from anabranch.workers.model.kept_tensors import Kept, Versions, kept_tensors
from anabranch.workers.sampling.examples import leaves

FACT = "worker that carries the state"
CONSECUTIVE_STEPS = range(1, 5)  # Their traces find a state wherever the script keeps it.
MAX_TRACES = 3  # for each tensor, since a step may begin a sequence and so not read its memory
_RECURRENT = (torch.nn.RNNBase, torch.nn.RNNCellBase)


class GuardedWorker(Protocol):
    """The part of `JobWorker` that a `MemoryGuard` needs."""

    script: Script

    @property
    def complete(self) -> bool: ...
    def known(self, key: str) -> Any: ...
    def agree(self, key: str, value: Any) -> Any: ...
    def has_other_workers(self) -> bool: ...
    def discard_step_time(self) -> None: ...
    def on_rank_0[T](self, work: Callable[[], T]) -> T: ...


def _may_carry_state(worker: GuardedWorker) -> bool:
    """Shuffled batches have no order to keep, and a site trains all of its own."""
    script = worker.script
    if worker.complete or script.own_data or script.draws is not None or script.groups is not None:
        return False
    loader = getattr(script.loader, "base_dataloader", script.loader)
    batches = getattr(loader, "batch_sampler", None)
    batches = getattr(batches, "batch_sampler", batches)  # Accelerate wraps it for several ranks.
    sampler = getattr(loader if batches is None else batches, "sampler", None)
    if isinstance(sampler, DistributedSampler):
        return not sampler.shuffle
    return not isinstance(sampler, RandomSampler | SubsetRandomSampler | WeightedRandomSampler)


def _claim_for_memory(worker: GuardedWorker, name: str, where: str = "") -> None:
    """`where` names the state."""
    obstacle = f"carries a recurrent state{where} from one batch to the next"
    _claim_job(worker, name, obstacle, "start each batch from an empty state")


def _claim_job(worker: GuardedWorker, name: str, obstacle: str, remedy: str) -> None:
    """Stop this worker, unless it is the first to call this or the only one."""
    brief_run.note(obstacle=obstacle, remedy=remedy)
    if worker.agree(FACT, name) != name and worker.has_other_workers():
        refuse(
            f"the script {obstacle}, which needs consecutive batches, so the job continues on one worker. Launch it "
            f"on one machine only. To share it, make the batches independent: {remedy}"
        )


class MemoryGuard:
    """Stops all workers but one if the model carries a state between batches. All ranks make the same calls."""

    def __init__(self, worker: GuardedWorker, model: torch.nn.Module, name: str, stack: ExitStack) -> None:
        self._worker = worker
        self._name = name
        self._counter = ""
        self._watch: CounterWatch | None = None
        self._has_stepped = False
        holds = worker.script.holds
        self._search = MemorySearch(holds.get("the module", model), holds.get("the trainer"), stack)
        may_carry = _may_carry_state(worker)
        # The override also helps a script that cannot run without compilation.
        self._is_searching = may_carry and not worker.on_rank_0(skips_guards)
        if may_carry and worker.known(FACT) is not None:
            _claim_for_memory(worker, name)

    def note_counter(self, counter: str | CounterWatch, *, is_first_step: bool) -> None:
        """The training depends on this count of the script's calls, or on any that the watch finds.

        All counters begin equal, so every worker may make the job's first step.
        """
        if self._worker.on_rank_0(skips_guards):
            return
        if isinstance(counter, CounterWatch):
            self._watch = counter
        else:
            self._counter = counter
        if not is_first_step:
            self._claim_for_counter()

    def _claim_for_counter(self) -> None:
        if counter := self._counter:
            self._counter = ""
            obstacle = f"depends on {counter}, a count of its own calls"
            _claim_job(self._worker, self._name, obstacle, "compute that value from the number of the step")

    def _watch_step(self, watch: CounterWatch) -> None:
        self._counter, is_done = self._worker.on_rank_0(lambda: (watch.after_step(), watch.is_done))
        if self._counter or is_done:
            self._watch = None

    def begin_step(self, batches: list[Any]) -> None:
        self._has_stepped = True
        if self._is_searching and self._search.begin_step(batches):
            self._worker.discard_step_time()

    def end_step(self) -> None:
        """Call this as late as possible, since a script may store its memory after the optimizer's step."""
        self.stop_tracing()
        if self._has_stepped:
            self._has_stepped = False
            if self._watch is not None:
                self._watch_step(self._watch)
            self._claim_for_counter()
        if self._is_searching and self._search.has_compared:
            memories = self._worker.on_rank_0(lambda: self._search.memories)
            if memories:
                self._is_searching = False
                where = "" if memories == [UNNAMED] else f" in `{memories[0]}`"
                _claim_for_memory(self._worker, self._name, where)

    def stop_tracing(self) -> None:
        self._search.stop_tracing()


class MemorySearch:
    """Looks for a recurrent state that a model carries from one batch to the next.

    It traces the `CONSECUTIVE_STEPS`, unless that would suspend a compilation without cause. It also compares the
    attributes of the model and its trainer around ever fewer steps, and traces the next step if some have changed.

    Attributes:
        memories: The names of the states that the last trace has found.
    """

    def __init__(self, model: torch.nn.Module, trainer: object, stack: ExitStack) -> None:
        self.memories: list[str] = []
        self._model = model
        self._trainer = trainer
        self._steps = 0  # that this worker has begun
        self._versions: Versions | None = None
        self._traces: Counter[str] = Counter()
        self._dataflow: Dataflow | None = None
        self._last_dataflow: Dataflow | None = None  # of the step before
        self._eager = stack.enter_context(ExitStack())
        stack.callback(self.stop_tracing)

    @property
    def has_compared(self) -> bool:
        """Whether the last step is one of those that may be traced."""
        return _is_traced(self._steps - 1)

    def begin_step(self, batches: list[Any]) -> bool:
        """Return whether the step is traced, which makes it slower."""
        step = self._steps
        self._steps += 1
        last = self._last_dataflow
        self._last_dataflow = None
        if not (_is_traced(step) or _is_traced(step + 1)) or not step:  # What only the first step changes is a cache.
            return False
        kept = self._kept()
        changed = set() if self._versions is None else self._versions.changed(kept)
        self._versions = Versions(kept) if _is_traced(step + 1) else None
        if self._dataflow is not None or not self._is_due(step, changed):
            return False
        self._traces.update(changed)
        tensors = [leaf for leaf in leaves(batches) if isinstance(leaf, torch.Tensor)]
        self._dataflow = Dataflow(kept, changed, tensors, last).__enter__()  # type: ignore[no-untyped-call]
        # A compiled graph would hide its operations, and would be compiled again for the mode.
        self._eager.enter_context(without_compilation())
        return True

    def stop_tracing(self) -> None:
        # A mode that the script has entered since must end first, so a later call completes this one.
        if self._dataflow is not None and _get_current_function_mode() is self._dataflow:  # type: ignore[no-untyped-call]
            self._eager.close()
            self._dataflow.__exit__(None, None, None)  # type: ignore[no-untyped-call]
            self.memories = self._dataflow.memories(self._kept())
            self._last_dataflow = self._dataflow
            self._dataflow = None

    def _kept(self) -> Kept:
        return kept_tensors(self._model, self._trainer)

    def _is_due(self, step: int, changed: set[str]) -> bool:
        if any(self._traces[name] < MAX_TRACES for name in changed):
            return True
        if step not in CONSECUTIVE_STEPS:
            return False
        # A step may not fit into the device's memory without its compilation.
        return not _has_compiled() or any(isinstance(module, _RECURRENT) for module in self._model.modules())


def _has_compiled() -> bool:
    """Whether `torch.compile` has made a graph in this process."""
    dynamo = sys.modules.get("torch._dynamo.utils")
    return dynamo is not None and dynamo.counters["stats"]["unique_graphs"] > 0


def _is_traced(step: int) -> bool:
    """Steps 1 to 4, 7, 15, 31 and so on, counted from 0. The later ones are odd, so they seldom begin an epoch."""
    return step in CONSECUTIVE_STEPS or (step > 2 and (step + 1).bit_count() == 1)
