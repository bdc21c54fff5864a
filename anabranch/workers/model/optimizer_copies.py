"""Applies global updates to the parameter copies that some optimizers keep.

Schedule-free AdamW steps from its own `z`, and mixed-precision optimizers from float32 master weights, which would
undo a change made only to the parameter. So adoption adds the same change to every copy.

Torch's own optimizers are known. Others are probed on tiny dummy parameters: two instances start at w and w + 1 and
step with zero gradients. State that then differs by 1 is a copy; gradient averages do not differ. A third instance
adopts the offset midway. If the offset fades faster than in the second, a copy was missed.
"""

from __future__ import annotations

import copy
import inspect
import logging
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from anabranch.errors import UsageError
from anabranch.hook.options import launched
from anabranch.workers.model.devices import forked_rng
from anabranch.workers.model.tensors import is_sharded, local

log = logging.getLogger("anabranch.worker")

OnAdopt = Callable[[dict[str, torch.Tensor]], object]
"""Receives the float32 change just applied to each parameter (or local shard), by name."""

Optimizers = torch.optim.Optimizer | Sequence[torch.optim.Optimizer] | None

_STEPS = 30  # zero-gradient steps in a probe
_WARM_UP = 2  # steps before the adoption, which create the state
_FADED = 0.1  # fraction of the offset that may be lost to half-precision rounding
_STAND_IN = 4  # elements of a stand-in, at most, in each dimension
_SMALL = 1 << 24  # size limit in elements for deep-copying an optimizer that cannot be reconstructed
_OF_TORCH = {"ASGD": frozenset({"ax"})}
_KNOWN = ("torch.optim.", "anabranch.")  # their optimizers keep no copies beyond `_OF_TORCH`

_State = tuple[str, Any]  # where a tensor is: ("state", key), ("group", key) or ("attribute", name)


@dataclass
class OptimizerCopies:
    """The copies of parameters that an optimizer keeps in its state or elsewhere, such as master weights."""

    optimizer: torch.optim.Optimizer | None = None
    keys: frozenset[str] = frozenset()  # in `optimizer.state[parameter]`
    fixed: dict[torch.nn.Parameter, list[torch.Tensor]] = field(default_factory=dict)
    others: list[OptimizerCopies] = field(default_factory=list)  # in the model's other optimizers

    def __bool__(self) -> bool:
        return bool(self.keys or self.fixed or any(self.others))

    def of(self, parameter: torch.nn.Parameter) -> Iterator[torch.Tensor]:
        """The copies of one parameter that exist by now."""
        yield from self.fixed.get(parameter, ())
        if self.optimizer is not None:
            state = self.optimizer.state.get(parameter, {})
        else:
            state = {}
        for key in self.keys:
            kept = state.get(key)
            if isinstance(kept, torch.Tensor) and kept.shape == parameter.shape:
                yield kept
        for other in self.others:
            yield from other.of(parameter)

    def move(self, parameter: torch.nn.Parameter, change: torch.Tensor) -> None:
        """Add the parameter's change to its copies. Non-finite elements are reset to the parameter."""
        live = local(parameter).detach()
        for kept in map(local, self.of(parameter)):
            moved = kept.detach().float() + change.to(kept.device)
            kept.detach().copy_(torch.where(torch.isfinite(moved), moved, live.to(kept.device).float()))


class Adopter:
    """Writes new global values to the parameters and to the optimizer's copies of them, and calls `on_adopt`."""

    def __init__(self, copies: OptimizerCopies | None = None, on_adopt: OnAdopt | None = None) -> None:
        self.copies = copies or OptimizerCopies()
        self._on_adopt = on_adopt

    @property
    def compares(self) -> bool:
        """Whether `put` needs the parameters' old values."""
        return bool(self.copies) or self._on_adopt is not None

    @torch.no_grad()
    def put(self, parts: Iterable[tuple[str, torch.nn.Parameter, torch.Tensor]]) -> None:
        """Write each (name, parameter, value), reshaping the value to the local shard."""
        changes: dict[str, torch.Tensor] = {}
        for name, parameter, value in parts:
            live = local(parameter)
            new = value.view(live.shape)
            if self.compares:
                change = new.to(live.device).float() - live.detach().float()
                live.copy_(new)
                self.copies.move(parameter, change)
                if self._on_adopt is not None:
                    changes[name] = change
            else:
                live.copy_(new)
        if self._on_adopt is not None:
            self._on_adopt(changes)


