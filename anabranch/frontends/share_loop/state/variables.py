"""Finds what a loop can reach, and names each object by a path that is the same on every worker.

The search starts at the arguments of `share`, and at the variables of the function and the module that contain the
loop. It enters small containers, the script's own objects, and those objects of libraries that can affect training.
It calls no property.
"""

from __future__ import annotations

import builtins
import os
import sys
import sysconfig
from argparse import Namespace
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from inspect import getattr_static
from types import CellType, FrameType, FunctionType, MemberDescriptorType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset, IterableDataset, Sampler

from anabranch.frontends.share_loop.share_setup import ShareSetup
from anabranch.identity.disclosure.references import DictKey, is_reference
from anabranch.identity.disclosure.values import MAX_ITEMS
from anabranch.inspection.captured_values import named_fields
from anabranch.inspection.names import SourceNames, names_in, project_names
from anabranch.workers.common.children import attributes, children
from anabranch.workers.model.optimizer_copies import inner
from anabranch.workers.model.tensors import unwrapped

Path = tuple[str | int, ...]
Found = dict[Path, Any]

MAX_KEYS = 256  # A larger dictionary is data.
MAX_OBJECTS = 2000  # below one variable, apart from the attributes of modules
MAX_DEPTH = 24
ATOMS = frozenset({int, float, bool, str, type(None)})
_STATEFUL = (torch.nn.Module, DataLoader, Dataset, Sampler, Namespace, SimpleNamespace)
_MODULE_INTERNALS = frozenset(vars(torch.nn.Module())) - {"training"}


class LoopVariables:
    """Finds the variables that a loop can reach. `frame` contains the loop, or consumes the `generator` that does."""

    def __init__(self, setup: ShareSetup, frame: FrameType) -> None:
        self._setup = setup
        self.frame = frame
        self.generator: FrameType | None = None
        self._file = frame.f_code.co_filename
        self.initial: set[Path] = set()  # An object with several names is known by one from before the loop.

    def release(self) -> None:
        """The frames would keep all of the script's tensors alive."""
        self.generator = None
        del self.frame

    @property
    def _frames(self) -> dict[str, FrameType]:
        """The frames with variables of their own, by the first element of their paths."""
        frames = {"generator": self.generator, "local": self.frame}
        return {
            scope: frame
            for scope, frame in frames.items()
            if frame is not None and frame.f_locals is not frame.f_globals
        }

    @property
    def file(self) -> str:
        if self.generator:
            return self.generator.f_code.co_filename
        return self._file

    @property
    def names(self) -> SourceNames:
        return project_names(self.file)

    def dictionary_keys(self) -> set[str]:
        return {path[-1] for path in self.find() if isinstance(path[-1], DictKey)}

    def find(self, inner_frame: FrameType | None = None) -> Found:
        """With the frame of the inner loop, also search the function that trains an epoch."""
        setup = self._setup
        frame = self.frame
        search = _ReachableObjectSearch(str(frame.f_globals.get("__name__")).partition(".")[0])
        for number, optimizer in enumerate(setup.optimizers):
            # Each worker has its own moments, and a checkpoint's dictionary holds these very objects.
            search.seen.update(map(id, getattr(inner(optimizer), "state", {}).values()))
            for index, group in enumerate(inner(optimizer).param_groups):
                search.seen.add(id(group["params"]))
                search.start(("optimizer", number, index), group)
        given: Found = {("model",): unwrapped(setup.model), ("state",): setup.state, ("data",): setup.data}
        given |= {("scheduler", number): scheduler for number, scheduler in enumerate(setup.schedulers)}
        given |= {("ema", number): average for number, average in enumerate(setup.averages)}
        search.found |= given  # They keep these names, even if one of them refers to another.
        search.seen.update(map(id, given.values()))
        for path, argument in given.items():
            search.seen.discard(id(argument))
            search.start(path, argument, is_declared=path[0] in ("scheduler", "ema"))
        frames = self._frames
        scopes = {scope: frame.f_locals for scope, frame in frames.items()} | {"global": frame.f_globals}
        named: Found = {(scope, n): value for scope in scopes for n, value in _public(scopes[scope], "__")}
        for path in sorted(named, key=lambda path: (path not in self.initial, path[0] == "global", path)):
            search.start(path, named[path])
        while inner_frame is not None and inner_frame is not frame:
            for name, value in _public(inner_frame.f_locals, "__"):
                search.start(("inner", name), value)
            inner_frame = inner_frame.f_back
        return search.found

    def assign(self, found: Found, path: Path, value: Any) -> bool:
        """Returns whether this script has such a place."""
        parent: Any = found.get(path[:-1])
        key = str(path[-1]) if isinstance(path[-1], str) else path[-1]
        if str(key).startswith("__") or is_reference(path[-1]):
            return False
        frame = self._frames.get(str(path[0])) if len(path) == 2 else None
        if frame:
            if key not in (*frame.f_code.co_varnames, *frame.f_code.co_cellvars, *frame.f_code.co_freevars):
                return False
            frame.f_locals[str(key)] = value
        elif path[:-1] == ("global",) and (path in found or self._is_assigned(str(key))):
            self.frame.f_globals[str(key)] = value
        elif isinstance(parent, dict) or (isinstance(parent, list) and path in found):
            found[path[:-1]][key] = value
        elif isinstance(parent, CellType):
            parent.cell_contents = value
        elif parent is not None and (
            path in found or (_is_own(type(parent).__module__, "__main__") and key in self.names.assigned)
        ):
            if not isinstance(getattr_static(type(parent), str(key), None), MemberDescriptorType):
                attributes(parent)[str(key)] = value
            else:
                object.__setattr__(parent, str(key), value)
        else:
            return False
        found[path] = value
        return True

    def _is_assigned(self, name: str) -> bool:
        """Whether the loop's code assigns this global. Code that was given to `exec` has only its list of names."""
        assigned = names_in(self.frame.f_code.co_filename).assigned or self.frame.f_code.co_names
        return name in assigned and not hasattr(builtins, name)


