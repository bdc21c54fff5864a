"""Serializes optimizer state as safetensors, by parameter name, for warm starts.

Gradient statistics such as AdamW's moments are nearly equal across workers. Only per-parameter state is sent, one
part per fragment, with any `AttachedStates`. Learning rate and weight decay stay local. For sharded models,
see `sharded_state.py`.
"""

from __future__ import annotations

import inspect
import json
import logging
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from safetensors.torch import load, save

from anabranch.errors import StateUnusable
from anabranch.workers.member.versions.warm_start import Parts, StateFragment, StateStore, WarmStart
from anabranch.workers.model.attached_states import AttachedStates
from anabranch.workers.model.optimizer_copies import Optimizers, in_training, inner, optimizers_of
from anabranch.workers.model.state_dtypes import loading_dtypes
from anabranch.workers.model.tensors import is_sharded, local, share_in, trainable

log = logging.getLogger("anabranch.worker")

ABOUT = "/about"  # JSON: no parameter has an empty name
ATTACHED = "/attached"  # likewise
MIN_COVERED = 0.9  # fraction of trainable elements that a peer's state must cover
_NOT_NEGATIVE = {"exp_avg_sq", "max_exp_avg_sq", "square_avg", "sum", "exp_inf", "acc_delta", "row_var", "col_var"}

State = dict[str, torch.Tensor]
"""By "parameter/key", on the host; a plain number is a float64 of no dimension."""

Moments = dict[torch.Tensor, dict[str, Any]]


@dataclass(frozen=True)
class StateShard:
    """A process's shard of a state tensor, on the host, with its position in the full tensor."""

    values: torch.Tensor
    shape: torch.Size
    place: tuple[slice, ...]


StateShards = dict[str, StateShard]
"""By "parameter/key", as in `State`."""


def copy_state(model: torch.nn.Module, optimizers: Optimizers) -> StateShards:
    """Copy the local state at a step boundary. Raises `StateUnusable` if there is none."""
    owners = _owners(optimizers)
    copied: StateShards = {}
    for name, parameter in trainable(model):
        optimizer = owners.get(parameter)
        if optimizer is None or not _is_warm(state := optimizer.state.get(parameter, {})):
            continue
        for key, value in state.items():
            if isinstance(value, torch.Tensor):
                if value.ndim and is_sharded(parameter) != is_sharded(value):
                    raise StateUnusable(f"{_kind(optimizer)} keeps {key!r} of {name!r} with unsupported sharding")
                values = local(value).detach().to("cpu", copy=True).contiguous()
                copied[f"{name}/{key}"] = StateShard(values, value.shape, share_in(value))
            elif isinstance(value, (int, float)):
                copied[f"{name}/{key}"] = _whole(torch.tensor(value, dtype=torch.float64))
            elif value is not None:
                raise StateUnusable(f"{_kind(optimizer)} keeps a {type(value).__name__} as {key!r} of {name!r}")
    if not copied:
        raise StateUnusable(f"{_kind(optimizers)} keeps no state, or none yet")
    copied[ABOUT] = _as_json({"optimizer": _kind(optimizers)})
    return copied


def _as_json(value: object) -> StateShard:
    return _whole(torch.frombuffer(bytearray(json.dumps(value).encode()), dtype=torch.uint8))


def parameter_of(path: str) -> str:
    """The name of the parameter that a value is kept for; empty for `ABOUT`."""
    return path.rpartition("/")[0]


def pack(shares: Sequence[StateShards]) -> memoryview:
    """Assemble and serialize the shards. CPU-bound. Raises `StateUnusable` if one is missing."""
    if len(shares) == 1:
        return memoryview(save({path: share.values for path, share in shares[0].items()}))
    state: State = {}
    for path, first in shares[0].items():
        state[path] = torch.empty(first.shape, dtype=first.values.dtype)
        missing = first.shape.numel()
        for share in (of[path] for of in shares if path in of):
            state[path][share.place] = share.values
            missing -= share.values.numel()
        if missing > 0:
            raise StateUnusable(f"not every process of this model keeps {path!r}")
    return memoryview(save(state))


def unpacked(data: memoryview) -> State:
    """Invert `pack`. Raises `StateUnusable` for invalid data."""
    try:
        return load(bytes(data))
    except Exception as error:
        raise _unusable(error) from error


