"""What the project's source text says about its literals, its variables and its clocks."""

from __future__ import annotations

import ast
import linecache
import sys
import time
import warnings
from collections.abc import Iterator
from contextlib import suppress
from functools import cache, lru_cache
from typing import Any, NamedTuple

from anabranch.inspection.source_code import parsed_files

_MONOTONIC = frozenset({"monotonic", "perf_counter", "default_timer"})
_DAY_S = 86_400


class SourceNames(NamedTuple):
    """The literals and variable names in the project's source code."""

    literals: set[str]
    assigned: set[str]  # variables and attributes
    clocks: set[str]  # those that are assigned a reading of a monotonic clock


def project_names(also: str = "") -> SourceNames:
    """`also` is a file that may not be imported, such as a notebook's cell."""
    return _joined(also, len(sys.modules))


@lru_cache(maxsize=8)
def _joined(also: str, _modules: int) -> SourceNames:
    """The number of imported `_modules` is part of the cache's key, because an import may add a file."""
    joined = SourceNames(set(), set(), set())
    for file in {also, *parsed_files()}:
        names = names_in(file)
        joined.literals.update(names.literals)
        joined.assigned.update(names.assigned)
        joined.clocks.update(names.clocks)
    return joined


@lru_cache(maxsize=8)
def _project_clocks(also: str, _modules: int) -> set[str]:
    """Parsing a large project takes seconds, so only the files that name a monotonic clock are parsed."""
    texts = {file: "".join(linecache.getlines(file)) for file in {also, *parsed_files()}}
    files = [file for file, text in texts.items() if any(clock in text for clock in _MONOTONIC)]
    return set(_MONOTONIC).union(*(names_in(file).clocks for file in files))


@cache
def names_in(file: str) -> SourceNames:
    """Parse one source file for its names. A file that cannot be parsed has none."""
    nodes = []
    text = "".join(linecache.getlines(file))
    with suppress(SyntaxError, ValueError), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        nodes = list(ast.walk(ast.parse(text)))
    literals = {"", *(_name(node) for node in nodes if isinstance(node, ast.Constant | ast.keyword))}
    assigned = {_name(node) for node in nodes if isinstance(getattr(node, "ctx", None), ast.Store)} - {""}
    clocks = set(_MONOTONIC)
    # A reading may be copied, or come from a function of the script, so the search has two rounds.
    for _ in range(2 if any(clock in text for clock in _MONOTONIC) else 0):
        receivers = [receiver for node in nodes for receiver in _receivers(node, clocks)]
        for receiver in receivers:
            clocks.update(_name(part) for part in ast.walk(receiver))
        clocks.discard("")
    return SourceNames(literals, assigned, clocks)


def _name(node: ast.AST) -> str:
    names = (getattr(node, field, None) for field in ("id", "attr", "arg", "name", "value"))
    return next((name for name in names if isinstance(name, str)), "")


def _receivers(node: ast.AST, clocks: set[str]) -> Iterator[ast.AST]:
    """Yield the places in which this statement or expression stores a reading of a clock."""
    match node:
        case ast.Assign(targets=targets, value=value):
            pairs = [(target, value) for target in targets]
        case ast.AnnAssign(target=target, value=ast.expr() as value) | ast.NamedExpr(target=target, value=value):
            pairs = [(target, value)]
        case ast.Call(func=ast.Attribute(value=target, attr="append"), args=[value]):
            pairs = [(target, value)]
        case ast.Dict(keys=keys, values=values):
            pairs = [(key, value) for key, value in zip(keys, values, strict=False) if key]
        case ast.FunctionDef(body=[*_, ast.Return(value=ast.expr() as value)]) | ast.keyword(value=value):
            pairs = [(ast.Name(_name(node)), value)]
        case _:
            return
    for target, value in pairs:
        if isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple):
            yield from _receivers(ast.Dict(list(target.elts), value.elts), clocks)
        elif _name(getattr(value, "func", value)) in clocks or _MONOTONIC & set(map(_name, ast.walk(value))):
            yield target


def is_clock_reading(name: object, value: Any, *, also: str = "", is_declared: bool = False) -> bool:
    """A monotonic clock counts from the machine's start, so its readings look like any other number. They are known
    by the `name` to which the source assigns them."""
    if not issubclass(type(value), int | float) or not 0 < value < 1e10:
        return False
    if 0 <= time.time() - value < _DAY_S:
        return True
    is_recent = isinstance(value, float) and 0 <= time.monotonic() - value < _DAY_S and round(value, 5) != value
    return is_recent and (is_declared or name in _project_clocks(also, len(sys.modules)))
