"""A simulated fleet that shares a job, with a model of a few numbers."""

import random

import torch

from anabranch.queue.protocol.messages import JobRecipe
from anabranch.spec import parse_spec
from anabranch.workers.member.steps.step_sizes import StepSizes
from anabranch.workers.model.tensors import layout_of
from anabranch.workers.model.torch_store import TorchStore
from benchmarks.quality.job_world import JobWorld


class Script:
    can_boost = True

    def __init__(self, spec, layers=1):
        self.model = torch.nn.Sequential(*(torch.nn.Linear(2, 2) for _ in range(layers)))
        self.layout = layout_of(spec, self.model, {})
        self.store = TorchStore(self.model, self.layout)
        self.steps = []  # size and share of the job that was done
        self.boosts = []
        self.progress = 0.0  # in steps of the recipe

    def train(self, positions, done, boost):
        stride = self.chooser.stride[0] if self.chooser.status.recipe.averaged else 1
        with torch.no_grad():
            for parameter in self.model.parameters():
                parameter += 0.01 * boost * stride
        self.steps.append((positions.size, done))
        self.boosts.append(boost)
        self.progress += stride
        return positions.size, 1.0


class Fleet:
    """A step with the recipe's whole batch takes one second at speed 1."""

    def __init__(self, steps=100, batch=8, start=0, layers=1, **settings):
        self.layers = layers
        self.spec = parse_spec({"merge": {"matrix": "radial"}, **settings})
        self.recipe, self.scripts = JobRecipe(steps=steps, batch=batch, start=start), {}
        first = Script(self.spec, layers)
        theta = [first.store.initial(fragment.index) for fragment in first.layout.fragments]
        merge_s = [0.01] * len(theta)
        self.world = JobWorld(self.spec, first.layout, theta, 3.0 * steps + 100, latency_s=0.02, merge_s=merge_s)

    def join(self, name, speed=1.0, least=1, grain=1, fixed=0.0, noise=0.0):
        """`fixed` is the share of a whole step's time that a smaller batch does not save."""
        batch, script = self.recipe.batch, self.scripts.setdefault(name, Script(self.spec, self.layers))
        sizes = StepSizes(least, batch, grain, batch if grain == 1 else least)
        draw = random.Random(name)

        def seconds(items):
            return (fixed + (1 - fixed) * items / batch) / speed * draw.uniform(1 - noise, 1 + noise)

        return self.world.join(name, script, self.recipe, sizes, seconds)

    def finish(self):
        """Return how many times sooner than one machine the job was trained."""
        self.world.train()
        assert not self.world.notes
        return self.recipe.steps / self.world.now

    @property
    def trained(self):
        return sorted(position for own in self.world.sharing.values() for position in own.trained)

    def events(self, what):
        return [one.reason for one in self.world.engine.log if getattr(one, "what", "") == what]
