"""Finds the values that a script's training can still read: attributes, closures and the globals that its code names.

An argument, a variable of the environment or a settings file acts on the training through such a value, whether at
the first step or at the last. Nothing here runs the script's code, so properties are not evaluated.
"""

from __future__ import annotations

import dis
import io
import logging
import math
import os
import random
import re
import sys
import threading
from argparse import Namespace
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import cache, partial
from itertools import islice
from types import CodeType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch

from anabranch.inspection.machine import MACHINE_OPTIONS, portable, short_digest
from anabranch.inspection.names import is_clock_reading
from anabranch.inspection.source_code import file_of, is_project
from anabranch.workers.common.children import attributes, children
from anabranch.workers.common.library_types import library_types
from anabranch.workers.model.fingerprint import is_readable, sample

log = logging.getLogger("anabranch.worker")

MAX_OBJECTS = 400_000
MAX_ENTRIES = 256  # of one container, evenly spread
MAX_TENSORS = 256  # that are read under one name, since each read waits for the device
SMALL_TENSOR = 4096  # elements, up to which a tensor is read whole

GENERATORS = (random.Random, np.random.RandomState, np.random.Generator, torch.Generator)
SCALARS = (type(None), int, float, str, bytes, range, re.Pattern, Enum, os.PathLike, np.generic)
_CONTAINERS = (dict, list, tuple, set, frozenset, deque)
_PLUMBING = (
    logging.Logger,
    logging.Handler,
    io.IOBase,
    threading.Thread,
    torch.device,
    torch.dtype,
    type(os.environ),
)
_DESCRIBED_ELSEWHERE = (
    "accelerate.accelerator.Accelerator",
    "accelerate.state.AcceleratorState",
    "accelerate.state.GradientState",
    "lightning.trainer.trainer.Trainer",
    "transformers.training_args.TrainingArguments",
    "tqdm.std.tqdm",
)
_CHOICE = re.compile(r"[A-Za-z_-]*\d?")  # unlike a generated name, which has a date or random digits


class ValueLocation(NamedTuple):
    """The place among a script's variables and attributes at which a value was found."""

    key: str
    name: str = ""  # by which the project's code would read it; "" within a library's object
    depth: int = 0  # objects of libraries between the script's own state and here


