"""Two workers that divide their evaluations in one process, the second after the first has finished.

The first worker finds every other part claimed, and repeats those once they are overdue. The second gets only what
the first has published of its own parts, so it computes the other half.
"""

import re
from contextlib import nullcontext
from types import SimpleNamespace

import torch

from anabranch.engines import meeting
from anabranch.engines.job_worker.evaluation import costs, division, parts

_PART = re.compile(r", (claim|part) \w+ (\d+)$")
FIRST, SECOND = 1, 2


class Facts:
    def __init__(self, worker, earlier=None):
        self.worker = worker
        self.values = {key: value for key, value in (earlier or {}).items() if owner(key) == FIRST}

    def known(self, key):
        if self.worker == FIRST and ", claim " in key and owner(key) == SECOND:
            return SECOND
        return self.values.get(key)

    def agree(self, key, value, **_):
        return self.values.setdefault(key, value)

    propose = agree


def owner(key):
    found = _PART.search(key)
    return found and (FIRST, SECOND)[int(found[2]) % 2]


class Immediately:
    """Stands for the pool of threads that sends and receives parts."""

    def __init__(self, *_):
        pass

    def submit(self, work, *given):
        result = work(*given)
        return SimpleNamespace(result=lambda: result)

    def shutdown(self, wait):
        pass


def simulate(monkeypatch):
    """Let every evaluation be worth dividing, and let nobody wait. Returns the list of the workers' messages."""
    said = []
    monkeypatch.setattr(costs, "MIN_EVALUATION_S", 0.0)
    monkeypatch.setattr(costs, "show", said.append)
    monkeypatch.setattr(division.EvaluationDivider, "_is_enabled", True)
    monkeypatch.setattr(costs, "transfer_s", lambda *_: 0.0)
    monkeypatch.setattr(meeting, "training_workers", lambda _: [FIRST, SECOND])
    monkeypatch.setattr(meeting, "versions", lambda _: [1])
    monkeypatch.setattr(meeting, "arrive", lambda *_: None)
    monkeypatch.setattr(meeting, "meet", lambda *_: True)
    monkeypatch.setattr(parts, "PATIENCE", 0.0)
    monkeypatch.setattr(parts, "FACT_LIMIT", 2**30)
    monkeypatch.setattr(parts, "ThreadPoolExecutor", Immediately)
    return said


def division_of(model: torch.nn.Module, facts, precision="32"):
    store = SimpleNamespace(parameters=list(model.parameters()), global_weights=nullcontext)
    client = SimpleNamespace(incarnation=facts.worker, vitals=SimpleNamespace(step_s=0.0))
    return division.EvaluationDivider(
        SimpleNamespace(store=store, client=client), facts, model, precision, lambda seconds: None, can_divide=True
    )


def prepare(shared, step):
    shared.prepare(f"evaluation at {step}", is_merged=True, is_final=False)
