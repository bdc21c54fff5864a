"""Finds the values that a script's training can still read: attributes, closures and the globals that its code names.

An argument, a variable of the environment or a settings file acts on the training through such a value, whether at
the first step or at the last. Nothing here runs the script's code, so properties are not evaluated.
"""

from __future__ import annotations

import dis
import io
import logging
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

from anabranch.identity.machine import NAMES, portable, short_digest
from anabranch.identity.names import is_clock_reading
from anabranch.identity.source_code import file_of, is_project
from anabranch.workers.common.library_types import library_types
from anabranch.workers.model.fingerprint import is_readable, sample

log = logging.getLogger("anabranch.worker")

MOST_OBJECTS = 400_000
MOST_ENTRIES = 256  # of one container, evenly spread
MOST_TENSORS = 256  # that are read under one name, since each read waits for the device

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
    """Where a value was found."""

    key: str
    name: str = ""  # by which the project's code would read it; "" within a library's object
    depth: int = 0  # objects of libraries between the script's own state and here


def attributes(value: object) -> dict[str, Any]:
    with suppress(AttributeError):
        found = object.__getattribute__(value, "__dict__")
        if isinstance(found, dict):
            return found
    return {}


def project_frames(frame: FrameType | None) -> Iterator[FrameType]:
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
    """Attributes:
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
        self._unnamed: list[tuple[ValueLocation, Any]] = []  # attributes that count only if the code names them
        self._skipped = (*_PLUMBING, *library_types(*_DESCRIBED_ELSEWHERE))
        self._tables = library_types("datasets.arrow_dataset.Dataset")
        self._waiting = deque((ValueLocation(key, depth=-1), value) for key, value in roots.items())
        for _ in range(MOST_OBJECTS):
            if not self._waiting and not self._take_named():
                break
            place, value = self._waiting.popleft()
            try:
                self._visit(place, value)
            except Exception as error:  # The objects are the script's, and its threads may change them.
                log.debug("%s cannot be compared: %r", place.key, error)
                self.is_complete = False
        self.is_complete &= not self._waiting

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
        for place, values in self._values.items():
            texts[place.key] += values if len(set(values)) > 1 else values[:1]  # Several modules may import it.
            is_plain = all(_CHOICE.fullmatch(value) or _is_number(value) for value in values)
            if place.name and place.name in self._names and is_plain:
                grades[place.key] = "!"
            else:
                grades[place.key] = "?"
        for place, tensors in self._tensors.items():
            key = f"{place.key} (tensors)"
            texts[key].append(f"{sum(tensors):.4g}")
            grades[key] = "~"
        return {key: grades[key] + short_digest("\0".join(values)) for key, values in texts.items()}

    def _take_named(self) -> bool:
        reads_all = not self._names.isdisjoint({"vars", "__dict__", "getattr"})
        unnamed = self._unnamed
        self._unnamed = []
        for place, value in unnamed:
            is_read = place.name in self._names or (reads_all and isinstance(value, SCALARS))
            (self._waiting if is_read else self._unnamed).append((place, value))
        return bool(self._waiting)

    def _visit(self, place: ValueLocation, value: Any) -> None:
        kind = type(value)  # A proxy would compute its `__class__` for `isinstance`.
        if place.name in NAMES or issubclass(kind, self._skipped):
            return
        if issubclass(kind, SCALARS):
            self._values[place].append("time" if is_clock_reading(place.name, value) else portable(value))
        elif id(value) not in self._seen:
            self._seen[id(value)] = value
            if issubclass(kind, (torch.Tensor, np.ndarray)):
                self._visit_tensor(place, value)
            elif id(value) not in self._without:
                self._visit_compound(place, value, kind)
        elif issubclass(kind, (FunctionType, type)):
            self._values[place].append(value.__name__)

    def _visit_compound(self, place: ValueLocation, value: Any, kind: type) -> None:
        if issubclass(kind, GENERATORS):
            self.mutable.append(value)
        elif issubclass(kind, _CONTAINERS):
            self._visit_container(place, value)
            self._waiting.extend((place, cls) for cls in [kind] if is_own_class(kind))
        elif issubclass(kind, torch.nn.parallel.DistributedDataParallel):  # It lists the model's buffers as its own.
            self._waiting.appendleft((place, value.module))
        elif kind is _Callers:
            for frame in project_frames(sys._getframe()):
                self._visit_code(frame.f_code, frame.f_lasti, frame.f_globals, frame.f_locals)
        elif kind is FunctionType:
            self._visit_function(place, value)
        elif kind is MethodType:
            self._waiting.extend((place, part) for part in (value.__func__, value.__self__))
        elif issubclass(kind, partial):
            self._waiting.extend((place, part) for part in (value.func, value.args, value.keywords))
        elif kind in (property, staticmethod, classmethod):
            self._waiting.append((place, value.fget if kind is property else value.__func__))
        elif issubclass(kind, type):
            self._visit_class(place, value)
        elif issubclass(kind, ModuleType):
            self._visit_module(value)
        elif issubclass(kind, self._tables):
            if len(value):
                rows = value.with_format("arrow")[:: max(1, len(value) // 16)].to_pydict()
            else:
                rows = {}
            self._waiting.append(
                (place._replace(name=""), (len(value), list(rows.values()), value.format["format_kwargs"]))
            )
        elif not str(kind.__module__).startswith("anabranch."):
            self._visit_object(place, value, kind)

    def _visit_tensor(self, place: ValueLocation, value: Any) -> None:
        self.mutable.append(value)
        if id(value) not in self._without and len(self._tensors[place]) < MOST_TENSORS:
            self._tensors[place].append(_weight(value))
        if place.name and value.ndim and id(value) not in self._without:
            self.arrays.setdefault(place.key, value)
        for hooks in ("_backward_hooks", "_post_accumulate_grad_hooks"):
            self._waiting.extend(
                (ValueLocation("a gradient hook"), hook) for hook in (getattr(value, hooks, None) or {}).values()
            )

    def _visit_container(self, place: ValueLocation, value: Any) -> None:
        if place.depth <= 0:
            self.mutable.append(value)
        every = -(-len(value) // MOST_ENTRIES) or 1
        if every > 1:
            place = place._replace(name="")
        if every > 1 or not isinstance(value, dict):
            self._values[place].append(f"+{len(value)}")
        if isinstance(value, dict):
            for key, part in list(islice(dict.items(value), 0, None, every)):
                if not isinstance(key, str):
                    self._waiting.extend([(place, key), (place, part)])
                elif key not in NAMES:  # A key that the code does not name may be private data.
                    is_named = place.name and key in self._names and key.isidentifier()
                    self._waiting.append(
                        (place._replace(key=f"{place.key}.{key}", name=key) if is_named else place, part)
                    )
                    self._waiting.extend([(place, key)] * (not is_named))
        elif isinstance(value, set | frozenset):
            self._values[place] += sorted(portable(part) for part in list(value) if isinstance(part, SCALARS))
        else:
            self._waiting.extend([(place, part) for part in list(islice(value, 0, None, every))])

    def _visit_object(self, place: ValueLocation, value: Any, kind: type) -> None:
        is_own = is_own_class(kind)
        found = attributes(value)
        self.has_iterator |= place.depth <= 0 and not is_own and hasattr(kind, "__next__")
        self._waiting.append((place, kind))
        if callable(value) and not found:  # A compiled function, such as `torch.abs`, has only its name.
            self._values[place].append(str(getattr(value, "__name__", "")))
        is_bundle = bool(place.name) and kind.__module__ in ("argparse", "types")
        if is_own or is_bundle or issubclass(kind, torch.nn.Module):
            depth = 0
        else:
            depth = place.depth + 1
        if depth <= 1:
            self.mutable.append(found)
        of_library = ValueLocation(f"a setting of {kind.__name__}", depth=depth)
        for name, part in [*found.items(), *slots(value, kind)]:
            if name.lstrip("_") in NAMES or (name == "state" and issubclass(kind, torch.optim.Optimizer)):
                continue
            own = ValueLocation(
                f"{place.key if is_bundle else kind.__name__}.{name}", name.replace("_hparams", "hparams")
            )
            if type(part) in _CONTAINERS and not part:
                self.mutable += [part] * (depth <= 0)
            elif "hooks" in name and isinstance(part, dict):  # Their keys count all hooks of the process.
                self.mutable.append(part)
                self._waiting.extend((of_library, hook) for hook in part.values())
            elif is_bundle and kind is Namespace:
                self._unnamed.append((own, part))
            elif not (is_own or is_bundle) and is_clock_reading(name, part, is_declared="time" in name):
                self._waiting.append((of_library, "time"))
            else:
                self._waiting.append((own if is_own or is_bundle else of_library, part))

    def _visit_class(self, place: ValueLocation, kind: type) -> None:
        self._values[place].append(kind.__name__)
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
            self._unnamed.append(
                (ValueLocation("sys.argv", "argv"), " ".join(["argv:", *map(portable, sys.argv[1:])]))
            )
        elif (file := file_of(module)) and is_project(file):
            variables = attributes(module)
            self.mutable.append(variables)
            self._unnamed += [
                (ValueLocation(name, name), part) for name, part in variables.items() if name[:2] != "__"
            ]

    def _visit_function(self, place: ValueLocation, function: FunctionType) -> None:
        code = function.__code__
        if str(function.__globals__.get("__name__")).startswith("anabranch."):
            return
        is_own = is_project(code.co_filename)
        self._values[place].append(function.__name__)
        inside = place._replace(name="", depth=0 if is_own else 2)
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # The variable has no value yet.
                self._waiting.append((ValueLocation(name, name) if is_own else inside, cell.cell_contents))
                self.mutable += [cell] * is_own
        if is_own:
            self._waiting.extend(
                (inside, value) for value in (function.__defaults__, function.__kwdefaults__, vars(function))
            )
            self._visit_code(code, 0, function.__globals__, {})

    def _visit_code(self, code: CodeType, start: int, outer: dict[str, Any], inner: Mapping[str, Any]) -> None:
        self.mutable.append(outer)
        for instruction in _instructions(code, start):
            if isinstance(instruction.argval, tuple):
                names = instruction.argval
            else:
                names = (instruction.argval,)
            for name in (name for name in names if isinstance(name, str) and "LOAD" in instruction.opname):
                self._names.add(name)
                is_global = instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME")
                if instruction.opname == "LOAD_CONST":
                    scope: Mapping[str, Any] = os.environ if name.isidentifier() and name[:10] != "ANABRANCH_" else {}
                else:
                    if is_global:
                        scope = outer
                    elif re.search("FAST|DEREF", instruction.opname):
                        scope = inner
                    else:
                        scope = {}
                if name in scope and name[:2] != "__" and (mark := hash((id(scope), name))) not in self._seen:
                    self._seen[mark] = scope
                    self._waiting.append((ValueLocation(name, name), scope[name]))
        if not os.path.isfile(code.co_filename):  # `source.py` cannot read a notebook's cells.
            words = [
                (instruction.opname, instruction.argrepr)
                for instruction in _instructions(code, 0)
                if isinstance(instruction.argval, SCALARS)
            ]
            self._names.add(code.co_name)
            self._values[ValueLocation(f"the code of {code.co_name}", code.co_name)].append(
                str(int(short_digest(str(words)), 16))
            )


def _instructions(code: CodeType, start: int) -> Iterator[dis.Instruction]:
    for instruction in dis.get_instructions(code):
        if instruction.offset >= start:
            yield instruction
            if isinstance(instruction.argval, CodeType):
                yield from _instructions(instruction.argval, 0)


def is_own_class(kind: type) -> bool:
    return _is_own_module(str(kind.__module__))


@cache
def _is_own_module(name: str) -> bool:
    file = file_of(sys.modules.get(name))
    if file:
        return is_project(file)
    return name == "__main__"


def slots(value: object, kind: type) -> Iterator[tuple[str, Any]]:
    inherited = (name for base in kind.__mro__[1:] if is_own_class(base) for name in vars(base).get("__slots__", ()))
    for name in dict.fromkeys([*getattr(kind, "__slots__", ()), *inherited]):
        with suppress(AttributeError):
            if not name.startswith("__"):
                yield name, object.__getattribute__(value, name)


def _is_number(text: str) -> bool:
    return bool(re.fullmatch(r"[-+\d.e]+", text))


def _weight(value: Any) -> float:
    """Reduce a tensor to a number that depends on its values and their order."""
    if isinstance(value, np.ndarray):
        if value.dtype.kind in "fiub":
            numbers = value.flat[:: value.size // 4096 + 1]
        else:
            numbers = np.zeros(0)
    elif (
        type(value) is torch.Tensor and value.numel() <= 4096 and value.layout == torch.strided and not value.is_meta
    ):
        if not value.is_quantized:
            numbers = np.real(value.detach().flatten().tolist())
        else:
            numbers = np.zeros(0)
    else:
        numbers = sample(value) if is_readable(value) else np.zeros(0)
    numbers = np.nan_to_num(numbers.astype(float), posinf=0, neginf=0)
    return float((2 * np.abs(numbers) + numbers) @ (2 + np.cos(np.arange(numbers.size))))
