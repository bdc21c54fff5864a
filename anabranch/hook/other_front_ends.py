"""Tells whether a launched project joins the run through a trainer or through Anabranch's own functions.

Its optimizer steps before that are a probe, such as a rate finder, and not an unchanged loop. This module is imported
while torch still is, so it needs only the standard library.
"""

from __future__ import annotations

import ast
import os
import re
import sys
from collections import Counter
from typing import Any

from anabranch.hook.startup.sitecustomize import TRAINERS

_OWN_FOLDER = os.path.abspath(os.path.join(__file__, "..", "..")) + os.sep  # It may be a checkout.
_HUGGING_FACE = TRAINERS[0]
_NAMES = rb"(share|join|connect|evaluator|Job|Session)"
_USES = (rb"\banabranch\.%s\(" % _NAMES, rb"from anabranch[\w.]* import [\w\s,(]*\b%s\b" % _NAMES, rb"anabranch as ")
_CALLS_ANABRANCH = re.compile(rb"^[^#\n]*(%s)" % b"|".join(_USES), re.MULTILINE)


def is_used_by_project() -> bool:
    """Search the project's modules that this process has run so far."""
    files = vars(sys).get("anabranch_files")
    modules = dict(files.run) if files is not None else {}
    sources = {path: source for path, source in modules.items() if not path.startswith(_OWN_FOLDER)}
    if any(map(_CALLS_ANABRANCH.search, sources.values())):
        return True
    if not any(name in sys.modules for name in TRAINERS):
        return False
    words = Counter(word for source in sources.values() for word in re.findall(rb"\w+", source))
    if not (words[b"fit"] or _HUGGING_FACE in sys.modules):  # A Lightning trainer may only predict or test.
        return False
    return any(_calls_a_trainer(path, source, words) for path, source in sources.items() if b"Trainer" in source)


def _is_unused(statement: ast.stmt, words: Counter[bytes]) -> bool:
    """Whether it defines a function that no decorator gets, and that the project names nowhere else."""
    is_plain_function = isinstance(statement, ast.FunctionDef) and not statement.decorator_list
    return is_plain_function and words[getattr(statement, "name", "").encode()] == 1


def _calls_a_trainer(path: str, source: bytes, words: Counter[bytes]) -> bool:
    """Whether a module calls a library's `Trainer` or a subclass, and not only an unrelated class of such a name."""
    try:
        statements = ast.parse(source).body
    except SyntaxError, ValueError:  # The project has survived a failed import.
        return False
    nodes = [node for statement in statements if not _is_unused(statement, words) for node in ast.walk(statement)]
    called = {ast.unparse(node.func) for node in nodes if isinstance(node, ast.Call)}
    bases = {node.name: str(list(map(ast.unparse, node.bases))) for node in nodes if isinstance(node, ast.ClassDef)}
    for name in (name for name in called if name.endswith("Trainer")):
        found = _resolved(path, name)
        if isinstance(found, type):
            if any(kind.__module__ in TRAINERS for kind in found.__mro__):
                return True
        elif "Trainer" in bases.get(name, name):  # It is imported or defined later, or within a function.
            return True
    return False


def _resolved(path: str, name: str) -> Any:
    """Return what a dotted name means in the module of that file, or None. No lazy attribute is imported."""
    for module in list(sys.modules.values()):
        if os.path.abspath(getattr(module, "__dict__", {}).get("__file__") or "") == path:
            found: Any = module
            for part in name.split("."):
                found = getattr(found, "__dict__", {}).get(part)
            return found
    return None
