"""Describes the project's code: the script and the modules that it imports, apart from installed libraries."""

from __future__ import annotations

import ast
import os
import sys
import sysconfig
import warnings
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from anabranch.hook.options import files_seen
from anabranch.inspection.machine import MACHINE_OPTIONS, PATH, SCRIPT, is_location, short_digest

PARSED_BYTES = 1 << 20  # A package that is larger, such as a library's clone, is compared byte by byte.
QUICKLY_PARSED_BYTES = 1 << 17  # This limit applies where every worker waits for the comparison.

_OUR_FOLDERS = (Path(__file__).parents[1], sysconfig.get_path("stdlib"))
_OURS = (*(os.path.normcase(folder) + os.sep for folder in _OUR_FOLDERS), "<frozen")
_OF_LIBRARIES = {"site-packages", "dist-packages", ".cache", "unsloth_compiled_cache"}
CELL = "the running cell"


@cache
def is_project(file: str) -> bool:
    """Whether code from this file is the user's. Libraries generate code in strings and in cache folders."""
    parts = set(file.replace("/", os.sep).split(os.sep))  # `Path` is slow for a trainer's 5,000 modules.
    is_ours = os.path.normcase(file).startswith(_OURS)  # Windows' Python spells its folder both `Lib` and `lib`.
    return not (is_ours or file == "<string>" or parts & _OF_LIBRARIES)


def file_of(module: Any) -> str:
    """Return the path of a module's file, or "" if it has none."""
    with suppress(AttributeError):  # Asking a lazy module for an attribute would import it.
        file = object.__getattribute__(module, "__dict__").get("__file__")
        return file if isinstance(file, str) else ""
    return ""


class SourceCode:
    """A fingerprint of the project's modules, including those that a function may import later.

    Attributes:
        digests: One for each module. Comments, docstrings, layout and a machine's paths do not change it.
        texts: The string constants, among which are the names of the environment variables that the code reads.
        trees: Those of the modules that are not too large to parse.
    """

    def __init__(self, files: dict[str, str] | None = None, parsed_bytes: int = PARSED_BYTES) -> None:
        """The default is the modules that this process has imported."""
        self.digests: dict[str, str] = {}
        self.texts: set[str] = set()
        self.trees: list[ast.AST] = []
        if files is None:
            files = _imported()
            for name, code in notebook_code().items():
                self._add(name, code)
        large = _large_packages(files, parsed_bytes)
        waiting = list(files.items())
        for name, file in waiting:
            tree = None if name.partition(".")[0] in large else _parsed(file)
            if tree is None:
                self.digests[name] = short_digest(_content(file).replace(b"\r\n", b"\n"))
                continue
            self._add(name, tree)
            for other, path in _imported_later(tree, name, Path(file)):
                if other not in files and other not in sys.modules:
                    files[other] = path
                    waiting.append((other, path))

    def _add(self, name: str, tree: ast.AST) -> None:
        self.digests[name] = short_digest("\0".join(self._words(tree)))
        self.trees.append(tree)

    def _words(self, tree: ast.AST) -> Iterator[str]:
        """Unlike `ast.dump`, this gives the same words in every release of Python."""
        waiting: list[Any] = [tree]
        while waiting:
            node = waiting.pop()
            match node:
                case ast.Expr(value=ast.Constant()) | ast.Constant(value=""):
                    pass
                case ast.keyword(arg=name, value=ast.Constant()) if name in MACHINE_OPTIONS:
                    pass
                case ast.Constant(value=str(text)):
                    self.texts.add(text)
                    yield PATH if is_location(text) else repr(text)
                case ast.AST():
                    yield type(node).__name__
                    waiting += _fields_of(node)
                case list():
                    waiting += node
                case _:
                    yield repr(node)


def _fields_of(node: ast.AST) -> list[Any]:
    """List a node's parts. The names of some go along, so that an `else` block differs from the same `if` block."""
    fields: list[Any] = []
    for name, part in ast.iter_fields(node):
        if name in ("body", "orelse") and isinstance(part, list):
            fields += [name, *part]
        elif isinstance(part, ast.AST):
            fields += [part, name]
        elif part is not None and (name, part) != ("is_lazy", 0):  # Python 3.15 has added that to every import.
            fields.append(part)
    return fields


