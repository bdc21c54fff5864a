"""Finds a notebook's code in IPython's history, since a notebook has no script to compare."""

from __future__ import annotations

import ast
import sys
import warnings
from contextlib import suppress

CELL = "the running cell"


def notebook_code() -> dict[str, ast.AST]:
    """Return the running cell, and the latest definition of each function and class."""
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
