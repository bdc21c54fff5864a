"""The tensors that a loop keeps beside its synchronized ones: copies of the weights, and other modules.

A copy is recognized by the names or shapes of its tensors, whether it is a module, a dictionary or a list.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass, field
from typing import Any

import torch

from anabranch.errors import UsageError
from anabranch.frontends.share_loop.samples import is_dense, on_host, overwrite, sample, spread
from anabranch.frontends.share_loop.share_setup import ShareSetup
from anabranch.frontends.share_loop.state.variables import Found, LoopVariables, Path, path_text
from anabranch.queue.protocol.messages import pack, unpack
from anabranch.workers.common.notes import is_rank_0
from anabranch.workers.model.optimizer_copies import inner
from anabranch.workers.model.tensors import is_sharded, local, persistent_buffers, plain_name, reshard, unwrapped

Tensors = dict[str, torch.Tensor]

SAMPLED_TENSORS = 16  # tensors of each holder


@dataclass
class TensorContainer:
    """A module, dictionary or list of tensors that a script keeps beside its model, such as an EMA."""

    kind: str
    tensors: Tensors
    originals: dict[str, str]  # for a copy of the weights: the model's name of each tensor
    attributes: dict[str, Any] = field(default_factory=dict)  # of the object that may count an average's updates

    @property
    def counters(self) -> dict[str, Any]:
        return {name: attribute for name, attribute in self.attributes.items() if type(attribute) in (int, float)}

    @property
    def is_sendable(self) -> bool:
        return not any(map(is_sharded, self.tensors.values()))


def _parameters(module: torch.nn.Module) -> Tensors:
    return {plain_name(name): parameter for name, parameter in unwrapped(module).named_parameters()}


def _buffers(module: torch.nn.Module) -> Tensors:
    return {name: buffer for name, _, buffer in persistent_buffers(module)}


def _address(tensor: torch.Tensor) -> int:
    if not is_dense(tensor):
        return 0
    if is_sharded(tensor):
        tensor = local(tensor)
    return tensor.data_ptr()


def _paired(own: Tensors, model: Tensors) -> dict[str, str]:
    is_alike = len(own) == len(model) and all(
        not torch.nn.parameter.is_lazy(a) and a.shape == b.shape
        for a, b in zip(own.values(), model.values(), strict=True)
    )
    if not is_alike:
        return {}
    return dict(zip(own, model, strict=True))


class WeightCopies:
    """Finds a loop's copies of the weights. After joining, `synchronized` has the names of the run's tensors."""

    def __init__(self, setup: ShareSetup, variables: LoopVariables) -> None:
        self._setup = setup
        self._variables = variables
        self._trained = [name for name, parameter in _parameters(setup.model).items() if parameter.requires_grad]
        self.synchronized: Container[str] = ()
        self.weights: Tensors = {}  # the model's, as of the last search

    def holders(self, found: Found) -> dict[Path, TensorContainer]:
        """Return the modules, lists and dictionaries among the loop's variables that have unsynchronized tensors."""
        model = self._setup.model
        reshard(model)
        parameters = _parameters(model)
        buffers = _buffers(model)
        self.weights = parameters | buffers
        trained = {name: parameters[name] for name in self._trained if name in parameters}
        taken = {0, *(_address(weight) for name, weight in self.weights.items() if name in self.synchronized)}
        for group in (group for optimizer in self._setup.optimizers for group in inner(optimizer).param_groups):
            taken.update(map(_address, group["params"]))
        taken.update(_address(tensor) for p in trained.values() for tensor in (p, p.grad) if tensor is not None)
        candidates = self._modules(found, parameters, buffers)
        for path, value in found.items():
            if issubclass(type(value), dict | list) and (holder := self._container(value, [trained, parameters])):
                candidates[path] = holder
        holders = {}
        for path, holder in candidates.items():
            holder.tensors = {
                name: tensor for name, tensor in holder.tensors.items() if _address(tensor) not in taken
            }
            holder.originals = {
                name: original for name, original in holder.originals.items() if name in holder.tensors
            }
            if holder.tensors:
                # Two names of one dictionary may part again, as `latest` and `best` do.
                taken.update(map(_address, holder.tensors.values() if holder.kind == "module" else ()))
                holders[path] = holder
                if path[0] == "ema":
                    holder.attributes = getattr(found[path[:2]], "__dict__", {})
        return holders

    def _modules(self, found: Found, parameters: Tensors, buffers: Tensors) -> dict[Path, TensorContainer]:
        """Return the outermost modules, each with its tensors paired to the model's if it is a copy."""
        holders = dict[Path, TensorContainer]()
        covered = set[int]()
        ours = set(map(id, self.weights.values()))
        for path, module in found.items():
            if not issubclass(type(module), torch.nn.Module) or id(module) in covered:
                continue
            covered.update(map(id, module.modules()))
            if path == ("model",):
                holders[path] = TensorContainer("module", dict(self.weights), {})
                continue
            own = _parameters(module)
            theirs = _buffers(module)
            # A wrapper may hold the model itself beside its copy, and its own buffers come first.
            others = {name: parameter for name, parameter in own.items() if id(parameter) not in ours}
            originals = _paired(own, parameters) or _paired(others, parameters)
            if originals:
                originals |= _paired(dict(list(theirs.items())[len(theirs) - len(buffers) :]), buffers)
            holders[path] = TensorContainer("module", own | theirs, originals, module.__dict__ if originals else {})
        return holders

    def _container(self, value: Any, orders: list[Tensors]) -> TensorContainer | None:
        """Return a list or dictionary of tensors as a holder if they match the model's, and otherwise None."""
        items = dict.values(value) if isinstance(value, dict) else value
        if not 0 < len(items) <= 8 * len(self.weights) or not all(isinstance(item, torch.Tensor) for item in items):
            return None
        if not isinstance(value, dict):
            tensors = {str(index): tensor for index, tensor in enumerate(value)}
            originals = next(filter(None, (_paired(tensors, order) for order in orders)), {})
            if not originals:
                return None
            return TensorContainer("list", tensors, originals)
        tensors = {key: tensor for key, tensor in value.items() if isinstance(key, str)}
        originals = {
            key: name
            for key, tensor in tensors.items()
            for name in (plain_name(key).removeprefix("module."), plain_name(key))
            if name in self.weights and self.weights[name].shape == tensor.shape
        }
        originals = originals or _paired(tensors, orders[0])
        if not originals:
            return None
        return TensorContainer("dict", tensors, originals)

    def sample(self, holder: TensorContainer, *, of_model: bool = False) -> torch.Tensor:
        """Sample a copy where the model is trained, or the model at the same places."""
        own = {original: name for name, original in holder.originals.items()}
        names = spread([name for name in self._trained if name in own] or list(own), SAMPLED_TENSORS)
        return on_host([sample(self.weights[name] if of_model else holder.tensors[own[name]]) for name in names])

    def pairs(self, holder: TensorContainer) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return each tensor of a copy together with the model's tensor that it copies."""
        return [(holder.tensors[name], self.weights[original]) for name, original in holder.originals.items()]

    # --- transfer -----------------------------------------------------------------------------------------

    def packed(self, holder: TensorContainer, *, only_buffers: bool) -> bytes:
        """Leave out what every worker has, such as a frozen base model."""
        entries = dict[str, Any]()
        trained = set(self._trained)
        for name, tensor in holder.tensors.items():
            if only_buffers and isinstance(tensor, torch.nn.Parameter):
                continue
            values = tensor.detach().cpu()
            original = holder.originals.get(name, "")
            is_frozen = original and original not in trained and original not in self.synchronized
            is_known = is_frozen and torch.equal(values, self.weights[original].detach().cpu().to(values.dtype))
            data = original if is_known else values.contiguous().view(-1).view(torch.uint8).numpy().data
            entries[name] = [str(values.dtype).removeprefix("torch."), list(values.shape), tensor.is_cpu, data]
        return pack([holder.kind, entries, holder.counters])

    def install(self, path: Path, data: bytes, *, is_moving: bool) -> bool:
        """Put what another worker has `packed` into this script's holder. Returns whether it has one now."""
        kind, entries, counters = unpack(data)
        tensors = {name: self._tensor(dtype, shape, values) for name, (dtype, shape, _, values) in entries.items()}
        found = self._variables.find()
        has_other_names = kind != "module" and sum(value is found.get(path) for value in found.values()) > 1
        holder = self.holders(found).get(path)
        if holder is None or (has_other_names and not is_moving):
            if kind == "module" or (is_moving and not is_rank_0()):  # A script may have its average on rank 0 only.
                return False
            device = self.weights[self._trained[0]].device
            own = {name: tensor.to("cpu" if entries[name][2] else device) for name, tensor in tensors.items()}
            return self._variables.assign(found, path, own if kind == "dict" else list(own.values()))
        if any(name not in holder.tensors or holder.tensors[name].shape != tensors[name].shape for name in tensors):
            raise UsageError(
                f"`{path_text(path)}` has other tensors on another worker: create them all before the loop"
            )
        overwrite((holder.tensors[name], tensor) for name, tensor in tensors.items())
        holder.attributes.update({name: counter for name, counter in counters.items() if name in holder.attributes})
        return True

    def _tensor(self, dtype: str, shape: list[int], values: str | bytes) -> torch.Tensor:
        if isinstance(values, str):
            return self.weights[values].detach().to("cpu", getattr(torch, dtype), copy=True)
        return torch.frombuffer(bytearray(values), dtype=getattr(torch, dtype)).view(shape)
