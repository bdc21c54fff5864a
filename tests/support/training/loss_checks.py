"""The checks of a loss, as a worker with one rank makes them."""

from anabranch.engines.loss_checks import LossChecks
from anabranch.workers.sampling.order import BatchOrder


def checks_of(trial, steps=1):
    order = BatchOrder(trial.loader, 1)
    order.check(0, at_least=1)
    return LossChecks(trial, order, steps, lambda work: work())


def first_refusal(divisible):
    """Why a script's micro-batches stay whole from the start, or ""."""
    return "" if divisible is True else checks_of(divisible).first_checks(1).reason


class DividingWorkers:
    """Workers that get parts of one size, and of which any may find that micro-batches must stay whole."""

    def __init__(self, script, size):
        self._loader = script.loader
        self._size = size
        self._checks = checks_of(script.divisible, script.steps)
        self.reason = self._checks.first_checks(1).reason

    def begin_epoch(self):
        self._checks.begin_epoch()

    def divide(self, step, parts):
        """Whether they divide the micro-batch that consists of these lists of items."""
        for items in parts:
            batch = self._loader.collate_fn([self._loader.dataset[item] for item in items])
            if not self.reason and self._checks.is_due(step, self._size, batch):
                self.reason = self._checks.check(items, self._size).reason
        return not self.reason