def adopter_for(
    parameters: Mapping[str, torch.nn.Parameter], optimizer: Optimizers, on_adopt: OnAdopt | None
) -> Adopter:
    """Build an adopter, probing the optimizers unless the user handles copies in `on_adopt`."""
    optimizers = [inner(wrapper) for wrapper in optimizers_of(optimizer)]
    ours = list(parameters.values())
    if not optimizers or on_adopt is not None:
        return Adopter(on_adopt=on_adopt)
    # One of several optimizers may train only parameters that stay local.
    relevant = [
        optimizer
        for optimizer in optimizers
        if {*map(id, _held(optimizer))} & {*map(id, ours)} or _matched(ours, _held(optimizer))
    ]
    first, *others = (find_copies(ours, optimizer) for optimizer in relevant or optimizers)
    first.keys = first.keys.union(*(other.keys for other in others))
    first.others = others
    return Adopter(first)


def has_hooks(optimizer: object) -> bool:
    return hasattr(optimizer, "_optimizer_step_pre_hooks")  # A wrapper may skip the constructor of its base.


def optimizers_of(argument: Optimizers) -> list[torch.optim.Optimizer]:
    """List the optimizers of an argument that may be one, several or none."""
    if isinstance(argument, Sequence):
        return list(argument)
    if argument is None:
        return []
    return [argument]


@dataclass(frozen=True)
class _CombinedOptimizers:
    """Presents the parameter groups of several optimizers as those of one."""

    optimizers: Sequence[torch.optim.Optimizer]

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]


def as_one(optimizers: Sequence[torch.optim.Optimizer]) -> Any:
    """Return the only optimizer, None, or an object with the `param_groups` of several."""
    if len(optimizers) > 1:
        return _CombinedOptimizers(optimizers)
    return next(iter(optimizers), None)


def outside_parameters(
    parameters: Sequence[torch.nn.Parameter], optimizers: Sequence[torch.optim.Optimizer]
) -> list[torch.nn.Parameter]:
    """List the tensors that the optimizers train beside the model's parameters, excluding master weights."""
    held = {id(tensor): tensor for optimizer in optimizers for tensor in _held(inner(optimizer))}
    ours = {id(parameter) for parameter in parameters}
    if ours.isdisjoint(held):  # The optimizers train copies of the model, or another model.
        return []
    strange = [t for t in held.values() if id(t) not in ours and t.requires_grad and t.is_floating_point()]
    masters = _matched([p for p in parameters if p.requires_grad and id(p) not in held], strange)
    copies = {id(tensor) for [tensor] in masters.values()}
    return [tensor for tensor in strange if id(tensor) not in copies and tensor.numel() > 0]


