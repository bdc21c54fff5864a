"""A diffusion LoRA with a batch of one, which the workers of an unchanged loop train in turns."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from functools import cached_property

import torch
from torch import nn

from benchmarks.quality.definition import Trained
from benchmarks.quality.loops import scripts
from benchmarks.quality.loops.fleet import Copy, Worker
from benchmarks.quality.loops.slow_links import SlowLinkFleet
from benchmarks.quality.same_model.comparison import Result

PICTURES = 20
INNER_STEPS = 4  # The planner allows this H to eight workers however short the job is.


class FewPictures(scripts.DiffusionLoRA):
    """A tiny pretrained denoiser learns a few pictures of a new style at a constant rate."""

    steps = 1500
    batch = 1
    files = ()

    @cached_property
    def _pictures(self) -> torch.Tensor:
        with torch.random.fork_rng():
            torch.manual_seed(1)
            return scripts.pictures(PICTURES, style=2)

    def model(self) -> nn.Module:
        with torch.random.fork_rng():
            torch.manual_seed(0)
            return super().model()

    def examples(self, count: int, *, held_out: bool = False) -> scripts.Batch:
        return scripts.noised(self._pictures[torch.randint(PICTURES, (count,))])

    def rate_at(self, step: int) -> float:
        return self.rate

    @torch.no_grad()
    def result(self, model: nn.Module) -> Result:
        torch.manual_seed(0)
        sets = {
            "training": self.examples(scripts.HELD_OUT),
            "held-out": scripts.noised(scripts.pictures(scripts.HELD_OUT, style=2)),
            "unrelated": scripts.noised(scripts.pictures(scripts.HELD_OUT, style=1)),
        }
        figures = {f"{name} loss": float(self.loss(model, batch)) for name, batch in sets.items()}
        return Result(figures, model(sets["held-out"][0]))

    def train_alone(self, seed: int) -> nn.Module:
        copy = Copy(self, seed)
        for step in range(self.steps):
            copy.compute_gradients(step)
            copy.optimizer.step()
        return copy.model

    def train_in_turns(self, seed: int, speeds: Sequence[float]) -> Trained:
        with ExitStack() as stack:
            workers = [Worker(self, seed, stack) for _ in speeds]
            turns = [round(10 * speed) if len(set(speeds)) > 1 else 1 for speed in speeds]
            outcome = SlowLinkFleet(workers, turns, INNER_STEPS).train()
        record = {"sooner": self.steps / workers[0].steps, "passes": outcome.share * len(workers), "H": INNER_STEPS}
        return workers[0].model, record
