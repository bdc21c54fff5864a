"""What plain loops do besides training, as lines for the template of `generated_loops.py`.

`STEP` stands for the script's step counter. An evaluation follows each epoch, or every `EVERY` steps, and has the
number `epoch` and the agreed `score`. Patterns of one group exclude one another.
"""

from dataclasses import dataclass


@dataclass(frozen=True)
class Pattern:
    group: str
    setup: str = ""
    arguments: str = ""  # of `share`
    start: str = ""  # of an epoch
    before: str = ""  # a micro-batch
    backward: str = ""
    after: str = ""  # the optimizer's step
    end: str = ""  # of an epoch or interval
    finale: str = ""
    zipped: str = ""
    refusal: str = ""  # a regular expression, if a job cannot follow the pattern

    @property
    def needs_epochs(self):
        return bool(self.start or self.zipped)


_COPY = "average = copy.deepcopy(model).requires_grad_(False)"
_EARLY = (
    "if STEP < len(SCORES) * EVERY:\n    "  # Workers agree on their averages before the last update, and undo it.
)
_UPDATE = _EARLY + "for mean, own in zip(average.parameters(), model.parameters()): mean.data.lerp_(own.data, 0.1)"
_AVERAGE = "saved['average'] = list(average.parameters())"
_KEEP = "if score < best: best, kept = score, copy.deepcopy(model.state_dict())"
_BEST = "saved['best'] = list(kept.values())"
_SCHEDULER = "scheduler=scheduler"

FOLLOWED = {
    "rate divided in some epochs": Pattern("rate", start="if epoch in (1, 3): group['lr'] /= 2"),
    "rate kept in a variable": Pattern("rate", "rate = 0.05", end="rate *= 0.8; group['lr'] = rate"),
    "rate from the step": Pattern("rate", before="group['lr'] = 0.05 / (1 + STEP // 3)"),
    "rate at the first index": Pattern("rate", before="if index % MICRO == 0: group['lr'] = 0.05 / (1 + STEP)"),
    "warm-up by hand": Pattern("rate", before="if STEP < 4: group['lr'] = 0.01 * (1 + STEP)"),
    "warm-up that an epoch creates": Pattern(
        "rate",
        "scheduler = StepLR(optimizer, 2, 0.5)",
        _SCHEDULER,
        start="warm_up = LinearLR(optimizer, 0.1, total_iters=EVERY - 1) if epoch == 0 else None",
        after="if warm_up: warm_up.step()",
        end="scheduler.step()",
    ),
    "scheduler that a later epoch creates": Pattern(
        "rate",
        "decay = None",
        start="if epoch == 1: decay = StepLR(optimizer, 5, 0.8)",
        after="if decay: decay.step()",
    ),
    "scheduler per step": Pattern(
        "rate", "scheduler = StepLR(optimizer, 5, 0.8)", _SCHEDULER, after="scheduler.step()"
    ),
    "undeclared scheduler": Pattern("rate", "scheduler = StepLR(optimizer, 5, 0.8)", after="scheduler.step()"),
    "plateau": Pattern("rate", "scheduler = Plateau(optimizer, patience=1)", _SCHEDULER, end="scheduler.step(score)"),
    "undeclared plateau": Pattern("rate", "scheduler = Plateau(optimizer, patience=1)", end="scheduler.step(score)"),
    "weight decay that grows": Pattern("decay", end="group['weight_decay'] += 0.001"),
    "loss weight in a variable": Pattern("loss", end="if epoch == 1: weight = 0.5"),
    "loss weight in an object": Pattern(
        "loss", "options = Box(weight=1.0)", before="weight = options.weight", end="options.weight *= 0.9"
    ),
    "loss weight in a tensor": Pattern(
        "loss", "mix = torch.ones(2, 2)", before="weight = mix.mean().item()", end="mix[0] *= 0.5"
    ),
    "loss that is replaced": Pattern("loss", end="if epoch == 1: criterion = nn.SmoothL1Loss()"),
    "attribute of a layer": Pattern("layer", end="model[1].negative_slope += 0.05"),
    "layer that is unfrozen": Pattern("layer", start="if epoch < 2: model[0].requires_grad_(epoch == 1)"),
    "group that is added": Pattern(
        "layer",
        "later = group['params'].pop()",
        end="if epoch == 1: optimizer.add_param_group({'params': [later], 'lr': 0.01}); later.grad = None",
    ),
    "weights clipped in every step": Pattern(
        "layer", after="for own in model.parameters(): own.data.clamp_(-0.3, 0.3)"
    ),
    "average made with deepcopy": Pattern("average", _COPY, after=_UPDATE, finale=_AVERAGE),
    "declared average": Pattern("average", _COPY, "ema=average", after=_UPDATE, finale=_AVERAGE),
    "average in a dictionary": Pattern(
        "average",
        "average = Box(shadow={name: own.detach().clone() for name, own in model.named_parameters()})",
        after=_EARLY
        + "average.shadow = {n: average.shadow[n].lerp(own.data, 0.1) for n, own in model.named_parameters()}",
        finale="saved['average'] = list(average.shadow.values())",
    ),
    "average that a later epoch creates": Pattern(
        "average",
        "average = None",
        start="if epoch == 1: average = AveragedModel(model)",
        after=_EARLY + "if average: average.update_parameters(model)",
        finale=_AVERAGE,
    ),
    "average of epochs": Pattern(
        "average", "average = AveragedModel(model)", end="average.update_parameters(model)", finale=_AVERAGE
    ),
    "average swapped in": Pattern(
        "average",
        _COPY,
        after=_UPDATE,
        end="own = copy.deepcopy(model.state_dict())\n"
        "for one in average.state_dict(), own: model.load_state_dict(one)",
        finale=_AVERAGE,
    ),
    "frozen reference": Pattern("other", "fixed = copy.deepcopy(model)", finale="saved['fixed'] = [fixed[0].weight]"),
    "buffer of another module": Pattern(
        "other",
        "center = nn.Module(); center.register_buffer('mean', torch.zeros(8)); center.speed = 0.1",
        end="center.speed *= 0.8",
        after=_EARLY + "center.mean = center.mean.lerp(model[0].bias.data, center.speed)",
        finale="saved['center'] = [center.mean]",
    ),
    "best weights": Pattern("best", "best, kept = 9, copy.deepcopy(model.state_dict())", end=_KEEP, finale=_BEST),
    "best weights without a first copy": Pattern("best", "best = 9", end=_KEEP, finale=_BEST),
    "best weights in the state": Pattern(
        "best",
        "state = {'best': 9}",
        "state=state",
        end="if score < state['best']: state.update(best=score, kept=copy.deepcopy(model.state_dict()))",
        finale="saved['best'] = list(state['kept'].values())",
    ),
    "best weights under two names": Pattern(
        "best",
        "best = 9",
        end="fresh = copy.deepcopy(model.state_dict())\nif score < best: best, kept = score, fresh",
        finale=_BEST,
    ),
    "best model in an object": Pattern(
        "best",
        "stopper = Box(best=9, model=None)",
        end="if score < stopper.best: stopper.best, stopper.model = score, copy.deepcopy(model)",
        finale="saved['best'] = list(stopper.model.parameters())",
    ),
    "history": Pattern(
        "history", "scores = []", end="scores.append(score)", finale="saved['scores'] = [torch.tensor(scores)]"
    ),
    "sums divided by the step's count": Pattern(
        "gradient",
        "count = 0",
        backward="(loss * len(x)).backward(); count += len(x)\nif (index + 1) % MICRO == 0: divide(model, count)",
        after="count = 0",
    ),
    "clipped gradients": Pattern(
        "gradient", backward="(loss / MICRO).backward()\nif (index + 1) % MICRO == 0: clip(group['params'], 0.5)"
    ),
    "zip with a shuffled loader": Pattern(
        "data", "other = DataLoader(range(len(loader)), shuffle=True)", zipped="other"
    ),
}