def script_file() -> str:
    """Return "" for a notebook, and for a command such as `trl`, for which each installer writes another wrapper."""
    main = file_of(sys.modules["__main__"])
    if os.path.dirname(main) != sysconfig.get_path("scripts") and os.path.isfile(main):
        return main
    return ""


@cache
def digest_of(script: str) -> str:
    """Return the digest of a script's code, or "" if there is no script."""
    if not script:
        return ""
    return SourceCode({SCRIPT: script}).digests[SCRIPT]


def parsed_files() -> list[str]:
    """Return the project's imported files, apart from those of packages that are too large to parse."""
    files = _imported()
    large = _large_packages(files)
    return [file for name, file in files.items() if name.partition(".")[0] not in large]


def trees_with(word: str) -> list[ast.AST]:
    """Return the syntax trees of a notebook's code, and of those `parsed_files` that contain a word."""
    files = [file for file in parsed_files() if word.encode() in _content(file)]
    return [*filter(None, map(_parsed, files)), *notebook_code().values()]


def _imported() -> dict[str, str]:
    main = file_of(sys.modules["__main__"])
    written = files_seen().written
    files = {name: file_of(module) for name, module in list(sys.modules.items()) if name != "sitecustomize"}
    own = {name: file for name, file in files.items() if file.endswith(".py") and file != main and is_project(file)}
    own[SCRIPT] = script_file()
    return {name: file for name, file in own.items() if file not in written and os.path.isfile(file)}


def _large_packages(files: dict[str, str], parsed_bytes: int = PARSED_BYTES) -> set[str]:
    sizes = Counter[str]()
    for name, file in files.items():
        sizes[name.partition(".")[0]] += len(_content(file).replace(b"\r\n", b"\n"))
    return {package for package, size in sizes.items() if size > parsed_bytes and package != SCRIPT}


def _content(file: str) -> bytes:
    """Prefer the text that Python ran, because the user may have edited the file since."""
    with suppress(OSError):
        return files_seen().run.get(os.path.abspath(file)) or Path(file).read_bytes()
    return b""


def _parsed(file: str) -> ast.AST | None:
    with suppress(SyntaxError, ValueError), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return ast.parse(_content(file))
    return None


def _statements(tree: ast.AST) -> Iterator[ast.AST]:
    """Like `ast.walk`, without the expressions, which are most of a module's nodes."""
    waiting = [tree]
    for node in waiting:
        yield node
        for block in ("body", "handlers", "cases", "orelse", "finalbody"):
            waiting += getattr(node, block, ())


def _imported_later(tree: ast.AST, name: str, file: Path) -> Iterator[tuple[str, str]]:
    """Yield the neighboring modules that this one names, since a function may import them during training."""
    if file.name == "__init__.py":
        package = name.split(".")
    else:
        package = name.split(".")[:-1]
    root = file.absolute().parents[min(len(package), len(file.absolute().parents) - 1)]
    for node in _statements(tree):
        names = []
        if isinstance(node, ast.Import):
            names = [alias.name.split(".") for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            base = []
            if node.level:
                base = package[: len(package) + 1 - node.level]
            if node.module:
                base += node.module.split(".")
            names = [base, *([*base, alias.name] for alias in node.names)]
        for parts in filter(None, names):
            for path in (f"{root.joinpath(*parts)}.py", str(root.joinpath(*parts, "__init__.py"))):
                if is_project(path) and os.path.isfile(path):
                    yield ".".join(parts), path


def notebook_code() -> dict[str, ast.AST]:
    """Return the running cell, and the latest definition of each function and class, from IPython's history."""
    shell = getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()
    found: dict[str, ast.AST] = {}
    for text in getattr(getattr(shell, "history_manager", None), "input_hist_parsed", ()):
        with suppress(SyntaxError, ValueError), warnings.catch_warnings():
            warnings.simplefilter("ignore")
            body = ast.parse(text).body
            found |= {
                statement.name: statement
                for statement in body
                if isinstance(statement, ast.FunctionDef | ast.ClassDef)
            }
            found[CELL] = ast.Module([statement for statement in body if not _connects(statement)], [])
    return found


def _connects(statement: ast.stmt) -> bool:
    """Each machine may have its own arguments there."""
    is_call = isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Call)
    return is_call and ast.unparse(statement).startswith(("anabranch.connect(", "connect("))