def project_frames(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield the frames of the project's code, from this one outwards to the script's top level."""
    while frame is not None:
        if is_project(frame.f_code.co_filename):
            yield frame
        is_script = frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") == "__main__"
        frame = None if is_script else frame.f_back  # Only a runner, such as a profiler, is above the script.


class _Callers:
    """Stands for the frames on the stack, because holding them would keep the script's variables alive."""


def project_code() -> object:
    """Return a root for the rest of every function of the project that runs while the values are captured."""
    return _Callers()


class CapturedValues:
    """The values that a script's objects and functions can reach. The constructor searches, and `digests` hashes.

    Attributes:
        mutable: The containers, cells, classes, tensors and generators in which the script keeps its state.
        arrays: The tensors and arrays in the script's own variables and attributes.
        has_iterator: Whether the script holds an iterator, whose state cannot be restored.
        is_complete: Whether everything was reached.
    """

    def __init__(self, roots: Mapping[str, Any], without: Iterable[object] = ()) -> None:
        """Objects in `without` are not described."""
        self.mutable: list[Any] = []
        self.arrays: dict[str, Any] = {}
        self.has_iterator = False
        self.is_complete = True
        self._without = {id(value) for value in without}
        self._seen: dict[int, Any] = {}
        self._values: dict[ValueLocation, list[str]] = defaultdict(list)
        self._tensors: dict[ValueLocation, list[float]] = defaultdict(list)
        self._names: set[str] = set()  # that the project's code uses
        self._holder_names: dict[int, str] = {}  # of the lists and cells, by their ids
        self._unnamed: list[tuple[ValueLocation, Any]] = []  # attributes that count only if the code names them
        self._skipped = (*_PLUMBING, *library_types(*_DESCRIBED_ELSEWHERE))
        self._tables = library_types("datasets.arrow_dataset.Dataset")
        self._waiting = deque((ValueLocation(key, depth=-1), value) for key, value in roots.items())
        for _ in range(MAX_OBJECTS):
            if not self._waiting and not self._take_named():
                break
            location, value = self._waiting.popleft()
            try:
                self._visit(location, value)
            except Exception as error:  # The objects are the script's, and its threads may change them.
                log.debug("%s cannot be compared: %r", location.key, error)
                self.is_complete = False
        self.is_complete &= not self._waiting

    @property
    def has_project_code(self) -> bool:
        """Whether any function of the user's project was reached."""
        return bool(self._names)

    def name_of(self, holder: object) -> str:
        """Return the variable or attribute by which the project's code reaches a container or a cell, or ""."""
        return self._holder_names.get(id(holder), "")

    def including(self, other: CapturedValues) -> CapturedValues:
        """Add the state that `other` has found."""
        self.mutable += other.mutable
        self.has_iterator |= other.has_iterator
        self.is_complete &= other.is_complete
        return self

    def digests(self) -> dict[str, str]:
        """Each digest begins with its grade, which `Outline.held` explains."""
        texts = defaultdict[str, list[str]](list)
        grades = {}
        for location, values in self._values.items():
            if len(set(values)) > 1:
                texts[location.key] += values
            else:  # Several modules may have imported the same value.
                texts[location.key] += values[:1]
            is_plain = all(_CHOICE.fullmatch(value) or _is_number(value) for value in values)
            if location.name and location.name in self._names and is_plain:
                grades[location.key] = "!"
            else:
                grades[location.key] = "?"
        for location, tensors in self._tensors.items():
            key = f"{location.key} (tensors)"
            texts[key].append(f"{sum(tensors):.4g}")
            grades[key] = "~"
        return {key: grades[key] + short_digest("\0".join(values)) for key, values in texts.items()}

    def _take_named(self) -> bool:
        """Queue the attributes that the code found so far names. Returns whether anything is waiting now."""
        reads_all = not self._names.isdisjoint({"vars", "__dict__", "getattr"})
        unnamed = self._unnamed
        self._unnamed = []
        for location, value in unnamed:
            is_read = location.name in self._names or (reads_all and isinstance(value, SCALARS))
            if is_read:
                self._waiting.append((location, value))
            else:
                self._unnamed.append((location, value))
        return bool(self._waiting)

    def _visit(self, location: ValueLocation, value: Any) -> None:
        """Describe one value, and queue whatever it holds."""
        kind = type(value)  # A proxy would compute its `__class__` for `isinstance`.
        if location.name in MACHINE_OPTIONS or issubclass(kind, self._skipped):
            return
        if issubclass(kind, SCALARS):
            self._values[location].append("time" if is_clock_reading(location.name, value) else portable(value))
        elif id(value) not in self._seen:
            self._seen[id(value)] = value
            if issubclass(kind, (torch.Tensor, np.ndarray)):
                self._visit_tensor(location, value)
            elif id(value) not in self._without:
                self._visit_compound(location, value, kind)
        elif issubclass(kind, (FunctionType, type)):
            self._values[location].append(value.__name__)

    def _visit_compound(self, location: ValueLocation, value: Any, kind: type) -> None:
        if issubclass(kind, GENERATORS):
            self.mutable.append(value)
        elif issubclass(kind, _CONTAINERS):
            self._visit_container(location, value)
            if is_own_class(kind):
                self._waiting.append((location, kind))
        elif issubclass(kind, torch.nn.parallel.DistributedDataParallel):  # It lists the model's buffers as its own.
            self._waiting.appendleft((location, value.module))
        elif kind is _Callers:
            for frame in project_frames(sys._getframe()):
                self._visit_code(frame.f_code, frame.f_lasti, frame.f_globals, frame.f_locals)
        elif kind is FunctionType:
            self._visit_function(location, value)
        elif kind is MethodType:
            self._waiting.extend((location, part) for part in (value.__func__, value.__self__))
        elif issubclass(kind, partial):
            self._waiting.extend((location, part) for part in (value.func, value.args, value.keywords))
        elif kind in (property, staticmethod, classmethod):
            self._waiting.append((location, value.fget if kind is property else value.__func__))
        elif issubclass(kind, type):
            self._visit_class(location, value)
        elif issubclass(kind, ModuleType):
            self._visit_module(value)
        elif issubclass(kind, self._tables):
            self._visit_table(location, value)
        elif not str(kind.__module__).startswith("anabranch."):
            self._visit_object(location, value, kind)

    def _visit_table(self, location: ValueLocation, table: Any) -> None:
        rows = {}
        if len(table):
            rows = table.with_format("arrow")[:: max(1, len(table) // 16)].to_pydict()
        summary = (len(table), list(rows.values()), table.format["format_kwargs"])
        self._waiting.append((location._replace(name=""), summary))

    def _visit_tensor(self, location: ValueLocation, value: Any) -> None:
        self.mutable.append(value)
        if id(value) not in self._without and len(self._tensors[location]) < MAX_TENSORS:
            self._tensors[location].append(_checksum(value))
        if location.name and value.ndim and id(value) not in self._without:
            self.arrays.setdefault(location.key, value)
        for name in ("_backward_hooks", "_post_accumulate_grad_hooks"):
            hooks = getattr(value, name, None) or {}
            self._waiting.extend((ValueLocation("a gradient hook"), hook) for hook in hooks.values())

    def _visit_container(self, location: ValueLocation, value: Any) -> None:
        if location.depth <= 0:
            self.mutable.append(value)
            self._holder_names[id(value)] = location.name
        stride = max(1, math.ceil(len(value) / MAX_ENTRIES))
        if stride > 1:
            location = location._replace(name="")
        if stride > 1 or not isinstance(value, dict):
            self._values[location].append(f"+{len(value)}")
        if isinstance(value, dict):
            for key, part in list(islice(children(value), 0, None, stride)):
                self._visit_entry(location, key, part)
        elif isinstance(value, set | frozenset):
            self._values[location] += sorted(portable(part) for part in list(value) if isinstance(part, SCALARS))
        else:
            self._waiting.extend([(location, part) for _, part in list(islice(children(value), 0, None, stride))])

    def _visit_entry(self, location: ValueLocation, key: Any, value: Any) -> None:
        if not isinstance(key, str):
            self._waiting.append((location, key))
            self._waiting.append((location, value))
        elif key in MACHINE_OPTIONS:
            return
        elif location.name and key in self._names and key.isidentifier():
            self._waiting.append((location._replace(key=f"{location.key}.{key}", name=key), value))
        else:  # A key that the code does not name may be private data, so it counts as a value.
            self._waiting.append((location, value))
            self._waiting.append((location, key))

    def _visit_object(self, location: ValueLocation, value: Any, kind: type) -> None:
        """Queue an object's class and fields. The fields of a library's object share one location."""
        is_own = is_own_class(kind)
        found = attributes(value)
        self.has_iterator |= location.depth <= 0 and not is_own and hasattr(kind, "__next__")
        self._waiting.append((location, kind))
        if callable(value) and not found:  # A compiled function, such as `torch.abs`, has only its name.
            self._values[location].append(str(getattr(value, "__name__", "")))
        is_bundle = bool(location.name) and kind.__module__ in ("argparse", "types")
        if is_own or is_bundle or issubclass(kind, torch.nn.Module):
            depth = 0
        else:
            depth = location.depth + 1
        if depth <= 1:
            self.mutable.append(found)
        of_library = ValueLocation(f"a setting of {kind.__name__}", depth=depth)
        for name, part in children(value, fields=named_fields):
            if name.lstrip("_") in MACHINE_OPTIONS or (name == "state" and issubclass(kind, torch.optim.Optimizer)):
                continue
            owner = location.key if is_bundle else kind.__name__
            own = ValueLocation(f"{owner}.{name}", name.replace("_hparams", "hparams"))
            if type(part) in _CONTAINERS and not part:
                if depth <= 0:
                    self.mutable.append(part)
            elif "hooks" in name and isinstance(part, dict):  # Their keys count all hooks of the process.
                self.mutable.append(part)
                self._waiting.extend((of_library, hook) for hook in part.values())
            elif is_bundle and kind is Namespace:
                self._unnamed.append((own, part))
            elif is_own or is_bundle:
                self._waiting.append((own, part))
            elif is_clock_reading(name, part, is_declared="time" in name):
                self._waiting.append((of_library, "time"))
            else:
                self._waiting.append((of_library, part))

    def _visit_class(self, location: ValueLocation, kind: type) -> None:
        self._values[location].append(kind.__name__)
        for base in filter(is_own_class, kind.__mro__):
            self.mutable.append(base)
            for name, part in vars(base).items():
                if isinstance(part, FunctionType):
                    if name not in ("__init__", "__post_init__"):  # They have run, and left attributes.
                        self._visit(ValueLocation(f"the class {base.__name__}"), part)
                elif not name.startswith(("__", "_abc")):
                    self._waiting.append((ValueLocation(f"{base.__name__}.{name}", name), part))

    def _visit_module(self, module: ModuleType) -> None:
        if module is sys:
            arguments = " ".join(["argv:", *map(portable, sys.argv[1:])])
            self._unnamed.append((ValueLocation("sys.argv", "argv"), arguments))
            return
        file = file_of(module)
        if file and is_project(file):
            variables = attributes(module)
            self.mutable.append(variables)
            public = [(name, value) for name, value in variables.items() if name[:2] != "__"]
            self._unnamed += [(ValueLocation(name, name), value) for name, value in public]

    def _visit_function(self, location: ValueLocation, function: FunctionType) -> None:
        """Queue a function's closure and, if it is the project's, its defaults and the globals that it names."""
        code = function.__code__
        if str(function.__globals__.get("__name__")).startswith("anabranch."):
            return
        is_own = is_project(code.co_filename)
        self._values[location].append(function.__name__)
        inside = location._replace(name="", depth=0 if is_own else 2)
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # The variable has no value yet.
                if is_own:
                    self._waiting.append((ValueLocation(name, name), cell.cell_contents))
                    self.mutable.append(cell)
                    self._holder_names[id(cell)] = name
                else:
                    self._waiting.append((inside, cell.cell_contents))
        if is_own:
            self._waiting.extend(
                (inside, value) for value in (function.__defaults__, function.__kwdefaults__, vars(function))
            )
            self._visit_code(code, 0, function.__globals__, {})

    def _visit_code(self, code: CodeType, start: int, outer: dict[str, Any], inner: Mapping[str, Any]) -> None:
        """Queue what the code loads from `start` on. `outer` has its globals, and `inner` its locals."""
        self.mutable.append(outer)
        for instruction in _instructions(code, start):
            for name in _loaded_names(instruction):
                self._names.add(name)
                scope = _scope_of(instruction, name, outer, inner)
                if name not in scope or name.startswith("__"):
                    continue
                variable = hash((id(scope), name))
                if variable not in self._seen:
                    self._seen[variable] = scope
                    self._waiting.append((ValueLocation(name, name), scope[name]))
        if not os.path.isfile(code.co_filename):  # `source_code.py` cannot read a notebook's cells.
            self._describe_code(code)

    def _describe_code(self, code: CodeType) -> None:
        words = [
            (instruction.opname, instruction.argrepr)
            for instruction in _instructions(code, 0)
            if isinstance(instruction.argval, SCALARS)
        ]
        self._names.add(code.co_name)
        location = ValueLocation(f"the code of {code.co_name}", code.co_name)
        self._values[location].append(str(int(short_digest(str(words)), 16)))


def _loaded_names(instruction: dis.Instruction) -> list[str]:
    """Return the names of variables and attributes, and the constant texts, that an instruction loads."""
    if "LOAD" not in instruction.opname:
        return []
    arguments = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
    return [name for name in arguments if isinstance(name, str)]


def _scope_of(
    instruction: dis.Instruction, name: str, outer: Mapping[str, Any], inner: Mapping[str, Any]
) -> Mapping[str, Any]:
    """Return where the instruction finds this name. A constant text may name a variable of the environment."""
    if instruction.opname == "LOAD_CONST":
        if name.isidentifier() and not name.startswith("ANABRANCH_"):
            return os.environ
        return {}
    if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
        return outer
    if "FAST" in instruction.opname or "DEREF" in instruction.opname:
        return inner
    return {}


def _instructions(code: CodeType, start: int) -> Iterator[dis.Instruction]:
    for instruction in dis.get_instructions(code):
        if instruction.offset >= start:
            yield instruction
            if isinstance(instruction.argval, CodeType):
                yield from _instructions(instruction.argval, 0)


def is_own_class(kind: type) -> bool:
    """Whether the user's project defines this class."""
    return _is_own_module(str(kind.__module__))


@cache
def _is_own_module(name: str) -> bool:
    file = file_of(sys.modules.get(name))
    if file:
        return is_project(file)
    return name == "__main__"


def named_fields(value: object) -> dict[str, Any]:
    """Return an object's attributes and `slots`. Stored digests and paths depend on this choice."""
    return attributes(value) | dict(slots(value, type(value)))


def slots(value: object, kind: type) -> Iterator[tuple[str, Any]]:
    """Yield the filled slots of an object's class and of its bases in the project, apart from private ones."""
    inherited = (name for base in kind.__mro__[1:] if is_own_class(base) for name in vars(base).get("__slots__", ()))
    for name in dict.fromkeys([*getattr(kind, "__slots__", ()), *inherited]):
        with suppress(AttributeError):
            if not name.startswith("__"):
                yield name, object.__getattribute__(value, name)


def _is_number(text: str) -> bool:
    return bool(re.fullmatch(r"[-+\d.e]+", text))


def _checksum(value: Any) -> float:
    """Reduce a tensor to a number that depends on its values and their order."""
    numbers = np.nan_to_num(_sampled_values(value).astype(float), posinf=0, neginf=0)
    return float((2 * np.abs(numbers) + numbers) @ (2 + np.cos(np.arange(numbers.size))))


def _sampled_values(value: Any) -> Any:
    """Return all values of a small tensor or array, a sample of a large one, and none if it has no plain numbers."""
    if isinstance(value, np.ndarray):
        if value.dtype.kind not in "fiub":
            return np.zeros(0)
        return value.flat[:: value.size // SMALL_TENSOR + 1]
    is_small = type(value) is torch.Tensor and value.numel() <= SMALL_TENSOR
    if is_small and value.layout == torch.strided and not value.is_meta:
        if value.is_quantized:
            return np.zeros(0)
        return np.real(value.detach().flatten().tolist())
    if is_readable(value):
        return sample(value)
    return np.zeros(0)