class OptimizerState:
    """Exports and imports this process's optimizer state for warm starts. It may be one rank's shard."""

    def __init__(
        self,
        model: torch.nn.Module,
        optimizers: Optimizers,
        fragments: Sequence[Sequence[str]],
        copies: frozenset[str] = frozenset(),
        attached: AttachedStates | None = None,
    ) -> None:
        """`copies` names the state keys that hold parameter copies. These are set from the local weights, since the
        peer's weights differ."""
        self._model = model
        self._optimizers = optimizers
        self._attached = attached or AttachedStates()
        self._taken_attached: dict[str, Any] = {}
        self._copies = copies
        self._fragments = [{"", *names} for names in fragments]
        self._taken: Moments = {}
        self._before: list[Moments] | None = None  # each optimizer's state before `finish`

    def parts(self) -> Parts:
        copied = self.shares()
        return (pack([copied.popleft()]) for _ in range(len(copied)))

    def shares(self) -> deque[StateShards]:
        """Copy the local state, split by fragment."""
        copied = copy_state(self._model, self._optimizers) | {ATTACHED: _as_json(self._attached.collect())}
        return deque({path: copied[path] for path in copied if parameter_of(path) in of} for of in self._fragments)

    def take(self, part: StateFragment) -> int | None:
        if part.first:
            self.begin()
        self.check(unpacked(part.data))
        if not part.last:
            return None
        return self.finish()

    def begin(self) -> None:
        """Start loading a peer's state. The local optimizer must have none."""
        self._taken = {}
        self._before = None
        self._check_is_new()

    def _check_is_new(self) -> None:
        owners = _owners(self._optimizers)
        known = (parameter for _, parameter in trainable(self._model) if parameter in owners)
        if any(_is_warm(owners[parameter].state.get(parameter, {})) for parameter in known):
            raise StateUnusable("the local optimizer already has state")

    def check(self, part: State) -> None:
        """Validate a part against the local optimizer, and stage it for `finish`. A different class, key or shape, a
        non-finite value, or a negative second moment raises `StateUnusable`."""
        try:
            self._taken |= _checked(self._model, self._optimizers, part)
            if ATTACHED in part:
                self._taken_attached = dict(json.loads(part[ATTACHED].numpy().tobytes()))
        except StateUnusable:
            raise
        except Exception as error:  # it came from somewhere else, and optimizers differ
            raise _unusable(error) from error

    def finish(self) -> int:
        """Load the staged state and return the parameter count. On `StateUnusable`, nothing has changed."""
        self._check_is_new()  # it may have made steps since the first part
        size = sum(parameter.numel() for _, parameter in trainable(self._model) if parameter.requires_grad)
        covered = sum(parameter.numel() for parameter in self._taken)
        if covered < MIN_COVERED * size:
            raise StateUnusable(f"the peer's state covers only {covered / size:.0%} of the parameters")
        taken = self._taken
        self._taken = {}
        for parameter, kept in taken.items():
            for key in self._copies & kept.keys():
                kept[key] = parameter.detach().to(kept[key].dtype, copy=True)
        optimizers = _required(self._optimizers)
        self._before = [{parameter: dict(kept) for parameter, kept in one.state.items()} for one in optimizers]
        try:
            for optimizer in optimizers:
                _apply(optimizer, taken)
        except Exception as error:
            self.undo()
            raise _unusable(error) from error
        self._attached.receive(self._taken_attached)
        return len(taken)

    def drop(self) -> None:
        self._taken = {}

    def undo(self) -> None:
        """Revert `finish`, if it ran."""
        if self._before is not None:
            for optimizer, before in zip(_required(self._optimizers), self._before, strict=True):
                optimizer.state.clear()
                optimizer.state.update(before)
            self._before = None


