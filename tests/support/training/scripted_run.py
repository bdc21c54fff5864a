"""A run whose progress a test dictates, in place of the session and the `Share` of one worker."""

import copy
from contextlib import nullcontext
from types import SimpleNamespace

import torch
from torch.utils.data import DataLoader

from anabranch.workers.job.share import Place
from anabranch.workers.notice import Notice

FINAL = 7.0  # every weight of the final model


class ScriptedRun:
    """`turns` has an entry for each step that the worker may train: the job's step, or that and its micro-batches.
    After the last, the job is complete at `end`."""

    def __init__(self, turns, facts=None, end=None, company=True):
        self._turns = [turn if isinstance(turn, tuple) else (turn, None) for turn in turns]
        self.facts, self._end, self._company = copy.deepcopy(facts or {}), end, company
        self.counted, self.compared, self.closed, self.stopped_at = [], [], [], None

    # --- the session ---

    name, stopped, data_seed = "scripted", None, 1

    def join(self, model):
        self.model, self.notice = model, Notice(lambda: None)
        return SimpleNamespace(
            name=self.name, stopped=None, data_seed=1, notice=self.notice, step=self.counted.append,
            skip=lambda: self.counted.append("skipped"), close=self.closed.append,
            __exit__=lambda *_: self.closed.append("without a contribution"),
        )  # fmt: skip

    # --- the share ---

    step, items = 0, 1
    complete = finished = has_trained = must_leave = is_signalled = False

    def share(self, _session, script, _stack):
        self._script = script
        return self

    def await_step(self, _):
        if self.complete or not self._turns:
            self.complete, self.step = True, self._end or self._script.steps
            return 0
        self.step, count = self._turns[0]
        self._count = count or self.place(self.step).size
        return self._count

    def take(self):
        self._turns.pop(0)
        self.has_trained = True
        return [self.sample() for _ in range(self._count)]

    def sample(self):
        return next(iter(self._script.loader))

    def place(self, step):
        script = self._script
        epoch, index = divmod(step, script.epoch_steps)
        size = min(script.accumulation, script.epoch_batches - index * script.accumulation)
        return Place(epoch, index, size, index == script.epoch_steps - 1)

    def finish(self):
        self.finished = True
        self.reload_final()

    def reload_final(self):
        for parameter in self.model.parameters():
            torch.nn.init.constant_(parameter, FINAL)

    def stop(self, step, _reason):
        self.stopped_at = self.step = step
        self.complete = True
        self.finish()

    def exchange_weights(self, key, details):
        self.facts.setdefault(key, details)
        return details

    def known(self, key):
        return copy.deepcopy(self.facts.get(key))

    def agree(self, key, value, **_):
        return self.facts.setdefault(key, copy.deepcopy(value))

    propose = agree

    def compare_rates(self, step):
        self.compared.append(step)

    def has_company(self):
        return self._company

    def point(self, step):
        return step

    def on_rank_0(self, work):
        return work()

    def paused(self):
        return nullcontext()

    def _ignored(self, *_, **__):
        pass

    begin_epoch = begin_evaluation = announce_end = ignore_time = _ignored


def parts(batches=4):
    model = torch.nn.Linear(1, 1)
    return model, torch.optim.SGD(model.parameters(), 1.0), DataLoader([torch.ones(1)] * batches)


def train(model, optimizer, batch):
    model(batch).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