def value_at(found: Found, path: Path) -> Any:
    """Return what `assign` would replace, even where the search has not looked, as in a large dictionary."""
    parent = found.get(path[:-1])
    if path in found or parent is None:
        return found.get(path)
    with suppress(ValueError):  # The variable has no value yet.
        if isinstance(parent, CellType):
            return parent.cell_contents
    if isinstance(parent, dict):
        return dict.get(parent, path[-1])
    return getattr_static(parent, str(path[-1]), None)


def path_text(path: Path) -> str:
    """Write a path as the script would, such as `trainer.best_loss`."""
    if path[0] in ("local", "generator", "global"):
        path = path[1:]
    return ".".join(map(str, path))


class _ReachableObjectSearch:
    """Collects objects by their paths, depth first. An object is entered only under its first path."""

    def __init__(self, package: str) -> None:
        self.found: Found = {}
        self.seen: set[int] = set()
        self._package = package
        self._objects_left = 0

    def start(self, path: Path, value: Any, *, is_declared: bool = False) -> None:
        """Search below one variable. An object that `is_declared` to `share` is entered whatever its class."""
        self._objects_left = MAX_OBJECTS
        self._visit(path, value, is_declared=is_declared)

    def _visit(self, path: Path, value: Any, *, is_declared: bool = False) -> None:
        is_module = issubclass(type(value), torch.nn.Module)
        if is_module:
            value = unwrapped(value)
        self.found[path] = value
        if (
            type(value) in ATOMS
            or id(value) in self.seen
            or len(path) > MAX_DEPTH
            or (self._objects_left < 0 and not is_module)
        ):
            return
        self.seen.add(id(value))
        for key, child in self._children(value, is_declared=is_declared):
            if not is_module:
                self._objects_left -= 1
            if type(key) is str and issubclass(type(value), dict) and path != ("state",) and path[0] != "optimizer":
                key = DictKey(key)
            child_path = (*path, key)
            if type(child) in ATOMS:
                self.found[child_path] = child
            else:
                self._visit(child_path, child)

    def _children(self, value: Any, *, is_declared: bool) -> Iterable[tuple[Any, Any]]:
        """Return the parts of a value that may be the loop's state, unlike data and a library's internals."""
        kind = type(value)
        if issubclass(kind, dict):
            if dict.__len__(value) > MAX_KEYS:
                return ()
            items = list(children(value))
            return [(key, item) for key, item in items if type(key) is str or (type(key) is int and abs(key) < 2**63)]
        if kind in (list, tuple):
            if len(value) <= MAX_ITEMS and not set(map(type, value)) <= ATOMS:
                return list(children(value))
            return ()
        if kind in (FunctionType, MethodType, CellType, ModuleType):
            return self._captured(value)
        if issubclass(kind, torch.Tensor | torch.optim.Optimizer | type | ModuleType):
            return ()
        if issubclass(kind, IterableDataset) or hasattr(kind, "__next__"):  # Its numbers are a reader's position.
            return ()
        is_open = is_declared or issubclass(kind, LRScheduler) or _is_own(kind.__module__, self._package)
        if issubclass(kind, torch.nn.Module):
            own = {name: attribute for name, attribute in vars(value).items() if name not in _MODULE_INTERNALS}
            return [*value._modules.items(), *_public(own, "__" if is_open else "_")]
        if is_open or issubclass(kind, _STATEFUL) or hasattr(kind, "state_dict") or callable(value):
            return _public(named_fields(value), "__" if is_open else "_")
        return ()

    def _captured(self, value: Any) -> Iterable[tuple[Any, Any]]:
        if isinstance(value, MethodType):
            return [("self", value.__self__)]
        if isinstance(value, CellType):
            with suppress(ValueError):  # The variable has no value yet.
                return [("value", value.cell_contents)]
        elif isinstance(value, ModuleType):
            if not _is_own(value.__name__, self._package):
                return ()
            return _public(vars(value), "__")
        elif _is_own(value.__globals__.get("__name__"), self._package):
            return list(zip(value.__code__.co_freevars, value.__closure__ or (), strict=True))
        return ()


def _public(names: Mapping[Any, Any], hidden: str) -> list[tuple[str, Any]]:
    return [(name, value) for name, value in list(names.items()) if type(name) is str and not name.startswith(hidden)]


@cache
def _is_own(module: str | None, package: str) -> bool:
    """Whether a module belongs to the script, whose loop is in this `package`, and not to a library."""
    top = str(module).partition(".")[0]
    if top in (package, "__main__"):
        return True
    file = getattr(sys.modules.get(str(module)), "__dict__", {}).get("__file__")
    standard_library = os.path.normcase(sysconfig.get_path("stdlib"))
    is_installed = not file or "-packages" in file or os.path.normcase(file).startswith(standard_library)
    return not is_installed and top not in ("anabranch", "torch")