def exchange(
    warm: WarmStart, store: StateStore, soon: Callable[[Callable[[], object]], None], *, wanted: bool
) -> bool:
    """At a step boundary, serve a state request and load a received part if `wanted`. Returns whether a peer's state
    is now fully loaded. `soon` schedules a call in the I/O thread."""
    if warm.wanted:
        warm.wanted = False
        try:
            mine: Parts | str = store.parts()
        except Exception as error:  # another worker's request must not stop training
            mine = f"{type(error).__name__}: {error}"
        soon(partial(warm.give, mine))
    part = warm.arrived
    if part is None:
        return False
    warm.arrived = None  # clear only after reading, since the I/O thread may set it at any time
    if not wanted:
        log.info("a peer's optimizer state came too late")
        store.drop()
        soon(warm.came_too_late)
        return False
    count = None
    reason = None
    try:
        count = store.take(part)
        if count is not None:
            log.info("warm start: a peer's optimizer state for %d parameters", count)
    except StateUnusable as error:
        reason = str(error)
        store.drop()
    soon(partial(warm.tried, reason))
    return count is not None


def reset_non_finite(
    optimizers: Optimizers, copies: frozenset[str], agree: Callable[[list[bool]], list[bool]] = list
) -> int:
    """Reset non-finite optimizer state, which would corrupt every later step, and return the number of parameters
    affected. `agree` combines per-parameter flags across ranks."""
    return sum(_reset_non_finite(inner(optimizer), copies, agree) for optimizer in optimizers_of(optimizers))


def _reset_non_finite(
    optimizer: torch.optim.Optimizer, copies: frozenset[str], agree: Callable[[list[bool]], list[bool]]
) -> int:
    """Reset each parameter's state that is not finite on some rank. `agree` combines the ranks' flags."""
    parameters = [(group, parameter) for group in optimizer.param_groups for parameter in group["params"]]
    kept = [optimizer.state.get(parameter, {}) for _, parameter in parameters]
    finite = agree([all(_is_finite(value) for key, value in of.items() if key not in copies) for of in kept])
    non_finite = [place for place, is_finite in enumerate(finite) if not is_finite]
    for place in non_finite:
        fresh = _fresh(optimizer, *parameters[place], kept[place])
        for key in fresh.keys() - copies:
            kept[place][key] = _overwritten(kept[place].get(key), fresh[key])
    for state in kept:
        # SGD's momentum may be huge although it is finite, and nothing divides by its size.
        if isinstance(optimizer, torch.optim.SGD) and state.get("momentum_buffer") is not None:
            state["momentum_buffer"].zero_()
    return len(non_finite)


@torch.no_grad()
def _overwritten(old: Any, new: Any) -> Any:
    """Write a tensor in place if possible, because a captured CUDA graph keeps using its address."""
    if (
        isinstance(old, torch.Tensor)
        and type(old) is type(new)
        and (old.shape, old.layout) == (new.shape, new.layout)
    ):
        return old.copy_(new)
    return new


def _fresh(
    optimizer: torch.optim.Optimizer, group: dict[str, Any], parameter: torch.nn.Parameter, kept: dict[str, Any]
) -> dict[str, Any]:
    """Return a parameter's initial state, or zeros if probing fails (it may need more arguments or a closure)."""
    try:
        return _template(optimizer, group, parameter)
    except Exception:  # training must continue with any optimizer
        return {key: _zero(value) for key, value in kept.items()}


