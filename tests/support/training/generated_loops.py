"""Generates the source of a plain loop from `loop_patterns.py`, both as it was and converted to `anabranch.share`."""

import random
import textwrap
from dataclasses import dataclass

from tests.support.training.loop_patterns import FOLLOWED, PATTERNS

EPOCHS, EVERY, BATCH = 6, 8, 4
STEPS = EPOCHS * EVERY
SCORES = [5.0, 3.0, 4.0, 4.5, 3.5, 6.0]
BEST = SCORES.index(min(SCORES))

_HEAD = """
import copy
import torch
from torch import nn
from torch.nn.utils import clip_grad_norm_ as clip
from torch.optim.lr_scheduler import LinearLR, StepLR, ReduceLROnPlateau as Plateau
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader, SubsetRandomSampler, TensorDataset
import anabranch

class Box:
    def __init__(self, **values):
        vars(self).update(values)

def divide(model, count):
    for own in model.parameters():
        if own.grad is not None:
            own.grad /= count
"""

_SETUP = """
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 8), nn.LeakyReLU(0.1), nn.Linear(8, 2))
inputs = torch.randn(1 if UNIFORM else 400, 4).expand(400, 4)
sampler = SubsetRandomSampler(range(BATCH * MICRO * EVERY))
loader = DataLoader(TensorDataset(inputs, inputs[:, :2].tanh()), BATCH, sampler=sampler)
optimizer, criterion = torch.optim.SGD(model.parameters(), 0.05), nn.MSELoss()
group, weight, saved, step = optimizer.param_groups[0], 1.0, {}, 0
"""

_STEP = """
settings = [[(one['lr'], one['weight_decay']) for one in optimizer.param_groups], weight, str(criterion)]
settings += [model[1].negative_slope, model[0].weight.requires_grad]
number = STEP
optimizer.step()
if model[2].weight.grad is not None:
    observe('step', number, repr(settings))
model.zero_grad()
"""


@dataclass(frozen=True)
class GeneratedLoop:
    """The script calls `observe(kind, key, value)`. With `uniform` examples, its model does not depend on batches."""

    patterns: tuple
    by_epochs: bool = True
    micro: int = 1
    in_function: bool = True
    uniform: bool = True

    @classmethod
    def drawn(cls, seed, choices=FOLLOWED, including=(), **fixed):
        draw = random.Random(seed)
        by_epochs = any(PATTERNS[name].needs_epochs for name in including) or draw.random() < 0.6
        names = [name for name in choices if by_epochs or not PATTERNS[name].needs_epochs]
        chosen = {PATTERNS[name].group: name for name in (*draw.sample(names, min(6, len(names))), *including)}
        if chosen.get("layer") == "group that is added":  # Torch's schedulers fail on a group that is added later.
            chosen.pop("layer" if chosen.get("rate") in including else "rate", None)
        return cls(tuple(chosen.values()), by_epochs, draw.choice([1, 2, 3]), draw.random() < 0.5, **fixed)

    def _lines(self, place):
        return "\n".join(filter(None, (getattr(PATTERNS[name], place) for name in self.patterns)))

    def _training(self, converted):
        own = "enumerate(loader)" if self.by_epochs else "zip(range(MICRO), endless)"
        batches, other = "job.batches(numbered=True)" if converted else own, self._lines("zipped")
        return _block(
            f"for (index, (x, y)), _ in zip({batches}, {other}):" if other else f"for index, (x, y) in {batches}:",
            self._lines("before"),
            "loss = weight * criterion(model(x), y)",
            self._lines("backward") or "(loss / MICRO).backward()",
            _block("if (index + 1) % MICRO == 0:", _STEP, "" if converted else "step += 1", self._lines("after")),
        )

    def source(self, converted=True):
        score = "score = job.agree(SCORES[epoch]); job.report(score)" if converted else "score = SCORES[epoch]"
        end = score, "observe('weights', epoch, list(model.parameters()))", self._lines("end")
        if self.by_epochs:
            length, head = f"epochs={EPOCHS}", f"for epoch in {'job.epochs()' if converted else range(EPOCHS)}:"
            loop = _block(head, self._lines("start"), self._training(converted), *end)
        else:
            length, head = f"steps={STEPS}, every=EVERY", f"for _ in {'job.steps()' if converted else range(STEPS)}:"
            evaluation = _block("if STEP % EVERY == 0:", "epoch = STEP // EVERY - 1", *end)
            loop = _block(head, self._training(converted), evaluation)
        arguments = ", ".join([length, "accumulation=MICRO", "divisible=True", *self._lines("arguments").split()])
        share = f"job = anabranch.share(model, optimizer, loader, {arguments})"
        body = (
            _SETUP,
            self._lines("setup"),
            share if converted else "endless = (batch for _ in range(99) for batch in loader)",
            loop,
            self._lines("finale"),
            "saved['model'] = list(model.parameters())",
            "for name in saved: observe('saved', name, saved[name])",
            "observe('end', 'loss', (model(inputs) - inputs[:, :2].tanh()).square().mean().item())",
            "observe('end', 'step', STEP); observe('end', 'random', torch.rand(()).item())",
        )
        constants = f"BATCH, MICRO, EVERY, SCORES, UNIFORM = {BATCH, self.micro, EVERY, SCORES, self.uniform}"
        main = (_block("def main():", *body), "main()") if self.in_function else body
        return "\n".join((_HEAD, constants, *main, "")).replace("STEP", "job.step" if converted else "step")

    def run(self, events, converted=True):
        """Run it in this process, and append what it observes to `events`."""
        names = {"__name__": "__main__", "observe": Observer(events.append)}
        eval(compile(self.source(converted), "loop.py", "exec"), names)
        return events


class Observer:
    __slots__ = ("_write",)  # Its records are not the script's state, and must stay hidden from the job.

    def __init__(self, write):
        self._write = write

    def __call__(self, kind, key, value):
        is_tensors = kind in ("weights", "saved")
        self._write([kind, key, [x for one in value for x in one.flatten().tolist()] if is_tensors else value])


def of(kind, events):
    return {key: value for found, key, value in events if found == kind}


def foreign_steps(events, alone):
    """Return the steps that were trained with other settings than the script has there alone."""
    return [(event, of("step", alone)[event[1]]) for event in events if event[0] == "step" and event not in alone]


def _block(head, *parts):
    return "\n".join([head, *(textwrap.indent(part.strip("\n"), "    ") for part in parts if part)])
