"""How long a worker waits for the merge of its work before an evaluation, in virtual time."""

import math
from types import SimpleNamespace

import pytest

from anabranch.engines import merge_wait
from anabranch.engines.merge_wait import MERGE_TIMEOUT_S, SKIPPED_WAITS, MergeWait, ResultUse
from anabranch.spec import RunSpec
from anabranch.workers.member.heartbeat import Vitals
from anabranch.workers.member.updates.ledger import Ledger

FRAGMENTS = 8


class Worker:
    """While it waits, one fragment is merged every `merge_s`."""

    def __init__(self, monkeypatch, merge_s, *, is_left_out=False, gains=(2, 2)):
        self._merge_s = merge_s
        self._is_left_out = is_left_out
        self._now = 0.0
        self._merges = 0
        self._ledger = Ledger(FRAGMENTS)
        for fragment in range(FRAGMENTS):
            self._ledger.adopt(fragment, 0, keep=False)
        incarnation = SimpleNamespace(ledger=self._ledger, settings=RunSpec())
        job = SimpleNamespace(incarnations=[1, 2], gains=gains)
        client = SimpleNamespace(current=incarnation, paused=False, vitals=Vitals(), job=job, incarnation=1)
        client.is_host_lost = False
        self._wait = MergeWait(SimpleNamespace(client=client, stopped=lambda: None, await_data=self._adopt))
        monkeypatch.setattr(merge_wait, "time", SimpleNamespace(monotonic=lambda: self._now, sleep=self._sleep))

    def _sleep(self, seconds):
        self._now += seconds

    def _adopt(self, is_idle):
        if self._now >= (self._merges + 1) * self._merge_s:
            fragment = self._merges % FRAGMENTS
            self._ledger.adopt(fragment, self._ledger.version(fragment) + 1, keep=self._is_left_out)
            self._merges += 1

    def evaluate(self, use, *, is_called=False, saving_s=0):
        """Return whether its work was merged, and after how many seconds it evaluates."""
        self._ledger.step(1)
        if is_called:
            for fragment in range(FRAGMENTS):
                self._ledger.send(fragment, self._ledger.unmerged_work(fragment))
        began = self._now
        is_merged = self._wait.wait(use, saving_s)
        return is_merged, round(self._now - began)


@pytest.mark.parametrize("use", ResultUse)
def test_a_fast_merge_is_always_awaited(monkeypatch, use):
    worker = Worker(monkeypatch, 0.5)
    assert [worker.evaluate(use), worker.evaluate(use)] == [(True, 4)] * 2


def test_a_slow_merge_is_awaited_if_the_result_chooses_the_best_model(monkeypatch):
    assert Worker(monkeypatch, 3.0).evaluate(ResultUse.BEST_MODEL) == (True, 24)
    assert Worker(monkeypatch, 15.0).evaluate(ResultUse.BEST_MODEL, is_called=True) == (True, 120)


def test_a_slow_merge_is_awaited_for_as_long_as_dividing_the_evaluation_would_save(monkeypatch):
    assert Worker(monkeypatch, 3.0).evaluate(ResultUse.LOG, saving_s=50) == (True, 24)
    assert Worker(monkeypatch, 3.0).evaluate(ResultUse.LOG, saving_s=20) == (False, 20)


def test_the_wait_for_the_best_model_ends_if_nothing_is_merged_or_only_the_work_of_others(monkeypatch):
    assert Worker(monkeypatch, math.inf).evaluate(ResultUse.BEST_MODEL) == (False, MERGE_TIMEOUT_S)
    assert Worker(monkeypatch, 1.0, is_left_out=True).evaluate(ResultUse.BEST_MODEL) == (False, 34)


def test_a_futile_wait_is_rarely_repeated_for_a_result_that_is_only_logged(monkeypatch):
    worker = Worker(monkeypatch, 3.0)
    waits_s = [worker.evaluate(ResultUse.LOG)[1] for _ in range(SKIPPED_WAITS + 2)]
    assert waits_s == [MERGE_TIMEOUT_S, *[0] * SKIPPED_WAITS, MERGE_TIMEOUT_S]
    assert worker.evaluate(ResultUse.UNKNOWN) == (False, MERGE_TIMEOUT_S)


def test_a_worker_beside_spares_waits_only_if_the_result_may_matter(monkeypatch):
    worker = Worker(monkeypatch, 0.5, gains=(1, 0))
    assert worker.evaluate(ResultUse.LOG) == (False, 0)
    assert worker.evaluate(ResultUse.BEST_MODEL) == (True, 4)


def test_an_outage_is_no_reason_to_skip_the_next_wait(monkeypatch):
    worker = Worker(monkeypatch, math.inf)
    worker.evaluate(ResultUse.LOG)
    assert worker.evaluate(ResultUse.LOG) == (False, MERGE_TIMEOUT_S)
