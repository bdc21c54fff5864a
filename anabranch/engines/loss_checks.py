"""Decides when a worker checks that its script's loss is a mean over independent examples.

Before the job, `first_checks` must find evidence for that. While the worker divides micro-batches, it calls `is_due`
and `check` for each of them. A check is due

- for a size of part, or a rare label, that the checks have not seen yet;
- in each epoch, and at growing intervals, because a loss may gain a term later.

Together the checks may take `TIME_BUDGET` of the job's time. Only the first batch is compared whatever that costs.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import cycle, islice
from typing import Any, NamedTuple

import numpy as np
import torch

from anabranch.trials.independence import (
    QUANTILES,
    Examples,
    FailsOnOneExample,
    LossComparison,
    LossTrial,
    MustStayWhole,
)
from anabranch.workers.common.notes import rank_and_size
from anabranch.workers.sampling.examples import leaves
from anabranch.workers.sampling.order import ORDERED, BatchOrder

TIME_BUDGET = 0.01  # the share of the job's time that all checks may take
MIN_JOB_S = 50.0  # A shorter job gets the checks of this one, since starting the script takes longer than they do.
FIRST_PARTS = 4  # The first comparison has so few parts that it can be repeated with every seed.
FIRST_BATCHES = 3  # Up to so many whole batches are compared before the job.
FIRST_INTERVAL = 8  # steps before the next check. The interval doubles from here.
MIN_LATER_CHECKS = 16  # The interval stops growing at the job's length divided by this.
MAX_LABEL_VALUES = 16  # A tensor with more distinct values does not hold labels or a mask.
MAX_LABEL_ELEMENTS = 4096  # A larger tensor is not searched for labels.
CHECKS_PER_LABEL = 2  # So many checks must have had each label.


class LossVerdict(NamedTuple):
    """The result of checking whether a loss allows dividing micro-batches. The `reason` is empty if it does."""

    reason: str
    is_proven: bool  # The loss is not a mean. Otherwise it only could not be tried.


class LossChecks:
    """Schedules the checks that a script's loss is a mean over independent examples, so batches may be divided.

    All ranks call the same methods. Sizes count the examples of one rank.

    Attributes:
        smallest_part: The fewest examples on which the loss works.
        is_by_token: Whether the loss is a mean over its labels. That is usual, so it holds until a check refutes it.
    """

    def __init__(
        self, trial: LossTrial, order: BatchOrder, steps: int, on_rank_0: Callable[[Callable[[], Any]], Any]
    ) -> None:
        self.smallest_part = 1
        self.is_by_token = True
        self._trial = trial
        self._order = order
        self._steps = steps
        self._on_rank_0 = on_rank_0
        self._fillers = cycle(order.first(ORDERED * order.micro))
        self._labels = _Labels()
        self._sizes: set[int] = set()
        self._first_loss = 0.0
        self._has_noise = False
        self._spent_s = 0.0
        self._last_s = 0.0
        self._began_at = time.monotonic()
        self._first_step: int | None = None
        self._next_step = 0

    def first_checks(self, least: int) -> LossVerdict:
        """Find out whether micro-batches can be divided into parts of `least` examples or more."""
        verdict = self._on_all_ranks(partial(self._check_first, least))
        self.smallest_part = self._on_rank_0(lambda: self.smallest_part)
        return verdict

    def _check_first(self, least: int) -> None:
        micro = self._order.micro
        with self._timed():
            comparison = LossComparison(self._trial)
            try:
                self._try_few(comparison)
            except FailsOnOneExample:
                if micro < 4:
                    raise
                self.smallest_part = 2
                self._try_few(comparison)
        sizes = _halves(micro, max(self.smallest_part, min(least, micro // 2)))
        for number in range(FIRST_BATCHES):
            is_required = number == 0 and micro > FIRST_PARTS  # Otherwise the few examples were a whole batch.
            if not is_required and not self._affords_more_at_first():
                break
            with self._timed():
                self._compare(comparison, [], sizes)
        if not comparison.confirmed_loss:
            raise MustStayWhole("its loss is still the same for all examples, so trying it shows nothing")
        self._sizes.update(sizes)
        self._first_loss = comparison.confirmed_loss
        self._has_noise = comparison.has_noise

    def _try_few(self, comparison: LossComparison) -> None:
        """The smallest parts show an interaction most clearly."""
        items = self._order.first(ORDERED * self._order.micro)
        size = self.smallest_part
        parts = max(2, min(FIRST_PARTS, self._order.micro // size))
        count = parts * size
        evenly_spread = [items[number * len(items) // count] for number in range(count)]
        examples = Examples(self._trial.loader, evenly_spread)
        comparison.compare(examples, [size] * parts)
        self._note_kind_of_mean(comparison)
        if comparison.has_noise:
            for seed in range(1, len(QUANTILES)):
                comparison.compare(examples, [count // 2, count - count // 2], seed)

    def _affords_more_at_first(self) -> bool:
        """The job's time is still unknown, so it counts as a short one. Several ranks would not agree on the time."""
        return rank_and_size()[1] == 1 and self._spent_s + self._last_s <= TIME_BUDGET * MIN_JOB_S / 2

    def _on_all_ranks(self, check: Callable[[], None]) -> LossVerdict:
        """A sharded model needs every rank for its loss, but only the result of rank 0 counts."""
        found = ("", False)
        try:
            check()
        except MustStayWhole as error:
            found = (str(error), error.is_proven)
        found, self.is_by_token = self._on_rank_0(lambda: (found, self.is_by_token))
        return LossVerdict(*found)

    def begin_epoch(self) -> None:
        self._next_step = 0

    def is_due(self, step: int, size: int, batch: Any = None) -> bool:
        """Whether the part of this `size` that follows `step` is checked. Only a single rank passes its `batch`."""
        if self._first_step is None:
            self._first_step = step
            self._next_step = step + FIRST_INTERVAL
        if self._labels.has_unchecked(batch):
            return self._affords(step, is_urgent=True)
        is_new = size not in self._sizes
        if step < self._next_step and not (is_new and batch is not None):
            return False
        interval = min(step - self._first_step, self._steps // MIN_LATER_CHECKS)
        self._next_step = step + max(FIRST_INTERVAL, interval)
        return bool(self._on_rank_0(lambda: self._affords(step, is_urgent=is_new)))

    def _affords(self, step: int, *, is_urgent: bool) -> bool:
        """The regular checks get half of the time at once, and the rest as the job goes on."""
        assert self._first_step is not None
        progress = (step - self._first_step) / max(1, self._steps - self._first_step)
        job_s = (time.monotonic() - self._began_at) / max(progress, 1 / MIN_LATER_CHECKS)
        allowed_s = TIME_BUDGET * max(job_s, MIN_JOB_S)
        if not is_urgent:
            allowed_s *= (1 + progress) / 2
        return self._spent_s + self._last_s <= allowed_s

    def check(self, items: Sequence[Any], size: int) -> LossVerdict:
        """Fill the `items` up to a micro-batch, and compare that with parts of this size."""
        count, rest = divmod(self._order.micro, size)
        sizes = [size] * count
        if rest:
            sizes.append(rest)
        self._sizes.add(size)
        with self._timed():
            return self._on_all_ranks(partial(self._check_again, items, sizes))

    def _check_again(self, items: Sequence[Any], sizes: list[int]) -> None:
        self._compare(LossComparison(self._trial, self._first_loss, has_noise=self._has_noise), items, sizes)

    def _compare(self, comparison: LossComparison, items: Sequence[Any], sizes: list[int]) -> None:
        count = sum(sizes)
        chosen = list(items[:count])
        chosen += islice(self._fillers, count - len(chosen))
        comparison.compare(Examples(self._trial.loader, chosen), sizes)
        self._labels.note_checked(comparison.last_batch)
        self._note_kind_of_mean(comparison)

    def _note_kind_of_mean(self, comparison: LossComparison) -> None:
        if comparison.is_by_token is not None:
            self.is_by_token = comparison.is_by_token

    @contextmanager
    def _timed(self) -> Iterator[None]:
        began = time.monotonic()
        yield
        self._last_s = time.monotonic() - began
        self._spent_s += self._last_s


def _halves(micro: int, least: int) -> list[int]:
    """Divide a micro-batch into a half, a quarter and so on, which are the usual sizes of a part."""
    sizes = []
    rest = micro
    while rest // 2 >= least:
        sizes.append(rest - rest // 2)
        rest //= 2
    return [*sizes, rest]


class _Labels:
    """Remembers the labels that the loss checks have seen, in those tensors of a batch that have few values.

    A loss that divides by the weights or the number of some rare examples is a mean in every batch without them.
    """

    def __init__(self) -> None:
        self._check_counts: defaultdict[int, Counter[Any]] = defaultdict(
            Counter
        )  # by the tensor's index in the batch
        self._not_labels: set[int] = set()

    def note_checked(self, batch: Any) -> None:
        for index, values in self._values(batch):
            self._check_counts[index].update(values)

    def has_unchecked(self, batch: Any) -> bool:
        for index, values in self._values(batch):
            if any(self._check_counts[index][value] < CHECKS_PER_LABEL for value in values):
                return True
        return False

    def _values(self, batch: Any) -> Iterator[tuple[int, set[Any]]]:
        tensors = (leaf for leaf in leaves(batch) if isinstance(leaf, torch.Tensor))
        for index, leaf in enumerate(tensors):
            if index in self._not_labels or not _is_small_on_host(leaf):
                continue
            values = set(np.unique(np.nan_to_num(leaf.detach().float().numpy(), nan=-1.0)).tolist())
            if len(values.union(self._check_counts[index])) > MAX_LABEL_VALUES:
                self._not_labels.add(index)
            else:
                yield index, values


def _is_small_on_host(leaf: Any) -> bool:
    if type(leaf) is not torch.Tensor or not leaf.is_cpu or leaf.layout != torch.strided:
        return False
    return not leaf.is_nested and not leaf.is_complex() and leaf.numel() <= MAX_LABEL_ELEMENTS
