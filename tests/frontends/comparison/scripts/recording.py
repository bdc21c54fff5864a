"""The scripts' model, and their record: one line of JSON for everything that they observe."""

import hashlib
import json
import os
import time
from pathlib import Path

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from tests.frontends.comparison.scripts.cues import Cues
from tests.frontends.comparison.scripts.data import collate, heldout
from tests.frontends.comparison.scripts.options import Options


class Recorder:
    """An example counts as trained when an optimizer has stepped with its gradient."""

    def __init__(self, machine):
        self.cues = Cues(machine)
        self.position = dict  # the script's step, epoch and rate
        self._path, self._example_s = Path(machine.folder) / f"{machine.name}.jsonl", machine.example_s
        self._in_gradient = []
        register_optimizer_step_post_hook(self._stepped)

    def __deepcopy__(self, _):
        return self  # Weight averaging copies the model.

    def note(self, hook, **observed):
        if hook == "result":
            observed["peak"] = torch.standin.peak if hasattr(torch, "standin") else 0
        with self._path.open("a") as record:
            record.write(json.dumps({"hook": hook, **self.position(), **observed}) + "\n")

    def forward(self, numbers, editions):
        self.cues.follow()
        self.note("forward", editions=sorted(set(editions)))
        (torch.standin.launch if hasattr(torch, "standin") else time.sleep)(self._example_s * len(numbers))

    def backward(self, numbers, accumulates):
        self._in_gradient = [*self._in_gradient, numbers] if accumulates else [numbers]

    def _stepped(self, *_):
        self.note("optimizer.step", batches=self._in_gradient)
        self.cues.trained(sum(map(len, self._in_gradient)))


def install_device(options):
    """Call this before the script uses torch."""
    if options.device != "cpu":
        from tests.support.training import standin  # The oldest supported torch cannot import it.

        os.environ.update({"ACCELERATE_TORCH_DEVICE": options.device, standin.CAPACITY: str(options.memory or "inf")})
        standin.install()


def _predict(layers, x):
    return layers(x.to(layers[0].weight.dtype))[:, 0].float()


class Net(torch.nn.Module):
    """A regression whose held-out loss begins near 1."""

    def __init__(self, recorder, options=None):
        super().__init__()
        options = options or Options("")
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(4, options.width), torch.nn.Tanh(), torch.nn.Linear(options.width, 1)
        )
        self.to(options.device, torch.bfloat16 if options.precision == "bfloat16" else torch.float32)
        self._predict = _predict
        if options.compiled:
            self._predict = torch.compile(_predict, fullgraph=True, dynamic=False, backend="eager")
        self._recorder = recorder

    def forward(self, number, edition, x, labels, input_ids):
        predictions = self._predict(self.layers, x)
        if self.training and predictions.requires_grad:
            self._recorder.forward(number.tolist(), edition.tolist())
            first = self.layers[0].weight
            predictions.register_hook(lambda _: self._recorder.backward(number.tolist(), first.grad is not None))
        return {"loss": (predictions - labels).square().mean(), "logits": predictions}

    def num_parameters(self, **_):
        """The Trainer counts operations with this and, before version 5, with the next."""
        return sum(one.numel() for one in self.parameters())

    def floating_point_ops(self, inputs):
        return 6 * inputs["input_ids"].numel() * self.num_parameters()

    @torch.no_grad()
    def heldout_loss(self):
        rows = heldout()
        batch = collate([rows[number] for number in range(len(rows))])
        return (_predict(self.layers.cpu(), batch["x"]) - batch["labels"]).square().mean().item()


def digest(state):
    """Of the weights in a state dict, whatever their names begin with."""
    return hashlib.sha256(str([state[name].tolist() for name in sorted(state)]).encode()).hexdigest()[:12]
