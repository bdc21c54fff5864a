"""Trains or repeats batches as the worker of an unchanged loop does, in this process and without a run."""

from collections import Counter

import torch
from torch import nn

from anabranch.frontends.unchanged_loop.evidence.examination import WINDOW_BATCHES, Examination
from anabranch.frontends.unchanged_loop.evidence.obstacles import Evidence
from anabranch.frontends.unchanged_loop.patches.backward import watch_backward
from anabranch.frontends.unchanged_loop.patches.operations import unobserved
from anabranch.frontends.unchanged_loop.patches.stand_ins import StandIn
from anabranch.frontends.unchanged_loop.repetition.draws import RandomStates
from anabranch.frontends.unchanged_loop.repetition.repeater import Repeater
from anabranch.frontends.unchanged_loop.states import TrackedBatch

BATCH = 3
TURNS = [1] * WINDOW_BATCHES + [1, 0] * 12  # So many repetitions show whether they save anything.
_calls = Counter()  # A module that counted them itself would never be repeated.


class Counted(nn.Sequential):
    @property
    def calls(self):
        return _calls[self]

    def forward(self, inputs, scale=1):
        _calls[self] += 1
        return super().forward(inputs) * scale


class TurnTaker:
    """`data` has the inputs, labels and indices of the current batch, or whatever `draw` returns."""

    def __init__(self, stack, model=None, *, has_own_data=False, draw=None, data_seed=2):
        self.model = model or Counted(nn.Linear(4, 8), nn.Dropout(0.5), nn.Linear(8, 4))
        self.evidence = Evidence()
        self.examination = Examination(self.evidence, list(self.model.parameters()), BATCH, stack)
        draws = RandomStates(1, data_seed, stack)
        parts = {id(part) for part in self.model.modules() if any(one.requires_grad for one in part.parameters())}
        self.repeater = Repeater(draws, self.examination, parts, torch.is_grad_enabled, lambda: None, stack)
        self.gradients = self.repeater.gradients
        self.has_own_data = has_own_data
        self.has_loader = True
        self.is_own = True
        self.data = None
        self.position = 0
        self._draw = draw
        self._stand_in = StandIn()
        self._generator = torch.Generator().manual_seed(0)
        watch_backward(self, stack)

    def before_backward(self, backward):
        self.repeater.before_backward(backward)
        self.examination.before_backward(backward)
        return float(self.is_own)

    def after_backward(self, backward):
        self.examination.after_backward(backward)

    def run(self, body, turns):
        """`turns` has a 1 for each batch that it trains, and a 0 for each that it repeats."""
        results = []
        for self.is_own in turns:
            self.model.zero_grad()
            self._begin_batch()
            results.append(body(self.model))
            self.examination.end_step()
            self.repeater.end()
            self.examination.end_batch()
            self.position += 1
        return results

    @unobserved()
    def _begin_batch(self):
        batch = TrackedBatch(BATCH, BATCH, indices=list(range(self.position * BATCH, (self.position + 1) * BATCH)))
        if self.is_own or self.has_own_data:
            values = [torch.randn(BATCH, 4, generator=self._generator) for _ in range(2)]
            self.data = self._draw() if self._draw else [*values, torch.tensor(batch.indices)]
            if self.examination.is_complete:
                self._stand_in.keep(self.data)
        elif self._draw and self._stand_in.is_ready:
            self.data = self._stand_in.copy()
        if not self.has_own_data:
            self.examination.receive(batch, self.data)
        self.repeater.choose_draws(None if self.has_loader else (self.position, 0))
        self.examination.begin_batch(batch)
        (self.repeater.record if self.is_own else self.repeater.repeat)(has_own_data=self.has_own_data)