_REPEATED = "when that step was repeated"
_REPLACES = "replaces the model's weights"

REFUSED = {
    "rate multiplied in every step": Pattern("rate", after="group['lr'] *= 0.99", refusal=_REPEATED),
    "rate from an own counter": Pattern("rate", "n = 0", after="n += 1; group['lr'] = 0.05 / n", refusal=_REPEATED),
    "rate divided in one step": Pattern("rate", after="if STEP == 11: group['lr'] /= 2", refusal=_REPEATED),
    "rate set in one step": Pattern("rate", before="if STEP == 11: group['lr'] = 0.01", refusal="only in step 11"),
    "return to the best weights": Pattern(
        "best", "best = 9", end=f"{_KEEP}\nelse: model.load_state_dict(kept)", refusal=rf"loop.py:\d+ {_REPLACES}"
    ),
    "layer that is reset": Pattern("layer", end="if epoch == 1: model[2].reset_parameters()", refusal=_REPLACES),
    "weights shrunk in one step": Pattern(
        "layer", after="for own in model.parameters() if STEP == 11 else (): own.data.mul_(0.5)", refusal=_REPLACES
    ),
    "unsynchronized layer that is unfrozen": Pattern(
        "layer", "model[0].requires_grad_(False)", end="model[0].requires_grad_()", refusal="`0.weight`.*also_sync="
    ),
    "second optimizer": Pattern(
        "other",
        "scale = torch.ones(3, requires_grad=True); second = torch.optim.Adam([scale])",
        after="scale.sum().backward(); second.step()",
        refusal=r"loop.py:\d+ steps an optimizer \(Adam\)",
    ),
    "teacher of one layer": Pattern(
        "other",
        "teacher = nn.Linear(4, 8)",
        after="teacher.weight.data.lerp_(model[0].weight.data, 0.1)",
        refusal="parameters of `teacher`",
    ),
    "epochs that grow": Pattern(
        "data", start="sampler.indices = range(BATCH * MICRO * (EVERY + epoch))", refusal="epochs have one length"
    ),
    "epochs that shrink": Pattern(
        "data", start="sampler.indices = range(BATCH * MICRO * (EVERY - epoch))", refusal="epochs have one length"
    ),
    "zip with a list": Pattern("data", zipped="range(len(loader))", refusal=r"loop.py:\d+ zips"),
}

PATTERNS = FOLLOWED | REFUSED
