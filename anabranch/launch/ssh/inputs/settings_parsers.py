"""Lists the strings of a well-formed file, each with its key, by its format's own parser. Nothing is executed."""

from __future__ import annotations

import ast
import configparser
import csv
import io
import json
import re
import tomllib
import warnings
from collections.abc import Callable, Iterator

#: What the parsers raise for a file that is not well-formed. Python's raises the last two if it is nested deeply.
ERRORS = (ValueError, SyntaxError, configparser.Error, csv.Error, RecursionError, MemoryError)
INI = (".ini", ".cfg", ".conf")

Entries = Iterator[tuple[str, str]]


def _leaves(node: object, key: str = "") -> Entries:
    if isinstance(node, str):
        yield key, node
    elif isinstance(node, list):
        for item in node:
            yield from _leaves(item, key)
    elif isinstance(node, dict):
        for name, item in node.items():
            if name.startswith(("/", "~/")):  # Captions are often stored by their picture's path.
                yield "", name
            yield from _leaves(item, name)


def _json(text: str) -> Entries:
    return _leaves(json.loads(text))


def _json_lines(text: str) -> Entries:
    for line in filter(str.strip, text.split("\n")):
        yield from _json(line)


def _toml(text: str) -> Entries:
    return _leaves(tomllib.loads(text))


def _ini(text: str) -> Entries:
    """References in either of configparser's styles become `${name}`, which the caller fills in."""
    parser = configparser.RawConfigParser(strict=False, inline_comment_prefixes=("#", ";"), default_section="")
    parser.optionxform = str  # type: ignore[assignment, method-assign]
    parser.read_string(text)
    for section in parser.sections():
        for key, value in parser.items(section):
            value = re.sub(r"%\((\w+)\)s|\$\{\w+:(\w+)\}", r"${\1\2}", value)
            yield from ((key, line) for line in value.split("\n"))


def _python(text: str) -> Entries:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of the script's own escapes
        tree = ast.parse(text)
    return _strings(tree, "")


def _strings(node: ast.AST, key: str) -> Entries:
    """Yield the strings in a piece of Python code, each with the name of its variable, key or argument."""
    match node:
        case ast.Expr(value=ast.Constant()):  # a docstring
            return
        case ast.Constant(value=str(text)):
            yield key, text
        case ast.JoinedStr(values=parts):
            yield key, "".join(_literal(part) or "{}" for part in parts)
        case ast.Assign(targets=[target, *_], value=ast.expr() as value) | ast.AnnAssign(
            target, _, ast.expr() as value
        ):
            yield from _strings(value, _name_of(target))
        case ast.Dict(keys=names, values=values):
            for name, value in zip(names, values, strict=True):
                yield from _strings(value, _literal(name))
        case ast.arguments():
            positional = [*node.posonlyargs, *node.args]
            defaults = [*node.defaults, *node.kw_defaults]
            for argument, default in zip([*positional, *node.kwonlyargs][::-1], defaults[::-1], strict=False):
                yield from _strings(default, argument.arg) if default else ()
        case _:
            yield from _strings_of_children(node, key)


def _strings_of_children(node: ast.AST, key: str) -> Entries:
    """Only the first string has the key, as in `join("runs", "a")`. An option is the key of its default."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.keyword):
            yield from _strings(child.value, key if child.arg == "default" else child.arg or "")
        elif re.fullmatch(r"--[\w.-]+", _literal(child)):
            key = _literal(child)
        elif not re.fullmatch(r"-\w+", _literal(child)):
            found = list(_strings(child, key))
            yield from found
            key = "" if found else key


def _name_of(target: ast.expr) -> str:
    if isinstance(target, ast.Subscript):
        return _literal(target.slice)
    return str(getattr(target, "id", None) or getattr(target, "attr", ""))


def _literal(node: ast.AST | None) -> str:
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else ""


def cells(text: str) -> Iterator[str]:
    """Read a table. `csv.Sniffer` fails on a title above the header, so the delimiter is the one in most lines."""
    lines = [line for line in io.StringIO(text) if not line.lstrip().startswith("#")]
    unquoted = [re.sub(r'"[^"]*"', "", line) for line in lines[:100]]
    delimiter = max("\t;,|", key=lambda one: sum(one in line for line in unquoted))
    for row in csv.reader(lines, delimiter=delimiter, skipinitialspace=True, strict=True):
        yield from row


BY_SUFFIX: dict[str, Callable[[str], Entries]] = {
    **dict.fromkeys((".json", ".json5", ".jsonc"), _json),
    **dict.fromkeys(INI, _ini),
    ".jsonl": _json_lines,
    ".toml": _toml,
    ".py": _python,
}
