"""A training script with the features that real loops combine.

Its loss is linear in the parameters, so no gradient depends on the weights. Each parameter is then a counter:

- `trunk` moves in every step, and each of the `heads` in the steps that have its task.
- `mismatch` moves only if an input meets another example's target, or a state of another batch than the one before.
- Under SGD, `seen` has an element for each example, which moves when that is trained.
- `weighed` moves by up to one step, depending on the step's share of rare batches. Only its gradient is clipped or
  divided by the step's tokens, so it shows whether those batches have the weight that they have alone.
"""

import inspect
import itertools
import random
from collections import deque
from dataclasses import dataclass, fields, replace

import torch
from torch import nn
from torch.utils.data import DataLoader

BATCH = 3
RATE = 1e-4
USUAL_LOSS = 10.0  # A batch whose rows all mismatch adds 1.
TOKEN_COUNTS = ("tokens in a tensor", "tokens in a number", "tokens from the model", "tokens read ahead")
CLIPPINGS = ("torch's norm", "torch's value", "own norm", "clamp", "hook")


@dataclass(frozen=True)
class Features:
    sources: str = "one"
    read_ahead: int = 0
    reads_across_epochs: bool = False
    skips: str = ""
    targets: str = "batch"
    has_own_generator: bool = False
    accumulation: int = 1
    heads: int = 1
    task_changes: str = "batch"
    optimizer: str = "sgd"
    has_two_optimizers: bool = False
    has_subclass: bool = False
    loss: str = "module"
    carries_state: bool = False
    is_shuffled: bool = False
    evaluates: bool = False
    weighing: str = ""
    epochs: int = 2
    epoch_batches: int = 36

    def __str__(self):
        values = {field.name: getattr(self, field.name) for field in fields(self)}
        return ", ".join(f"{name}={value!r}" for name, value in values.items() if value != getattr(Features, name))


def draw_features(draw: random.Random):
    def sometimes(chance, *values, otherwise=False):
        return draw.choice(values) if draw.random() < chance else otherwise

    several = ("zipped", "labels apart", "alternating", "every fourth", "by epoch", "cycled", "indexed")
    sources = sometimes(0.55, *several, "two in one loss", otherwise="one")
    by_position = ("first", "resume", "each first", "every fifth")
    skips = sometimes(0.45, *by_position, "by content", "forward memory", "backward memory", otherwise="")
    targets = sometimes(0.3, "cache", otherwise="batch") if sources != "two in one loss" else "batch"
    carries_state = sources == "one" and not skips and sometimes(0.2, True)
    accumulation = sometimes(0.45, 2, 2, 3, 4, otherwise=1)
    epochs = draw.randint(1, 3)
    needs_order = targets == "cache" or carries_state or sources == "labels apart"
    return Features(
        sources=sources,
        read_ahead=sometimes(0.45, 1, 1, 1, 2, 3, 4, otherwise=0),
        reads_across_epochs=sometimes(0.2, True),
        skips=skips,
        targets=targets,
        has_own_generator=sometimes(0.2, True),
        accumulation=accumulation,
        heads=sometimes(0.35, 2, 3, otherwise=1),
        task_changes=draw.choice(["batch", "batch", "step"]),
        optimizer=draw.choice(["sgd", "adam"]),
        has_two_optimizers=sometimes(0.2, True),
        has_subclass=sometimes(0.1, True),
        loss=draw.choice(["module", "function", "fused"]),
        carries_state=carries_state,
        is_shuffled=not needs_order and sometimes(0.6, True) and skips != "by content",  # It would skip others.
        evaluates=sometimes(0.3, True),
        epochs=epochs,
        epoch_batches=(30 + 18 * accumulation) // epochs + draw.randrange(3),
    )


