"""A run whose progress a test dictates, in place of the session and the `JobWorker` of one worker."""

import secrets
from contextlib import nullcontext
from types import SimpleNamespace

import torch
from torch.utils.data import DataLoader

from anabranch.engines.job_worker.progress import EpochPosition
from anabranch.engines.optimizer.step import OptimizerStep
from anabranch.errors import BlobMissing
from anabranch.identity.disclosure.schema import check_fact
from anabranch.queue.protocol.messages import pack, unpack
from anabranch.workers.common.notice import ShutdownNotice

FINAL = 7.0  # every weight of the final model


class Facts:
    """The facts and attachments of a job. Its values pass through msgpack, as real ones do."""

    __slots__ = ("blobs", "values")  # A loop's search for its variables must not enter the run.
    are_shared = True

    def __init__(self, earlier=None):
        self.values, self.blobs = (dict(earlier.values), dict(earlier.blobs)) if earlier else ({}, {})

    def known(self, key, _within_s=0):
        return unpack(self.values[key]) if key in self.values else None

    def propose(self, key, value):
        check_fact(key, value)
        return unpack(self.values.setdefault(key, pack(value)))

    agree, awaited, attachments = propose, known, property(lambda self: self)

    def series(self, name):
        return [self.known(key) for key in self.values if key.rpartition(" ")[0] == name]

    def append(self, name, value, **_):
        if unpack(pack(value)) not in (series := self.series(name)):
            self.propose(f"{name} {len(series)}", value)

    def upload(self, data, *_):
        self.blobs[reference := secrets.token_hex(4)] = data
        return reference

    def download(self, reference):
        if reference not in self.blobs:
            raise BlobMissing("it has expired")
        return self.blobs[reference]


class LeftError(Exception):
    """Ends a script that was preempted or killed."""


class ScriptedRun:
    """`turns` has an entry for each step that the worker may train: the job's step, or that and its micro-batches.
    After the last, the job is complete at `end`, unless the worker is `then` "preempted" or "killed". The job began
    at `start`, has the `weights` when the worker joins, and ends with `final` or else with the worker's own."""

    tracked = None
    is_lockstep = False

    def __init__(self, turns, facts=None, end=None, company=True, then=None, weights=None, final=FINAL, start=0):
        self._turns = [turn if isinstance(turn, tuple) else (turn, None) for turn in turns]
        self.facts, self._end, self._company = Facts(facts), end, company
        self.counted, self.compared, self.closed, self.stopped_at = [], [], [], None
        self._then, self._weights, self._final, self.start = then, weights, final, start
        self.step = self._turns[0][0] if self._turns else 0
        self.losses, self.reports, self.counters = [], [], []

    # --- the session ---

    name, stopped, data_seed = "scripted", None, 1

    def join_job(self, _url, model, optimizers, *_, **__):
        self.optimizer_step = OptimizerStep(optimizers)
        return self.join(model)

    def join(self, model):
        self.model, self.notice = model, ShutdownNotice(lambda: None)
        if self._weights is not None:
            model.load_state_dict(self._weights)
        self._names = {name for name, one in model.named_parameters() if one.requires_grad}
        return SimpleNamespace(
            name=self.name,
            stopped=None,
            data_seed=1,
            notice=self.notice,
            step=self._count_step,
            skip=lambda: self.counted.append("skipped"),
            close=self.closed.append,
            __exit__=lambda *_: self.closed.append("without a contribution"),
        )

    def _count_step(self, tokens, loss):
        self.counted.append(tokens)
        self.losses.append(None if loss is None else float(loss))

    # --- the share ---

    step_items = 1
    whole_step_reason = ""
    complete = finished = has_trained = must_leave = is_signalled = handles_a_signal = False

    evaluation = result = property(lambda self: self)

    def share(self, _session, script, stack):
        self.optimizer_step.install(stack)
        self._script = self.script = script
        return self

    def synchronized_names(self):
        return self._names | {name for name, _ in self.model.named_buffers()}

    def leave(self):
        raise LeftError

    def await_step(self, _):
        if self._then and not self._turns:
            self.must_leave = True
            return self.leave() if self._then == "killed" else 0
        if self.complete or not self._turns:
            self.complete, self.step = True, self._end or self._script.steps
            return 0
        self.step, count = self._turns[0]
        self._count = count or self.epoch_position(self.step).micro_batches
        return self._count

    def take(self):
        self._turns.pop(0)
        self.optimizer_step.begin()
        self.has_trained = True
        return [self.sample_batch() for _ in range(self._count)]

    @property
    def batch_share(self):
        return self._count / self._script.accumulation

    def keep_steps_whole(self, reason):
        self.whole_step_reason = self.whole_step_reason or reason

    def sample_batch(self):
        return next(iter(self._script.loader))

    def epoch_position(self, step):
        script = self._script
        epoch, index = divmod(step, script.epoch_steps)
        size = min(script.accumulation, script.epoch_batches - index * script.accumulation)
        return EpochPosition(epoch, index, size, index == script.epoch_steps - 1)

    def finish(self):
        self.finished = True
        self.load_final()

    def load_final(self):
        for parameter in self.model.parameters() if self._final is not None else ():
            torch.nn.init.constant_(parameter, self._final)

    def stop(self, step, _reason):
        self.stopped_at = self.step = step
        self.complete = True
        self.finish()

    def note_counter(self, counter):
        self.counters.append(counter)

    def note_checkpoint(self, step):
        self.propose(f"checkpoint at {step}", True)

    def report(self, *report):
        self.reports.append(report)

    def known(self, key):
        return self.facts.known(key)

    def agree(self, key, value, **_):
        return self.facts.propose(key, value)

    propose = agree

    def compare_rates(self, step):
        self.compared.append(step)

    def has_other_workers(self):
        return self._company

    def to_job_step(self, step):
        return step

    def on_rank_0(self, work):
        return work()

    def paused(self):
        return nullcontext()

    def _ignored(self, *_, **__):
        pass

    begin_epoch = begin = announce_end = discard_step_time = mark_step = suspect_shared_folder = _ignored
    outlive_host = _ignored


def parts(batches=4):
    model = torch.nn.Linear(1, 1)
    return model, torch.optim.SGD(model.parameters(), 1.0), DataLoader([torch.ones(1)] * batches)


def train(model, optimizer, batch):
    model(batch).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