def _held(optimizer: torch.optim.Optimizer) -> list[torch.nn.Parameter]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def inner(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    """The optimizer itself: `accelerate` wraps it in one of its own."""
    wrapped = getattr(optimizer, "optimizer", None)
    if isinstance(wrapped, torch.optim.Optimizer):
        return wrapped
    return optimizer


def find_copies(parameters: list[torch.nn.Parameter], optimizer: torch.optim.Optimizer) -> OptimizerCopies:
    """Locate the optimizer's parameter copies without modifying it. Raises `UsageError` if some stay hidden."""
    kind = type(optimizer)
    masters = _masters(parameters, optimizer)
    if kind.__module__.startswith(_KNOWN):
        return OptimizerCopies(optimizer, _OF_TORCH.get(kind.__name__, frozenset()), masters)
    try:
        with forked_rng(parameters):
            roots, left = _try_out(parameters, optimizer)
    except Exception as error:  # a failed probe must not prevent training
        log.warning(
            "%s could not be probed (%s: %s): if it keeps a second copy of the parameters (masters, averages), it "
            "may undo global updates; %s",
            kind.__qualname__,
            type(error).__name__,
            error,
            "torch's own optimizers keep none" if launched() else "update that copy with join(on_adopt=…)",
        )
        return OptimizerCopies(optimizer, fixed=masters)
    if left is not None:
        if launched():
            where = "AnabranchCallback or anabranch.share"
        else:
            where = "anabranch.join"
        raise UsageError(
            f"{kind.__qualname__} keeps a second copy of the parameters that cannot be found: only {left:.0%} of a "
            f"global update is left after {_STEPS - _WARM_UP} steps without gradients. Update that copy with "
            f"`on_adopt` in {where}, or use another optimizer"
        )
    found = _collect(parameters, optimizer, roots)
    for parameter, kept in masters.items():
        found.fixed.setdefault(parameter, []).extend(kept)
    if found:
        log.info("%s keeps copies of the parameters: adopted values are written to them, too", kind.__qualname__)
    return found


# --- locating copies ------------------------------------------------------------------------------------------


def _masters(
    parameters: list[torch.nn.Parameter], optimizer: torch.optim.Optimizer
) -> dict[torch.nn.Parameter, list[torch.Tensor]]:
    """Find master weights: equal-valued tensors that the optimizer holds in place of the parameters."""
    theirs = _held(optimizer)
    ours = {id(p) for p in parameters}
    known = {id(p) for p in theirs}
    missing = [p for p in parameters if id(p) not in known]
    strange = [p for p in theirs if id(p) not in ours and not is_sharded(p)]
    if strange and any(map(is_sharded, missing)):
        raise UsageError(
            f"{type(optimizer).__qualname__} does not have the model's sharded parameters but whole ones, which the "
            "model no longer uses: it was made before fully_shard, or after a forward pass without a backward one. "
            "Call model.reshard(), then make the optimizer"
        )
    found = _matched(missing, [p for p in theirs if id(p) not in ours])
    if len(missing) == len(parameters) and not found:
        if launched():
            remedy = (
                "a job needs an optimizer whose step() trains the model. Replace a layer-wise one, which steps "
                'during the backward pass, by its plain form, such as optim="galore_adamw" for '
                '"galore_adamw_layerwise"'
            )
        else:
            remedy = "give anabranch.join the optimizer that trains this model, or none"
        raise UsageError(
            f"{type(optimizer).__qualname__} has none of the model's parameters, nor copies of them: {remedy}"
        )
    return found


def _matched(
    parameters: Iterable[torch.nn.Parameter], tensors: Iterable[torch.Tensor]
) -> dict[torch.nn.Parameter, list[torch.Tensor]]:
    """For each tensor the first parameter with its shape and its values (in the parameter's dtype)."""
    free = list(tensors)
    found = dict[torch.nn.Parameter, list[torch.Tensor]]()
    for parameter in parameters:
        for place, tensor in enumerate(free):
            # FSDP2 has freed the memory of a whole tensor that an optimizer kept, so reading it would crash.
            alike = tensor.shape == parameter.shape and is_sharded(tensor) == is_sharded(parameter)
            if alike and _same(tensor, parameter):
                found[parameter] = [free.pop(place)]
                break
    return found


def _same(tensor: torch.Tensor, parameter: torch.nn.Parameter) -> bool:
    live = local(parameter).detach()  # stay local: ranks may compare different tensors
    return torch.equal(local(tensor).detach().to(live.device, live.dtype), live)


def _collect(
    parameters: list[torch.nn.Parameter], optimizer: torch.optim.Optimizer, roots: set[_State]
) -> OptimizerCopies:
    """Match the tensors at `roots` to parameters. Raises `UsageError` if that fails."""
    found = OptimizerCopies(optimizer, frozenset(key for where, key in roots if where == "state"))
    theirs = _held(optimizer)
    for root in sorted(roots):
        kept = [tensor for other, tensor in _elsewhere(optimizer) if other == root]
        if [t.shape for t in kept] == [p.shape for p in theirs]:
            pairs = dict(zip(theirs, ([t] for t in kept), strict=True))
        else:
            pairs = _matched(parameters, kept)
        stale = not optimizer.state and not all(_same(tensor, p) for p, [tensor] in pairs.items())
        if stale or len(pairs) < len(kept):
            raise UsageError(
                f"{type(optimizer).__qualname__} keeps copies of the parameters in {root[1]!r} that differ from "
                "them: make the optimizer after the model was loaded, moved and cast, or give `on_adopt`"
            )
        for parameter, tensors in pairs.items():
            found.fixed.setdefault(parameter, []).extend(tensors)
    return found


def _elsewhere(optimizer: torch.optim.Optimizer) -> Iterator[tuple[_State, torch.Tensor]]:
    """Yield the tensors in group entries and attributes, with their locations."""
    for group in optimizer.param_groups:
        for key, value in group.items():
            if key != "params":
                yield from ((("group", key), tensor) for tensor in _tensors(value))
    for name, value in vars(optimizer).items():
        if name not in ("param_groups", "state", "defaults"):
            yield from ((("attribute", name), tensor) for tensor in _tensors(value))


def _tensors(value: Any, depth: int = 3) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        yield value
    elif depth and isinstance(value, (list, tuple, dict)):
        entries = value.values() if isinstance(value, dict) else value
        for entry in entries:
            yield from _tensors(entry, depth - 1)


# --- probing --------------------------------------------------------------------------------------------------


@dataclass
class _Dummy:
    """A new optimizer of the script's kind on dummy parameters, to find out whether it keeps copies of them."""

    optimizer: torch.optim.Optimizer
    parameters: list[torch.nn.Parameter]

    def step(self, times: int) -> None:
        for _ in range(times):
            for parameter in self.parameters:
                parameter.grad = torch.zeros_like(parameter)
            self.optimizer.step()

    def adopt(self, roots: set[_State]) -> None:
        """Add one to everything, as `Adopter` does when a version is adopted."""
        adopter = Adopter(_collect(self.parameters, self.optimizer, roots))
        adopter.put(("", p, p.detach().float() + 1.0) for p in self.parameters)


def _try_out(
    parameters: list[torch.nn.Parameter], optimizer: torch.optim.Optimizer
) -> tuple[set[_State], float | None]:
    """Return the locations of copies, and the remaining fraction of an adopted update if it fades."""
    make = _maker(parameters, optimizer)
    low = make(0.0)
    high = make(1.0)
    adopting = make(0.0)
    for dummy in (low, high, adopting):
        dummy.step(_WARM_UP)
    roots = _places(low, high)
    adopting.adopt(roots)
    for dummy in (low, high, adopting):
        dummy.step(_STEPS - _WARM_UP)
    for below, above, adopted in zip(low.parameters, high.parameters, adopting.parameters, strict=True):
        expected = float(_between(below, above))
        got = float(_between(below, adopted))
        if not expected > 0.5:
            raise ValueError("it moves the parameters even with zero gradients")
        if expected - got > _FADED:
            return roots, got / expected
    return roots, None


def _between(low: torch.Tensor, high: torch.Tensor) -> torch.Tensor:
    return (high.detach().float() - low.detach().float()).mean()


def _places(low: _Dummy, high: _Dummy) -> set[_State]:
    """The places where `high` differs by one from the other optimizer, as its parameters do."""
    found: set[_State] = set()
    for below, above in zip(low.parameters, high.parameters, strict=True):
        there = high.optimizer.state.get(above, {})
        for key, value in low.optimizer.state.get(below, {}).items():
            if _is_place(value, there.get(key)) and value.shape == below.shape:
                found.add(("state", key))
    pairs = zip(_elsewhere(low.optimizer), _elsewhere(high.optimizer), strict=True)
    found |= {root for (root, tensor), (_, other) in pairs if _is_place(tensor, other)}
    return found


def _is_place(low: Any, high: Any) -> bool:
    if not (isinstance(low, torch.Tensor) and isinstance(high, torch.Tensor) and low.shape == high.shape):
        return False
    return low.is_floating_point() and low.numel() > 0 and float(_between(low, high)) > 0.5


def _maker(parameters: list[torch.nn.Parameter], optimizer: torch.optim.Optimizer) -> Callable[[float], _Dummy]:
    """Return a factory for probes whose parameters start at a given offset."""

    def anew(offset: float) -> _Dummy:
        takes = inspect.signature(type(optimizer)).parameters
        settings = {key: value for key, value in optimizer.defaults.items() if key in takes}
        groups = [_stand_in_group(group, offset) for group in optimizer.param_groups]
        made = type(optimizer)(groups, **settings)
        return _Dummy(in_training(made), [p for group in groups for p in group["params"]])

    def whole(offset: float) -> _Dummy:
        mine = [torch.nn.Parameter(p.detach().clone()) for p in parameters]
        made = _double(optimizer, {id(p): double for p, double in zip(parameters, mine, strict=True)})
        _lift(made, mine, offset)
        return _Dummy(in_training(made), mine)

    try:
        anew(0.0)
    except Exception:
        if sum(p.numel() for p in parameters) > _SMALL:
            raise
        return whole
    return anew


def _double(optimizer: torch.optim.Optimizer, memo: dict[int, Any]) -> torch.optim.Optimizer:
    """A copy of an optimizer that shares nothing with it, neither hooks nor functions. (torch's own copy leaves
    attributes out.)"""
    kept = {
        name: value
        for name, value in vars(optimizer).items()
        if "_hooks" not in name and not (name == "step" and callable(value))  # patched by schedulers
    }
    odd = sorted(name for name, value in kept.items() if not _is_data(value))
    if odd:
        raise ValueError(f"its attribute {odd[0]!r} cannot be copied")
    made: torch.optim.Optimizer = object.__new__(type(optimizer))
    made.__dict__.update(copy.deepcopy({**kept, "state": defaultdict(dict)}, memo))
    for name in vars(optimizer).keys() - kept.keys() - {"step"}:
        made.__dict__[name] = OrderedDict()
    return made


def _is_data(value: Any) -> bool:
    if isinstance(value, (list, tuple)):
        return all(map(_is_data, value))
    if isinstance(value, dict):
        return all(_is_data(entry) for entry in value.values()) and type(value) in (dict, defaultdict, OrderedDict)
    return value is None or isinstance(value, (str, int, float, torch.Tensor, torch.dtype, torch.device))


def _lift(optimizer: torch.optim.Optimizer, parameters: list[torch.nn.Parameter], offset: float) -> None:
    """Add a constant to everything in a copied optimizer that equals a parameter."""
    kept = [*_held(optimizer), *(t for _, t in _elsewhere(optimizer))]
    copies = _matched(parameters, [t for t in kept if all(t is not p for p in parameters)])
    with torch.no_grad():
        for parameter in parameters:
            parameter.add_(offset)
            for double in copies.get(parameter, ()):
                double.add_(offset)


def _stand_in_group(group: Mapping[str, Any], offset: float) -> dict[str, Any]:
    """The group's settings, and a stand-in for each number of dimensions."""
    kinds = {p.ndim: p for p in reversed(group["params"])}
    settings = {key: _setting(value) for key, value in group.items() if key != "params" and _is_setting(value)}
    if "lr" in settings and float(settings["lr"]) == 0:  # a warm-up that has not begun
        settings["lr"] = 1e-3
    return {**settings, "params": [_stand_in(p, offset) for p in kinds.values()]}


def _stand_in(parameter: torch.Tensor, offset: float) -> torch.nn.Parameter:
    shape = [max(1, min(size, _STAND_IN)) for size in parameter.shape]
    values = torch.empty(shape).numel()
    start = torch.arange(1, values + 1, dtype=torch.float32).remainder(7).sub(3.0).div(8).reshape(shape)
    return torch.nn.Parameter((start + offset).to(parameter.device, parameter.dtype))


def _is_setting(value: Any) -> bool:
    return all(tensor.numel() == 1 for tensor in _tensors(value))


def _setting(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return value.detach().clone()
    return value


def in_training(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    """Schedule-free optimizers have a mode, and step in one of them only."""
    train = getattr(optimizer, "train", None)
    if callable(train):
        train()
    return optimizer
