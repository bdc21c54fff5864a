"""Finds the names that the project's code computes with, unlike those that it only logs.

After `self.calls += 1`, the line `beta = self.calls / 1000` makes the model depend on `calls`. A count that only
divides a sum, or that makes something happen in every tenth call, gives the same model on any number of workers.
"""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

_LOGGER = re.compile(r"print|log(_\w+)?|debug|info|warning|write|add_scalars?|set_postfix|set_description")


def computed_names(trees: Iterable[ast.AST]) -> set[str]:
    """Return the names of such variables, attributes and entries. `calls[0]` counts as `calls`."""
    return {name for tree in trees for name in _computed_with(tree, _is_log)}


def advanced_names(trees: Sequence[ast.AST]) -> set[str]:
    """Return those names that the code also advances from their own values."""
    advanced = {name for tree in trees for node in ast.walk(tree) if (name := _advanced_by(node))}
    is_harmless = partial(_is_harmless_count, advanced)
    return advanced & {name for tree in trees for name in _computed_with(tree, is_harmless)}


def counts_behind_losses(trees: Iterable[ast.AST]) -> set[str]:
    """Return the advanced names from which one module computes what it passes to `backward`, also through an `if`."""
    return {name for tree in trees for name in advanced_names([tree]) & _names_behind_losses(tree)}


def _names_behind_losses(tree: ast.AST) -> set[str]:
    sources = defaultdict[str, set[str]](set)
    for node in ast.walk(tree):
        match node:
            case ast.Call(func=ast.Attribute(attr="backward")):
                sources["backward"] |= _names_in(node)
            case ast.Assign(value=value) | ast.AugAssign(value=value):
                for name in _assigned_by(node):
                    sources[name].update(_computed_with(value, _is_period))
            case ast.If(test=test):
                for name in (name for line in (*node.body, *node.orelse) for name in _assigned_by(line)):
                    sources[name].update(_computed_with(test, _is_period))
    found = ["backward"]
    for name in found:
        found += sources.pop(name, set()) - {""}
    return set(found)


def _assigned_by(statement: ast.AST) -> list[str]:
    match statement:
        case ast.Assign(targets=targets):
            return [_name_of(one) for target in targets for one in getattr(target, "elts", [target])]
        case ast.AugAssign(target=target):
            return [_name_of(target)]
    return []


def _is_period(node: ast.AST) -> bool:
    return isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mod)


def _name_of(node: ast.AST) -> str:
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(value=str(name))):
            return name
        case ast.Call(func=ast.Attribute(attr="get" | "getenv"), args=[ast.Constant(value=str(name)), *_]):
            return name
        case ast.Subscript(value=holder):
            return _name_of(holder)
    return ""


def _names_in(node: ast.AST) -> set[str]:
    return set(map(_name_of, ast.walk(node)))


def _occurs_in(value: ast.AST, target: ast.AST) -> bool:
    """`self.step = state.step` only copies another object's attribute of the same name."""
    namesakes = (node for node in ast.walk(value) if _name_of(node) == _name_of(target))
    return any(ast.unparse(node) == ast.unparse(target) for node in namesakes)


def _advanced_by(statement: ast.AST) -> str:
    match statement:
        case ast.AugAssign(target=target):
            return _name_of(target)
        case ast.Assign(targets=[target], value=value) if _name_of(target) and _occurs_in(value, target):
            return _name_of(target)
        case ast.Expr(value=ast.Call(func=ast.Attribute(value=tensor, attr="add_" | "sub_" | "mul_"))):
            return _name_of(tensor)
    return ""


def _computed_with(tree: ast.AST, is_harmless: Callable[[ast.AST], bool]) -> Iterator[str]:
    """Yield each name that the code reads outside its harmless parts, unless that only advances the same name."""
    waiting = [(tree, "")]
    for node, own in waiting:
        if not is_harmless(node):
            own = _advanced_by(node) or own
            is_read = isinstance(node, ast.Call) or isinstance(getattr(node, "ctx", None), ast.Load)
            if is_read and _name_of(node) != own:
                yield _name_of(node)
            waiting += [(part, own) for part in ast.iter_child_nodes(node)]


def _is_log(node: ast.AST) -> bool:
    match node:
        case ast.Call(func=ast.Attribute(value=ast.Name(id="math" | "np" | "numpy" | "torch"))):
            return False  # Their `log` is a logarithm.
        case ast.Call(func=function):
            return _LOGGER.fullmatch(_name_of(function)) is not None
        case ast.Expr(value=value):
            return _is_log(value)
    return False


def _is_harmless_count(advanced: set[str], node: ast.AST) -> bool:
    match node:
        case ast.JoinedStr():
            return True
        case ast.BinOp(op=ast.Div(), left=total, right=count):
            return bool(_names_in(total) & advanced and _names_in(count) & advanced)
        case ast.If(body=[ast.Expr(), *_] as body, orelse=[]):  # It shows only the first few calls.
            return any(map(_is_log, body)) and all(_is_log(line) or _advanced_by(line) for line in body)
    return _is_log(node) or _is_period(node)
