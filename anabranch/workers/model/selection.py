"""Decides which tensors a run synchronizes besides the model's trainable parameters.

The first worker adds layers that the script will unfreeze, small frozen tensors that no base model provides, and
parameters that only its optimizer has. Later members follow the run's layout, so an existing run never changes.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

import torch

from anabranch.errors import UsageError
from anabranch.merge.fragments import Layout
from anabranch.workers.model.fingerprint import frozen_tensors, is_readable
from anabranch.workers.model.optimizer_copies import outside_parameters
from anabranch.workers.model.saved_files import OUTSIDE
from anabranch.workers.model.tensors import Selection, is_sharded, local, plain_name, reshard, unwrapped

log = logging.getLogger("anabranch.worker")

ALSO_SYNC_VARIABLE = "ANABRANCH_ALSO_SYNC"
MAX_SHARED = 1 << 22  # frozen elements that are shared unasked; they add at most 2 MB to a sync period
_LARGEST_VALUE = 1e4  # A larger value is a mask, and the run would refuse its norm.

AlsoSync = Iterable[str | torch.nn.Module | torch.nn.Parameter] | str | torch.nn.Module | torch.nn.Parameter
"""Frozen parameters, given as modules, parameters or name patterns."""

_Named = dict[str, torch.nn.Parameter]


def select(
    model: torch.nn.Module,
    optimizers: Sequence[torch.optim.Optimizer] = (),
    also_sync: AlsoSync | None = None,
    *,
    shares: bool = True,
) -> Selection:
    """Select the tensors for a new run. Without `shares`, frozen tensors are added only if they are declared."""
    reshard(model)
    named = _parameters(model)
    frozen = {name: p for name, p in named.items() if not p.requires_grad and is_readable(p)}
    declared = {name: frozen[name] for name in declared_names(model, also_sync) if name in frozen}
    outside = outside_parameters(list(named.values()), optimizers)
    selection = Selection(model, {f"{OUTSIDE}{place}": parameter for place, parameter in enumerate(outside)})
    if shares:
        shared = _small_and_unpublished(model, {n: p for n, p in frozen.items() if n not in declared})
    else:
        shared = {}
    selection.declared = set(declared)
    selection.child = trained_child(unwrapped(model)) if shares else None
    selection.extra = {**declared, **shared, **selection.outside}
    if any(map(is_sharded, named.values())):  # A sharded store holds only sharded tensors.
        selection.extra = {name: parameter for name, parameter in selection.extra.items() if is_sharded(parameter)}
    return selection


def follow(selection: Selection, layout: Layout, description: Mapping[str, Any]) -> None:
    """Change the selection to that of an existing run, as far as this model allows."""
    shapes = {tensor.name: tensor.shape for tensor in layout.tensors if not tensor.is_buffer}
    child = description.get("trained_child")
    selection.child = child if isinstance(child, str) else None
    sharded = any(map(is_sharded, selection.parameters()))
    if not sharded:
        _match_root(selection, shapes)
    own = {**_parameters(selection), **selection.outside}
    listed = description.get("extra")
    optional = {*selection.declared, *(listed if isinstance(listed, list) else ())}
    device = next(selection.parameters()).device
    extra: _Named = {}
    for name, shape in shapes.items():
        found = own.get(name)
        if name not in optional:
            continue
        if found is not None and is_readable(found) and (found.shape == shape or name not in selection.outside):
            if is_sharded(found) == sharded:
                extra[name] = found
        elif not sharded:  # An evaluator has no loss parameters, for example. It holds their values unused.
            extra[name] = torch.nn.Parameter(torch.zeros(shape, device=device), requires_grad=False)
    selection.extra = extra


def report(selection: Selection) -> None:
    """Log the additional tensors, and warn about trained ones that the run lacks."""
    names = list(selection.extra)
    if names:
        log.info("%d frozen or optimizer-only tensors are synchronized too (%s …)", len(names), names[0])
    left = [name for name, p in selection.outside.items() if selection.extra.get(name) is not p]
    if left:
        log.warning(
            "%d parameters are in the optimizer but not in the model, and this run does not synchronize them (the "
            "first has shape %s): each worker keeps its own. A new run would synchronize them, unless it is sharded",
            len(left),
            tuple(selection.outside[left[0]].shape),
        )
    left = sorted(selection.declared - selection.extra.keys())
    if left:
        log.warning(
            "%d parameters that will be unfrozen (%s …) are not in this run, so each worker keeps its own: start a "
            "new run whose first worker declares them too",
            len(left),
            left[0],
        )


def _match_root(selection: Selection, names: Iterable[str]) -> None:
    """Accept a run that names the tensors relative to a module's only trained child, or to that child's parent."""
    inner = unwrapped(selection)
    wanted = set(names)
    child = selection.child
    trained = {name for name, parameter in _parameters(inner).items() if parameter.requires_grad}
    if trained <= wanted:
        return
    own = trained_child(inner)
    if own and {name.removeprefix(f"{own}.") for name in trained} <= wanted:
        selection.model = inner.get_submodule(own)
    elif child is not None and {f"{child}.{name}" for name in trained} <= wanted:
        parent = torch.nn.Module()
        selection.model = parent
        parent._modules[child] = inner


def trained_child(module: torch.nn.Module) -> str | None:
    """Return the name of the child that has all trainable parameters, if there is one."""
    own = any(parameter.requires_grad for parameter in module.parameters(recurse=False))
    trained = [name for name, child in module.named_children() if any(p.requires_grad for p in child.parameters())]
    if len(trained) == 1 and not own:
        return trained[0]
    return None


def _parameters(model: torch.nn.Module) -> _Named:
    return {plain_name(name): parameter for name, parameter in unwrapped(model).named_parameters()}


def declared_names(model: torch.nn.Module, also_sync: AlsoSync | None) -> list[str]:
    """Resolve the argument `also_sync`, or else its environment variable, to parameter names."""
    entries: Any = [also_sync] if isinstance(also_sync, str | torch.nn.Module | torch.Tensor) else also_sync
    if entries is None:
        entries = [part.strip() for part in os.environ.get(ALSO_SYNC_VARIABLE, "").split(",") if part.strip()]
    named = _parameters(model)
    found = list[str]()
    for entry in entries:
        if isinstance(entry, str):
            names = [name for name in named if fnmatchcase(name, entry) or fnmatchcase(name, f"{entry}.*")]
        else:
            members = {id(p) for p in (entry.parameters() if isinstance(entry, torch.nn.Module) else [entry])}
            if not members:  # An activation function in a list of layers, for example.
                continue
            names = [name for name, parameter in named.items() if id(parameter) in members]
        if not names:
            if isinstance(entry, str):
                shown = repr(entry)
            else:
                shown = f"a {type(entry).__name__}"
            raise UsageError(
                f"also_sync ({ALSO_SYNC_VARIABLE}): {shown} matches no parameter of the model. Pass its modules, or "
                f"patterns for names such as {next(iter(named), '')!r}"
            )
        found += names
    return found


def _small_and_unpublished(model: torch.nn.Module, frozen: _Named) -> _Named:
    """Return the frozen parameters that each worker may have initialized randomly, up to `MAX_SHARED` elements."""
    inner = unwrapped(model)
    used = frozen_tensors(model)
    bases = tuple(
        plain_name(f"{path}.").lstrip(".") for path, module in inner.named_modules() if _is_pretrained(module)
    )
    # transformers marks the parameters that it loads. Copying or sharding a model removes all marks.
    marked = any(map(_was_loaded, inner.parameters()))
    groups: dict[str, _Named] = {}
    for name, parameter in frozen.items():
        in_base = name.startswith(bases)
        if name in used and (not in_base or (marked and not _was_loaded(parameter))):
            groups.setdefault(name if in_base else name.partition(".")[0], {})[name] = parameter
    shared: _Named = {}
    room = MAX_SHARED
    for size, key in sorted((sum(p.numel() for p in group.values()), key) for key, group in groups.items()):
        room = room - size
        if room < 0:
            break
        shared |= {name: p for name, p in groups[key].items() if bool((local(p).abs() < _LARGEST_VALUE).all())}
    return shared


def _is_pretrained(module: torch.nn.Module) -> bool:
    """Whether it is a transformers model that names its origin. PEFT's wrappers only forward that attribute."""
    return bool(getattr(vars(module).get("config"), "_name_or_path", "")) and hasattr(module, "base_model_prefix")


def _was_loaded(parameter: torch.Tensor) -> bool:
    return bool(getattr(parameter, "_is_hf_initialized", False))