def draw_weighing(features, draw: random.Random):
    """Add clipping or a count of tokens to some loops. Their result is known only under SGD, and in a fixed order."""
    if features.accumulation == 1 or "memory" in features.skips or draw.random() < 0.5:
        return features
    return replace(
        features,
        weighing=draw.choice(TOKEN_COUNTS + CLIPPINGS),
        optimizer="sgd",
        is_shuffled=False,
        epoch_batches=features.epoch_batches + 24 * features.accumulation // features.epochs,
    )


def tokens_of(numbers):
    """Return the tokens of each example. A third of the batches, without a period, have far more than the others."""
    batch = numbers.detach().long() // BATCH
    is_rare = (batch + 7) ** 3 % 1009 % 3 == 0
    return 1 + is_rare * (30 + batch % 11)


class Scan(torch.Tensor):
    """Like the tensors of medical imaging, it overrides a method with a narrower one."""

    def new_empty(self, size, **options):
        return super().new_empty(tuple(size), **options)


class Model(nn.Module):
    """A row of its output has the progress, the weight of a mismatch, the example's number and its state's error.

    With a weighing, it also has the term of `weighed` and the example's tokens.
    """

    def __init__(self, features, on_forward):
        super().__init__()
        self.trunk = nn.Parameter(torch.zeros(1))
        self.mismatch = nn.Parameter(torch.zeros(1))
        self.heads = nn.ParameterList(torch.zeros(1) for _ in range(features.heads))
        self.seen = None
        if features.optimizer == "sgd":
            self.seen = nn.Parameter(torch.zeros(features.epoch_batches * BATCH))
        self.weighed = nn.Parameter(torch.zeros(1)) if features.weighing else None
        self.on_forward = on_forward

    def forward(self, inputs, task, state=None):
        numbers = inputs[:, 0]
        progress = (self.trunk + self.heads[task]).expand(len(inputs))
        if self.seen is not None:
            progress = progress + self.seen[numbers.long()]
        state_error = torch.zeros_like(numbers) if state is None else numbers - state[:, 2] - BATCH
        columns = [progress, self.mismatch.expand(len(inputs)), numbers, state_error]
        if self.weighed is not None:
            tokens = tokens_of(numbers).float()
            columns += [self.weighed * (tokens - 0.99), tokens]
        outputs = torch.stack(columns, 1)
        self.on_forward(outputs)
        return outputs


def plain_loss(outputs, targets):
    progress, weight, numbers, state_error, *_ = outputs.unbind(1)
    is_wrong = (numbers != targets) | (state_error != 0)
    return (progress + (weight + 1) * is_wrong).mean() + USUAL_LOSS


class Criterion(nn.Module):
    def forward(self, outputs, targets):
        return plain_loss(outputs, targets)


class FusedLoss(torch.autograd.Function):
    """As with a GPU kernel, torch sees only the allocation of the results."""

    @staticmethod
    def forward(ctx, outputs, targets):
        ctx.gradient = torch.zeros_like(outputs)
        losses = torch.empty_like(targets)
        with torch._C.DisableTorchFunction():
            is_wrong = (outputs[:, 2] != targets) | (outputs[:, 3] != 0)
            ctx.gradient[:, 0] = 1 / len(outputs)
            ctx.gradient[:, 1] = is_wrong / len(outputs)
            losses.data.copy_(outputs[:, 0] + is_wrong + USUAL_LOSS)
        return losses.mean()

    @staticmethod
    def backward(ctx, gradient):
        return gradient * ctx.gradient, None


def reading_ahead(batches, count):
    held = deque()
    for batch in batches:
        held.append(batch)
        if len(held) > count:
            yield held.popleft()
    while held:
        yield held.popleft()