def _zero(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return torch.zeros_like(value)
    if isinstance(value, (int, float)):
        return type(value)(0)
    return value


def _is_finite(value: Any) -> bool:
    return not isinstance(value, torch.Tensor) or bool(torch.isfinite(local(value)).all())


def _required(optimizers: Optimizers) -> list[torch.optim.Optimizer]:
    if not optimizers_of(optimizers):
        raise StateUnusable("the session was not given its optimizer")
    return list(map(inner, optimizers_of(optimizers)))


def _owners(optimizers: Optimizers) -> dict[torch.Tensor, torch.optim.Optimizer]:
    """Return the optimizer of each parameter."""
    owners: dict[torch.Tensor, torch.optim.Optimizer] = {}
    for optimizer in _required(optimizers):
        for parameter in (parameter for group in optimizer.param_groups for parameter in group["params"]):
            if owners.setdefault(parameter, optimizer) is not optimizer:
                raise StateUnusable("two optimizers train the same parameter")
    return owners


def _is_warm(state: dict[str, Any]) -> bool:
    """Whether there is a state that has seen gradients. Some optimizers make one before the first gradient."""
    return bool(state) and float(state.get("step", 1)) >= 1


def _kind(optimizers: Optimizers) -> str:
    return " and ".join(f"{type(one).__module__}.{type(one).__qualname__}" for one in _required(optimizers))


def _unusable(error: Exception) -> StateUnusable:
    return StateUnusable(f"the peer's state cannot be used: {type(error).__name__}: {error}")


def _whole(value: torch.Tensor) -> StateShard:
    return StateShard(value, value.shape, share_in(value))


def _checked(model: torch.nn.Module, optimizers: Optimizers, part: State) -> Moments:
    """Validate a part of a peer's optimizer state against these optimizers. Raises `StateUnusable`."""
    about = json.loads(part[ABOUT].numpy().tobytes())
    ours = {"optimizer": _kind(optimizers)}
    if about != ours:
        raise StateUnusable(f"the peer's optimizer is {str(about)[:200]}, ours is {ours}")
    owners = _owners(optimizers)
    all_groups = (group for optimizer in _required(optimizers) for group in optimizer.param_groups)
    groups = {parameter: group for group in all_groups for parameter in group["params"]}
    found: dict[str, State] = {}
    for path, value in part.items():
        found.setdefault(parameter_of(path), {})[path.rpartition("/")[2]] = value
    known = [(name, parameter) for name, parameter in trainable(model) if name in found and parameter in groups]
    # Build all templates before validating: they run optimizer steps, which may be collective.
    templates = [_template(owners[parameter], groups[parameter], parameter) for _, parameter in known]
    pairs = zip(known, templates, strict=True)
    return {parameter: _as_ours(name, found[name], template) for (name, parameter), template in pairs}


def _template(
    optimizer: torch.optim.Optimizer, group: dict[str, Any], parameter: torch.nn.Parameter
) -> dict[str, Any]:
    """Find the state's structure by stepping a dummy parameter with a zero gradient."""
    stand_in = torch.nn.Parameter(torch.zeros_like(parameter))
    stand_in.grad = torch.zeros_like(parameter)
    takes = inspect.signature(type(optimizer)).parameters
    settings = {key: value for key, value in optimizer.defaults.items() if key in takes}
    one = in_training(type(optimizer)([{**group, "params": [stand_in]}], **settings))
    one.step()
    return dict(one.state[stand_in])


def _as_ours(name: str, found: State, template: dict[str, Any]) -> dict[str, Any]:
    """Validate the peer's values and convert them to the local optimizer's types."""
    wanted = {key: value for key, value in template.items() if value is not None}
    if found.keys() != wanted.keys():
        raise StateUnusable(f"{name!r}: the peer keeps {', '.join(sorted(found))}, not {', '.join(sorted(wanted))}")
    ours: dict[str, Any] = dict(template)
    for key, value in found.items():
        like = wanted[key]
        if isinstance(like, torch.Tensor):
            there = local(like)
        else:
            there = torch.empty((), dtype=torch.float64)
        if value.shape != there.shape:
            raise StateUnusable(f"{key} of {name!r} has the shape {list(value.shape)} instead of {list(there.shape)}")
        value = value.to(there.dtype)
        if not bool(torch.isfinite(value).all()):
            raise StateUnusable(f"{key} of {name!r} is not finite")
        if key in _NOT_NEGATIVE and bool((value < 0).any()):
            raise StateUnusable(f"{key} of {name!r} is below zero")
        if key == "step" and not 1 <= value.item() < 2**53:
            raise StateUnusable(f"step of {name!r} is not a valid step count")
        there.copy_(value)
        if isinstance(like, torch.Tensor):
            ours[key] = like
        else:
            ours[key] = type(like)(value.item())
    return ours


def _apply(optimizer: torch.optim.Optimizer, state: Moments) -> None:
    """Put the state in by `load_state_dict`, which gives everything the place and form that the optimizer wants."""
    own = optimizer.state_dict()
    for live, saved in zip(optimizer.param_groups, own["param_groups"], strict=True):
        for parameter, number in zip(live["params"], saved["params"], strict=True):
            if parameter in state:
                own["state"][number] = state[parameter]
    groups = optimizer.param_groups
    with loading_dtypes(preserve=False):
        optimizer.load_state_dict(own)
    optimizer.param_groups = groups  # Torch creates equal ones, but the script may refer to these.