class Script:
    """`run` trains `model`. A machine that `is_small` lacks the memory for some batches."""

    def __init__(self, features, *, is_small=False):
        torch.manual_seed(0)
        self.features = features
        self.forward_passes = []
        self.losses = []
        self.model = Model(features, lambda outputs: self._on_forward(outputs, is_small))
        self._loss = {"module": Criterion(), "function": plain_loss, "fused": FusedLoss.apply}[features.loss]
        self._generator = torch.Generator().manual_seed(1)
        self._cache = torch.arange(features.epoch_batches * BATCH).float().split(BATCH)
        self._first = self._loader()
        self._second = self._loader()
        self._endless = itertools.chain.from_iterable(itertools.repeat(self._second))
        self._cycle = itertools.cycle(self._first) if features.sources == "cycled" else None
        self._state = None
        self._tokens = 0
        if features.weighing == "hook":
            self.model.weighed.register_hook(lambda gradient: gradient.clamp(max=1.0))
        parameters = list(self.model.parameters())
        groups = [parameters[:2], parameters[2:]] if features.has_two_optimizers else [parameters]
        kind = _new_class(torch.optim.SGD if features.optimizer == "sgd" else torch.optim.Adam)
        # Without momentum, each step of Adam along a constant gradient has exactly the length of its rate.
        options = {"betas": (0.0, 0.999)} if features.optimizer == "adam" else {}
        self._optimizers = [kind(group, RATE, **options) for group in groups]

    def _on_forward(self, outputs, is_small):
        skips = self.features.skips
        if is_small and "memory" in skips and self.model.training and _is_odd_one(outputs[:, 2], 1 / 4):
            if skips == "forward memory":
                _lack_memory()
            outputs.register_hook(_lack_memory)
        self.forward_passes.append(self.model.training)

    def _collate(self, numbers):
        batch = [torch.tensor([[number, 0.0] for number in numbers]), torch.tensor(numbers).float()]
        return [tensor.as_subclass(Scan) for tensor in batch] if self.features.has_subclass else batch

    def _loader(self):
        numbers = list(range(self.features.epoch_batches * BATCH))
        return DataLoader(numbers, BATCH, shuffle=self.features.is_shuffled, collate_fn=self._collate)

    def _epoch(self, epoch):
        """Yield each batch's place in its loader, its inputs and its targets."""
        features = self.features
        count = features.epoch_batches
        if features.sources == "alternating":
            iterators = [iter(self._first), iter(self._second)]
            yield from ((number // 2, *next(iterators[number % 2])) for number in range(count))
        elif features.sources in ("zipped", "labels apart"):
            for number, (first, second) in enumerate(zip(self._first, self._second, strict=False)):
                if features.sources == "zipped":
                    yield number, torch.cat([first[0], second[0]]), torch.cat([first[1], second[1]])
                else:
                    yield number, first[0], second[1]
        elif features.sources == "two in one loss":
            batches = itertools.islice(self._endless, count)
            yield from ((number, *batch) for number, batch in enumerate(batches))
        elif features.sources == "indexed":
            yield from ((number, *self._collate(self._cache[number].tolist())) for number in range(count))
        else:
            batches = self._second if features.sources == "by epoch" and epoch % 2 else self._first
            if self._cycle is not None:
                batches = itertools.islice(self._cycle, count)
            yield from ((number, *batch) for number, batch in enumerate(batches))

    def _epochs(self):
        features = self.features
        epochs = map(self._epoch, range(features.epochs))
        if not features.reads_across_epochs:
            return (reading_ahead(epoch, features.read_ahead) for epoch in epochs)
        batches = reading_ahead(itertools.chain.from_iterable(epochs), features.read_ahead)
        return (itertools.islice(batches, features.epoch_batches) for _ in range(features.epochs))

    def _counted_ahead(self, batches):
        if self.features.weighing != "tokens read ahead":
            yield from batches
            return
        while step := list(itertools.islice(batches, self.features.accumulation)):
            self._tokens = sum(tokens_of(inputs[:, 0]).sum() for _, inputs, _ in step)
            yield from step

    def _is_skipped(self, epoch, number, inputs):
        skips = self.features.skips
        if skips == "by content":
            return _is_odd_one(inputs[:, 0], 1 / 6)
        by_position = {
            "first": not epoch and not number,
            "resume": not epoch and number < 7,
            "each first": not number,
            "every fifth": number % 5 == 4,
        }
        return by_position.get(skips, False)

    def run(self):
        features = self.features
        for epoch, batches in enumerate(self._epochs()):
            self._state = None
            for number, (place, inputs, targets) in enumerate(self._counted_ahead(batches)):
                if self._is_skipped(epoch, number, inputs):
                    continue
                try:
                    self._train(epoch * features.epoch_batches + number, place, inputs, targets)
                except torch.cuda.OutOfMemoryError:
                    continue
                if len(self.losses) % features.accumulation == 0:
                    self._step()
            if features.evaluates:
                self.model.eval()
                with torch.no_grad():
                    self.model(torch.zeros(BATCH, 2), 0)
                self.model.train()

    def _train(self, number, place, inputs, targets):
        features = self.features
        # A machine that skips some batches would mix the tasks of two steps, also when it runs the script alone.
        changes_by_batch = features.task_changes == "batch" or "memory" in features.skips
        task = (number if changes_by_batch else number // features.accumulation) % features.heads
        if features.targets == "cache":
            targets = self._cache[place].repeat(len(targets) // BATCH)
        if features.has_own_generator:
            order = torch.randperm(len(inputs), generator=self._generator)
            inputs = inputs + torch.stack([torch.zeros(len(inputs)), order], 1)
        outputs = self.model(inputs, task, self._state)
        loss = self._loss(outputs, targets)
        weighed_term = self._weighed_term(inputs, outputs) if features.weighing else 0
        is_fourth = features.sources == "every fourth" and place % 4 == features.epoch_batches % 2
        if is_fourth or features.sources == "two in one loss":
            inputs, targets = next(self._endless)
            loss = (loss + self._loss(self.model(inputs, task), targets)) / 2
        if features.carries_state:
            self._state = outputs.detach()
        (loss / features.accumulation + weighed_term).backward()
        self.losses.append(loss.item())

    def _step(self):
        self._weigh()
        for optimizer in self._optimizers:
            optimizer.step()
        self.model.zero_grad()

    def _weighed_term(self, inputs, outputs):
        weighing = self.features.weighing
        term = outputs[:, 4].sum()
        if weighing == "tokens read ahead":
            return term / self._tokens
        if weighing == "tokens in a tensor":
            self._tokens += tokens_of(inputs[:, 0]).sum()
        elif weighing == "tokens in a number":
            self._tokens += int(tokens_of(inputs[:, 0]).sum())
        elif weighing == "tokens from the model":
            self._tokens += outputs[:, 5].detach().sum()
        return term

    def _weigh(self):
        weighing = self.features.weighing
        weighed = self.model.weighed
        if weighing == "torch's norm":
            nn.utils.clip_grad_norm_(weighed, 1.0)
        elif weighing == "torch's value":
            nn.utils.clip_grad_value_(weighed, 1.0)
        elif weighing == "own norm" and weighed.grad.norm() > 1:
            weighed.grad = weighed.grad / weighed.grad.norm()
        elif weighing == "clamp":
            weighed.grad.data.clamp_(-1.0, 1.0)
        elif weighing in TOKEN_COUNTS and weighing != "tokens read ahead":
            weighed.grad /= self._tokens
            self._tokens = 0


def _new_class(optimizer):
    """A class's step is wrapped once, when its first optimizer is made, and so would belong to an earlier worker."""
    step = inspect.unwrap(optimizer.step, stop=lambda step: not hasattr(step, "hooked"))
    return type(optimizer.__name__, (optimizer,), {"step": step, "__module__": optimizer.__module__})


def _lack_memory(*_):
    raise torch.cuda.OutOfMemoryError


def _is_odd_one(numbers, share):
    """This share of the batches are, without a period."""
    return random.Random(numbers[0].item()).random() < share
